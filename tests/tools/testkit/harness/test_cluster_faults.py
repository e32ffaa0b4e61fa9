"""Each fault of a test's cluster has its effect on real and on simulated peers, or the test is told."""

from __future__ import annotations

import shutil
import sys
from math import inf

import pytest
import trio
from trio.testing import MockClock

import shardkv
from shardkv.testing import ClusterError, ProcessCluster, SimCluster, settle, start_cluster
from shardkv.tools.cluster import cut_file

ONE = {"ctrl_peers": 1, "groups": 1, "replicas": 1, "shards": 2}
A, B, C = PEERS = [f"server-1-{peer}" for peer in range(3)]


@pytest.fixture
async def cluster(shardkv_both):
    async with shardkv_both(**ONE | {"replicas": 3}) as started:
        yield started


@pytest.fixture
async def kv(cluster):
    async with cluster.client(deadline_s=60) as client:
        yield client


async def holders(cluster, key):
    await cluster.settle()
    return {name for name, disk in (await cluster.disks()).peers.items() if disk.gid and key in disk.state().values}


async def test_a_restarted_controller_tells_its_configuration(shardkv_both):
    async with shardkv_both(**ONE) as cluster:
        await cluster.settle()
        await cluster.kill("server-0-0")
        await cluster.start("server-0-0")
        start = (await cluster.disk("server-0-0")).starts()[-1]
        assert (start.clean, start.configuration_num, start.unfinished_change) == (False, 1, None)


async def test_cuts_and_pauses_keep_writes_from_a_peer_until_they_end(cluster, kv):
    cluster.isolate(old := await cluster.leader(1))
    assert await cluster.leader(1) != old
    await cluster.kill(old)
    await cluster.start(old)
    await kv.put("isolated", b"")
    await cluster.snapshot(1)
    assert await holders(cluster, b"isolated") == {*PEERS} - {old}
    cluster.heal()
    assert await holders(cluster, b"isolated") == {*PEERS}

    cluster.partition(A, [B, C])
    await kv.put("parted", b"")
    assert await holders(cluster, b"parted") == {B, C}
    cluster.partition(A, B, C)
    with pytest.raises(ClusterError, match="has not settled after 1 s"):
        await cluster.settle(limit_s=1)
    await cluster.settle(0)
    cluster.heal()

    cluster.pause(old := await cluster.leader(1))
    assert await cluster.leader(1) != old
    await kv.put("paused", b"")
    await cluster.settle()
    await cluster.kill(old)
    assert await holders(cluster, b"paused") == {*PEERS} - {old}
    cluster.pause(old := await cluster.leader(1))
    cluster.resume(old)
    await kv.put("resumed", b"")  # which needs both


async def test_a_cut_holds_up_a_change_and_settle_waits_for_it_afterwards(shardkv_both, nursery):
    async with shardkv_both(**ONE | {"groups": 2}) as cluster:
        control = cluster.controller_client()
        async with cluster.crash_at("server-0-0", "config.next.done"):
            nursery.start_soon(control.leave, [2])
        cluster.partition(cluster.addresses(0), cluster.addresses(2))
        await cluster.start("server-0-0")
        await cluster.settle()
        assert (await control.query()).is_member(2)
        cluster.heal()
        await cluster.settle()
        assert not (await cluster.stored_config("server-0-0")).is_member(2)


async def test_a_stop_is_orderly_a_kill_is_not_and_a_power_cut_is_silent(shardkv_both, monkeypatch):
    def is_silent():
        if isinstance(cluster, SimCluster):
            return not cluster._world._machine(A).up
        monkeypatch.setattr(cut_file, "LINK_FAULT_RULES", rules := [])
        monkeypatch.setattr(cut_file, "FAILPOINT_OBSERVERS", [])
        monkeypatch.setattr(cut_file, "NODE_STARTED_HOOKS", [])
        monkeypatch.setattr(cut_file, "SIMULATED_DISK_FULL_CHECKS", [])
        assert cut_file.obey_fault_file(cluster.folder, "server-0-0", print)
        return rules[0](cluster.addresses()[A], False) == inf

    async with shardkv_both(**ONE) as cluster, cluster.client(deadline_s=60) as kv:
        for fault in ("stop", "kill", "power_cut"):
            await kv.put(fault, b"")
            await getattr(cluster, fault)(A)
            async with shardkv.connect(cluster.controllers, deadline_s=0.3) as hasty:
                with pytest.raises(shardkv.Unavailable):
                    await hasty.get(fault)
            disk = await cluster.disk(A)
            assert not disk.running and is_silent() == (fault == "power_cut")
            assert disk.snapshot == disk.last or fault != "stop"
            await cluster.start(A)
            assert (await kv.get(fault)).version == 1 and not is_silent()


async def test_disks_are_damaged_wiped_and_replaced(cluster, kv):
    await kv.put("key", b"")
    await cluster.settle()
    for peer in (A, B):
        await cluster.kill(peer)
    await cluster.damage(A)
    with pytest.raises(ClusterError, match="damaged already"):
        await cluster.damage(A)
    assert (await cluster.disks()).verdict().suspects == (A,)
    with pytest.raises(ClusterError, match="not replaced"):
        await cluster.replace(A, 0.2)
    async with trio.open_nursery() as nursery:
        for peer in (A, B):
            nursery.start_soon(cluster.start, peer)
    await cluster.kill(A)
    await cluster.wipe(A)
    assert list((await cluster.disks()).unreadable) == [A]
    for call in (cluster.start, cluster.wipe, cluster.damage):
        with pytest.raises(ClusterError, match="missing or empty"):
            await call(A)
    await cluster.snapshot(1)
    await cluster.replace(A)
    await cluster.kill(B)
    await kv.put("the new disk votes at once", b"")
    assert await holders(cluster, b"key") == {*PEERS}


