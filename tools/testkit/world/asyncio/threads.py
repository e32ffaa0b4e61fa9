"""The thread pools of an asyncio host. Each thread is a Trio task, and each function takes some virtual time."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context
from copy import copy
from functools import partial
from heapq import heapreplace
from random import Random
from typing import Any

import sniffio
import trio
from outcome import Error, Outcome, Value, acapture, capture

from shardkv.tools.testkit.world.asyncio.internals import no_running_loop
from shardkv.tools.testkit.world.base.current import host_or_none, require_live_host
from shardkv.tools.testkit.world.base.system import HostCoreState

THREAD_HANDOFF_RANGE_S = (0.00005, 0.001)
"""The range of the delay before a thread starts a job, and again before the loop gets its result.

Without these delays no packet could arrive in between, and races would stay hidden.
"""


class _RunOnceJob(partial[Any]):
    """A job that runs only once: in its thread or in a waiting `shutdown`, whichever calls it first. Both get the
    result."""

    is_running = False
    result: Outcome[Any] | None = None
    ends_s = 0.0

    def __call__(self, /, *args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        if self.result is None:
            host, self.is_running = require_live_host(), True
            self.result = capture(super().__call__)
            self.is_running, self.ends_s = False, host.simulation.clock.now + host.latency.asleep_s
        return copy(self.result).unwrap()


class SimThreadPool:
    """The simulated replacement for one `ThreadPoolExecutor`. `start` starts a Trio task on the host, which acts as a
    thread."""

    def __init__(self, size: int, initializer: Callable[[], object], start: Callable[..., None], rng: Random) -> None:
        self._size, self._start, self._rng = size, start, rng
        self._initializer, self._is_new = _RunOnceJob(initializer), True
        """Whether no job has started yet. The initializer runs only once, because all simulated threads share their
        `threading.local`."""
        self._jobs: deque[tuple[_RunOnceJob, asyncio.Future[Any]]] = deque()
        self._taken: dict[_RunOnceJob, asyncio.Future[Any]] = {}
        self.working = 0

    def submit(self, function: Callable[[], Any], future: asyncio.Future[Any]) -> None:
        """Queue `function`, whose result goes to `future`. Once a thread has taken the job, it runs even if the future
        is cancelled."""
        self._jobs.append((_RunOnceJob(function), future))
        if self.working < self._size:
            self.working += 1
            self._start(self._run_worker)

    def cancel_queued(self) -> None:
        """Cancel the queued jobs, except for one for each thread that is just starting."""
        for _, future in list(self._jobs)[self.working - len(self._taken) :]:
            future.cancel()

    def join(self, host: HostCoreState) -> None:
        """Finish all pending jobs of the pool on `host`, as `shutdown(wait=True)` does.

        Nothing else can run while the caller blocks. So the caller runs the jobs itself, and is then charged the
        virtual time that they take. A call from the test returns at once and leaves the jobs running, because the test
        cannot block while another host runs.
        """
        __tracebackhide__ = True
        jobs = [*self._taken.items(), *((job, future) for job, future in self._jobs if not future.cancelled())]
        if host_or_none() is not host:
            if any(job.result is None for job, _ in jobs):
                host.fidelity_warnings.was_not_awaited = True
            return
        if any(job.is_running for job, _ in jobs):
            raise RuntimeError("cannot join current thread")
        pace, now = host.latency, host.simulation.clock.now
        caller = pace.in_thread, pace.asleep_s, sniffio.thread_local.name
        free_s = [now] * self.working
        for job, future in jobs:
            pace.in_thread, pace.asleep_s, sniffio.thread_local.name = True, free_s[0] - now, None
            with no_running_loop():
                Context().run(host.in_context, self._run_now, job, future)
            pace.in_thread, pace.asleep_s, sniffio.thread_local.name = caller
            require_live_host()  # a crash may have struck in the job
            heapreplace(free_s, max(job.ends_s, now))
        self._jobs.clear()
        pace.wait_until(max(free_s, default=now))

    def _run_now(self, job: _RunOnceJob, future: asyncio.Future[Any]) -> None:
        if isinstance(result := capture(self._initializer), Value):
            result = capture(job)
        future.get_loop().call_soon(resolve_future, future, result)

    async def _run_worker(self) -> None:
        while self._jobs:
            if self._jobs[0][1].cancelled():
                self._jobs.popleft()
            else:
                await self._run(*self._jobs.popleft())
        self.working -= 1

    async def _run(self, job: _RunOnceJob, future: asyncio.Future[Any]) -> None:
        __tracebackhide__ = True
        limiter = trio.CapacityLimiter(1)  # all hosts share Trio's default one
        is_first, self._is_new = self._is_new, False

        async def work() -> Any:
            __tracebackhide__ = True
            if is_first:
                await trio.to_thread.run_sync(self._initializer, limiter=limiter)
            await trio.sleep(self._rng.uniform(*THREAD_HANDOFF_RANGE_S))
            return await trio.to_thread.run_sync(job, limiter=limiter)

        self._taken[job] = future
        result = await acapture(work)
        await trio.sleep(self._rng.uniform(*THREAD_HANDOFF_RANGE_S))
        del self._taken[job]
        resolve_future(future, result)


def resolve_future(future: asyncio.Future[Any], result: Outcome[Any]) -> None:
    """Give a future its value or its exception, unless it is already done or cancelled."""
    if not future.done():
        future.set_exception(result.error) if isinstance(result, Error) else future.set_result(result.unwrap())
