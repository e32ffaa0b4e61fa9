"""Slow and one-way links, broken disks, a group's power cut, changes of members, and requests to one chosen peer: each
has its effect on real and on simulated peers."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from math import inf

import pytest
import trio

import shardkv
from shardkv.testing import ClusterError, ProcessCluster, start_cluster
from shardkv.tools.cluster import cut_file

ONE = {"ctrl_peers": 1, "groups": 1, "replicas": 1, "shards": 2}
A, B, C = PEERS = [f"server-1-{peer}" for peer in range(3)]
CONTROLLER = "server-0-0"


async def until(holds):
    with trio.fail_after(60):
        while not await holds():
            await trio.sleep(0.05)


async def seconds_of(call):
    began = trio.current_time()
    await call
    return trio.current_time() - began


async def has_key(cluster, peer, key):
    return any(key in one.keys for entry in (await cluster.disk(peer)).entries() for one in entry.operations)


async def test_a_one_way_cut_lets_entries_out_and_no_acknowledgement_in(shardkv_both):
    async with shardkv_both(**ONE | {"replicas": 3}) as cluster:
        with trio.fail_after(120):
            while True:  # on a busy machine the leader may step down before the put arrives
                old = await cluster.leader(1)
                others = sorted({*PEERS} - {old})
                async with cluster.client(peer=old, deadline_s=5) as kv:
                    with suppress(shardkv.Maybe, shardkv.Unavailable):
                        await kv.put("before", b"")
                    cluster.cut_one_way(others, old)
                    with pytest.raises((shardkv.Maybe, shardkv.Unavailable)):
                        await kv.put("unheard", b"", deadline_s=1)
                if await has_key(cluster, old, b"unheard"):
                    break
                cluster.heal()
        assert await cluster.leader(1) != old
        assert [await has_key(cluster, peer, b"unheard") for peer in others] == [True, True]
        cluster.heal()
        await cluster.settle()
        assert len({(await cluster.disk(peer)).last for peer in PEERS}) == 1


async def test_the_operator_is_the_author_of_a_tests_changes(shardkv_both):
    async with shardkv_both(**ONE | {"groups": 2}) as cluster:
        await cluster.controller_client().leave([2])
        assert [change.by for change in (await cluster.disks()).changes()] == ["the operator"] * 2


async def test_slow_links_and_disks_delay_writes_and_changes_until_they_are_healed(shardkv_both):
    async with shardkv_both(**ONE | {"groups": 2, "replicas": 2}) as cluster, cluster.client(deadline_s=60) as kv:

        async def is_fast():
            return await seconds_of(kv.put("key", b"")) < 0.2

        control = cluster.controller_client()
        cluster.slow_link(CONTROLLER, cluster.addresses(2), 0.15)
        assert await seconds_of(control.leave([2])) >= 0.3
        cluster.slow_link(A, B, 0.1)
        await kv.put("key", b"")
        assert not await is_fast()
        cluster.heal()
        await until(is_fast)

        await cluster.kill(B)
        await cluster.slow_disk(B, 0.2)  # which outlasts the restart
        await cluster.start(B)
        await kv.put("key", b"")
        assert not await is_fast()
        await cluster.heal_disk(B)
        await until(is_fast)


async def test_a_full_disk_refuses_puts_and_a_failing_one_ends_its_peer(shardkv_both):
    async with shardkv_both(**ONE) as cluster, cluster.client(deadline_s=60) as kv:
        await kv.put("old", b"")
        await cluster.disk_full(A)
        for _ in range(2):
            with pytest.raises(shardkv.KvError, match=r"(?i)space"):
                await kv.put("key", b"")
            await cluster.kill(A)
            await cluster.start(A)
        await kv.delete("old")
        await cluster.heal_disk(A)
        await kv.put("key", b"")

        await cluster.disk_error(A)
        with pytest.raises((shardkv.Maybe, shardkv.Unavailable)):
            await kv.put("lost", b"", deadline_s=0.5)
        with pytest.raises(ClusterError, match="heal_disk"):
            await cluster.start(A)
        await cluster.heal_disk(A)
        assert "disk" in cluster._down()[A] and not await has_key(cluster, A, b"lost")
        await cluster.start(A)
        assert (await kv.get("key")).version == 1


async def test_the_leader_knows_of_full_and_healed_followers_when_the_call_returns(shardkv_both):
    async with shardkv_both(**ONE | {"replicas": 2}) as cluster, cluster.client(deadline_s=60) as kv:
        await kv.put("key", b"")
        (follower,) = {A, B} - {await cluster.leader(1)}
        await cluster.disk_full(follower)
        with pytest.raises(shardkv.KvError, match=r"(?i)space"):
            await kv.put("key", b"")
        await cluster.heal_disk(follower)
        await kv.put("key", b"")


def test_peers_are_added_at_once_and_after_a_call_that_has_failed(shardkv_sim):
    async def body(world):
        cluster = await start_cluster(world, **ONE)
        for limit_s in (0.001, 0.02):
            with pytest.raises(ClusterError, match="may still happen"):
                await cluster.add_peer(1, limit_s)
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(cluster.add_peer, 1)
        assert list(cluster.addresses(1)) == PEERS

    shardkv_sim(body)


def test_the_last_delay_of_a_link_counts_and_faults_end_with_the_lock_of_their_test(tmp_path, monkeypatch):
    for name in ("LINK_FAULT_RULES", "FAILPOINT_OBSERVERS", "NODE_STARTED_HOOKS", "SIMULATED_DISK_FULL_CHECKS"):
        monkeypatch.setattr(cut_file, name, [])
    file = cut_file.FaultFileWriter(tmp_path)
    cuts = cut_file.NetworkFaults(delays=[(A, B, 0.2), (A, B, 0.1), (B, A, inf), (B, A, 0.1)])
    file.write(cuts, {A: cut_file.DiskFaults(is_full=True)}, {})
    assert cut_file.obey_fault_file(tmp_path, A, print)
    (rule,), (seems_full,) = cut_file.LINK_FAULT_RULES, cut_file.SIMULATED_DISK_FULL_CHECKS
    assert (rule(B, False), rule(B, True), seems_full()) == (0.1, inf, True)
    os.close(file._lock)  # as when the test's process dies
    assert (rule(B, False), rule(B, True), seems_full()) == (0, 0, False)


async def test_a_group_loses_power_at_one_instant_and_keeps_its_votes(shardkv_both):
    async with shardkv_both(**ONE | {"replicas": 3}) as cluster, cluster.client(deadline_s=60) as kv:
        await kv.put("key", b"")
        leader = await cluster.leader(1)
        term = (await cluster.disk(leader)).term
        assert await cluster.crash_group(1) == PEERS
        assert cluster._down() == dict.fromkeys(PEERS, "the test cut its power")
        disks = [await cluster.disk(peer) for peer in PEERS]
        assert not any(disk.running for disk in disks)
        if max(disk.term for disk in disks) == term:  # a busy machine may cause an election at any time
            assert sum(disk.vote == leader for disk in disks) >= 2
        with pytest.raises(ClusterError, match="no peer of group 1 runs"):
            await cluster.crash_group(1)
        for peer in PEERS:
            await cluster.start(peer)
        assert (await kv.get("key")).version == 1


@pytest.mark.parametrize("gid", [0, 1])
async def test_the_only_peer_of_a_group_is_exchanged(shardkv_both, gid):
    async with shardkv_both(**ONE) as cluster:
        control, old = cluster.controller_client(), f"server-{gid}-0"
        async with cluster.client(deadline_s=60) as kv:
            await kv.put("key", b"")
        with pytest.raises(ClusterError, match=f"{old} was not removed"):
            await cluster.remove_peer(old)
        assert (new := await cluster.add_peer(gid)) == f"server-{gid}-1"
        await cluster.remove_peer(old)
        assert list(cluster.addresses(gid)) == [new] and await cluster.leader(gid) == new
        async with cluster.client(deadline_s=60) as kv:
            assert (await kv.get("key")).version == 1
        await cluster.settle()
        assert (await control.query(deadline_s=60)).num == 1
        assert (await cluster.disks()).verdict().result == "fine"


async def test_a_request_goes_only_to_the_chosen_peer(shardkv_both):
    async def query(peer):
        await cluster.controller_client(peer=peer).query(deadline_s=0.5)

    async def read(peer):
        async with cluster.client(peer=peer, deadline_s=0.5) as kv:
            with suppress(shardkv.NoKey):
                await kv.get("key")

    async def leader_answers(gid, ask):
        with suppress(shardkv.Unavailable):
            await ask(await cluster.leader(gid))
            return True

    async with shardkv_both(**ONE | {"ctrl_peers": 3, "replicas": 3}) as cluster:
        for gid, ask in enumerate((query, read)):
            cluster.isolate(follower := max(cluster.addresses(gid).keys() - {await cluster.leader(gid)}))
            with pytest.raises(shardkv.Unavailable):
                await ask(follower)
            await until(partial(leader_answers, gid, ask))


async def test_a_call_that_can_have_no_effect_raises(shardkv_both):
    async with shardkv_both(**ONE) as cluster:
        for text, call in (
            ("there is no peer", lambda: cluster.cut_one_way(A, B)),
            ("there is no peer", lambda: cluster.client(peer=B)),
            ("there is no peer", lambda: cluster.remove_peer(B)),
            ("there is no peer", lambda: cluster.disk_full(B)),
            ("two sides", lambda: cluster.cut_one_way(A, [])),
            ("two sides", lambda: cluster.slow_link(A, A)),
            ("above 0", lambda: cluster.slow_link(A, CONTROLLER, 0)),
            ("above 0", lambda: cluster.slow_disk(A, float("nan"))),
            ("no fault to end", lambda: cluster.heal_disk(A)),
            ("is no controller", lambda: cluster.controller_client(peer=A)),
            ("there is no group", lambda: cluster.crash_group(9)),
            ("there is no group", lambda: cluster.add_peer(9)),
        ):
            with pytest.raises(ClusterError, match=text):
                await call()
        cluster.pause(A)  # so that it writes nothing
        await cluster.disk_error(A)
        with pytest.raises(ClusterError, match="has not written"):
            await cluster.heal_disk(A, limit_s=0.1)
        await cluster.disk_error(A)
        assert cluster._faults.take_unreported_mistakes() == [
            f"disk_error() had no effect: {A} has not written to its disk since"
        ]


@pytest.mark.medium
def test_simple_simulated_peers_take_the_same_calls(shardkv_sim):
    async def body(world):
        cluster = await start_cluster(world, **ONE | {"replicas": 3})
        kv = cluster.client()
        cluster.slow_link(await cluster.leader(1), set(PEERS) - {await cluster.leader(1)}, 0.05)
        await kv.put("key", b"")
        assert await seconds_of(kv.put("key", b"")) >= 0.1
        cluster.heal()
        await cluster.disk_error(A)
        await kv.put("key", b"")
        await cluster.replace(A)
        new = await cluster.add_peer(1)
        for peer in (A, B, C):
            await cluster.remove_peer(peer)
        assert await cluster.leader(1) == new and (await cluster.client().get("key")).version == 3

    shardkv_sim(body)


@pytest.mark.medium
@pytest.mark.process
def test_the_real_controller_client_keeps_its_leader_from_one_event_loop_to_the_next(shardkv_cluster):
    with shardkv_cluster(**ONE | {"ctrl_peers": 3}) as cluster:
        control = cluster.controller_client()
        cluster.run(control.query)
        sent = []
        for _ in range(5):
            before = control.requests_sent
            cluster.run(control.query)
            sent.append(control.requests_sent - before)
        assert min(sent) == 1  # only the query: the client knows both the leader and the addresses


@pytest.mark.medium
@pytest.mark.process
async def test_settle_waits_for_no_timer_and_the_end_leaves_no_reserve(tmp_path, monkeypatch):
    site = "from shardkv.raftlog import limits\nlimits.NodeLimits.flush_idle_s = property(lambda _: 1e6, lambda *_: None)\n"
    (tmp_path / "sitecustomize.py").write_text(site)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    async with ProcessCluster(tmp_path / "cluster", **ONE | {"groups": 2}) as cluster:
        await cluster.controller_client().leave([2])
        await cluster.kill(A)
        await cluster.start(A)
        await cluster.settle()
        status = await cluster.controller_client().status()
        assert (status["cleaned"], status["left"]) == (2, {})
        assert all(disk.snapshot for disk in (await cluster.disks()).peers.values())
        await cluster.kill(A)
        assert cluster._local.process(A).exit_code() == -9
    files = list(cluster.folder.glob("*/*/data.mdb"))
    assert len(files) == 6 and all(file.stat().st_blocks * 512 < 1 << 20 for file in files)
    assert "failpoints are enabled" in (cluster.folder / f"logs/{A}.jsonl").read_text()
