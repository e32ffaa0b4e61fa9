"""An error survives the end of an `async with` block in a cancelled scope, where each wait raises `Cancelled`."""

from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

import shardkv
from shardkv.testing import start_cluster
from shardkv.tools.testkit.harness import workload

ONE = {"ctrl_peers": 1, "groups": 1, "replicas": 1, "shards": 1}


async def error_after(block):
    """Return `KeyError` if it comes out of `block`, which is cancelled before its body raises it."""
    found = None
    try:
        with trio.CancelScope() as scope:
            async with block:
                scope.cancel()
                raise KeyError
    except* KeyError:
        found = KeyError
    return found


@asynccontextmanager
async def holding_a_lock(opening):
    """The closing client waits for the lock's release."""
    async with opening as kv, kv.lock("other job", ttl=60):
        yield


@asynccontextmanager
async def with_a_cached_reply(opening):
    """The closing client asks the group to drop the reply."""
    async with opening as kv:
        await kv.txn(shardkv.txn.put("key", b"x" * 5000), shardkv.txn.get("key"))
        yield


@pytest.mark.medium
@pytest.mark.parametrize("shared", [False, pytest.param(True, marks=pytest.mark.linux("shared=True"))])
async def test_the_blocks_of_an_embedded_store_keep_the_error(tmp_path, shared):
    found = {"open": await error_after(shardkv.open(tmp_path, shared=shared))}
    found["open and lock"] = await error_after(holding_a_lock(shardkv.open(tmp_path, shared=shared)))
    async with shardkv.open(tmp_path, shared=shared) as kv:
        found |= {"lock": await error_after(kv.lock("job", ttl=60)), "watch": await error_after(kv.watch(prefix="k"))}
    assert found == dict.fromkeys(found, KeyError)


@pytest.mark.medium
async def test_the_blocks_of_a_cluster_and_its_client_keep_the_error(shardkv_both):
    async with shardkv_both(**ONE) as cluster, cluster.client() as kv:
        found = {
            "client": await error_after(cluster.client()),
            "client and lock": await error_after(holding_a_lock(cluster.client())),
            "used client": await error_after(with_a_cached_reply(cluster.client())),
            "lock": await error_after(kv.lock("job", ttl=60)),
            "watch": await error_after(kv.watch(prefix="k")),
            "workload": await error_after(cluster.workload()),
        }
    assert found == dict.fromkeys(found, KeyError)


@pytest.mark.medium
async def test_the_block_of_a_cluster_keeps_the_error(shardkv_both):
    assert await error_after(shardkv_both(**ONE)) is KeyError


@pytest.mark.medium
@pytest.mark.parametrize("moment", ["in its block", "while its clients close"])
async def test_a_cancelled_workload_fails_if_a_write_was_lost(shardkv_both, monkeypatch, moment):
    async def cancel(*client):
        scope.cancel()
        await trio.sleep_forever()

    async with shardkv_both(**ONE) as cluster, cluster.client() as kv:
        with pytest.raises(AssertionError, match="not linearizable"), trio.CancelScope() as scope:
            async with cluster.workload() as load:
                await kv.put(load.history[0].key, b"foreign")
                before = load.succeeded
                while load.succeeded < before + 20:
                    await trio.sleep(0.02)
                if moment == "in its block":
                    await cancel()
                monkeypatch.setattr(shardkv.Client, "_before_close", cancel)
        monkeypatch.undo()


@pytest.mark.medium
@pytest.mark.parametrize("doubt", ["too hard to check", "went back"])
async def test_a_doubt_fails_a_cancelled_workload_like_any_other(world, monkeypatch, doubt):
    cluster = await start_cluster(world, **ONE)
    with pytest.raises(AssertionError, match=doubt), trio.CancelScope() as scope:
        async with cluster.workload() as load:
            await trio.sleep(0.3)
            if doubt == "too hard to check":
                monkeypatch.setattr(workload, "judge", partial(workload.judge, steps_max=1))
            else:  # as between the start of empty controllers and the end of `ctrl rebuild`
                load._went_empty = tuple(load.history[:2])
            scope.cancel()
            await trio.sleep_forever()


async def keep_a_workload(cluster, *, task_status=trio.TASK_STATUS_IGNORED, **options):
    async with cluster.workload(**options) as load:
        task_status.started(load)
        await trio.sleep_forever()


