"""Which group bears a number. Anybody with the cluster's files can start an empty group with the number of a living one.

From level 6 on a group has an *identity*: a random number in its state. The controllers keep it with the group's addresses.

* A group gets it before its first shard. One that is older gets it at the upgrade, if it holds the shards that the
  configuration gives it. It keeps the first one for ever, so this can be repeated, also by rebuilt controllers.
* New addresses of a member count only if a peer at one of them shows its identity. If it has none yet, as just after its
  join, the group at the known addresses is given one first. Until then a twin that reports can still become the joining
  group, if that is silent or has fewer peers. Neither has keys yet, and only one gets the identity.
* The commands that bring a shard name the identity, so another group at the same addresses refuses them. So does the
  one that withdraws a shard: the "I do not have it" of an empty group would let the source serve an old copy.

**The rule**: an identity binds a number while its group is a member. After that a new group may join with this number.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from math import inf
from typing import Any

import trio

from shardkv.client.group_caller import ATTEMPT_S
from shardkv.codes import Code
from shardkv.ctrler.moves import ANSWER_S, ShardGroup
from shardkv.ctrler.repairs import GroupInEpoch
from shardkv.errors import Refused, Unavailable
from shardkv.protocol import DeleteShard, Install, InstallChunk, LiveChunk, Method, for_group, prefixes

_BRING_SHARDS = prefixes(lambda kind: kind.cls in (InstallChunk, LiveChunk, Install))
_DELETE = prefixes(lambda kind: kind.cls is DeleteShard)


class NoIdentity(Refused):
    """A group has not taken an identity. `body` is its reply."""

    def __init__(self, why: str, body: list[Any]) -> None:
        super().__init__(why)
        self.body = body


async def shown_by_any(peers: Iterable[ShardGroup], identity: int) -> bool:
    """Whether one of these peers has the identity. One that is silent, or still empty, has not."""
    found = []

    async def ask(peer: ShardGroup) -> None:
        with suppress(Unavailable, Refused):
            if await peer.call(Method.IDENTITY, [], deadline_s=ANSWER_S) == [Code.OK, identity]:
                found.append(peer)
                nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for peer in peers:
            nursery.start_soon(ask, peer)
    return bool(found)


async def identities_of(peers: Mapping[str, ShardGroup]) -> dict[str, int]:
    """The identity that each of these peers shows, 0 if it has none. Those that do not answer are left out."""
    found = {}

    async def ask(address: str) -> None:
        with suppress(Unavailable, Refused):
            match await peers[address].call(Method.IDENTITY, [], deadline_s=ANSWER_S):
                case [Code.OK, int(identity)]:
                    found[address] = identity

    async with trio.open_nursery() as nursery:
        for address in peers:
            nursery.start_soon(ask, address)
    return found


class KnownGroup(GroupInEpoch):
    """A `ShardGroup` that gets shards only under its identity. If that is 0, `identify(deadline_s, attempt_s)` gives it one
    first."""

    def __init__(
        self, group: ShardGroup, epoch: int, identity: int, identify: Callable[[float | None, float], Awaitable[int]]
    ) -> None:
        super().__init__(group, epoch)
        self._identity = identity
        self._identify = identify
        self._turn = trio.Lock()

    async def command(self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_S) -> list[Any]:
        """See `ShardGroup`. If the group takes no identity, for example because its level is behind, that is the reply."""
        if command.startswith(_BRING_SHARDS):
            try:
                command = for_group(self._identity or await self._first(deadline_s, attempt_s), command)
            except NoIdentity as refusal:
                return refusal.body
        elif self._identity and command.startswith(_DELETE):
            command = for_group(self._identity, command)
        return await super().command(command, deadline_s=deadline_s, attempt_s=attempt_s)

    async def _first(self, deadline_s: float | None, attempt_s: float) -> int:
        """Many shards begin to move at once, and one of them asks for all."""
        with trio.move_on_after(inf if deadline_s is None else deadline_s) as waiting:
            async with self._turn:
                waiting.deadline = inf
                self._identity = self._identity or await self._identify(deadline_s, attempt_s)
                return self._identity
        raise Unavailable(f"group {self.gid} has no identity yet")
