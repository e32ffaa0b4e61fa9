"""The driver for the tasks of an asyncio loop; see `drivers`. Only programs on asyncio load this module.

The requests of one turn of the loop leave in one write, and one timer serves all calls.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from math import inf

from shardkv.client.drivers import LATE_READS, Call, open_wire
from shardkv.raftlog.net.tcp_shared import Guest, SharedRpcClient, Wire


class AsyncioDriver:
    """For the tasks of the loop that makes it. Those of other loops get no calls here, nor do those of a loop that cannot
    watch a socket for others, such as the proactor of Windows."""

    may_stall = True

    def __init__(self, rpc: SharedRpcClient) -> None:
        self._rpc = rpc
        self.now = rpc.now
        self._loop = asyncio.get_running_loop()
        self._can_watch = True
        self._copies: dict[Wire, socket.socket] = {}
        """Of the sockets that the loop watches. Another thread closes the original, and its number may be used again."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = inf
        self._queue: list[_AsyncioCall] = []
        """The calls of this turn."""
        self._has_write = False
        self._woken = 0
        """How many calls the last read has ended. If it was one, no other task is likely to call in the same turn."""
        self._ended: deque[_AsyncioCall] = deque()
        """The calls that another thread has ended."""
        self._is_told = False

    def call(self, address: str, gid: int) -> Call | None:
        """See `Driver.call`."""
        if asyncio._get_running_loop() is not self._loop:  # None after a fork
            return None
        wire = open_wire(self._rpc, address, gid, len(self._queue))
        if wire is None or not (wire in self._copies or self._watch(wire)):
            return None
        call = _AsyncioCall(wire)
        call.driver = self
        return call

    def soon(self, call: Callable[[], object]) -> None:
        """See `Driver.soon`."""
        self._rpc.soon(call)

    def make(self, calls: Sequence[_AsyncioCall], has_write: bool) -> Awaitable[object]:
        """See `Driver.make`."""
        is_first = not self._queue
        for call in calls:
            call.future = self._loop.create_future()
        self._queue += calls
        self._has_write |= has_write
        if is_first and (self._woken > 1 or calls[0].wire.guests):
            self._loop.call_soon(self._flush)
        elif is_first:
            self._flush()
        return calls[0].future if len(calls) == 1 else _all_of(calls)

    def _flush(self) -> None:
        """The time of a call begins here: the loop may have been blocked since it was made."""
        calls, look, self._queue, self._has_write = self._queue, self._has_write, [], False
        now, wait_s, by_wire = self.now(), inf, dict[Wire, list[_AsyncioCall]]()
        for call in calls:
            if not (call.ended or call.future.done()):  # cancelled
                call.began = now
                by_wire.setdefault(call.wire, []).append(call)
                if call.wait_s < wait_s:
                    wait_s = call.wait_s
        self._wake_at(now + wait_s)
        for wire, some in by_wire.items():
            wire.send(some, self, look=look)

    def _watch(self, wire: Wire) -> bool:
        copy = wire.copy() if self._can_watch else None
        if copy is None:
            return False
        self._copies[wire] = copy
        try:
            self._loop.add_reader(copy.fileno(), self._read, wire)
        except NotImplementedError:
            self._can_watch = False
            self._forget(wire)
        return self._can_watch

    def _read(self, wire: Wire) -> None:
        self._woken = 0
        wire.read(self)
        if wire.why:
            self._forget(wire)

    def _forget(self, wire: Wire) -> None:
        if (copy := self._copies.pop(wire, None)) is not None:
            if self._can_watch:
                self._loop.remove_reader(copy.fileno())
            self._rpc.copies.discard(copy)
            copy.close()

    def close(self) -> None:
        """Leave nothing in the loop. The network is closed before, which ends all calls."""
        if self._loop.is_running() and asyncio._get_running_loop() is not self._loop:
            self._loop.call_soon_threadsafe(self.close)
            return
        for wire in list(self._copies):
            self._forget(wire)
        if self._timer is not None:
            self._timer.cancel()

    def _wake_at(self, at: float) -> None:
        if at < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at, self._timer = at, self._loop.call_later(at - self.now(), self._wake_late)

    def _wake_late(self) -> None:
        self._timer_at, self._timer, now = inf, None, self.now()
        for wire in list(self._copies):
            calls = [call for call in list(wire.guests.values()) if isinstance(call, _AsyncioCall)]
            late = [call for call in calls if call.began + call.wait_s <= now and not call.future.done()]
            for _ in range(LATE_READS if late else 0):
                if not wire.read(self):
                    break
            for call in late:
                call.wake(self)
            self._wake_at(min((call.began + call.wait_s for call in calls if not call.future.done()), default=inf))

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


async def _all_of(calls: Sequence[_AsyncioCall]) -> None:
    for call in calls:
        await call.future


class _AsyncioCall(Guest):
    __slots__ = ("driver", "future")
    driver: AsyncioDriver
    future: asyncio.Future[None]

    def wake(self, reader: object) -> None:
        if reader is not self.driver:
            self.driver._tell(self)
        elif not self.future.done():
            self.driver._woken += 1
            self.future.set_result(None)
