"""The phase in which peers are away for long, without the rest of a seed."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from random import Random

import pytest
import trio

from shardkv.raftlog.group_clock import GroupClock
from shardkv.raftlog.messages import VoteReply
from shardkv.raftlog.state import CoreState
from shardkv.testing import Simulation, start_cluster
from shardkv.tools.simulate.group_time_check import GroupTimeBroken
from shardkv.tools.simulate.phases.long_absence import LONGEST_PHASE_S, LongAbsencePhase
from shardkv.tools.testkit.sim_cluster.invariants import InvariantMonitor
from shardkv.tools.testkit.sim_cluster.network import RELIABLE, NetConditions
from shardkv.tools.testkit.sim_cluster.world import simulate
from tests.support.campaigns import CAMPAIGN

pytestmark = [pytest.mark.virtual, pytest.mark.slow]

DELAYING = NetConditions(delay_s=(0.001, 0.05), reorder=0.05, reorder_s=(0.2, 0.6))


def play(seed, *, tcp=False, net=RELIABLE, clocks_are_right=None):
    async def body(world):
        world._watch, world._turns_at_once = InvariantMonitor(), seed % 2 == 0
        phase = LongAbsencePhase(world, world.rng("long absence"))
        if clocks_are_right is not None:
            phase.check.clocks_are_right = clocks_are_right
        await phase.run()
        return world._watch.marks

    return simulate(body, seed=seed, tcp=tcp, net=net, limit_s=LONGEST_PHASE_S)


def ignore_pauses(monkeypatch, peers):
    """These peers do not notice their pauses."""
    note_pause = CoreState._note_pause
    monkeypatch.setattr(CoreState, "_note_pause", lambda state, now: state.me in peers or note_pause(state, now))


@pytest.mark.parametrize(
    ("seeds", "options"),
    [
        (4, {}),
        (2, {"tcp": True}),
        (2, {"net": DELAYING}),
        pytest.param(200, {}, marks=CAMPAIGN),
        pytest.param(50, {"tcp": True}, marks=CAMPAIGN),
        pytest.param(50, {"net": DELAYING}, marks=CAMPAIGN),
    ],
)
def test_the_time_of_the_group_stays_right(seeds, options):
    assert sum(play(seed, **options).get("entries dropped after a pause", 0) for seed in range(seeds))


@pytest.mark.parametrize(("clocks_are_right", "error"), [(True, "is off by -"), (False, "too late")])
def test_the_check_finds_a_time_that_falls_behind(monkeypatch, clocks_are_right, error):
    ignore_pauses(monkeypatch, range(5))
    with pytest.RaisesGroup(pytest.RaisesExc(GroupTimeBroken, match=error), flatten_subgroups=True):
        for seed in range(20):
            play(seed, clocks_are_right=clocks_are_right)


def test_the_check_finds_a_key_that_expires_early(monkeypatch):
    promise = CoreState.promise

    def vote_without_doubt(state, to, message, index=0):
        if isinstance(message, VoteReply):
            message = VoteReply(message.term, True, False, state.time_ms(), message.wall_ms, message.behind)
        promise(state, to, message, index)

    monkeypatch.setattr(CoreState, "promise", vote_without_doubt)
    with pytest.RaisesGroup(pytest.RaisesExc(GroupTimeBroken, match="too early"), flatten_subgroups=True):
        for seed in range(20):
            play(seed, clocks_are_right=False)


def test_a_key_loses_no_time_when_paused_peers_wake():
    """The first leader is paused while the time runs slow. It wakes after its successor was killed."""

    async def trial(world):
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=3, shards=1)
        group, kv = cluster.group(1), cluster.client()
        first = await group.wait_leader()
        await kv.put("lease", b"", ttl=1000)
        group.pause(first)
        await trio.sleep(3)
        second = await group.wait_leader()
        (third,) = set(group.names) - {first, second}
        world.wall_offsets_s[group.names[second]] = -60.0
        await trio.sleep(40)
        await kv.put("lease", b"", ttl=100)
        written = world.now()
        group.crash(second)
        group.pause(third)
        await trio.sleep(3)
        group.resume(first, third)
        return 100 - await kv.ttl("lease") - (world.now() - written)

    assert abs(Simulation(1, 200)(trial)) < 0.5


def test_a_crash_just_after_a_pause_does_not_make_the_woken_peers_guesses_count():
    """Few seeds of the phase meet this: the time runs slow, and the two peers that have missed it are most of the voters."""

    async def trial(world):
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=5, shards=1)
        group, kv = cluster.group(1), cluster.client()
        leader = await group.wait_leader()
        paused = sorted(group.names.keys() - {leader})[:2]
        await kv.put("lease", b"", ttl=1000)
        await trio.sleep(1)
        world.wall_offsets_s[group.names[leader]] = -60.0
        group.pause(*paused)
        await trio.sleep(30)
        await kv.put("lease", b"", ttl=100)
        written = world.now()
        group.resume(*paused)
        await trio.sleep(0.05)
        group.crash()
        await trio.sleep(1)
        group.start(leader, *paused)
        return 100 - await kv.ttl("lease") - (world.now() - written)

    assert Simulation(1, 200)(trial) < 0.5


def test_a_key_loses_no_time_when_restarted_peers_get_entries_before_any_heartbeat():
    """Two peers are down while the time runs slow. They return, and are most of the voters when the leader dies."""

    async def trial(world):
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=5, shards=1)
        group, kv = cluster.group(1), cluster.client()
        leader = await group.wait_leader()
        *away, witness, _ = sorted(group.names.keys() - {leader})
        await kv.put("lease", b"", ttl=1000)
        await trio.sleep(1)
        group.crash(*away)
        world.wall_offsets_s[group.names[leader]] = -60.0
        await trio.sleep(30)
        await kv.put("lease", b"", ttl=100)
        written = world.now()
        await trio.sleep(0.1)
        group.crash()
        group.start(leader, *away)
        await group.wait_leader()
        await trio.sleep(0.04)
        group.crash()
        group.start(*away)
        await trio.sleep(2)  # so that one of them is the first to campaign
        group.start(witness)
        return 100 - await kv.ttl("lease") - (world.now() - written)

    assert Simulation(1, 200)(trial) < 0.5


def test_a_key_loses_no_time_when_peers_return_by_a_snapshot_and_crash_at_once():
    async def trial(world):
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=5, shards=1)
        group, kv = cluster.group(1), cluster.client()
        leader = await group.wait_leader()
        *away, witness, _ = sorted(group.names.keys() - {leader})
        await kv.put("lease", b"", ttl=1000)
        await trio.sleep(1)
        group.crash(*away)
        world.wall_offsets_s[group.names[leader]] = -60.0
        await trio.sleep(35)
        for peer in group.peers.values():
            peer.node.limits = replace(peer.node.limits, log_bytes=20_000, keep_bytes=10_000, flush_idle_s=0.02)
        for _ in range(10):
            await kv.put("fill", bytes(10_000))
        await kv.put("lease", b"", ttl=100)
        written = world.now()
        await trio.sleep(1)
        group.start(*away)
        states = [group.peers[peer].node.core.state for peer in away]
        last = group.peers[leader].node.core.state.log.last
        with trio.fail_after(10):
            await world._until(lambda: all(one.log.last == last and not one.installing for one in states), 0.002)
        await trio.sleep(0.01)
        assert all(one.snapshots_installed for one in states)
        group.crash()
        group.start(*away)
        await trio.sleep(2)  # so that one of them is the first to campaign
        group.start(witness)
        return 100 - await kv.ttl("lease") - (world.now() - written)

    assert Simulation(1, 200)(trial) < 0.5


@pytest.mark.parametrize(
    ("tcp", "was_cut_off", "errors_s", "is_allowed"),
    [
        (True, True, [-1.5], True),
        (True, True, [-2.8], False),
        (True, True, [1.0], False),
        (True, False, [-1.5], False),
        (False, True, [-1.5], False),
        (True, True, [-1.5, 0.0], True),
        (True, True, [-1.5, 2.5], False),
    ],
)
def test_heartbeats_that_a_cut_has_held_may_only_leave_the_time_behind(
    monkeypatch, tcp, was_cut_off, errors_s, is_allowed
):
    """The group is down for two seconds and then holds an election. Each new leader adds the next error."""

    errors = iter(errors_s)

    def begin(clock, *args, **options):
        clock._known = (clock.guess_ms() + 1000 * next(errors), clock._clock())

    async def body(world):
        phase = LongAbsencePhase(world, Random(0))
        group, check = phase.group, phase.check
        check.clocks_are_right = True
        group.start()
        await check.write()
        if was_cut_off:
            check.note_end_of_cut(0)
        monkeypatch.setattr(GroupClock, "begin", begin)
        with nullcontext() if is_allowed else pytest.raises(GroupTimeBroken, match="is off by"):
            for _ in errors_s:
                group.crash()
                await trio.sleep(2)
                group.start()
                for _ in range(3):  # so that the followers store the time
                    await check.write()
                    await trio.sleep(0.2)

    simulate(body, tcp=tcp)


@pytest.mark.parametrize(
    ("paused", "later"), [("at once", "election"), ("later", "election"), (None, "election"), (None, "drift")]
)
def test_a_lag_is_excused_only_while_some_peer_may_still_have_it(monkeypatch, paused, later):
    """A term begins behind after a cut, and catches up. Later the time is behind once more."""

    def fall_behind(clock, *args, **options):
        clock._known = (clock._wall_ms() - 1500, clock._clock())

    async def body(world):
        phase = LongAbsencePhase(world, Random(0))
        group, check = phase.group, phase.check
        check.clocks_are_right = True

        def pause_a_follower():
            group.pause(max(group.names.keys() - set(group.leaders())))

        async def elect(*, pause=False):
            group.crash()
            await trio.sleep(2)
            group.start()
            if pause:
                await group.wait_leader()
                await trio.sleep(0.1)
                pause_a_follower()
            await check.write()
            await trio.sleep(0.2)
            await check.write()

        group.start()
        await check.write()
        check.note_end_of_cut(0)
        monkeypatch.setattr(GroupClock, "begin", fall_behind)
        await elect(pause=paused == "at once")
        if paused == "later":
            pause_a_follower()
        for _ in range(10):
            await trio.sleep(2)
            await check.write()
        with nullcontext() if paused else pytest.raises(GroupTimeBroken, match="is off by -1"):
            if later == "drift":
                fall_behind(check._leader().time.group_clock)
                await check.write()
            else:
                await elect()

    simulate(body, tcp=True)
