"""The event with a timer on which a node's task sleeps between its turns."""

from __future__ import annotations

import trio


class TimedEvent:
    """An event on which one task sleeps until it is woken or a deadline passes. Cheaper than a cancel scope for each
    wait.

    The timer only ever moves to an earlier time, so the task may wake too early, and must check again what is due.
    `run` must be running in another task.
    """

    def __init__(self) -> None:
        self._wake = trio.Event()
        self._timer = trio.CancelScope()
        self._until = float("inf")  # the timer's deadline, which is slow to ask for

    def ring(self) -> None:
        """Wake the sleeping task. If no task sleeps now, the next sleep ends at once."""
        self._wake.set()

    def ring_by(self, until: float) -> None:
        """Make sure that the event rings no later than `until`, on Trio's clock. An earlier deadline stays in force."""
        if until < self._until:
            self._until = self._timer.deadline = until

    async def sleep(self, until: float) -> None:
        """Sleep until the event rings, or at most until the time `until`. Return at once if it has rung since the last
        sleep ended."""
        self.ring_by(until)
        await self._wake.wait()
        self._wake = trio.Event()

    async def run(self) -> None:
        """Run the timer, which rings the event whenever its deadline passes. This never returns, so it needs a task of
        its own."""
        while True:
            with self._timer:
                await trio.sleep_forever()
            self._timer, self._until = trio.CancelScope(), float("inf")
            self.ring()
