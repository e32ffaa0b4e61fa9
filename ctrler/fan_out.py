"""Do the same for several groups or shards. The functions differ in how many run at a time, and in what an error does."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from math import ceil
from typing import TypeVar

import trio

from shardkv.errors import Refused, Unavailable

T = TypeVar("T")

BATCHES_MAX = 16
"""See `in_batches`."""


async def for_all(items: Iterable[T], work: Callable[[T], Awaitable[object]]) -> None:
    """Do something with all items at the same time. `work` handles the errors that it expects."""
    async with trio.open_nursery() as nursery:
        for item in items:
            nursery.start_soon(work, item)


async def until_error(
    tasks: Iterable[Callable[[], Awaitable[object]]],
    expected: tuple[type[Exception], ...],
    scope: trio.CancelScope | None = None,
) -> None:
    """Run all tasks at the same time. The first `expected` error cancels the others, and is raised without a group. To end
    all tasks without an error, cancel `scope`."""
    errors: list[Exception] = []
    running = scope or trio.CancelScope()

    async def run_task(task: Callable[[], Awaitable[object]]) -> None:
        try:
            await task()
        except expected as error:
            errors.append(error)
            running.cancel()

    with running:
        await for_all(tasks, run_task)
    if errors:
        raise errors[0]


async def with_each(groups: Sequence[T], work: Callable[[T], Awaitable[object]]) -> None:
    """Do something with all groups at the same time. At the end, raise `Refused` for those that refuse or are silent."""
    problems: list[str] = []

    async def work_on(group: T) -> None:
        try:
            await work(group)
        except (Refused, Unavailable) as problem:
            problems.append(str(problem))

    await for_all(groups, work_on)
    if problems:
        raise Refused("; ".join(sorted(problems)))


async def in_batches(groups: Sequence[T], work: Callable[[T], Awaitable[object]]) -> None:
    """Do something with each group, in at most `BATCHES_MAX` turns: with few groups one after another, with many several at a
    time. If it fails, the turn is finished, and the error of its first group is raised."""
    errors: dict[int, Exception] = {}

    async def work_on(index: int) -> None:
        try:
            await work(groups[index])
        except Exception as error:  # noqa: BLE001  # tidy: the caller gets it, and not in a group
            errors[index] = error

    at_once = max(1, ceil(len(groups) / BATCHES_MAX))
    for first in range(0, len(groups), at_once):
        if at_once == 1:
            await work_on(first)
        else:
            await for_all(range(len(groups))[first : first + at_once], work_on)
        if errors:
            raise errors[min(errors)]
