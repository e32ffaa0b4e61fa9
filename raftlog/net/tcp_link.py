"""What both sides of a TCP connection use: socket options, the caller's handshake, and the queue of unsent data."""

from __future__ import annotations

import hmac
import os
import socket
import ssl
from collections.abc import Callable, Sequence
from dataclasses import replace
from math import inf
from typing import Any, Final

import trio

from shardkv.raftlog.net.access import NONCE_BYTES, Token, caller_proof, server_proof, token_id, transcript
from shardkv.raftlog.net.address import Address, address_text, loopback_text
from shardkv.raftlog.net.frames import (
    MAX_HANDSHAKE_BYTES,
    SENT_FRAME_TARGET_BYTES,
    ConnectionKind,
    Deframer,
    FrameError,
    HandshakeStatus,
    Hello,
    Welcome,
    decode_welcome,
    encode_batch,
    encode_frame,
)
from shardkv.raftlog.net.resolver import connect_to_any
from shardkv.raftlog.net.tls import Stream, TlsStream, encrypt_if_wanted

CONNECT_TIMEOUT_S = 2.0
"""How long connecting may take, with the handshake. A lost first packet is sent again after one second."""
TCP_ACK_TIMEOUT_S = 3.0
"""A caller closes its connection if the other side does not acknowledge data for this long. Linux would retry for
minutes, at longer and longer intervals. A new connection works as soon as the network does."""
MAX_TCP_USER_TIMEOUT_MS = (1 << 31) - 1
"""The longest such timeout that the kernel takes, as a C int: almost 25 days."""
TLS_HANDSHAKE_FAILURE_ALERT = bytes((21, 3, 3, 0, 2, 2, 40))
"""What a server without a certificate answers to TLS: a record with the fatal alert handshake_failure (RFC 8446, 6)."""
RECEIVE_BYTES = 64 << 10
ITEM_OVERHEAD_BYTES = 64
"""How many bytes an item counts in a queue in addition to its own, so that many small items reach the limit too."""
PROBLEM_REPORT_WINDOW_S = 10.0
"""The rate limiter's window: the same problem is reported at most once within this time."""
MAX_PROBLEMS_PER_WINDOW = 16
"""The maximum number of problems reported within `PROBLEM_REPORT_WINDOW_S`, so that strangers cannot flood the log."""
MAX_PROBLEM_REPORT_CHARS = 1000
"""The length at which the report of a problem is truncated."""
TAKES_NO_PEERS = "this server takes no peers: it has no disk yet, or no log"
"""The reason with which a server refuses every peer alike. It says nothing about the peer that has dialled."""


class HandshakeRefused(OSError):
    """The server refused the handshake. The text is its reason, and `answer` the kind of refusal."""

    def __init__(self, reason: str, answer: HandshakeStatus) -> None:
        super().__init__(reason)
        self.answer = answer


def set_keepalive_options(stream: trio.SocketStream, silence_s: float) -> None:
    """Set socket options so that a vanished host is noticed: probe idle connections, and close one when sent data is
    not acknowledged for `silence_s`."""
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        ("TCP_KEEPIDLE", 10),
        ("TCP_KEEPALIVE", 10),  # the same on macOS
        ("TCP_KEEPINTVL", 5),
        ("TCP_KEEPCNT", 3),
        ("TCP_USER_TIMEOUT", min(int(silence_s * 1000), MAX_TCP_USER_TIMEOUT_MS)),
    ):
        if hasattr(socket, option):
            stream.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)


async def receive(stream: Stream, missing: int = 0) -> bytes:
    """Read from `stream` like `receive_some`, but wait for data before trying to read.

    Trio tries to read first. On a server the next message has rarely arrived yet, and the failed attempt costs more
    than the read. `missing` is how many bytes the current frame still lacks: without TLS, that many may be read at
    once, even above `RECEIVE_BYTES`.
    """
    if isinstance(stream, TlsStream):
        return await stream.receive_some(RECEIVE_BYTES)
    handle = stream.socket.fileno()
    while True:
        await trio.lowlevel.wait_readable(handle)
        try:
            return os.read(handle, missing if missing > RECEIVE_BYTES else RECEIVE_BYTES)
        except BlockingIOError:
            pass
        except OSError as error:
            raise trio.BrokenResourceError(f"socket connection broken: {error}") from error


LINK_CUT_POLL_S = 0.02

LINK_FAULT_RULES: list[Callable[[str, bool], float]] = []
"""The network faults that a test injects. Each rule takes an address and `inbound`, and returns the delay in seconds
for data sent to that address, or received from it if `inbound` is True. `inf` means that the link is cut. Only peers in
a test have a rule, and each peer applies it to the connections that it dialled."""


def link_delay_s(address: Address | str, *, inbound: bool = False) -> float:
    """Return by how many seconds a test's faults (`LINK_FAULT_RULES`) delay messages to `address`, or from it if
    `inbound`. The result is 0 without a fault, and infinity if that direction is cut."""
    if not LINK_FAULT_RULES:
        return 0.0
    return max(
        rule(address if isinstance(address, str) else address_text(address), inbound) for rule in LINK_FAULT_RULES
    )


