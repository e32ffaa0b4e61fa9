"""`pause_at` holds a peer at a named point, with real processes and in both simulators."""

from __future__ import annotations

import asyncio
import runpy
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from shardkv import KvError, NoKey
from shardkv.testing import Cluster, ClusterError, ProcessCluster, SimCluster, Simulation, World, start_cluster
from shardkv.tools.cluster import traps
from shardkv.tools.testkit.harness.scenario import annotate_steps
from shardkv.tools.testkit.harness.watchdog import find_peer_processes
from shardkv.tools.testkit.sim_cluster.crash_points import watch_named_points
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from tests.support.pages import ROOT

ONE = {"ctrl_peers": 1, "groups": 1, "replicas": 1, "shards": 1}
SERVER = "server-1-0"
Simulate = Callable[..., None]


@pytest.fixture(params=["messages", "sockets"])
def simulate(request: pytest.FixtureRequest) -> Simulate:
    def run(body: Callable[[SimCluster], Awaitable[None]], **layout: Any) -> None:
        async def main(world: Any) -> None:
            await body(await start_cluster(world, **ONE | layout))

        if request.param == "messages":
            Simulation(1, 600)(main)
            return
        world = World(1)
        try:
            world.run(main, world)
        finally:
            world.close()

    return run


async def test_a_successor_finishes_the_move_of_a_paused_leader_which_then_agrees(shardkv_both):
    async with shardkv_both(replicas=1, shards=1) as cluster, cluster.client() as kv:
        control, leader = cluster.controller_client(), await cluster.leader(0)
        await kv.put("key", b"value")
        async with cluster.pause_at(leader, "move.freeze.done"):
            num = await control.move(0, 2)
        assert cluster._state(leader) == "paused" and await cluster.leader(0) != leader
        assert (await cluster.stored_config(leader)).num < num
        cluster.resume(leader)
        await cluster.settle()
        config = await cluster.stored_config(leader)
        assert config == await control.query() and (config.num, list(config.shards)) == (num, [2])
        assert (await kv.get("key")).value == b"value"
        block, pause, resume = annotate_steps(cluster._faults.steps, len(cluster._faults.steps))
        assert block.text == f"pause_at {leader} move.freeze.done" and pause.source == block.source
        assert block.time_ms <= pause.time_ms < pause.until_ms == resume.time_ms and pause.is_fault


async def nothing_is_acknowledged(cluster: Cluster, kv: Any, point: str) -> None:
    is_done = trio.Event()

    async def put() -> None:
        await kv.put(point, b"value")
        is_done.set()

    async with trio.open_nursery() as nursery:
        async with cluster.pause_at(SERVER, point):
            nursery.start_soon(put)
        await trio.sleep(0.3)
        assert not is_done.is_set()
        cluster.resume(SERVER)


@pytest.mark.medium
def test_a_simulated_peer_acknowledges_a_write_only_after_its_pause(simulate: Simulate) -> None:
    async def body(cluster: SimCluster) -> None:
        await (kv := cluster.client()).put("first", b"")
        for point in ("save.begin", "save.commit", "save.done", "reply"):
            await nothing_is_acknowledged(cluster, kv, point)

    simulate(body)


@pytest.mark.medium
def test_a_snapshot_leaves_only_after_the_pause(simulate: Simulate) -> None:
    async def body(cluster: SimCluster) -> None:
        leader, seen = await cluster.leader(1), []
        follower = next(name for name in cluster.addresses(1) if name != leader)
        await cluster.kill(follower)
        await cluster.snapshot(1)
        with watch_named_points(cluster.group(1), lambda _, point: seen.append(point)):
            async with cluster.pause_at(leader, "snapshot.send"):
                await cluster.start(follower)
            await trio.sleep(0.1)  # too short for an election
            assert not any(point.startswith(("snapshot.stage", "snapshot.intent")) for point in seen)
            cluster.resume(leader)
            await cluster.settle(1)
        assert "snapshot.flip.done" in seen

    simulate(body, replicas=3)


