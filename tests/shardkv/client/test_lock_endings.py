"""How a lock's block ends when it is cancelled, fails, or has lost its lock."""

import asyncio
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial

import pytest
import trio

import shardkv
from shardkv import LockLost
from shardkv.client import lock as locks
from tests.shardkv.client.callers import Faulty
from tests.shardkv.served import LIMIT_S


class OwnError(Exception):
    pass


class OnTrio:
    run, sleep = staticmethod(trio.run), staticmethod(trio.sleep)

    @staticmethod
    @asynccontextmanager
    async def timeout():
        """Yield a function that makes the timeout pass."""
        with trio.CancelScope() as scope:
            yield scope.cancel


class OnAsyncio:
    run, sleep = staticmethod(lambda main: asyncio.run(main())), staticmethod(asyncio.sleep)

    @staticmethod
    @asynccontextmanager
    async def timeout():
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                yield partial(timeout.reschedule, 0)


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
