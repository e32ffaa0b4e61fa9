"""A timeout for work whose duration depends on its size."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from shardkv.tools.common.exception_groups import unwrap_single

CHECKS_PER_LIMIT = 12


async def run_while_progressing(
    work: Callable[[], Awaitable[None]], count: Callable[[], Awaitable[int]], limit_s: float
) -> None:
    """Run `work`, and raise `trio.TooSlowError` once `count` has not risen for `limit_s`. Short work is never counted.
    An error of either function is raised as it is."""

    async def extend_limit() -> None:
        most = 0
        while True:
            await trio.sleep(limit_s / CHECKS_PER_LIMIT)
            if (now := await count()) > most:
                most, limit.deadline = now, trio.current_time() + limit_s

    with trio.fail_after(limit_s) as limit:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(extend_limit)
                await work()
                nursery.cancel_scope.cancel()
        except BaseExceptionGroup as group:  # tidy: callers expect single errors; it is raised again
            error = unwrap_single(group)
            raise error from error.__cause__
