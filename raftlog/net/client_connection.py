"""A client's connection at the server: its open requests, its unsent replies, and the quota of its token."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from time import thread_time
from typing import Any

import trio

from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.frames import (
    Hello,
    encode_reply,
)
from shardkv.raftlog.net.keepalive import SlowArrivalTimer
from shardkv.raftlog.net.server_limits import ServerLimits
from shardkv.raftlog.net.tcp_link import Outbox, ProblemRateLimiter
from shardkv.raftlog.net.tls import Stream

MAX_QUOTA_POLL_S = 0.1
"""The longest time after which a token that waits for answers looks again whether it has room."""
TOKEN_PAUSE_AFTER_CLIENT_FAULT_S = 0.1
"""While other tokens are served too, a token waits this long after one of its clients was disconnected for a fault."""
REQUEST_OVERHEAD_BYTES = 1 << 10
"""The approximate memory that an unanswered request takes in addition to its own bytes."""
ADMIT_DELAY_PER_ABANDONED_REQUEST_S = 50e-6
"""How long new clients of a token are delayed for each request that is still unanswered when a client of that token
disconnects. Such requests count toward no limit, and the peer needs time to drop them."""
LARGE_BACKLOG_BYTES = 64 << 10
"""A client with this many bytes in unanswered requests is told that the server is working on them. One with this many
in unread replies is paused while the unread replies of the whole port are at `unread_all_max`."""
UNREAD_REPLY_GRACE_BYTES = 512 << 10
"""How many bytes of replies may always be queued for a client that is already behind with reading. Replies to writes
cannot be postponed."""


class PortStats:
    """The statistics of a port, for its operator, and the totals over all its client connections."""

    def __init__(self) -> None:
        self.refused = 0
        self.cut: Counter[str] = Counter()
        self.answered = 0
        self.answered_s = 0.0
        self.arrival_times: list[float] = []
        """The arrival times of the requests that were answered since the last `flush`."""
        self.waiting = 0
        self.waiting_bytes = 0
        self.open: dict[ClientConnection, None] = {}

    def unread_bytes(self) -> int:
        """Count the bytes of replies that the clients have not read."""
        return sum(client.outbox.size_bytes for client in self.open)

    def flush(self) -> None:
        """Add the requests answered since the last call to `answered`, and their latencies to `answered_s`."""
        self.answered += len(self.arrival_times)
        self.answered_s += trio.current_time() * len(self.arrival_times) - sum(self.arrival_times)
        self.arrival_times.clear()


class TokenQuota:
    """The share of the server that the clients of one token may use, so that other tokens are not starved.

    **The rule**: while the server also serves other tokens, one token gets at most half of its time, and has at most
    `2 * turn_requests` unanswered requests, or `turn_bytes` plus one batch. Its clients wait in a queue, and each
    submits one batch per turn.
    """

    def __init__(self, limits: ServerLimits, worked_s: Callable[[], float] = thread_time) -> None:
        self._turn_s = limits.turn_ms / 1000
        self._turn_requests = limits.turn_requests
        self._turn_bytes = limits.turn_bytes
        self._worked_s = worked_s
        self._even_at = 0.0
        """The time at which the other tokens will have had as much server time as this one."""
        self.unanswered = 0
        """The number of unanswered requests of this token's clients, excluding those that rest, or are postponed until
        their client reads its replies."""
        self.unanswered_bytes = 0
        self.new_clients_from = -math.inf
        """The time until which new clients of this token must wait (see `ADMIT_DELAY_PER_ABANDONED_REQUEST_S`)."""
        self.held_bytes = 0
        """The bytes that count toward `ServerLimits.held_bytes_max`. They are counted even if no other token is being
        served."""
        self._queue = trio.Lock()

    def spend(self, seconds: float) -> None:
        """Charge this token for the time that the server has just worked for it."""
        self._even_at = max(self._even_at, trio.current_time() - seconds) + 2 * seconds

    def pause(self, seconds: float) -> None:
        """Delay the token's next turn until at least `seconds` from now."""
        self._even_at = max(self._even_at, trio.current_time() + seconds)

    def _is_ahead(self) -> bool:
        return self._even_at - trio.current_time() > self._turn_s

    def _is_full(self) -> bool:
        return self.unanswered >= self._turn_requests or self.unanswered_bytes >= self._turn_bytes

    async def wait(self, others: Callable[[], bool]) -> None:
        """Wait until this token is within its quota and the calling client is first in the token's queue. `others()`
        says whether other tokens are being served; if not, the limits on unanswered requests do not apply."""
        if self._queue.locked() or self._is_full() or self._is_ahead():
            async with self._queue:
                began = self._worked_s()
                while self._is_full() and others():
                    # `turn_ms` may be set to years, and the answers that make room come long before that.
                    await trio.sleep(min(self._turn_s, MAX_QUOTA_POLL_S))
                # Most work for a request is done after it was taken. In a long wait, most work was for others.
                self.pause(min(self._worked_s() - began, TOKEN_PAUSE_AFTER_CLIENT_FAULT_S))
                if self._is_ahead():
                    await trio.sleep_until(self._even_at)


