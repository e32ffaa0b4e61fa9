"""How a lock's block ends when it is cancelled, fails, or has lost its lock."""

import asyncio
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from random import Random

import pytest
import trio

import shardkv
from shardkv import LockLost
from shardkv.client import lock as locks
from shardkv.client.api import Client
from tests.shardkv.client.callers import Faulty
from tests.shardkv.served import LIMIT_S
from tests.support.campaigns import seed_ranges
from tests.support.client_calls import run_with_sim_client


class OwnError(Exception):
    pass


class OnTrio:
    run, sleep = staticmethod(trio.run), staticmethod(trio.sleep)
    in_thread = staticmethod(trio.to_thread.run_sync)

    @staticmethod
    @asynccontextmanager
    async def timeout():
        """Yield a function that makes the timeout pass, at once or after some seconds."""
        with trio.CancelScope() as scope:
            yield lambda after_s=0: setattr(scope, "deadline", trio.current_time() + after_s)


class OnAsyncio:
    run, sleep = staticmethod(lambda main: asyncio.run(main())), staticmethod(asyncio.sleep)
    in_thread = staticmethod(asyncio.to_thread)

    @staticmethod
    @asynccontextmanager
    async def timeout():
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                yield lambda after_s=0: timeout.reschedule(asyncio.get_running_loop().time() + after_s)


both_loops = pytest.mark.parametrize("loop", [OnTrio, OnAsyncio])


@pytest.fixture
def cluster():
    cluster = Faulty()
    yield cluster
    cluster.end()


@pytest.fixture(params=["cluster", "embedded"])
def store(request, tmp_path):
    """The functions that open an async client and a blocking one."""
    if request.param == "embedded":
        return partial(shardkv.open, tmp_path), partial(shardkv.open_sync, tmp_path)
    address = request.getfixturevalue("cluster").address
    return partial(shardkv.connect, address), partial(shardkv.connect_sync, address)


# --- cancellations ---------------------------------------------------------------------------------------------------


def test_a_cancelled_client_has_not_lost_its_lock(store):
    async def main():
        with trio.CancelScope() as scope:
            async with store[0]() as kv:
                with trio.CancelScope(shield=True):
                    async with kv.lock("job", ttl=600) as lock:
                        scope.cancel()
                        await lock._hold._given.wait()
                        await trio.sleep(0)
                        assert lock.token and not lock.lost

    trio.run(main)


def test_a_block_whose_release_was_cancelled_with_its_client_does_not_end_normally(tmp_path):
    async def main():
        with trio.CancelScope() as scope:
            async with shardkv.open(tmp_path) as kv:
                async with kv.lock("job", ttl=600) as lock:
                    scope.cancel()
                    with trio.CancelScope(shield=True):
                        await lock._hold._given.wait()
                pytest.fail("nobody has checked that the lock was still held")

    trio.run(main)


def test_closing_a_client_inside_a_block_is_no_loss(store):
    with store[1]() as kv, kv.lock("job", ttl=600) as lock:
        kv.close()
        lock.check()


@both_loops
def test_a_block_that_outlives_its_client_is_cancelled_when_its_time_is_over(loop, tmp_path, monkeypatch):
    async def main():
        opening = shardkv.open(tmp_path)
        lock = (await opening.__aenter__()).lock("job", ttl=600)
        await lock.acquire()
        await opening.__aexit__(None, None, None)
        assert not lock.lost
        machine_s = locks.boot_clock
        monkeypatch.setattr(locks, "boot_clock", lambda: machine_s() + 479.9)

        async def entered(**options):
            return lock._hold

        monkeypatch.setattr(lock, "_enter", entered)  # as if the client had been closed just after that
        with pytest.raises(LockLost):
            async with lock:
                await loop.sleep(LIMIT_S)
                pytest.fail("the block was not cancelled")
        assert not lock.token

    loop.run(main)


@both_loops
@pytest.mark.parametrize("with_lock", [True, False])
def test_a_blocks_own_error_survives_a_timeout_in_its_clean_up(loop, store, with_lock):
    async def main():
        with pytest.raises(OwnError):
            async with loop.timeout() as expire, store[0]() as kv:
                async with kv.lock("job", ttl=600) if with_lock else nullcontext():
                    expire()
                    raise OwnError
        for _ in range(3):  # the cancellation has ended with its scope
            await loop.sleep(0)

    loop.run(main)


