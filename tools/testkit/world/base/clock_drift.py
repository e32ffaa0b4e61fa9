"""Host clocks that run too fast or too slow, including their effect on Trio's timeouts.

Trio has one clock for all tasks of a run, and one heap of deadlines. Once a host has a clock of its own, both are
replaced here: a task gets its host's time, and its deadlines are converted to the world's time when they are
registered.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from math import ulp
from typing import Any

from trio._core._run import GLOBAL_RUN_CONTEXT, CancelScope, CancelStatus, Deadlines

from shardkv.tools.testkit.world.base.current import CURRENT_HOST
from shardkv.tools.testkit.world.base.system import HostCoreState


class DriftingClock:
    """A host clock that shows `own_s` at the world time `world_s`, and from then on runs at `speed` times the world's
    rate."""

    def __init__(self, world_s: float, own_s: float, speed: float) -> None:
        self._world_s = world_s
        self._own_s = own_s
        self._speed = speed

    def to_host_time(self, world_s: float) -> float:
        """Return the time that this clock shows at the world time `world_s`."""
        return self._own_s + (world_s - self._world_s) * self._speed

    def to_world_time(self, own_s: float) -> float:
        """Return the world time at which this clock shows `own_s`.

        The result is never rounded down, because a task that woke just before its deadline could wait for it forever.
        """
        world_s = self._world_s + (own_s - self._own_s) / self._speed
        step_s = ulp(world_s)
        while self.to_host_time(world_s) < own_s:
            world_s, step_s = world_s + step_s, 2 * step_s
        return world_s


def _host_of_scope(status: CancelStatus | None) -> HostCoreState | None:
    """Return the host whose tasks run in the cancel scope with this Trio `status`, or None if there is none."""
    if status is None:
        return None
    for task in status._tasks:
        return task.context.get(CURRENT_HOST)
    return next((host for child in status._children if (host := _host_of_scope(child))), None)


class HostDeadlines(Deadlines):
    """A replacement for Trio's heap of deadlines that converts each host's deadlines to world time.

    An entry is (world time, sequence number, cancel scope, deadline in host time, host). It is stale if its scope's
    deadline has changed since.
    """

    def __init__(self, before: Deadlines) -> None:
        super().__init__()
        self._heap: list[Any] = []
        self._number = 0
        for deadline, _, scope in sorted(before._heap, key=lambda entry: entry[0]):
            if deadline == scope._registered_deadline:
                self._push(deadline, scope, _host_of_scope(scope._cancel_status))

    def _push(self, deadline: float, scope: CancelScope, host: HostCoreState | None) -> None:
        self._number += 1
        at = deadline if host is None or host.speed is None else host.speed.to_world_time(deadline)
        heappush(self._heap, (at, self._number, scope, deadline, host))

    def add(self, deadline: float, cancel_scope: CancelScope) -> None:
        """Register the `deadline` of `cancel_scope`, which is in the time of the calling host."""
        self._push(deadline, cancel_scope, CURRENT_HOST.get())

    def remove(self, deadline: float, cancel_scope: CancelScope) -> None:
        """Do nothing. The entry is recognized as stale and dropped when it reaches the top of the heap."""

    def next_deadline(self) -> float:
        """Return the earliest pending deadline in world time, or infinity if there is none."""
        while self._heap:
            at, _, scope, deadline, _ = self._heap[0]
            if deadline == scope._registered_deadline:
                return float(at)
            heappop(self._heap)
        return float("inf")

    def expire(self, now: float) -> bool:
        """Cancel the scopes whose deadlines have passed at the world time `now`. Return whether there were any."""
        did_something = False
        while self._heap and self._heap[0][0] <= now:
            _, _, scope, deadline, _ = heappop(self._heap)
            if deadline == scope._registered_deadline:
                did_something = True
                scope.cancel()
        return did_something

    def speed_changed(self, host: HostCoreState) -> None:
        """Recompute the world times of the pending deadlines after the clock speed of `host` has changed."""
        entries, self._heap = self._heap, []
        for _, _, scope, deadline, owner in sorted(entries, key=lambda entry: entry[1]):
            if deadline == scope._registered_deadline:
                self._push(deadline, scope, owner)
        heapify(self._heap)


def set_clock_speed(host: HostCoreState, speed: float) -> None:
    """Make all clocks of `host` run at `speed` times the world's rate from now on. Call this only while the world
    runs."""
    runner, clock = GLOBAL_RUN_CONTEXT.runner, host.simulation.clock
    if not isinstance(runner.deadlines, HostDeadlines):
        runner.deadlines = HostDeadlines(runner.deadlines)

        def current_time() -> float:
            asking = CURRENT_HOST.get()
            return clock.now if asking is None or asking.speed is None else asking.speed.to_host_time(clock.now)

        clock.current_time = current_time  # type: ignore[method-assign]
    host.speed = DriftingClock(clock.now, host.monotonic_s(), speed)
    runner.deadlines.speed_changed(host)
