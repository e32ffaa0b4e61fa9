"""The serving side of TCP: one port per peer, for other peers and for clients.

**The rule of this module**: every limit is checked before memory is used. A client that does not read its replies
gets no more answers until it has read some (`Request.postpone`), and no more of its requests are read. If it stops
reading, its connection is closed. The same happens after a frame that is too long, a handshake for another cluster or
peer, or bytes of another protocol. Such faults are reported to `on_trouble`, a few lines at most.
"""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from socket import MSG_PEEK
from time import thread_time
from typing import Any, TypeVar

import trio

from shardkv.raftlog.codec import CodecError, read_head
from shardkv.raftlog.messages import Envelope
from shardkv.raftlog.net.access import NONCE_BYTES, Access, Role, is_proven, server_proof, transcript
from shardkv.raftlog.net.address import Address, address_text
from shardkv.raftlog.net.base import EnvelopeSink, RequestSink
from shardkv.raftlog.net.frames import (
    BATCH_ITEMS,
    LOWEST_FRAME_BYTES,
    MAX_FRAME_BYTES,
    MAX_HANDSHAKE_BYTES,
    MAX_ITEM_BYTES,
    PROTOCOL_LIMITS,
    PROTOCOLS,
    Answer,
    Deframer,
    FrameError,
    FrameLimits,
    Hello,
    Kind,
    Welcome,
    WrongProtocol,
    decode_hello,
    decode_messages,
    decode_requests,
    encode_batch,
    encode_reply,
    in_parts,
)
from shardkv.raftlog.net.life import ALIVE, MOVING, SIGN_S, WORKING, Arrivals
from shardkv.raftlog.net.newcomers import STRANGER, Newcomer, Newcomers
from shardkv.raftlog.net.tcp_link import NO_TLS, RECEIVE_BYTES, Outbox, Troubles, receive, tune
from shardkv.raftlog.net.tls import FIRST_BYTE, NAME_WITHIN_BYTES, Certificate, Stream, TlsStream, is_near, named_token
from shardkv.raftlog.types import FIRST_LEVEL, LEVEL

T = TypeVar("T")

PASS_REQUESTS = 4096
"""The most requests of all clients together that are taken in one pass of the loop ..."""
CLIENT_PASS_REQUESTS = 64
"""... but each client may have this many."""
PASS_S = 0.04
"""After the server has taken requests for so long, the messages of peers and the timers come first."""
STRANGER_BYTES = 8 << 10
"""The most bytes that a caller may send with TLS before it has proved its token."""
SHARED_BYTES = 16 << 10
"""While other tokens are served too, about this many bytes of requests are handled at a stretch."""
PAUSE_S = 0.1
"""While other tokens are served too, a token waits this long after one of its clients was disconnected for a fault."""
REQUEST_BYTES = 1 << 10
"""About how much memory an unanswered request takes, beside its own bytes."""
ITEM_BYTES = 48
"""The same for a key in a list."""
ABANDONED_S = 50e-6
"""For each request that a client leaves behind, new clients of its token wait this long. Such requests count for no limit,
and the peer needs time to drop them."""
OTHERS_S = 5.0
"""For how long a client counts as one of those who also want to be served."""
LARGE_BYTES = 64 << 10
"""A client with more bytes than this in unanswered requests is told that the server is working on them ..."""
AT_WORK_S = 0.2
"""... at most this often, whenever a request of that size is answered, or long messages move to a peer."""
PILED_BYTES = 512 << 10
"""Replies to writes cannot be postponed. A client that is behind with reading may always get this many bytes of them."""
UNKNOWN_TOKEN = "this cluster does not know the token (SHARDKV_TOKEN, or admin.token in the cluster's directory)"
NO_TOKEN = "this cluster wants a token: set SHARDKV_TOKEN to one that `shardkv token add` has made"


