"""How a caller sends requests and waits for the replies: on Trio, and in a blocking thread. See also `asyncio_driver`.

A driver knows nothing of shards, sessions or retries. It waits only until the reply is late. `first_attempt` uses it.
"""

from __future__ import annotations

import select
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Protocol

import trio

from shardkv.raftlog.net.base import CallFailed, ReplyPending
from shardkv.raftlog.net.frames import encode_request
from shardkv.raftlog.net.tcp_client import TcpRpcClient, _Call, _Connection
from shardkv.raftlog.net.tcp_shared import AddressAndGid, BorrowedConnectionCall, SharedConnection, SharedRpcClient

MAX_CALLS_PER_CONNECTION = 512
"""The number of calls on one connection from which a driver adds no more. A batch is checked before any of it is sent,
so it may exceed this number. Further calls go to the client's loop, where they queue."""
MAX_SOCKET_READS_AFTER_TIMEOUT = 64
"""The most extra reads of a socket before its calls count as late. The caller may have been busy while the replies
arrived."""


class Call(Protocol):
    """One request on an open connection. If it is `answered`, `body` is the reply. If it was `sent`, that was at
    `began`."""

    sent: bool
    answered: bool
    body: Any
    began: float

    def prepare(self, method: int, args: list[Any], wait_s: float, until: float) -> int:
        """Set what to send, how long to wait for the reply, and when the deadline is. Returns the length of the
        request."""
        ...

    async def resume(self, timeout_s: float, keep: bool) -> Any:
        """Continue waiting, in the client's loop, for the reply to a call that was `sent`. The rest is as in
        `RpcClient.call`."""
        ...

    def drop(self) -> None:
        """Stop waiting for the reply. It may be called at any time, and again."""
        ...


class Driver(Protocol):
    """A way to make calls in the caller's task or thread."""

    now: Callable[[], float]
    """The clock of the client's loop."""
    may_stall: bool
    """Whether the program can pause a call (by blocking its thread or event loop) while the client's loop keeps
    running."""

    def call(self, address: str, gid: int) -> Call | None:
        """Return an unsent call, or None if there is no open connection with room that this caller can use."""
        ...

    def soon(self, call: Callable[[], object]) -> None:
        """Schedule `call` to run in the client's loop."""
        ...

    def send_and_wait(self, calls: Sequence[Any], has_write: bool) -> Awaitable[object]:
        """Send calls of this driver. Wait until each is answered, has failed, or is late. Some may not be `sent`."""
        ...


# --- on Trio ---------------------------------------------------------------------------------------------------------


class TrioDriver:
    """The `Driver` for callers in the client's own loop."""

    may_stall = False

    def __init__(self, rpc: TcpRpcClient) -> None:
        self._rpc = rpc
        self.now: Callable[[], float] = trio.current_time

    def call(self, address: str, gid: int) -> Call | None:
        """See `Driver.call`."""
        connection = self._rpc._connections.get((address, gid))
        if connection is None or connection.stream is None or connection.closed or connection.forked:
            return None
        return _TrioCall(self._rpc, connection) if len(connection.calls) < MAX_CALLS_PER_CONNECTION else None

    def soon(self, call: Callable[[], object]) -> None:
        """See `Driver.soon`."""
        call()

    async def send_and_wait(self, calls: Sequence[_TrioCall], has_write: bool) -> None:
        """See `Driver.send_and_wait`."""
        began = trio.current_time()
        for one in calls:
            one.began, one.sent = began, True
            one.connection.calls[one.number] = one.call
            one.connection.put(one.number, one.request)
        for one in calls:
            left_s = one.wait_s if one is calls[0] else began + one.wait_s - trio.current_time()
            with suppress(CallFailed):
                one.body = await self._rpc._reply(one.connection, one.number, one.call, left_s)
                one.answered = True


class _TrioCall:
    __slots__ = ("_rpc", "answered", "began", "body", "call", "connection", "number", "request", "sent", "wait_s")

    def __init__(self, rpc: TcpRpcClient, connection: _Connection) -> None:
        self._rpc = rpc
        self.connection = connection
        self.number = next(rpc._numbers)
        self.call = _Call(keep=True, firm=True)
        self.sent = self.answered = False
        self.body: Any = None
        self.began = 0.0

    def prepare(self, method: int, args: list[Any], wait_s: float, until: float) -> int:
        self.request, self.wait_s = encode_request(self.number, method, args), wait_s
        return len(self.request)

    async def resume(self, timeout_s: float, keep: bool) -> Any:
        if isinstance(self.call.failed, ReplyPending):
            self.call.failed = None
        return await self._rpc.resume(self.connection, self.number, self.call, timeout_s, keep)

    def drop(self) -> None:
        self.connection.drop(self.number)


# --- in a thread -----------------------------------------------------------------------------------------------------


class ThreadDriver:
    """The `Driver` for any number of threads. Each thread borrows a connection for itself for the duration of a
    call."""

    may_stall = True

    def __init__(self, rpc: SharedRpcClient) -> None:
        self._rpc = rpc
        self.now = rpc.now

    def call(self, address: str, gid: int) -> Call | None:
        """See `Driver.call`."""
        return _ThreadCall(self._rpc, (address, gid)) if self._rpc.find_free_connection((address, gid)) else None

    def soon(self, call: Callable[[], object]) -> None:
        """See `Driver.soon`."""
        self._rpc.soon(call)

    def send_and_wait(self, calls: Sequence[_ThreadCall], has_write: bool) -> Awaitable[object]:
        """See `Driver.send_and_wait`. It blocks the thread. The first call to a peer is the holder of the
        connection."""
        by_peer: dict[AddressAndGid, list[_ThreadCall]] = {}
        for call in calls:
            by_peer.setdefault(call.peer, []).append(call)
        for some in by_peer.values():
            self._send(some, has_write)
        for some in by_peer.values():
            if (shared := some[0].shared) is not None and shared.is_held_by(some[0]):
                self._wait(shared, some[0].give_up_time)
                shared.give_back(some[0])
        return _ALREADY_DONE

    def _send(self, calls: list[_ThreadCall], has_write: bool) -> None:
        first = calls[0]
        # Record the connection before taking it, because Ctrl-C can arrive right after `take` returns.
        shared = first.shared = self._rpc.find_free_connection(first.peer)
        if shared is not None and shared.take(first):
            if has_write:
                shared.read()
            if (now := self.now()) < first.until:
                for call in calls:
                    call.shared, call.began = shared, now
                shared.send(calls)

    def _wait(self, shared: SharedConnection, until: float) -> None:
        late_reads = 0
        while (
            shared.pending_calls
            and not (shared.why or shared.unsent_bytes)
            and late_reads < MAX_SOCKET_READS_AFTER_TIMEOUT
        ):
            if (left_s := until - self.now()) > 0:
                _wait_readable(shared.socket, left_s)
                shared.read()
            elif shared.read() is None:
                return
            else:
                late_reads += 1


class _ReadyAwaitable:
    """An awaitable that does not suspend."""

    def __await__(self) -> Any:
        return iter(())


_ALREADY_DONE = _ReadyAwaitable()


class _ThreadCall(BorrowedConnectionCall):
    __slots__ = ()

    def drop(self) -> None:
        super().drop()
        if self.shared is not None:
            self.shared.give_back(self)


def _wait_readable(data: socket.socket, seconds: float) -> None:
    if hasattr(select, "poll"):
        poll = select.poll()
        poll.register(data, select.POLLIN)
        poll.poll(1000 * seconds)
    else:  # Windows. Elsewhere `select` takes only low descriptors.
        select.select((data,), (), (), seconds)
