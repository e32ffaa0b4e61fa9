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
    """A throttle slows down one bulk transfer, such as a shard's move or a backup, so that a busy peer has time for its
    clients. The transfer reads or writes its rows in pages, one request each.

    Call `wait` before each page. Call `after` when a page is done and the peer's reply says that it is busy with clients.
    """

    def __init__(self) -> None:
        self._until = float("-inf")

    def after(self, size_bytes: int, began: float) -> None:
        """Make the transfer pause, because a busy peer has just sent or stored one page (a batch of rows) of `size_bytes`.
        `began` is the Trio time at which the page was requested.

        The pause is as long as the page took, but at most `PAUSE_MAX_S`; a page below `THROTTLED_BYTES` causes none. The
        page's time on the network counts too, because the peer's clients share that link.
        """
        now = trio.current_time()
        if size_bytes >= THROTTLED_BYTES:
            self._until = max(self._until, now + min(now - began, PAUSE_MAX_S))

    def end(self) -> float:
        """Return the Trio time at which the throttled transfer may go on after its current pause, or the present time if
        there is no pause."""
        return max(self._until, trio.current_time())

    async def wait(self) -> None:
        """Wait until the throttled transfer's pause is over, so that it may request its next page (batch of rows). If there
        is no pause, this returns without a Trio checkpoint."""
        until = trio.current_time()
        while until < self._until:
            await trio.sleep_until(until := self._until)
