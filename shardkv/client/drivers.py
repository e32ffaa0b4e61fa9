"""How a caller sends requests and waits for the replies: on Trio, and in a blocking thread. See also `asyncio_driver`.

A driver knows nothing of shards, sessions or retries. It waits only until the reply is late. `first_attempt` uses it.
"""

from __future__ import annotations

import select
import socket
from collections.abc import Awaitable, Callable, Sequence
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
THREADS_IN_LINE = 32
"""With so many threads waiting for a connection, further calls go to the client's loop, which sends many in one write. Beside
a thread that computes, each turn takes tens of milliseconds, and the loop waits in the same line."""
LATE_READS = 64
"""How often a socket is read before its calls count as late. The caller may have been busy while the replies came."""


class Call(Protocol):
    """One request on an open connection. If it is `answered`, `body` is the reply. It was sent at `began`."""

    answered: bool
    body: Any
    began: float

    def prepare(self, method: int, args: list[Any], wait_s: float) -> int:
        """Say what to send, and how long to wait for the reply. Returns the length of the request."""
        ...

    async def resume(self, timeout_s: float, keep: bool) -> Any:
        """After `Driver.make`, in the client's loop: go on as `RpcClient.call` does."""
        ...

    def drop(self) -> None:
        """Nobody wants the reply any more. It may be called at any time, and again."""
        ...


class Driver(Protocol):
    """Makes calls where the caller is."""

    now: Callable[[], float]
    """The clock of the client's loop."""
    may_stall: bool
    """Whether the program can keep a call from going on while the client's loop runs."""

    def call(self, address: str, gid: int) -> Call | None:
        """A call that is not made yet. None if there is no open connection with room, or if this caller cannot use it."""
        ...

    def soon(self, call: Callable[[], object]) -> None:
        """Make a call in the client's loop."""
        ...

    def make(self, calls: Sequence[Any], has_write: bool) -> Awaitable[object]:
        """Send calls of this driver. Wait until each is answered, has failed, or is late."""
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

    may_stall = False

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

    async def make(self, calls: Sequence[_TrioCall], has_write: bool) -> None:
        """See `Driver.make`."""
        began = trio.current_time()
        for one in calls:
            one.began = began
            one.connection.calls[one.number] = one.call
            one.connection.put(one.number, one.request)
        for one in calls:
            left_s = one.wait_s if one is calls[0] else began + one.wait_s - trio.current_time()
            with suppress(CallFailed):
                one.body = await self._rpc._reply(one.connection, one.number, one.call, left_s)
                one.answered = True


class _TrioCall:
    __slots__ = ("_rpc", "answered", "began", "body", "call", "connection", "number", "request", "wait_s")

    def __init__(self, rpc: TcpRpcClient, connection: _Connection) -> None:
        self._rpc = rpc
        self.connection = connection
        self.number = next(rpc._numbers)
        self.call = _Call(keep=True, firm=True)
        self.answered = False
        self.body: Any = None
        self.began = 0.0

    def prepare(self, method: int, args: list[Any], wait_s: float) -> int:
        self.request, self.wait_s = encode_request(self.number, method, args), wait_s
        return len(self.request)

    async def resume(self, timeout_s: float, keep: bool) -> Any:
        if isinstance(self.call.failed, StillOut):
            self.call.failed = None
        return await self._rpc.resume(self.connection, self.number, self.call, timeout_s, keep)

    def drop(self) -> None:
        self.connection.drop(self.number)


# --- in a thread -----------------------------------------------------------------------------------------------------


class ThreadDriver:
    """For any number of threads. They share the connections. One of them waits at the socket and reads for all. When it has
    its own reply, the next one takes its place."""

    may_stall = False

    def __init__(self, rpc: SharedRpcClient) -> None:
        self._rpc = rpc
        self.now = rpc.now

    def call(self, address: str, gid: int) -> Call | None:
        """See `Driver.call`."""
        wire = open_wire(self._rpc, address, gid)
        if wire is None or len(wire.waiting) >= THREADS_IN_LINE:
            return None
        return _ThreadCall(wire) if wire.bell is not None or wire.add_bell() else None

    def soon(self, call: Callable[[], object]) -> None:
        """See `Driver.soon`."""
        self._rpc.soon(call)

    def make(self, calls: Sequence[_ThreadCall], has_write: bool) -> Awaitable[object]:
        """See `Driver.make`. It blocks the thread."""
        began, by_wire = self.now(), dict[Wire, list[_ThreadCall]]()
        for call in calls:
            call.began = began
            by_wire.setdefault(call.wire, []).append(call)
        for wire, some in by_wire.items():
            wire.send(some, some[0], look=has_write)
        for call in calls:
            if not call.ended:
                call.wait()
        return _OVER


class _Over:
    """To await this does not suspend."""

    def __await__(self) -> Any:
        return iter(())


_OVER = _Over()


class _ThreadCall(Guest):
    _woken: SimpleQueue[None] | None = None
    """There is one while the thread waits for this call."""

    def wait(self) -> None:
        wire, now, until = self.wire, self.wire.rpc.now, self.began + self.wait_s
        woken = self._woken = SimpleQueue()
        while not self.ended and not wire.why and (left_s := until - now()) > 0:
            if wire.reader.setdefault(None, self) is not self:
                with suppress(Empty):
                    woken.get(timeout=left_s)
            elif not self.ended:  # from here on the bell rings
                self._watch(left_s)
        for _ in range(LATE_READS):
            if self.ended or not wire.read(self):
                break
        self._leave()

    def _watch(self, seconds: float) -> None:
        wire = self.wire
        assert wire.bell is not None
        if _has_rung(wire.socket, wire.bell[0], seconds):
            wire.hush()
        wire.read(self)

    def _leave(self) -> None:
        """Let another thread wait at the socket."""
        wire, self._woken = self.wire, None
        if wire.reader.get(None) is self:
            del wire.reader[None]
        if wire.guests and not wire.reader:
            for other in list(wire.guests.values()):
                if isinstance(other, _ThreadCall) and (woken := other._woken) is not None:
                    woken.put(None)
                    return

    def wake(self, reader: object) -> None:
        if reader is not self and (woken := self._woken) is not None:
            woken.put(None)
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
