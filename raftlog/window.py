"""An adaptive limit on the bytes that a transfer may have in flight, on a link of unknown speed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

TARGET_IN_FLIGHT_S = 1.0
"""The time that the bytes in flight should take to arrive. Heartbeats and small calls wait behind them."""
INITIAL_WINDOW_BYTES = 256 << 10
"""The window of a transfer, before anything was measured and on the slowest links."""
INITIAL_PAGE_WINDOW_BYTES = 32 << 10
"""The initial and minimum window for one page, where many shards are read at once."""
MAX_WINDOW_GROWTH_FACTOR = 4
"""One measurement raises a window to at most this multiple of the bytes that were in flight, because a link may be
faster for a short burst."""

_slow_link_wait_timestamps: ContextVar[list[float]] = ContextVar("slow_at")


@contextmanager
def track_slow_link_waits() -> Iterator[list[float]]:
    """Yield a list of the times at which the calls of this block still waited for bytes on a slow link.

    A write's time counts for its window only up to the last of them. After that it waits for commits, and slow commits
    need a large window.
    """
    times: list[float] = []
    before = _slow_link_wait_timestamps.set(times)
    try:
        yield times
    finally:
        _slow_link_wait_timestamps.reset(before)


def note_slow_link_wait(at: float) -> None:
    """Add a time to the list of the calling task's `track_slow_link_waits`, if it has one."""
    _slow_link_wait_timestamps.get([]).append(at)


class Window:
    """An adaptive limit on the bytes in flight. `size_bytes` follows the round-trip times, between `least` and `most`.
    A sender that has nothing in flight may always send one item, whatever its size."""

    __slots__ = ("_least", "_most", "size_bytes")

    def __init__(self, most: int, least: int = INITIAL_WINDOW_BYTES) -> None:
        self._most = most
        self.size_bytes = self._least = min(least, most)

    def record_round_trip(self, size_bytes: int, seconds: float) -> None:
        """Adapt the window to a reply that took `seconds`. `size_bytes` is the number of bytes that were in flight, up
        to the end of the answered item."""
        fitting = int(size_bytes * TARGET_IN_FLIGHT_S / max(seconds, TARGET_IN_FLIGHT_S / MAX_WINDOW_GROWTH_FACTOR))
        if seconds > TARGET_IN_FLIGHT_S or fitting > self.size_bytes:
            self.size_bytes = max(self._least, min(fitting, self._most))
