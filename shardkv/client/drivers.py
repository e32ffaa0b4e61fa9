"""How a caller sends one request and waits for the reply: on Trio, and in a blocking thread. See also `asyncio_driver`.

A driver knows nothing of shards, sessions or retries. It waits only until the reply is late. `first_attempt` uses it.
"""

from __future__ import annotations

import select
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, Protocol

import trio

from shardkv.raftlog.net.base import CallFailed, StillOut
from shardkv.raftlog.net.frames import encode_request
from shardkv.raftlog.net.tcp_client import TcpRpcClient, _Call, _Connection
from shardkv.raftlog.net.tcp_shared import Guest, SharedRpcClient, Wire

CALLS_AT_ONCE = 512
"""With so many calls on a connection, further ones go to the client's loop, where they take turns."""


class Call(Protocol):
    """One request on an open connection. If it is `answered`, `body` is the reply. It was sent at `began`."""

    answered: bool
    body: Any
    began: float

    def make(self, method: int, args: list[Any], wait_s: float, is_write: bool) -> Awaitable[object]:
        """Send the request. Wait until it is answered or has failed, but at most `wait_s`."""
        ...

    async def resume(self, timeout_s: float, keep: bool) -> Any:
        """After `make`, in the client's loop: go on as `RpcClient.call` does."""
        ...

    def drop(self) -> None:
        """Nobody wants the reply any more. It may be called at any time, and again."""
        ...


class Driver(Protocol):
    """Makes calls where the caller is."""

    now: Callable[[], float]
    """The clock of the client's loop."""

    def call(self, address: str, gid: int) -> Call | None:
        """A call that is not made yet. None if there is no open connection with room, or if this caller cannot use it."""
        ...

    def soon(self, call: Callable[[], object]) -> None:
        """Make a call in the client's loop."""
        ...


def open_wire(rpc: SharedRpcClient, address: str, gid: int, queued: int = 0) -> Wire | None:
    """The connection, if it has room for a guest after those that are `queued`."""
    wire = rpc.wires.get((address, gid))
    if wire is None or wire.why or wire.rest or queued + len(wire.guests) + len(wire.connection.calls) >= CALLS_AT_ONCE:
        return None
    return wire


# --- on Trio ---------------------------------------------------------------------------------------------------------


class TrioDriver:
    """For callers in the client's own loop."""

    def __init__(self, rpc: TcpRpcClient) -> None:
        self._rpc = rpc
        self.now: Callable[[], float] = trio.current_time

    def call(self, address: str, gid: int) -> Call | None:
        """See `Driver.call`."""
        connection = self._rpc._connections.get((address, gid))
        if connection is None or connection.stream is None or connection.closed or connection.forked:
            return None
        return _TrioCall(self._rpc, connection) if len(connection.calls) < CALLS_AT_ONCE else None

    def soon(self, call: Callable[[], object]) -> None:
        """See `Driver.soon`."""
        call()


class _TrioCall:
    __slots__ = ("_call", "_connection", "_number", "_rpc", "answered", "began", "body")

    def __init__(self, rpc: TcpRpcClient, connection: _Connection) -> None:
        self._rpc = rpc
        self._connection = connection
        self._number = next(rpc._numbers)
        self._call = _Call(keep=True, firm=True)
        self.answered = False
        self.body: Any = None
        self.began = trio.current_time()

    async def make(self, method: int, args: list[Any], wait_s: float, is_write: bool) -> None:
        connection, number = self._connection, self._number
        connection.put(number, encode_request(number, method, args))
        connection.calls[number] = self._call
        try:
            self.body = await self._rpc._reply(connection, number, self._call, wait_s)
        except CallFailed:
            return
        self.answered = True

    async def resume(self, timeout_s: float, keep: bool) -> Any:
        if isinstance(self._call.failed, StillOut):
            self._call.failed = None
        return await self._rpc.resume(self._connection, self._number, self._call, timeout_s, keep)

    def drop(self) -> None:
        self._connection.drop(self._number)


# --- in a thread -----------------------------------------------------------------------------------------------------


class ThreadDriver:
    """For any number of threads. They share the connections. One of them waits at the socket and reads for all. When it has
    its own reply, the next one takes its place."""

    def __init__(self, rpc: SharedRpcClient) -> None:
        self._rpc = rpc
        self.now = rpc.now

    def call(self, address: str, gid: int) -> Call | None:
        """See `Driver.call`."""
        wire = open_wire(self._rpc, address, gid)
        return _ThreadCall(wire) if wire is not None and (wire.bell is not None or wire.add_bell()) else None

    def soon(self, call: Callable[[], object]) -> None:
        """See `Driver.soon`."""
        self._rpc.soon(call)


class _Over:
    """To await this does not suspend."""

    def __await__(self) -> Any:
        return iter(())


_OVER = _Over()


class _ThreadCall(Guest):
    __slots__ = ("_is_waiting", "_woken")

    def make(self, method: int, args: list[Any], wait_s: float, is_write: bool) -> Awaitable[object]:
        wire, now = self.wire, self.wire.rpc.now
        self.request = encode_request(self.number, method, args)
        self._woken: SimpleQueue[None] = SimpleQueue()
        self._is_waiting = True
        self.began = now()
        wire.send((self,), self, look=is_write)
        left_s = wait_s
        while left_s > 0 and not self.ended and not wire.why:
            if wire.reader.setdefault(None, self) is not self:
                with suppress(Empty):
                    self._woken.get(timeout=left_s)
            elif not self.ended:  # from here on the bell rings
                self._watch(left_s)
            left_s = self.began + wait_s - now()
        if not self.ended:
            wire.read(self)  # this thread may have been paused while the reply came
        self._leave()
        return _OVER

    def _watch(self, seconds: float) -> None:
        wire = self.wire
        assert wire.bell is not None
        if _has_rung(wire.socket, wire.bell[0], seconds):
            wire.hush()
        wire.read(self)

    def _leave(self) -> None:
        """Let another thread wait at the socket."""
        wire, self._is_waiting = self.wire, False
        if wire.reader.get(None) is self:
            del wire.reader[None]
        if wire.guests and not wire.reader:
            for other in list(wire.guests.values()):
                if isinstance(other, _ThreadCall) and other._is_waiting:
                    other._woken.put(None)
                    return

    def wake(self, reader: object) -> None:
        if reader is not self:
            self._woken.put(None)
            if self.wire.reader.get(None) is self:
                self.wire.ring()

    def drop(self) -> None:
        super().drop()
        self._leave()


def _has_rung(data: socket.socket, bell: socket.socket, seconds: float) -> bool:
    """Wait until one of the two can be read, or is closed. Returns whether that is the bell."""
    try:
        if not hasattr(select, "poll"):  # Windows. Elsewhere `select` takes only low descriptors.
            return bell in select.select((data, bell), (), (), seconds)[0]
        poll, number = select.poll(), bell.fileno()
        poll.register(data, select.POLLIN)
        poll.register(number, select.POLLIN)
        return (number, select.POLLIN) in poll.poll(1000 * seconds)
    except (OSError, ValueError):
        if data.fileno() >= 0:  # so it is the error of a signal handler
            raise
        return False
