"""Wait for a condition: `until` blocks, and `eventually` is for Trio."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

import trio

LIMIT_S = 60
"""Only ends a hang. No test should come near it."""


async def eventually(holds: Callable[[], object]) -> None:
    """Wait until `holds()` is true. It must not block."""
    with trio.fail_after(LIMIT_S):
        while not holds():
            await trio.sleep(0.005)


def until(holds: Callable[[], object]) -> None:
    """Wait until `holds()` is true. The pauses grow, so it may be expensive, and it may call `trio.run`."""
    end, pause_s = time.monotonic() + LIMIT_S, 0.001
    while not holds():
        assert time.monotonic() < end, f"the condition is still false after {LIMIT_S} s"
        threading.Event().wait(pause_s)
        pause_s = min(1.5 * pause_s, 0.1)
