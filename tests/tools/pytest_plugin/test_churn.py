"""A churn does what it reports, leaves its group whole, and refuses a cluster that it could not bring back."""

import traceback
from contextlib import nullcontext
from random import Random

import pytest
import trio

from shardkv.client.group_caller import BACKOFF_RANGE_S, initial_backoff_s
from shardkv.ctrler.config_store import LocalStore
from shardkv.ctrler.methods import ControllerMethod
from shardkv.ctrler.record_table import RECORDS
from shardkv.testing import ClusterError, start_cluster
from shardkv.tools.testkit.audit.running import RunningPeerAuditor
from shardkv.tools.testkit.harness import churn
from shardkv.tools.testkit.harness.churn_group import CRASH_POINT_GRACE_S, ChurnedGroup
from shardkv.tools.testkit.harness.process_cluster import ProcessCluster
from shardkv.tools.testkit.operators.caller import Caller
from shardkv.tools.testkit.operators.coverage import METHODS_LEFT_OUT, RECORDS_LEFT_OUT

pytestmark = [pytest.mark.slow, pytest.mark.virtual]

ALWAYS = [churn.EVENT_CRASH_OF_ALL, churn.EVENT_COMPACTION, churn.EVENT_MEMBERSHIP_CHANGE]


@pytest.mark.parametrize(
    ("gid", "layout", "expected"),
    [
        (0, {}, churn.CHURN_EVENTS),
        (1, {"ctrl_peers": 1, "replicas": 3}, churn.CHURN_EVENTS),
        (0, {"ctrl_peers": 2}, [churn.EVENT_ELECTION, *ALWAYS]),
        (1, {"ctrl_peers": 1, "groups": 1}, ALWAYS),
    ],
)
def test_it_reports_what_the_peers_have_gone_through(shardkv_sim, monkeypatch, gid, layout, expected):
    seen, committed = set(), RunningPeerAuditor.committed
    begin_audit = RunningPeerAuditor.__init__
    pauses_of_peers = set()
    written = set()
    called = set()

    def note(audit, step):
        seen.update([step.name, audit._live.mode.name, *audit._live.marks])
        committed(audit, step)

    def note_start(audit, *args):
        pauses_of_peers.add(initial_backoff_s.get())
        begin_audit(audit, *args)

    async def note_put(store, key, value, version, put=LocalStore.put):
        written.add("".join(key.partition("/")[:2]))
        return await put(store, key, value, version)

    async def note_call(caller, operator, call, *more, make=Caller.call):
        called.add(call.method)
        return await make(caller, operator, call, *more)

    async def body(world):
        cluster = await start_cluster(world, **{"replicas": 1, "shards": 2} | layout)
        before = cluster.addresses()
        written.clear()
        assert await cluster.churn(gid) == list(expected)
        assert cluster.addresses() == before and not cluster._active_faults()
        assert not any(one.recovering for one in (await cluster._progress(list(before))).values())
        # Which calls have met no failover depends on the seed.
        remarks = [remark for remark in cluster._faults.remarks if "never in flight" not in remark]
        assert bool(remarks) == (expected != churn.CHURN_EVENTS)

    monkeypatch.setattr(LocalStore, "put", note_put)
    monkeypatch.setattr(Caller, "call", note_call)
    monkeypatch.setattr(RunningPeerAuditor, "committed", note)
    monkeypatch.setattr(RunningPeerAuditor, "__init__", note_start)
    shardkv_sim(body)
    assert pauses_of_peers == {BACKOFF_RANGE_S[0]}  # no peer has inherited the slow retries of the churn's own calls
    evidence = {
        churn.EVENT_LOG_TRUNCATION: "truncate",
        churn.EVENT_SNAPSHOT_INSTALLED: "snapshot.flip",
        churn.EVENT_LOST_DATA: "RECOVERING",
        churn.EVENT_COMPACTION: "compact",
    }
    assert {evidence[event] for event in expected if event in evidence} <= seen
    if (gid, layout) == (0, {}):
        advice = "let the operators use it, or give the reason in tools/testkit/operators/coverage.py"
        assert set(ControllerMethod) - called == METHODS_LEFT_OUT.keys(), advice
        assert {record.key for record in RECORDS} - written == RECORDS_LEFT_OUT.keys(), advice