@pytest.mark.medium
def test_a_replaced_leader_sends_its_request_after_the_pause_and_not_before(simulate: Simulate) -> None:
    async def body(cluster: SimCluster) -> None:
        control, leader = cluster.controller_client(), await cluster.leader(0)
        await control.move(0, 2)
        await control.move(0, 1)
        await cluster.settle()
        log = cluster.group(1).peers[0].node.core.state.log
        before = log.last.index
        async with trio.open_nursery() as nursery, cluster.pause_at(leader, "move.freeze.begin"):
            nursery.start_soon(control.move, 0, 2)
            while cluster._state(leader) != "paused":
                await trio.sleep(0.001)
            await trio.sleep(0.1)  # too short for an election
            assert log.last.index == before
        await trio.sleep(5)
        await cluster.settle()
        before = log.last.index
        cluster.resume(leader)
        await trio.sleep(1)
        assert log.last.index == before + 1

    simulate(body, ctrl_peers=3, groups=2)


@pytest.mark.medium
@pytest.mark.parametrize("call", ["crash_at", "pause_at"])
@pytest.mark.parametrize("points", ["save.begin save.done", "config.record.done config.current.begin"])
def test_a_later_point_is_reached_only_after_the_pause(simulate: Simulate, call: str, points: str) -> None:
    async def body(cluster: SimCluster) -> None:
        (first, second), name, control = points.split(), "server-0-0", cluster.controller_client()
        await cluster.settle()
        async with getattr(cluster, call)(name, second):
            async with cluster.pause_at(name, first):
                with pytest.raises(KvError):
                    await control.leave([2], deadline_s=1)
            cluster.resume(name)
        assert cluster._state(name) == ("down" if call == "crash_at" else "paused")
        assert 2 in (await cluster.stored_config(name)).groups
        if call == "crash_at":
            await cluster.start(name)
        else:
            cluster.resume(name)
        await trio.sleep(5)
        assert 2 not in (await control.query()).groups

    simulate(body, groups=2)


async def test_the_manual_stops_a_leader_twice(shardkv_both):
    program = ROOT / "docs/examples/controllers/test_two_pauses.py"
    await runpy.run_path(str(program))["test_a_leader_stops_twice"](shardkv_both)


@pytest.mark.medium
async def test_a_simulated_asyncio_host_can_set_a_trap(world: World) -> None:
    async def set_trap() -> None:
        async with cluster.pause_at(SERVER, "save.done"):
            await asyncio.Event().wait()

    cluster = await start_cluster(world, **ONE)
    world.host("operator", set_trap, backend="asyncio")
    await trio.sleep(0.1)
    with pytest.raises(KvError):
        await cluster.client().put("key", b"", deadline_s=1)
    assert cluster._state(SERVER) == "paused"


async def test_a_point_behind_a_pause_that_never_ends_is_not_reached(shardkv_both):
    async with shardkv_both(**ONE) as cluster, cluster.client() as kv:
        await kv.put("first", b"")
        with pytest.raises(ClusterError, match=r"has not reached save.done in the block .* it is paused") as raised:
            async with cluster.pause_at(SERVER, "save.done", limit_s=0.1), cluster.pause_at(SERVER, "save.begin"):
                with pytest.raises(KvError):
                    await kv.put("key", b"", deadline_s=0.5)
        assert ("keeps the failpoint" in str(raised.value)) == isinstance(cluster, ProcessCluster)


@pytest.mark.medium
def test_a_trap_whose_block_ended_during_the_pause_does_not_strike(simulate: Simulate) -> None:
    async def body(cluster: SimCluster) -> None:
        name, control = "server-0-0", cluster.controller_client()
        with pytest.raises(ClusterError, match=r"has not reached config\.current\.begin"):
            async with cluster.crash_at(name, "config.current.begin"), cluster.pause_at(name, "config.record.done"):
                with pytest.raises(KvError):
                    await control.leave([2], deadline_s=1)
        cluster.resume(name)
        await cluster.settle()
        assert cluster._state(name) == "running"

    simulate(body, groups=2)


@pytest.mark.medium
@pytest.mark.parametrize("at_once", [False, True])
def test_a_write_is_durable_only_from_its_last_point_on(simulate: Simulate, at_once: bool) -> None:
    async def body(cluster: SimCluster) -> None:
        kv = cluster.client()
        for point in ("save.begin", "save.commit", "save.done"):
            await cluster.settle()
            cluster.group(1).peers[0].log.conditions = DiskConditions(at_once=at_once)
            await nothing_is_acknowledged(cluster, kv, point)
            await cluster.settle()
            async with cluster.pause_at(SERVER, point):
                with pytest.raises(KvError):
                    await cluster.client().put("key", b"value", deadline_s=0.5)
            await cluster.kill(SERVER)
            await cluster.start(SERVER)
            if point != "save.done":
                with pytest.raises(NoKey):
                    await kv.get("key")
        assert (await kv.get("key")).value == b"value"

    simulate(body)


