"""Members are added and removed: the rules, in simulated groups."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog import features
from shardkv.raftlog.codec import CodecError, pack_membership, unpack_membership
from shardkv.raftlog.member_changes import add_member, remove_member
from shardkv.raftlog.member_rules import add_learner, is_from_another_group
from shardkv.raftlog.storage import EMPTY_MEMBERSHIP
from shardkv.raftlog.types import MAX_INCARNATION_DISTANCE, Addition, LogId, Member, Membership
from shardkv.tools.testkit.sim_cluster.checks import check_peers
from shardkv.tools.testkit.sim_cluster.group import start_group
from shardkv.tools.testkit.sim_cluster.world import simulate
from tests.raftlog.lone_core import needed_incarnation


async def started(world, peers=3, level=features.MEMBER_CHANGES):
    group = start_group(world, KvMachine, peers, level=level)
    return group, group.peers[await group.wait_leader()].node


def test_the_next_number_is_stored_only_if_the_members_do_not_show_it():
    two = Membership((Member(0, 1), Member(1, 1)), level=features.MEMBER_CHANGES)
    one = replace(two, voters=two.voters[:1])
    assert len(pack_membership(two)) == 3 and pack_membership(one)[3] == 2
    assert unpack_membership(pack_membership(one)).has_removed(1) and not one.has_removed(2)
    with pytest.raises(CodecError):
        unpack_membership([[[0, 1]], [], 3, 2])


def test_below_level_4_nothing_changes():
    async def body(world):
        _, leader = await started(world, level=3)
        for refused in (await add_member(leader, Member(3, 1)), await remove_member(leader, 0)):
            assert "shardkv upgrade" in refused.why and not refused.later

    simulate(body)


def test_a_learner_counts_for_nothing_and_keeps_others_out_until_it_has_caught_up():
    async def body(world):
        group, leader = await started(world)
        state = leader.core.state
        first = await add_member(leader, Member(3, 1))
        group.crash(next(peer for peer in group.names if peer != state.me))
        await trio.sleep(5)
        assert leader.is_leader() and state.membership.voting == (0, 1, 2)
        assert "still a learner" in (await add_member(leader, Member(4, 1))).why
        again = await add_member(leader, Member(3, 1))
        assert again > first, "a new disk must recover beyond all that an earlier one may have acknowledged"
        group._add(3, again)
        await trio.sleep(2)
        assert state.committed_membership.voting == (0, 1, 2, 3)
        assert "peer replace" in (await add_member(leader, Member(3, 1))).why
        check_peers(group)

    simulate(body)


def test_a_request_and_each_disk_are_recorded_whoever_leads():
    async def body(world):
        group, leader = await started(world, level=features.STORED_ADMIN_REQUESTS)

        async def ask(incarnation, address, disk=0):
            outcome = await add_member(leader, Member(3, incarnation), Addition(3, address, disk))
            return leader.core.state.membership.incarnation_of(3) if isinstance(outcome, LogId) else outcome.why

        assert "was not added" in await ask(10, "a:1", 7)
        await add_member(leader, Member(3, 10))  # without an address
        assert [await ask(20, "a:1"), await ask(30, "a:1"), await ask(10, "a:1", 7)] == [10, 10, 11]
        group.crash(leader.core.state.me)
        leader = group.peers[await group.wait_leader()].node
        assert "member already, at a:1" in await ask(11, "b:1")
        assert [await ask(10, "a:1", 7), await ask(11, "a:1", 8)] == [11, 12]
        assert "another disk was admitted" in await ask(10, "a:1", 7)
        assert "newer program" in (await add_member(leader, Member(3, 12))).why
        members = leader.core.state.membership
        behind = SimpleNamespace(membership=members, committed_membership=Membership(members.voters))
        assert needed_incarnation(behind, 3) == 12
        await remove_member(leader, 3)
        assert not leader.core.state.membership.additions

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("committed", [False, True])
def test_an_interrupted_admission_makes_no_voter_that_a_peer_rejects(committed):
    """Such a voter may have the longest log, and then three of four voters could elect nobody."""

    async def body(world):
        group, leader = await started(world, level=features.STORED_ADMIN_REQUESTS)
        state = leader.core.state
        await add_member(leader, Member(3, 10), Addition(3, "a:1"))
        at = await add_member(leader, Member(3, 10), Addition(3, "a:1", 7))
        others = [peer for peer in group.peers if peer != state.me]
        if not committed:
            group.crash(*others)
        second = Addition(3, "a:1", 8)
        begun = leader.change_members(lambda ms, now: add_learner(state, state.role, Member(3, 11), ms, now, second))
        await trio.sleep(0.2)
        assert (state.commit >= begun.index) == committed
        group.crash()
        group.start(*others)
        group.names[3], group._incarnations[3] = group.names[0][:-1] + "3", 11  # the earlier disk comes after all
        group._lose_disks(3)
        group._start_replacement(3, at)
        await trio.sleep(4)
        leader = group.peers[await group.wait_leader()].node
        members = leader.core.state.committed_membership
        if committed:
            assert members.learners == (Member(3, 12),)
            assert isinstance(await add_member(leader, Member(3, 12), second), LogId)
        else:
            assert Member(3, 11) in members.voters and needed_incarnation(state, 3) == 11

    simulate(body, tcp=True)


def test_below_its_level_no_request_is_stored():
    async def body(world):
        _, leader = await started(world, level=features.STORED_ADMIN_REQUESTS - 1)
        await add_member(leader, Member(3, 10), Addition(3, "a:1", 7))
        assert pack_membership(leader.core.state.membership)[1:] == [[[3, 10]], features.STORED_ADMIN_REQUESTS - 1]

    simulate(body)


def test_a_leader_hands_over_before_it_goes_and_its_number_is_used_up():
    async def body(world):
        group, old = await started(world)
        me = old.core.state.me
        assert (await remove_member(old, me)).later and not old.is_leader()
        new = group.peers[await group.wait_leader()].node
        assert isinstance(await remove_member(new, me), LogId) and isinstance(await remove_member(new, me), LogId)
        term = new.core.state.term
        await trio.sleep(10)
        assert new.is_leader() and new.core.state.term == term
        assert "no number is used twice" in (await add_member(new, Member(me, 9))).why
        assert [needed_incarnation(new.core.state, peer) for peer in (me, 3)] == [None, 0]
        await add_member(new, Member(3, 1))
        assert "no number is used twice" in (await add_member(new, Member(me, 9))).why

    simulate(body)


def test_a_peer_with_a_far_incarnation_is_a_stranger_and_never_becomes_a_member():
    async def body(world):
        _, leader = await started(world)
        state, far = leader.core.state, 2 * MAX_INCARNATION_DISTANCE
        assert "not near" in (await add_member(leader, Member(3, far))).why
        assert "not near" in leader.replace_member((state.me + 1) % 3, far).why
        assert is_from_another_group(state, EMPTY_MEMBERSHIP, 3, far) and is_from_another_group(
            state, EMPTY_MEMBERSHIP, 1, far
        )
        assert not is_from_another_group(state, EMPTY_MEMBERSHIP, 3, 70_000)

    simulate(body)


def test_a_peer_that_has_just_died_is_not_counted_on():
    async def body(world):
        group, leader = await started(world)
        dead, alive = (peer for peer in group.names if peer != leader.core.state.me)
        await trio.sleep(0.3)
        group.crash(dead)
        assert "no majority" in (await remove_member(leader, alive)).why
        assert isinstance(await remove_member(leader, dead), LogId)
        assert isinstance(await remove_member(leader, alive), LogId)
        assert "only voter" in (await remove_member(leader, leader.core.state.me)).why

    simulate(body)


def test_a_leader_that_is_cut_off_refuses_nothing_for_good():
    async def body(world):
        group, leader = await started(world)
        await trio.sleep(0.3)
        world.net.isolate(group.names[leader.core.state.me])
        assert (await add_member(leader, Member(4, 1))).later

    simulate(body)
