"""`crash_at` and the calls around it do the same with real processes and in both simulators."""

from __future__ import annotations

import gc
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio

from shardkv.config import shard_of
from shardkv.errors import Refused
from shardkv.places import peer_directories
from shardkv.testing import (
    Cluster,
    ClusterError,
    ClusterFactory,
    ProcessCluster,
    SimCluster,
    Simulation,
    SimWorld,
    World,
    inject_faults,
    start_cluster,
)
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client, set_and_list_failpoints
from shardkv.tools.inspect.cluster.reader_client import read_log_text_blocks
from shardkv.tools.inspect.verdict.run_checks import problem_texts_by_place
from shardkv.tools.testkit.harness.crash_points import crash_point_descriptions
from shardkv.tools.testkit.sim_cluster.checks import check_peers, settle
from shardkv.tools.testkit.sim_cluster.crash_points import watch_named_points
from tests.reference import points_page

LAYOUT: dict[str, Any] = {"ctrl_peers": 1, "groups": 2, "replicas": 1, "shards": 4}
ONLY = "server-0-0"
KEYS = [b"%d" % number for number in range(8)]
"""Some are in shards that move."""


def on_both_simulators(body: Callable[[SimCluster], Awaitable[None]], **layout: Any) -> None:
    async def main(world: SimWorld | World) -> None:
        await body(await start_cluster(world, **LAYOUT | layout))

    Simulation(1, 600)(main)
    world = World(1)
    try:
        world.run(main, world)
    finally:
        world.close()


def with_simple_peers(body: Callable[[SimCluster], Awaitable[None]], **layout: Any) -> None:
    """Those of `shardkv_sim`, which `shardkv_both` does not run."""

    async def main(world: SimWorld) -> None:
        await body(await start_cluster(world, **LAYOUT | layout))

    Simulation(1, 600)(main)


async def the_verbs(cluster: Cluster) -> None:
    control = cluster.controller_client()
    assert await cluster.leader(0) == ONLY
    for name, point, options, text in (
        (ONLY, "move.freeze.don", {}, "no point 'move.freeze.don': did you mean move.freeze.done"),
        ("server-0-2", "reply", {}, "no peer 'server-0-2': the peers are server-0-0, server-1-0, server-2-0$"),
        (ONLY, "reply", {"occurrence": 0}, "occurrence=0: it must be"),
        (
            ONLY,
            "move.probe.begin",
            {"limit_s": 0.05},
            "not reached move.probe.begin in the block or 0.05 s .* still runs",
        ),
    ):
        with pytest.raises(ClusterError, match=text):
            async with cluster.crash_at(name, point, **options):  # type: ignore[arg-type]
                pass
    with pytest.raises(ClusterError, match="runs already"):
        await cluster.start(ONLY)

    async with trio.open_nursery() as nursery:
        async with cluster.crash_at(ONLY, "move.freeze.done", occurrence=2):  # past the point that was not reached
            nursery.start_soon(control.leave, [2])
        disk = await cluster.disk(ONLY)
        state = disk.state()
        assert state.configuration is not None and state.next_configuration is not None
        assert (state.configuration.num, state.next_configuration.num, disk.running) == (1, 2, False)
        assert disk.snapshot is not None and disk.snapshot <= disk.last
        commands = [one.command for entry in (await cluster.disk("server-2-0")).entries() for one in entry.operations]
        assert commands.count("freeze") >= 2  # one that is slow is sent again
        with pytest.raises(ClusterError, match="does not run"):
            await cluster.kill(ONLY)

        async with cluster.crash_at(ONLY, "start.commit"):
            await cluster.start(ONLY)
        assert cluster._down() == {ONLY: "it crashed at start.commit, as the test asked"}
        async with cluster.crash_at(ONLY, "start.done"):
            await cluster.start(ONLY)
            await cluster.start(ONLY)  # it strikes once
            with pytest.raises(ClusterError, match="another block"):
                await cluster.crash_at(ONLY, "start.done").__aenter__()
    assert list((await control.query()).groups) == [1]
    await cluster.kill("server-2-0")
    with pytest.raises(ClusterError, match=r"; it is down: the test killed it$"):
        async with cluster.crash_at("server-2-0", "reply", limit_s=0):
            pass


@pytest.mark.slow
def test_the_verbs_with_simple_peers() -> None:
    with_simple_peers(the_verbs)


async def test_the_verbs(shardkv_both: ClusterFactory) -> None:
    async with shardkv_both(**LAYOUT) as cluster:
        await the_verbs(cluster)
    first, *lines = shardkv_both._report()
    assert first == "server-2-0 is down: the test killed it"
    assert [line.partition(" -  ")[2] for line in lines if " the test  " in line][:2] == [
        "crash_at server-0-0 move.probe.begin (not reached)",
        "start server-0-0 (not finished)",
    ]


