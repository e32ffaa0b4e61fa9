"""Helpers that distinguish a test's cleanup steps from its other steps. This matters because a `finally` block often
ends the very fault that made the test fail.

The number of earlier steps is stored on the exception, because a reference to the error would keep the frames of a
passing test alive.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sized

import trio

_STEP_COUNTS_ATTRIBUTE = "_shardkv_steps_before"


def mark_step_count_on_active_error(steps: Sized) -> None:
    """If an exception is being handled, record on it how many `steps` came before it. Call this before appending a
    step."""
    if (error := sys.exception()) is not None:
        mark_step_count_on_error(steps, error)


def mark_step_count_on_error(steps: Sized, error: BaseException) -> None:
    """Record on `error` how many `steps` came before it, unless that is already recorded."""
    for leaf in _leaf_exceptions(error):  # a group may be unwrapped or split on its way
        vars(leaf).setdefault(_STEP_COUNTS_ATTRIBUTE, {}).setdefault(id(steps), len(steps))


def first_cleanup_step(steps: Sized, errors: Iterable[BaseException]) -> int:
    """Return the index of the first step that was taken after one of these errors was raised, or else `len(steps)`."""
    marks = (
        vars(marked).get(_STEP_COUNTS_ATTRIBUTE, {})
        for error in errors
        for marked in (error, *_cancellations_behind(error))
    )
    return min((mark.get(id(steps), len(steps)) for mark in marks), default=len(steps))


def _cancellations_behind(error: BaseException) -> list[BaseException]:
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
