"""A controller's whole life, with a crash at each point. The churn's workload and the audit do most of the checking.

It never reaches these points, each of which needs something else:

    form.*                      a group whose peers create their own disks, as with `shardkv serve --new`
    upgrade.*, move.upgrade.*   a cluster at an older level
    reply                       a client's write of a key, which goes to a shard group
    rewrite.*                   damage to the log of a running peer
    shrink.*, snapshot.drop.*   a disk that is nearly full
    write.*                     a kvsrv in place of the controllers' Raft group
    job.*                       a write that has no name of its own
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