async def test_a_call_that_would_do_nothing_raises(shardkv_both):
    async with shardkv_both(**ONE) as cluster:
        for text, argument, calls in (
            (
                "there is no peer",
                B,
                "kill stop start pause resume isolate partition power_cut wipe damage replace disk",
            ),
            ("there is no group 9", 9, "leader addresses settle snapshot"),
            ("runs", A, "start resume wipe damage replace"),
            ("two or more sides", A, "partition"),
        ):
            for call in calls.split():
                with pytest.raises(ClusterError, match=text):
                    await getattr(cluster, call)(argument)
        await cluster.snapshot(1)
        await cluster.kill(A)
        for call in (cluster.kill, cluster.stop, cluster.power_cut, cluster.pause):
            with pytest.raises(ClusterError, match="does not run"):
                await call(A)
        with pytest.raises(ClusterError, match="no entry"):
            await cluster.damage(A)
        with pytest.raises(ClusterError, match="group 1 has no leader"):
            await cluster.settle(1, limit_s=1)
        cluster.expect_fault(A)
        ((await cluster.disk(A)).directory / "log/data.mdb").write_bytes(b"")
        with pytest.raises(ClusterError, match=r"has changed a copy|server-1-0/log"):
            await cluster.start(A)
    with pytest.raises(ClusterError, match="has ended"):
        await cluster.start(A)
    with pytest.raises(ClusterError, match="one cluster"):
        await shardkv_both().__aenter__()


@pytest.mark.process
@pytest.mark.slow
async def test_a_real_peer_that_is_added_later_obeys_cuts(shardkv_cluster):
    async with shardkv_cluster(**ONE | {"replicas": 2}, cuts=True) as cluster, cluster.client(deadline_s=60) as kv:
        await trio.run_process([sys.executable, "-m", "shardkv", "peer", "add", C, "--dir", cluster.folder])
        assert "it obeys run/cuts" in (cluster.folder / f"logs/{C}.jsonl").read_text()
        cluster.isolate(C)
        await kv.put("key", b"")
        assert await holders(cluster, b"key") == {A, B}


def test_cuts_of_a_test_that_is_gone_are_not_obeyed(tmp_path):
    (tmp_path / "tested").mkdir()
    cuts = cut_file.FaultFileWriter(tmp_path / "tested")
    cuts.write(cut_file.NetworkFaults([A]), {A: cut_file.DiskFaults(1.0, True, True)}, {})
    shutil.copytree(tmp_path / "tested", tmp_path / "left")
    cuts.close()
    assert not cut_file.obey_fault_file(tmp_path / "left", A, print)
    assert not (cut_file.LINK_FAULT_RULES or cut_file.FAILPOINT_OBSERVERS or cut_file.SIMULATED_DISK_FULL_CHECKS)


async def test_real_peers_refuse_what_they_cannot_do(tmp_path, autojump_clock):
    cluster = ProcessCluster(tmp_path, **ONE)
    cluster._local.prepare(cluster.layout)
    with pytest.raises(ClusterError, match="cuts=True"):
        cluster.isolate(A)
    with pytest.raises(ClusterError, match="need a simulated cluster"):
        await settle(cluster)
    with pytest.raises(ClusterError, match="virtual time"):
        await cluster.__aenter__()


@pytest.mark.parametrize(("threshold_s", "error"), [(0, "virtual time"), (inf, "virtual time"), (1.0, "started")])
def test_real_peers_refuse_only_a_mock_clock_that_jumps_at_once_or_never(tmp_path, threshold_s, error):
    async def up(layout, limit_s):
        raise ClusterError("started")

    cluster = ProcessCluster(tmp_path, **ONE)
    cluster.up = up
    with pytest.raises(ClusterError, match=error):
        trio.run(cluster.__aenter__, clock=MockClock(autojump_threshold=threshold_s))


def test_a_simple_peer_that_was_stopped_has_ended_cleanly_and_a_killed_one_has_not(shardkv_sim):
    async def body(world):
        cluster = await start_cluster(world, **ONE)
        for end in (cluster.stop, cluster.kill):
            await end("server-1-0")
            await cluster.start("server-1-0")
        assert [start.clean for start in (await cluster.disk("server-1-0")).starts()[1:]] == [True, False]

    shardkv_sim(body)


@pytest.mark.medium
def test_simple_peers_take_the_same_calls_and_settle_beside_a_writer(shardkv_sim):
    async def body(world):
        async def write():
            while True:
                await kv.add("count", 1)
                await trio.sleep(0.2)

        cluster = await start_cluster(world, **ONE | {"replicas": 3})
        kv = cluster.client()
        cluster.pause(old := await cluster.leader(1))
        assert await cluster.leader(1) != old
        await cluster.stop(old)
        cluster.isolate(old)
        await cluster.replace(old)  # it does not wait for a peer that is cut off, or that crashes
        await cluster.kill(old)
        cluster.heal()
        await cluster.snapshot(1)
        async with cluster.crash_at(old, "snapshot.flip.begin"):
            await cluster.replace(old)
        await cluster.replace(old)
        assert not (await cluster._progress([old]))[old].recovering
        cluster.isolate("server-0-0")
        cluster.start_group(2)
        assert not world.net.reaches("server-2-0", "server-0-0")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await cluster.settle()
            nursery.cancel_scope.cancel()
        assert cluster._down() == {}

    shardkv_sim(body)
