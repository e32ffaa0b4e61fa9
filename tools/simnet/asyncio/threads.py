"""The thread pools of an asyncio host. Each thread is a Trio task, and each function takes some virtual time."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any

import trio
from outcome import Error, Outcome, acapture

HANDOVER_S = (0.00005, 0.001)
"""How long it takes until a function begins, and again until the loop has its result. Without that time no packet could
arrive in between, and races would stay hidden."""


class Pool:
    """In place of one `ThreadPoolExecutor`. `start` starts a Trio task on the host."""

    def __init__(self, size: int, initializer: Callable[[], object], start: Callable[..., None], rng: Random) -> None:
        self._size, self._start, self._rng = size, start, rng
        self._initializer: Callable[[], object] | None = initializer
        """It runs only once, because all these threads share their `threading.local`."""
        self._jobs: deque[tuple[Callable[[], Any], asyncio.Future[Any]]] = deque()
        self.working = 0

    def submit(self, function: Callable[[], Any], future: asyncio.Future[Any]) -> None:
        """Once a thread has taken the function, it runs even if the future is cancelled."""
        self._jobs.append((function, future))
        if self.working < self._size:
            self.working += 1
            self._start(self._work)

    async def _work(self) -> None:
        while self._jobs:
            if self._jobs[0][1].cancelled():
                self._jobs.popleft()
            else:
                await self._run(*self._jobs.popleft())
        self.working -= 1

    async def _run(self, function: Callable[[], Any], future: asyncio.Future[Any]) -> None:
        __tracebackhide__ = True
        limiter = trio.CapacityLimiter(1)  # all hosts share Trio's default one
        initializer, self._initializer = self._initializer, None

        async def work() -> Any:
            __tracebackhide__ = True
            if initializer is not None:
                await trio.to_thread.run_sync(initializer, limiter=limiter)
            await trio.sleep(self._rng.uniform(*HANDOVER_S))
            return await trio.to_thread.run_sync(function, limiter=limiter)

        result = await acapture(work)
        await trio.sleep(self._rng.uniform(*HANDOVER_S))
        settle(future, result)


def settle(future: asyncio.Future[Any], result: Outcome[Any]) -> None:
    """Give a future its value or its exception, unless it is cancelled."""
    if not future.done():
        future.set_exception(result.error) if isinstance(result, Error) else future.set_result(result.unwrap())
