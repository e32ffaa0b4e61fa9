"""Connections that a Trio loop lends to callers in other threads.

`SharedRpcClient` is a `TcpRpcClient`: its loop dials, shakes hands, and makes calls as usual. But a connection without
calls is free. A caller in another thread may take it, write a request and read the reply, without waking the loop. Such
a call is a `BorrowedConnectionCall`. If its reply is late, the loop gets the connection, and takes the call over
(`BorrowedConnectionCall.resume`).

**The rules**:

* A connection has one holder at a time, and only the holder uses it. There is no lock.
* Nobody waits for a holder, which may be paused indefinitely. If no connection is free, the caller hands the call to
  the loop, which can always get a connection.
* Ctrl-C may come at any point. If it comes while bytes are half sent or half read, the connection ends.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from math import inf
from typing import Any

import trio

from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.net.base import CallFailed
from shardkv.raftlog.net.frames import SENT_FRAME_TARGET_BYTES, encode_batch, encode_request
from shardkv.raftlog.net.tcp_client import TcpRpcClient, _Call, _Connection, abandon_inherited_socket
from shardkv.raftlog.net.tcp_link import RECEIVE_BYTES
from shardkv.raftlog.net.tls import Stream, TlsStream

MAX_LENT_CONNECTIONS = 3
"""The maximum number of connections to one peer that may be lent to other threads. One more is reserved for the
loop."""
LENDING_PAUSE_WHEN_FULL_S = 5.0
"""How long lending is suspended after a further connection to a peer could not be opened, because the loop then needs
the existing ones."""
LOOP_WATCHES_IDLE_SOCKET_AFTER_S = 1.0
"""How long direct calls must have paused before the loop resumes watching a connection that it does not hold."""
CONNECTION_CLOSED_MESSAGE = "the connection was closed"

AddressAndGid = tuple[str, int | None]
"""A server's address and its gid."""


class BorrowedConnectionCall:
    """A call that a thread makes on a borrowed connection, outside the loop. `shared` is set just before the thread
    tries to take that connection."""

    __slots__ = ("answered", "began", "body", "number", "peer", "request", "sent", "shared", "until", "wait_s")

    def __init__(self, rpc: SharedRpcClient, peer: AddressAndGid) -> None:
        self.peer = peer
        self.shared: SharedConnection | None = None
        self.number = next(rpc._numbers)
        self.began = 0.0
        self.body: Any = None
        self.sent = self.answered = False

    def prepare(self, method: int, args: list[Any], wait_s: float, until: float) -> int:
        """Encode the request, store its timeouts, and return its size. See `Call.prepare` in
        `shardkv.client.drivers`."""
        self.request, self.wait_s, self.until = encode_request(self.number, method, args), wait_s, until
        return len(self.request)

    @property
    def give_up_time(self) -> float:
        """The time at which the calling thread stops waiting for the reply."""
        return min(self.began + self.wait_s, self.until)

    def drop(self) -> None:
        """Abandon the call, so that its reply is ignored. Any thread may call this."""
        if (shared := self.shared) is not None:
            shared.pending_calls.pop(self.number, None)
            if shared.is_held_by(shared.rpc):
                shared.rpc.soon(shared.wake)

    async def resume(self, timeout_s: float, keep: bool) -> Any:
        """Wait for the reply as `RpcClient.call` does. Call it in the loop, after the request was sent."""
        shared = self.shared
        assert shared is not None
        is_out = shared.pending_calls.pop(self.number, None) is not None
        if self.answered:
            return self.body
        if not is_out or shared.connection.closed:
            raise CallFailed(f"{shared.connection.address}: {shared.why or 'the call was given up'}", sent=True)
        call = shared.connection.calls[self.number] = _Call(keep)
        shared.wake()
        return await shared.rpc.resume(shared.connection, self.number, call, timeout_s, keep)


