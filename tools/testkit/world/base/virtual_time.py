"""Virtual time for simulations: it stands still while a task runs, and jumps to the next event when all tasks wait."""

from __future__ import annotations

import heapq
from collections.abc import Awaitable, Callable

import trio

NEVER = float("inf")


def run_virtual[T](main: Callable[[], Awaitable[T]], clock: VirtualClock | None = None) -> T:
    """Run `main` as `trio.run` does, but in virtual time, and return its result."""
    clock = clock or VirtualClock()
    return trio.run(main, clock=clock, instruments=[clock])


class VirtualClock(trio.abc.Clock, trio.abc.Instrument):
    """A Trio clock for virtual time, with a queue of timed events.

    Events that need no task of their own are scheduled with `later`, and a single task, `pump`, runs them. While no
    other task can run, `pump` goes from event to event without Trio's scheduler, which would double the cost.

    **The rule**: `_quiet_until` is the next deadline of any task if no task has been scheduled since Trio was last
    idle. Otherwise it is 0.
    """

    is_virtual = True
    """A flag for code that does not import the simulator, such as the client's locks: real clocks are meaningless
    here."""

    def __init__(self) -> None:
        self.now = 0.0
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0
        self._asleep: trio.lowlevel.Task | None = None
        """The task that runs `pump` while that task is waiting, or else None."""
        self._quiet_until = 0.0
        self._waiting_for_rest: list[trio.lowlevel.Task] = []

    # --- what Trio asks and tells ----------------------------------------------------------------------------------

    def start_clock(self) -> None:
        """Do nothing. Trio calls this at the start of a run, and virtual time needs no setup."""

    def current_time(self) -> float:
        """Return the current virtual time in seconds."""
        return self.now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Advance virtual time to Trio's next `deadline` or to the next event, whichever is earlier. Return the real
        seconds to sleep.

        Trio calls this when no task can run. The result is 0, or infinity if nothing is pending. Tasks in
        `wait_until_idle` are woken first, without advancing the time.
        """
        if self._waiting_for_rest:
            tasks, self._waiting_for_rest = self._waiting_for_rest, []
            for task in tasks:
                trio.lowlevel.reschedule(task)
            return 0.0
        event = self._events[0][0] if self._events and self._asleep is not None else NEVER
        due = min(deadline, event)
        if due == NEVER:
            return NEVER
        while self.now < due:
            self.now += due - self.now
        if event <= self.now:
            self._wake()
        self._quiet_until = deadline
        return 0.0

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        """Note that a task has become runnable, so that `pump` does not advance the time before that task has run."""
        self._quiet_until = 0.0

    # --- events ------------------------------------------------------------------------------------------------------

    def later(self, delay_s: float, act: Callable[[], None]) -> None:
        """Schedule a call of `act` after `delay_s` virtual seconds. Events with equal times run in the order in which
        they were scheduled."""
        self._count += 1
        due = self.now + delay_s
        heapq.heappush(self._events, (due, self._count, act))
        if due <= self.now and self._asleep is not None:
            self._wake()

    async def pump(self) -> None:
        """Run the scheduled events as they become due, forever. An exception from an event is passed on and ends the
        loop."""
        events = self._events
        while True:
            while events and events[0][0] <= self.now:
                heapq.heappop(events)[2]()
            if events and events[0][0] < self._quiet_until:
                self.now += events[0][0] - self.now
            else:
                self._asleep = trio.lowlevel.current_task()
                await trio.lowlevel.wait_task_rescheduled(self._abort_sleep)

    async def wait_until_idle(self) -> None:
        """Wait until no other task can run, before time moves on. (`trio.testing.wait_all_tasks_blocked` returns too
        late with this clock.)"""
        task = trio.lowlevel.current_task()

        def give_up(_: object) -> trio.lowlevel.Abort:
            self._waiting_for_rest.remove(task)
            return trio.lowlevel.Abort.SUCCEEDED

        self._waiting_for_rest.append(task)
        await trio.lowlevel.wait_task_rescheduled(give_up)

    def _wake(self) -> None:
        task, self._asleep = self._asleep, None
        assert task is not None
        trio.lowlevel.reschedule(task)

    def _abort_sleep(self, _: object) -> trio.lowlevel.Abort:
        self._asleep = None
        return trio.lowlevel.Abort.SUCCEEDED
