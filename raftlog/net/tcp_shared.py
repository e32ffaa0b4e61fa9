"""Connections that a Trio loop shares with callers in other threads.

`SharedRpcClient` is a `TcpRpcClient`: its loop dials, shakes hands, and makes calls as usual. But a caller in another thread
may also write a request to an open connection, and read the reply, without waking the loop. Such a call is a `Guest`. If its
reply is late, the loop takes it over (`Guest.resume`).

**The rules**:

* Whoever reads the socket passes on all replies that it finds. So nobody depends on a thread that is busy elsewhere.
* Ctrl-C may come at any point. If it comes while bytes are half sent or half read, the connection ends.
* The loop never waits long for another thread (`STUCK_S`).
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from threading import RLock, get_ident
from typing import Any

import trio

from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.net.base import CallFailed
from shardkv.raftlog.net.frames import SENT_BYTES, encode_batch, encode_request
from shardkv.raftlog.net.tcp_client import TcpRpcClient, _Call, _Connection, disown
from shardkv.raftlog.net.tcp_link import RECEIVE_BYTES
from shardkv.raftlog.net.tls import Stream, TlsStream

STUCK_S = 0.5
"""A thread holds a connection for microseconds. If one still does after twice this time, for example because a signal handler
has interrupted it and makes a call of its own, the connection ends. Twice, because the whole process may have been paused."""
REST_S = 1.0
"""The loop does not watch a connection on which it has no calls, until the guests have stayed away for this long."""


class Guest:
    """A call that is made outside the loop. It has `ended` when it is `answered` with a `body`, or its connection is lost."""

    __slots__ = ("answered", "began", "body", "ended", "number", "request", "sent", "wait_s", "wire")

    def __init__(self, wire: Wire) -> None:
        self.wire = wire
        self.number = next(wire.rpc._numbers)
        self.began = 0.0
        """When it was sent, on the clock of the loop."""
        self.body: Any = None
        self.sent = self.answered = self.ended = False

    def prepare(self, method: int, args: list[Any], wait_s: float) -> int:
        """Say what to send, and how long to wait for the reply. Returns the length of the request."""
        self.request, self.wait_s = encode_request(self.number, method, args), wait_s
        return len(self.request)

    def wake(self, reader: object) -> None:
        """It has ended. This is called in any thread, and must not block. `reader` is who has read the socket."""
        raise NotImplementedError

    def drop(self) -> None:
        """Nobody wants the reply any more. For any thread."""
        self.ended = True
        self.wire.guests.pop(self.number, None)

    async def resume(self, timeout_s: float, keep: bool) -> Any:
        """In the loop: go on as `RpcClient.call` does."""
        wire = self.wire
        is_out = wire.guests.pop(self.number, None) is not None
        if self.answered:
            return self.body
        if not is_out or wire.connection.closed:
            raise CallFailed(f"{wire.connection.address}: {wire.why or 'the call was given up'}", sent=self.sent)
        call = wire.connection.calls[self.number] = _Call(keep)
        wire.connection.wake.set()
        return await wire.rpc.resume(wire.connection, self.number, call, timeout_s, keep)


class Wire:
    """The socket of an open connection, for any thread. `guests` are those without a reply, by their numbers.

    Invariant: the socket and the streams of bytes are used only under `_lock`.
    """

    def __init__(self, rpc: SharedRpcClient, connection: _Connection, stream: Stream) -> None:
        self.rpc = rpc
        self.connection = connection
        self.socket = socket.socket(fileno=stream.socket.detach())
        self.socket.setblocking(False)
        self.guests: dict[int, Guest] = {}
        self.why = ""
        """Why the connection has ended; "" while it is open."""
        self.rest = bytearray()
        """What the socket has not taken yet. The loop sends it."""
        self.reader: dict[None, Guest] = {}
        """The guest whose thread waits at the socket, if any. It is a dictionary because `setdefault` is one step."""
        self.bell: tuple[socket.socket, socket.socket] | None = None
        """See `add_bell` and `ring`."""
        self.waiting: set[int] = set()
        """The threads that wait for `_lock`."""
        self._turns = 0
        self._tls = stream if isinstance(stream, TlsStream) else None
        self._lock = RLock()
        self._is_in_use = False
        """Work under the lock has begun and not ended. If the next one finds that, the last was interrupted."""
        self._visited = False
        self._wanted = trio.Event()

    # --- for any thread ----------------------------------------------------------------------------------------------

    def send(self, guests: Sequence[Guest], reader: object, *, look: bool) -> None:
        """Send their requests in one write. With `look`, first find out whether the server has closed the connection while
        nobody watched it: a write that is not sent has surely no effect."""
        self._locked(self._send, guests, reader, look)
        if self.why:
            self._end(guests)

    def read(self, reader: object) -> bool:
        """Pass on the replies that have arrived. Returns whether there was anything to read."""
        return bool(self._locked(self._read, reader))

    def copy(self) -> socket.socket | None:
        """A copy of the socket, in `SharedRpcClient.copies`. None if the connection has ended, or no file can be opened."""
        copy: socket.socket | None = self._locked(self._copy)
        return copy

    def _copy(self) -> socket.socket | None:
        with suppress(OSError):
            self.rpc.copies.add(copy := self.socket.dup())
            return copy
        return None

    def add_bell(self) -> bool:
        """False if the connection has ended, or no file can be opened."""
        self._locked(self._add_bell)
        return self.bell is not None

    def _add_bell(self) -> None:
        with suppress(OSError):
            self.bell = self.bell or socket.socketpair()
            for end in self.bell:
                end.setblocking(False)

    def ring(self) -> None:
        """In `Guest.wake`: end the wait of the `reader`, whose reply somebody else has read."""
        if self.bell is not None:
            with suppress(OSError):
                self.bell[1].send(b"!")

    def hush(self) -> None:
        """The `reader` has heard the bell."""
        self._locked(self._hush)

    def _hush(self) -> None:
        assert self.bell is not None
        with suppress(BlockingIOError):
            self.bell[0].recv(RECEIVE_BYTES)

    def _take_lock(self) -> bool:
        """False if one thread has had it all the time. Many that take turns are not stuck, however long it takes."""
        me, turns = get_ident(), -1
        try:
            self.waiting.add(me)
            while turns != self._turns:
                turns = self._turns
                if self._lock.acquire(True, STUCK_S) or self._lock.acquire(True, STUCK_S):
                    return True
            return False
        finally:
            self.waiting.discard(me)

    def _locked(self, work: Callable[..., Any], *args: Any) -> Any:
        """The result of `work`, or None if the connection has ended. Any error ends it."""
        if self.why:
            self._fail(self.why)  # the last one may have been interrupted
            return None
        try:  # before the lock is taken: Ctrl-C comes just after a call
            if not (self._lock.acquire(False) or self._take_lock()) or self._is_in_use:
                self._fail("a thread is stuck in the connection")
            elif not self.why:
                self._is_in_use = True
                self._turns += 1
                result = work(*args)
                self._is_in_use = False
                return result
        except (OSError, trio.BrokenResourceError) as error:
            self._fail(f"the connection was lost: {error}")
            if isinstance(error, OSError) and error.errno is None:  # not of the socket, but of a signal handler
                raise
        except CodecError as error:
            self._fail(f"the server speaks another protocol: {error}")
        except MemoryError:
            self._fail("the connection has failed: out of memory")
        except BaseException as error:  # tidy: it is raised again. A signal handler may raise anything.
            if self._is_in_use:
                self._fail(f"the connection has failed: {error!r}")
            raise
        finally:
            try:  # noqa: SIM105  # Ctrl-C could come in `suppress`
                self._lock.release()
            except RuntimeError:  # this thread does not have it
                pass
        return None

    def _fail(self, why: str) -> None:
        self.why = self.why or why
        self.rpc.soon(self.connection.scope.cancel)

    def _send(self, guests: Sequence[Guest], reader: object, look: bool) -> None:
        if look:
            self._read(reader)
            if self.why:
                return
        self._visited = True
        requests = []
        for guest in guests:
            guest.sent = True
            self.guests[guest.number] = guest
            requests.append(guest.request)
        self._write(requests)
        if self.rest:
            self.rpc.soon(lambda: self.connection.wake.set())

    def _write(self, requests: list[bytes]) -> None:
        self.rpc.requests_sent += len(requests)
        data = b"".join(encode_batch(requests, self.connection.limits, SENT_BYTES))
        if self._tls is not None:
            data = self._tls.seal(data)
        sent = 0 if self.rest else self._some_of(data)
        if sent < len(data):
            self.rest += memoryview(data)[sent:]

    def _some_of(self, data: bytes | bytearray) -> int:
        try:
            return self.socket.send(data)
        except BlockingIOError:
            return 0

    def _read(self, reader: object) -> bool:
        try:
            data = self.socket.recv(RECEIVE_BYTES)
        except BlockingIOError:
            return False
        if not data:
            self._fail("the connection was closed")
            return False
        if self._tls is not None:
            data = self._tls.unseal(data)
        guests, others = self.guests, []
        for number, body in self.connection.replies_in(data, self.rpc.now()):
            if (guest := guests.get(number)) is not None:
                guest.body = body  # first, because `resume` may take the guest out at any time
                guest.answered = guest.ended = True
                if guests.pop(number, None) is not None:
                    guest.wake(reader)
                    continue
            others.append((number, body))
        if others and reader is self:
            self._answered(others)
        elif others:
            self.rpc.soon(lambda: self._answered(others))
        return True

    def _end(self, guests: Sequence[Guest]) -> None:
        for guest in guests:
            guest.ended = True
            self.guests.pop(guest.number, None)
            guest.wake(None)

    # --- in the loop -------------------------------------------------------------------------------------------------

    def _answered(self, replies: list[tuple[int, Any]]) -> None:
        for number, body in replies:
            self.connection.answered(number, body)

    async def keep_sending(self) -> None:
        """Send the requests of the loop, and the `rest`."""
        connection = self.connection
        while True:
            connection.wake = trio.Event()
            if connection.calls:
                self._wanted.set()
            self._locked(self._send_own)
            if self.rest and not self.why:
                self._wanted.set()
                await trio.lowlevel.wait_writable(self.socket)
            else:
                await connection.wake.wait()

    def _send_own(self) -> None:
        if self.rest:
            del self.rest[: self._some_of(self.rest)]
        if self.connection.unsent and not self.rest:
            self._read(self)  # see `look`
            if not self.why and (batch := self.connection.take(self.rpc.now())):
                self._write(batch)

    async def keep_reading(self) -> None:
        """Watch the socket, unless only guests use it: each of their replies would wake this thread."""
        while not self.why:
            await trio.lowlevel.wait_readable(self.socket)
            self.read(self)
            while self._visited and not self.connection.calls:
                self._visited, self._wanted = False, trio.Event()
                with trio.move_on_after(REST_S):
                    await self._wanted.wait()

    def close(self) -> None:
        """End the connection and its guests."""
        self.why = self.why or "the client is closed"
        with suppress(OSError):  # this wakes those who wait at the socket, or at a copy of it
            self.socket.shutdown(socket.SHUT_RDWR)
        is_mine = self._take_lock()
        try:
            self._end(list(self.guests.values()))
            for one in (self.socket, *(self.bell or ())):
                one.close()
        finally:
            if is_mine:
                self._lock.release()


class SharedRpcClient(TcpRpcClient):
    """A `TcpRpcClient` whose connections take guests. `wires` has the open ones, by address and group."""

    wires: dict[tuple[str, int | None], Wire]
    now: Callable[[], float]
    """The clock of the loop, for any thread."""
    copies: set[socket.socket]
    """Copies of the sockets, which guests have made for an event loop of their own."""

    async def __aenter__(self) -> TcpRpcClient:
        self.wires, self.copies, self.now = {}, set(), trio.lowlevel.current_clock().current_time
        self._loop: trio.lowlevel.TrioToken | None = trio.lowlevel.current_trio_token()
        return await super().__aenter__()

    def soon(self, call: Callable[[], object]) -> None:
        """Make a call in the loop, from any thread, unless the loop has ended."""
        if self._loop is not None:
            with suppress(trio.RunFinishedError):
                self._loop.run_sync_soon(call)

    def let_go(self) -> None:
        """See `TcpRpcClient.let_go`. The loop is not in this process."""
        if self._manager is not None:
            wires, self.wires, self._loop = self.wires, {}, None
            for wire in wires.values():
                wire.why = "this process was forked"
            for one in (*self.copies, *(wire.socket for wire in wires.values())):
                disown(one.fileno())

    async def _talk(self, connection: _Connection, stream: Stream) -> None:
        key = connection.address, connection.gid
        wire = self.wires[key] = Wire(self, connection, stream)
        try:
            async with trio.open_nursery() as nursery:
                if connection.has_signs:
                    nursery.start_soon(connection.close_if_silent)
                nursery.start_soon(wire.keep_reading)
                await wire.keep_sending()
        finally:
            if self.wires.get(key) is wire:
                del self.wires[key]
            wire.why = wire.why or connection.why
            wire.close()
            connection.close(wire.why)