def test_it_fails_if_the_crash_in_a_change_never_comes(shardkv_sim, monkeypatch):
    async def too_late(group, work, peer, point, occurrence, crash_during=ChurnedGroup.crash_during):
        await crash_during(group, work, peer, point, occurrence + 1000)

    async def body(world):
        await (await start_cluster(world, ctrl_peers=1, replicas=1, shards=2)).churn(1)

    episodes = churn._Churn._episodes
    monkeypatch.setattr(churn._Churn, "_episodes", lambda run: [one for one in episodes(run) if "write 2" in one[0]])
    monkeypatch.setattr(ChurnedGroup, "crash_during", too_late)
    with pytest.raises(AssertionError, match='has not tested "a crash after write 2 of a change"'):
        shardkv_sim(body)


async def test_long_logs_are_compacted_by_size_and_a_peer_that_was_down_needs_no_snapshot(shardkv_both):
    async with shardkv_both(groups=1, replicas=1, shards=1) as cluster:
        group = ChurnedGroup(cluster, 0, Random(0))
        leader = await group.wait_until_healthy()
        follower = group.follower(leader)
        first_missed = group.progress[follower].last + 1
        with trio.fail_after(60):
            async with group.long_logs():
                await group.kill(follower)
                for _ in range(2):
                    await group.append(await group.leader(), 2)
                    await group.wait_until_flushed()
                await group.start(follower)
                await group.wait_until_healthy()
                while any(entry.index <= first_missed for entry in (await cluster.disk(leader)).entries()):
                    await trio.sleep(0.1)
        assert not group.progress[follower].installed and not cluster._active_faults()


async def test_a_small_snapshot_has_several_chunks_only_while_a_churn_runs(shardkv_both, monkeypatch):
    async def install_a_snapshot(cluster, gid, seed):
        """Return whether the leader has sent a second chunk. The receiver crashes if it stores one."""
        assert not cluster._active_faults()
        group = ChurnedGroup(cluster, gid, Random(seed))
        await group.kill(follower := group.follower(await group.wait_until_healthy()))
        await cluster.snapshot(gid)
        await group.crash_during(group.wait_until_healthy, follower, "snapshot.stage.done", 2)
        await group.wait_until_healthy()
        return bool(group.crashes)

    monkeypatch.setattr("shardkv.tools.testkit.harness.cluster.churn", install_a_snapshot)
    async with shardkv_both(groups=1, replicas=1, shards=1) as cluster:
        with trio.fail_after(60):
            assert await cluster.churn(0)
            assert not await install_a_snapshot(cluster, 0, 0)


def test_a_step_waits_briefly_for_a_late_crash_point_but_not_forever(shardkv_sim):
    async def append_later(group, leader):
        await trio.sleep(CRASH_POINT_GRACE_S / 2)
        await group.append(leader, 1)

    async def body(world):
        cluster = await start_cluster(world, groups=1, replicas=1, shards=1)
        group = ChurnedGroup(cluster, 0, Random(0))
        leader = await group.wait_until_healthy()
        for point in "save.done", "snapshot.flip.done":
            async with trio.open_nursery() as nursery, group.crashing_at(group.follower(leader), point):
                nursery.start_soon(append_later, group, leader)
        assert group.crashes == ["save.done"]

    shardkv_sim(body)


async def test_a_churn_that_is_cancelled_at_once_fails_the_test(shardkv_both):
    async with shardkv_both(ctrl_peers=1, groups=1, replicas=1, shards=1) as cluster:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.churn, 0)
            nursery.cancel_scope.cancel()
        with pytest.raises(AssertionError, match=r"^the churn of group 0 with seed 1 was cut short before its first"):
            cluster._faults.check()


@pytest.mark.parametrize("misses", [1, churn.MAX_EPISODE_TRIES])
def test_an_episode_is_repeated_until_its_event_happens(shardkv_sim, monkeypatch, misses):
    async def truncation(run, leader):
        tries.append(leader)
        if len(tries) > misses:
            run.happened.add(churn.EVENT_LOG_TRUNCATION)

    async def body(world):
        await (await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1)).churn(0)

    tries = []
    monkeypatch.setattr(churn._Churn, "_truncation", truncation)
    monkeypatch.setattr(
        churn._Churn,
        "_episodes",
        lambda run: [churn.Episode("a cut-off leader", run._truncation, [churn.EVENT_LOG_TRUNCATION])],
    )
    with pytest.raises(AssertionError, match='not tested "dropped entries"') if misses > 1 else nullcontext():
        shardkv_sim(body)
    assert len(tries) == min(misses + 1, churn.MAX_EPISODE_TRIES)