@pytest.mark.slow
def test_a_simulated_peer_dies_in_its_turn_its_writers_and_its_tasks_and_nobody_else_does() -> None:
    async def body(cluster: SimCluster) -> None:
        kv, control, shard = cluster.client(), cluster.controller_client(), shard_of(b"k", 4)
        owner = (await control.query()).shards[shard]
        for version, point in enumerate(("reply", "save.commit", "save.done", "flush.begin"), 1):
            async with cluster.crash_at(peer := await cluster.leader(owner), point):
                assert await kv.put("k", b"v") == version
            assert list(cluster._down()) == [peer]
            await cluster.start(peer)
        for point in ("config.next.begin", "move.read.done", "config.current.done"):
            owner = 3 - owner
            async with cluster.crash_at(peer := await cluster.leader(0), point):
                await control.move(shard, owner)
            assert list(cluster._down()) == [peer]
            await cluster.start(peer)
        await settle(cluster)
        check_peers(cluster)

    on_both_simulators(body, ctrl_peers=3, replicas=3)


@pytest.mark.medium
def test_a_crash_before_a_commit_loses_it_and_one_after_it_does_not(shardkv_sim: Simulation) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, **LAYOUT | {"groups": 1})
        kv, log = cluster.client(), world._disks["server-1-0", "log"]
        for point, commits in (("save.begin", 0), ("save.commit", 0), ("save.done", 1), ("reply", 1)):
            await kv.put("k", b"")
            await trio.sleep(5)
            before = log.last_txnid
            async with cluster.crash_at("server-1-0", point):
                with trio.move_on_after(1):
                    await kv.put("k", b"")
                    pytest.fail("a dead peer has replied")
            assert log.last_txnid - before == commits, point
            with pytest.raises(KeyError, match=f"server-1-0 is down: it crashed at {point}"):
                cluster.group(1).view(0)
            await cluster.start("server-1-0")
        await cluster.kill("server-1-0")

    shardkv_sim(body)
    assert shardkv_sim._story()[0] == "server-1-0 is down: the test killed it"


@pytest.mark.slow
def test_the_copies_of_simulated_disks_outlive_their_cluster() -> None:
    async def body(world: SimWorld) -> Any:
        cluster = await start_cluster(world, **LAYOUT)
        early = await cluster.disk(ONLY)
        await trio.sleep(5)
        assert early.snapshot == 0 < early.last
        return await cluster.disk(ONLY)

    disk = Simulation(1, 60)(body)
    gc.collect()
    assert disk.running and disk.snapshot == disk.last == disk.state().index
    directory = disk.directory
    del disk
    gc.collect()
    assert directory.exists()


# --- snapshots on demand
# -------------------------------------------------------------------------------------------------


async def snapshots(cluster: Cluster) -> None:
    leader = await cluster.leader(0)
    down, other = (name for name in cluster.addresses(0) if name != leader)
    await cluster.kill(down)
    await cluster.snapshot(0)  # without a write since the kill
    behind, ahead = await cluster.disk(down), await cluster.disk(other)
    assert ahead.snapshot is not None and ahead.snapshot > behind.last
    assert not list(ahead.entries(last=behind.last + 1))
    async with cluster.crash_at(down, "snapshot.flip.done"):
        await cluster.start(down)
    async with cluster.crash_at(down, "start.redo.commit"):
        await cluster.start(down)
    await cluster.start(down)
    control = cluster.controller_client()
    await control.leave([2])
    async with cluster.crash_at(leader, "compact.commit"):
        await cluster.snapshot(0)
    assert await cluster.stored_config(down) == await cluster.stored_config(leader) == await control.query()

    await cluster.kill(other)
    with pytest.raises(ClusterError, match=f"no snapshot after 0.2 s on {down}: .* majority"):
        await cluster.snapshot(0, 0.2)
    async with cluster.crash_at("server-1-0", "compact.begin"):
        await cluster.snapshot(1)
    with pytest.raises(ClusterError, match="none of its peers is running"):
        await cluster.snapshot(1)
    with pytest.raises(ClusterError, match="no group 3: the groups are 0, 1, 2"):
        await cluster.snapshot(3)
    with pytest.raises(ClusterError, match="no controller"):
        await cluster.stored_config("server-1-0")


@pytest.mark.slow
def test_snapshots_on_demand_with_simple_peers() -> None:
    with_simple_peers(snapshots, ctrl_peers=3)


async def test_snapshots_on_demand(shardkv_both: ClusterFactory) -> None:
    async with shardkv_both(**LAYOUT | {"ctrl_peers": 3}) as cluster:
        await snapshots(cluster)
    assert not any(problem_texts_by_place(peer_directories((await cluster.disks()).directory)).values())