class ClientConnection:
    """The connection of one client, with the replies that wait to be sent."""

    def __init__(
        self,
        who: str,
        hello: Hello,
        role: Role,
        limits: ServerLimits,
        problem_limiter: ProblemRateLimiter,
        counts: PortStats,
        scope: trio.CancelScope,
        answered: Callable[[ClientConnection, int], None],
        quota: TokenQuota,
    ) -> None:
        self.who = who
        self.quota = quota
        self.hello = hello
        self.token = hello.token
        self.role = role
        self.frame_requests_max = limits.frames_of(role).items
        self.outbox = Outbox(limits.unread_bytes_max)
        self.outstanding = 0
        self.outstanding_bytes = 0
        self.resting = 0
        self.arrivals = SlowArrivalTimer() if hello.signs else None
        """The timer for keepalives during a slow upload, or None if the client did not ask for keepalives."""
        self.queued = False
        """Whether the client has sent something that waits for its token's turn."""
        self.is_sending = False
        """Whether a request has begun to arrive but is not counted in `outstanding` yet."""
        self.heard_at = trio.current_time()
        self.closed = False
        self._left = False
        self._piled_bytes = 0
        """The bytes of replies queued since the connection became `full` (see `UNREAD_REPLY_GRACE_BYTES`)."""
        self._postponed: list[tuple[Callable[[], None], int]] = []
        self._limits = limits
        self._problem_limiter = problem_limiter
        self._counts = counts
        self._scope = scope
        self._answered = answered
        self._moved = trio.Event()

    def count_requests(self, count: int, size: int) -> None:
        """Add `count` requests of `size` bytes in total to the unanswered totals. Pass negative numbers when requests
        are answered."""
        self.outstanding += count
        self.outstanding_bytes += size
        self.quota.unanswered += count
        self.quota.unanswered_bytes += size
        self._counts.waiting += count
        self._counts.waiting_bytes += size + count * REQUEST_OVERHEAD_BYTES

    def reply(self, number: int, size: int, arrived_at: float, body: Any) -> None:
        """Queue the reply to a request of `size` bytes that arrived at the time `arrived_at`. If the reply cannot be
        sent, the connection is closed, so that the call fails instead of waiting forever."""
        if self._left:
            return
        self.count_requests(-1, -size)
        self._moved.set()
        try:
            if not self.closed and self._send(encode_reply(number, body), size):
                self._counts.arrival_times.append(arrived_at)
        except CodecError as error:
            self.cut(f"a reply can't be sent: {error}")

    def send_keepalive(self, keepalive: bytes) -> None:
        """Queue the encoded keepalive `keepalive`, unless the connection is closed."""
        if not self.closed:
            self._send(keepalive, 0)

    def _send(self, data: bytes, size: int) -> bool:
        """Queue a reply. If that is impossible, close the connection and return False."""
        self._piled_bytes = self._piled_bytes + len(data) if self.outbox.size_bytes and self.full else 0
        if self._piled_bytes > UNREAD_REPLY_GRACE_BYTES and self._token_has_excess_unread():
            self.cut("too many replies are unread, and its token has the most", about="unread")
            return False
        if not self.outbox.put(data):
            self.cut(f"it does not read its replies: {self.outbox.size_bytes} bytes wait", about="unread")
            return False
        self._answered(self, size)
        return True

    def _token_has_excess_unread(self) -> bool:
        """Return whether all clients together have too many unread bytes, and this client's token has the most."""
        by_token: Counter[bytes] = Counter()
        for client in self._counts.open:
            by_token[client.token] += 0 if client.closed else client.outbox.size_bytes
        most = self._limits.unread_all_max + self._limits.unread_bytes_max
        return by_token.total() > most and by_token[self.token] == max(by_token.values())

    def set_deadline(self, deadline: float) -> None:
        """Schedule the connection to be closed at `deadline`, on trio's clock."""
        self._scope.deadline = deadline

    def cut(self, why: str, about: str = "") -> None:
        """Close the connection because of a fault, log `why`, and pause the client's token. `about` is the category for
        the statistics."""
        if not self.closed:
            self.closed = True
            self.quota.pause(TOKEN_PAUSE_AFTER_CLIENT_FAULT_S)  # or it could connect and do the same again at once
            self._counts.cut[about or "protocol"] += 1
            self._problem_limiter(f"the connection of client {self.who} is closed: {why}", about or why)
            self._scope.cancel()

    def close_spare(self) -> None:
        """Close the connection to make room for another client. This one has done nothing wrong."""
        self.closed = True
        self._counts.cut["spare"] += 1
        self._scope.cancel()

    @property
    def is_idle(self) -> bool:
        """Whether no request or reply is under way."""
        return not (self.is_sending or self.outstanding or self.resting or self.outbox.size_bytes)

    @property
    def full(self) -> bool:
        """Whether the client must read some replies before it gets more."""
        size, limits = self.outbox.size_bytes, self._limits
        return size >= limits.unread_pause_bytes or (
            size >= LARGE_BACKLOG_BYTES and self._counts.unread_bytes() >= limits.unread_all_max
        )

    async def wait_below_limits(self) -> None:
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
        """Return True, and call `again` once there is room, if the client must first read some replies. Meanwhile the
        request's `size` bytes do not count toward its token's quota (see `Request.postpone`)."""
        if self.closed or not self.full:
            return False
        self._postponed.append((again, size))
        self.quota.unanswered -= 1
        self.quota.unanswered_bytes -= size
        return True

    def rest(self, size: int, *, resting: bool) -> None:
        """Stop counting a request of `size` bytes toward the limits during a long wait, or count it again if `resting`
        is False (see `Request.rest`)."""
        if not self._left:
            self.resting += 1 if resting else -1
            self.count_requests(-1 if resting else 1, -size if resting else size)
            self._moved.set()

    def close(self) -> None:
        """Stop sending. Unanswered requests no longer count."""
        self.closed = self._left = True
        self.outbox = Outbox(0)  # a request that waits keeps this client in memory, but must not keep its replies
        quota = self.quota
        quota.new_clients_from = (
            max(quota.new_clients_from, trio.current_time()) + self.outstanding * ADMIT_DELAY_PER_ABANDONED_REQUEST_S
        )
        self.count_requests(-self.outstanding, -self.outstanding_bytes)
        self._resume_postponed()

    def _resume_postponed(self) -> None:
        postponed, self._postponed = self._postponed, []
        self.quota.unanswered += len(postponed)
        self.quota.unanswered_bytes += sum(size for _, size in postponed)
        for again, _ in postponed:
            again()

    def _on_written(self) -> None:
        self._moved.set()
        if self._postponed and not self.full:
            self._resume_postponed()

    async def write(self, stream: Stream) -> None:
        """Send replies until the connection breaks."""
        with suppress(trio.BrokenResourceError):
            await self.outbox.write_to(stream, self._on_written)
        self._scope.cancel()


