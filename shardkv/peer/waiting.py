"""The ports of a peer that runs, but has no disk from which it could serve.

That happens in two cases. The peer's directory is empty, and `shardkv.tools.cluster.procedures.empty_peer` has not yet
decided that it may create a disk. Or the peer's files were deleted, and `shardkv.peer.rescue` is saving them.

**The rule**: these ports accept no Raft message, answer no call with OK, and write nothing. So to its group and to
clients the peer looks like one that is down. Only a call about the peer itself gets the reply `[REFUSED, reason,
identity]`, which `shardkv.peer.status.decode_diskless_peer_refusal` decodes.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Any

import trio

from shardkv.client.router import GROUP_STANDING_METHOD
from shardkv.peer.metrics import DisklessPeerProbeServer
from shardkv.peer.ports import builtin_token_roles, listen, open_own_port, reword_token_refusal
from shardkv.peer.replica import PeerLogEvent
from shardkv.peer.settings import PeerSettings
from shardkv.peer.status import Problem
from shardkv.raftlog.net.address import address_text
from shardkv.raftlog.net.base import Request
from shardkv.raftlog.net.tcp_server import TcpServer
from shardkv.wire.codes import Code, error
from shardkv.wire.protocol import Method

EMPTY_DIRECTORY_REASON = "its directory is empty"


class NotServingStandIn:
    """A stand-in that tells the peer's log, its callers and its monitors why the peer does not serve.

    `on_event` writes to the log. `is_rescuing` is True for a peer that saves its deleted files, and False for an empty
    one."""

    def __init__(
        self, settings: PeerSettings, on_event: Callable[[PeerLogEvent], None], *, is_rescuing: bool = False
    ) -> None:
        self._settings = settings
        self._on_event = on_event
        self._is_rescuing = is_rescuing
        self.reason = EMPTY_DIRECTORY_REASON
        """Why the peer waits, as `shardkv status` and /readyz show it."""
        self.awaits_replacement = False
        """Whether the peer has asked its group to accept a new disk (`--heal`), and the group has not agreed yet."""
        self.nonce = os.urandom(16)
        """A random value in each refusal. When the peer calls its own address, this value proves that it has reached
        itself."""
        self.group_with_shards: int | None = None
        """Only on a controller: the number of a group that has called it and reported that it has held shards
        (`shardkv.peer.standing`). Such a call proves that the cluster is not new."""

    def set_reason(self, reason: str, *, is_empty: bool = True, awaits_replacement: bool = False) -> None:
        """Record why the peer waits, and log the reason if it has changed.

        The reason of an empty peer is prefixed with "its directory is empty", unless `is_empty` is False because files
        have appeared there. `awaits_replacement` sets the attribute of that name.
        """
        self.awaits_replacement = awaits_replacement
        reason = reword_token_refusal(reason)
        if is_empty and not self._is_rescuing:
            reason = f"{EMPTY_DIRECTORY_REASON}: {reason}"
        if reason != self.reason:
            self.reason = reason
            self._trouble(reason)

    def _trouble(self, text: str) -> None:
        self._on_event({"event": "trouble", "text": text})

    async def open(self, tasks: trio.Nursery) -> None:
        """Open the peer's port, and its metrics port if it has one. Both stay open until `tasks` is cancelled. Raises
        `CannotListen`."""
        settings = self._settings
        port = TcpServer(
            settings.cluster,
            settings.gid,
            settings.peer,
            self._answer_group_calls,
            about_peer=self._answer_peer_calls,
            access=builtin_token_roles(settings),
            certificate=settings.certificate,
            encrypt=settings.encrypt,
        )
        if settings.metrics is not None:
            await listen(tasks, "metrics", DisklessPeerProbeServer(self._why_not_ready).serve, settings.metrics)
        await open_own_port(tasks, port, settings, self._trouble)

    async def _why_not_ready(self) -> str:
        return self.reason

    def _answer_group_calls(self, requests: Sequence[Request]) -> None:
        """Answer calls that are addressed to the peer's group. Most get NOT_LEADER, so that the caller tries another
        peer."""
        for request in requests:
            match request.args:
                case [int(gid), dict()] if request.method == GROUP_STANDING_METHOD:
                    self.group_with_shards = gid
            # A refusal of PEER_DISK_IDS tells the other members that this peer is new, and a rescuing peer is not.
            says_new = request.method == Method.PEER_DISK_IDS and not self._is_rescuing
            is_about_peer = says_new or request.method == Method.PEER_STATUS
            request.reply(self._refusal() if is_about_peer else error(Code.NOT_LEADER, None, None))

    def _answer_peer_calls(self, requests: Sequence[Request]) -> None:
        """Answer calls that name no group, such as those of `shardkv status`."""
        for request in requests:
            request.reply(self._refusal())

    def _refusal(self) -> list[Any]:
        """Return the reply that says why the peer waits, and which peer it is."""
        settings = self._settings
        peers = [address_text(at) for at in settings.peers.values()]
        identity = [settings.cluster.hex(), settings.gid, settings.peer, peers, list(settings.controllers), self.nonce]
        if self._is_rescuing:  # so that no tool takes the peer for empty
            identity.append(Problem.RESCUING.value)
        return [int(Code.REFUSED), self.reason, identity]
