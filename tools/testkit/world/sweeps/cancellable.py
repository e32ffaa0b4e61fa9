"""The implementation of `World.cancellable`, which marks a block. A sweep cancels the block after a different step of
its host in each run."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import trio

from shardkv.tools.common.user_code import calling_user_line
from shardkv.tools.testkit.world.base import hangs
from shardkv.tools.testkit.world.base.current import CURRENT_HOST, active, require_live_host
from shardkv.tools.testkit.world.sweeps.sweep_run import FINE_POINT_SERIES, SweepRun


class MarkedCalls(trio.abc.Instrument):
    """The marked blocks that are open in one run of a sweep.

    A deadline can pass when a task is woken but has not run. Its wait then succeeds, and its next `await` raises. On
    asyncio the wake-up is a callback, and so has a point after it. On Trio, this instrument adds that point.
    """

    def __init__(self, run: SweepRun) -> None:
        self.run = run
        self.open: list[Cancellable] = []

    def open_on_host(self, host: str) -> list[Cancellable]:
        """Return the marked blocks that are currently running on the host named `host`."""
        return [call for call in self.open if call._host.name == host]

    def _open_on_host_of(self, task: trio.lowlevel.Task) -> list[Cancellable]:
        host = task.context.get(CURRENT_HOST) if self.open else None
        return [] if host is None or host.on_asyncio else self.open_on_host(host.name)

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        """Note, in each open block on the host of `task`, that a task has been woken."""
        for call in self._open_on_host_of(task):
            call._has_new_wake_up = True

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """Offer a cancellation point between the wake-up of `task` and its step, for each open block on its host.

        This also notices when a pending cancellation is really delivered to the block.
        """
        for call in self._open_on_host_of(task):
            # Trio does not tell in any public way whether an `await` is about to raise.
            if call._is_pending and isinstance(getattr(task._next_send, "error", None), trio.Cancelled):
                call.cancelled |= call._has_task(task)
            # Without a wake-up since the host's last step, this point would equal the one after that step.
            if call._has_new_wake_up and call._is_chosen(
                "when a task is woken but has not run", series=FINE_POINT_SERIES
            ):
                call._cancel_if_it_awaits()


class Cancellable:
    """A context manager for a block that a sweep may cancel, to test how the code in it copes with cancellation. As
    with `trio.move_on_after`, the test then goes on after the block.

    Without `calls`, which only a sweep of cancellations has, the block runs undisturbed.
    """

    def __init__(self, calls: MarkedCalls | None) -> None:
        self.cancelled = False
        """Whether the sweep has cancelled the block. The call in the block may have ended normally all the same, for
        example if it swallows the cancellation."""
        self._calls = calls
        self._scope: trio.CancelScope | None = None
        self._outer_nurseries = 0
        self._has_new_wake_up = False
        self._is_pending = False
        """Whether the block's scope was cancelled at a moment after which the block may finish without another
        `await`."""

    def __enter__(self) -> Cancellable:
        if self._calls is None:
            return self
        self._run, self._host = self._calls.run, require_live_host()
        self._line = str(calling_user_line(sys._getframe(1)))
        self._run.marked_lines.setdefault(self._line, False)
        self._calls.open.append(self)
        self._host.after_a_step.append(self._after_a_step)
        if active.loop is None:
            self._task: Any = trio.lowlevel.current_task()
            self._outer_nurseries = len(self._task.child_nurseries)
            self._scope = trio.CancelScope().__enter__()
            if self._offer_cancel("before its first step"):  # a deadline of Trio can have passed already
                self._cancel()
        else:
            self._task = asyncio.current_task()
            self._earlier_requests = self._task.cancelling()
        return self

    def _after_a_step(self) -> None:
        """Offer a cancellation point after a task of the host has run up to its next wait, where a real deadline could
        pass."""
        self._run.marked_lines[self._line] = True
        self._has_new_wake_up = False
        if self._is_chosen():
            self._cancel()

    def _is_chosen(self, when: str = "", *, series: str = "") -> bool:
        """Offer the sweep a cancellation point where the block is waiting, and return whether the caller must cancel
        it.

        `when` is added to the point's description.
        """
        if not self._run.is_counting_points(series=series):  # walking the stack is expensive
            return False
        where = hangs.format_await_site(self._task, self._outer_nurseries)
        return self._offer_cancel(f"{where}, {when}" if when else where, series=series)

    def _offer_cancel(self, where: str, *, series: str = "") -> bool:
        if is_chosen := bool(self._run.offer_fault(self._host.name, f" {where}", ("cancel",), series=series)):
            self._run.record_fault(f"a marked call on {self._host.name} is cancelled {where}")
        return is_chosen

    def _cancel(self) -> None:
        assert self._calls is not None
        if self in self._calls.open:  # a part of a packet may have been all that it waited for
            self.cancelled = True
            (self._scope or self._task).cancel()

    def _cancel_if_it_awaits(self) -> None:
        """Cancel the block at a fine point. On Trio its last wait may have succeeded already, so `cancelled` becomes
        true only when an `await` raises. Otherwise a test that repeats a cancelled call would repeat a finished one."""
        if self._scope is None:  # asyncio raises even in a task that is woken
            self._cancel()
        else:
            self._is_pending = True
            self._scope.cancel()

    def _has_task(self, task: trio.lowlevel.Task) -> bool:
        """Return whether this is the block's task, or one in a nursery that the block has opened."""
        nurseries = self._task.child_nurseries[self._outer_nurseries :]
        nursery = task.parent_nursery
        while nursery is not None and nursery not in nurseries:
            nursery = nursery.parent_task.parent_nursery
        return task is self._task or nursery is not None

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: Any) -> bool | None:
        __tracebackhide__ = True
        if self._calls is None:
            return False
        self._calls.open.remove(self)
        self._host.after_a_step.remove(self._after_a_step)
        if self._scope is not None:
            try:
                return self._scope.__exit__(kind, error, traceback)
            finally:
                self.cancelled |= self._scope.cancelled_caught  # a thread can raise it too, without Trio's scheduler
        # As in `asyncio.timeout`, the exception goes on if somebody else has cancelled the task, too.
        is_ours = self.cancelled and self._task.uncancel() <= self._earlier_requests
        return is_ours and isinstance(error, asyncio.CancelledError)