@dataclass(frozen=True, slots=True)
class ServerLimits:
    """Limits of one port, in bytes and seconds. The names `outstanding` and `unread` are for limits at which a client
    has to wait: the server reads nothing more from it until it is below them."""

    handshake_s: float = 5.0
    """How long a new connection may take to prove who it is."""
    frame_bytes_max: int = MAX_FRAME_BYTES
    """The longest frame of a client, and so its longest request. It can only be lowered. Peers have the default."""
    frame_requests_max: int = BATCH_ITEMS
    """The same for the number of requests in a frame. Clients learn both limits in the handshake."""
    clients_of_token_max: int = 768
    """The most clients with the same token."""
    turn_ms: int = 1
    """How long the server works for one token before others have their turn. See `_Share`."""
    turn_requests: int = 64
    """How many requests of one token it takes in that turn. With fewer, others wait less and a busy token gets less done."""
    turn_bytes: int = 8 << 20
    """While other tokens are served, a token with this many bytes of unanswered requests waits."""
    clients_max: int = 896
    """The most clients. It is lower than `connections_max`, so there is always room for peers. A sixteenth of the
    places is only for the role `admin` and for the calls of peers, so that a token can always be removed."""
    connections_max: int = 960
    """The most connections, of clients and peers. Each further one closes a connection that has not proved a
    token (see `newcomers`). Most systems allow a process 1024 open files."""
    outstanding_max: int = 1024
    """Unanswered requests of one client."""
    outstanding_bytes_max: int = 8 << 20
    """Bytes of the unanswered requests of one client."""
    outstanding_all_max: int = 64 << 20
    """Bytes of the unanswered requests of all clients. Every client may always have one request."""
    unread_pause_bytes: int = 4 << 20
    """Bytes of replies that one client has not read."""
    unread_all_max: int = 32 << 20
    """Bytes of replies that all clients together have not read. A client with less than `LARGE_BYTES` need not wait."""
    unread_bytes_max: int = 64 << 20
    """A client with more unread replies is disconnected. This is higher than the limit at which it waits, because
    requests that were already read are still answered. All clients together may have this plus `unread_all_max`. Above
    that, the token with the most unread bytes loses the clients that do not read."""
    arriving_bytes_max: int = 64 << 20
    """Bytes of incomplete requests, of all clients. Only requests longer than `RECEIVE_BYTES` count. Above this
    limit, the token with the most such bytes loses the client whose request began first."""
    held_bytes_max: int = 32 << 20
    """Bytes of one token's long frames that have arrived and are not handled yet. Above this, its clients wait."""
    arriving_s: float = 60.0
    """How long a request may take to arrive completely."""
    idle_s: float = 600.0
    """A client that sends nothing for this long, and waits for nothing, is disconnected. Its next call connects again."""
    silence_s: float = 30.0
    """A client or peer that reads nothing for this long is disconnected."""

    def __post_init__(self) -> None:
        ranges = (
            ("frame_bytes_max", LOWEST_FRAME_BYTES, MAX_FRAME_BYTES, ""),
            ("frame_requests_max", 1, BATCH_ITEMS, ""),
            ("clients_max", 0, self.connections_max - 1, " (below connections_max)"),
            ("unread_bytes_max", MAX_ITEM_BYTES + 65, 1 << 40, ""),
            ("unread_pause_bytes", 0, self.unread_bytes_max - 1, " (below unread_bytes_max)"),
        )
        for name, least, most, why in ranges:
            if not least <= getattr(self, name) <= most:
                raise ValueError(f"{name} must be {least}..{most}{why}, not {getattr(self, name)}")

    def frames_of(self, role: Role) -> FrameLimits:
        """The limits for the frames of a caller."""
        return PROTOCOL_LIMITS if role is Role.PEER else FrameLimits(self.frame_bytes_max, self.frame_requests_max)


class PortCounts:
    """Counts what happened at a port, for its operator, and keeps the sums over all clients."""

    def __init__(self) -> None:
        self.refused = 0
        self.cut: Counter[str] = Counter()
        self.answered = 0
        self.answered_s = 0.0
        self.fresh: list[float] = []
        """When the requests came that were answered since `flush`."""
        self.waiting = 0
        self.waiting_bytes = 0
        self.open: dict[_Client, None] = {}

    def unread_bytes(self) -> int:
        """How many bytes of replies the clients have not read."""
        return sum(client.outbox.size_bytes for client in self.open)

    def flush(self) -> None:
        """Add up how long the last answers took."""
        self.answered += len(self.fresh)
        self.answered_s += trio.current_time() * len(self.fresh) - sum(self.fresh)
        self.fresh.clear()


class _Pass:
    """The time that all clients together have had since everything else had its turn. See `PASS_S`."""

    def __init__(self) -> None:
        self.spent_s = 0.0
        self._next: trio.Event | None = None

    async def wait(self) -> None:
        """Wait for the next pass of the event loop."""
        if self._next is not None:
            await self._next.wait()
            return
        self._next = trio.Event()
        try:
            await trio.lowlevel.checkpoint()
        finally:
            self._next.set()
            self.spent_s, self._next = 0.0, None


class _Share:
    """What the server does for the clients of one token, so that others get their part.

    **The rule**: while the server also serves other tokens, one token gets at most half of its time, and has at most
    `2 * turn_requests` unanswered requests, or `turn_bytes` and one batch. Its clients wait in a queue, which
    each passes with one batch.
    """

    def __init__(self, limits: ServerLimits, worked_s: Callable[[], float] = thread_time) -> None:
        self._turn_s = limits.turn_ms / 1000
        self._turn_requests = limits.turn_requests
        self._turn_bytes = limits.turn_bytes
        self._worked_s = worked_s
        self._even_at = 0.0
        """When the others have had as much time as this token."""
        self.unanswered = 0
        """The requests of all its clients, without those that wait for their client to read."""
        self.unanswered_bytes = 0
        self.new_clients_from = -math.inf
        """See `ABANDONED_S`."""
        self.held_bytes = 0
        """See `ServerLimits.held_bytes_max`. This is counted also if there are no others."""
        self._queue = trio.Lock()

    def spend(self, seconds: float) -> None:
        """The server has just worked for this token for so long."""
        self._even_at = max(self._even_at, trio.current_time() - seconds) + 2 * seconds

    def pause(self, seconds: float) -> None:
        """The token's next turn comes after this time at the earliest."""
        self._even_at = max(self._even_at, trio.current_time() + seconds)

    def _is_ahead(self) -> bool:
        return self._even_at - trio.current_time() > self._turn_s

    def _is_full(self) -> bool:
        return self.unanswered >= self._turn_requests or self.unanswered_bytes >= self._turn_bytes

    async def wait(self, others: Callable[[], bool]) -> None:
        """Wait until it is this token's turn, and the caller's among its clients, as long as there are `others`."""
        if self._queue.locked() or self._is_full() or self._is_ahead():
            async with self._queue:
                began = self._worked_s()
                while self._is_full() and others():
                    await trio.sleep(self._turn_s)
                # Most work for a request is done after it was taken. In a long wait, most work was for others.
                self.pause(min(self._worked_s() - began, PAUSE_S))
                if self._is_ahead():
                    await trio.sleep_until(self._even_at)


