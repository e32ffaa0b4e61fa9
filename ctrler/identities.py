"""The identities that tell apart two groups with the same number.

Anybody with the cluster's files can start an empty group with the number of a running one.

From feature level 6 on, a group has an *identity*: a random number in its state. The controllers store it with the group's
addresses.

* A group gets its identity before its first shard. An older group gets one at the upgrade, if it holds the shards that the
  configuration gives it. A group keeps its first identity forever, so the step can be repeated, also by rebuilt controllers.
* New addresses of a member are accepted only if a peer at one of them shows the member's identity. If the member has none
  yet, as just after its join, the group at the known addresses is given one first. Until then, a second group that reports
  under this number can still take the joining group's place, if that one does not answer or has fewer peers. This is safe,
  because neither has keys yet, and only one gets the identity.
* The commands that copy and install a shard name the identity, so another group at the same addresses refuses them. The
  command that withdraws a shard after a cancel names it too. Otherwise an empty group could answer "I do not have it", and
  the shard's old group would serve an outdated copy.

**The rule**: an identity reserves a group number only while its group is a member. After the group has left, a new group may
join with the same number.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

import trio

from shardkv.ctrler.fan_out import for_all
from shardkv.ctrler.groups import ANSWER_S, ShardGroup
from shardkv.errors import Refused, Unavailable
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method


async def any_has_identity(peers: Iterable[ShardGroup], identity: int) -> bool:
    """Ask these peers concurrently, and return whether any answers with this identity."""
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
    """Ask `peers`, {address: client}, and return {address: identity or 0} for those that answer."""
    identities = {}

    async def ask(address: str) -> None:
        with suppress(Unavailable, Refused):
            match await peers[address].call(Method.IDENTITY, [], deadline_s=ANSWER_S):
                case [Code.OK, int(identity)]:
                    identities[address] = identity

    await for_all(peers, ask)
    return identities
