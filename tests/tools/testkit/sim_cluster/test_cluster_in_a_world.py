"""A simulated cluster among the hosts of a `World`: somebody's own service uses it with the ordinary client."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

import shardkv
from shardkv.testing import SimpleMachine, World, check_peers, inject_faults, settle, start_cluster, start_group

pytestmark = pytest.mark.virtual

SMALL = {"ctrl_peers": 1, "groups": 1}


async def shop(cluster):
    """Stores each order that it gets, and then answers."""

    async def answer(stream):
        with suppress(trio.BrokenResourceError, shardkv.Maybe, shardkv.Unavailable):
            if order := await stream.receive_some(1):
                await kv.put(b"order/" + order, b"paid")
                await stream.send_all(b"+")

    async with shardkv.connect(cluster.controllers, token=cluster.token) as kv:
        await trio.serve_tcp(answer, 80)


async def order(number):
    while True:
        with trio.move_on_after(1):
            with suppress(OSError, trio.BrokenResourceError):
                async with await trio.open_tcp_stream("shop", 80) as stream:
                    await stream.send_all(bytes([number]))
                    if await stream.receive_some():
                        return
            await trio.sleep_forever()


async def orders_while(world, cluster, *faults):
    world.host("shop", shop, cluster)
    count = 0
    async with trio.open_nursery() as nursery:
        for fault in faults:
            nursery.start_soon(fault)
        while nursery.child_tasks:
            await order(count := count + 1)
            await trio.sleep(0.3)
    await settle(cluster)
    check_peers(cluster)
    assert [row.key[-1] async for row in cluster.client().scan(prefix="order/")] == list(range(1, count + 1))


@pytest.mark.slow
async def test_faults_of_the_world_strike_the_service_and_the_peers(world):
    cluster = await start_cluster(world, **SMALL)
    await orders_while(world, cluster, lambda: inject_faults(world, 5, every_s=0.1, lasts_s=0.2))
    assert {fault.host.partition("-")[0] for fault in world.faults} == {"shop", "server"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 5))
def test_faults_of_the_world_and_of_the_cluster_at_once(seed):
    async def main():
        cluster = await start_cluster(world)
        await orders_while(world, cluster, lambda: inject_faults(world, 15), lambda: inject_faults(cluster, 15))
        assert world.net.conditions == before

    world = World(seed)
    before = world.net.conditions
    world.run(main)


@pytest.mark.medium
async def test_a_peer_and_its_host_share_their_fate(world):
    group = (await start_cluster(world, **SMALL)).group(1)
    host = world.net.hosts[group.names[0]]
    for end in (host.crash, host.kill, lambda: group.crash(0)):
        for start in (host.start, group.start):
            end()
            assert 0 not in group.peers and not host._running
            start()
            assert 0 in group.peers and host._running
    for pause, resume in ((host.pause, group.resume), (lambda: group.pause(0), host.resume)):
        pause()
        assert host.paused and group.peers[0].host.paused
        resume()
        assert not host.paused and not group.peers[0].host.paused
    host.set_clock(ahead_s=3600)
    assert group.peers[0].node.wall_ms() - group.peers[1].node.wall_ms() == pytest.approx(3_600_000, abs=1)
    await settle(group)


@pytest.mark.medium
async def test_cuts_of_the_world_hold_for_peers_and_clients(world):
    cluster = await start_cluster(world, **SMALL)
    group, kv = cluster.group(1), cluster.client(deadline_s=1)
    await kv.put("a", b"1")
    leader = await group.wait_leader()
    world.net.isolate(group.names[leader])
    await trio.sleep(2)
    assert await group.wait_leader() != leader
    world.net.isolate("test")
    with pytest.raises(shardkv.Unavailable):
        await kv.get("a")
    await settle(cluster)
    assert (await kv.get("a", deadline_s=20)).value == b"1"
    with pytest.raises(ValueError, match="has a cluster already"):
        await start_cluster(world)
    with pytest.raises(ValueError, match="there is no fault 'crahs'"):
        await inject_faults(cluster, 1, kinds=["crahs"])


@pytest.mark.medium
async def test_the_worlds_faults_of_disks_go_to_hosts_that_have_files(world):
    await start_cluster(world, **SMALL)
    with pytest.raises(ValueError, match="does not reach the disks of peers"):
        await world.inject_faults(1, kinds=["disk-full"])
    world.host("shop")
    await world.inject_faults(1, kinds=["disk-full"], every_s=0.02, lasts_s=0.02)
    assert {fault.host for fault in world.faults} == {"shop"}


class Echo(SimpleMachine):
    def apply(self, txn, command, at, tick):
        return command


async def test_a_group_with_a_machine_of_ones_own(world):
    assert await start_group(world, Echo).client().call(b"hello") == b"hello"


def test_peers_start_only_in_a_world_that_runs():
    with pytest.raises(RuntimeError, match="does not run"):
        start_group(World(), Echo)


@pytest.mark.slow
def test_a_seed_repeats():
    def trace(seed):
        async def main():
            cluster = await start_cluster(world, **SMALL)
            await orders_while(world, cluster, lambda: inject_faults(world, 1, every_s=0.1, lasts_s=0.2))

        world = World(seed)
        world.run(main)
        return world._trace.hexdigest()

    assert trace(1) == trace(1) != trace(2)


@pytest.mark.medium
def test_a_hang_counts_the_tasks_of_the_peers():
    async def main():
        world.host("shop", shop, await start_cluster(world, **SMALL))
        await trio.Event().wait()

    world = World(limit_s=2)
    with pytest.raises(AssertionError) as caught:
        world.run(main)
    lines = str(caught.value).splitlines()
    assert [line.split()[0] for line in lines[2:-1]] == ["test:", "shop:", "shop:"], caught.value
    assert lines[-1].startswith("  tasks of shardkv itself: ")
