"""Tell a test's cleanup from its other steps. A `finally` often ends the very fault that has made the test fail.

The mark is kept on the error, because a reference to the error would keep the frames of a passing test alive.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sized

_MARKS = "_shardkv_steps_before"


def note_next_step(steps: Sized) -> None:
    """Call this before a step is appended to `steps`. If an error is on its way, remember how many came before it."""
    if (error := sys.exception()) is not None:
        vars(error).setdefault(_MARKS, {}).setdefault(id(steps), len(steps))


def first_cleanup_step(steps: Sized, errors: Iterable[BaseException]) -> int:
    """Return the index of the first step that was taken after one of these errors was raised, or else `len(steps)`."""
    return min((vars(error).get(_MARKS, {}).get(id(steps), len(steps)) for error in errors), default=len(steps))
