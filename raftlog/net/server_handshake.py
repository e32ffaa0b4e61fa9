"""The server's side of a handshake: TLS if the caller wants it, and the proof of the caller's token.

**The rule**: a client that has dialled another address than this server's gets no proof. A refusal after the proofs
would come too late, because the last answer is not authenticated: a program in between could turn it into a welcome.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from socket import MSG_PEEK

import trio

from shardkv.raftlog.net.access import (
    NONCE_BYTES,
    AcceptedTokens,
    Role,
    is_valid_caller_proof,
    server_proof,
    transcript,
)
from shardkv.raftlog.net.address import Address, loopback_text
from shardkv.raftlog.net.client_connection import (
    PortStats,
)
from shardkv.raftlog.net.frames import (
    MAX_HANDSHAKE_BYTES,
    PROTOCOL_VERSION_RANGE,
    Deframer,
    FrameError,
    HandshakeStatus,
    Hello,
    NoCommonVersion,
    Welcome,
    decode_hello,
)
from shardkv.raftlog.net.pending_connections import UNKNOWN_TOKEN_ID, PendingConnection
from shardkv.raftlog.net.resolver import Resolver
from shardkv.raftlog.net.server_limits import ServerLimits
from shardkv.raftlog.net.tcp_link import TLS_HANDSHAKE_FAILURE_ALERT, ProblemRateLimiter
from shardkv.raftlog.net.tls import (
    SNI_SEARCH_BYTES,
    TLS_HANDSHAKE_FIRST_BYTE,
    Certificate,
    Stream,
    TlsStream,
    is_loopback_connection,
    token_id_from_sni,
)

MAX_UNAUTHENTICATED_TLS_BYTES = 8 << 10
"""The most bytes that a caller may send with TLS before it has proved its token."""
RELAYED_MESSAGE = (
    "another program listens at this address, and passes the connection on to a peer. "
    "If that is your own port forward, put `insecure:` before the token"
)


async def _challenge_caller(stream: Stream, deframer: Deframer, hello: bytes, verifier: bytes) -> bool | None:
    """Challenge the caller, and return whether it proves the token with this verifier, see `access`. Return None if it
    closes the connection instead of answering."""
    nonce = os.urandom(NONCE_BYTES)
    transcript_bytes = transcript(hello, stream.certificate if isinstance(stream, TlsStream) else b"")
    challenge = Welcome(HandshakeStatus.PROVE, nonce=nonce, proof=server_proof(verifier, transcript_bytes, nonce))
    await stream.send_all(challenge.encode())
    proof = await _next_frame(stream, deframer)
    return None if proof is None else is_valid_caller_proof(verifier, transcript_bytes, nonce, proof)


async def _next_frame(stream: Stream, deframer: Deframer) -> bytes | None:
    """Return the next frame of a handshake, or None if the caller closes the connection. The caller must wait for the
    answer before it sends more."""
    while data := await stream.receive_some(MAX_HANDSHAKE_BYTES):
        if len(data) > 4 + MAX_HANDSHAKE_BYTES or len(bodies := deframer.feed(bytes(data))) > 1:
            raise FrameError("more than a handshake before its answer")
        if bodies:
            return bodies[0]
    return None


@dataclass
class ServerHandshake:
    """The server's side of the handshakes on one port. The callback `answer` decides whether to admit a caller with a
    given role, and returns the status and the reason for a refusal. `TcpServer` describes the other fields."""

    cluster: bytes
    access: AcceptedTokens | None
    certificate: Certificate | None
    encrypt: bool | None
    limits: ServerLimits
    counts: PortStats
    problem_limiter: ProblemRateLimiter
    answer: Callable[[Hello, Role], tuple[HandshakeStatus, str]]
    advertised: tuple[Address, Resolver] | None = None
    """The peer's advertised address, and the resolver for its host."""

    async def negotiate_tls(self, raw: trio.SocketStream, pending: PendingConnection) -> Stream:
        """Return a TLS stream if the caller's first byte starts a TLS handshake, or else `raw`. Raises `FrameError` if
        TLS is required but not used, or if its handshake fails."""
        first_bytes = await raw.socket.recv(SNI_SEARCH_BYTES, MSG_PEEK)
        if first_bytes.startswith(TLS_HANDSHAKE_FIRST_BYTE):
            return await self._begin_tls(raw, pending, token_id_from_sni(first_bytes))
        if not first_bytes:  # a caller that has left without a byte, such as a health check, says nothing about TLS
            return raw
        if self.encrypt:
            await raw.send_all(
                Welcome(HandshakeStatus.DENIED, "this cluster wants TLS: put `tls:` before the token").encode()
            )
            raise FrameError("it does not use TLS")
        if self.encrypt is None and not is_loopback_connection(raw):
            await raw.send_all(Welcome(HandshakeStatus.REFUSED, "this cluster wants TLS from other machines").encode())
            raise FrameError("it is on another machine and does not use TLS")
        return raw

    async def _begin_tls(self, raw: trio.SocketStream, pending: PendingConnection, token: bytes) -> TlsStream:
        if self.certificate is None:
            await raw.send_all(TLS_HANDSHAKE_FAILURE_ALERT)
            raise FrameError("it wants TLS, and this server has no certificate")
        known = self.access is not None and self.access.find(token) is not None
        queue = await pending.wait_for_tls(token if known else UNKNOWN_TOKEN_ID)
        if queue is None:
            self.counts.cut["handshakes"] += 1
            raise FrameError(f"too many TLS handshakes {'of its token' if known else 'without a known token'} wait")
        stream = self.certificate.serve(raw)
        if problem := self.certificate.problem:
            self.problem_limiter(f"the old certificate stays in use: {problem}")
        stream.allowed_bytes = MAX_UNAUTHENTICATED_TLS_BYTES
        try:
            await stream.shake_hands(queue)
        except ConnectionError as error:
            raise FrameError(str(error)) from error
        return stream

    async def shake_hands(
        self, stream: Stream, deframer: Deframer, who: str, pending: PendingConnection
    ) -> tuple[Hello, Role] | None:
        """Do the handshake. Returns the caller's handshake and its role, or None if it was refused or has left."""
        body = await _next_frame(stream, deframer)
        if body is None:
            return None
        role = Role.PEER if self.access is None else Role.NOBODY
        protocol = PROTOCOL_VERSION_RANGE[1]
        try:
            hello = decode_hello(body)
            protocol = hello.protocol
            if self.access is not None and (found := self.access.find(hello.token)) is not None:
                pending.set_token(hello.token)
                # Peers may know each other by other addresses than their own, and have no token to put a prefix on.
                if found[1] is not Role.PEER and await self._is_relayed(stream, hello):
                    # `insecure:` also turns TLS off for the client's other connections, which other machines refuse.
                    cure = RELAYED_MESSAGE + (", or `tls:` to stay encrypted" if self.certificate else "")
                    await stream.send_all(Welcome(HandshakeStatus.REFUSED, cure).encode(protocol))
                    self._note_refusal(who, f"it has dialled {hello.dialled!r:.60}, which is not this peer's address")
                    return None
                has_proved = await _challenge_caller(stream, deframer, body, found[0])
                if has_proved is None:
                    # It has given up, for example at its deadline. That says nothing about its token.
                    return None
                role = found[1] if has_proved else Role.NOBODY
            answer, reason = self.answer(hello, role)
        except NoCommonVersion as error:
            answer, reason = HandshakeStatus.WRONG_PROTOCOL, str(error)
        welcome = Welcome(answer, reason, self.cluster, limits=self.limits.frames_of(role))
        await stream.send_all((welcome if role else Welcome(answer, reason)).encode(protocol))
        if answer is HandshakeStatus.WELCOME:
            return hello, role
        self._note_refusal(who, reason)
        return None

    async def _is_relayed(self, stream: Stream, hello: Hello) -> bool:
        """Return whether the caller says that it has dialled an address which is not this server's."""
        if not hello.dialled or hello.dialled == loopback_text(stream.socket.getsockname()):
            return False
        if self.advertised is None:
            return True
        (host, port), resolver = self.advertised
        with suppress(OSError, ValueError):  # a name that cannot be resolved vouches for no address
            return all(hello.dialled != loopback_text((ip, port)) for ip in await resolver.resolve(host))
        return True

    def _note_refusal(self, who: str, reason: str) -> None:
        self.counts.refused += 1
        self.problem_limiter(f"refused a connection of {who}: {reason}", reason)
