"""The ports of a peer that has no disk yet. `shardkv.tools.cluster.procedures.empty_peer` decides whether it gets one.

**The rule**: it takes no message of Raft, answers no call with OK, and writes nothing. So to everybody it is a peer that is
down. Only those who ask about the peer itself get `[REFUSED, why, who it is]`, and can tell the difference.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Any

import trio

from shardkv.client.router import STANDING
from shardkv.codes import Code, error
from shardkv.peer.host import access_of, listen
from shardkv.peer.metrics import ProbeServer
from shardkv.peer.replica import Event
from shardkv.peer.settings import PeerSettings
from shardkv.protocol import Method
from shardkv.raftlog.net.address import address_text
from shardkv.raftlog.net.base import Request
from shardkv.raftlog.net.tcp_server import TcpServer


class Waiting:
    """Says why the peer waits: in its log, to callers, and to monitors."""

    def __init__(self, settings: PeerSettings, on_event: Callable[[Event], None]) -> None:
        self._settings = settings
        self._on_event = on_event
        self.why = "its directory is empty"
        self.heals = False
        """The reason is that its group has not agreed to a new disk yet."""
        self.nonce = os.urandom(16)
        """By this it knows its own refusal."""
        self.had_shards: int | None = None
        """Of a controller: a group that has said so when it called (`shardkv.peer.standing`)."""

    def because(self, why: str, *, is_empty: bool = True, heals: bool = False) -> None:
        """This is the reason now."""
        self.heals = heals
        if (text := "its directory is empty: " * is_empty + why) != self.why:
            self.why = text
            self._on_event({"event": "trouble", "text": text})

    async def open(self, tasks: trio.Nursery) -> None:
        """Listen until the tasks are cancelled. Raises `CannotListen`."""
        settings = self._settings
        port = TcpServer(
            settings.cluster,
            settings.gid,
            settings.peer,
            self._for_the_group,
            about_peer=self._about_the_peer,
            access=access_of(settings),
            certificate=settings.certificate,
            encrypt=settings.encrypt,
        )
        if settings.metrics is not None:
            await listen(tasks, "metrics", ProbeServer(self._reason).serve, settings.metrics)
        await listen(tasks, "listen", port.serve, settings.listen)

    async def _reason(self) -> str:
        return self.why

    def _for_the_group(self, requests: Sequence[Request]) -> None:
        for request in requests:
            match request.args:
                case [int(gid), dict()] if request.method == STANDING:
                    self.had_shards = gid
            is_asked = request.method in (Method.PEER_DISK_IDS, Method.PEER_STATUS)
            request.reply(self._refusal() if is_asked else error(Code.NOT_LEADER, None, None))

    def _about_the_peer(self, requests: Sequence[Request]) -> None:
        for request in requests:
            request.reply(self._refusal())

    def _refusal(self) -> list[Any]:
        settings = self._settings
        peers = [address_text(at) for at in settings.peers.values()]
        who = [settings.cluster.hex(), settings.gid, settings.peer, peers, list(settings.controllers), self.nonce]
        return [int(Code.REFUSED), self.why, who]
