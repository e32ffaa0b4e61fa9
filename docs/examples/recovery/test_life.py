"""A controller's whole life, with a crash at each point. The workload and the audit of each restart do most of the checking.

It never reaches these points: form.*, job.*, move.upgrade.*, move.withdraw.*, reply, rewrite.*, shrink.*,
snapshot.drop.*, upgrade.*, write.*
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from shardkv import KvError
from shardkv.testing import Cluster, ClusterError, ClusterFactory


@asynccontextmanager
async def restart_at(cluster: Cluster, peer: str, point: str, occurrence: int = 1) -> AsyncIterator[None]:
    """Crash a peer at a point in every run, because the sweep's sample seldom hits one particular moment."""
    try:
        async with cluster.crash_at(peer, point, occurrence=occurrence, limit_s=5):
            yield
        await cluster.start(peer)
    except ClusterError as error:  # an election or the sweep's own crash may come first
        if "it still runs" not in str(error) and "runs already" not in str(error):
            raise


@pytest.mark.sim_cluster_sweep("server-0-*", 0)  # each controller alone, and all together
async def test_a_controllers_life(shardkv_both: ClusterFactory) -> None:
    async with shardkv_both(replicas=1, shards=1) as cluster, cluster.client() as kv:
        control = cluster.controller_client()
        async with cluster.workload(reconfigure=True):  # an election in the middle of a change
            await cluster.kill(peer := await cluster.leader(0))
            await cluster.damage(peer)  # its last write was torn
            await cluster.start(peer)
            async with restart_at(cluster, peer, "flush.done"):  # it goes on working during a slow write
                for name in cluster.addresses(0):
                    await cluster.slow_disk(name, 0.3 if name == peer else 0.1)
            for name in cluster.addresses(0):
                await cluster.heal_disk(name)
        await cluster.settle()
        assert (await cluster.disks()).verdict().result == "fine"  # now, before a wrong state is replaced
        num = await control.move(0, 1)
        for write in range(1, 7):  # a change happens once, after whichever write its leader dies
            await trio.sleep(0.1)  # for the cleanup, whose write would count too
            async with restart_at(cluster, await cluster.leader(0), "save.done", write):
                assert await control.move(0, 1 + write % 2) == num + write
        await kv.put("large", bytes(1 << 20))  # such a shard is copied while it is served
        cluster.pause("server-2-0")
        while (await control.routing()).next is None:  # a change that hangs, and is cancelled
            with suppress(KvError):
                await control.move(0, 2, request=b"a hanging change", deadline_s=1)
        async with restart_at(cluster, await cluster.leader(0), "config.record.begin"):
            cancelled = await control.cancel()
        cluster.resume("server-2-0")
        await control.move(0, 1)  # waits for the end of that change
        async with restart_at(cluster, await cluster.leader(0), "config.current.done"):
            num = await control.leave([1])
        await cluster.stop(peer)
        await cluster.add_peer(0)  # a change of members, which the peer misses
        await cluster.snapshot(0)  # a compaction, after which the peer needs a snapshot
        async with restart_at(cluster, peer, "snapshot.flip.done"):
            await cluster.start(peer)
        await cluster.settle(0)
        async with restart_at(cluster, peer, "save.done"):  # it has the new members, but not their commit
            await cluster.remove_peer(next(name for name in cluster.addresses(0) if name != peer))
        await cluster.kill(peer)
        await cluster.damage(peer, part="state")
        await cluster.start(peer)
        await cluster.settle()
        names = await cluster.crash_group(0)  # what was recovered must survive the next restart too
        async with restart_at(cluster, peer, "save.done"):  # in the middle of the election
            for name in names:
                await cluster.start(name)
        await cluster.settle()
        assert {(await cluster.stored_config(name)).num for name in names} == {num}
        assert (await control.query(cancelled)).shards == (1,), "a cancelled change has moved the shard"
        assert not (await cluster.disk("server-1-0")).state().values, "the old group has kept its copy"
        assert (await cluster.disks()).verdict().result == "fine"