def test_a_running_follower_that_is_behind_compacts_its_own_log(shardkv_sim: Simulation) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, **LAYOUT | {"ctrl_peers": 3})
        follower = min(cluster.addresses(0).keys() - {await cluster.leader(0)})
        world.net.isolate(follower)
        world.net.later(0.1, world.net.heal)
        async with cluster.crash_at(follower, "compact.done", limit_s=0):
            await cluster.snapshot(0)

    shardkv_sim(body)


@pytest.mark.slow
def test_inspect_explains_the_empty_entry() -> None:
    async def body(world: SimWorld) -> Any:
        cluster = await start_cluster(world, **LAYOUT)
        async with cluster.crash_at(ONLY, "compact.begin"):
            await cluster.snapshot(0)
        return await cluster.disk(ONLY)

    disk = Simulation(1, 60)(body)
    assert "a snapshot was requested" in "".join(block["text"] for block in read_log_text_blocks(disk.directory))
    assert [entry.kind for entry in disk.entries(3) if not entry.operations] == ["command"]
    assert disk.entries(3).limits == ()


@pytest.mark.medium
def test_snapshots_on_demand_lose_nothing_under_faults(shardkv_sim: Simulation) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, shards=1)
        kv, compactions = cluster.client(), []

        async def keep_compacting() -> None:
            while True:
                with suppress(ClusterError):
                    await cluster.snapshot(1, 0.3)
                await trio.sleep(0.2)

        with watch_named_points(cluster.group(1), lambda peer, point: compactions.append(point == "compact.done")):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(inject_faults, cluster.group(1), 5)
                nursery.start_soon(keep_compacting)
                for count in range(1, 51):
                    assert await kv.add("count", 1) == count
                    await trio.sleep(0.1)
                nursery.cancel_scope.cancel()
        await settle(cluster)
        check_peers(cluster)
        assert sum(compactions) > 5

    shardkv_sim(body)


# --- real and simulated controllers reach the same points
# ----------------------------------------------------------------


async def a_life(cluster: Cluster) -> None:
    """A start, a leave, a join, and a change that is cancelled while its target is down."""
    control = cluster.controller_client()
    await control.leave([2])
    await control.join({2: list(cluster.addresses(2).values())})
    await cluster.kill("server-1-0")

    async def leave() -> None:
        with pytest.raises(Refused, match="cancelled"):
            await control.leave([2])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(leave)
        while not (await control.status())["steps"]:
            await trio.sleep(0.02)
        await control.cancel()


@pytest.mark.process
@pytest.mark.slow
def test_real_and_simulated_controllers_reach_the_same_points(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    simulated: set[str] = set()
    real: set[str] = set()

    async def in_a_simulation(world: SimWorld) -> None:
        cluster = await start_cluster(world, **LAYOUT)
        kv = cluster.client()
        for key in KEYS:
            await kv.put(key, b"")
        await cluster.kill(ONLY)
        with watch_named_points(cluster.group(0), lambda peer, point: simulated.add(point)):
            await cluster.start(ONLY)
            await a_life(cluster)
            await trio.sleep(5)

    async def with_processes() -> None:
        async with ProcessCluster(tmp_path, **LAYOUT) as cluster:
            async with cluster.client() as kv:
                for key in KEYS:
                    await kv.put(key, b"")
            await cluster.kill(ONLY)
            monkeypatch.setenv(
                "SHARDKV_FAILPOINTS", ",".join(f"{point}=sleep:0" for point in crash_point_descriptions())
            )
            await cluster.start(ONLY)
            await a_life(cluster)
            manifest = cluster._local.manifest
            async with open_rpc_client(manifest.cluster, manifest.token) as rpc:
                with trio.move_on_after(30):  # the snapshot is written later
                    while not real >= simulated:
                        rows = await set_and_list_failpoints(rpc, cluster.controllers[0], [], 10)
                        real.update(name for name, _, _, reached in rows if reached)
                        await trio.sleep(0.05)

    Simulation(1, 600)(in_a_simulation)
    trio.run(with_processes)
    assert real == simulated
    assert {point.rpartition(".")[0] for point in real} == {
        *("start", "save", "flush"),
        *(f"config.{step}" for step in ("next", "record", "current", "cleaned")),
        *(f"move.{step}" for step in ("probe", "freeze", "read", "copy", "install", "delete", "keep")),
    }


def test_the_page_lists_the_points_of_the_code() -> None:
    page = points_page.page()
    assert page == points_page.PAGE.read_text(encoding="utf-8"), "run `make format`"
    assert len(re.findall(r"`[a-z.]+`", page.partition(points_page.HEAD)[2])) == len(crash_point_descriptions())
