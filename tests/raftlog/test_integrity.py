"""Peers compare their states. A majority decides which peer has diverged, and this peer gets a new state."""

from __future__ import annotations

import pytest
import trio

from shardkv.client.api import make_group_client
from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.integrity import HASHES_KEPT_PER_PEER, HashComparison
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.rsm import STATE_HASH_INTERVAL_ENTRIES
from shardkv.raftlog.types import ZERO_LOG_ID, LogId, Member, Membership
from shardkv.store.records import u16
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

pytestmark = pytest.mark.virtual

AT = LogId(2, 256)


def members(count: int) -> Membership:
    return Membership(tuple(Member(i, 1) for i in range(count)))


def compared(hashes: dict[int, bytes], count: int = 3, at: LogId = AT) -> HashComparison:
    comparison = HashComparison(0)
    for peer, state_hash in hashes.items():
        comparison.record_hash(peer, at, state_hash, members(count))
    return comparison


def test_a_majority_names_the_odd_one() -> None:
    found = compared({0: b"a", 1: b"b", 2: b"a"})
    assert (found.diverged, found.agreed, found.undecided) == ({1: AT}, AT, None)


def test_the_odd_one_may_be_this_peer() -> None:
    assert compared({0: b"a", 1: b"b", 2: b"b"}).diverged == {0: AT}


def test_two_that_differ_name_nobody() -> None:
    for count in (2, 3, 4, 5):
        found = compared({0: b"a", 1: b"b"}, count)
        assert (found.diverged, found.agreed, found.undecided) == ({}, ZERO_LOG_ID, AT)


def test_half_is_no_majority() -> None:
    found = compared({0: b"a", 1: b"b", 2: b"b", 3: b"a"}, 4)
    assert (found.diverged, found.undecided) == ({}, AT)


def test_a_peer_that_is_right_again_is_no_longer_odd() -> None:
    found = compared({0: b"a", 1: b"b", 2: b"a"})
    for peer in range(3):
        found.record_hash(peer, LogId(2, 512), b"c", members(3))
    assert (found.diverged, found.agreed) == ({}, LogId(2, 512))


@pytest.mark.parametrize("hashes", [{0: b"a", 1: b"b"}, {0: b"a", 1: b"a", 2: b"b"}])
def test_a_peer_that_was_removed_differs_no_longer(hashes: dict[int, bytes]) -> None:
    found = compared(hashes, len(hashes))
    assert found.diverged or found.undecided
    found.record_hash(0, LogId(2, 257), b"c", Membership(members(len(hashes) - 1).voters, next_id=len(hashes)))
    assert (found.diverged, found.undecided) == ({}, None)


def test_what_comes_late_changes_no_later_verdict() -> None:
    found = compared({0: b"a", 1: b"a"}, at=LogId(2, 512))
    for peer, state_hash in ((0, b"x"), (1, b"x"), (2, b"y")):
        found.record_hash(peer, AT, state_hash, members(3))
    assert (found.diverged, found.agreed) == ({}, LogId(2, 512))


def test_positions_do_not_pile_up() -> None:
    found = HashComparison(0)
    for index in range(10 * HASHES_KEPT_PER_PEER):
        found.record_hash(1, LogId(2, index), b"a", members(3))
    assert len(found._hashes[1]) == HASHES_KEPT_PER_PEER


def test_a_stranger_counts_for_nothing() -> None:
    assert compared({0: b"a", 7: b"b", 8: b"b"}).agreed == ZERO_LOG_ID


@pytest.mark.slow
def test_the_odd_one_of_a_running_group_gives_its_state_up_and_gets_a_new_one() -> None:
    """A record of its state is wrong and passes its check, as after a fault of the memory: only the others can tell."""

    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine, limits=NodeLimits(log_bytes=2000, flush_idle_s=0.1), compare=True)
        group.start()
        leader = await group.wait_leader()
        kv = make_group_client(world.net.rpc(world._host("client")), group._addresses, rng=world.rng("client"))
        for number in range(40):
            await kv.put(f"k{number % 7}", b"x" * 50)
        await trio.sleep(1.0)
        assert all(p.node.comparison.agreed.index > 0 and not p.node.comparison.diverged for p in group.peers.values())
        odd = next(p for p in group.peers if p != leader)
        machine = group.peers[odd].machine
        assert isinstance(machine, KvMachine)
        overlay = group.peers[odd].node.rsm.overlay
        record = machine.record(overlay, 0)
        machine.put_record(overlay, 0, record._replace(size=record.size + 1))
        assert overlay.get("shards", u16(0)) is not None
        # If it heard both others first, it would end at once, and a simulated crash loses the hash that it has just
        # sent.
        (other,) = set(group.peers) - {leader, odd}
        world.net.block(group.names[other], group.names[odd])
        await kv.put("k0", b"y")
        await trio.sleep(1.0)
        world.net.heal()
        for number in range(STATE_HASH_INTERVAL_ENTRIES):
            await kv.put(f"k{number % 7}", b"y")
        await trio.sleep(1.0)
        assert odd in group._damaged and odd not in group.peers
        assert group.peers[leader].node.comparison.diverged.keys() == {odd}
        group.start(odd)
        await trio.sleep(1.0)
        for number in range(STATE_HASH_INTERVAL_ENTRIES):
            await kv.put(f"k{number % 7}", b"z")
        await trio.sleep(1.0)
        assert not any(p.node.comparison.diverged for p in group.peers.values()) and len(group.peers) == 3

    simulate(body)


def test_states_that_still_differ_stay_undecided_when_another_peer_is_removed() -> None:
    found = compared({0: b"a", 1: b"b", 3: b"c"}, 4)
    found.record_hash(0, LogId(2, 512), b"a", Membership(members(3).voters, next_id=4))
    assert found.undecided == AT


def test_equal_states_without_a_majority_are_not_undecided() -> None:
    assert compared({0: b"a", 1: b"a"}, 5).undecided is None