class _Client:
    """The connection of one client, with the replies that wait to be sent."""

    def __init__(
        self,
        who: str,
        hello: Hello,
        role: Role,
        limits: ServerLimits,
        troubles: Troubles,
        counts: PortCounts,
        scope: trio.CancelScope,
        answered: Callable[[_Client, int], None],
        share: _Share,
    ) -> None:
        self.who = who
        self.share = share
        self.token = hello.token
        self.role = role
        self.frame_requests_max = limits.frames_of(role).items
        self.outbox = Outbox(limits.unread_bytes_max)
        self.outstanding = 0
        self.outstanding_bytes = 0
        self.resting = 0
        self.arrivals = Arrivals() if hello.signs else None
        """None if it has not asked for signs of life."""
        self.queued = False
        """It has sent something that waits for its token's turn."""
        self.heard_at = trio.current_time()
        self.closed = False
        self._left = False
        self._piled_bytes = 0
        """See `PILED_BYTES`."""
        self._postponed: list[tuple[Callable[[], None], int]] = []
        self._limits = limits
        self._troubles = troubles
        self._counts = counts
        self._scope = scope
        self._answered = answered
        self._moved = trio.Event()

    def take(self, count: int, size: int) -> None:
        """Count requests that arrived. With negative numbers: that were answered."""
        self.outstanding += count
        self.outstanding_bytes += size
        self.share.unanswered += count
        self.share.unanswered_bytes += size
        self._counts.waiting += count
        self._counts.waiting_bytes += size + count * REQUEST_BYTES

    def reply(self, number: int, size: int, came: float, body: Any) -> None:
        """Queue the reply to a request of `size` bytes that arrived at the time `came`. If the reply cannot be sent,
        the connection is closed, so that the call fails instead of waiting for ever."""
        if self._left:
            return
        self.take(-1, -size)
        self._moved.set()
        try:
            if not self.closed and self._send(encode_reply(number, body), size):
                self._counts.fresh.append(came)
        except CodecError as error:
            self.cut(f"a reply can't be sent: {error}")

    def say(self, sign: bytes) -> None:
        """Give a sign of life."""
        if not self.closed:
            self._send(sign, 0)

    def _send(self, data: bytes, size: int) -> bool:
        """Queue a reply. If that is impossible, close the connection and return False."""
        self._piled_bytes = self._piled_bytes + len(data) if self.outbox.size_bytes and self.full else 0
        if self._piled_bytes > PILED_BYTES and self._token_keeps_too_much():
            self.cut("too many replies are unread, and its token has the most", about="unread")
            return False
        if not self.outbox.put(data):
            self.cut(f"it does not read its replies: {self.outbox.size_bytes} bytes wait", about="unread")
            return False
        self._answered(self, size)
        return True

    def _token_keeps_too_much(self) -> bool:
        """Whether all clients together have too many unread bytes, and this client's token has the most."""
        by_token: Counter[bytes] = Counter()
        for client in self._counts.open:
            by_token[client.token] += 0 if client.closed else client.outbox.size_bytes
        most = self._limits.unread_all_max + self._limits.unread_bytes_max
        return by_token.total() > most and by_token[self.token] == max(by_token.values())

    def limit_time(self, deadline: float) -> None:
        """Close the connection at this time."""
        self._scope.deadline = deadline

    def cut(self, why: str, about: str = "") -> None:
        """Close the connection, and report why."""
        if not self.closed:
            self.closed = True
            self.share.pause(PAUSE_S)  # or it could connect and do the same again at once
            self._counts.cut[about or "protocol"] += 1
            self._troubles(f"the connection of client {self.who} is closed: {why}", about or why)
            self._scope.cancel()

    @property
    def full(self) -> bool:
        """Whether the client must read some replies before it gets more."""
        size, limits = self.outbox.size_bytes, self._limits
        return size >= limits.unread_pause_bytes or (
            size >= LARGE_BYTES and self._counts.unread_bytes() >= limits.unread_all_max
        )

    async def wait_room(self) -> None:
        """Wait until the client is below all limits."""
        limits = self._limits
        while (
            self.full
            or self.outstanding >= limits.outstanding_max
            or self.outstanding_bytes >= limits.outstanding_bytes_max
            or (self.outstanding and self._counts.waiting_bytes >= limits.outstanding_all_max)
        ):
            self._moved = trio.Event()
            await self._moved.wait()

    def postpone(self, again: Callable[[], None], size: int) -> bool:
        """See `Request.postpone`."""
        if self.closed or not self.full:
            return False
        self._postponed.append((again, size))
        self.share.unanswered -= 1
        self.share.unanswered_bytes -= size
        return True

    def rest(self, size: int, *, resting: bool) -> None:
        """See `Request.rest`."""
        if not self._left:
            self.resting += 1 if resting else -1
            self.take(-1 if resting else 1, -size if resting else size)
            self._moved.set()

    def close(self) -> None:
        """Stop sending. Unanswered requests no longer count."""
        self.closed = self._left = True
        self.outbox = Outbox(0)  # a request that waits keeps this client in memory, but must not keep its replies
        share = self.share
        share.new_clients_from = max(share.new_clients_from, trio.current_time()) + self.outstanding * ABANDONED_S
        self.take(-self.outstanding, -self.outstanding_bytes)
        self._go_on()

    def _go_on(self) -> None:
        postponed, self._postponed = self._postponed, []
        self.share.unanswered += len(postponed)
        self.share.unanswered_bytes += sum(size for _, size in postponed)
        for again, _ in postponed:
            again()

    def _wrote(self) -> None:
        self._moved.set()
        if self._postponed and not self.full:
            self._go_on()

    async def write(self, stream: Stream) -> None:
        """Send replies until the connection breaks."""
        with suppress(trio.BrokenResourceError):
            await self.outbox.write_to(stream, self._wrote)
        self._scope.cancel()


