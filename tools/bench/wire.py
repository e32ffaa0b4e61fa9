"""The lean load generator: clients that speak the wire protocol directly, in one plain loop without tasks.

Like wrk for HTTP, it does so little work per request that the servers are the bottleneck. It gives writes a session
header as the real client does, follows a change of leader, and retries writes of unknown outcome. It supports neither
deadlines nor moving shards, and raises `LoadError` for any reply that it cannot handle.
"""

from __future__ import annotations

import selectors
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random, SystemRandom
from time import perf_counter
from typing import Any

from shardkv.client.api import find_token
from shardkv.client.session import ShardSession
from shardkv.raftlog.codec import CodecError, dumps, loads
from shardkv.raftlog.net.address import parse_address
from shardkv.raftlog.net.frames import (
    ConnectionKind,
    Deframer,
    HandshakeStatus,
    Hello,
    Welcome,
    decode_replies,
    decode_welcome,
    encode_batch,
)
from shardkv.raftlog.net.tcp_link import ClientHandshake, with_dialled_address
from shardkv.tools.bench.workload import Workload, benchmark_key, draw_key_numbers, random_value_bytes
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method, Put, encode_command

RECV_BUFFER_BYTES = 1 << 18
CONNECT_TIMEOUT_S = 5.0
RETRY_PAUSE_S = 0.02
"""The pause before a group without a leader is asked again."""
NO_REPLY_TIMEOUT_S = 15.0
"""How long the load may go without any reply before it fails with `LoadError`."""


class LoadError(Exception):
    """The error for a load that cannot continue. Its message is one line for the user."""


@dataclass
class LoadTimings:
    """One generator's measurements: the latencies in seconds of the `gets` and `puts` that completed during the
    measurement, its length in `seconds`, and how many requests were `repeated`, for example after a change of leader.
    """

    gets: list[float] = field(default_factory=list)
    puts: list[float] = field(default_factory=list)
    seconds: float = 0.0
    repeated: int = 0


@dataclass(frozen=True)
class Routes:
    """Which group serves a shard, and the addresses of a group's servers, its leader first."""

    shard_of: Callable[[bytes], int]
    owners: Sequence[int]
    servers: Mapping[int, Sequence[str]]


class _Connection:
    """A TCP connection to one server, which is non-blocking after its handshake. `flush` sends as much of `queue` as
    the socket accepts."""

    def __init__(self, address: str, gid: int, selector: selectors.BaseSelector) -> None:
        self.address = address
        self.queue: list[bytes] = []
        self._unsent = b""
        self._deframer = Deframer()
        self._selector = selector
        try:
            self.socket = socket.create_connection(parse_address(address), timeout=CONNECT_TIMEOUT_S)
            token = find_token()
            hello = with_dialled_address(Hello(ConnectionKind.CLIENT, gid=gid), token, self.socket.getpeername())
            handshake = ClientHandshake(hello, token)
            self.socket.sendall(handshake.hello)
            welcome = self._read_handshake_reply()
            if (proof := handshake.answer_to(welcome)) is not None:
                self.socket.sendall(proof)
                welcome = self._read_handshake_reply()
        except OSError as error:
            raise LoadError(f"{address}: {error}") from error
        if welcome.answer is not HandshakeStatus.WELCOME:
            raise LoadError(f"{address} refused: {welcome.reason}")
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setblocking(False)
        selector.register(self.socket, selectors.EVENT_READ, self)

    def _read_handshake_reply(self) -> Welcome:
        """The server's next answer in the handshake."""
        while data := self.socket.recv(RECV_BUFFER_BYTES):
            if frames := self._deframer.feed(data):
                return decode_welcome(frames[0])
        raise LoadError(f"{self.address} closed the connection during the handshake")

    def receive(self) -> list[tuple[int, Any]]:
        """Return (call id, body) for each reply that has arrived, without blocking. Raises `LoadError` if the
        connection is lost."""
        try:
            data = self.socket.recv(RECV_BUFFER_BYTES)
        except BlockingIOError:
            return []
        except OSError as error:
            raise LoadError(f"{self.address}: {error}") from error
        if not data:
            raise LoadError(f"{self.address} closed the connection")
        return [reply for body in self._deframer.feed(data) for reply in decode_replies(body)]

    def flush(self) -> None:
        """Send what is queued."""
        if self.queue:
            self._unsent = b"".join([self._unsent, *encode_batch(self.queue)])
            self.queue.clear()
        if not self._unsent:
            return
        try:
            sent = self.socket.send(self._unsent)
        except BlockingIOError:
            sent = 0
        except OSError as error:
            raise LoadError(f"{self.address}: {error}") from error
        self._unsent = self._unsent[sent:]
        wanted = selectors.EVENT_READ | (selectors.EVENT_WRITE if self._unsent else 0)
        if self._selector.get_key(self.socket).events != wanted:
            self._selector.modify(self.socket, wanted, self)


