"""What people type because dictionaries, `pathlib` and other stores have it."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from datetime import timedelta
from fractions import Fraction
from functools import partial
from types import SimpleNamespace

import pytest
import trio

import shardkv
from shardkv import txn
from shardkv.errors import LockLost, NoKey, VersionMismatch
from tests.support.client_calls import run_with_sim_client


@pytest.mark.medium
def test_the_default_of_a_get_may_follow_the_key():
    async def body(cluster, kv):
        assert await kv.get("k", None) is None
        assert await kv.get("k", 7) == 7
        await kv.put("k", b"v")
        assert await kv.get("k", None) == (b"v", 1)

    run_with_sim_client(body)


@pytest.mark.medium
@pytest.mark.parametrize("locked", [False, True])
def test_a_delete_may_find_nothing(locked):
    async def body(cluster, kv):
        async with kv.lock("{a}lock", 30) as lock:
            how = {"lock": lock} if locked else {}
            for version in (None, 0, 5):
                assert await kv.delete("{a}k", version, missing_ok=True, **how) == 0
                with pytest.raises(NoKey, match=r"key: .{a}k"):
                    await kv.delete("{a}k", version, **how)
            version = await kv.put("{a}k", b"v")
            for other in (0, version + 1):
                with pytest.raises(VersionMismatch) as mismatch:
                    await kv.delete("{a}k", other, missing_ok=True, **how)
                assert mismatch.value.current == version
            assert await kv.delete("{a}k", version, missing_ok=True, **how) == version
            assert await kv.get("{a}k", None) is None

    run_with_sim_client(body)


@pytest.mark.medium
@pytest.mark.parametrize("key", ["{a}k", "{a}missing"])
def test_who_has_lost_the_lock_deletes_nothing(key):
    async def body(cluster, kv):
        await kv.put("{a}k", b"v")
        lock = kv.lock("{a}lock", 300)
        await lock.acquire()
        await cluster.client().put("{a}lock", b"of another")
        assert not lock.lost, "only the servers know it"
        with pytest.raises(LockLost):
            await kv.delete(key, lock=lock, missing_ok=True)
        assert (await kv.get("{a}k")).value == b"v"

    run_with_sim_client(body)


@pytest.mark.medium
def test_a_ttl_may_be_a_timedelta():
    async def body(cluster, kv):
        day = timedelta(days=1, seconds=30)
        await kv.put("a", b"v", ttl=day)
        await kv.get_and_put("b", b"v", ttl=day)
        await kv.txn(txn.put("c", b"v", ttl=day))
        await kv.put("d", b"v")
        await kv.expire("d", day)
        async with kv.lock("e", day):
            assert [await kv.ttl(key) for key in "abcde"] == pytest.approx([86_430] * 5, abs=5)
        for wrong in (timedelta(0), -day):
            with pytest.raises(TypeError, match="positive timedelta"):
                await kv.put("a", b"v", ttl=wrong)

    run_with_sim_client(body)


@pytest.mark.medium
def test_a_ttl_in_the_place_of_the_version_is_named():
    async def body(cluster, kv):
        with pytest.raises(NoKey, match=r"asks for version 60.*ttl"):
            await kv.put("k", b"v", 60)
        with pytest.raises(NoKey, match=r"asks for version 60$"):
            await kv.put("k", b"v", 60, ttl=5)
        await kv.put("k", b"v")
        with pytest.raises(VersionMismatch, match=r"asks for version 60.*ttl"):
            await kv.put("k", b"v", 60)
        with pytest.raises(VersionMismatch) as lost_race:
            await kv.put("k", b"v", 0)
        assert not hasattr(lost_race.value, "__notes__")
        for wrong in (0.5, timedelta(minutes=1)):
            with pytest.raises(TypeError, match="ttl"):
                await kv.put("k", b"v", wrong)

    run_with_sim_client(body)


def test_a_wrong_lock_step_or_check_is_named(tmp_path):
    step, check = txn.put("k", b"v"), txn.check("k", version=0)
    with shardkv.open_sync(tmp_path) as kv:
        for call, cause in (
            (lambda: kv.put("k", b"v", lock="job"), "kv.lock"),
            (lambda: kv.delete("k", lock=True), "kv.lock"),
            (lambda: kv.txn([step]), "one step"),
            (lambda: kv.txn(check, step), "one step"),
            (lambda: kv.txn(step, when=check), "list of checks"),
            (lambda: kv.txn(step, when=[txn.get("k")]), "list of checks"),
            (lambda: kv.txn(step, otherwise=step), "list of steps"),
        ):
            with pytest.raises(TypeError, match=cause):
                call()
        assert kv.get("k", None) is None
        with kv.lock("job", 30) as lock:
            with pytest.raises(TypeError, match=r"kv\.lock"):
                kv.put("k", b"v", lock=SimpleNamespace(held=lock.held))
            assert kv.put("k", b"v", version=0, lock=lock)


@pytest.mark.medium
@pytest.mark.parametrize("wrong", [timedelta(seconds=5), "5"])
def test_a_deadline_that_is_no_number_is_named(wrong):
    async def body(cluster, kv):
        async def locked(**deadline):
            async with kv.lock("job", 30, **deadline):
                pass

        calls = [
            partial(kv.get, "k"),
            partial(kv.put, "k", b"v"),
            partial(kv.add, "k"),
            partial(kv.get_many, ["k"]),
            partial(kv.put_many, {"k": b"v"}),
            lambda **deadline: anext(aiter(kv.scan(**deadline))),
            locked,
        ]
        for call in calls:
            with pytest.raises(TypeError, match="deadline_s must be a number of seconds"):
                await call(deadline_s=wrong)
        kv.deadline_s = wrong
        for call in calls:
            with pytest.raises(TypeError, match="deadline_s must be a number of seconds"):
                await call()
        assert await kv.get("k", None, deadline_s=Fraction(5)) is None

    run_with_sim_client(body)


@pytest.mark.medium
@pytest.mark.parametrize("down", [False, True])
def test_a_closed_watch_ends_its_loop_and_sends_nothing_more(down):
    async def body(cluster, kv):
        await kv.put("k", b"v")
        for gid in (1, 2) if down else ():
            cluster.group(gid).crash(0, 1, 2)
        watch, seen = kv.watch(prefix="k"), []

        async def follow():
            seen.extend([change.key async for change in watch])

        with trio.fail_after(6):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(follow)
                await trio.sleep(5)
                position = watch.position
                await watch.aclose()
        await trio.sleep(3)
        sent = kv.requests_sent
        await trio.sleep(30)
        assert (seen, watch.position, kv.requests_sent) == ([] if down else [b"k"], position, sent)

    run_with_sim_client(body)


@pytest.mark.medium
def test_a_cancelled_block_closes_its_watch_and_another_continues_there():
    async def body(cluster, kv):
        await kv.put("k", b"1")
        with trio.move_on_after(5):
            async with kv.watch("k") as watch:
                async for _ in watch:
                    pass
        await kv.put("k", b"2")
        assert await anext(watch, None) is None
        assert (await anext(kv.watch("k", after=watch.position))).value == b"2"

    run_with_sim_client(body)


def test_a_watch_on_asyncio_is_closed_also_after_its_client(tmp_path):
    async def main():
        async with shardkv.open(tmp_path / "notes") as kv:
            async with aclosing(kv.watch("k")) as watch:
                await anext(watch)
                waiting = asyncio.ensure_future(anext(watch, None))
                await asyncio.sleep(0.05)
            assert await asyncio.wait_for(waiting, 30) is None
            late = kv.watch("k")
        await late.aclose()
        assert await anext(late, None) is None

    asyncio.run(main())


def test_a_thread_closes_the_watch_of_another(tmp_path):
    with ThreadPoolExecutor() as threads, shardkv.open_sync(tmp_path / "notes") as kv:
        with kv.watch("k") as watch:
            next(watch)
            rest = threads.submit(list, watch)
        assert rest.result(30) == []
        watch.close()
