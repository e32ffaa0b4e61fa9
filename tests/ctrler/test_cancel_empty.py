"""`cancel` of a change that creates more empty shards than move at once."""

from __future__ import annotations

import pytest
import trio

from shardkv.ctrler.attempt import MAX_CONCURRENT_MOVES
from shardkv.ctrler.config_store import CancelMode
from shardkv.ctrler.move_types import UnexpectedReply
from shardkv.ctrler.moves import TARGET_WAIT_AFTER_LOSSY_CANCEL_S
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Install, encode_command
from shardkv.wire.shard_copy import new_empty_shard_summary
from tests.support.reconfiguration import hook_move_step, record_outcome

pytestmark = pytest.mark.virtual

SHARDS = 6 * MAX_CONCURRENT_MOVES


async def started(world, *gids, shards=SHARDS):
    cluster = SimCluster(world, controllers=1, replicas=1, shards=shards)
    cluster.store.start()
    for gid in gids:
        await cluster.start_group(gid).wait_leader()
    return cluster, cluster._controller().controller


@pytest.mark.slow
def test_a_lost_group_is_waited_for_once_and_a_living_one_keeps_its_shards(monkeypatch):
    async def body(world):
        cluster, controller = await started(world, 1, 2)
        hook_move_step(monkeypatch, "install", cluster.group(1).crash, after=True)
        told = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(record_outcome, controller.join({gid: cluster._servers(gid) for gid in (1, 2)}), told)
            await trio.sleep(5)
            assert len((await controller.read_state()).running.installs) == SHARDS
            await controller.cancel(CancelMode.ACCEPT_LOSS)
            await trio.sleep(1.5 * TARGET_WAIT_AFTER_LOSSY_CANCEL_S)
            config, _ = await controller.current()
            assert config.num == 1 and set(config.shards) == {0, 2}
        assert "cancelled" in told[0]

    simulate(body, limit_s=200)


async def is_refused_and_cancelled(cluster, controller, shard):
    with pytest.raises(UnexpectedReply, match="probe"):
        await controller.join({1: cluster._servers(1)})
    num = await controller.cancel()
    with trio.fail_after(TARGET_WAIT_AFTER_LOSSY_CANCEL_S):
        config = (await controller.init_controller()).current
    assert config.num == num and config.shards[shard] == 0


@pytest.mark.medium
def test_a_group_with_too_few_shards_does_not_block_the_cancel():
    async def body(world):
        cluster, controller = await started(world)
        cluster._shards = SHARDS // 2
        await cluster.start_group(1).wait_leader()
        await is_refused_and_cancelled(cluster, controller, SHARDS - 1)

    simulate(body, limit_s=200)


@pytest.mark.slow
def test_a_group_that_serves_an_old_copy_does_not_block_the_cancel():
    async def body(world):
        cluster, controller = await started(world, 1, 2)
        await controller.join({2: cluster._servers(2)})
        await controller.leave([2])
        old = encode_command(Install(SHARDS // 2, 1, new_empty_shard_summary(1), level=controller._level()))
        group = controller.directory.group_at(1, tuple(cluster._servers(1)))
        assert await group.command(old, deadline_s=5) == [Code.OK]
        await is_refused_and_cancelled(cluster, controller, SHARDS // 2)

    simulate(body, limit_s=200)
