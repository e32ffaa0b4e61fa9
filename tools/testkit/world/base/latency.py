"""The virtual time that a host spends in fsyncs and threads.

A sync takes effect at once, but the host's tasks do not run again until its duration has passed. So
`trio.current_time()` shows that time only from the next `await` on.

That alone would hide the bug of replying before the sync, because the sync would always be done by the time the reply
arrives. So a host that syncs right after a send is often stalled between the two. Any real process can be stalled like
that, so it harms no correct program.
"""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any

import trio

from shardkv.tools.testkit.world.base import tasks
from shardkv.tools.testkit.world.base.virtual_time import VirtualClock

FSYNC_DURATION_RANGE_S = (0.0002, 0.002)
"""The range of the duration of an fsync."""
SLOW_DISK_EXTRA_RANGE_S = (0.01, 0.2)
"""The range of the extra time that an fsync takes on a slow disk."""
STALL_AFTER_SEND_RANGE_S = (0.002, 0.006)
"""The range of a host's stall between a send and a sync. With the default latency, the packet arrives during the
stall."""
MAX_STALLS_AFTER_SEND = 2
"""How many stalls a host gets until it next syncs right after a send. The limit keeps other programs from being slowed
down."""


class HostLatency:
    """The simulated delays of one host: how long its fsyncs and threads take, and until when it is busy."""

    def __init__(self, clock: VirtualClock, rng: Random) -> None:
        self._clock, self._rng = clock, rng
        self.syncs = 0
        self.slow: bool | None = None
        self.busy_until_s = 0.0
        """The world time before which none of the host's tasks may run."""
        self.in_thread = False
        """Whether the running code is in a simulated thread, such as a function passed to `trio.to_thread.run_sync`."""
        self.asleep_s = 0.0
        """How long the running simulated thread has slept or blocked so far. Its clock is ahead of the world's by this
        much."""
        self._waiting: list[tuple[trio.lowlevel.Task, Any]] = []
        self._sent_s = -1.0
        self._stalls_left = MAX_STALLS_AFTER_SEND
        self._syncing = {"fsync", "fdatasync"}
        """The names of the functions that have synced in a thread."""
        self._thread_function = ""

    def after_send(self) -> None:
        """Record that a program that uses files has sent a packet, and possibly stall the host before it can sync."""
        if self._stalls_left and self._rng.random() < 0.5:
            self._stalls_left -= 1
            self._stay_busy_for(self._rng.uniform(*STALL_AFTER_SEND_RANGE_S))
        self._sent_s = max(self._clock.now, self.busy_until_s)

    def note_sync(self) -> None:
        """Count an fsync, and charge its duration to the running simulated thread, or else to the whole host."""
        self.syncs += 1
        if self._clock.now <= self._sent_s + FSYNC_DURATION_RANGE_S[0]:
            self._stalls_left = MAX_STALLS_AFTER_SEND
        seconds = self.next_sync_s()
        if self.in_thread:
            self._syncing.add(self._thread_function)
            self.asleep_s += seconds
        else:
            self._stay_busy_for(seconds)

    def next_sync_s(self) -> float:
        """Return a random duration for the next fsync."""
        return self._rng.uniform(*FSYNC_DURATION_RANGE_S) + (
            self._rng.uniform(*SLOW_DISK_EXTRA_RANGE_S) if self.slow else 0.0
        )

    def thread_start_delay_s(self, function: Any) -> float:
        """Return the delay before a thread starts to run `function`.

        It is 0 unless the function is known to sync. Then it may be a random stall, so that other tasks can get ahead
        of the sync.
        """
        return (
            self._rng.choice((0.0, self._rng.uniform(*STALL_AFTER_SEND_RANGE_S)))
            if thread_function_name(function) in self._syncing
            else 0.0
        )

    def on_thread_start(self, function: Any) -> None:
        """Note that `function` runs in a thread now."""
        self._thread_function = thread_function_name(function)

    def wait_until(self, end_s: float) -> None:
        """Block the running simulated thread, or else the whole host, until the world time `end_s`."""
        if self.in_thread:
            self.asleep_s = max(self.asleep_s, end_s - self._clock.now)
        else:
            self.busy_until_s = max(self.busy_until_s, end_s)

    def _stay_busy_for(self, seconds: float) -> None:
        self.busy_until_s = max(self._clock.now, self.busy_until_s) + seconds

    def defer_task(self, task: trio.lowlevel.Task) -> None:
        """Skip the step of `task` that Trio is about to run, and reschedule it for when the host is no longer busy."""
        tasks.sleep_instead_of_next_step(task, partial(self._park_task, task))

    def _park_task(self, task: trio.lowlevel.Task, next_send: Any) -> None:
        if not self._waiting:
            self._clock.later(self.busy_until_s - self._clock.now, self._wake)
        self._waiting.append((task, next_send))

    def end(self) -> None:
        """Clear the host's busy time and wake its deferred tasks, because its programs have ended."""
        self.busy_until_s = 0.0
        self._wake()

    def _wake(self) -> None:
        waiting, self._waiting = self._waiting, []
        for task, next_send in waiting:
            trio.lowlevel.reschedule(task, next_send)


def thread_function_name(function: Any) -> str:
    """Return the name of the function that a thread was given, without its wrappers."""
    while isinstance(function, partial):
        is_wrapper = function.args and thread_function_name(function.func) == "Context.run"  # as in `asyncio.to_thread`
        function = function.args[0] if is_wrapper else function.func
    return str(getattr(function, "__qualname__", type(function).__qualname__))
