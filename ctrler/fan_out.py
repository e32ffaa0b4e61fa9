"""Concurrent work for several groups or shards. The helpers differ in how many run at a time, and in what an error
does."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from math import ceil

lazy import trio  # the readers of `inspect` use this module without it

from shardkv.errors import Refused, Unavailable

MAX_BATCHES = 16
"""The maximum number of batches in `for_all_in_batches`, so that its total time does not grow with the number of
groups."""


async def for_all_concurrently[T](items: Iterable[T], work: Callable[[T], Awaitable[object]]) -> None:
    """Run `work` for all items concurrently, and wait until all have ended.

    `work` must handle the errors that it expects: any exception cancels the others, and is raised in an exception
    group.
    """
    async with trio.open_nursery() as nursery:
        for item in items:
            nursery.start_soon(work, item)


async def run_all_until_error(
    tasks: Iterable[Callable[[], Awaitable[object]]],
    expected: tuple[type[Exception], ...],
    scope: trio.CancelScope | None = None,
) -> None:
    """Run all tasks concurrently, until all have ended or one raises an `expected` error.

    That error cancels the others, and is raised without an exception group. To end early without an error, cancel
    `scope`.
    """
    errors: list[Exception] = []
    running = scope or trio.CancelScope()

    async def run_task(task: Callable[[], Awaitable[object]]) -> None:
        try:
            await task()
        except expected as error:
            errors.append(error)
            running.cancel()

    with running:
        await for_all_concurrently(tasks, run_task)
    if errors:
        raise errors[0]


async def for_all_groups_joining_errors[T](groups: Sequence[T], work: Callable[[T], Awaitable[object]]) -> None:
    """Run `work` for all groups concurrently, each to its end. Join any `Refused` and `Unavailable` into one
    `Refused`."""
    problems: list[str] = []

    async def work_on(group: T) -> None:
        try:
            await work(group)
        except (Refused, Unavailable) as problem:
            problems.append(str(problem))

    await for_all_concurrently(groups, work_on)
    if problems:
        raise Refused("; ".join(sorted(problems)))


async def for_all_in_batches[T](groups: Sequence[T], work: Callable[[T], Awaitable[object]]) -> None:
    """Run `work` for each group, in at most `MAX_BATCHES` consecutive batches of concurrent groups.

    After an error, its batch runs to its end, no other begins, and the error of the earliest failed group is raised.
    """
    errors: dict[int, Exception] = {}

    async def work_on(index: int) -> None:
        try:
            await work(groups[index])
        except Exception as error:  # noqa: BLE001  # tidy: the caller gets it, and not in a group
            errors[index] = error

    at_once = max(1, ceil(len(groups) / MAX_BATCHES))
    for first in range(0, len(groups), at_once):
        if at_once == 1:
            await work_on(first)
        else:
            await for_all_concurrently(range(len(groups))[first : first + at_once], work_on)
        if errors:
            raise errors[min(errors)]
