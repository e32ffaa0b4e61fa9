"""Helpers that distinguish a test's cleanup steps from its other steps. This matters because a `finally` block often
ends the very fault that made the test fail.

Python does not say when an error was raised. So the time and the number of earlier steps are recorded wherever we first
see the error. They are stored on the exception, because a reference to the error would keep the frames of a passing
test alive.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Iterator, Sized

import trio

_STEP_COUNTS_ATTRIBUTE = "_shardkv_steps_before"


def wall_time_ms() -> float:
    """Return the time of a test's steps, calls and error. In a simulation (`World`), it is virtual."""
    # Not `time.time`, because a test that mocks it has not expected our calls.
    return time.clock_gettime(time.CLOCK_REALTIME) * 1000


def mark_step_count_on_active_error(steps: Sized, time_ms: float | None = None) -> None:
    """Call `mark_step_count_on_error` for each error that is on its way. Call this before appending a step."""
    for error in _active_errors():
        mark_step_count_on_error(steps, error, time_ms)


def _active_errors() -> Iterator[BaseException]:
    """Yield the exception that is being handled, and those that wait in a nursery around this task. A task that such an
    error has cancelled sees only its `Cancelled`."""
    if (error := sys.exception()) is not None:
        yield error
    try:
        task: trio.lowlevel.Task | None = trio.lowlevel.current_task()
    except RuntimeError:  # a test without `async`, or a thread
        return
    while task is not None:
        for nursery in task.child_nurseries:
            yield from getattr(nursery, "_pending_excs", ())  # private to Trio
        task = task.parent_nursery.parent_task if task.parent_nursery else None


def mark_step_count_on_error(steps: Sized, error: BaseException, time_ms: float | None = None) -> None:
    """Record on `error` how many `steps` came before it, and the time (by default the wall time), unless that is
    already recorded."""
    mark = len(steps), int(wall_time_ms()) if time_ms is None else time_ms
    for leaf in _leaf_exceptions(error):  # a group may be unwrapped or split on its way
        vars(leaf).setdefault(_STEP_COUNTS_ATTRIBUTE, {}).setdefault(id(steps), mark)


def first_cleanup_step(steps: Sized, errors: Iterable[BaseException], end_ms: float) -> tuple[int, float]:
    """Return the index of the first step that was taken after one of these errors was raised, and the time at which the
    error was first seen. They are at most `len(steps)` and `end_ms`, the test's end."""
    end = len(steps), end_ms
    marks = (
        vars(marked).get(_STEP_COUNTS_ATTRIBUTE, {}).get(id(steps), end)
        for error in errors
        for marked in (error, *cancellations_behind(error))
    )
    index, time_ms = min(marks, default=end)
    return index, min(time_ms, end_ms)


def cancellations_behind(error: BaseException) -> list[BaseException]:
    """Return the cancellations that a timeout has turned into this error. A `finally` inside its block sees only
    those."""
    if not isinstance(error, trio.TooSlowError) or error.__context__ is None:
        return []
    return [leaf for leaf in _leaf_exceptions(error.__context__) if isinstance(leaf, trio.Cancelled)]


def _leaf_exceptions(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaf_exceptions(inner)
    else:
        yield error
