"""Damage in state/, and the faults of peers that are no longer members, or not yet."""

import pytest
import trio

from shardkv.testing import ClusterError, start_cluster

SMALL = {"groups": 1, "replicas": 1, "shards": 1}


async def test_a_damaged_state_is_seen_on_the_disk_and_replaced(shardkv_both):
    async with shardkv_both(**SMALL) as cluster:
        for peer, table in (("server-0-1", "rows"), ("server-1-0", "meta")):
            await cluster.kill(peer)
            await cluster.damage(peer, part="state")
            with pytest.raises(ClusterError, match="damaged already"):
                await cluster.damage(peer, part="state")
            findings = (await cluster.disks()).verdict().findings
            assert any(one.place.endswith(peer) and table in one.text for one in findings), findings
            await cluster.start(peer)
            await cluster.settle()
        assert await cluster.stored_config("server-0-1") == await cluster.controller_client().query()
        with pytest.raises(ClusterError, match='"log" or "state"'):
            await cluster.damage(peer, part="past")


async def test_a_new_peer_crashes_and_a_removed_one_comes_back(shardkv_both):
    async with shardkv_both(**SMALL) as cluster:
        with pytest.raises(ClusterError, match="there is no peer 'server-0-4'"):
            async with cluster.crash_at("server-0-4", "save.done"):
                pass
        with pytest.raises(ClusterError, match="no such peer until `add_peer`"):
            async with cluster.crash_at("server-0-3", "save.done", limit_s=0):
                pass
        async with cluster.crash_at("server-0-3", "save.done"):
            assert await cluster.add_peer(0) == "server-0-3"
        await cluster.start("server-0-3")
        await cluster.settle()
        await cluster.kill(old := "server-0-0")
        await cluster.remove_peer(old)
        await cluster.start(old)
        with trio.fail_after(60):
            while old not in cluster._down():
                await trio.sleep(0.1)
        assert "killed" not in cluster._down()[old]
        await cluster.settle()
        assert list(cluster.addresses(0)) == ["server-0-1", "server-0-2", "server-0-3"]
    assert not cluster._faults.remarks


@pytest.mark.medium
def test_a_removed_node_does_not_disturb_its_group_and_needs_its_disk(shardkv_sim):
    async def body(world):
        cluster = await start_cluster(world, ctrl_peers=5, **SMALL)
        for peer in ("server-0-0", "server-0-1"):
            await cluster.kill(peer)
        await cluster.wipe("server-0-1")
        for peer in ("server-0-0", "server-0-1"):
            await cluster.remove_peer(peer)
        term = cluster.group(0).peers[2].node.status().term
        await cluster.start("server-0-0")
        await trio.sleep(10)
        assert cluster.group(0).peers[2].node.status().term == term
        for peer, why in (("server-0-0", "runs already"), ("server-0-1", "its disk is missing")):
            with pytest.raises(ClusterError, match=why):
                await cluster.start(peer)

    shardkv_sim(body)
