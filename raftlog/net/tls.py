"""Encryption between machines: TLS 1.3 without certificate authorities.

Both sides of a connection prove a token (see `access`), and their proofs cover the hash of the server's certificate.
An attacker in between has another certificate, so the proofs do not match. Therefore a server can make its own
certificate, nobody checks who signed it or when it expires, and a client needs only its token.

Connections within one machine are not encrypted, unless the token says so (`Token.encrypt`).
"""

from __future__ import annotations

import math
import re
import ssl
from contextlib import nullcontext
from functools import cache
from hashlib import sha256
from ipaddress import IPv6Address, ip_address
from pathlib import Path

import trio

FIRST_BYTE = b"\x16"
"""The first byte of a TLS connection. The first frame of a plain one is too short to begin with it."""
READ_BYTES = 64 << 10
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)


class TlsStream(trio.abc.AsyncResource):
    """An encrypted connection. `raw` and `socket` are the connection below it. `certificate` is the hash of the
    server's certificate. `seal` encrypts data; the results must be sent in the order of the calls."""

    def __init__(self, raw: trio.SocketStream, context: ssl.SSLContext, certificate: bytes = b"") -> None:
        self.raw = raw
        self.socket = raw.socket
        self.certificate = certificate
        self.allowed_bytes = math.inf
        """If more than this arrives from now on, the connection is broken."""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        server = context.protocol is ssl.PROTOCOL_TLS_SERVER
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server)

    async def shake_hands(self, queue: trio.Semaphore | None = None) -> None:
        """Do the TLS handshake. Must be called first. Raises `ConnectionError`.

        A step takes up to 2 ms. Of the handshakes with the same `queue`, only a few make a step in a pass of the event
        loop. Otherwise hundreds of strangers could stop a leader for so long that another one is elected.
        """
        ready = False
        while not ready:
            try:
                async with queue if queue is not None and self._incoming.pending else nullcontext():
                    self._tls.do_handshake()
                ready = True
            except ssl.SSLWantReadError:
                pass
            except ssl.SSLError as error:
                raise ConnectionError(f"no TLS: {error.reason or error}") from error
            if reply := self._outgoing.read():
                await self.raw.send_all(reply)
            if not ready and not await self._take_in():
                raise ConnectionError("closed during the handshake of TLS")
        if not self.certificate:
            self.certificate = sha256(self._tls.getpeercert(binary_form=True) or b"").digest()

    async def _take_in(self) -> bool:
        data = await self.raw.receive_some(READ_BYTES)
        self.allowed_bytes -= len(data)
        if self.allowed_bytes < 0:
            raise trio.BrokenResourceError("TLS: too many bytes")
        self._incoming.write(data)
        return bool(data)

    def seal(self, data: bytes) -> bytes:
        """Encrypt `data`. Raises `trio.BrokenResourceError`."""
        try:
            sent = self._tls.write(data)
            while sent < len(data):
                sent += self._tls.write(memoryview(data)[sent:])
        except ssl.SSLError as error:
            raise trio.BrokenResourceError(f"TLS: {error.reason or error}") from error
        return self._outgoing.read()

    async def send_all(self, data: bytes) -> None:
        """Like `trio.SocketStream.send_all`."""
        await self.raw.send_all(self.seal(data))

    async def receive_some(self, max_bytes: int = READ_BYTES) -> bytes:
        """Like `trio.SocketStream.receive_some`, but it may return more than `max_bytes`."""
        pieces: list[bytes] = []
        while not pieces:
            try:
                while self._incoming.pending or self._tls.pending():
                    if not (piece := self._tls.read(max_bytes)):
                        return b"".join(pieces)  # it has said that this is the end
                    pieces.append(piece)
            except ssl.SSLWantReadError:  # the rest of a record is still to come
                pass
            except ssl.SSLError as error:
                raise trio.BrokenResourceError(f"TLS: {error.reason or error}") from error
            if not pieces and not await self._take_in():
                break
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    async def aclose(self) -> None:
        """Close the socket."""
        await self.raw.aclose()


Stream = trio.SocketStream | TlsStream


class Certificate:
    """A server's certificate and key, from one PEM file. If the file changes, new connections use the new one. Raises
    `OSError`, or `ValueError` if the file does not have both."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._seen = self._state()
        self._read()

    def _state(self) -> tuple[int, int]:
        found = self._path.stat()
        return found.st_mtime_ns, found.st_ino

    def _read(self) -> None:
        found = _CERTIFICATE.search(self._path.read_text(encoding="ascii"))
        if found is None:
            raise ValueError(f"{self._path} has no certificate")
        context = _context(ssl.PROTOCOL_TLS_SERVER)
        context.num_tickets = 0  # they would be written between our own bytes
        try:
            context.load_cert_chain(self._path)
        except ssl.SSLError as error:
            raise ValueError(f"{self._path} has no key that fits its certificate: {error.reason or error}") from error
        self._context = context
        self._hash = sha256(ssl.PEM_cert_to_DER_cert(found[0])).digest()

    def serve(self, raw: trio.SocketStream) -> TlsStream:
        """Encrypt a connection that somebody made to this server."""
        try:
            if (state := self._state()) != self._seen:
                self._read()
                self._seen = state
        except (OSError, ValueError):
            pass  # it is being replaced; the last one is still good
        return TlsStream(raw, self._context, self._hash)


def _context(protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    return context


@cache
def _client_context() -> ssl.SSLContext:
    context = _context(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the proofs of the token cover the certificate
    return context


def is_near(stream: trio.SocketStream) -> bool:
    """Whether the other side is on this machine."""
    address = ip_address(stream.socket.getpeername()[0].partition("%")[0])
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        address = address.ipv4_mapped
    return address.is_loopback


async def encrypted(raw: trio.SocketStream, encrypt: bool | None) -> Stream:
    """Encrypt a connection that this process made, if `encrypt` says so (see `Token.encrypt`). Raises
    `ConnectionError`."""
    if encrypt is False or (encrypt is None and is_near(raw)):
        return raw
    stream = TlsStream(raw, _client_context())
    await stream.shake_hands()
    return stream
