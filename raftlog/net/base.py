"""The network interface that peers and clients use. `tcp_transport`, `tcp_client` and `tcp_server` implement it with
TCP, `SimNetwork` in simulations, and both pass the same tests.

Peers send each other messages, which may be lost (`Transport`). Clients make calls and get replies, many at a time on
one connection (`RpcClient`, `RequestSink`). Messages, requests and replies move in batches, and no request starts a
task of its own.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Protocol

from shardkv.raftlog.messages import Envelope
from shardkv.raftlog.net.access import Role

DEFAULT_CALL_TIMEOUT_S = 1.0
"""How long a call waits for its reply unless told otherwise, in seconds."""
MAX_REPORTED_REDIALS = 4
"""How many failed redials after a broken connection are reported to `Transport.on_unreachable`. After that many, the
election timer reacts about as fast."""


class NetworkError(Exception):
    """A problem of the network, not of the request."""


class CallFailed(NetworkError):
    """A call got no reply. `sent` is False only if the request certainly did not reach the server."""

    def __init__(self, text: str, *, sent: bool) -> None:
        super().__init__(text)
        self.sent = sent


def no_answer_text(address: str, timeout_s: float) -> str:
    """Return the message for a call that has timed out."""
    # Callers pass what is left of their deadline, which is nothing or less if their process was held up meanwhile.
    return f"no answer from {address} in {timeout_s:g} s" if timeout_s > 0 else f"no answer from {address} in time"


class ReplyPending(CallFailed):
    """A timeout of a call made with `keep`, whose request is still outstanding.

    `reply(timeout_s)` continues to wait, and raises `CallFailed` if that times out too. It must be called, or the
    client never forgets the request.
    """

    def __init__(self, text: str, reply: Callable[[float], Awaitable[Any]]) -> None:
        super().__init__(text, sent=True)
        self.reply = reply


class WrongServer(CallFailed):
    """The server at this address belongs to another cluster or group, and accepted no request. Another address may be
    right."""

    def __init__(self, text: str) -> None:
        super().__init__(text, sent=False)


class TurnedAway(CallFailed):
    """The server is reachable, but one side rejected the other in the handshake. Never report this as a server that
    does not answer."""

    def __init__(self, text: str) -> None:
        super().__init__(text, sent=False)


def was_turned_away(error: BaseException | None) -> bool:
    """Return whether this error, or one of its causes, is a `TurnedAway`."""
    return error is not None and (isinstance(error, TurnedAway) or was_turned_away(error.__cause__))


class Denied(TurnedAway):
    """The server rejected this client's token, or requires one that the client lacks. No request was accepted."""


class Unresolved(CallFailed):
    """The DNS lookup of the server's host name has failed, or has not ended. Nothing was sent."""

    def __init__(self, text: str) -> None:
        super().__init__(text, sent=False)


class TooLong(CallFailed):
    """The request is longer than the protocol or this server's settings allow, or cannot be encoded. It was not
    sent."""

    def __init__(self, text: str) -> None:
        super().__init__(text, sent=False)


class Untrusted(TurnedAway):
    """The caller does not accept the server's certificate, and sent nothing. The operator may replace it at any
    time."""


class Request(Protocol):
    """A client's request, as the server sees it. Reply at most once, at any time, from the event loop's thread. No
    method blocks."""

    @property
    def method(self) -> int: ...

    @property
    def args(self) -> list[Any]: ...

    @property
    def role(self) -> Role:
        """What its sender may do."""
        ...

    @property
    def token(self) -> bytes:
        """The id of its sender's token. The server divides its time among tokens."""
        ...

    @property
    def gone(self) -> bool:
        """Whether the connection is closed, so that a reply can no longer be delivered."""
        ...

    def postpone(self, again: Callable[[], None]) -> bool:
        """Apply backpressure: return True if the client has too many unread replies to take another large one.

        In that case `again` is called as soon as there is room or the client is gone. Don't read the reply's data from
        the store before then.
        """
        ...

    def rest(self, *, resting: bool) -> None:
        """Mark the start (`resting=True`) or the end of a long wait, during which the request does not count toward its
        client's limits."""
        ...

    def reply(self, body: Any) -> None:
        """Send `body`, which is any CBOR-encodable value. After the connection is gone it is dropped silently."""
        ...


RequestSink = Callable[[Sequence[Request]], None]
"""A receiver of batches of requests from one connection. It must not block."""

EnvelopeSink = Callable[[Sequence[Envelope]], None]
"""A receiver of batches of messages from one peer, in order. It must not block."""


class Transport(Protocol):
    """A sender of messages to the other peers of a group. They may be lost or reordered. Never blocks."""

    requests_sent: int
    """The number of `messages.Request` messages handed to the network so far. Each message in a frame counts."""
    on_broken: Callable[[int], None]
    """Called with the number of another peer when the connection to it breaks, for example because it was killed. It is
    not called for a peer that only stops sending keepalives."""
    on_unreachable: Callable[[int], None]
    """Called with a peer's number after `on_broken`, for each of the next `MAX_REPORTED_REDIALS` dials that is refused
    or closed without an answer. It is not called for a peer that answers, even with a rejection, or for a dial that
    times out."""
    on_moving: Callable[[int], None]
    """Called with another peer's number whenever part of a long message to or from that peer has arrived."""

    def send(self, envelopes: Sequence[Envelope]) -> None:
        """Send a batch. Messages that cannot be sent soon are dropped."""
        ...


class RpcClient(Protocol):
    """A client that calls servers by their address: "host:port", or a name in simulations.

    An implementation with real connections, such as `TcpRpcClient`, also has `is_moving` and `peers_lost`.
    """

    requests_sent: int

    async def call(
        self,
        address: str,
        method: int,
        args: list[Any],
        *,
        gid: int | None = None,
        timeout_s: float = DEFAULT_CALL_TIMEOUT_S,
        keep: bool = False,
    ) -> Any:
        """Send a request, and return its reply's body. `gid` is the intended group; without it a server answers only
        calls about itself. Raises `CallFailed`, and `WrongServer` if another cluster's or group's server is there.
        Cancellable at any time; the request may then still take effect. With `keep`, a timeout raises `ReplyPending`.
        The timeout measures silence: it restarts while bytes that the call may be waiting for are being transferred."""
        ...

    def start_soon(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` as a background task, at most until the client is closed. Does nothing if the client is closed
        already. The task should pass its errors to whoever waits for it. If it raises, only this task ends
        (`run_reporting_errors`)."""
        ...


def log_background_error(what: str, error: BaseException) -> None:
    """Log an error that nobody waits for. Unless the program has set up logging, it goes to standard error."""
    import logging  # slow to load, and hardly ever needed

    logging.getLogger("shardkv").error("shardkv: %s", what, exc_info=error)


async def run_reporting_errors(work: Callable[[], Awaitable[None]]) -> None:
    """Run `work`, and log its exception instead of raising it, because an exception in the client's nursery would end
    the client."""
    try:
        await work()
    except Exception as error:  # noqa: BLE001  # tidy: one task must not end the others
        log_background_error("a task of a client has failed", error)
