"""How a move or backup leaves the clients of a busy peer half of the time.

A peer says in its reply for a page that it is busy with clients. Then no other page begins for as long as that one took. So
pages that travel together also rest together. This needs no setting: it fits any machine, and costs nothing without clients.
"""

from __future__ import annotations

import trio

REST_BYTES = 16 << 10
"""A shorter page takes too little from clients to rest after it."""
REST_MAX_S = 2.0
"""A page that took longer has waited for something else, such as an election."""


class Rest:
    """The rests of one transfer."""

    def __init__(self) -> None:
        self._until = float("-inf")

    def after(self, size_bytes: int, began: float) -> None:
        """A page has arrived, and a peer that worked for it is busy. Time on the link counts, too: its clients share that."""
        now = trio.current_time()
        if size_bytes >= REST_BYTES:
            self._until = max(self._until, now + min(now - began, REST_MAX_S))

    def end(self) -> float:
        """When the next page may begin."""
        return max(self._until, trio.current_time())

    async def wait(self) -> None:
        """Until the next page may begin. Without a rest this is no checkpoint."""
        until = trio.current_time()
        while until < self._until:
            await trio.sleep_until(until := self._until)