class SharedConnection:
    """An open connection that the loop and other threads take turns holding. The holder is a caller, or `rpc` for the
    loop. `pending_calls` are the direct calls that have no reply yet.

    Invariant: unless the loop is the holder, `connection` has no calls. While there is no holder, `pending_calls` is
    empty too.
    """

    def __init__(self, rpc: SharedRpcClient, connection: _Connection, stream: Stream) -> None:
        self.rpc = rpc
        self.connection = connection
        self.peer = connection.address, connection.gid
        self.socket = socket.socket(fileno=stream.socket.detach())
        self.socket.setblocking(False)
        self.pending_calls: dict[int, BorrowedConnectionCall] = {}
        self.why = ""
        """Why the connection has ended; "" while it is open."""
        self.is_hung_up = False
        """Whether the connection ended because the peer closed it."""
        self.unsent_bytes = bytearray()
        """The bytes that the socket has not accepted yet. The loop sends them."""
        self.holder: dict[None, object] = {None: rpc}
        """The holder, if any, under the key None. It is a dictionary because `setdefault` is atomic."""
        self._tls = stream if isinstance(stream, TlsStream) else None
        self._is_io_unfinished = False
        """True during a read or write. If the next operation finds it set, the previous one was interrupted."""
        self._is_over = False
        self._visited = False
        self._wanted = trio.Event()

    # --- for any thread ----------------------------------------------------------------------------------------------

    def take(self, holder: object) -> bool:
        """Try to become the holder. Return False if somebody else holds it."""
        return self.holder.setdefault(None, holder) is holder

    def is_held_by(self, holder: object) -> bool:
        """Return whether `holder` has the connection. If so, only that holder can change this."""
        return self.holder.get(None) is holder

    def give_back(self, holder: object) -> None:
        """Release the connection from `holder`: free it, or hand it to the loop if work remains. Calling this twice is
        harmless."""
        if self.holder.get(None) is holder:
            self._visited = True
            if self.pending_calls or self.unsent_bytes or self.why or self._is_io_unfinished:
                self.holder[None] = self.rpc
                self.rpc.soon(self.wake)
            else:
                del self.holder[None]
        if self._is_over and self.take(self.rpc):  # see `close`
            self.socket.close()

    # --- for its holder ----------------------------------------------------------------------------------------------

    def send(self, direct_calls: Sequence[BorrowedConnectionCall]) -> None:
        """Send the requests of `direct_calls` in one write, unless the connection has ended."""
        self._run_guarded(self._send, direct_calls)

    def read(self) -> list[BorrowedConnectionCall] | None:
        """Return the direct calls whose replies have arrived. None if there was nothing to read, or the connection has
        ended.

        Call this before sending a write request. The server may have closed the connection while nobody was watching,
        and a write that was never sent is known to have had no effect.
        """
        answered: list[BorrowedConnectionCall] | None = self._run_guarded(self._read)
        return answered

    def _run_guarded(self, work: Callable[..., Any], *args: Any) -> Any:
        """Return the result of `work`, or None if the connection has ended. Any error ends the connection."""
        if self.why or self._is_io_unfinished:
            self.why = self.why or "a call was interrupted while it used the connection"
            return None
        try:
            self._is_io_unfinished = True
            result = work(*args)
            self._is_io_unfinished = False
        except (OSError, trio.BrokenResourceError) as error:
            self.is_hung_up = isinstance(error, ConnectionError)
            self.why = f"{CONNECTION_CLOSED_MESSAGE if self.is_hung_up else 'the connection was lost'}: {error}"
            if isinstance(error, OSError) and error.errno is None:  # not of the socket, but of a signal handler
                raise
        except CodecError as error:
            self.why = f"the server speaks another protocol: {error}"
        except MemoryError:
            self.why = "the connection has failed: out of memory"
        else:
            return result
        return None

    def _send(self, direct_calls: Sequence[BorrowedConnectionCall]) -> None:
        for direct_call in direct_calls:
            direct_call.sent = True
            self.pending_calls[direct_call.number] = direct_call
        self._write([direct_call.request for direct_call in direct_calls])

    def _write(self, requests: list[bytes]) -> None:
        self.rpc.requests_sent += len(requests)
        data = b"".join(encode_batch(requests, self.connection.limits, SENT_FRAME_TARGET_BYTES))
        if self._tls is not None:
            data = self._tls.seal(data)
        if (sent := self._send_nonblocking(data)) < len(data):
            self.unsent_bytes += memoryview(data)[sent:]

    def _send_nonblocking(self, data: bytes | bytearray) -> int:
        try:
            return self.socket.send(data)
        except BlockingIOError:
            return 0

    def _read(self) -> list[BorrowedConnectionCall] | None:
        try:
            data = self.socket.recv(RECEIVE_BYTES)
        except BlockingIOError:
            return None
        if not data:
            if not self.why:
                self.is_hung_up, self.why = True, CONNECTION_CLOSED_MESSAGE
            return None
        if self._tls is not None:
            data = self._tls.unseal(data)
        answered = []
        for number, body in self.connection.parse_replies(data, self.rpc.now()):
            if (direct_call := self.pending_calls.pop(number, None)) is None:
                self.connection.answered(number, body)
            else:
                direct_call.body = body  # first, because its caller may be looking
                direct_call.answered = True
                answered.append(direct_call)
        return answered

    # --- in the loop -------------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Wake the loop's task that sends on this connection."""
        self.connection.wake.set()

    def free_if_idle(self) -> None:
        """Free the connection for other threads if the loop holds it and has no work left on it. If it has ended,
        cancel its tasks instead."""
        if self.is_held_by(self.rpc):
            if self.why or self._is_io_unfinished or self.connection.closed:
                self.connection.scope.cancel()
            elif not (self.connection.calls or self.pending_calls or self.unsent_bytes):
                del self.holder[None]

    async def keep_sending(self) -> None:
        """Send the loop's requests and the leftover bytes in `unsent_bytes` whenever the loop holds the connection,
        until cancelled."""
        while True:
            self.connection.wake = trio.Event()
            if self.is_held_by(self.rpc):
                self._wanted.set()
                self._run_guarded(self._send_loop_requests)
                if self.unsent_bytes and not self.why:
                    await trio.lowlevel.wait_writable(self.socket)
                    continue
                self.free_if_idle()
            await self.connection.wake.wait()

    def _send_loop_requests(self) -> None:
        if self.unsent_bytes:
            del self.unsent_bytes[: self._send_nonblocking(self.unsent_bytes)]
        if self.connection.unsent and not self.unsent_bytes:
            self._read()  # see `read`
            if not self.why and (batch := self.connection.take(self.rpc.now())):
                self._write(batch)

    async def keep_reading(self) -> None:
        """Read from the socket until cancelled. Stop watching it while direct calls are using it, or each of their
        replies would wake the loop's thread."""
        while True:
            await trio.lowlevel.wait_readable(self.socket)
            if self.is_held_by(self.rpc) or (not self._visited and self.take(self.rpc)):
                self._visited = False
                self.read()
                self.free_if_idle()
                continue
            self._visited = True
            while self._visited and not self.is_held_by(self.rpc):
                self._visited, self._wanted = False, trio.Event()
                with trio.move_on_after(LOOP_WATCHES_IDLE_SOCKET_AFTER_S):
                    await self._wanted.wait()

    def close(self) -> None:
        """Shut the connection down. Only its holder closes the socket, because the file descriptor is reused by the
        next file that is opened."""
        self.why = self.why or self.connection.why or "the client is closed"
        with suppress(OSError):  # this wakes whoever is waiting on the socket or on a copy of it
            self.socket.shutdown(socket.SHUT_RDWR)
        self._is_over = True
        if self.take(self.rpc):
            self.socket.close()


