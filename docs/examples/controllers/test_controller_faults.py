"""Six classic faults of a Raft cluster. Each runs on real peers and in a simulation. They need pytest and pytest-trio."""

import pytest
import trio

from shardkv import Maybe, Unavailable
from shardkv.testing import Cluster, ClusterFactory


async def is_in_log(cluster: Cluster, peer: str, value: bytes) -> bool:
    """Whether the log on a peer's disk has a put of this value."""
    return any(one.value == value for entry in (await cluster.disk(peer)).entries() for one in entry.operations)


async def test_the_entry_of_a_cut_off_leader_is_overwritten(shardkv_both: ClusterFactory) -> None:
    async with shardkv_both(ctrl_peers=1, groups=1, shards=2) as cluster, cluster.client(deadline_s=60) as kv:
        for _ in range(10):  # on a busy machine the leader may step down before the put arrives
            cluster.heal()
            async with cluster.client(peer=(old := await cluster.leader(1)), deadline_s=1) as direct:
                with pytest.raises((Maybe, Unavailable)):
                    await direct.put("key", b"old")  # this also opens the client's session, which needs a majority
                    cluster.isolate(old)
                    await direct.put("key", b"never committed")
            if await is_in_log(cluster, old, b"never committed"):
                break
        assert await is_in_log(cluster, old, b"never committed")
        await kv.put("other key", b"new")  # through the new leader
        cluster.heal()
        await cluster.settle()
        assert not await is_in_log(cluster, old, b"never committed")
        assert (await kv.get("key")).value == b"old"


async def test_a_resumed_leader_gives_no_stale_configuration(shardkv_both: ClusterFactory) -> None:
    async with shardkv_both(replicas=1, shards=2) as cluster, cluster.workload():
        old = await cluster.leader(0)
        cluster.pause(old)
        cluster.isolate(old)  # so that nobody can tell it of its successor
        await cluster.leader(0)
        number = await cluster.controller_client().leave([2])
        cluster.resume(old)
        with pytest.raises(Unavailable):
            await cluster.controller_client(peer=old).query(deadline_s=1)
        cluster.heal()
        await cluster.settle()
        assert (await cluster.stored_config(old)).num == number


async def test_a_vote_survives_a_crash(shardkv_both: ClusterFactory) -> None:
    async with shardkv_both(groups=1, replicas=1, shards=2) as cluster:
        await cluster.kill(old := await cluster.leader(0))
        new = await cluster.leader(0)  # it needed the vote of the third controller
        await cluster.crash_group(0)
        (voter,) = cluster.addresses(0).keys() - {old, new}
        before = await cluster.disk(voter)
        assert (before.term, before.vote) == ((await cluster.disk(new)).term, new)
        await cluster.start(voter)  # alone, it cannot begin a new term
        await cluster.stop(voter)
        after = await cluster.disk(voter)
        assert (after.term, after.vote) == (before.term, new)


async def test_all_controllers_lose_power_in_a_join(shardkv_both: ClusterFactory) -> None:
    async with shardkv_both(replicas=1, shards=4, join=False) as cluster, cluster.workload():
        control = cluster.controller_client()
        async with trio.open_nursery() as nursery:
            # Hold up the join in its middle: the new group dies before it acknowledges its first step.
            async with cluster.crash_at("server-2-0", "reply"):
                nursery.start_soon(control.join, {2: list(cluster.addresses(2).values())})
            controllers = await cluster.crash_group(0)
            disks = [(await cluster.disk(peer)).state() for peer in controllers]
            assert any(disk.next_configuration is not None for disk in disks)
            for peer in ("server-2-0", *controllers):
                await cluster.start(peer)
        await cluster.settle()
        for peer in controllers:
            assert sorted((await cluster.stored_config(peer)).groups) == [1, 2]


async def test_the_disk_of_the_leader_fails(shardkv_both: ClusterFactory) -> None:
    async with shardkv_both(replicas=1, shards=4) as cluster, cluster.workload():
        control, old = cluster.controller_client(), await cluster.leader(0)
        await cluster.disk_error(old)
        await control.leave([2])  # the leader exits when it cannot store this, and another one finishes it
        assert await cluster.leader(0) != old
        await cluster.heal_disk(old)
        assert sorted((await cluster.stored_config(old)).groups) == [1, 2]
        await cluster.start(old)
        await cluster.settle()
        assert await cluster.stored_config(old) == await control.query()


async def test_a_controller_is_exchanged_during_a_crash(shardkv_both: ClusterFactory) -> None:
    async with shardkv_both(replicas=1, shards=4) as cluster, cluster.workload():
        await cluster.kill(crashed := await cluster.leader(0))
        retired = min(cluster.addresses(0).keys() - {crashed})
        new = await cluster.add_peer(0)
        await cluster.remove_peer(retired)
        number = await cluster.controller_client().leave([2])  # the majority now needs the new controller
        await cluster.start(crashed)  # its disk still has the old members
        await cluster.settle()
        assert new in cluster.addresses(0) and retired not in cluster.addresses(0)
        for peer in cluster.addresses(0):
            assert (await cluster.stored_config(peer)).num == number
