"""Wait for a condition: `until` blocks, and `eventually` is for Trio."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator

import trio

LIMIT_S = 60
"""Only ends a hang. No test should come near it."""


async def eventually(holds: Callable[[], object]) -> None:
    """Wait until `holds()` is true. It must not block."""
    with trio.fail_after(LIMIT_S):
        while not holds():
            await trio.sleep(0.005)


def growing_deadlines(first_s: float) -> Iterator[float]:
    """Yield ever longer deadlines, for a call that must run into its deadline, but only after something else has
    happened, such as a refusal. The caller leaves the loop when it has."""
    deadline_s = first_s
    while deadline_s < LIMIT_S:
        yield deadline_s
        deadline_s *= 4
    raise AssertionError(f"it has not happened within a deadline of {deadline_s / 4} s")


def until(holds: Callable[[], object]) -> None:
    """Wait until `holds()` is true. The pauses grow, so it may be expensive, and it may call `trio.run`."""
    end, pause_s = time.monotonic() + LIMIT_S, 0.001
    while not holds():
        assert time.monotonic() < end, f"the condition is still false after {LIMIT_S} s"
        threading.Event().wait(pause_s)
        pause_s = min(1.5 * pause_s, 0.1)
