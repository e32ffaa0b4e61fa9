"""Locks in a simulated cluster: with paused holders, leaders that die, and clocks that jump."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio
import trio.testing

import shardkv
from shardkv import txn
from shardkv.client import lock as locks
from shardkv.client.api import Client
from shardkv.errors import LockHeld, LockLost, SeveralShards, Unavailable
from shardkv.tools.testkit.sim_cluster.cluster import start_cluster
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_lock_renews_itself_and_is_free_after_its_time_if_the_holder_dies() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1)
        host = cluster._client_host()
        first, second = cluster.client(host), cluster.client()
        with trio.CancelScope() as scope:
            async with first.lock("job", ttl=5):
                await trio.sleep(60)
                with pytest.raises(LockHeld):
                    await second.lock("job", ttl=5, deadline_s=1).acquire()
                scope.cancel()
        began = trio.current_time()
        lock = first.lock("job", ttl=5)
        await lock.acquire()
        token = lock.token
        world.net.isolate(host.name)
        async with second.lock("job", ttl=5) as taken:
            assert 4.9 < trio.current_time() - began < 5.5
            assert taken.token > token

    simulate(body)


@pytest.mark.medium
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
        await first.put("result{x}", b"first", lock=old)
        as_it_was = old.held
        await second.delete("job{x}")  # as if it had expired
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


@pytest.mark.medium
def test_a_lock_that_was_asked_for_in_vain_is_not_taken_later() -> None:
    """The caller gives up while its request is on its way: at the deadline, or because it is cancelled."""

    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1)
        kv, other = cluster.client(), cluster.client()
        for number in range(10):
            with pytest.raises(Unavailable):
                await kv.lock(f"lock{number}", ttl=3600, deadline_s=0.0001 + 0.0009 * number).acquire()
            with trio.move_on_after(0.001 * number):
                async with kv.lock(f"block{number}", ttl=3600):
                    await trio.sleep_forever()
        for number in range(10):
            for name in ("lock", "block"):
                await other.lock(f"{name}{number}", ttl=5, deadline_s=5).acquire()

    simulate(body)


@pytest.mark.medium
def test_a_lock_object_can_be_used_again() -> None:
    """It must not take what is left of its own old hold for a new one."""

    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1)
        host = cluster._client_host()
        lock, other = cluster.client(host).lock("job", ttl=5), cluster.client().lock("job", ttl=5, deadline_s=3)
        await lock.acquire()
        first = lock.token
        world.net.isolate(host.name)
        await trio.sleep(4.2)
        assert lock.lost
        world.net.heal()
        await lock.acquire()
        assert lock.token > first
        with pytest.raises(LockHeld):
            await other.acquire()
        assert not lock.lost
        await lock.release()

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("away_s", [3, 4.5, 12])
def test_a_lock_is_held_on_entry_however_late_the_answer_came(away_s: float) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=1)
        holders = 0

        async def work(kv: Client) -> None:
            nonlocal holders
            async with kv.lock("job", ttl=5) as lock:
                holders += 1
                assert holders == 1 and not lock.lost
                await trio.sleep(3)
                holders -= 1

        cluster.group(1).pause(0)
        async with trio.open_nursery() as nursery:
            for deadline_s in (None, 1.0, 10.0):
                nursery.start_soon(work, cluster.client(deadline_s=deadline_s))
            await trio.sleep(away_s)
            cluster.group(1).resume(0)

    simulate(body)


@pytest.mark.medium
def test_a_deadline_tells_a_holder_from_silence_and_0_tries_once() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=1)
        kv, other = cluster.client(), cluster.client(deadline_s=2)
        once = kv.lock("job", ttl=600, deadline_s=0)
        async with once:
            began = trio.current_time()
            for lock in (once, other.lock("job", ttl=5, deadline_s=0)):
                with pytest.raises(LockHeld):
                    await lock.acquire()
            assert trio.current_time() - began < 0.1 and not once.lost
            async with trio.open_nursery() as nursery:

                async def fall_silent() -> None:
                    await trio.sleep(1)
                    cluster.group(1).pause(0)

                nursery.start_soon(fall_silent)
                for deadline_s in (10, 1, 0):
                    with pytest.raises(Unavailable) as caught:
                        await other.lock("job", ttl=5, deadline_s=deadline_s).acquire()
                    assert not isinstance(caught.value, LockHeld)
            cluster.group(1).resume(0)

    simulate(body)


@pytest.mark.medium
def test_tasks_that_share_a_lock_object_exclude_each_other_also_when_it_is_lost() -> None:
    async def body(world: SimWorld) -> None:
        kv = (await start_cluster(world, ctrl_peers=1, groups=1, replicas=1)).client()
        lock, inside, outcomes = kv.lock("job", ttl=3), 0, []

        async def work() -> None:
            nonlocal inside
            try:
                async with lock:
                    inside += 1
                    token = lock.token
                    if not outcomes:
                        await kv.delete("job")
                    with trio.CancelScope(shield=True):
                        await trio.sleep(5)
                    assert inside == 1 and lock.token in (token, 0)
                    inside -= 1
                outcomes.append("held")
            except LockLost:
                outcomes.append("lost")

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(work)
        assert outcomes == ["lost", "held", "held"]

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("deadline_s", [0, 5])
def test_tasks_that_share_a_lock_object_tell_a_holder_from_silence(deadline_s: float) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=1)
        kv = cluster.client(deadline_s=3)
        lock = kv.lock("job", ttl=30, deadline_s=deadline_s)

        async def outcomes() -> list[str]:
            found = []

            async def work(after_s: float) -> None:
                await trio.sleep(after_s)
                try:
                    async with lock:
                        await trio.sleep(7)
                    found.append("in")
                except Unavailable as error:
                    found.append(type(error).__name__)

            async with trio.open_nursery() as nursery:
                for after_s in (0, 0, 0, 1):
                    nursery.start_soon(work, after_s)
            return found

        assert await outcomes() == ["LockHeld"] * 3 + ["in"]
        async with kv.lock("job", ttl=30):
            assert await outcomes() == ["LockHeld"] * 4
        cluster.group(1).pause(0)
        assert await outcomes() == ["Unavailable"] * 4
        cluster.group(1).resume(0)

    simulate(body)


def test_threads_that_share_a_lock_object_exclude_each_other(tmp_path: Path) -> None:
    with shardkv.open_sync(tmp_path) as kv, ThreadPoolExecutor(3) as pool:
        lock = kv.lock("job", ttl=60)

        def count(_: int) -> None:
            with lock:
                row = kv.get("n", default=None)
                kv.put("n", b"%d" % (1 + int(row.value if row else 0)), lock=lock)

        list(pool.map(count, range(9)))
        assert kv.get("n").value == b"9"

        async def in_another_loop() -> None:
            with lock:
                assert not lock.lost

        clock = trio.testing.MockClock()
        clock.jump(1e9)
        trio.run(in_another_loop, clock=clock)


def test_a_suspend_counts_and_ends_the_block(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    machine_s = locks.boot_clock

    async def work() -> None:
        async with shardkv.open(tmp_path) as kv:
            with pytest.raises(LockLost), trio.fail_after(20):
                async with kv.lock("job", ttl=600) as lock:
                    monkeypatch.setattr(locks, "boot_clock", lambda: machine_s() + 600)
                    assert lock.lost
                    await trio.sleep_forever()

    trio.run(work)


def test_asyncio_enters_only_with_the_lock_and_leaves_none_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(time, "CLOCK_BOOTTIME", raising=False)
    machine_s, keep, got = locks.boot_clock, locks._Hold._renew_until_lost, threading.Semaphore(0)
    monkeypatch.setattr(locks._Hold, "_renew_until_lost", lambda hold: got.release() or keep(hold))

    async def work() -> None:
        async with shardkv.open(tmp_path) as kv:
            lock = kv.lock("job", ttl=600)

            async def begun() -> asyncio.Task[locks.Lock]:
                """A task that has got the lock, but has not run since."""
                task = asyncio.ensure_future(lock.__aenter__())
                await asyncio.sleep(0)
                assert got.acquire(timeout=20)
                return task

            (await begun()).cancel()
            async with kv.lock("job", ttl=600, deadline_s=20):
                assert got.acquire(timeout=20)
            entering = await begun()
            monkeypatch.setattr(locks, "boot_clock", lambda: machine_s() + 600)
            assert not (await entering).lost
            await lock.__aexit__(None, None, None)

    asyncio.run(work())


async def test_a_failed_release_is_logged_unless_the_lock_was_refused_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def denied(*args: object, **options: object) -> None:
        raise shardkv.Refused("the token was removed")

    async with shardkv.open(tmp_path / "store") as kv:
        async with kv.lock("held", ttl=60):
            monkeypatch.setattr(Client, "txn", denied)
        with pytest.raises(shardkv.Refused):
            await kv.lock("refused", ttl=60).acquire()
    (record,) = caplog.records
    assert "the release of the lock b'held' has failed" in record.message and "the token was removed" in caplog.text
