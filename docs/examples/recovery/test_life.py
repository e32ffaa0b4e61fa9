"""A controller's whole life, with a crash at each point. The churn's workload and the audit do most of the checking.

It never reaches these points: form.*, job.*, move.upgrade.*, move.withdraw.*, reply, rewrite.*, shrink.*,
snapshot.drop.*, upgrade.*, write.*
"""

import pytest

from shardkv.testing import ClusterFactory


@pytest.mark.sim_cluster_sweep("server-0-*", 0)  # each controller alone, and all together
async def test_a_controllers_life(shardkv_both: ClusterFactory) -> None:
    async with shardkv_both(replicas=1, shards=1) as cluster, cluster.client() as kv:
        await cluster.churn(0)
        await kv.put("large", bytes(1 << 20))  # such a shard is copied while it is served
        control = cluster.controller_client()
        await control.leave((await control.query()).shards)
        await cluster.settle()
        assert (await cluster.disks()).verdict().result == "fine"
