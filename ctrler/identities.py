"""The identities that tell apart two groups with the same number.

Anybody with the cluster's files can start an empty group with the number of a running one.

From feature level 6 on, a group has an *identity*: a random number in its state. The controllers store it with the group's
addresses.

* A group gets its identity before its first shard. An older group gets one at the upgrade, if it holds the shards that the
  configuration gives it. A group keeps its first identity forever, so the step can be repeated, also by rebuilt controllers.
* Anybody may report addresses under a number that is not a member's. So a join, a rebuild or a recovery first removes the
  stored peers that are not of the group which it names (`foreign_peers`).
* New addresses of a member are accepted only if a peer at one of them shows the member's identity. If the member has none
  yet, as just after its join, the group at the known addresses is given one first. Until then, a second group that reports
  under this number can still take the joining group's place, if that one does not answer. This is safe, because
  neither has keys yet, and only one gets the identity.
* The commands that copy and install a shard name the identity, so another group at the same addresses refuses them. The
  command that withdraws a shard after a cancel names it too. Otherwise an empty group could answer "I do not have it", and
  the shard's old group would serve an outdated copy.

**The rule**: an identity reserves a group number only while its group is a member. After the group has left, a new group may
join with the same number.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress

import trio

from shardkv.ctrler.fan_out import for_all
from shardkv.ctrler.groups import ANSWER_S, ShardGroup
from shardkv.errors import Refused, Unavailable
from shardkv.peer.members import GroupMembers, decode_members
from shardkv.places import split_name
from shardkv.raftlog.codec import CodecError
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


async def _members_known_to(peers: Iterable[ShardGroup]) -> list[GroupMembers]:
    """Ask these peers for the members of their group. Leave out those that are silent, or run too old a release."""
    answers = []

    async def ask(peer: ShardGroup) -> None:
        with suppress(Unavailable, Refused, CodecError):
            match await peer.call(Method.PEER_MEMBERS, [], deadline_s=ANSWER_S):
                case [Code.OK, *fields]:
                    answers.append(decode_members(fields))

    await for_all(peers, ask)
    return answers


async def foreign_peers(
    known: Mapping[str, str], named: Collection[str], peer_at: Callable[[str], ShardGroup]
) -> set[str]:
    """Return the names in `known`, {peer name: address}, that are not of the same group as the peers at `named`.

    A peer counts as the group's own unless an answer speaks against it: it reports its address only once after its start.
    """
    if set(known.values()) <= set(named):
        return set()
    answers = await _members_known_to(map(peer_at, named))
    members = {peer for answer in answers for peer in answer.membership.peers}
    confirmed = {*named, *(address for answer in answers for address in answer.addresses.values())}
    doubtful = {name: address for name, address in known.items() if address not in confirmed}
    if not doubtful:
        return set()
    shown = await identities_of({address: peer_at(address) for address in (*named, *doubtful.values())})
    own = {shown[address] for address in named if shown.get(address)}  # a peer without an identity may merely lag

    def is_foreign(name: str, address: str) -> bool:
        if own and address in shown:
            return shown[address] not in own
        # It is silent, or the group has no identity yet. Its number counts, since one peer can have several addresses.
        parts = split_name(name)
        return bool(members) and parts is not None and parts[1] not in members

    return {name for name, address in doubtful.items() if is_foreign(name, address)}
