"""Throttles a shard's move or a backup, so that the clients of a busy peer get half of its time.

Such a transfer reads or writes a shard in pages. A peer says in its reply for a page whether it is busy with clients. If it
is, the transfer pauses for as long as that page took. The pause holds for all pages of the transfer, also for those that
travel in parallel. This needs no setting: it fits any machine, and costs nothing without clients.
"""

from __future__ import annotations

import trio

THROTTLED_BYTES = 16 << 10
"""Only a page of at least this size causes a pause. A smaller one takes too little time from clients."""
PAUSE_MAX_S = 2.0
"""No pause is longer than this. A page that took longer has waited for something else, such as an election."""


class Throttle:
    """Makes one transfer pause between its pages while a peer is busy. Call `wait` before each page, and `after` when a page
    has come from a busy peer or has gone to one."""

    def __init__(self) -> None:
        self._until = float("-inf")

    def after(self, size_bytes: int, began: float) -> None:
        """Start a pause as long as the page took, which was requested at the Trio time `began`. The page's time on the
        network counts too, because the peer's clients share that link."""
        now = trio.current_time()
        if size_bytes >= THROTTLED_BYTES:
            self._until = max(self._until, now + min(now - began, PAUSE_MAX_S))

    def end(self) -> float:
        """Return the Trio time at which the current pause ends, or the present time if there is no pause."""
        return max(self._until, trio.current_time())

    async def wait(self) -> None:
        """Wait until the next page may begin. If there is no pause, this returns without a Trio checkpoint."""
        until = trio.current_time()
        while until < self._until:
            await trio.sleep_until(until := self._until)
