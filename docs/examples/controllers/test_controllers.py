"""Crash tests of a cluster. Each runs on real peers and in a simulation. They need pytest and pytest-trio."""

from collections.abc import AsyncIterator

import pytest
import trio

from shardkv.testing import Cluster, ClusterError, ClusterFactory


async def test_a_controller_catches_up(shardkv_both: ClusterFactory) -> None:
    # Start three controllers, and two groups of one peer that share the keys.
    async with shardkv_both(replicas=1) as cluster:
        control = cluster.controller_client()
        # Kill the leader of the controllers, which are group 0.
        peer = await cluster.leader(0)
        await cluster.kill(peer)
        # The other two elect a leader, and move all shards away from group 2.
        await control.leave([2])
        # The dead peer's disk still has the old configuration.
        assert sorted((await cluster.stored_config(peer)).groups) == [1, 2]
        # Restart the peer, and wait until all peers have stored all changes.
        await cluster.start(peer)
        await cluster.settle()
        # Now its disk has the new configuration.
        assert await cluster.stored_config(peer) == await control.query()


@pytest.mark.parametrize("controllers", [3, 5])
async def test_5d(shardkv_both: ClusterFactory, controllers: int) -> None:
    async with shardkv_both(ctrl_peers=controllers, replicas=1, join=False) as cluster, cluster.client() as kv:
        control, peer = cluster.controller_client(), await cluster.leader(0)
        await kv.put("key", b"value")
        await cluster.kill(peer)
        await control.join({2: list(cluster.addresses(2).values())})
        await control.leave([1])
        assert (await kv.get("key")).value == b"value"
        assert list((await cluster.stored_config(peer)).groups) == [1]
        await cluster.start(peer)
        await cluster.settle()
        assert await cluster.stored_config(peer) == await control.query()
        assert (await cluster.disks()).verdict().result == "fine"


@pytest.fixture
async def cluster(shardkv_both: ClusterFactory) -> AsyncIterator[Cluster]:
    """Three controllers, and two groups of one peer."""
    async with shardkv_both(replicas=1, shards=4) as started:
        yield started


async def stored_groups(cluster: Cluster, peer: str) -> list[int]:
    """The groups in the configuration on one controller's disk."""
    await cluster.settle()
    return sorted((await cluster.stored_config(peer)).groups)


async def test_all_controllers_crash(cluster: Cluster) -> None:
    control = cluster.controller_client()
    await control.leave([2])
    before = await control.query()
    for peer in cluster.addresses(0):
        await cluster.kill(peer)
    for peer in cluster.addresses(0):
        await cluster.start(peer)
    await cluster.settle()
    assert await control.query() == before


async def test_torn_log(cluster: Cluster) -> None:
    await cluster.controller_client().leave([2])
    await cluster.kill(peer := await cluster.leader(0))
    await cluster.damage(peer)
    verdict = (await cluster.disks()).verdict()
    assert (verdict.result, verdict.suspects) == ("faulty", (peer,))
    await cluster.start(peer)
    assert await stored_groups(cluster, peer) == [1]


async def test_crash_while_a_snapshot_is_installed(cluster: Cluster) -> None:
    await cluster.kill(peer := "server-0-2")
    await cluster.controller_client().leave([2])
    await cluster.snapshot(0)  # the others drop the entries that it has missed
    async with cluster.crash_at(peer, "snapshot.flip.done"):
        await cluster.start(peer)
    await cluster.start(peer)
    assert await stored_groups(cluster, peer) == [1]


async def test_partitioned_leader(cluster: Cluster) -> None:
    old = await cluster.leader(0)
    cluster.partition([old], cluster.addresses(0).keys() - {old})
    assert await cluster.leader(0) != old
    await cluster.controller_client().leave([2])
    assert await stored_groups(cluster, old) == [1, 2]
    cluster.heal()
    assert await stored_groups(cluster, old) == [1]


async def test_power_cut(cluster: Cluster) -> None:
    async with cluster.client() as kv:
        await kv.put("key", b"value")
        for peer in cluster.addresses():
            await cluster.power_cut(peer)
        for peer in cluster.addresses():
            await cluster.start(peer)
        await cluster.settle()
        assert (await kv.get("key")).value == b"value"


async def test_wiped_disk(cluster: Cluster) -> None:
    await cluster.kill(peer := "server-0-1")
    await cluster.wipe(peer)
    assert list((await cluster.disks()).unreadable) == [peer]
    with pytest.raises(ClusterError, match="missing or empty"):
        await cluster.start(peer)  # it has forgotten its votes
    await cluster.replace(peer)
    assert await stored_groups(cluster, peer) == [1, 2]


async def test_log_tool(cluster: Cluster) -> None:
    async with cluster.client() as kv:
        await kv.put("key", b"value")
    await cluster.settle()
    disks = await cluster.disks()
    entries = [entry for peer in disks.peers.values() if peer.gid for entry in peer.entries() if entry.committed]
    assert {one.value for entry in entries for one in entry.operations if one.command == "put"} == {b"value"}


async def test_lost_reply(shardkv_both: ClusterFactory) -> None:
    async with shardkv_both(ctrl_peers=1, groups=1, replicas=1) as cluster, cluster.client(deadline_s=60) as kv:
        assert await kv.add("count", 1) == 1
        async with trio.open_nursery() as nursery:
            async with cluster.crash_at("server-1-0", "reply"):
                nursery.start_soon(kv.add, "count", 1)  # it is applied, and the client has to ask again
            await cluster.start("server-1-0")
        assert await kv.add("count", 1) == 3