def is_link_cut(address: Address | str) -> bool:
    """Return whether the link between this process and that address is cut now, in at least one direction."""
    return inf in (link_delay_s(address), link_delay_s(address, inbound=True))


async def wait_out_link_faults(address: Address | str, *, inbound: bool = False) -> None:
    """Wait as long as a test's faults hold up a message to `address`, or from it if `inbound`: until a cut has ended,
    and then for the delay of a slow link. Without a fault, this returns without yielding to other tasks."""
    while (delay_s := link_delay_s(address, inbound=inbound)) == inf:
        await trio.sleep(LINK_CUT_POLL_S)
    if delay_s:
        await trio.sleep(delay_s)


async def dial(
    address: Address, hello: Hello, token: Token | None = None, ips: Sequence[str] = (), *, is_routed: bool = False
) -> tuple[Stream, Welcome]:
    """Connect and do the handshake. Returns the connection and the server's answer. With a token, both sides have
    proved that they know it. Raises `OSError`, or its subclass `HandshakeRefused`.

    `ips` are the host's addresses, from a `Resolver`. Without them the lookup must fit into `CONNECT_TIMEOUT_S`, too.
    `is_routed` says that the user has chosen `address` in place of the server's, so the server does not check it.
    """
    if token is not None and token.second:
        # The cluster's secret is changing, and the server may know only one of the two.
        try:
            return await dial(address, hello, replace(token, second=b""), ips, is_routed=is_routed)
        except HandshakeRefused as refused:
            # Only DENIED is about the secret. Any other refusal would come again.
            if refused.answer is not HandshakeStatus.DENIED:
                raise
        token = replace(token, secret=token.second, second=b"")
    with trio.move_on_after(CONNECT_TIMEOUT_S):
        # A test may have cut or slowed this link, and a handshake needs both directions.
        await wait_out_link_faults(address)
        await wait_out_link_faults(address, inbound=True)
        raw = await connect_to_any(ips or address[:1], address[1])
        is_welcome = False
        try:
            set_keepalive_options(raw, TCP_ACK_TIMEOUT_S)
            stream = await encrypt_if_wanted(raw, token)
            if not is_routed and stream is raw:  # with TLS, the proofs cover the server's certificate instead
                hello = with_dialled_address(hello, token, raw.socket.getpeername())
            welcome = await _shake_hands(stream, hello, token)
            if welcome.answer is not HandshakeStatus.WELCOME:
                raise HandshakeRefused(welcome.reason or "refused", welcome.answer)
            is_welcome = True
        except (trio.BrokenResourceError, FrameError) as error:
            # Callers catch only `OSError`, which these two are not.
            raise ConnectionError(f"no handshake: {error}") from error
        except ConnectionError as error:
            # A server without a certificate sends this alert (`TLS_HANDSHAKE_FAILURE_ALERT`).
            if isinstance(error.__cause__, ssl.SSLError) and "ALERT_HANDSHAKE_FAILURE" in str(error.__cause__):
                way = "begin the token as `shardkv token add` has printed it, without `tls:`"
                raise HandshakeRefused(f"this server has no TLS: {way}", HandshakeStatus.DENIED) from error
            raise
        finally:
            if not is_welcome:  # also after a timeout or a cancellation
                raw.socket.close()
        return stream, welcome
    raise TimeoutError(f"no handshake in {CONNECT_TIMEOUT_S} s")


def with_dialled_address(hello: Hello, token: Token | None, remote: Sequence[Any]) -> Hello:
    """Return the handshake for a connection without TLS to the socket address `remote`. That of a client on loopback
    names this address, unless its token is `insecure:`."""
    if hello.kind is not ConnectionKind.CLIENT or token is None or token.encrypt is False:
        return hello
    return replace(hello, dialled=loopback_text(remote))


async def _shake_hands(stream: Stream, hello: Hello, token: Token | None) -> Welcome:
    """Do the caller's part of the handshake. Returns the server's last answer."""
    handshake = ClientHandshake(hello, token, stream.certificate if isinstance(stream, TlsStream) else b"")
    await stream.send_all(handshake.hello)
    welcome = decode_welcome(await _read_one_frame(stream))
    if (proof := handshake.answer_to(welcome)) is not None:
        await stream.send_all(proof)
        welcome = decode_welcome(await _read_one_frame(stream))
    return welcome


