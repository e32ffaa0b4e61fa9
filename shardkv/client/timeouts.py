"""The messages for a deadline that has passed."""

from __future__ import annotations

from math import inf

import trio

JUMPING_CLOCK = (
    "Trio's clock jumps ahead while the client waits for a disk or a socket, "
    "so the time may not really have passed: run the test without autojump_clock"
)


def format_timeout(deadline_s: float | None, why: str) -> str:
    """Return the message of a call that has reached its deadline, with `why` as its reason."""
    return with_clock_hint(f"no answer in {deadline_s} s: {why}")


def with_clock_hint(message: str) -> str:
    """Add a sentence about Trio's clock to the message, if that is a `MockClock` that jumps."""
    # Such a clock is not refused earlier, because calls that need not wait, such as an embedded store's gets, work with it.
    is_jumping = trio.lowlevel.in_trio_run() and getattr(trio.lowlevel.current_clock(), "autojump_threshold", inf) < inf
    return f"{message}. {JUMPING_CLOCK}" if is_jumping else message
