"""The driver that sends first attempts from the tasks of an asyncio loop; see `drivers`. Only programs on asyncio load
it.

The requests of one iteration of the event loop are sent in one write, and one timer serves all calls. The event loop
borrows a connection while it waits for replies on it. If a reply is late, all calls on that connection are handed to
the client's loop.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from math import inf
from typing import Any

from shardkv.client.drivers import MAX_CALLS_PER_CONNECTION, MAX_SOCKET_READS_AFTER_TIMEOUT, Call
from shardkv.raftlog.net.tcp_shared import AddressAndGid, BorrowedConnectionCall, SharedConnection, SharedRpcClient


class AsyncioDriver:
    """The `Driver` for the tasks of the asyncio loop that created it.

    It declines calls from other loops, and all calls if the loop has no `add_reader`, like Windows' proactor.
    """

    may_stall = True

    def __init__(self, rpc: SharedRpcClient) -> None:
        self._rpc = rpc
        self.now = rpc.now
        self._loop = asyncio.get_running_loop()
        self._can_watch = True
        self._held: dict[AddressAndGid, SharedConnection] = {}
        self._copies: dict[SharedConnection, tuple[socket.socket, int]] = {}
        """Duplicates of the sockets that the event loop watches. Another thread may close the original, whose
        descriptor could then be reused. Each duplicate is stored with its descriptor number, because a fork detaches
        the socket object."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = inf
        self._queue: list[_AsyncioCall] = []
        """The calls made in this iteration of the event loop, which are not sent yet."""
        self._has_write = False
        self._woken = 0
        """How many calls the last read has woken. If only one, no other task is likely to call in the same
        iteration."""

    def call(self, address: str, gid: int) -> Call | None:
        """See `Driver.call`."""
        if asyncio._get_running_loop() is not self._loop or not self._can_watch:  # None after a fork
            return None
        rpc, peer = self._rpc, (address, gid)
        shared = self._held.get(peer) or rpc.find_free_connection(peer)
        if (
            shared is None
            or len(self._queue) + len(shared.pending_calls) >= MAX_CALLS_PER_CONNECTION
            or not rpc.may_lend(peer)
        ):
            return None
        return _AsyncioCall(rpc, peer)

    def soon(self, call: Callable[[], object]) -> None:
        """See `Driver.soon`."""
        self._rpc.soon(call)

    def send_and_wait(self, calls: Sequence[_AsyncioCall], has_write: bool) -> Awaitable[object]:
        """See `Driver.send_and_wait`."""
        is_first = not self._queue
        for call in calls:
            call.future = self._loop.create_future()
        self._queue += calls
        self._has_write |= has_write
        if is_first and (self._woken > 1 or calls[0].peer in self._held):
            self._loop.call_soon(self._flush)
        elif is_first:
            self._flush()
        return calls[0].future if len(calls) == 1 else _wait_for_all(calls)

    def _flush(self) -> None:
        """Send the queued calls, in one write for each peer. A call that is woken without a reply goes on in the
        client's loop."""
        calls, self._queue = self._queue, []
        has_write, self._has_write = self._has_write, False
        now = self.now()  # the wait for a reply begins here: the loop may have been blocked since the call was made
        by_peer: dict[AddressAndGid, list[_AsyncioCall]] = {}
        for call in calls:
            if call.until <= now:  # past its deadline, so it is not sent
                self._wake((call,))
            elif not call.future.done():  # otherwise it was cancelled
                by_peer.setdefault(call.peer, []).append(call)
        for peer, peer_calls in by_peer.items():
            # The connection that `call` found may have ended since, or another thread may have taken it.
            if (shared := self._held.get(peer) or self._borrow_connection(peer)) is None:
                self._wake(peer_calls)
                continue
            if has_write:
                # Notice first if the server has closed the connection: a write that is not sent surely has no effect.
                self._wake(shared.read() or ())
            # The one timer must fire when the first of these calls is late, or at its deadline.
            shortest_wait_s = first_deadline = inf
            for call in peer_calls:
                call.shared = shared
                call.began = now
                if call.wait_s < shortest_wait_s:
                    shortest_wait_s = call.wait_s
                if call.until < first_deadline:
                    first_deadline = call.until
            self._wake_at(min(now + shortest_wait_s, first_deadline))
            shared.send(peer_calls)
            # The connection has ended (`why`), or the socket has not taken all bytes (`unsent_bytes`). Only the
            # client's loop connects again, or waits until it can send.
            if shared.why or shared.unsent_bytes:
                self._return_connection(shared)
                self._wake(peer_calls)

    def _borrow_connection(self, peer: AddressAndGid) -> SharedConnection | None:
        shared = self._rpc.find_free_connection(peer)
        if shared is None or not shared.take(self):
            return None
        self._held[peer] = shared
        # It may still be watched from earlier calls. If it cannot be watched, no reply would be noticed.
        if shared in self._copies or self._add_reader(shared):
            return shared
        self._return_connection(shared)
        return None

    def _return_connection(self, shared: SharedConnection) -> None:
        """Return a borrowed connection. Its unanswered calls are woken, and continue in the client's loop."""
        self._wake(list(shared.pending_calls.values()))
        del self._held[shared.peer]
        shared.give_back(self)

    def _wake(self, calls: Iterable[Any]) -> None:
        for call in calls:
            if not call.future.done():
                self._woken += 1
                call.future.set_result(None)

    def _add_reader(self, shared: SharedConnection) -> bool:
        with suppress(OSError):  # no file can be opened
            copy = shared.socket.dup()
            self._copies[shared] = copy, copy.fileno()
            self._rpc.copies.add(copy)
            try:
                self._loop.add_reader(copy.fileno(), self._read, shared)
            except NotImplementedError:
                # This kind of loop, such as the proactor of Windows, cannot watch any socket.
                self._can_watch = False
                self._remove_reader(shared)
            return self._can_watch
        self._remove_reader(shared)
        return False

    def _read(self, shared: SharedConnection) -> None:
        """Read the replies that have arrived on a connection, and wake their calls.

        The socket stays registered between calls, until data arrives while this driver does not hold the connection.
        """
        if self._held.get(shared.peer) is not shared:
            self._remove_reader(shared)
            return
        self._woken = 0
        self._wake(shared.read() or ())
        if shared.why or not shared.pending_calls:
            self._return_connection(shared)

    def _remove_reader(self, shared: SharedConnection) -> None:
        if shared in self._copies:
            copy, descriptor = self._copies.pop(shared)
            if self._can_watch:
                self._loop.remove_reader(descriptor)
            self._rpc.copies.discard(copy)
            copy.close()

    def close(self) -> None:
        """Remove this driver's readers and timer from the event loop. Close the network first, which ends all calls."""
        if self._loop.is_running() and asyncio._get_running_loop() is not self._loop:
            self._loop.call_soon_threadsafe(self.close)
            return
        for shared in list(self._held.values()):
            with suppress(RuntimeError):  # the loop is closed
                self._return_connection(shared)
        for shared in list(self._copies):
            self._remove_reader(shared)
        if self._timer is not None:
            self._timer.cancel()

    def _wake_at(self, at: float) -> None:
        if at < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at, self._timer = at, self._loop.call_later(at - self.now(), self._wake_overdue)

    def _wake_overdue(self) -> None:
        self._timer_at, self._timer, now = inf, None, self.now()
        for shared in list(self._held.values()):
            for _ in range(MAX_SOCKET_READS_AFTER_TIMEOUT):
                if (answered := shared.read()) is None:
                    break
                self._wake(answered)
            late_at = min((call.give_up_time for call in list(shared.pending_calls.values())), default=now)
            if late_at <= now or shared.why:
                self._return_connection(shared)
            else:
                self._wake_at(late_at)


async def _wait_for_all(calls: Sequence[_AsyncioCall]) -> None:
    for call in calls:
        await call.future


class _AsyncioCall(BorrowedConnectionCall):
    __slots__ = ("future",)
    future: asyncio.Future[None]