class _TcpRequest:
    """See `Request`."""

    __slots__ = ("_came", "_client", "_number", "args", "method", "role", "size", "token")

    def __init__(self, client: _Client, number: int, method: int, args: list[Any], size: int, came: float) -> None:
        self.method = method
        self.args = args
        self.role = client.role
        self.token = client.token
        self._number = number
        self.size = size
        self._came = came
        self._client: _Client | None = client

    @property
    def gone(self) -> bool:
        """See `Request.gone`."""
        return self._client is None or self._client.closed

    def postpone(self, again: Callable[[], None]) -> bool:
        """See `Request.postpone`."""
        return self._client is not None and self._client.postpone(again, self.size)

    def rest(self, *, resting: bool) -> None:
        """See `Request.rest`."""
        if self._client is not None:
            self._client.rest(self.size, resting=resting)

    def reply(self, body: Any) -> None:
        """See `Request.reply`."""
        client, self._client = self._client, None
        assert client is not None, f"a second reply to a request of method {self.method}"
        client.reply(self._number, self.size, self._came, body)


class TcpServer:
    """The TCP port of one peer.

    Requests of clients go to `requests`, and messages of peers to `envelopes`. If a caller did not name a group, its
    requests go to `about_peer`, which answers only questions about the peer itself. An exception from one of these
    functions ends `serve`, and with it the peer.

    `access` has the tokens that callers must prove. Without it, everybody may do everything. `incarnation_of(peer)`
    is the incarnation that a peer of the group must have, or None if there is no such peer. A server without
    `envelopes` refuses all peers. With a `certificate`, callers can use TLS. `encrypt` says who must: everybody
    (True), callers on other machines (None), or nobody (False). Peers must offer `level()`, the level of the group.
    """

    def __init__(
        self,
        cluster: bytes,
        gid: int,
        me: int,
        requests: RequestSink,
        envelopes: EnvelopeSink | None = None,
        incarnation_of: Callable[[int], int | None] = lambda peer: None,
        on_trouble: Callable[[str], None] = lambda text: None,
        limits: ServerLimits | None = None,
        about_peer: RequestSink | None = None,
        access: Access | None = None,
        certificate: Certificate | None = None,
        encrypt: bool | None = False,
        level: Callable[[], int] = lambda: FIRST_LEVEL,
    ) -> None:
        self._level = level
        self._peers: list[Hello] = []
        """The handshakes of the peers that are connected, the newest last."""
        self.on_peer: Callable[[int, str], None] = lambda peer, address: None
        """Called when a peer of the group has connected, with the address that it names, or ""."""
        self.on_moving: Callable[[int], None] = lambda peer: None
        """See `Transport.on_moving`."""
        self.is_stranger: Callable[[int, int], bool] = lambda peer, incarnation: False
        """Whether this peer belongs to another group of the same name."""
        self.members: Callable[[], object] = object
        """While this returns equal values, the answers of `incarnation_of`, `is_stranger` and `level` stay the same."""
        self.on_bug: Callable[[Exception], str] | None = None
        """Gets a bug in decoding requests, and returns why the connection is closed. Without it, `serve` raises."""
        self.clients = 0
        self.connections = 0
        self.counts = PortCounts()
        self._cluster = cluster
        self._gid = gid
        self._me = me
        self._requests = requests
        self._about_peer = about_peer
        self._access = access
        self._certificate = certificate
        self._encrypt = encrypt
        self._envelopes = envelopes
        self._incarnation_of = incarnation_of
        self._troubles = Troubles(on_trouble)
        self._limits = limits or ServerLimits()
        self._answered: dict[_Client, None] = {}
        self._giving = False
        self._flush = trio.Event()
        self._open = self.counts.open
        self._newcomers = Newcomers()
        self._arriving: dict[_Client, int] = {}
        self._pass = _Pass()
        self._say_at_work_from = 0.0
        self._shares: dict[bytes, _Share] = {}
        self._last_served: bytes | None = None
        self._others_until = 0.0

    async def serve(
        self, address: Address, *, task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Listen until cancelled, then close all connections. Passes the address with the real port to `started`.
        Raises `OSError` if it cannot listen."""
        listeners = await trio.open_tcp_listeners(address[1], host=address[0])
        port = listeners[0].socket.getsockname()[1]
        task_status.started((address[0], port))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._flush_answers)
            nursery.start_soon(self._close_idle)
            nursery.start_soon(self._show_life)
            await trio.serve_listeners(self._connection, listeners)

    async def _close_idle(self) -> None:
        while True:
            await trio.sleep(self._limits.idle_s / 10)
            since = trio.current_time() - self._limits.idle_s
            for client in self._open:
                if client.heard_at <= since and not client.outstanding and not client.outbox.size_bytes:
                    self.counts.cut["idle"] += 1
                    client.limit_time(since)

    async def _show_life(self) -> None:
        while True:
            await trio.sleep(SIGN_S)
            for client in self._open:
                if client.arrivals and (client.outstanding or client.resting or client.queued):
                    client.say(ALIVE)

    def _note_answered(self, client: _Client, size: int) -> None:
        self._answered[client] = None
        if size >= LARGE_BYTES:
            self.say_at_work()
        if not self._giving:
            self._flush.set()

    def _give(self, sink: Callable[[Sequence[T]], None], batch: Sequence[T]) -> None:
        """Pass a batch to `sink`, and send what it answers immediately."""
        self._giving = True
        try:
            sink(batch)
        finally:
            self._giving = False
        self.flush()

    async def _flush_answers(self) -> None:
        """Send the replies that were made in one turn of the event loop, in one write per client."""
        while True:
            await self._flush.wait()
            self._flush = trio.Event()
            self.flush()

    def say_at_work(self, sign: bytes = WORKING) -> None:
        """Tell the clients that wait that the server is working on their requests. Otherwise they would time out and send
        them again, which takes even longer."""
        now = trio.current_time()
        if now >= self._say_at_work_from:
            self._say_at_work_from = now + AT_WORK_S
            for client in self._open:
                if client.outstanding_bytes >= LARGE_BYTES or client.queued or (client.arrivals and client.outstanding):
                    client.say(sign if client.arrivals else WORKING)

    def status(self) -> dict[str, Any]:
        """The key `port` of PEER_STATUS (`shardkv.peer.status`)."""
        counts = self.counts
        return {
            "connections": self.connections,
            "clients": self.clients,
            "waiting": counts.waiting,
            "refused": counts.refused,
            "cut": dict(counts.cut),
            "answered": counts.answered,
            "answered_s": round(counts.answered_s, 6),
            "certificate": None if self._certificate is None else self._certificate.status(),
        }

    def offered(self, peer: int) -> int | None:
        """The highest level that a peer of the group offers; None if it is not connected."""
        return next((hello.level for hello in reversed(self._peers) if hello.sender == peer), None)

    def check_tokens(self) -> None:
        """Disconnect clients whose token was withdrawn or got another role."""
        for client in list(self._open):
            self._check_token(client)

    def _check_token(self, client: _Client) -> None:
        if self._access is not None:
            found = self._access.find(client.token)
            if found is None or found[1] is not client.role:
                client.cut("its token was withdrawn")

    def _note_arriving(self, client: _Client, wanted: int, *, another: bool) -> None:
        """The next request of a client has `wanted` bytes and is still incomplete. `another` says that this is a new
        one."""
        if another and self._arriving.pop(client, None) is not None:
            client.limit_time(math.inf)
        if wanted > RECEIVE_BYTES and client not in self._arriving:
            self._arriving[client] = wanted
            client.limit_time(trio.current_time() + self._limits.arriving_s)
            while sum(self._arriving.values()) > self._limits.arriving_bytes_max:
                by_token: Counter[bytes] = Counter()
                for one, size in self._arriving.items():
                    by_token[one.token] += size
                oldest = max(self._arriving, key=lambda one: by_token[one.token])
                del self._arriving[oldest]
                oldest.cut("too many long requests are arriving, and its own takes the longest", "arriving")

    def flush(self) -> None:
        """Send all replies that are ready, without blocking."""
        if not self._answered:
            return
        self.counts.flush()
        answered, self._answered = self._answered, {}
        for client in answered:
            client.outbox.flush()

    async def _connection(self, stream: trio.SocketStream) -> None:
        who = "?"
        self.connections += 1
        try:
            async with stream:
                if self.connections > self._limits.connections_max:
                    self.counts.cut["connections"] += 1
                    self._troubles(
                        f"more than {self._limits.connections_max} connections: one is closed", "connections"
                    )
                    if not self._newcomers.close_one():
                        return
                with suppress(OSError):  # it may be gone already: then reading says so
                    who = _name(stream)
                    tune(stream, self._limits.silence_s)
                with suppress(trio.BrokenResourceError, OSError):
                    await self._talk(stream, who)
        except FrameError as error:
            self._troubles(f"the connection of {who} is closed: {error}", str(error))
        finally:
            self.connections -= 1

    async def _encrypted(self, raw: trio.SocketStream, newcomer: Newcomer) -> Stream:
        """The connection, encrypted if the caller wants that. Its first byte says so."""
        first_bytes = await raw.socket.recv(NAME_WITHIN_BYTES, MSG_PEEK)
        if first_bytes.startswith(FIRST_BYTE):
            return await self._begin_tls(raw, newcomer, named_token(first_bytes))
        if self._encrypt:
            await raw.send_all(Welcome(Answer.DENIED, "this cluster wants TLS: put `tls:` before the token").encode())
            raise FrameError("it does not use TLS")
        if self._encrypt is None and not is_near(raw):
            await raw.send_all(Welcome(Answer.REFUSED, "this cluster wants TLS from other machines").encode())
            raise FrameError("it is on another machine and does not use TLS")
        return raw

    async def _begin_tls(self, raw: trio.SocketStream, newcomer: Newcomer, token: bytes) -> TlsStream:
        if self._certificate is None:
            await raw.send_all(NO_TLS)
            raise FrameError("it wants TLS, and this server has no certificate")
        known = self._access is not None and self._access.find(token) is not None
        queue = await newcomer.wait_for_tls(token if known else STRANGER)
        if queue is None:
            self.counts.cut["handshakes"] += 1
            raise FrameError(f"too many TLS handshakes {'of its token' if known else 'without a known token'} wait")
        stream = self._certificate.serve(raw)
        if problem := self._certificate.problem:
            self._troubles(f"the old certificate stays in use: {problem}")
        stream.allowed_bytes = STRANGER_BYTES
        try:
            await stream.shake_hands(queue)
        except ConnectionError as error:
            raise FrameError(str(error)) from error
        return stream

    async def _talk(self, raw: trio.SocketStream, who: str) -> None:
        deframer = Deframer(MAX_HANDSHAKE_BYTES)
        caller: tuple[Hello, Role] | None = None
        stream: Stream = raw
        with trio.move_on_after(self._limits.handshake_s) as scope:
            newcomer = Newcomer(self._newcomers, scope)
            try:
                stream = await self._encrypted(raw, newcomer)
                caller = await self._shake_hands(stream, deframer, who, newcomer)
            finally:
                newcomer.leave()
            if caller is None:
                return
        if caller is None:
            raise FrameError(f"no handshake in {self._limits.handshake_s:g} s")
        hello, role = caller
        deframer.limit_bytes = self._limits.frames_of(role).size_bytes
        if isinstance(stream, TlsStream):
            stream.allowed_bytes, stream.read_raw = math.inf, partial(receive, raw)
        if hello.kind is Kind.PEER:
            self._peers.append(hello)
            self.on_peer(hello.sender, hello.address)
            try:
                await self._from_peer(stream, deframer, hello)
            finally:
                self._peers.remove(hello)
        else:
            sink = self._about_peer if hello.gid is None else self._requests
            await self._from_client(stream, deframer, who, hello, role, sink)

    async def _shake_hands(
        self, stream: Stream, deframer: Deframer, who: str, newcomer: Newcomer
    ) -> tuple[Hello, Role] | None:
        """Do the handshake. Returns the caller's handshake and its role, or None if it was refused."""
        body = await _next_frame(stream, deframer)
        if body is None:
            return None
        role, protocol, signs = Role.PEER if self._access is None else Role.NOBODY, PROTOCOLS[1], False
        try:
            hello = decode_hello(body)
            protocol, signs = hello.protocol, hello.signs
            if self._access is not None and (found := self._access.find(hello.token)) is not None:
                newcomer.set_token(hello.token)
                role = found[1] if await _proves(stream, deframer, body, found[0]) else Role.NOBODY
            answer, reason = self._answer(hello, role)
        except WrongProtocol as error:
            answer, reason = Answer.WRONG_PROTOCOL, str(error)
        told = Welcome(answer, reason, self._cluster, limits=self._limits.frames_of(role), signs=signs)
        await stream.send_all((told if role else Welcome(answer, reason)).encode(protocol))
        if answer is Answer.WELCOME:
            return hello, role
        self.counts.refused += 1
        self._troubles(f"refused a connection of {who}: {reason}", reason)
        return None

    def _answer(self, hello: Hello, role: Role) -> tuple[Answer, str]:
        """The answer to a handshake, and the reason if it is a refusal. A caller without a valid token learns nothing
        about this server."""
        if role is Role.NOBODY:
            return Answer.DENIED, UNKNOWN_TOKEN if hello.token else NO_TOKEN
        if hello.kind is Kind.PEER and role is not Role.PEER:
            return Answer.DENIED, "only a peer of the cluster may send messages of peers"
        if hello.cluster != self._cluster and (hello.cluster or hello.kind is Kind.PEER):
            return Answer.WRONG_SERVER, f"this is cluster {self._cluster.hex()}, not {hello.cluster.hex()}"
        if hello.gid is not None and hello.gid != self._gid:
            return Answer.WRONG_SERVER, f"this is a server of group {self._gid}, not of group {hello.gid}"
        if hello.kind is Kind.PEER and hello.to != self._me:
            return Answer.WRONG_SERVER, f"this is peer {self._me} of group {self._gid}, not peer {hello.to}"
        reason = (
            self._reason_against_client(hello, role)
            if hello.kind is Kind.CLIENT
            else self._reason_against_member(hello)
        )
        return (Answer.REFUSED, reason) if reason else (Answer.WELCOME, "")

    def _reason_against_client(self, hello: Hello, role: Role) -> str:
        if hello.gid is None and self._about_peer is None:
            return "the caller does not say which group it means"
        places = self._limits.clients_max
        if hello.gid is None and role >= Role.ADMIN:  # the operator gets in, also if programs use the same token
            places += (self._limits.connections_max - places) // 4
            return f"there are {self.clients} clients, at most {places}" if self.clients >= places else ""
        if role < Role.ADMIN:
            places -= places // 16
        if self.clients >= places:
            return f"there are {self.clients} clients, at most {places}"
        same, most = sum(client.token == hello.token for client in self._open), self._limits.clients_of_token_max
        return f"there are {same} clients with this token, at most {most}" if hello.token and same >= most else ""

    def _reason_against_member(self, hello: Hello) -> str:
        if self._envelopes is None:
            return "this server takes no peers: it has no disk yet, or no log"
        wanted = self._incarnation_of(hello.sender)
        if wanted is None:
            return f"peer {hello.sender} is no member of group {self._gid}"
        # A later incarnation is allowed: this peer may not know it yet (`shardkv.raftlog.membership`).
        if hello.incarnation < wanted:
            return f"peer {hello.sender} has incarnation {hello.incarnation}; the membership says {wanted}"
        if self.is_stranger(hello.sender, hello.incarnation):
            return f"peer {hello.sender} with incarnation {hello.incarnation} is no member of this group {self._gid}"
        if hello.level < LEVEL and hello.level < (level := self._level()):
            return (
                f"group {self._gid} is at level {level}, which peer {hello.sender} does not offer: use a newer program"
            )
        return ""

    async def _from_peer(self, stream: Stream, deframer: Deframer, hello: Hello) -> None:
        assert self._envelopes is not None
        checked: object = None
        arrivals, alive_at, in_a_frame = Arrivals(), -math.inf, False
        while data := await receive(stream, deframer.missing if in_a_frame else 0):
            try:
                batch = [Envelope(hello.sender, self._me, m) for b in deframer.feed(data) for m in decode_messages(b)]
            except CodecError as error:
                raise FrameError(f"peer {hello.sender}: {error}") from error
            if (members := self.members()) != checked:  # the membership may have changed since the handshake
                checked = members
                if reason := self._reason_against_member(hello):
                    raise FrameError(reason)
            if batch:
                self._give(self._envelopes, batch)
            now, in_a_frame = trio.current_time(), deframer.in_a_frame
            if in_a_frame:
                self.on_moving(hello.sender)
            if ((is_slow := arrivals.are_slow(now, in_a_frame)) or now >= alive_at) and hello.signs:
                alive_at = now + SIGN_S
                await stream.send_all(encode_batch([MOVING if is_slow else ALIVE])[0])

    async def _from_client(
        self,
        stream: Stream,
        deframer: Deframer,
        who: str,
        hello: Hello,
        role: Role,
        sink: RequestSink | None,
    ) -> None:
        assert sink is not None
        if reason := self._reason_against_client(hello, role):  # others may have come in since the handshake
            raise FrameError(reason)
        self.clients += 1
        try:
            async with trio.open_nursery() as nursery:
                client = _Client(
                    who,
                    hello,
                    role,
                    self._limits,
                    self._troubles,
                    self.counts,
                    nursery.cancel_scope,
                    self._note_answered,
                    self._shares.setdefault(hello.token, _Share(self._limits)),
                )
                self._open[client] = None
                self._check_token(client)  # it may have been withdrawn during the handshake
                nursery.start_soon(client.write, stream)
                try:
                    await self._read_requests(stream, deframer, client, sink)
                finally:
                    del self._open[client]
                    self._arriving.pop(client, None)
                    client.close()
                nursery.cancel_scope.cancel()
        finally:
            self.clients -= 1

    async def _read_requests(self, stream: Stream, deframer: Deframer, client: _Client, sink: RequestSink) -> None:
        share = client.share
        await trio.sleep_until(share.new_clients_from)
        with suppress(trio.BrokenResourceError):
            while not client.closed and (data := await receive(stream)):
                while share.held_bytes > self._limits.held_bytes_max and client not in self._arriving:
                    client.queued = True
                    await trio.sleep(PAUSE_S)
                client.queued = False
                held = self._arriving.get(client, 0) if len(data) >= deframer.missing else 0
                share.held_bytes += held
                try:
                    await self._take_requests(data, deframer, client, sink)
                finally:
                    share.held_bytes -= held
                await client.wait_room()

    async def _take_requests(self, data: bytes, deframer: Deframer, client: _Client, sink: RequestSink) -> None:
        """Pass on the requests that `data` completes, a batch in each of the client's turns."""
        others = self._serves_others(client)
        batches = self._decoded(client, deframer, data, others)
        while True:
            if others:
                client.queued = True
                await client.share.wait(lambda: trio.current_time() < self._others_until)
                client.queued = False
            while self._pass.spent_s > PASS_S:
                await self._pass.wait()
            began, worked_s = trio.current_time(), thread_time() if others else 0.0
            try:
                batch, more = next(batches)
            except Exception as error:  # tidy: it is not known which requests are lost, so the connection ends
                if isinstance(error, CodecError):
                    client.cut(str(error))
                elif self.on_bug is not None:
                    client.cut(self.on_bug(error))
                else:
                    raise
                batch, more = [], False
            if batch:
                client.take(len(batch), sum(request.size for request in batch))
                self._give(sink, batch.copy())
                batch.clear()  # or answered requests would take memory while the client waits
            self._pass.spent_s += trio.current_time() - began
            if others:
                client.share.spend(thread_time() - worked_s)
            if not more:
                return
            await client.wait_room()
            await trio.lowlevel.checkpoint()

    def _serves_others(self, client: _Client) -> bool:
        """Whether clients with another token were served a moment ago. Peers do not count."""
        if client.role is Role.PEER:
            return False
        now = trio.current_time()
        if client.token != self._last_served:
            if self._last_served is not None:
                self._others_until = now + OTHERS_S
            self._last_served = client.token
        return now < self._others_until

    def _decoded(
        self, client: _Client, deframer: Deframer, data: bytes, others: bool
    ) -> Iterator[tuple[list[_TcpRequest], bool]]:
        """The requests in `data`, in batches, and whether there are more. The last batch may be empty. If there are
        `others`, a batch takes about a millisecond. Raises `CodecError`."""
        now = client.heard_at = trio.current_time()
        bodies = deframer.feed(data)
        self._note_arriving(client, deframer.wanted, another=bool(bodies))
        if client.arrivals and client.arrivals.are_slow(now, deframer.in_a_frame):
            client.say(MOVING)
        # All clients together must leave time for the peers, whose messages wait for the end of this pass.
        most, most_bytes = (
            min(self._limits.outstanding_max, max(CLIENT_PASS_REQUESTS, PASS_REQUESTS // len(self._open))),
            RECEIVE_BYTES,
        )
        if others:
            most, most_bytes = min(most, self._limits.turn_requests), SHARED_BYTES
        requests: list[_TcpRequest] = []
        taken_bytes = 0
        for body in bodies:
            for part in in_parts(body, most_bytes, most, client.frame_requests_max):
                if requests and (taken_bytes > most_bytes or len(requests) + read_head(part or b"\0", 0)[1] > most):
                    yield requests, True
                    requests, taken_bytes = [], 0
                requests += _requests_in(part, client, now)
                taken_bytes += len(part)
        yield requests, False


def _requests_in(part: bytes, client: _Client, now: float) -> list[_TcpRequest]:
    """Raises `CodecError`."""
    found = decode_requests(part)
    average = len(part) // max(1, len(found))
    return [_TcpRequest(client, number, method, args, _size(args, average), now) for number, method, args in found]


def _size(args: list[Any], average: int) -> int:
    """Estimate the bytes of a request. `average` is the average in its frame. Only the last argument is measured: in a
    request that can wait, no other one is long."""
    last = args[-1] if args else None
    if type(last) is bytes:
        return len(last) if len(last) > average else average
    if type(last) is list:
        return average + ITEM_BYTES * len(last) + sum([len(key) for key in last if type(key) is bytes])
    return average


async def _proves(stream: Stream, deframer: Deframer, hello: bytes, verifier: bytes) -> bool:
    """Whether the caller proves the token with this verifier, see `access`."""
    nonce = os.urandom(NONCE_BYTES)
    said = transcript(hello, stream.certificate if isinstance(stream, TlsStream) else b"")
    challenge = Welcome(Answer.PROVE, nonce=nonce, proof=server_proof(verifier, said, nonce))
    await stream.send_all(challenge.encode())
    proof = await _next_frame(stream, deframer)
    return proof is not None and is_proven(verifier, said, nonce, proof)


async def _next_frame(stream: Stream, deframer: Deframer) -> bytes | None:
    """The next frame of a handshake, or None if the caller closes the connection. The caller must wait for the answer
    before it sends more."""
    while data := await stream.receive_some(MAX_HANDSHAKE_BYTES):
        if len(data) > 4 + MAX_HANDSHAKE_BYTES or len(bodies := deframer.feed(bytes(data))) > 1:
            raise FrameError("more than a handshake before its answer")
        if bodies:
            return bodies[0]
    return None


def _name(stream: trio.SocketStream) -> str:
    """The address of the caller, for messages."""
    host, port = stream.socket.getpeername()[:2]
    return address_text((host, port))
