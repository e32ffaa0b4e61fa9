"""`WaitableSocketBase`, through which tasks and asyncio loops wait for a simulated socket to become readable or
writable."""

from __future__ import annotations

import errno
import os
import select
from collections.abc import Callable
from selectors import EVENT_READ, EVENT_WRITE
from typing import NoReturn

import trio
from outcome import Error

WILDCARD_ADDRESSES = ("0.0.0.0", "::")
"""The IPv4 and IPv6 wildcard addresses, which stand for all addresses of a host."""


class WaitableSocketBase:
    """The base class for the kernel's side of a simulated socket, on which one task may wait to read and one to write.

    Subclasses define `readable` and `writable`.
    """

    def __init__(self) -> None:
        self._reader: trio.lowlevel.Task | None = None
        self._writer: trio.lowlevel.Task | None = None
        self.watchers: dict[int, tuple[int, Callable[[], None]]] = {}
        """The registrations of asyncio loops, by descriptor: the events that the loop waits for, and the callback that
        notifies it."""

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
        """Return the socket's current `poll` event mask."""
        return select.POLLIN * self.readable | select.POLLOUT * self.writable

    async def wait_readable(self) -> None:
        """Wait until the socket is readable, as `trio.lowlevel.wait_readable` does."""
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
        """Wait until the socket is writable, as `trio.lowlevel.wait_writable` does."""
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
        """Wake the task and the asyncio loops that are waiting for the socket to become readable."""
        if self.watchers:
            self._notify_watchers(EVENT_READ)
        if self._reader is not None:
            task, self._reader = self._reader, None
            trio.lowlevel.reschedule(task)

    def wake_writer(self) -> None:
        """Wake the task and the asyncio loops that are waiting for the socket to become writable."""
        if self.watchers:
            self._notify_watchers(EVENT_WRITE)
        if self._writer is not None:
            task, self._writer = self._writer, None
            trio.lowlevel.reschedule(task)

    def wake_for_close(self) -> None:
        """Raise `trio.ClosedResourceError` in the tasks that are waiting for the socket, because it is being closed."""
        waiting = [task for task in (self._reader, self._writer) if task is not None]
        self._reader = self._writer = None
        for task in waiting:
            trio.lowlevel.reschedule(task, Error(trio.ClosedResourceError("another task closed this socket")))


def raise_would_block() -> NoReturn:
    """Raise the `BlockingIOError` of a non-blocking call that would have to wait."""
    raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
