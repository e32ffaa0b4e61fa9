"""One connection of a Redis client: what it has sent, what it has not read, and the limits for both.

`shardkv.redis.server` does its commands, and tells it when its socket is ready.
"""

from __future__ import annotations

import os
import select
from collections import Counter
from collections.abc import Sequence
from math import inf
from typing import Any, Protocol

import trio

from shardkv.client.api import Client
from shardkv.raftlog.net.tcp_link import RECEIVE_BYTES, ProblemRateLimiter
from shardkv.redis.actions import Action, QueuedCommand, RedisError, estimate_words_memory_bytes
from shardkv.redis.protocol import CommandReader, encode

READABLE, WRITABLE = select.POLLIN, select.POLLOUT  # epoll has the same numbers, but macOS lacks its names
MAX_BATCHED_COMMANDS, MAX_BATCHED_COMMAND_BYTES = 64, 256 << 10
"""The most pipelined commands of one connection that are done as one batch, and the size in bytes at which a batch
takes no more."""
UNREAD_HARD_LIMIT_FACTOR = 8
"""The hard limit on unread replies, as a multiple of `unread_all_max`. Replies to writes and ECHO cannot be held back,
so they may exceed the soft limit."""
LONG_COMMAND_SLOT_WAIT_S = 3.0
"""How long a long command waits for a slot before it is refused. Its client would soon give up, and send it again."""
LONG_COMMAND_MAX_SLOT_HOLD_S = 1.0
"""How long a long command may take to arrive before it gives up its slot to the next one. Then only `TotalBufferLimit`
limits it."""
MAX_COMMANDS_BEFORE_AUTH = 16
"""How many commands a client may send without authenticating before it is disconnected."""


class TotalBufferLimit:
    """A limit on the bytes that all connections buffer together.

    Above the limit, the token that buffers the most loses a connection: the one that has been buffering the longest.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self._sizes: dict[Connection, int] = {}

    def record_size(self, connection: Connection, size: int) -> None:
        """Record how many bytes a connection keeps now, and enforce the limit. Up to `RECEIVE_BYTES` do not count."""
        if size <= RECEIVE_BYTES:
            self._sizes.pop(connection, None)
            return
        self._sizes[connection] = size
        while sum(self._sizes.values()) > self._most:
            self._close(self._heaviest_token_connections()[0], "has done so for longest")

    def _heaviest_token_connections(self) -> list[Connection]:
        sums = Counter[bytes]()
        for connection, size in self._sizes.items():
            sums[connection.token] += size
        token = sums.most_common(1)[0][0]
        return [connection for connection in self._sizes if connection.token == token]

    def _close(self, connection: Connection, why: str) -> None:
        self.record_size(connection, 0)
        connection.close(f"the clients of its token keep too many bytes, and this one {why}")


class UnreadReplyLimit(TotalBufferLimit):
    """A limit on the replies that clients have not read yet. Above `enough` bytes in total, the large reads of the
    tokens with unread replies must wait."""

    def __init__(self, enough: int) -> None:
        super().__init__(UNREAD_HARD_LIMIT_FACTOR * enough)
        self._enough = enough
        self._waiting = trio.lowlevel.ParkingLot()

    def record_size(self, connection: Connection, size: int) -> None:
        """See `TotalBufferLimit.record_size`."""
        if size < self._sizes.get(connection, 0):
            self._waiting.unpark_all()
        super().record_size(connection, size)

    def connections_over_limit(self) -> list[Connection]:
        """List the connections that have unread replies if their total is above the soft limit; otherwise []."""
        return list(self._sizes) if sum(self._sizes.values()) > self._enough else []

    def is_full(self, token: bytes) -> bool:
        """Return whether large reads of this token must wait."""
        return any(connection.token == token for connection in self.connections_over_limit())

    async def wait_for_room(self, token: bytes) -> None:
        """Wait until large reads of this token may go on."""
        while self.is_full(token):
            await self._waiting.park()

    def close_stalled(self) -> None:
        """If the total is above the soft limit, close the connections of the token that buffers the most, unless they
        have made progress since the last call."""
        for connection in self._heaviest_token_connections() if self.connections_over_limit() else ():
            if connection.stalled:
                self._close(connection, "reads nothing")
        for connection in self._sizes:
            connection.stalled = True


class ServerInterface(Protocol):
    """The part of its `RedisServer` that a connection uses."""

    epoll: select.epoll  # type: ignore[name-defined, unused-ignore]
    problem_limiter: ProblemRateLimiter
    arriving: TotalBufferLimit
    unread: UnreadReplyLimit

    def begin(self, connection: Connection, words: list[bytes]) -> None:
        """Run the command `words`. It either adds its reply at once, or marks the connection as busy until it has
        finished."""
        ...

    def start_actions(self, connection: Connection, actions: Sequence[Action]) -> None:
        """Begin some actions of the same kind."""
        ...

    def continue_soon(self, connection: Connection) -> None:
        """Schedule a call of the connection's `process_commands`, outside the current call."""
        ...

    def wait_for_slot(self, connection: Connection, scope: trio.CancelScope) -> None:
        """Start a task that runs the connection's `acquire_slot` for a long command."""
        ...


