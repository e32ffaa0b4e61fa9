"""Calls to the controllers, of which the caller may know only one.

Every peer of a cluster knows the addresses of all controllers, and tells them in its reply to PEER_INFO. A
`ControllerCaller` asks for them with its first call, again when they are old, and whenever the controllers do not
answer. If no controller tells it, it asks the other peers that it knows. No call waits for any of this.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from random import Random
from typing import Any

import trio

from shardkv.client.group_caller import ATTEMPT_S, Attempt, Begun, GroupCaller
from shardkv.protocol import Method
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.net.base import CallFailed, RpcClient
from shardkv.replies import controllers_in, reply_array

OLD_S = 60.0
"""After this time the next call asks for the addresses again."""
SILENT_S = 1.0
"""The same while the controllers do not answer."""
PEERS_AT_ONCE = 3
"""How many other peers are asked then. They take turns."""


class ControllerCaller(GroupCaller):
    """A `GroupCaller` of group 0 that learns its addresses. Those that it was given always stay: the caller may be
    unable to reach the controllers at the addresses that the peers use."""

    def __init__(self, rpc: RpcClient, addresses: Sequence[str], *, rng: Random) -> None:
        super().__init__(rpc, 0, addresses, rng=rng)
        self.peers: Callable[[], Sequence[tuple[int, str]]] = tuple
        """Returns the group and the address of other peers of the cluster."""
        self._given = self.addresses
        self._asked_at = -inf
        self._searched_at = -inf
        """When the other peers were asked last. They have their own time: a question to a controller that is gone must not
        keep them from their turn."""
        self._told_at = -inf
        self._turns = 0

    async def attempt(
        self,
        method: int,
        args: list[Any],
        timeout_s: float = ATTEMPT_S,
        *,
        repeatable: bool = False,
        late_s: float | None = None,
        begun: Begun | None = None,
    ) -> Attempt:
        """See `GroupCaller.attempt`."""
        now = trio.current_time()
        if now >= self._told_at + OLD_S and now >= self._asked_at + SILENT_S:
            self._ask([(0, self.likely_leader)], replace=True)
        attempt = await super().attempt(method, args, timeout_s, repeatable=repeatable, late_s=late_s, begun=begun)
        if attempt.reply is None and trio.current_time() >= self._searched_at + SILENT_S:
            self._searched_at = trio.current_time()
            peers, first = self.peers(), self._turns * PEERS_AT_ONCE
            self._turns += 1
            others = [peers[(first + n) % len(peers)] for n in range(min(PEERS_AT_ONCE, len(peers)))]
            self._ask([(0, self.addresses[self._turns % len(self.addresses)]), *others], replace=False)
        return attempt

    def _ask(self, peers: Sequence[tuple[int, str]], *, replace: bool) -> None:
        self._asked_at = trio.current_time()

        async def ask_all() -> None:
            async with trio.open_nursery() as nursery:
                for gid, address in peers:
                    nursery.start_soon(self._learn, gid, address, replace)

        self.rpc.start_soon(ask_all)

    async def _learn(self, gid: int, address: str, replace: bool) -> None:
        """Take the addresses that one peer knows. Unless they `replace` the known ones, they are added: while the
        controllers are silent, nobody can tell which peer has the newest settings."""
        try:
            body = reply_array(await self.rpc.call(address, Method.PEER_INFO, [], gid=gid, timeout_s=ATTEMPT_S))
            told = controllers_in(body)
        except (CallFailed, CodecError):
            return
        self.know(told, replace=replace)

    def know(self, told: Sequence[str], *, replace: bool = True) -> None:
        """A peer has told these addresses."""
        kept = (*self._given, self.likely_leader) if replace else self.addresses
        self.addresses = tuple(dict.fromkeys((*kept, *told)))
        self.denied = {known: why for known, why in self.denied.items() if known in self.addresses}
        self._told_at = trio.current_time()
