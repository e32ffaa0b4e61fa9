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
@pytest.mark.parametrize("doubt", ["too hard to check", "had no configuration"])
async def test_a_doubt_of_a_cancelled_workload_is_a_remark(shardkv_both, monkeypatch, doubt):
    async with shardkv_both(**ONE) as cluster:
        with trio.CancelScope() as scope:
            async with cluster.workload() as load:
                while load.succeeded < 20:
                    await trio.sleep(0.02)
                if doubt == "too hard to check":
                    monkeypatch.setattr(workload, "judge", partial(workload.judge, steps_max=1))
                else:  # as between the start of empty controllers and the end of `ctrl rebuild`
                    load._went_empty = tuple(load.history[:2])
                scope.cancel()
                await trio.sleep_forever()
    assert doubt in cluster._faults.remarks[0]


async def cancel_a_workload_at_once(cluster):
    with trio.CancelScope() as scope:
        async with cluster.workload():
            scope.cancel()
            await trio.sleep_forever()


@pytest.mark.medium
async def test_a_workload_that_is_cancelled_before_its_first_answer_gets_a_remark(shardkv_both):
    async with shardkv_both(**ONE) as cluster:
        await cancel_a_workload_at_once(cluster)
    (remark,) = cluster._faults.remarks
    assert "ended the workload after 0 operations" in remark


@pytest.mark.medium
async def test_with_start_cluster_that_workload_fails(world):
    with pytest.raises(AssertionError, match="before it was cancelled"):
        await cancel_a_workload_at_once(await start_cluster(world, **ONE))
