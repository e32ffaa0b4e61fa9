"""A group goes on with the peers that a majority needs, whatever the others are busy with or short of."""

import pytest
import trio

from shardkv.errors import KvError, Maybe, Unavailable
from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.raft_replica import health_text
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.member_changes import add_member
from shardkv.raftlog.types import HIGHEST_LEVEL, Member
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import simulate
from tests.support.raft_groups import client

pytestmark = pytest.mark.virtual

SMALL = NodeLimits(flush_bytes=20_000, pending_bytes=60_000)
SLOW = DiskConditions(commit_s=(20.0, 20.0))


async def started(world, peers=3, limits=SMALL):
    group = SimGroup(world, 0, peers, KvMachine, limits=limits, level=HIGHEST_LEVEL)
    group.start()
    leader = await group.wait_leader()
    kv = client(world, group)
    await kv.put("k", b"v")
    return group, kv, leader, [peer for peer in range(peers) if peer != leader]


async def put_much(kv, deadline_s):
    for number in range(20):
        await kv.put(f"k{number}", bytes(10_000), deadline_s=deadline_s)


@pytest.mark.slow
def test_a_voter_gets_its_snapshot_while_a_learner_is_getting_one():
    async def body(world):
        limits = NodeLimits(log_bytes=100_000, keep_bytes=0, behind_bytes=0, flush_idle_s=0.05)
        group, kv, leader, (away, third) = await started(world, limits=limits)
        node = group.peers[leader].node
        group.crash(away)
        for number in range(8):
            await kv.put(f"k{number}", bytes(900_000))
        group._add(3, await add_member(node, Member(3, 1)))
        learner = group.peers[3]
        learner.state.conditions = DiskConditions(commit_s=(4.0, 4.0))
        await trio.sleep(1)
        assert node.core.state.role.progress[3].snapshot_at is not None
        group.start(away)
        await trio.sleep(0.2)
        group.crash(third)
        await kv.put("k", b"w", deadline_s=5)
        assert group.leaders() == [leader] and group.peers[away].node.status().snapshots == 1
        assert learner.node.status().snapshots == 0
        with trio.fail_after(200):  # and the learner's goes on
            while not node.core.state.membership.is_voter(3):
                await trio.sleep(1)

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize(("peers", "dead", "refused"), [(3, 0, False), (3, 1, True), (5, 1, False), (5, 2, True)])
def test_a_dead_peer_does_not_count_as_one_with_room(peers, dead, refused):
    async def body(world):
        group, kv, leader, (short, *others) = await started(world, peers)
        for peer in others[:dead]:
            group.crash(peer)
        group.peers[short].node.no_space = True
        await trio.sleep(2)
        assert ("short of space" in health_text(group.peers[leader].node)) == refused
        if refused:
            with pytest.raises(Unavailable, match="space"):
                await kv.put("new", b"v")
            await kv.delete("k")
            group.start(others[0])
            await trio.sleep(1)
        await kv.put("new", b"v")

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("slow_follower", [None, 0, 1])
def test_a_leader_whose_state_is_slow_hands_over_to_a_peer_that_can_write(slow_follower):
    async def body(world):
        group, kv, leader, followers = await started(world)
        slow = [leader] if slow_follower is None else [leader, followers[slow_follower]]
        for peer in slow:
            group.peers[peer].state.conditions = SLOW
        term = group.peers[leader].node.status().term
        with trio.move_on_after(6):  # in the end, two slow peers of three stop any group
            await put_much(kv, 10)
        (now,) = group.leaders()
        assert now not in slow and group.peers[now].node.status().term <= term + len(slow)
        assert "state/ is too slow" in health_text(group.peers[leader].node)
        if slow_follower is None:
            await put_much(kv, 1)

    simulate(body)


@pytest.mark.medium
def test_if_all_states_are_slow_the_lead_goes_round_once_and_the_leader_says_why():
    async def body(world):
        group, kv, leader, _ = await started(world)
        term = group.peers[leader].node.status().term
        for peer in group.peers.values():
            peer.state.conditions = SLOW
        with pytest.raises(KvError):
            await put_much(kv, 5)
        assert "state/ is too slow" in health_text(group.peers[await group.wait_leader()].node)
        with trio.move_on_after(45):
            while True:
                await put_much(kv, 100)
        assert max(peer.node.status().term for peer in group.peers.values()) == term + 3

    simulate(body)


async def deletes_until_refused(kv):
    """How many were applied or left open before the first was refused."""
    for number in range(20):
        try:
            await kv.delete(f"k{number}", deadline_s=3)
        except Maybe:
            continue
        except Unavailable as error:
            assert "space" in str(error)
            return number
    raise AssertionError("no delete was refused")


@pytest.mark.medium
@pytest.mark.parametrize(("who", "commits"), [("all", 12), ("all", 0), ("followers", 3)])
def test_disks_that_another_program_fills_refuse_deletes_serve_gets_and_end_no_peer(who, commits):
    async def body(world):
        group, kv, leader, followers = await started(world)
        await put_much(kv, 10)
        await trio.sleep(3)
        peers = dict(group.peers)
        for peer in followers if who == "followers" else peers:
            peers[peer]._fill_disk(commits)
        await trio.sleep(0.3)
        refused = await deletes_until_refused(kv)
        assert (refused > 0) == (commits > 0)
        last = peers[leader].node.status().last
        await trio.sleep(60)
        with pytest.raises(Unavailable, match="space"):
            await kv.delete("k")
        assert (await kv.get("k")).value == b"v"
        assert dict(group.peers) == peers and peers[leader].node.status().last == last
        for alive in peers.values():
            alive._fill_disk(None)
        await trio.sleep(1)
        await kv.put("new", b"v")
        assert (await kv.get(f"k{refused}")).value == bytes(10_000)

    simulate(body)


@pytest.mark.medium
def test_committed_entries_wait_for_space_in_the_state_and_are_not_skipped():
    async def body(world):
        group, kv, leader, (full, _) = await started(world)
        alive = group.peers[full]
        alive.state.room = 0
        await put_much(kv, 10)
        await trio.sleep(60)
        assert alive.node.status().applied < group.peers[leader].node.status().applied
        assert "slow" not in health_text(alive.node)
        alive.state.room = None
        await trio.sleep(5)
        assert alive.node.status().snapshots == 0
        assert alive.node.rsm.state_hash() == group.peers[leader].node.rsm.state_hash()

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("followers_wait", [False, True])
def test_a_new_leader_counts_the_wait_for_its_followers_from_its_election(followers_wait):
    async def body(world):
        group, kv, _, _ = await started(world)
        await kv.put("not flushed", b"v")
        group.crash(*group.peers)
        await trio.sleep(10)
        group.start()
        for alive in group.peers.values():
            alive.node.no_space = True
            alive.log.conditions = DiskConditions(commit_s=(0.02, 0.02))
        while not group.leaders():
            await trio.sleep(0.001)
        leader = group.peers[group.leaders()[0]]
        assert not leader.node.is_out_of_space()
        for alive in group.peers.values():
            if followers_wait and alive is not leader:
                alive._fill_disk(0)
        await trio.sleep(3)
        assert leader.node.is_out_of_space() == followers_wait

    simulate(body)