def test_a_pause_that_cannot_happen_is_an_error(simulate: Simulate) -> None:
    async def body(cluster: SimCluster) -> None:
        for point, options, text in (
            ("start.done", {}, "^a simulated peer starts in one step, so it cannot pause at start.done: use shardkv_"),
            ("move.freeze.don", {}, "did you mean move.freeze.done"),
            ("reply", {"occurrence": 0}, "it must be a whole number"),
            ("move.freeze.done", {"limit_s": 0.1}, "has not reached move.freeze.done in the block .* it still runs"),
        ):
            with pytest.raises(ClusterError, match=text):
                async with cluster.pause_at(SERVER, point, **options):
                    pass
        with pytest.raises(ClusterError, match="another block of pause_at waits"):
            async with cluster.pause_at(SERVER, "reply"), cluster.crash_at(SERVER, "reply"):
                pass
        (mistake,) = cluster._faults.take_unreported_mistakes()
        assert mistake.startswith("pause_at() had no effect: WrongCall ended the block")
        await cluster.client().put("key", b"no trap is left")

    simulate(body)


async def test_a_new_peer_is_paused_and_then_killed_in_the_block(shardkv_both):
    async with shardkv_both(**ONE) as cluster:
        async with cluster.pause_at("server-1-1", "save.done"):
            name = await cluster.add_peer(1)
            assert cluster._state(name) == "paused"
            await cluster.kill(name)
        await cluster.start(name)
        await cluster.settle()
        assert [step.call for step in cluster._faults.steps] == ["pause_at", "add_peer", "pause", "kill", "start"]


@pytest.mark.process
@pytest.mark.slow
async def test_a_real_peer_stops_exactly_at_its_point_also_while_it_starts(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path / "cluster", **ONE) as cluster, cluster.client(deadline_s=60) as kv:
        await kv.put("first", b"")
        for point in ("save.commit", "reply"):
            await nothing_is_acknowledged(cluster, kv, point)
        await cluster.kill(SERVER)
        starts = len((await cluster.disk(SERVER)).starts())
        async with cluster.pause_at(SERVER, "start.begin"):
            await cluster.start(SERVER)
        assert cluster._state(SERVER) == "paused" and len((await cluster.disk(SERVER)).starts()) == starts
        cluster.resume(SERVER)
        assert (await kv.get("reply")).value == b"value"


@pytest.mark.process
@pytest.mark.slow
async def test_the_disks_are_judged_while_a_peer_is_paused_inside_a_transaction(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path / "cluster", **ONE) as cluster:
        await cluster.kill(SERVER)
        async with cluster.pause_at(SERVER, "save.commit"):
            await cluster.start(SERVER)
        with trio.fail_after(60):
            verdict = await trio.to_thread.run_sync((await cluster.disks()).verdict, abandon_on_cancel=True)
        assert [finding for finding in verdict.findings if finding.severity == "fault"] == []


@pytest.mark.process
@pytest.mark.slow
async def test_a_block_that_is_cancelled_while_it_begins_leaves_no_trap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def set_and_cancel(*args: Any, real: Any = traps.set_and_list_failpoints) -> None:
        await real(*args)
        scope.cancel()
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(traps, "set_and_list_failpoints", set_and_cancel)
    async with ProcessCluster(tmp_path / "cluster", **ONE) as cluster, cluster.client(deadline_s=30) as kv:
        with trio.CancelScope() as scope:
            async with cluster.pause_at(SERVER, "reply"):
                await trio.sleep_forever()
        cluster._faults.take_unreported_mistakes()  # the pause has not happened
        await kv.put("key", b"value")
        assert cluster._state(SERVER) == "running"


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.parametrize("ending", ["fails", "is cancelled"])
async def test_a_test_that_ends_during_a_pause_leaves_no_process(tmp_path: Path, ending: str) -> None:
    folder = tmp_path / "cluster"
    with trio.CancelScope() as scope, pytest.raises(ZeroDivisionError):
        async with ProcessCluster(folder, **ONE) as cluster, cluster.pause_at(SERVER, "start.done"):
            await cluster.kill(SERVER)
            await cluster.start(SERVER)
            assert cluster._state(SERVER) == "paused"
            if ending == "fails":
                raise ZeroDivisionError
            scope.cancel()
            await trio.sleep_forever()
    assert [process.is_running() for process in find_peer_processes(folder)] == [False, False]
