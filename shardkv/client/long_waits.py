"""The warning of a wait without a deadline, which has no error that could tell the cause.

Waits report where they try again anyway. A timer or a task of its own would change the course of a simulation.
"""

from __future__ import annotations

from contextvars import ContextVar
from math import inf

import trio

FIRST_S = 5.0
"""A shorter wait is not logged: it may be an election."""
AGAIN_S = 60.0
"""The least time between two warnings of a client."""

repeats_calls = ContextVar("repeats_calls", default=False)
"""Set in a task that makes its calls again after their deadlines, without an end."""


def is_endless() -> bool:
    """Whether this task waits without a deadline."""
    return repeats_calls.get() or trio.current_effective_deadline() == inf


class LongWaits:
    """Those of one client."""

    def __init__(self) -> None:
        self._warned_at = -inf

    def warn(self, why: str, refusal: str, since: float = -inf) -> None:
        """This task has failed `since` then, and tries again. A `refusal` is logged instead of `why`."""
        now = trio.current_time()
        if now >= since + FIRST_S and now >= self._warned_at + AGAIN_S and is_endless():
            import logging  # slow to load, and hardly ever needed

            self._warned_at, logger = now, logging.getLogger("shardkv")
            # Outages are the usual case in a simulation, so it does not fall back on standard error.
            if logger.hasHandlers() or not getattr(trio.lowlevel.current_clock(), "is_virtual", False):
                logger.warning("shardkv: %s, and trying again: %s", "refused" if refusal else "waiting", refusal or why)
