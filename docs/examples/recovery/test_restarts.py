"""Restart the controllers while shards move. The workload and the audit of each restart do all the checking."""

from shardkv.testing import ClusterFactory


async def test_the_controllers_recover(shardkv_both: ClusterFactory) -> None:
    async with shardkv_both(replicas=1, shards=2) as cluster:
        for _ in range(2):
            async with cluster.workload(reconfigure=True, limit_s=15):  # it begins in the middle of a change
                for peer in await cluster.crash_group(0):
                    await cluster.start(peer)
                await cluster.settle(limit_s=15)