class _SimulatedClient:
    """The state of one simulated client: its outstanding request, when that began, and its write session for each
    shard."""

    __slots__ = ("began", "call", "client", "draw", "gid", "lane", "number", "request", "shard", "shards")

    def __init__(self, number: int, lane: int, client: int, draw: int) -> None:
        self.number = number
        self.lane = lane
        self.client = client
        self.draw = draw
        self.call = number
        self.began = 0.0
        self.request: list[Any] = []
        self.gid = 0
        self.shard = 0
        self.shards: dict[int, ShardSession] = {}


class WireLoad:
    """The clients of one load generator, which send `workload` over the raw protocol. Call `run` or `fill`, and only
    once."""

    def __init__(self, workload: Workload, routes: Routes, rng: Random) -> None:
        self._workload = workload
        self._routes = routes
        self._selector = selectors.DefaultSelector()
        self._servers = {gid: list(servers) for gid, servers in routes.servers.items()}
        self._connections: dict[tuple[int, int], _Connection] = {}
        self._needs_flush: set[_Connection] = set()
        self._retries: list[tuple[float, _SimulatedClient]] = []
        self._times = LoadTimings()
        self._measuring = False
        self._keys_to_fill: Iterator[int] | None = None
        self._pace = 1 / workload.rate_per_s if workload.rate_per_s else 0.0
        self._due = 0.0
        self._idle: list[_SimulatedClient] = []
        self._value = value = random_value_bytes(rng, workload.value_bytes)
        self._keys = [benchmark_key(number, workload.value_bytes) for number in range(workload.keys)]
        self._shards = [routes.shard_of(key) for key in self._keys]
        # Encode the commands in advance, to keep that work out of the measurement.
        self._puts = [encode_command(Put(key, value, None)) for key in self._keys] if workload.reads < 1 else []
        picked = draw_key_numbers(workload.choice, workload.keys, rng)
        self._draws = [number for number in picked if self._shards[number] != workload.without_shard]
        self._is_get = [rng.random() < workload.reads for _ in self._draws]
        lanes = workload.connections or workload.clients
        ids = SystemRandom()  # not seeded: servers remember session ids, so no two loads may share one
        self._sessions = [
            _SimulatedClient(number, number % lanes, ids.getrandbits(63) | 1, rng.randrange(len(self._draws)))
            for number in range(workload.clients)
        ]

    def close(self) -> None:
        """Close all connections."""
        for connection in self._connections.values():
            connection.socket.close()
        self._selector.close()

    def run(self, warm_up_s: float, measure_s: float, on_measuring: Callable[[], None]) -> LoadTimings:
        """Warm up, measure, and return the times. Raises `LoadError`."""
        begin = perf_counter() + warm_up_s
        self._start()
        self._poll_until(begin)
        on_measuring()
        begin = perf_counter()
        self._measuring = True
        self._poll_until(begin + measure_s)
        self._times.seconds = perf_counter() - begin
        return self._times

    def fill(self, first: int, end: int) -> None:
        """Put each key with a number in `range(first, end)` once. Raises `LoadError`."""
        self._keys_to_fill = iter(range(first, end))
        self._start()
        while any(session.request for session in self._sessions):
            self._poll_until(perf_counter() + 0.05)

    def _start(self) -> None:
        now = perf_counter()
        self._last_reply_at = self._due = now
        for session in self._sessions:
            self._on_session_idle(session, now)
        self._flush()

    def _poll_until(self, end: float) -> None:
        while (now := perf_counter()) < end:
            wait = min(0.05, end - now)
            if self._idle:
                wait = min(wait, max(0.0, self._due - now))
            for key, events in self._selector.select(wait):
                connection = key.data
                if events & selectors.EVENT_WRITE:
                    self._needs_flush.add(connection)
                if events & selectors.EVENT_READ:
                    self._receive(connection)
            if self._idle:
                self._begin_due(perf_counter())
            if self._retries:
                self._retry_due(perf_counter())
            self._flush()
            if now - self._last_reply_at > NO_REPLY_TIMEOUT_S:
                raise LoadError(f"no reply for {NO_REPLY_TIMEOUT_S:.0f} s")

    def _flush(self) -> None:
        for connection in self._needs_flush:
            connection.flush()
        self._needs_flush.clear()

    def _receive(self, connection: _Connection) -> None:
        replies = connection.receive()
        now = perf_counter()
        if replies:
            self._last_reply_at = now
        sessions = self._sessions
        for call, body in replies:
            # A session's call ids are its number plus a multiple of the number of sessions (see `_begin`).
            session = sessions[call % len(sessions)]
            if session.call == call and session.request:
                self._on_reply(session, body, now, connection)

    def _on_reply(self, session: _SimulatedClient, body: Any, now: float, connection: _Connection) -> None:
        if type(body) is bytes:
            body = loads(body)
        code = body[0]
        put = session.request[1] == Method.WRITE
        if code == Code.OK:
            if put:
                shard = session.shards[session.shard]
                shard.leave(session)
                shard.record_tick(body[-1])
            if self._measuring:
                (self._times.puts if put else self._times.gets).append(now - session.began)
            self._on_session_idle(session, now)
        elif code in (Code.NOT_LEADER, Code.MAYBE):
            self._on_not_leader(session, connection, body[2] if code == Code.NOT_LEADER else None, now)
        elif code == Code.LATER:
            self._times.repeated += 1
            self._retries.append((now + RETRY_PAUSE_S, session))
        elif code == Code.SESSION_EXPIRED:
            self._times.repeated += 1
            session.shards[session.shard].record_tick(body[-1])  # a new session needs the shard's current tick
            self._set_session_header(session)
            self._send(session)
        else:
            raise LoadError(f"{connection.address} answered {Code(code).name} {body[1:]!r:.80}")

    def _on_not_leader(self, session: _SimulatedClient, connection: _Connection, hint: Any, now: float) -> None:
        """Retry the request of `session`, which the server could not complete as leader: at once at the leader `hint`
        if there is one, and otherwise at the next server after a pause."""
        self._times.repeated += 1
        servers = self._servers[session.gid]
        if isinstance(hint, str):
            if servers[0] != hint:
                self._servers[session.gid] = [hint, *(address for address in servers if address != hint)]
            self._send(session)
            return
        # Rotate only if no other session has already moved on from this server.
        if servers[0] == connection.address:
            self._servers[session.gid] = [*servers[1:], servers[0]]
        self._retries.append((now + RETRY_PAUSE_S, session))

    def _retry_due(self, now: float) -> None:
        due = [session for at, session in self._retries if at <= now]
        self._retries = [(at, session) for at, session in self._retries if at > now]
        for session in due:
            self._send(session)

    def _on_session_idle(self, session: _SimulatedClient, now: float) -> None:
        """Start the next request of `session`, whose previous one has ended. With a fixed rate, queue the session until
        a request is due."""
        session.request = []
        if self._keys_to_fill is not None:
            self._fill_next(session, now)
        elif self._pace:
            self._idle.append(session)
        else:
            self._next(session, now)

    def _begin_due(self, now: float) -> None:
        """Start the requests that are due under the fixed rate, as far as sessions are idle.

        Latency counts from the due time, so that a slow server cannot delay the clock that measures it. Requests that
        could not start because all sessions were busy are not made up later.
        """
        while self._idle and self._due <= now:
            self._next(self._idle.pop(), self._due)
            self._due += self._pace
        if not self._idle:
            self._due = max(self._due, now)

    def _fill_next(self, session: _SimulatedClient, now: float) -> None:
        assert self._keys_to_fill is not None
        number = next(self._keys_to_fill, None)
        if number is not None:
            key = benchmark_key(number, self._workload.value_bytes)
            self._put(session, self._routes.shard_of(key), encode_command(Put(key, self._value, None)), now)

    def _next(self, session: _SimulatedClient, now: float) -> None:
        """Have a session begin its next request."""
        at = session.draw = (session.draw + 1) % len(self._draws)
        number = self._draws[at]
        if not self._is_get[at]:
            self._put(session, self._shards[number], self._puts[number], now)
            return
        self._begin(session, self._shards[number], now)
        session.request = [session.call, int(Method.GET), [self._keys[number]]]
        self._send(session)

    def _put(self, session: _SimulatedClient, shard: int, command: bytes, now: float) -> None:
        self._begin(session, shard, now)
        session.request = [session.call, int(Method.WRITE), [0, 0, 0, 0, command]]
        self._set_session_header(session)
        self._send(session)

    def _begin(self, session: _SimulatedClient, shard: int, now: float) -> None:
        session.shard = shard
        session.gid = self._routes.owners[shard]
        session.call += len(self._sessions)
        session.began = now

    def _set_session_header(self, session: _SimulatedClient) -> None:
        shard = session.shards.get(session.shard)
        if shard is None:
            shard = session.shards[session.shard] = ShardSession(session.client)
        shard.open.clear()
        session.request[2][:4] = shard.begin(session)

    def _send(self, session: _SimulatedClient) -> None:
        address = self._servers[session.gid][0]
        connection = self._connections.get((session.gid, session.lane))
        if connection is None or connection.address != address:
            connection = self._connections[session.gid, session.lane] = _Connection(
                address, session.gid, self._selector
            )
        try:
            connection.queue.append(dumps(session.request))
        except CodecError as error:
            raise LoadError(str(error)) from error
        self._needs_flush.add(connection)