@both_loops
def test_a_cancellation_that_gave_way_to_an_error_comes_at_the_next_wait(loop, tmp_path):
    async def main():
        async with shardkv.open(tmp_path) as kv, loop.timeout() as expire:
            with suppress(OwnError):
                async with kv.lock("job", ttl=600):
                    expire()
                    raise OwnError
            caught.append(True)
            await loop.sleep(LIMIT_S)
            pytest.fail("the cancellation was lost")

    caught = []
    loop.run(main)
    assert caught


async def cancel_a_block(loop, connect, other, seed):
    """Cancel at a random moment from before the request for the lock until after its release."""
    rng, name, seen = Random(seed), f"job{seed}", set()
    covers_client, is_stolen, fails = (rng.random() < chance for chance in (0.5, 0.4, 0.25))
    moment, after_s = rng.choice(("before", "inside", "at the end")), rng.choice((0, rng.uniform(0, 0.004)))

    async def block(kv, expire):
        def reach(now):
            if now == moment:
                expire(after_s)

        reach("before")
        async with kv.lock(name, ttl=600):
            if is_stolen:
                seen.add("maybe stolen")
                await loop.in_thread(other.delete, name)
                seen.add("stolen")
            reach("inside")
            await (loop.sleep(rng.uniform(0, 0.002)) if rng.random() < 0.5 else loop.in_thread(other.get, name, None))
            reach("at the end")
            if fails:
                seen.add("failed")
                raise OwnError
        seen.add("ended")

    try:
        if covers_client:
            async with loop.timeout() as expire, connect() as kv:
                await block(kv, expire)
        else:
            async with connect() as kv, loop.timeout() as expire:
                await block(kv, expire)
    except (LockLost, OwnError) as error:
        seen.add(type(error))
    assert LockLost not in seen or "maybe stolen" in seen, seed
    assert not {"stolen", "ended"} <= seen, seed
    assert ("failed" in seen) == (OwnError in seen), seed


@both_loops
@pytest.mark.parametrize("seeds", seed_ranges(4, 25, 200))
def test_random_cancellations_report_no_false_loss_and_hide_no_real_one(loop, store, seeds):
    with store[1]() as other:
        other.get("open", None)
        for seed in seeds:
            loop.run(partial(cancel_a_block, loop, store[0], other, seed))


# --- losses that only the release finds ------------------------------------------------------------------------------

THEFTS = {
    "deleted": lambda kv: kv.delete("job"),
    "overwritten": lambda kv: kv.put("job", b"of another"),
    "written back": lambda kv: kv.put("job", kv.get("job").value),
}


@pytest.mark.parametrize("theft", THEFTS)
def test_a_blocking_lock_reports_a_loss_once_and_never_over_another_error(store, theft):
    with store[1]() as kv:
        lock = kv.lock("job", ttl=600)

        def steal():
            THEFTS[theft](kv)
            assert not lock.lost

        def acquire_and_lose():
            kv.delete("job", missing_ok=True)
            lock.acquire()
            steal()

        lock.release()
        with pytest.raises(LockLost), lock:
            steal()
        kv.delete("job", missing_ok=True)
        with pytest.raises(OwnError), lock:
            steal()
            raise OwnError
        acquire_and_lose()
        with pytest.raises(LockLost):
            lock.release()
        lock.release()
        acquire_and_lose()
        with pytest.raises(OwnError):
            try:
                raise OwnError
            finally:
                lock.release()
        try:
            raise OwnError
        except OwnError:  # this error is older than the lock
            acquire_and_lose()
            with pytest.raises(LockLost):
                lock.release()


@both_loops
def test_an_async_lock_reports_a_loss_once_and_never_over_another_error(loop, store):
    async def main():
        async with store[0]() as kv:
            lock = kv.lock("job", ttl=600)
            await lock.release()
            async with lock:
                await lock.release()
            with pytest.raises(LockLost):
                async with lock:
                    await kv.delete("job")
            await lock.acquire()
            await kv.delete("job")
            with pytest.raises(LockLost):
                await lock.release()
            await lock.release()
            await lock.acquire()
            with pytest.raises(OwnError):
                try:
                    await kv.delete("job")
                    raise OwnError
                finally:
                    await lock.release()

    loop.run(main)