def test_it_refuses_other_faults_and_can_be_repeated_after_a_cancellation(shardkv_sim, monkeypatch):
    async def body(world):
        cluster = await start_cluster(world, ctrl_peers=1, replicas=1, shards=1)
        with pytest.raises(ClusterError, match="whole number"):
            await cluster.churn(0, seed="1")
        await cluster.kill("server-1-0")
        with pytest.raises(ClusterError, match="but server-1-0 is down"):
            await cluster.churn(1)
        with pytest.raises(ClusterError, match=r"could not begin.* Still in force: server-1-0 is down"):
            await cluster.churn(0)
        await cluster.start("server-1-0")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.churn, 0)
            while "paused" not in map(cluster._state, cluster.addresses()):
                await trio.sleep(0.005)
            with pytest.raises(ClusterError, match="another churn runs"):
                await cluster.churn(1)
            nursery.cancel_scope.cancel()
        with pytest.raises(AssertionError, match="was cut short in episode "):
            cluster._faults.check()
        await cluster.settle()
        control = cluster.controller_client()
        for gid in {1, 2} - (await control.query()).groups.keys():  # it may have been cut short during a leave
            await control.join({gid: list(cluster.addresses(gid).values())})
        for _ in range(2):  # the same seed must not repeat the ids of requests
            assert churn.EVENT_ELECTION in await cluster.churn(0)

    episodes = churn._Churn._episodes
    monkeypatch.setattr(churn._Churn, "_episodes", lambda run: episodes(run)[-1:])
    shardkv_sim(body)


@pytest.mark.sim_cluster_sweep("server-0-0", points="compact.done", down_s=2)
def test_a_sweep_can_repeat_it_and_crash_a_peer_just_before_it(shardkv_sim):
    async def body(world):
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1)
        await cluster.snapshot(0)
        assert await cluster.churn(0) == ALWAYS

    shardkv_sim(body)


def test_a_leave_during_the_churn_of_a_shard_group_is_a_wrong_call_and_the_group_may_then_be_down(shardkv_sim):
    async def leave(cluster):
        await trio.sleep(0.3)
        await cluster.controller_client().leave([2])

    async def body(world):
        cluster = await start_cluster(world, ctrl_peers=1, replicas=1, shards=1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave, cluster)
            with pytest.raises(ClusterError, match="a group has left during the churn"):
                await cluster.churn(1)
        await cluster.stop("server-2-0")
        assert await cluster.churn(0) == ALWAYS

    shardkv_sim(body)


def test_a_churn_that_waits_for_a_dead_group_names_that_first(shardkv_sim, monkeypatch):
    async def kill_during_a_move(cluster):
        while "paused" not in (states := {cluster._state(name): name for name in cluster.addresses()}):
            await trio.sleep(0.005)
        await cluster.kill(states["paused"])

    async def body(world):
        cluster = await start_cluster(world, ctrl_peers=1, replicas=1, shards=1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(kill_during_a_move, cluster)
            with pytest.raises(AssertionError, match=r"did not end in 8 s\n  server-2-0 is down\n"):
                await cluster.churn(1)

    monkeypatch.setattr(churn, "EPISODE_TIMEOUT_S", 8.0)  # the clients stay busy until the limit
    shardkv_sim(body)


def test_a_stuck_churn_names_its_episode_and_hides_its_own_cancellation(shardkv_sim, monkeypatch):
    async def body(world):
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1)
        monkeypatch.setattr(cluster, "crash_group", lambda gid: trio.sleep_forever())
        with pytest.raises(AssertionError, match='the episode "a crash of all" did not end in 60 s') as stuck:
            await cluster.churn(0, seed=5)
        assert stuck.value.__notes__ == ["The churn of group 0 with seed 5 failed in episode 3 of 3: a crash of all."]
        assert "Cancelled" not in "".join(traceback.format_exception(stuck.value))
        assert "machine" not in str(stuck.value)  # virtual time does not depend on its speed

    shardkv_sim(body)


async def test_a_stuck_churn_of_real_peers_says_that_the_machine_may_be_too_slow(tmp_path, autojump_clock):
    cluster = ProcessCluster(tmp_path, ctrl_peers=1, groups=1, replicas=1)
    cluster._local.prepare(cluster.layout)
    with pytest.raises(AssertionError, match=r"(?s)the churn is stuck.*slow or busy machine"):
        async with churn._Churn(cluster, 0, Random(0), None)._time_limit("an episode"):
            await trio.sleep_forever()
