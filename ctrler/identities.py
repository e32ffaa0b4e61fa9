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

from collections.abc import Iterable, Mapping
from contextlib import suppress

import trio

from shardkv.codes import Code
from shardkv.ctrler.fan_out import for_all
from shardkv.ctrler.groups import ANSWER_S, ShardGroup
from shardkv.errors import Refused, Unavailable
from shardkv.protocol import Method


async def any_has_identity(peers: Iterable[ShardGroup], identity: int) -> bool:
    """Whether one of these peers has the identity. One that is silent, or still empty, has not."""
    matching = []

    async def ask(peer: ShardGroup) -> None:
        with suppress(Unavailable, Refused):
            if await peer.call(Method.IDENTITY, [], deadline_s=ANSWER_S) == [Code.OK, identity]:
                matching.append(peer)
                nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for peer in peers:
            nursery.start_soon(ask, peer)
    return bool(matching)


async def identities_of(peers: Mapping[str, ShardGroup]) -> dict[str, int]:
    """The identity that each of these peers shows, 0 if it has none. Those that do not answer are left out."""
    identities = {}

    async def ask(address: str) -> None:
        with suppress(Unavailable, Refused):
            match await peers[address].call(Method.IDENTITY, [], deadline_s=ANSWER_S):
                case [Code.OK, int(identity)]:
                    identities[address] = identity

    await for_all(peers, ask)
    return identities
