"""On an asyncio host, executors and generators shut down as they do on asyncio."""

from __future__ import annotations

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import trio

from shardkv.testing import HostCrashed
from tests.support.hosts import run_world
from tests.support.inner_pytest import run_sweep

virtual_sleep = vars(time)["sleep"]  # only called in a world, where it takes no real time


def run(program):
    return run_world(lambda world: world.host("app", backend="asyncio").run(program))


def submit(pool, function, items):
    return [asyncio.get_running_loop().run_in_executor(pool, function, item) for item in items]


@pytest.mark.parametrize("after_s", [None, 1e-5, 0.1])
@pytest.mark.parametrize("cancels", [False, True])
@pytest.mark.parametrize("waits", ["", "on the loop", "in a thread"])
def test_a_shutdown_waits_for_jobs_and_cancels_queued_ones(waits, cancels, after_s):
    done, expected = [], list(range(2 if cancels else 5))

    def save(order):
        with pytest.raises(RuntimeError, match="no running event loop"):
            asyncio.get_running_loop()
        virtual_sleep(10)
        done.append(order)
        return order

    async def main():
        futures = submit(pool := ThreadPoolExecutor(2), save, range(5))
        if after_s:
            await asyncio.sleep(after_s)
        if waits == "in a thread":
            await asyncio.to_thread(pool.shutdown, cancel_futures=cancels)
        else:
            pool.shutdown(wait=bool(waits), cancel_futures=cancels)
        assert round(time.monotonic()) == (0 if not waits else 10 if cancels else 30)
        assert not waits or sorted(done) == expected
        await asyncio.wait(futures)
        await asyncio.sleep(100)
        return [future.result() for future in futures if not future.cancelled()]

    assert run(main) == sorted(done) == expected


def test_the_error_of_a_job_goes_to_its_future_and_no_job_can_wait_for_itself():
    async def main():
        with ThreadPoolExecutor(1) as pool:
            (future,) = submit(pool, pool.shutdown, [True])
        with pytest.raises(RuntimeError, match="cannot join current thread"):
            await future

    run(main)


def test_a_crash_strikes_between_the_jobs_that_a_shutdown_waits_for():
    async def program(done):
        with ThreadPoolExecutor(1) as pool:
            submit(pool, lambda name: os.sync() or done.append(name), "ab")
        done.append("!")

    async def test(world):
        with suppress(HostCrashed):
            await world.host("a", backend="asyncio").run(program, done := [])
        await trio.sleep(1)
        found.add("".join(done))

    found = set()
    assert run_sweep(test).is_exhaustive and found == {"", "a", "ab!"}


@pytest.mark.parametrize("waits", [False, True])
def test_jobs_go_on_after_the_tests_own_shutdown_and_the_report_says_so(waits):
    async def main(world):
        host, done = world.host("a", backend="asyncio"), []
        with ThreadPoolExecutor(1) as pool:
            await host.run(submit, pool, lambda job: virtual_sleep(1) or done.append(job), "abc")
            if waits:
                await host.run(pool.shutdown)
        assert (len(done) == 3) == waits
        await trio.sleep(5)
        assert done == ["a", "b", "c"]
        return world

    assert ("did not wait for the jobs in an executor of a" in "\n".join(run_world(main).report())) != waits


def test_the_loop_shuts_down_its_generators_and_its_executor():
    async def numbers():
        yield 1
        yield 2

    async def main():
        loop, (future,) = asyncio.get_running_loop(), submit(None, virtual_sleep, [1])
        await anext(generator := numbers())
        await loop.shutdown_asyncgens()
        with pytest.warns(RuntimeWarning, match="still has jobs"):
            await loop.shutdown_default_executor(0.1)
        await loop.shutdown_default_executor()
        with pytest.raises(RuntimeError, match="after shutdown"):
            await asyncio.to_thread(int)
        return future.done(), await anext(generator, "closed")

    assert run(main) == (True, "closed")
