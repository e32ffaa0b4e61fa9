"""Clocks of hosts that run too fast or too slow, and with them the time-outs of Trio.

Trio has one clock for all tasks of a run, and one heap of deadlines. Once a host has a clock of its own, both are replaced
here: a task gets its host's time, and its deadlines are converted to the world's time when they are registered.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from math import ulp
from typing import Any

from trio._core._run import GLOBAL_RUN_CONTEXT, CancelScope, CancelStatus, Deadlines

from shardkv.tools.testkit.world.base.current import HOST
from shardkv.tools.testkit.world.base.system import System


class DriftingClock:
    """A clock that runs at another speed than the world's from a certain moment on."""

    def __init__(self, world_s: float, own_s: float, speed: float) -> None:
        self._world_s = world_s
        self._own_s = own_s
        self._speed = speed

    def to_host_time(self, world_s: float) -> float:
        """What this clock says at a time of the world."""
        return self._own_s + (world_s - self._world_s) * self._speed

    def to_world_time(self, own_s: float) -> float:
        """When this clock says that. Never earlier: a task that woke before its deadline could wait for it for ever."""
        world_s = self._world_s + (own_s - self._own_s) / self._speed
        step_s = ulp(world_s)
        while self.to_host_time(world_s) < own_s:
            world_s, step_s = world_s + step_s, 2 * step_s
        return world_s


def _host_of_scope(status: CancelStatus | None) -> System | None:
    """Whose tasks are in a cancel scope."""
    if status is None:
        return None
    for task in status._tasks:
        return task.context.get(HOST)
    return next((host for child in status._children if (host := _host_of_scope(child))), None)


class HostDeadlines(Deadlines):
    """See Trio's class. An entry is (time of the world, number, scope, deadline as the scope has it, host).

    An entry whose scope has another deadline by now is void.
    """

    def __init__(self, before: Deadlines) -> None:
        super().__init__()
        self._heap: list[Any] = []
        self._number = 0
        for deadline, _, scope in sorted(before._heap, key=lambda entry: entry[0]):
            if deadline == scope._registered_deadline:
                self._push(deadline, scope, _host_of_scope(scope._cancel_status))

    def _push(self, deadline: float, scope: CancelScope, host: System | None) -> None:
        self._number += 1
        at = deadline if host is None or host.speed is None else host.speed.to_world_time(deadline)
        heappush(self._heap, (at, self._number, scope, deadline, host))

    def add(self, deadline: float, cancel_scope: CancelScope) -> None:
        """See Trio's class."""
        self._push(deadline, cancel_scope, HOST.get())

    def remove(self, deadline: float, cancel_scope: CancelScope) -> None:
        """Its entry is void now."""

    def next_deadline(self) -> float:
        """In the world's time."""
        while self._heap:
            at, _, scope, deadline, _ = self._heap[0]
            if deadline == scope._registered_deadline:
                return float(at)
            heappop(self._heap)
        return float("inf")

    def expire(self, now: float) -> bool:
        """See Trio's class."""
        did_something = False
        while self._heap and self._heap[0][0] <= now:
            _, _, scope, deadline, _ = heappop(self._heap)
            if deadline == scope._registered_deadline:
                did_something = True
                scope.cancel()
        return did_something

    def speed_changed(self, host: System) -> None:
        """The deadlines of this host come at other times now."""
        entries, self._heap = self._heap, []
        for _, _, scope, deadline, owner in sorted(entries, key=lambda entry: entry[1]):
            if deadline == scope._registered_deadline:
                self._push(deadline, scope, owner)
        heapify(self._heap)


def set_speed(host: System, speed: float) -> None:
    """From now on all clocks of the host run at this speed. Call it while the world runs."""
    runner, clock = GLOBAL_RUN_CONTEXT.runner, host.simulation.clock
    if not isinstance(runner.deadlines, HostDeadlines):
        runner.deadlines = HostDeadlines(runner.deadlines)

        def current_time() -> float:
            asking = HOST.get()
            return clock.now if asking is None or asking.speed is None else asking.speed.to_host_time(clock.now)

        clock.current_time = current_time  # type: ignore[method-assign]
    host.speed = DriftingClock(clock.now, host.monotonic_s(), speed)
    runner.deadlines.speed_changed(host)