def final_checks(cluster):
    return sum(step.call == "final_checks" for step in cluster._faults.steps)


@pytest.mark.medium
async def test_a_cancelled_workload_makes_its_final_checks(shardkv_both):
    async with shardkv_both(**ONE | {"groups": 2}) as cluster, cluster.client() as kv:
        async with trio.open_nursery() as nursery:
            await nursery.start(partial(keep_a_workload, cluster, reconfigure=True))
            nursery.start_soon(keep_a_workload, cluster)  # which is cancelled before it has begun
            nursery.cancel_scope.cancel()
        assert final_checks(cluster) == 2
        with pytest.raises(AssertionError, match="not linearizable"), trio.CancelScope() as scope:
            async with cluster.workload() as load:
                load._stopping.set()  # so that only the final checks can notice
                await load._stopped.wait()
                await kv.delete(load.history[0].key)
                scope.cancel()
                await trio.sleep_forever()


@pytest.mark.medium
async def test_those_checks_have_their_time_limit_and_a_failing_test_skips_them(world):
    async def end_with_a_dead_group(error):
        async with trio.open_nursery() as nursery:
            await nursery.start(partial(keep_a_workload, cluster, limit_s=3))
            await cluster.kill("server-1-0")
            if error is not None:
                raise error
            nursery.cancel_scope.cancel()

    cluster = await start_cluster(world, **ONE)
    with pytest.RaisesGroup(pytest.RaisesExc(AssertionError, match="shard 0 did not serve the clients within 3 s")):
        await end_with_a_dead_group(None)
    for error in KeyError, KeyboardInterrupt:
        await cluster.start("server-1-0")
        with pytest.RaisesGroup(error):
            await end_with_a_dead_group(error)
    assert final_checks(cluster) == 1


@pytest.mark.medium
async def test_a_workload_that_outlives_its_cluster_fails_the_test(shardkv_both):
    async with trio.open_nursery() as nursery:
        async with shardkv_both(**ONE) as cluster:
            await nursery.start(keep_a_workload, cluster)
        nursery.cancel_scope.cancel()
    with pytest.raises(AssertionError, match="still running when its cluster ended"):
        cluster._faults.check()


@pytest.mark.medium
@pytest.mark.parametrize("pause_s", [None, 0.001])
async def test_the_end_of_a_cluster_waits_for_a_cancelled_workload(shardkv_both, nursery, pause_s):
    await cancel_a_workload_at_the_end(shardkv_both(**ONE), nursery, pause_s)


@pytest.mark.medium
async def test_the_end_of_a_process_cluster_waits_for_it_too(shardkv_cluster, nursery):
    await cancel_a_workload_at_the_end(shardkv_cluster(**ONE), nursery, None)


async def cancel_a_workload_at_the_end(block, nursery, pause_s):
    async def keep(task_status):
        with scope:
            await keep_a_workload(cluster, task_status=task_status)

    scope = trio.CancelScope()
    async with block as cluster:
        await nursery.start(keep)
        scope.cancel()
        if pause_s is not None:
            await trio.sleep(pause_s)
    assert final_checks(cluster) == 1 and not cluster._faults.workloads


@pytest.fixture
async def cluster_without_final_checks(shardkv_both):
    async with shardkv_both(**ONE) as cluster:
        yield cluster
    assert final_checks(cluster) == 0


@pytest.fixture
async def busy_cluster(cluster_without_final_checks, nursery):
    await nursery.start(keep_a_workload, cluster_without_final_checks)


@pytest.mark.medium
@pytest.mark.xfail(raises=KeyError, strict=True, reason="the test's own error must be the only one")
async def test_a_failing_test_skips_the_checks_of_a_workload_in_a_fixture(busy_cluster):
    raise KeyError


@pytest.mark.medium
async def test_a_workload_that_is_cancelled_before_its_first_move_still_checks_one(world):
    cluster = await start_cluster(world, **ONE | {"groups": 2})
    before = (await cluster.controller_client().routing()).current.num
    with trio.CancelScope() as scope:
        scope.cancel()
        await keep_a_workload(cluster, reconfigure=True)
    assert (await cluster.controller_client().routing()).current.num == before + 1
