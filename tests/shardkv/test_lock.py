"""Locks in a simulated cluster: with paused holders, leaders that die, and clocks that jump."""

from __future__ import annotations

import pytest
import trio

from shardkv import txn
from shardkv.client import Client
from shardkv.errors import LockLost, SeveralShards, Unavailable
from shardkv.tools.sim.cluster import start_cluster
from shardkv.tools.sim.world import SimWorld, simulate


def test_one_holder_at_a_time_and_greater_tokens() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1)
        holders, tokens = 0, []

        async def work(kv: Client) -> None:
            nonlocal holders
            for _ in range(5):
                async with kv.lock("job", ttl=10) as lock:
                    holders += 1
                    assert holders == 1
                    tokens.append(lock.token)
                    await trio.sleep(world.rng("work", len(tokens)).uniform(0, 3))
                    holders -= 1

        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(work, cluster.client())
            for _ in range(4):
                await trio.sleep(3)
                leader = await cluster.group(1).wait_leader()
                cluster.group(1).crash(leader)
                await trio.sleep(1)
                cluster.group(1).start(leader)
        assert len(tokens) == 20 and tokens == sorted(set(tokens))

    simulate(body)


def test_a_lock_renews_itself_and_is_free_after_its_time_if_the_holder_dies() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1)
        first, second = cluster.client(), cluster.client()
        with trio.CancelScope() as scope:
            async with first.lock("job", ttl=5):
                await trio.sleep(60)
                with pytest.raises(Unavailable):
                    await second.lock("job", ttl=5, deadline_s=1).acquire()
                scope.cancel()
        began = trio.current_time()
        lock = first.lock("job", ttl=5)
        await lock.acquire()
        lock._renewal.cancel()  # as if the process was gone
        async with second.lock("job", ttl=5) as taken:
            assert 4.9 < trio.current_time() - began < 5.5
            assert taken.token > lock.token

    simulate(body)


def test_a_holder_that_is_cut_off_knows_it_before_anybody_else_gets_the_lock() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1)
        host = cluster._client_host()
        lost_at = float("inf")

        async def cut_off() -> None:
            nonlocal lost_at
            with pytest.raises(LockLost):
                async with cluster.client(host).lock("job", ttl=6):
                    world.net.isolate(host.name)
                    await trio.sleep(60)
            lost_at = trio.current_time()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(cut_off)
            await trio.sleep(2)
            async with cluster.client().lock("job", ttl=6):
                assert lost_at <= trio.current_time()

    simulate(body)


def test_the_store_refuses_an_earlier_holder() -> None:
    """The process was paused, so it does not know yet that it has lost the lock."""

    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1)
        first, second = cluster.client(), cluster.client()
        old = first.lock("job{x}", ttl=5)
        await old.acquire()
        old._renewal.cancel()
        await first.put("result{x}", b"first", lock=old)
        as_it_was = old.held
        async with second.lock("job{x}", ttl=5) as new:
            with pytest.raises(LockLost):
                await first.put("result{x}", b"late", lock=old)
            assert not await first.txn(txn.put("result{x}", b"late"), when=[as_it_was])
            assert await second.put("result{x}", b"second", 1, lock=new) == 2
            with pytest.raises(SeveralShards):
                await second.put("elsewhere", b"v", lock=new)
        with pytest.raises(LockLost):
            await second.put("result{x}", b"after the block", lock=new)

    simulate(body)


def test_a_lock_that_was_asked_for_in_vain_is_not_taken_later() -> None:
    """The caller gives up while its request is on its way: at the deadline, or because it is cancelled."""

    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1)
        kv, other = cluster.client(), cluster.client()
        for number in range(10):
            with pytest.raises(Unavailable):
                await kv.lock(f"lock{number}", ttl=3600, deadline_s=0.001 * number).acquire()
            with trio.move_on_after(0.001 * number):
                async with kv.lock(f"block{number}", ttl=3600):
                    await trio.sleep_forever()
        for number in range(10):
            for name in ("lock", "block"):
                await other.lock(f"{name}{number}", ttl=5, deadline_s=5).acquire()

    simulate(body)


def test_a_lock_object_can_be_used_again() -> None:
    """It once took what was left of its own old hold for a new one."""

    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1)
        lock, other = cluster.client().lock("job", ttl=5), cluster.client().lock("job", ttl=5)
        await lock.acquire()
        first = lock.token
        lock._renewal.cancel()
        await trio.sleep(4.2)
        assert lock.lost
        await lock.acquire()
        assert lock.token > first
        with pytest.raises(Unavailable):
            other._deadline_s = 3
            await other.acquire()
        assert not lock.lost
        await lock.release()

    simulate(body)
