"""What restarts, suspends and wall clocks do to a time to live, in clusters and in folders."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio

import shardkv
from shardkv import txn
from shardkv.client.api import Client
from shardkv.machine.shards import State
from shardkv.raftlog.group_clock import StoredTime
from shardkv.raftlog.integrity import Scrub
from shardkv.raftlog.storage import (
    LOG_TABLES,
    carry_clock_over_restart,
    read_group_and_wall_time,
    write_group_and_wall_time,
)
from shardkv.raftlog.types import FIRST_LEVEL, HIGHEST_LEVEL
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.tools.cluster.procedures.folder_source import open_embedded_key_source
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.tools.testkit.state_machines.machine_peer import UserMachineAdapter
from tests.support.systems import BOOT_CLOCK

HOUR_S = 3600.0


async def one_group(world: SimWorld, **options: Any) -> SimCluster:
    cluster = SimCluster(world, store="kvsrv", controllers=1, **options)
    await cluster._set_up(cluster._controller().controller)
    return cluster


def set_clocks(world: SimWorld, group: SimGroup, offset_s: float, *peers: int) -> None:
    for peer in peers or group.names:
        world.wall_offsets_s[group.names[peer]] = offset_s


async def restart(group: SimGroup, down_s: float, *peers: int) -> None:
    group.crash()
    await trio.sleep(down_s)
    group.start(*peers)
    await group.wait_leader()


# --- clusters --------------------------------------------------------------------------------------------------------


@pytest.mark.medium
@pytest.mark.parametrize(
    ("step_s", "level", "replicas"), [(HOUR_S, HIGHEST_LEVEL, 3), (-HOUR_S, FIRST_LEVEL, 3), (HOUR_S, HIGHEST_LEVEL, 1)]
)
def test_a_correction_in_an_idle_group_is_no_downtime(step_s: float, level: int, replicas: int) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await one_group(world, replicas=replicas, level=level)
        kv, group = cluster.client(), cluster.group(1)
        await kv.put("k", b"v", ttl=100)
        await trio.sleep(3)
        set_clocks(world, group, step_s)
        await trio.sleep(2)
        await restart(group, 10)
        assert await kv.ttl("k") == pytest.approx(84, abs=1.5)

    simulate(body)


def test_a_wrong_clock_that_the_group_has_followed_is_no_downtime() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await one_group(world)
        kv, group = cluster.client(), cluster.group(1)
        wrong = await group.wait_leader()
        set_clocks(world, group, -5, wrong)
        await trio.sleep(60)
        await kv.put("k", b"v", ttl=100)
        await restart(group, 1, *(group.names.keys() - {wrong}))
        assert await kv.ttl("k") == pytest.approx(98, abs=1)

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize(("peers", "step_s", "left_s"), [((0,), 50, 69), ((0, 1), 50, 19), ((0, 1), -HOUR_S, 85)])
def test_clocks_that_are_set_while_a_group_is_down(peers: tuple[int, ...], step_s: float, left_s: float) -> None:
    """Of two downtimes the smaller counts, and none is below 0. The idle time before still counts, but for 10 s at
    most."""

    async def body(world: SimWorld) -> None:
        cluster = await one_group(world)
        kv, group = cluster.client(), cluster.group(1)
        await kv.put("k", b"v", ttl=100)
        await trio.sleep(20)
        group.crash()
        set_clocks(world, group, step_s, *peers)
        await restart(group, 10, 0, 1)
        assert await kv.ttl("k") == pytest.approx(left_s, abs=6 if step_s < 0 else 1)

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("level", [HIGHEST_LEVEL, FIRST_LEVEL])
def test_peers_that_were_away_while_the_time_ran_slower_do_not_outvote_the_leader(level: int) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await one_group(world, replicas=5, level=level)
        kv, group = cluster.client(), cluster.group(1)
        await kv.put("k", b"v", ttl=100)
        leader = await group.wait_leader()
        away = sorted(group.names.keys() - {leader})[:2]
        await trio.sleep(1)
        group.crash(*away)
        set_clocks(world, group, -HOUR_S, leader)
        await trio.sleep(44)
        await kv.put("k", b"v", ttl=100)
        await restart(group, 1, leader, *away)
        assert await kv.ttl("k") == pytest.approx(98, abs=1)

    simulate(body)


def test_a_correction_that_two_of_five_peers_have_missed_is_no_downtime_though_nobody_writes() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await one_group(world, replicas=5)
        kv, group = cluster.client(), cluster.group(1)
        await kv.put("k", b"v", ttl=100)
        leader = await group.wait_leader()
        away = sorted(group.names.keys() - {leader})[:2]
        await trio.sleep(1)
        group.crash(*away)
        set_clocks(world, group, HOUR_S)
        await trio.sleep(3)
        await restart(group, 1, leader, *away)
        assert await kv.ttl("k") == pytest.approx(94, abs=1.5)

    simulate(body)


def test_a_correction_does_not_ring_the_alarm_of_another_machine_early(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await one_group(world)
        group = cluster.group(1)
        await cluster.client().put("k", b"v", ttl=100)
        await trio.sleep(1)
        log = group.peers[await group.wait_leader()].node.core.state.log
        before = log.last
        set_clocks(world, group, HOUR_S)
        await trio.sleep(3)
        assert log.last == before

    assert not UserMachineAdapter._alarm_checks_time
    monkeypatch.setattr("shardkv.machine.kv_machine.VersionedMachine._alarm_checks_time", False)
    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("another_controller", [False, True])
def test_the_time_of_a_move_counts_whatever_the_time_of_the_target_is(another_controller: bool) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await one_group(world, shards=1, replicas=1)
        kv, source, target = cluster.client(), cluster.group(1), cluster.group(2)
        set_clocks(world, target, HOUR_S)
        target.start()
        await target.wait_leader()
        controller = cluster._controller().controller
        await controller.join({2: cluster._servers(2)})
        await kv.put("k", b"v", ttl=100)
        began, old = world.now(), source.peers[0]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(controller.move, 0, 2)
            await world._until(lambda: old.machine.record(old.node.view, 0).state is State.FROZEN, 0.0005)
            target.crash()
            await trio.sleep(10)
            target.start()
            if another_controller:
                nursery.cancel_scope.cancel()
        assert (await cluster._controller().controller.init_controller()).current.shards[0] == 2
        assert await kv.ttl("k") == pytest.approx(100 - (world.now() - began), abs=1.5)

    simulate(body)


def test_an_idle_group_without_keys_that_expire_commits_nothing() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await one_group(world)
        peers = cluster.group(1).peers.values()
        await trio.sleep(3)
        before = [peer.log.commits for peer in peers]
        await trio.sleep(30)
        assert [peer.log.commits for peer in peers] == before

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("step_s", [4, -4])
def test_without_keys_that_expire_a_correction_is_stored_at_once_and_when_it_is_made_up(step_s: float) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await one_group(world)
        group = cluster.group(1)
        await cluster.client().put("k", b"v")
        await trio.sleep(3)
        before = [peer.log.commits for peer in group.peers.values()]
        set_clocks(world, group, step_s)
        await trio.sleep(60)
        for peer, commits in zip(group.peers.values(), before, strict=True):
            assert peer.log.commits == commits + 2
            with peer.log.engine.read() as log:
                stored = read_group_and_wall_time(log, peer.node.core.state.boot)
            assert stored.at(peer.node.wall_ms()) == pytest.approx(peer.node.time_ms(), abs=200)

    simulate(body)


def test_a_stored_time_counts_only_if_no_other_program_has_run_since() -> None:
    with MemoryEngine(MemoryDisk(LOG_TABLES)).write() as log:
        write_group_and_wall_time(log, StoredTime(5, 7), boot=1)
        carry_clock_over_restart(log, boot=2)
        assert read_group_and_wall_time(log, boot=2) == (5, 7)
        carry_clock_over_restart(log, boot=4)
        assert log.get("meta", b"clock") is None
        log.put("meta", b"clock", b"damaged")
        assert read_group_and_wall_time(log, boot=4) is None


def test_the_scrub_writes_a_damaged_time_again() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await one_group(world)
        group = cluster.group(1)
        await cluster.client().put("k", b"v", ttl=100)
        await trio.sleep(1)
        node = group.peers[0].node
        world._disks[group.names[0], "log"].corrupt("meta", b"clock")
        Scrub(node, None).scrub_all()
        await node.log.drain()
        with node.log.engine.read() as log:
            stored = read_group_and_wall_time(log, node.core.state.boot)
        assert stored is not None and stored.time_ms == pytest.approx(node.time_ms(), abs=100)

    simulate(body)


async def scanned(kv: Client) -> list[Any]:
    return [row async for row in kv.scan()]


async def watched(kv: Client) -> Any:
    await kv.put("k2", b"v")
    return (await anext(aiter(kv.watch(prefix="k")))).key == b"k"


async def had_a_ttl(kv: Client) -> bool:
    try:
        await kv.ttl("k")
    except shardkv.NoKey:
        return False
    return True


async def in_a_transaction(kv: Client) -> Any:
    return (await kv.txn(txn.get("k"))).results[0]


async def among_many(kv: Client) -> bool:
    return any(isinstance(found, shardkv.Versioned) for found in (await kv.get_many(["k", "other"])).values())


READS: list[Callable[[Client], Awaitable[Any]]] = [
    lambda kv: kv.get("k", default=None),
    among_many,
    scanned,
    had_a_ttl,
    watched,
    in_a_transaction,
]


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("lease_reads", [False, True])
def test_no_read_returns_a_due_key_however_late_the_alarm_is(read: Any, lease_reads: bool) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await one_group(world, shards=1, lease_reads=lease_reads)
        kv, group = cluster.client(), cluster.group(1)
        for peer in group.peers.values():
            peer.node.time._alarm_proposed = True
        await kv.put("k", b"v", ttl=0.5)
        assert await read(kv)
        await trio.sleep(0.5)
        assert not await read(kv)

    simulate(body)


@pytest.mark.slow
def test_the_first_reads_after_a_restart_wait_for_one_expiry_together() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await one_group(world, shards=1)
        kv, group, found = cluster.client(), cluster.group(1), []

        async def read() -> None:
            found.append(await cluster.client().get("k", default=None))

        await kv.put("k", b"v", ttl=5)
        last = group.peers[await group.wait_leader()].node.status().last.index
        group.crash()
        await trio.sleep(10)
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(read)
            group.start()
        assert found == [None] * 20
        assert group.peers[await group.wait_leader()].node.status().last.index <= last + 4

    simulate(body)


def test_a_due_key_is_read_as_missing_while_space_is_short() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await one_group(world, shards=1)
        kv, group = cluster.client(), cluster.group(1)
        await kv.put("k", b"v", ttl=0.5)
        for peer in group.peers.values():
            peer.node.time._alarm_proposed = peer.node.no_space = True
        await trio.sleep(1)
        assert await kv.get("k", default=None, deadline_s=1) is None

    simulate(body)


# --- folders ---------------------------------------------------------------------------------------------------------


class Machine:
    """Sets the clocks of this process."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.set_by_s = self.suspended_s = 0.0
        time_ns, gettime = time.time_ns, time.clock_gettime
        monkeypatch.setattr(time, "time_ns", lambda: time_ns() + int(1e9 * (self.set_by_s + self.suspended_s)))
        monkeypatch.setattr(
            time, "clock_gettime", lambda which: gettime(which) + self.suspended_s * (which == BOOT_CLOCK)
        )


