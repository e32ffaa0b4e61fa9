"""The mistakes and exits that fail a test do so with every fixture, and their ordinary neighbours do not."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest
import trio

from shardkv.store.engine import StoreError
from shardkv.testing import DiskConditions, inject_faults, settle, start_cluster
from tests.support.inner_pytest import run_test_file

ONE = {"ctrl_peers": 1, "groups": 1, "replicas": 1, "shards": 1}
THREE = ONE | {"replicas": 3}
PEER = "server-1-0"

pytestmark = pytest.mark.medium


@pytest.fixture(params=["shardkv_sim", "world"])
def run(request, shardkv_sim, world):
    """A function that runs `body(world)` in each kind of simulation."""
    return shardkv_sim if request.param == "shardkv_sim" else lambda body: world.run(body, world)


@pytest.mark.parametrize("outlives_the_test", [False, True])
def test_stored_calls_that_are_never_awaited_fail_a_simulation(run, outlives_the_test):
    kept = []

    async def body(world):
        cluster = await start_cluster(world, **ONE)
        kv = cluster.client()
        calls = [kv.put("key", b""), kv.get("key"), cluster.controller_client().query(), cluster.kill(PEER)]
        kept.extend(calls if outlives_the_test else [])

    with pytest.raises(AssertionError) as failure:
        run(body)
    assert sorted(str(failure.value).splitlines()) == [
        f"{name}() had no effect: it needs `await`" for name in ("get", "kill", "put", "query")
    ]


def test_calls_that_are_awaited_later_or_in_a_task_are_no_mistake(run):
    async def body(world):
        kv = (await start_cluster(world, **ONE)).client()
        stored = kv.put("key", b"")
        await trio.sleep(1)
        await stored
        async with trio.open_nursery() as nursery:
            nursery.start_soon(kv.put, "key", b"")
            nursery.cancel_scope.cancel()

    run(body)


async def test_calls_in_tasks_of_asyncio_are_no_mistake_even_if_their_host_crashes(world):
    cluster = await start_cluster(world, **ONE)

    async def main():
        kv = cluster.client()
        await asyncio.gather(kv.put("one", b""), kv.put("two", b""))
        asyncio.create_task(kv.get("one")).cancel()
        never_begun = asyncio.create_task(kv.get("two"))
        host.crash()
        await never_begun

    host = world.host("app", main, backend="asyncio")
    await trio.sleep(5)
    assert (await cluster.client().get("two")).version


@pytest.mark.parametrize("end", ["crash", "kill", "end of the test"])
async def test_calls_that_wait_for_their_turn_when_their_host_ends_are_no_mistake(world, end):
    cluster = await start_cluster(world, **ONE)

    async def main():
        kv, turn = cluster.client(), asyncio.Semaphore(0)

        async def in_turn(call):
            async with turn:
                await call

        calls = [kv.get("key"), cluster.controller_client().query()]
        await asyncio.gather(*map(in_turn, calls))

    host = world.host("app", main, backend="asyncio")
    await trio.sleep(1)
    if end != "end of the test":
        getattr(host, end)()
        host.start()
        await trio.sleep(1)


def test_a_call_that_a_running_host_drops_fails_a_simulation(world):
    async def body():
        cluster = await start_cluster(world, **ONE)

        async def main():
            _stored = cluster.client().put("key", b"")

        world.host("app", main)
        await trio.sleep(1)

    with pytest.raises(AssertionError, match=r"put\(\) had no effect"):
        world.run(body)


STORED = f"""
KEPT = []

async def test_dropped(shardkv_cluster):
    async with shardkv_cluster(**{ONE}) as cluster, cluster.client() as kv:
        version = kv.put("key", b"")

def test_kept(shardkv_cluster):
    with shardkv_cluster(**{ONE}) as cluster:
        KEPT.append(cluster.controller_client().query())
