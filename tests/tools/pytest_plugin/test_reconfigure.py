"""A workload changes the configuration on request, checks those changes, and counts only what its block has seen."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from shardkv.config import ShardConfig
from shardkv.ctrler.leader_loop import LeaderLoop
from shardkv.ctrler.records import Records
from shardkv.testing import ClusterError, start_cluster
from shardkv.tools.testkit.harness import workload
from shardkv.tools.testkit.harness.shard_mover import MoveRequest

SMALL = {"ctrl_peers": 1, "groups": 2, "replicas": 1, "shards": 2}
pytestmark = pytest.mark.slow


async def more_changes(load, count=1):
    wanted = load.changes + count
    with trio.fail_after(60):
        while load.changes < wanted:
            await trio.sleep(0.05)


async def restart_controllers(cluster):
    for peer in await cluster.crash_group(0):
        await cluster.start(peer)


async def test_restarts_joins_leaves_and_settle_work_among_the_moves(shardkv_both):
    async with shardkv_both(**SMALL, join=False) as cluster:
        control = cluster.controller_client()
        async with cluster.workload(reconfigure=True) as load:
            await control.join({2: list(cluster.addresses(2).values())})
            await more_changes(load)
            await restart_controllers(cluster)
            await cluster.settle()
            await more_changes(load)
            await control.leave([1])
        config = await control.query()
        assert config.shards == (2, 2) and config.num >= 3 + load.changes >= 5


async def test_a_change_that_no_leader_resumes_fails(world, monkeypatch):
    async def only_read(loop):
        return [0, (await loop.controller.read_state()).current.num]

    monkeypatch.setattr(LeaderLoop, "_init", only_read)
    cluster = await start_cluster(world, **SMALL)
    with pytest.raises(AssertionError, match=r"change 2 has begun, but did not end .* All peers run"):
        async with cluster.workload(reconfigure=True, limit_s=5):
            await restart_controllers(cluster)


async def test_a_repeated_request_that_makes_a_second_change_fails(world, monkeypatch):
    async def forget(records, request):
        return None

    monkeypatch.setattr(Records, "replay", forget)
    cluster = await start_cluster(world, **SMALL)
    with pytest.raises(AssertionError, match="is in the history more than once, as configurations 2"):
        async with cluster.workload(reconfigure=True):
            pass


@pytest.mark.parametrize(
    ("replies", "owners", "expected"),
    [
        ({"acknowledged_as": {5}}, {5: 2}, ""),
        ({"begun_as": 5, "refusal": "cancelled"}, {5: 1}, ""),
        ({"refusal": "no member"}, {}, ""),
        ({"acknowledged_as": {5}}, {}, "was acknowledged as configuration 5"),
        ({"acknowledged_as": {5, 6}}, {5: 2}, "was acknowledged as configuration 6"),
        ({"begun_as": 5}, {6: 2}, "had begun as configuration 5"),
        ({"acknowledged_as": {5}}, {5: 1}, "was acknowledged"),
        ({"acknowledged_as": {5}, "refusal": "no"}, {5: 2}, "was both acknowledged and refused: no"),
    ],
)
def test_replies_must_agree_with_the_history(replies, owners, expected):
    recorded = [ShardConfig(num, (gid,), {1: ("a",), 2: ("b",)}) for num, gid in owners.items()]
    assert MoveRequest(b"r", 0, 2, 0, **replies).contradiction(recorded).partition(", but")[0] == expected


async def test_a_workload_that_could_check_no_change_fails(world):
    cluster = await start_cluster(world, **SMALL | {"groups": 1})
    with pytest.raises(AssertionError, match=r"could check no change .* needs two groups"):
        async with cluster.workload(reconfigure=True):
            pass
    with pytest.raises(ClusterError, match="must be True or False"):
        async with cluster.workload(reconfigure="no"):
            pass


async def test_a_timeout_names_the_faults_in_force(world):
    cluster = await start_cluster(world, **SMALL)
    with pytest.raises(AssertionError, match="Still in force: server-1-0 is paused"):
        async with cluster.workload(reconfigure=True, limit_s=2):
            cluster.pause("server-1-0")


@pytest.mark.parametrize("reconfigure", [False, True])
async def test_success_after_the_block_is_enough_but_is_not_counted(world, reconfigure):
    cluster = await start_cluster(world, **SMALL)
    async with cluster.workload(reconfigure=reconfigure) as load:
        pass
    assert load.succeeded == load.changes == 0 and not cluster._faults.remarks
    assert (await cluster.controller_client().query()).num == 1 + reconfigure


async def test_empty_controllers_are_a_step_back_unless_a_rebuild_follows(world, monkeypatch):
    async def lose_the_configuration(next_epoch, routing_of=workload.decode_routing_reply):
        async with cluster.workload():
            for fields in {"current": ShardConfig.initial(2)}, {"_epoch": next_epoch}:
                monkeypatch.setattr(
                    workload, "decode_routing_reply", lambda reply, new=fields: replace(routing_of(reply), **new)
                )
                await trio.sleep(0.3)

    cluster = await start_cluster(world, **SMALL)
    with pytest.raises(AssertionError, match="the configuration went back"):
        await lose_the_configuration(next_epoch=0)
    await lose_the_configuration(next_epoch=1)