class ClientHandshake:
    """The caller's side of a handshake, without I/O. `certificate` is the hash of the server's certificate, if the
    connection is encrypted."""

    def __init__(self, hello: Hello, token: Token | None, certificate: bytes = b"") -> None:
        self._token = token
        if token is not None:
            hello = replace(hello, token=token_id(token.verifier), nonce=os.urandom(NONCE_BYTES))
        self.hello = hello.encode()
        """The first frame to send."""
        self._transcript = transcript(self.hello[4:], certificate)

    def answer_to(self, welcome: Welcome) -> bytes | None:
        """Return the frame with the proof that the server asks for, or None if this was its last answer. Raises
        `HandshakeRefused` if the server asks for a proof, or welcomes a caller with a token, without proving that it
        knows the token."""
        if welcome.answer is HandshakeStatus.PROVE and self._token is not None and len(welcome.nonce) == NONCE_BYTES:
            wanted = server_proof(self._token.verifier, self._transcript, welcome.nonce)
            if hmac.compare_digest(wanted, welcome.proof):
                return encode_frame(caller_proof(self._token, self._transcript, welcome.nonce))
        elif welcome.answer is not HandshakeStatus.PROVE and (
            self._token is None or welcome.answer is not HandshakeStatus.WELCOME
        ):
            return None
        raise HandshakeRefused("the server does not prove that it belongs to the cluster", HandshakeStatus.DENIED)


async def _read_one_frame(stream: Stream) -> bytes:
    deframer = Deframer(MAX_HANDSHAKE_BYTES)
    while True:
        data = await stream.receive_some(MAX_HANDSHAKE_BYTES)
        if not data:
            raise FrameError("closed during the handshake")
        bodies = deframer.feed(bytes(data))
        if bodies:
            return bodies[0]


class Outbox:
    """A queue of what waits to be sent on one connection, with a limit.

    `put` adds an item. `flush` writes immediately as much as the socket takes. The task in `write_to` writes the
    rest, and everything that was added before the connection existed.

    **The rule**: `size_bytes` counts what waits and what is being written, each item with its overhead. While `_busy`
    is true, only the task may use the socket.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.size_bytes = 0
        self._items: list[bytes] = []
        self._stream: trio.SocketStream | None = None
        self._seal: Callable[[bytes], bytes] | None = None
        self._wrote: Callable[[], None] = lambda: None
        self._busy = True
        self._rest = b""
        self._wake = trio.Event()

    def put(self, item: bytes) -> bool:
        """Add an encoded item. Returns False if there is no room."""
        size = self.size_bytes + len(item) + ITEM_OVERHEAD_BYTES
        if size > self.bytes_max:
            return False
        self.size_bytes = size
        self._items.append(item)
        return True

    def flush(self) -> None:
        """Write what was added, as far as the socket takes it. Never blocks."""
        if self._busy or not self._items:
            return
        assert self._stream is not None
        try:
            data = self._take_encoded()
        except trio.BrokenResourceError:  # the task finds that out, too, and ends the connection
            self._busy = True
            self._wake.set()
            return
        try:
            sent = os.write(self._stream.socket.fileno(), data)
        except OSError:  # it takes nothing now, or is broken: the task finds out which
            sent = 0
        if sent == len(data):
            self._release_written()
        else:
            self._rest, self._busy = data[sent:], True
            self._wake.set()

    def _take_encoded(self) -> bytes:
        data = b"".join(encode_batch(self._items, most_bytes=SENT_FRAME_TARGET_BYTES))
        if self._seal is not None:
            data = self._seal(data)
        self._items.clear()
        return data

    def _release_written(self) -> None:
        """Stop counting the items that were taken from the queue, now that they are written."""
        items = self._items
        self.size_bytes = sum(map(len, items)) + ITEM_OVERHEAD_BYTES * len(items) if items else 0
        self._wrote()

    async def write_to(self, stream: Stream, wrote: Callable[[], None] = lambda: None) -> None:
        """Write whatever `flush` leaves to `stream`, until cancelled. `wrote` is called after each write, including
        those of `flush`. Raises `trio.BrokenResourceError`. If it is cancelled, close the connection: an item may have
        been written in part."""
        raw, self._seal = (stream.raw, stream.seal) if isinstance(stream, TlsStream) else (stream, None)
        self._stream, self._wrote = raw, wrote
        while True:
            while self._rest or self._items:
                data, self._rest = self._rest + self._take_encoded(), b""
                await raw.send_all(data)
                self._release_written()
            self._busy = False
            self._wake = trio.Event()
            await self._wake.wait()


class ProblemRateLimiter:
    """A rate limit on the problems that are reported to the operator: see `PROBLEM_REPORT_WINDOW_S` and
    `MAX_PROBLEMS_PER_WINDOW`."""

    def __init__(self, tell: Callable[[str], None]) -> None:
        self._tell: Final = tell
        self._reported_at: dict[str, float] = {}
        self._held_back = 0

    def __call__(self, text: str, about: str = "") -> None:
        """Report `text`, unless the same problem (`about`, or else the text) was reported recently, or too many others
        were."""
        now = trio.current_time()
        self._reported_at = {key: at for key, at in self._reported_at.items() if now - at < PROBLEM_REPORT_WINDOW_S}
        text, about = text[:MAX_PROBLEM_REPORT_CHARS], (about or text)[:MAX_PROBLEM_REPORT_CHARS]
        if about in self._reported_at:
            return
        if len(self._reported_at) >= MAX_PROBLEMS_PER_WINDOW:
            self._held_back += 1
            return
        self._reported_at[about] = now
        more, self._held_back = self._held_back, 0
        self._tell(f"{text} (and {more} more such lines before)" if more else text)