"""


@pytest.mark.slow
@pytest.mark.process
def test_stored_calls_that_are_never_awaited_fail_a_test_of_processes(tmp_path):
    said = run_test_file(tmp_path, STORED, "-o", "trio_mode=true", "-W", "ignore", others=True)
    assert "put() had no effect" in said and "query() had no effect" in said, said


@pytest.mark.parametrize("is_declared", [False, True])
def test_an_error_of_the_disk_that_nobody_has_caused_fails_a_simulation(run, is_declared):
    async def body(world):
        cluster = await start_cluster(world, **THREE)
        if is_declared:
            cluster.expect_fault(PEER)
        cluster.group(1).peers[0].log.submit(mock.Mock(side_effect=StoreError("log/ is damaged")), print)
        await trio.sleep(1)
        assert cluster._state(PEER) == "down"

    with nullcontext() if is_declared else pytest.raises(AssertionError, match=f"{PEER} went down .* is damaged"):
        run(body)


def test_injected_errors_of_the_disk_fail_no_simulation(run):
    async def body(world):
        cluster = await start_cluster(world, **THREE)
        kv = cluster.client()

        async def write():
            while True:
                await kv.put("key", b"")
                await trio.sleep(0.1)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await inject_faults(cluster.group(1), 5, kinds=["disk-error"])
            nursery.cancel_scope.cancel()
        assert cluster.group(1)._died

    run(body)


def test_a_controller_that_is_asked_while_it_stops_meets_no_error(run):
    async def body(world):
        cluster = await start_cluster(world, **ONE | {"ctrl_peers": 3})
        peer = await cluster.leader(0)
        await cluster.slow_disk(peer, 0.3)
        async with cluster.workload():  # it asks every controller
            await cluster.stop(peer)

    run(body)


def test_a_disk_that_fails_by_its_conditions_fails_no_simulation(shardkv_sim):
    async def body(world):
        cluster = await start_cluster(world, **THREE | {"ctrl_peers": 3})
        while not cluster.group(1)._died:
            await settle(cluster)
            await cluster.client().put("key", b"")

    shardkv_sim(body, disk=DiskConditions(error=0.005))


async def keep_a_workload(cluster, task_status=trio.TASK_STATUS_IGNORED):
    async with cluster.workload():
        task_status.started()
        await trio.sleep_forever()


async def restart(cluster):
    await cluster.kill(PEER)
    await cluster.start(PEER)


async def cut_briefly(cluster):
    cluster.isolate(PEER)
    await trio.sleep(0.0001)
    cluster.heal()


@pytest.mark.parametrize("lasts_s", [0, 2])
@pytest.mark.parametrize("fault", [restart, cut_briefly])
@pytest.mark.parametrize("seed", [1, 2, 3])  # the workload's task may get its first turn before the restart or after it
def test_a_workload_that_begins_after_the_faults_fails_its_test(shardkv_sim, seed, fault, lasts_s):
    async def body(world):
        cluster = await start_cluster(world, **THREE)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_a_workload, cluster)
            await fault(cluster)
            await trio.sleep(lasts_s)
            nursery.cancel_scope.cancel()

    shardkv_sim.seed = seed
    with pytest.raises(AssertionError, match="the workload has met no fault"):
        shardkv_sim(body)


async def faults_in_the_background(cluster, nursery):
    nursery.start_soon(restart, cluster)
    async with cluster.workload():
        await trio.sleep(1)


async def fault_before(cluster, nursery):
    await restart(cluster)
    await nursery.start(keep_a_workload, cluster)


async def restart_in_the_background(cluster, nursery):
    await cluster.kill(PEER)
    nursery.start_soon(cluster.start, PEER)
    async with cluster.workload():
        await trio.sleep(1)


async def fault_that_lasts(cluster, nursery):
    nursery.start_soon(keep_a_workload, cluster)
    await cluster.kill(PEER)
    await trio.sleep(5)
    await cluster.start(PEER)


async def later_fault(cluster, nursery):
    nursery.start_soon(keep_a_workload, cluster)
    await restart(cluster)
    await trio.sleep(5)
    await restart(cluster)


async def second_workload(cluster, nursery):
    await nursery.start(keep_a_workload, cluster)
    nursery.start_soon(keep_a_workload, cluster)
    await restart(cluster)


@pytest.mark.parametrize(
    "scenario",
    [faults_in_the_background, fault_before, restart_in_the_background, fault_that_lasts, later_fault, second_workload],
)
def test_other_orders_of_faults_and_workloads(shardkv_sim, scenario):
    async def body(world):
        cluster = await start_cluster(world, **THREE)
        async with trio.open_nursery() as nursery:
            await scenario(cluster, nursery)
            nursery.cancel_scope.cancel()

    with pytest.raises(AssertionError, match="no fault") if scenario is faults_in_the_background else nullcontext():
        shardkv_sim(body)


async def random_faults_later(cluster, nursery):
    nursery.start_soon(keep_a_workload, cluster)
    await restart(cluster)
    await inject_faults(cluster.group(1), 2, kinds=["crash"], every_s=0.2, lasts_s=0.2)


async def needless_repair_after_an_earlier_workload(cluster, nursery):
    async with cluster.workload():
        await restart(cluster)
    nursery.start_soon(keep_a_workload, cluster)
    await trio.sleep(0.0001)
    cluster.heal()


async def short_workload_among_endless_faults(cluster, nursery):
    async def cause_faults():
        while True:
            await cut_briefly(cluster)
            await trio.sleep(1)

    nursery.start_soon(cause_faults)
    for seconds in (0, 1):
        async with cluster.workload():
            await trio.sleep(seconds)


@pytest.mark.parametrize(
    "scenario", [random_faults_later, needless_repair_after_an_earlier_workload, short_workload_among_endless_faults]
)
def test_faults_that_a_workload_has_met_are_no_mistake(shardkv_sim, scenario):
    test_other_orders_of_faults_and_workloads(shardkv_sim, scenario)


def test_a_late_workload_is_noticed_in_the_nursery_of_another_task(shardkv_sim):
    async def lend_a_nursery(task_status):  # as pytest-trio's fixture `nursery` does
        async with trio.open_nursery() as nursery:
            task_status.started(nursery)
            await trio.sleep_forever()

    async def scenario(cluster, nursery):
        nursery.start_soon(keep_a_workload, cluster)
        await cut_briefly(cluster)

    async def body(world):
        cluster = await start_cluster(world, **THREE)
        async with trio.open_nursery() as outer:
            outer.start_soon(scenario, cluster, await outer.start(lend_a_nursery))
            await trio.sleep(1)
            outer.cancel_scope.cancel()

    with pytest.raises(AssertionError, match="the workload has met no fault"):
        shardkv_sim(body)


def test_short_workloads_in_the_background_need_not_all_meet_a_fault(shardkv_sim):
    async def run_workloads(cluster):
        for seconds in (0, 2):
            async with cluster.workload():
                await trio.sleep(seconds)

    async def scenario(cluster, nursery):
        nursery.start_soon(run_workloads, cluster)
        for _ in range(4):
            await cut_briefly(cluster)
            await trio.sleep(1)

    test_other_orders_of_faults_and_workloads(shardkv_sim, scenario)


async def test_random_faults_of_a_world_count_while_they_still_run(world):
    cluster = await start_cluster(world, **THREE)
    async with trio.open_nursery() as outer:
        outer.start_soon(partial(world.inject_faults, 100, hosts=[PEER], kinds=["pause"], every_s=0.3, lasts_s=0.1))
        async with trio.open_nursery() as inner:
            inner.start_soon(keep_a_workload, cluster)
            await cut_briefly(cluster)
            await trio.sleep(2)
            inner.cancel_scope.cancel()
        outer.cancel_scope.cancel()


@pytest.mark.parametrize("is_second_in_background", [False, True])
def test_another_workload_that_meets_no_fault_is_no_excuse_for_a_late_one(run, is_second_in_background):
    async def body(world):
        cluster = await start_cluster(world, **THREE)
        async with trio.open_nursery() as nursery:
            for _ in range(1 + is_second_in_background):
                nursery.start_soon(keep_a_workload, cluster)
            await cut_briefly(cluster)
            await trio.sleep(1)
            if not is_second_in_background:
                async with cluster.workload():
                    pass
            nursery.cancel_scope.cancel()

    with pytest.raises(AssertionError, match="the workload has met no fault"):
        run(body)


def test_each_fault_may_come_from_a_task_of_its_own(shardkv_sim):
    async def cause_faults(cluster):
        while True:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cut_briefly, cluster)
            await trio.sleep(1)

    async def scenario(cluster, nursery):
        nursery.start_soon(cause_faults, cluster)
        for seconds in (0, 2):
            async with cluster.workload():
                await trio.sleep(seconds)

    test_other_orders_of_faults_and_workloads(shardkv_sim, scenario)


@pytest.mark.parametrize("heals", [False, True])
async def test_a_cut_of_the_worlds_network_is_a_fault_that_a_late_workload_meets(world, heals):
    cluster = await start_cluster(world, **THREE)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_a_workload, cluster)
        await cut_briefly(cluster)
        await trio.sleep(1)
        world.net.isolate(PEER)
        await trio.sleep(1)
        if heals:
            world.net.heal()
        nursery.cancel_scope.cancel()
