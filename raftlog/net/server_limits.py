"""The limits of a peer's port."""

from __future__ import annotations

from dataclasses import dataclass

from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.frames import (
    DEFAULT_FRAME_LIMITS,
    MAX_BATCH_ITEMS,
    MAX_FRAME_BYTES,
    MAX_ITEM_BYTES,
    MIN_FRAME_LIMIT_BYTES,
    FrameLimits,
)


@dataclass(frozen=True, slots=True)
class ServerLimits:
    """The limits of one port, in bytes and seconds. Most fields named `outstanding` or `unread` apply backpressure: the
    server reads nothing more from a client until it is below them."""

    handshake_s: float = 5.0
    """How long a new connection may take to prove who it is."""
    frame_bytes_max: int = MAX_FRAME_BYTES
    """The maximum size of a client's frame, and therefore of a request. It can only be lowered, and peers always use
    the default."""
    frame_requests_max: int = MAX_BATCH_ITEMS
    """The maximum number of requests in a client's frame. Clients learn this and `frame_bytes_max` in the handshake."""
    clients_of_token_max: int = 768
    """The most clients with the same token. It does not apply to callers without a token, or to an administrator's
    calls about the peer itself."""
    turn_ms: int = 1
    """How long the server works for one token before others have their turn. See `TokenQuota`."""
    turn_requests: int = 64
    """How many requests the server takes from one token in one turn. With fewer, others wait less and a busy token gets
    less done."""
    turn_bytes: int = 8 << 20
    """While other tokens are served, a token with this many bytes of unanswered requests waits."""
    clients_max: int = 896
    """The most clients. It is lower than `connections_max`, so there is always room for peers. A sixteenth of the
    places is only for the role `admin` and for the calls of peers, so that a token can always be removed. An
    administrator's calls about the peer itself may exceed the limit."""
    connections_max: int = 960
    """The most connections, of clients and peers. Each further one closes a connection that has not proved a
    token (see `pending_connections`). Most systems allow a process 1024 open files."""
    outstanding_max: int = 1024
    """The number of unanswered requests at which the server stops reading from a client."""
    outstanding_bytes_max: int = 8 << 20
    """The size of a client's unanswered requests at which the server stops reading from that client."""
    outstanding_all_max: int = 64 << 20
    """The total size of all clients' unanswered requests at which the server stops reading. Every client may always
    have one request."""
    unread_pause_bytes: int = 4 << 20
    """The size of a client's unread replies at which the server stops reading from that client."""
    unread_all_max: int = 32 << 20
    """The total size of all clients' unread replies at which the server stops reading, except from clients with less
    than `LARGE_BACKLOG_BYTES` unread."""
    unread_bytes_max: int = 64 << 20
    """A client with more unread replies is disconnected. This is higher than the limit at which it waits, because
    requests that were already read are still answered. All clients together may have this plus `unread_all_max`. Above
    that, the token with the most unread bytes loses the clients that do not read."""
    arriving_bytes_max: int = 64 << 20
    """Bytes of incomplete requests, of all clients. Only requests longer than `RECV_BUFFER_BYTES` count. Above this
    limit, the token with the most such bytes loses the client whose request began first."""
    held_bytes_max: int = 32 << 20
    """Bytes of one token's long frames that have arrived and are not handled yet. Above this, its clients wait."""
    arriving_s: float = 60.0
    """How long a request may take to arrive completely."""
    idle_s: float = 600.0
    """A client that sends nothing for this long, and waits for no reply, is disconnected. A resting request
    (`Request.rest`) does not prevent that. Its next call connects again."""
    silence_s: float = 30.0
    """A client or peer that reads nothing for this long is disconnected."""

    def __post_init__(self) -> None:
        ranges = (
            ("frame_bytes_max", MIN_FRAME_LIMIT_BYTES, MAX_FRAME_BYTES, ""),
            ("frame_requests_max", 1, MAX_BATCH_ITEMS, ""),
            ("clients_max", 0, self.connections_max - 1, " (below connections_max)"),
            ("unread_bytes_max", MAX_ITEM_BYTES + 65, 1 << 40, ""),
            ("unread_pause_bytes", 0, self.unread_bytes_max - 1, " (below unread_bytes_max)"),
        )
        for name, least, most, why in ranges:
            if not least <= getattr(self, name) <= most:
                raise ValueError(f"{name} must be {least}..{most}{why}, not {getattr(self, name)}")

    def frames_of(self, role: Role) -> FrameLimits:
        """Return the limits for the frames of a caller."""
        return DEFAULT_FRAME_LIMITS if role is Role.PEER else FrameLimits(self.frame_bytes_max, self.frame_requests_max)
