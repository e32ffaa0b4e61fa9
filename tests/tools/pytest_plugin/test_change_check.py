"""A workload checks what the controllers' changes have left, and only remarks where it cannot be sure."""

from contextlib import suppress

import pytest
import trio

from shardkv.ctrler.cleanup import Cleaner
from shardkv.ctrler.move_calls import MoveCalls
from shardkv.ctrler.records import Records
from shardkv.testing import start_cluster
from shardkv.tools.testkit.harness.change_check import ConfigChangeCheck

SMALL = {"ctrl_peers": 1, "replicas": 1, "shards": 2}
pytestmark = pytest.mark.medium


async def no_tasks(cleaner, num):
    return set()


async def no_outcome(records, key, value, create=Records.create):
    return key.startswith("request/") or await create(records, key, value)


async def no_install(calls, summary):
    return None  # as if the target served the shard now


async def move_a_shard(cluster):
    control = cluster.controller_client()
    await control.move((await control.query()).shards.index(1), 2)


@pytest.mark.parametrize(
    ("bug", "words"),
    [
        ((Cleaner, "_tasks_for_change", no_tasks), r"gives shard \d to group 2, .* frozen at group 1 \(keys: 1\)"),
        ((Records, "create", no_outcome), "configuration 2 came into force, but its request .* has no outcome"),
    ],
)
def test_what_a_change_in_the_block_has_left_undone_fails(shardkv_sim, monkeypatch, bug, words):
    async def body(world):
        cluster = await start_cluster(world, **SMALL)
        with pytest.raises(AssertionError, match=words):
            async with cluster.workload():
                await move_a_shard(cluster)

    monkeypatch.setattr(*bug)
    shardkv_sim(body)


def test_an_unfinished_copy_at_the_owner_fails_the_change_that_left_it(shardkv_sim, monkeypatch):
    async def body(world):
        cluster = await start_cluster(world, **SMALL)
        monkeypatch.setattr(MoveCalls, "install", no_install)
        with pytest.raises(
            AssertionError, match=r"configuration 2 gives shard \d to group (\d), .* staging at group \1"
        ):
            await cluster.churn(1)

    shardkv_sim(body)


def test_an_unfinished_copy_at_the_owner_is_a_remark_if_it_is_older(shardkv_sim, monkeypatch):
    async def body(world):
        cluster = await start_cluster(world, **SMALL)
        monkeypatch.setattr(MoveCalls, "install", no_install)
        with suppress(KeyError):
            async with cluster.workload() as load:
                await move_a_shard(cluster)
                load._change_check._first += 1  # as if the workload had begun only now
                found = await load._check_changes()
                raise KeyError  # the final reads would wait for the shard
        assert not found.violations and "staging at group 2" in found.remarks[0]

    shardkv_sim(body)


def test_an_unfinished_copy_at_another_group_is_a_remark(shardkv_sim, monkeypatch):
    async def body(world):
        cluster = await start_cluster(world, **SMALL)
        async with cluster.workload():
            async with trio.open_nursery() as nursery:
                async with cluster.crash_at("server-0-0", "move.copy.done"):
                    nursery.start_soon(move_a_shard, cluster)
                nursery.cancel_scope.cancel()
            await cluster.kill("server-2-0")  # or the move would end before the cancel
            await cluster.start("server-0-0")
            await cluster.controller_client().cancel()
            await cluster.settle(0)
            await cluster.start("server-2-0")
            await cluster.settle()
        assert "staging at group 2" in cluster._faults.remarks[0]

    monkeypatch.setattr(Cleaner, "add_tasks", no_tasks)
    shardkv_sim(body)


def test_an_older_copy_is_a_remark(shardkv_sim, monkeypatch):
    async def body(world):
        cluster = await start_cluster(world, **SMALL)
        await move_a_shard(cluster)
        async with cluster.workload():
            pass
        assert "frozen at group 1" in cluster._faults.remarks[0]

    monkeypatch.setattr(Cleaner, "_tasks_for_change", no_tasks)
    shardkv_sim(body)


def test_an_older_copy_fails_if_a_second_group_serves_it(shardkv_sim, monkeypatch):
    async def as_if_not_frozen(check, gid, shard_states=ConfigChangeCheck._shard_states):
        found = await shard_states(check, gid)
        return [one._replace(state="serving") if one.state == "frozen" else one for one in found]

    async def body(world):
        cluster = await start_cluster(world, **SMALL)
        await move_a_shard(cluster)
        with pytest.raises(AssertionError, match="the shard is serving at group 1"):
            async with cluster.workload():
                pass

    monkeypatch.setattr(Cleaner, "_tasks_for_change", no_tasks)
    monkeypatch.setattr(ConfigChangeCheck, "_shard_states", as_if_not_frozen)
    shardkv_sim(body)


@pytest.mark.parametrize(("settles", "words"), [(False, "a cleanup was pending"), (True, "which shards group 1 holds")])
def test_a_group_that_is_down_is_a_remark_and_not_waited_for(shardkv_sim, settles, words):
    async def body(world):
        cluster = await start_cluster(world, **SMALL)
        async with cluster.workload() as load:
            await move_a_shard(cluster)
            if settles:
                await cluster.settle()
            await cluster.kill("server-1-0")
        assert words in cluster._faults.remarks[0]
        began = world.now()
        await load._check_changes()
        assert world.now() - began < 0.1

    shardkv_sim(body)
