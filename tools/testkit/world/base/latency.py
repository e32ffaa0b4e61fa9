"""The time that a host spends in syncs and threads.

A sync is done at once, but the host gets its next turn only when the time for it has passed.

That alone would hide an answer that is sent before its sync: the sync is done when the answer arrives. So a host that syncs
behind a send is often held up between the two. That can happen to any process, so it hurts no correct program.
"""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any

import trio

from shardkv.tools.testkit.world.base import tasks
from shardkv.tools.testkit.world.base.virtual_time import VirtualClock

SYNC_S = (0.0002, 0.002)
"""How long a sync takes."""
SLOWER_S = (0.01, 0.2)
"""How much longer it takes on a slow disk."""
HELD_UP_S = (0.002, 0.006)
"""How long a host may be held up between a send and a sync. With the usual latency the packet arrives meanwhile."""
HOLD_UPS = 2
"""How often that happens before the host has to sync behind a send again. So other programs are hardly slowed down."""


class HostLatency:
    """Of one host."""

    def __init__(self, clock: VirtualClock, rng: Random) -> None:
        self._clock, self._rng = clock, rng
        self.syncs = 0
        self.slow: bool | None = None
        self.busy_until_s = 0.0
        """Before this time its tasks get no turn."""
        self.in_thread = False
        """A function runs that the program gave to `trio.to_thread.run_sync`."""
        self.asleep_s = 0.0
        """How far a function in `trio.to_thread.run_sync` has slept ahead of the world."""
        self._waiting: list[tuple[trio.lowlevel.Task, Any]] = []
        self._sent_s = -1.0
        self._hold_ups = HOLD_UPS
        self._syncing = {"fsync", "fdatasync"}
        """The names of the functions that have synced in a thread."""
        self._thread_function = ""

    def after_send(self) -> None:
        """A program that uses files has given a packet to the network."""
        if self._hold_ups and self._rng.random() < 0.5:
            self._hold_ups -= 1
            self._stay_busy_for(self._rng.uniform(*HELD_UP_S))
        self._sent_s = max(self._clock.now, self.busy_until_s)

    def note_sync(self) -> None:
        """A program has synced. That takes time."""
        self.syncs += 1
        if self._clock.now <= self._sent_s + SYNC_S[0]:
            self._hold_ups = HOLD_UPS
        seconds = self.next_sync_s()
        if self.in_thread:
            self._syncing.add(self._thread_function)
            self.asleep_s += seconds
        else:
            self._stay_busy_for(seconds)

    def next_sync_s(self) -> float:
        """How long the next sync takes."""
        return self._rng.uniform(*SYNC_S) + (self._rng.uniform(*SLOWER_S) if self.slow else 0.0)

    def thread_start_delay_s(self, function: Any) -> float:
        """How long it takes until a thread begins. For one that syncs, other tasks must be able to come first."""
        return (
            self._rng.choice((0.0, self._rng.uniform(*HELD_UP_S))) if function_name(function) in self._syncing else 0.0
        )

    def on_thread_start(self, function: Any) -> None:
        """Note that `function` runs in a thread now."""
        self._thread_function = function_name(function)

    def wait_until(self, end_s: float) -> None:
        """The running code blocks until then: its thread, or else the whole host."""
        if self.in_thread:
            self.asleep_s = max(self.asleep_s, end_s - self._clock.now)
        else:
            self.busy_until_s = max(self.busy_until_s, end_s)

    def _stay_busy_for(self, seconds: float) -> None:
        self.busy_until_s = max(self._clock.now, self.busy_until_s) + seconds

    def defer_task(self, task: trio.lowlevel.Task) -> None:
        """Trio is about to give a task of the host a turn, but the host is busy."""
        tasks.skip_turn(task, partial(self._park_task, task))

    def _park_task(self, task: trio.lowlevel.Task, told: Any) -> None:
        if not self._waiting:
            self._clock.later(self.busy_until_s - self._clock.now, self._wake)
        self._waiting.append((task, told))

    def end(self) -> None:
        """The programs have ended."""
        self.busy_until_s = 0.0
        self._wake()

    def _wake(self) -> None:
        waiting, self._waiting = self._waiting, []
        for task, told in waiting:
            trio.lowlevel.reschedule(task, told)


def function_name(function: Any) -> str:
    """Return the name of the function that a thread was given, without its wrappers."""
    while isinstance(function, partial):
        is_wrapper = function.args and function_name(function.func) == "Context.run"  # as in `asyncio.to_thread`
        function = function.args[0] if is_wrapper else function.func
    return str(getattr(function, "__qualname__", type(function).__qualname__))
