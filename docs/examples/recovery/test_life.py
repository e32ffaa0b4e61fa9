"""A controller's whole life, with a crash at each point. The workload and the audit of each restart do most of the checking.

It never reaches these points: form.*, job.*, move.upgrade.*, move.withdraw.*, reply, rewrite.*, shrink.*,
snapshot.drop.*, upgrade.*, write.*
"""

from contextlib import suppress

import pytest

from shardkv import KvError
from shardkv.testing import ClusterError, ClusterFactory


@pytest.mark.sim_cluster_sweep("server-0-*", 0)  # each controller alone, and all together
async def test_a_controllers_life(shardkv_both: ClusterFactory) -> None:
    async with shardkv_both(replicas=1, shards=1) as cluster, cluster.client() as kv:
        control = cluster.controller_client()
        async with cluster.workload(reconfigure=True):  # an election in the middle of a change
            await cluster.kill(peer := await cluster.leader(0))
            await cluster.damage(peer)  # its last write was torn
            await cluster.start(peer)
            await cluster.settle()
        await cluster.stop(peer)
        await kv.put("large", bytes(1 << 20))  # such a shard is copied while it is served
        await control.move(0, 1)
        cluster.pause("server-2-0")
        for call in (control.move(0, 2, deadline_s=1), control.cancel()):
            with suppress(KvError):  # a change that hangs, and is cancelled
                await call
        cluster.resume("server-2-0")
        await control.leave([1])
        await cluster.add_peer(0)  # a change of members, which the peer misses
        await cluster.snapshot(0)  # a compaction, after which the peer needs a snapshot
        with suppress(ClusterError):  # the sweep's own crash may come first
            async with cluster.crash_at(peer, "snapshot.flip.done"):
                await cluster.start(peer)
            await cluster.start(peer)
        await cluster.remove_peer(next(name for name in cluster.addresses(0) if name != peer))
        await cluster.kill(peer)
        await cluster.damage(peer, part="state")
        await cluster.start(peer)
        await cluster.settle()
        for name in await cluster.crash_group(0):  # what was recovered must survive the next restart too
            await cluster.start(name)
        await cluster.settle()
        assert {(await cluster.stored_config(name)).num for name in cluster.addresses(0)} == {
            (await control.query()).num
        }
        assert (await cluster.disks()).verdict().result == "fine"
