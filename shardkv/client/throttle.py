"""The throttle of a shard's move or a backup, so that the clients of a busy peer get half of its time.

Such a transfer reads or writes a shard in pages. A peer says in its reply for a page whether it is busy with clients.
If it is, the transfer pauses for as long as that page took. The pause holds for all pages of the transfer, also for
those that travel in parallel. This needs no setting: it fits any machine, and costs nothing without clients.
"""

from __future__ import annotations

import trio

MIN_THROTTLED_PAGE_BYTES = 16 << 10
"""Only a page of at least this size causes a pause. A smaller one takes too little time from clients."""
PAUSE_MAX_S = 2.0
"""No pause is longer than this. A page that took longer has waited for something else, such as an election."""


class Throttle:
    """The pauses of one transfer. Call `wait` before each page, and `after` for each page whose peer was busy."""

    def __init__(self) -> None:
        self._until = float("-inf")

    def after(self, size_bytes: int, began: float) -> None:
        """Begin a pause after a busy peer has handled a page of `size_bytes`, which was requested at the Trio time
        `began`.

        The pause is as long as the page took, but at most `PAUSE_MAX_S`; a page below `MIN_THROTTLED_PAGE_BYTES` causes
        none. The time on the network counts too, because the peer's clients share that link.
        """
        now = trio.current_time()
        if size_bytes >= MIN_THROTTLED_PAGE_BYTES:
            self._until = max(self._until, now + min(now - began, PAUSE_MAX_S))

    def end(self) -> float:
        """Return the Trio time at which the pause ends, or the current time if there is none."""
        return max(self._until, trio.current_time())

    async def wait(self) -> None:
        """Wait until the pause is over. Without a pause, there is no Trio checkpoint."""
        until = trio.current_time()
        while until < self._until:
            await trio.sleep_until(until := self._until)
