"""This module has the event with a timer on which a node's task sleeps between its turns."""

from __future__ import annotations

import trio


class TimedEvent:
    """An event for one waiting task, with a timer. It is cheaper than a cancel scope for each wait. The timer only
    ever moves to an earlier time, so the event may come too early: whoever waits must look again."""

    def __init__(self) -> None:
        self._wake = trio.Event()
        self._timer = trio.CancelScope()
        self._until = float("inf")  # the timer's deadline, which is slow to ask for

    def ring(self) -> None:
        """End the sleep, or the next one."""
        self._wake.set()

    def by(self, until: float) -> None:
        """Ring at this time at the latest."""
        if until < self._until:
            self._until = self._timer.deadline = until

    async def sleep(self, until: float) -> None:
        """Until it was rung since the last sleep ended, or until this time at the latest."""
        self.by(until)
        await self._wake.wait()
        self._wake = trio.Event()

    async def run(self) -> None:
        """The timer, for ever."""
        while True:
            with self._timer:
                await trio.sleep_forever()
            self._timer, self._until = trio.CancelScope(), float("inf")
            self.ring()
