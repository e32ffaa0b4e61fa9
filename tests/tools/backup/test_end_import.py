"""The last step of an import: the configuration skips to the floor's number, and no shard stays without the floor."""

from __future__ import annotations

import pytest

from shardkv.errors import Maybe, Refused
from shardkv.tools.backup.floor import FLOOR_EPOCH_MS, min_config_num_for_change_counter, version_floor_for_restore
from shardkv.tools.backup.restore import finish_import_from_exports, raise_version_floor
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.world import simulate

FLOOR = version_floor_for_restore(1, 0, FLOOR_EPOCH_MS)


def with_controllers(body):
    async def whole(world):
        cluster = SimCluster(world, controllers=1, replicas=1, shards=2, service=True)
        cluster.store.start()
        await cluster.start_group(1).wait_leader()
        controller = cluster._controller().controller
        await body(cluster, controller, controller.directory.group_at(1, cluster._servers(1)))

    simulate(whole, limit_s=100.0)


def test_shards_that_an_unfinished_change_creates_get_the_floor():
    async def body(cluster, controller, group):
        cluster.group(1).crash()
        with pytest.raises(Maybe):
            await cluster.controller_client().init({1: cluster._servers(1)}, deadline_s=3)
        cluster.store.crash()
        cluster.group(1).start()
        await raise_version_floor(group, FLOOR)
        cluster.store.start()
        await finish_import_from_exports(controller, [group], 1, FLOOR, lambda: FLOOR_EPOCH_MS)
        assert (await cluster.controller_client().query()).num == min_config_num_for_change_counter(FLOOR)
        assert await cluster.client().put(b"key", b"value") > FLOOR

    with_controllers(body)


def test_renewed_controllers_get_no_empty_configuration():
    async def body(cluster, controller, group):
        with pytest.raises(Refused, match="shardkv ctrl rebuild"):
            await finish_import_from_exports(controller, [group], 1, FLOOR, lambda: FLOOR_EPOCH_MS)
        assert (await cluster.controller_client().query()).num == 0

    with_controllers(body)