class Connection:
    """The connection of one Redis client. Its commands are done in order.

    Invariant: no command begins while another is in progress, or while replies wait for the client to read them. In the
    second case the connection still reads input, because many clients send a whole pipeline before they read.
    """

    def __init__(self, server: ServerInterface, fd: int, number: int) -> None:
        self.server = server
        self.fd = fd
        self.number = number
        self.client: Client
        """The shardkv client that sends this connection's commands to other peers. It is set on authentication."""
        self.reader = CommandReader()
        self.protocol = 2
        self.database = 0
        self.name = b""
        self.token = b""
        """The id of the token with which the client has authenticated."""
        self.known = trio.Event()
        """The event that is set when the client has authenticated, or the connection is closed."""
        self.closed = trio.Event()
        self.busy = False
        """Whether a command is being done."""
        self.resumes = False
        """Whether the server is about to call `process_commands`."""
        self.ends = False
        """Whether to close the connection once all replies are sent."""
        self.queued: list[QueuedCommand] | None = None
        """The commands queued since MULTI; None outside MULTI."""
        self.queued_bytes = 0
        """The size of the queued commands, in bytes."""
        self.broken = False
        """Whether a command since MULTI was rejected, so that EXEC must abort."""
        self.watched: dict[bytes, int] = {}
        """The versions of the keys that the client watches; 0 if they were missing."""
        self.failed_watches = 0
        """How many WATCH commands have not succeeded since the last EXEC, DISCARD or UNWATCH."""
        self.stalled = False
        """Whether no byte came or went since `UnreadReplyLimit.close_stalled`."""
        self._ahead = bytearray()
        """The input that arrived while replies were waiting to be sent. It is fed to the reader in pieces, as if from
        the socket."""
        self._all_read = False
        """Whether the client has closed its sending side. It may still read."""
        self.one_by_one: list[Action] = []
        """Reads whose replies were too large as one batch. They are redone one at a time, before the next command."""
        self._next: list[bytes] | None = None
        """The command that `push_back` has returned to the input."""
        self._replies: list[bytes] = []
        self._rest: bytes | memoryview = b""
        """The reply bytes that the socket has not accepted yet."""
        self._rest_bytes = 0
        """The size of the buffer behind `_rest`. All of it stays in memory until the last byte is sent."""
        self._tries = 0
        """How many commands the client has sent before authenticating."""
        self._events = READABLE
        self._long: trio.CancelScope | None = None
        """The cancel scope in which an incomplete long command holds or awaits a slot; None if there is no such
        command."""
        self._moved = trio.lowlevel.ParkingLot()
        """The parking lot where `acquire_slot` waits until the long command has arrived, and then until it is done."""

    def close(self, why: str = "") -> None:
        """Mark the connection for closing, and log `why` if it is given. Commands in progress still take effect."""
        if why:
            self.server.problem_limiter(f"a Redis client was disconnected: {why}", why)
        self._rest = b""
        self._ahead.clear()
        if self._long:
            self._long.cancel()
        self.closed.set()
        self.known.set()

    def _set_poll_events(self, events: int) -> None:
        if events != self._events:
            self._events = events
            self.server.epoll.modify(self.fd, events)

    def on_events(self, events: int) -> None:
        """Handle a socket that is ready or broken."""
        if events & (select.POLLHUP | select.POLLERR):
            self.close()
        elif events & WRITABLE:
            self.process_commands()
        elif (self.busy or self.resumes) and not self._rest:
            self._set_poll_events(0)
        else:
            self._read()

    def _read(self) -> None:
        try:
            data = os.read(self.fd, max(min(RECEIVE_BYTES, self.reader.limit_bytes), self.reader.wanted))
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if self._rest:
            self._ahead += data
            self._all_read, self.stalled = not data, False
            self._wait_for_client()
            self._record_input_size()
        elif data:
            self.reader.feed(data)
            self.process_commands()
        else:
            self.close()

    def _wait_for_client(self) -> None:
        # A socket at its end is always readable. A stranger must not fill the memory with commands that wait.
        self._set_poll_events(WRITABLE if self._all_read or not self.known.is_set() else WRITABLE | READABLE)

    def _record_input_size(self) -> None:
        size = self.reader.waiting + len(self._ahead) + self.queued_bytes
        if self._next:
            size += estimate_words_memory_bytes(self._next)
        if not self.closed.is_set():
            # The server forgets a closed one, which would then count forever.
            self.server.arriving.record_size(self, size)

    def _resume(self) -> None:
        self.resumes = True
        self.server.continue_soon(self)

    def process_commands(self) -> None:
        """Run the next commands, until one has to wait, the client stops reading replies, or this connection's turn is
        used up."""
        self.resumes = False
        self.flush()
        # The client has not taken its replies, so no command may begin. Skip the last `flush` too: if that sent the
        # rest, no event would come for the commands that wait.
        if self._rest:
            return
        for _ in range(MAX_BATCHED_COMMANDS):
            if self.busy or self.ends or self.closed.is_set():
                break
            if self.one_by_one:
                self.server.start_actions(self, [self.one_by_one.pop(0)])
                break
            if (words := self._next_or_end()) is None:  # the reader has no complete command
                if self._ahead:  # no event will come for bytes that have left the socket
                    # As much as `_read` would take. A long word comes in one piece, because each `feed` copies it.
                    size = max(RECEIVE_BYTES, self.reader.wanted)
                    self.reader.feed(bytes(self._ahead[:size]))
                    del self._ahead[:size]
                    self._resume()
                elif not (self._long or self.ends) and self.reader.waiting + self.reader.wanted > RECEIVE_BYTES:
                    # What has come of this command (`waiting`) and what its next word lacks (`wanted`) make it a long
                    # one. That takes much memory, so its rest stays in the socket until it has a place. With `_long` it
                    # has asked for one already, and a connection that ends needs none.
                    self._long, self.busy = trio.CancelScope(), True
                    self.server.wait_for_slot(self, self._long)
                break
            if words:  # an empty command gets no reply
                self.server.begin(self, words)
            if not self.known.is_set():  # it has not proved a token
                self._tries += 1
                if self._tries == MAX_COMMANDS_BEFORE_AUTH:
                    self.ends = True
        else:  # its turn is used up, and more commands may wait
            if not self.busy:  # otherwise `finish` resumes it
                self._resume()
        self.flush()
        self._record_input_size()

    def _next_or_end(self) -> list[bytes] | None:
        try:
            return self.next()
        except RedisError as error:
            self.ends = True
            self.reply(error)
            self.flush()
            return None

    def next(self) -> list[bytes] | None:
        """See `CommandReader.next`."""
        words, self._next = self._next, None
        if words is None and (words := self.reader.next()) is not None and self._long:
            self._long = None
            self._moved.unpark_all()
        return words

    async def acquire_slot(self, places: trio.Semaphore, scope: trio.CancelScope) -> None:
        """Wait for a slot in `places`, resume reading the long command, and hold the slot until it is done.

        The slot is released early if the command takes longer than `LONG_COMMAND_MAX_SLOT_HOLD_S` to arrive. If none is
        free within `LONG_COMMAND_SLOT_WAIT_S`, the command is dropped.
        """
        with scope, trio.move_on_after(LONG_COMMAND_SLOT_WAIT_S) as waiting:
            async with places:
                await trio.lowlevel.checkpoint_if_cancelled()
                waiting.deadline = inf
                self.finish([])
                with trio.move_on_after(LONG_COMMAND_MAX_SLOT_HOLD_S):
                    await self._moved.park()
                if self.busy and not self._long:
                    await self._moved.park()
                return
        self.reader.drop()
        self.finish([])

    def push_back(self, words: list[bytes]) -> None:
        """Put a command back, so that `next` returns it again."""
        self._next = words

    def reply(self, value: Any) -> None:
        """Add a reply to what is sent next."""
        self._replies.append(encode(value, self.protocol))

    def finish(self, replies: Sequence[Any]) -> None:
        """Send the replies to the commands that were being done, and let the next ones begin."""
        self.busy = False
        if self._moved:
            self._moved.unpark_all()
        if not self.closed.is_set():
            for value in replies:
                self.reply(value)
            if self.one_by_one or self._next is not None or self.reader.waiting or self._ahead:
                self._resume()
            self.flush()

    def flush(self) -> None:
        """Send what the socket takes, and choose the events to wait for."""
        if self.closed.is_set():
            return
        has_nothing_to_do = not (self._replies or self._rest or self.ends)
        # With other events, reading may have been paused, and must be turned on again below.
        if has_nothing_to_do and self._events == READABLE:
            return
        while self._rest or self._replies:
            if not self._rest:
                self._rest = b"".join(self._replies)
                self._rest_bytes = len(self._rest)
                self._replies.clear()
            try:
                sent = os.write(self.fd, self._rest)
            except BlockingIOError:  # the client reads too slowly
                break
            except OSError:
                self.close()
                return
            self.stalled = False
            self._rest = memoryview(self._rest)[sent:] if sent < len(self._rest) else b""
        # A view keeps its whole buffer in memory, so the part that was sent still counts.
        kept_bytes = self._rest_bytes + sum(map(len, self._replies)) if self._rest else 0
        self.server.unread.record_size(self, kept_bytes)
        if self._rest:
            self._wait_for_client()
        elif self.ends:
            self.close()
        elif not (self.busy or self.resumes):
            self._set_poll_events(READABLE)
        elif self._events & WRITABLE:
            # All is sent, but no command may begin yet. `epoll` would report the writable socket again and again.
            self._set_poll_events(0)