class TcpRequest:
    """A `Request` that arrived on a TCP connection."""

    __slots__ = ("_arrived_at", "_client", "_number", "args", "method", "role", "size", "token")

    def __init__(
        self, client: ClientConnection, number: int, method: int, args: list[Any], size: int, arrived_at: float
    ) -> None:
        self.method = method
        self.args = args
        self.role = client.role
        self.token = client.token
        self._number = number
        self.size = size
        self._arrived_at = arrived_at
        self._client: ClientConnection | None = client

    @property
    def gone(self) -> bool:
        """Whether the request has been answered or its connection is closed, so that no reply can be delivered."""
        return self._client is None or self._client.closed

    def postpone(self, again: Callable[[], None]) -> bool:
        """Return True, and call `again` once there is room, if the client has too many unread replies (see
        `Request.postpone`)."""
        return self._client is not None and self._client.postpone(again, self.size)

    def rest(self, *, resting: bool) -> None:
        """Mark the start or the end of a long wait, during which this request does not count toward its client's
        limits."""
        if self._client is not None:
            self._client.rest(self.size, resting=resting)

    def reply(self, body: Any) -> None:
        """Queue `body` as the reply to this request. Call this at most once."""
        client, self._client = self._client, None
        assert client is not None, f"a second reply to a request of method {self.method}"
        client.reply(self._number, self.size, self._arrived_at, body)