@pytest.mark.medium
@pytest.mark.parametrize("trouble", ["lost reply", "expiry", "silence"])
def test_what_happens_while_the_release_waits_is_no_loss(trouble, monkeypatch):
    real, troubles = Client.txn, [trouble]

    async def troubled(kv, *steps, **options):
        if troubles and troubles.pop() == "lost reply":
            assert await real(kv, *steps, **options)
            raise shardkv.Maybe("the reply was lost")
        if trouble != "lost reply":
            await trio.sleep(3.5 if trouble == "expiry" else 3600)
        answers.append(bool(done := await real(kv, *steps, **options)))
        return done

    async def body(cluster, kv):
        async with kv.lock("job", ttl=4):
            await trio.sleep(1)  # before the first renewal
            monkeypatch.setattr(Client, "txn", troubled)
        assert answers == ([] if trouble == "silence" else [False])

    answers = []
    run_with_sim_client(body)


def test_a_release_reports_a_lock_whose_time_was_over(tmp_path, monkeypatch):
    with shardkv.open_sync(tmp_path) as kv:
        lock, machine_s = kv.lock("job", ttl=600), locks.boot_clock
        lock.acquire()
        monkeypatch.setattr(locks, "boot_clock", lambda: machine_s() + 600)
        with pytest.raises(LockLost):
            lock.release()


# --- losses that a write finds ---------------------------------------------------------------------------------------


def test_a_loss_that_a_write_has_reported_is_remembered(store):
    with store[1]() as kv, pytest.raises(LockLost), kv.lock("{a}job", ttl=600) as lock:
        lock._lose(lock.token - 1)  # the late reply to an earlier holder's write
        assert not lock.lost
        kv.delete("{a}job")
        with pytest.raises(LockLost):
            kv.put("{a}k", b"", lock=lock)
        assert lock.lost
        kv.close()


@both_loops
def test_a_block_is_cancelled_when_its_write_finds_the_loss(loop, store):
    async def main():
        async with store[0]() as kv:
            with pytest.raises(LockLost):
                async with kv.lock("{a}job", ttl=3600) as lock:
                    await kv.delete("{a}job")
                    with suppress(LockLost):
                        await kv.delete("{a}k", lock=lock)
                    assert lock.lost
                    await loop.sleep(LIMIT_S)
                    pytest.fail("the block was not cancelled")

    loop.run(main)


# --- losses beside another exception ---------------------------------------------------------------------------------


@dataclass(frozen=True)
class FrozenError(Exception):
    pass


@pytest.mark.parametrize("in_block", [True, False])
def test_a_loss_replaces_a_successful_exit_and_is_noted_on_a_failure(tmp_path, in_block):
    def lose_and_raise(error):
        lock = kv.lock("job", ttl=600)
        if in_block:
            with lock:
                kv.delete("job")
                raise error
        lock.acquire()
        try:
            kv.delete("job")
            raise error
        finally:
            lock.release()

    with shardkv.open_sync(tmp_path) as kv:
        for success in (SystemExit(), SystemExit(0), GeneratorExit()):
            with pytest.raises(LockLost):
                lose_and_raise(success)
        for failure in (SystemExit(1), SystemExit("why"), OwnError()):
            with pytest.raises(type(failure)):
                lose_and_raise(failure)
            assert failure.__notes__ == ["shardkv: the lock b'job' was lost"]
        with pytest.raises(FrozenError):
            lose_and_raise(FrozenError())


@both_loops
def test_closing_a_generator_reports_the_loss_of_its_lock(loop, tmp_path):
    async def rows(kv):
        async with kv.lock("job", ttl=600):
            yield

    async def main():
        async with shardkv.open(tmp_path) as kv:
            async with aclosing(rows(kv)) as kept:
                await anext(kept)
            with pytest.raises(LockLost):
                async with aclosing(rows(kv)) as lost:
                    await anext(lost)
                    await kv.delete("job")

    loop.run(main)


def test_a_release_in_another_task_reports_the_loss_over_the_callers_error(tmp_path):
    async def main():
        async with shardkv.open(tmp_path) as kv:
            await (lock := kv.lock("job", ttl=600)).acquire()
            try:
                await kv.delete("job")
                raise OwnError
            finally:
                await asyncio.shield(lock.release())

    with pytest.raises(LockLost):
        asyncio.run(main())