def test_a_suspend_counts_once_in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(monkeypatch)
    with shardkv.open_sync(tmp_path) as kv:
        kv.put("evening", b"v", ttl=HOUR_S)
        machine.suspended_s = 8 * HOUR_S
        assert kv.get("evening", default=None) is None
        kv.put("morning", b"v", ttl=HOUR_S)
    with shardkv.open_sync(tmp_path) as kv:
        assert kv.ttl("morning") == pytest.approx(HOUR_S, abs=60)


@pytest.mark.parametrize("step_s", [8 * HOUR_S, -8 * HOUR_S])
def test_a_correction_is_no_downtime_of_a_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step_s: float
) -> None:
    """Nor for a cluster that is made of it."""
    machine = Machine(monkeypatch)
    with shardkv.open_sync(tmp_path) as kv:
        kv.put("k", b"v", ttl=HOUR_S)
        expires_ms = time.time_ns() // 1_000_000 + 1000 * HOUR_S
        machine.set_by_s = step_s
    machine.suspended_s = HOUR_S / 2
    with open_embedded_key_source(tmp_path, 1) as source:
        assert (expires_ms - source.summary(0).time_ms) / 1000 == pytest.approx(HOUR_S / 2, abs=60)
    with shardkv.open_sync(tmp_path) as kv:
        assert kv.ttl("k") == pytest.approx(HOUR_S / 2, abs=60)
