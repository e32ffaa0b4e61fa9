"""This module implements `World.cancellable`, with which a test marks a call. A sweep then runs the test many times, and
cancels the call after another step of its host each time."""

from __future__ import annotations

import asyncio
from typing import Any

import trio

from shardkv.tools.simnet.base import hangs
from shardkv.tools.simnet.base.current import playing, this_host
from shardkv.tools.simnet.sweeps.play import Play


class Cancellable:
    """This context manager marks a block that a sweep may cancel, to test how the code in it copes with cancellation. As
    with `trio.move_on_after`, the test then goes on after the block.

    A sweep runs one test many times, with a fault at another moment each time. `play` is the present one of those runs. If
    it is None, or the sweep does not try cancellations, the block runs undisturbed.
    """

    def __init__(self, play: Play | None) -> None:
        self.cancelled = False
        """This is true if the sweep has cancelled the block. The call in the block may have ended normally all the same."""
        self._play = play if play is not None and "cancel" in play.kinds else None
        self._scope: trio.CancelScope | None = None
        self._outer_nurseries = 0

    def __enter__(self) -> Cancellable:
        if self._play is None:
            return self
        self._host = this_host()
        self._host.after_a_step.append(self._offer)
        if playing.loop is None:
            self._task: Any = trio.lowlevel.current_task()
            self._outer_nurseries = len(self._task.child_nurseries)
            self._scope = trio.CancelScope().__enter__()
            self._offer("before its first step")  # a deadline of Trio can have passed already
        else:
            self._task = asyncio.current_task()
            self._earlier_requests = self._task.cancelling()
        return self

    def _offer(self, where: str = "") -> None:
        """Offer the present moment for cancelling the marked block, and cancel the block if this run of the test is the one
        that tries this moment.

        This is called whenever a task on the block's simulated host has run up to its next wait, because a real deadline
        could pass then. `where` describes the moment for the report; by default it says what the block is waiting for.
        """
        assert self._play is not None
        if self._play.struck:
            return
        where = where or hangs.awaiting(self._task, self._outer_nurseries)
        if self._play.offer(self._host.name, f" {where}", ("cancel",)):
            self._play.tell(f"a marked call on {self._host.name} is cancelled {where}")
            self.cancelled = True
            (self._scope or self._task).cancel()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: Any) -> bool | None:
        __tracebackhide__ = True
        if self._play is None:
            return False
        self._host.after_a_step.remove(self._offer)
        if self._scope is not None:
            return self._scope.__exit__(kind, error, traceback)
        # As in `asyncio.timeout`, the exception goes on if somebody else has cancelled the task, too.
        is_ours = self.cancelled and self._task.uncancel() <= self._earlier_requests
        return is_ours and isinstance(error, asyncio.CancelledError)
