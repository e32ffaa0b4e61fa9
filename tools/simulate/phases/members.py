"""A last phase of some seeds: an operator adds and removes peers of one group, while clients work and faults go on.

Removed peers keep running, as if nobody had told them. Then come drills for what random faults hardly ever produce.
They aim at the rules of `shardkv.raftlog.member_rules`. Each step of each peer is checked as before, and so is what
clients saw.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from random import Random

import trio

from shardkv.client.group_caller import GroupCaller
from shardkv.errors import KvError
from shardkv.raftlog import features
from shardkv.raftlog.codec import unpack_log_id
from shardkv.raftlog.messages import Envelope, RequestVote
from shardkv.raftlog.refusals import NO_MAJORITY_TEXT
from shardkv.raftlog.state import CoreState
from shardkv.raftlog.types import Membership
from shardkv.tools.simulate.clients import RandomClient
from shardkv.tools.simulate.faults import FAULTS
from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.simulate.parameters import SimParameters
from shardkv.tools.simulate.phases.controller_rebuild import has_rebuild
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.network import RELIABLE
from shardkv.tools.testkit.sim_cluster.world import sub_rng
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method
from shardkv.wire.replies import code_in, reason_in

MEMBER_CHANGE_SEED_SHARE = 0.8
"""The probability of this phase in a world that allows it. About a third of all worlds do."""
CHANGES_UNDER_FAULTS_S = 8.0
"""How long members are changed while faults are injected."""
MAX_GROUP_VOTERS = 5
POLL_S = 0.02

PHASE_FAULT_KINDS = (
    *("crash one", "crash a leader", "crash a majority", "crash new leaders", "crash at a commit", "pause"),
    *(
        "pause a leader",
        "isolate a leader",
        "leave a leader with a minority",
        "refuse dials to a leader",
        "strand a leader",
        "split",
        "one-way cut",
    ),
    *("bad link", "disk stalls", "transfer leadership", "compact"),
)
"""The faults of this phase; a seed has half of them. None loses a disk."""


class MembersBroken(AssertionError):
    """A group has other members than it should, or a removed peer has disturbed it."""


def has_member_changes(params: SimParameters) -> bool:
    """Return whether the world `params` has drawn the membership phase. It never has if a disk may be nearly full, or
    if it has drawn a rebuild. `order` still skips the phase in a world with `ProceduresPhase`."""
    possible = not (params.ends_nearly_full or has_rebuild(params))
    return possible and sub_rng(params.seed, "trait", "members").random() < MEMBER_CHANGE_SEED_SHARE


def changeable_groups(nemesis: Nemesis) -> list[SimGroup]:
    """The groups whose members can change. Clients find new peers of group 0 only if those are controllers."""
    return [
        group
        for group in nemesis.groups()
        if (group._gid or nemesis.params.service)
        and any(peer.level.committed() >= features.MEMBER_CHANGES for peer in group.peers.values())
    ]


class MembershipPhase:
    """The phase in which a simulated operator adds and removes peers of one group, under faults and in scripted
    drills."""

    def __init__(self, nemesis: Nemesis, group: SimGroup, clients: Sequence[RandomClient], rng: Random) -> None:
        self._nemesis = nemesis
        self._world = nemesis.world
        self._group = group
        self._clients = clients
        self._rng = rng
        self._rpc = nemesis.world.net.rpc(nemesis.cluster._client_host("operator"))
        self._controller = nemesis.cluster._controller().controller
        self._members = set(group.names)
        self._next_id = max(group.names) + 1

    def steps(self) -> list[tuple[str, Callable[[], Awaitable[None]]]]:
        """Return the phase's steps in order, each as (what is true when it ends, async function)."""
        drills: list[tuple[str, Callable[[], Awaitable[None]]]] = [
            ("a peer that does not know of its promotion has voted", self._drill_missed_promotion),
            ("a peer that was away follows a leader that is new to it", self._drill_unknown_leader),
            ("a removal that takes the majority away is refused", self._drill_bare_majority),
        ]
        return [
            ("the lost peers are removed", self._remove_lost_peers),
            ("members have changed during faults", self._change_during_faults),
            *self._rng.sample(drills, len(drills)),
            ("all members agree, and removed peers are ignored", self._let_removed_peers_campaign),
        ]

    # --- changes -----------------------------------------------------------------------------------------------------

    async def _call_group(self, method: Method, *args: int) -> list[object]:
        group = self._group
        addresses = [address for peer in sorted(self._members) if (address := group._address_of(peer))]
        caller = GroupCaller(self._rpc, group._gid, addresses, rng=self._rng)
        return await caller.call(method, list(args), deadline_s=None, late_s=1.0)

    async def _add_learner(self, *, start: bool = True) -> int:
        """Add a learner to the group, start it unless `start` is False, and return its peer number."""
        group, peer = self._group, self._next_id
        reply = await self._call_group(Method.PEER_ADD, peer, 1)
        if code_in(reply) is not Code.OK:
            raise MembersBroken(f"group {group._gid} refuses peer {peer}: {reason_in(reply)}")
        self._next_id += 1
        self._members.add(peer)
        if start:
            group._add(peer, unpack_log_id(reply[1]))
            await self._report_addresses()
        return peer

    async def _add_voter(self) -> int:
        peer = await self._add_learner()
        await self._until(lambda: any(state.committed_membership.is_voter(peer) for state in self._raft_states()))
        self._nemesis.record_event("a peer is added")
        return peer

    async def _remove(self, peer: int) -> None:
        """Remove `peer` from the group. Retry while the group refuses because faults have left too few voters
        working."""
        while code_in(reply := await self._call_group(Method.PEER_REMOVE, peer)) is not Code.OK:
            if NO_MAJORITY_TEXT not in reason_in(reply):
                raise MembersBroken(f"group {self._group._gid} does not remove peer {peer}: {reason_in(reply)}")
            await trio.sleep(0.1)
        self._members.discard(peer)
        self._nemesis.record_event("a peer is removed")
        await self._report_addresses()

    async def _report_addresses(self) -> None:
        """Publish the group's current addresses, as real peers do by themselves (`shardkv.peer.address_report`)."""
        group = self._group
        addresses = {group.names[peer]: group._address_of(peer) or "" for peer in sorted(self._members)}
        if not group._gid:
            for other in self._nemesis.groups():
                other._controllers = tuple(addresses.values())
        # The controllers' own addresses are not reported, and real peers report theirs themselves.
        if not group._gid or self._world.net._real:
            return None
        while True:
            with suppress(KvError):
                return await self._controller.directory.report(
                    group._gid, addresses, removed=lambda p: p not in self._members
                )
            await trio.sleep(0.1)

    async def _change_at_random(self) -> None:
        rng, size = self._rng, len(self._members)
        if rng.random() < 0.2:  # the operator adds a learner, and then decides against it
            await self._remove(await self._add_learner(start=rng.random() < 0.5))
        elif size == 1 or (size < MAX_GROUP_VOTERS and rng.random() < 0.5):
            await self._add_voter()
        else:
            leaders = [peer for peer in self._group.leaders() if peer in self._members and rng.random() < 0.5]
            await self._remove(rng.choice(leaders or sorted(self._members)))

    # --- the phases --------------------------------------------------------------------------------------------------

    def _raft_states(self) -> list[CoreState]:
        """Return the Raft states of the running members, leaving out removed peers."""
        return [peer.node.core.state for number, peer in sorted(self._group.peers.items()) if number in self._members]

    async def _until(self, holds: Callable[[], bool], every_s: float = POLL_S) -> None:
        while not holds():  # look again: much may happen before this task runs
            await self._world._until(holds, every_s)

    async def _wait_for_agreement(self) -> Membership:
        """Wait until all members are up, and know that the same membership is committed."""

        def agree() -> bool:
            states = self._raft_states()
            known = {one for state in states for one in (state.membership, state.committed_membership)}
            return len(states) == len(self._members) and len(known) == 1 and not known.pop().learners

        await self._until(agree)
        found = self._raft_states()[0].membership
        if (set(found.voting), found.next_id) != (self._members, self._next_id):
            raise MembersBroken(f"the members must be {sorted(self._members)}, and the next {self._next_id}: {found}")
        self._group._membership = found
        return found

    def _end_faults(self) -> None:
        """End the network's faults, and start or resume each peer of this group that is neither lost nor damaged."""
        group, net = self._group, self._world.net
        net.heal()
        net.links.clear()
        net.conditions = RELIABLE
        if not isinstance(self._nemesis.cluster.store, SimGroup):
            self._nemesis.cluster.store.start()
        for peer, name in sorted(group.names.items()):
            if not self._nemesis.is_lost_or_damaged(name):
                group.start(peer)
                alive = group.peers[peer]
                alive.log.conditions = alive.state.conditions = self._nemesis.params.disk
                alive.host.resume()

    async def _remove_lost_peers(self) -> None:
        self._end_faults()
        for peer, name in sorted(self._group.names.items()):
            if self._nemesis.is_lost_or_damaged(name):
                await self._remove(peer)
        await self._wait_for_agreement()

    async def _change_during_faults(self) -> None:
        outer, group = self._nemesis, self._group
        faults = [FAULTS[name] for name in self._rng.sample(PHASE_FAULT_KINDS, len(PHASE_FAULT_KINDS) // 2)]
        nemesis = Nemesis(self._world, outer.cluster, outer.params, [], faults)
        # Marking the other groups as gone aims all faults at this one.
        nemesis.gone = {other._gid for other in outer.cluster._raft_groups() if other is not group}
        nemesis.lost, nemesis.marks, nemesis.fault_spans = outer.lost | outer.damaged, outer.marks, outer.fault_spans
        self._world.net.conditions = outer.params.net

        async def faults_and_clients() -> None:
            with trio.move_on_after(CHANGES_UNDER_FAULTS_S):
                async with trio.open_nursery() as nursery:
                    for task in (nemesis.run, *(client.run for client in self._clients[:2])):
                        nursery.start_soon(task)
            nemesis.faults_ended = True
            self._end_faults()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(faults_and_clients)
            while not nemesis.faults_ended:
                await self._change_at_random()
                await trio.sleep(self._rng.expovariate(1 / 0.7))
        await self._wait_for_agreement()

    async def _let_removed_peers_campaign(self) -> None:
        """Let the removed peers request votes in a much later term, as after a leadership transfer. Check that no
        member adopts that term, and then shut them down."""
        group = self._group
        members = await self._wait_for_agreement()
        term = max(state.term for state in self._raft_states()) + 1000
        for number, peer in sorted(group.peers.items()):
            if number not in self._members:
                request = RequestVote(term, peer.node.core.state.log.last, transfer=True)
                peer.node.transport.send([Envelope(number, to, request) for to in members.peers])
        await trio.sleep(0.2)
        if disturbed := [state.me for state in self._raft_states() if state.term >= term]:
            raise MembersBroken(f"the peers {disturbed} of group {group._gid} have taken the term of a removed peer")
        for number in sorted(group.names.keys() - self._members):
            group.crash(number)
            del group.names[number]

    # --- the drills --------------------------------------------------------------------------------------------------

    async def _grow_to_three_members(self) -> None:
        while len(self._members) < 3:
            await self._add_voter()
        await self._wait_for_agreement()

    async def _drill_missed_promotion(self) -> None:
        """Crash a learner before it hears of its promotion to voter, and check that a leader is still elected when
        every majority needs its vote."""
        group, peer = self._group, await self._add_learner()
        await self._until(lambda: any(state.membership.is_voter(peer) for state in self._raft_states()), 0.001)
        group.crash(peer)

        def stored() -> bool:
            states = self._raft_states()
            return all(one.membership.is_voter(peer) and one.durability.stable == one.log.last.index for one in states)

        with trio.move_on_after(10.0):  # a leader that needs this peer steps down, and may not have told everybody
            await self._until(stored)
        # Restart the peers with the newest logs: just enough of them to be a majority together with `peer`.
        others = sorted(self._raft_states(), key=lambda state: state.log.last, reverse=True)
        group.crash(*self._members)
        group.start(peer, *(state.me for state in others[: len(self._members) // 2]))
        await self._until(lambda: not self._members.isdisjoint(group.leaders()))
        self._end_faults()
        await self._wait_for_agreement()
        self._nemesis.record_event("a promotion is missed")

    async def _drill_unknown_leader(self) -> None:
        """Keep a peer down while a new one is added and becomes the leader, and check that it follows that leader when
        it returns."""
        group = self._group
        await self._grow_to_three_members()
        away = self._rng.choice(sorted(self._members))
        group.crash(away)
        new = await self._add_voter()
        while new not in group.leaders():
            for leader in group.leaders():
                node = group.peers[leader].node
                node.core.transfer(new, node.clock())
            await trio.sleep(group._config.election_max_s)
        group.start(away)
        await self._wait_for_agreement()
        self._nemesis.record_event("a new peer leads one that was away")

    async def _drill_bare_majority(self) -> None:
        """Crash peers until only a bare majority is left, and check that the group refuses to remove one of the running
        peers."""
        group = self._group
        await self._grow_to_three_members()
        # Removing a voter from an even number lowers the quorum too, so the drill needs an odd number.
        if len(self._members) % 2 == 0:
            await self._remove(max(self._members))
        await self._wait_for_agreement()
        followers = sorted(self._members - set(group.leaders()[:1]))  # their leader has just heard them all
        victim, *down = self._rng.sample(followers, len(self._members) // 2 + 1)
        group.crash(*down)
        await trio.sleep(0.1)  # their last replies arrive
        with trio.move_on_after(20.0):  # if the removal is appended, no answer comes
            await self._call_group(Method.PEER_REMOVE, victim)
        if any(victim not in state.membership.peers for state in self._raft_states()):
            raise MembersBroken(
                f"group {group._gid} removes peer {victim} of {sorted(self._members)}, with {down} down"
            )
        self._end_faults()
        await self._remove(victim)  # a repeat of the request may still wait at the leader
        self._nemesis.record_event("a removal is refused")
