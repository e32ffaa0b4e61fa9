"""What tasks wait for: a simulated socket to become readable or writable."""

from __future__ import annotations

import errno
import os
import select
from collections.abc import Callable
from selectors import EVENT_READ, EVENT_WRITE
from typing import NoReturn

import trio
from outcome import Error

ANYWHERE = ("0.0.0.0", "::")
"""The addresses that stand for all of a host's own."""


class Waitable:
    """One task may wait to read, and one to write. `readable` and `writable` are what they wait for."""

    def __init__(self) -> None:
        self._reader: trio.lowlevel.Task | None = None
        self._writer: trio.lowlevel.Task | None = None
        self.watchers: dict[int, tuple[int, Callable[[], None]]] = {}
        """By descriptor: the events for which an asyncio loop waits, and what tells it."""

    @property
    def has_writer(self) -> bool:
        """Whether a task or a loop waits to write."""
        if self.watchers and any(events & EVENT_WRITE for events, _ in self.watchers.values()):
            return True
        return self._writer is not None

    def _notify_watchers(self, event: int) -> None:
        for events, tell in self.watchers.values():
            if events & event:
                tell()

    @property
    def readable(self) -> bool:
        """Whether reading would not have to wait."""
        raise NotImplementedError

    @property
    def writable(self) -> bool:
        """Whether writing would not have to wait."""
        return True

    def events(self) -> int:
        """What `poll` says."""
        return select.POLLIN * self.readable | select.POLLOUT * self.writable

    async def wait_readable(self) -> None:
        """As `trio.lowlevel.wait_readable`."""
        if self._reader is not None:
            raise trio.BusyResourceError("another task is already reading from this socket")
        if self.readable:
            await trio.lowlevel.checkpoint()
            return

        def abort(_: object) -> trio.lowlevel.Abort:
            self._reader = None
            return trio.lowlevel.Abort.SUCCEEDED

        self._reader = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(abort)

    async def wait_writable(self) -> None:
        """As `trio.lowlevel.wait_writable`."""
        if self._writer is not None:
            raise trio.BusyResourceError("another task is already writing to this socket")
        if self.writable:
            await trio.lowlevel.checkpoint()
            return

        def abort(_: object) -> trio.lowlevel.Abort:
            self._writer = None
            return trio.lowlevel.Abort.SUCCEEDED

        self._writer = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(abort)

    def wake_reader(self) -> None:
        """It is readable now."""
        if self.watchers:
            self._notify_watchers(EVENT_READ)
        if self._reader is not None:
            task, self._reader = self._reader, None
            trio.lowlevel.reschedule(task)

    def wake_writer(self) -> None:
        """It is writable now."""
        if self.watchers:
            self._notify_watchers(EVENT_WRITE)
        if self._writer is not None:
            task, self._writer = self._writer, None
            trio.lowlevel.reschedule(task)

    def wake_for_close(self) -> None:
        """The program closes it while its own tasks wait: they get the error that Trio raises then."""
        waiting = [task for task in (self._reader, self._writer) if task is not None]
        self._reader = self._writer = None
        for task in waiting:
            trio.lowlevel.reschedule(task, Error(trio.ClosedResourceError("another task closed this socket")))


def would_block() -> NoReturn:
    """The error of a non-blocking call that would have to wait."""
    raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