class SharedRpcClient(TcpRpcClient):
    """A `TcpRpcClient` that lends its connections to other threads. It dials an additional connection after a caller
    has found none free."""

    shared_connections: dict[AddressAndGid, tuple[SharedConnection, ...]]
    """The open connections to each peer, oldest first."""
    now: Callable[[], float]
    """A function that reads the loop's clock from any thread."""
    soon: Callable[[Callable[[], object]], object]
    """A lock-free function that schedules a callback in the loop from any thread. Set it before a connection is
    lent."""
    copies: set[socket.socket]
    """Copies of the sockets, which callers have made for an event loop of their own."""

    async def __aenter__(self) -> TcpRpcClient:
        self.shared_connections, self.copies, self.now = {}, set(), trio.lowlevel.current_clock().current_time
        self._ids: dict[AddressAndGid, bytes] = {}
        self._missed: set[AddressAndGid] = set()
        self._full_until: dict[AddressAndGid, float] = {}
        return await super().__aenter__()

    # --- for any thread ----------------------------------------------------------------------------------------------

    def may_lend(self, peer: AddressAndGid) -> bool:
        """Return whether connections to `peer` may be lent, which is false for `LENDING_PAUSE_WHEN_FULL_S` after a
        further one could not be opened."""
        return peer not in self._full_until or self._full_until[peer] < self.now()

    def find_free_connection(self, peer: AddressAndGid) -> SharedConnection | None:
        """Return a free connection to `peer` that the caller may try to `take`, or None if there is none to lend."""
        if (shared_connections := self.shared_connections.get(peer)) and self.may_lend(peer):
            for shared in shared_connections[:MAX_LENT_CONNECTIONS]:
                if not shared.holder:
                    return shared
            self._missed.add(peer)
        return None

    def let_go(self) -> None:
        """Abandon the inherited sockets in a forked child, where the loop does not run. See `TcpRpcClient.let_go`."""
        if self._manager is not None:
            shared_connections, self.shared_connections = (
                [shared for some in self.shared_connections.values() for shared in some],
                {},
            )
            for shared in shared_connections:
                shared.why = "this process was forked"
            for one in (*self.copies, *(shared.socket for shared in shared_connections)):
                abandon_inherited_socket(one, [shared.connection.local_address for shared in shared_connections])

    # --- in the loop -------------------------------------------------------------------------------------------------

    def _connection_to(self, address: str, gid: int | None) -> _Connection:
        """Choose a connection for the loop: the one that is never lent, or one that the loop holds already, or a free
        one, or a new one."""
        peer = address, gid
        shared_connections = self.shared_connections.get(peer, ())
        newest = self._connections.get(peer)
        # Callers take the oldest free connection, so the loop begins at the other end.
        by_preference = (
            *shared_connections[MAX_LENT_CONNECTIONS:],
            *(shared for shared in shared_connections if shared.is_held_by(self)),
            *reversed(shared_connections),
        )
        taken = None
        for shared in by_preference:
            # A holder in any thread sets `why`, and the loop sets `closed`. Either may notice the end first.
            has_ended = shared.why or shared.connection.closed
            if not has_ended and shared.take(self):
                taken = shared
                break
        # If a caller has found no free connection, dial one for its next call, up to `MAX_LENT_CONNECTIONS` and the
        # loop's own.
        needs_another = taken is None or (peer in self._missed and len(shared_connections) <= MAX_LENT_CONNECTIONS)
        self._missed.discard(peer)
        # One dial at a time. Calls can queue at a connection that has no stream yet.
        is_dialling = newest is not None and not newest.closed and newest.stream is None
        # `newest` is None only before the first dial, when the rest is true anyway. That test is for the type checker.
        if newest is None or (needs_another and not is_dialling):
            newest = self._dial(address, gid)
        return newest if taken is None else taken.connection

    def _client_id_for(self, connection: _Connection) -> bytes:
        """Return the id for `Hello.client`.

        A first connection gets a new id. Otherwise a peer that still counts an abandoned connection would mistake the
        new one for a spare.
        """
        peer = connection.address, connection.gid
        if all(shared.why or shared.connection.closed for shared in self.shared_connections.get(peer, ())):
            self._ids[peer] = os.urandom(8)
        return self._ids[peer]

    def _all_connections(self) -> Iterable[_Connection]:
        return [
            *super()._all_connections(),
            *(
                shared.connection
                for shared_connections in self.shared_connections.values()
                for shared in shared_connections
            ),
        ]

    def is_moving(self, address: str, gid: int | None) -> bool:
        """Return whether bytes are being transferred on any connection to this peer, since they all share one link. See
        `TcpRpcClient.is_moving`."""
        return any(
            shared.connection.is_moving(self.now()) for shared in self.shared_connections.get((address, gid), ())
        )

    async def _reply(self, connection: _Connection, number: int, call: _Call, timeout_s: float) -> Any:
        try:
            return await super()._reply(connection, number, call, timeout_s)
        finally:
            if not connection.calls:
                for shared in self.shared_connections.get((connection.address, connection.gid), ()):
                    shared.free_if_idle()

    async def _serve(self, connection: _Connection) -> None:
        await super()._serve(connection)
        peer = connection.address, connection.gid
        if connection.stream is None:
            self._full_until[peer] = (
                self.now() + LENDING_PAUSE_WHEN_FULL_S if self.shared_connections.get(peer) else -inf
            )
            return
        if connection.is_hung_up:  # a full peer closes spare connections, and leaves the last one
            return
        # If the link is silent, each would take seconds to find that out.
        for shared in self.shared_connections.get(peer, ()):
            if not shared.holder and shared.take(self):
                shared.why = connection.why
                shared.free_if_idle()

    async def _send_and_receive(self, connection: _Connection, stream: Stream) -> None:
        shared = SharedConnection(self, connection, stream)
        self.shared_connections[shared.peer] = (*self.shared_connections.get(shared.peer, ()), shared)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(connection.close_if_silent)
                nursery.start_soon(shared.keep_reading)
                await shared.keep_sending()
        finally:
            self.shared_connections[shared.peer] = tuple(
                other for other in self.shared_connections.get(shared.peer, ()) if other is not shared
            )
            shared.close()
            connection.is_hung_up = shared.is_hung_up and not connection.closed
            connection.close(shared.why)
