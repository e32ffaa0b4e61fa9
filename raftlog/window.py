"""How many bytes a transfer may have under way, on a link whose speed nobody knows."""

from __future__ import annotations

QUEUE_S = 1.0
"""What is under way should take about this long. Heartbeats and small calls wait behind it."""
FIRST_BYTES = 256 << 10
"""The window of a transfer, before anything was measured and on the slowest links."""
FIRST_PAGE_BYTES = 32 << 10
"""The same for one page, where many shards are read at once."""
GROWTH = 4
"""A window grows to at most this many times what was tried: a link may be faster for a short burst."""


class Window:
    """`size_bytes` follows the times of the answers, between `least` and `most`. A sender that has nothing under way may
    always send one item, whatever its size."""

    __slots__ = ("_least", "_most", "size_bytes")

    def __init__(self, most: int, least: int = FIRST_BYTES) -> None:
        self._most = most
        self.size_bytes = self._least = min(least, most)

    def took(self, size_bytes: int, seconds: float) -> None:
        """An answer came after this time. So many bytes were under way, up to the end of its own."""
        fitting = int(size_bytes * QUEUE_S / max(seconds, QUEUE_S / GROWTH))
        if seconds > QUEUE_S or fitting > self.size_bytes:
            self.size_bytes = max(self._least, min(fitting, self._most))
