"""The driver for the tasks of an asyncio loop; see `drivers`. Only programs on asyncio load this module.

The requests of one turn of the loop leave in one write, and one timer serves all calls.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from typing import Any

from shardkv.client.drivers import Call, open_wire
from shardkv.raftlog.net.frames import encode_request
from shardkv.raftlog.net.tcp_shared import Guest, SharedRpcClient, Wire

LATE_READS = 64
"""How often a socket is read before its calls count as late. The loop may have been blocked while the replies came."""


class AsyncioDriver:
    """For the tasks of the loop that makes it. Those of other loops get no calls here, nor do those of a loop that cannot
    watch a socket for others, such as the proactor of Windows."""

    def __init__(self, rpc: SharedRpcClient) -> None:
        self._rpc = rpc
        self.now = rpc.now
        self._loop = asyncio.get_running_loop()
        self._can_watch = True
        self._lines: dict[Wire, _Line] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = inf
        self._ended: deque[_AsyncioCall] = deque()
        """The calls that another thread has ended."""
        self._is_told = False

    def call(self, address: str, gid: int) -> Call | None:
        """See `Driver.call`."""
        if asyncio._get_running_loop() is not self._loop:  # None after a fork
            return None
        line = self._lines.get(self._rpc.wires.get((address, gid)))  # type: ignore[arg-type]
        wire = open_wire(self._rpc, address, gid, 0 if line is None else len(line.queue))
        if wire is None or ((line is None or line.wire is not wire) and (line := self._watch(wire)) is None):
            return None
        call = _AsyncioCall(wire)
        call.line = line
        return call

    def soon(self, call: Callable[[], object]) -> None:
        """See `Driver.soon`."""
        self._rpc.soon(call)

    def _watch(self, wire: Wire) -> _Line | None:
        """The loop gets a copy of the socket. Another thread closes the original, and its number may then be used again."""
        copy = wire.copy() if self._can_watch else None
        if copy is None:
            return None
        line = self._lines[wire] = _Line(self, wire, copy)
        try:
            self._loop.add_reader(copy.fileno(), line.read)
        except NotImplementedError:
            self._can_watch = False
            self._forget(line)
            return None
        return line

    def _forget(self, line: _Line) -> None:
        if self._lines.pop(line.wire, None) is not None:
            if self._can_watch:
                self._loop.remove_reader(line.copy.fileno())
            self._rpc.copies.discard(line.copy)
            line.copy.close()

    def close(self) -> None:
        """Leave nothing in the loop. The network is closed before, which ends all calls."""
        if self._loop.is_running() and asyncio._get_running_loop() is not self._loop:
            self._loop.call_soon_threadsafe(self.close)
            return
        for line in list(self._lines.values()):
            self._forget(line)
        if self._timer is not None:
            self._timer.cancel()

    def _wake_at(self, at: float) -> None:
        if at < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at, self._timer = at, self._loop.call_later(at - self.now(), self._wake_late)

    def _wake_late(self) -> None:
        self._timer_at, self._timer, now = inf, None, self.now()
        for wire in list(self._lines):
            calls = [call for call in list(wire.guests.values()) if isinstance(call, _AsyncioCall)]
            late = [call for call in calls if call.until <= now and not call.future.done()]
            for _ in range(LATE_READS if late else 0):
                if not wire.read(self):
                    break
            for call in late:
                call.wake(self)
            self._wake_at(min((call.until for call in calls if not call.future.done()), default=inf))

    def _tell(self, call: _AsyncioCall) -> None:
        """From any thread."""
        self._ended.append(call)
        if not self._is_told:
            self._is_told = True
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._wake_ended)

    def _wake_ended(self) -> None:
        self._is_told = False
        while self._ended:
            self._ended.popleft().wake(self)


class _Line:
    """A connection in this loop. `queue` has the calls of this turn."""

    def __init__(self, driver: AsyncioDriver, wire: Wire, copy: socket.socket) -> None:
        self.driver = driver
        self.wire = wire
        self.copy = copy
        self.queue: list[_AsyncioCall] = []
        self.woken = 0
        """How many tasks the last read has woken. If it was one, no others are likely to call in the same turn."""
        self._has_write = False

    def read(self) -> None:
        self.woken = 0
        self.wire.read(self.driver)
        if self.wire.why:
            self.driver._forget(self)

    def add(self, call: _AsyncioCall, is_write: bool) -> None:
        self.queue.append(call)
        self._has_write |= is_write
        if len(self.queue) == 1:
            if self.woken > 1 or self.wire.guests:
                self.driver._loop.call_soon(self._flush)
            else:
                self._flush()

    def _flush(self) -> None:
        """The time of a call begins here: the loop may have been blocked since it was made."""
        calls, self.queue = [call for call in self.queue if not call.future.done()], []
        look, self._has_write = self._has_write, False
        now, first = self.driver.now(), inf
        for call in calls:
            call.began = now
            call.until += now
            if call.until < first:
                first = call.until
        if calls:
            self.driver._wake_at(first)
            self.wire.send(calls, self.driver, look=look)


class _AsyncioCall(Guest):
    __slots__ = ("future", "line", "until")
    line: _Line

    def make(self, method: int, args: list[Any], wait_s: float, is_write: bool) -> Awaitable[object]:
        self.request = encode_request(self.number, method, args)
        self.until = wait_s
        self.future: asyncio.Future[None] = self.line.driver._loop.create_future()
        self.line.add(self, is_write)
        return self.future

    def wake(self, reader: object) -> None:
        line = self.line
        if reader is not line.driver:
            line.driver._tell(self)
        elif not self.future.done():
            line.woken += 1
            self.future.set_result(None)
