"""Encryption between machines: TLS 1.3.

Both sides of a connection prove a token (see `access`), and their proofs cover the hash of the server's certificate.
An attacker in between has another certificate, so the proofs do not match. Therefore a client needs only its token.

A caller that knows the cluster's certificate authority (`Token.ca`) also checks who signed the certificate, and that it
has not expired. Then somebody who has stolen a token's verifier cannot pose as a server. Host names are not checked,
because peers can change their addresses.

Loopback connections are not encrypted, unless the token says so (`Token.encrypt`).
"""

from __future__ import annotations

import math
import re
import ssl
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from datetime import UTC, datetime
from functools import cache, partial
from hashlib import sha256
from pathlib import Path
from time import monotonic
from typing import Any, NamedTuple

import trio

from shardkv.raftlog.net.access import Token, token_id
from shardkv.raftlog.net.address import loopback_text

TLS_HANDSHAKE_FIRST_BYTE = b"\x16"
"""The first byte of a TLS connection. The first frame of a plain one is too short to begin with it."""
SNI_SEARCH_BYTES = 1 << 10
"""How many bytes at the start of a connection are searched for the `sni_name_for_token` (SNI)."""
READ_BYTES = 64 << 10
CERTIFICATE_RELOAD_RETRY_S = 5.0
"""Files that could not be used are read again after this time. For example, a certificate may not be valid yet."""
_MAX_PEM_FILE_BYTES = 4 << 20
_INDENTED_PEM_HEADER_PATTERN = re.compile(r"^[ \t]+-----BEGIN ", re.MULTILINE)
_KEY_MISMATCH_REASONS = (
    "KEY_VALUES_MISMATCH",
    "KEY_TYPE_MISMATCH",
    "NO_CERTIFICATE_ASSIGNED",
)  # the last: of another algorithm
_SNI_TOKEN_ID_PATTERN = re.compile(rb"([0-9a-f]{16})\.shardkv")
_UNKNOWN_ISSUER_CODES = (2, 7, 18, 19, 20, 21)  # X509_V_ERR_ of OpenSSL
_NOT_YET_VALID_CODE, _EXPIRED_CODE = 9, 10


class WrongCertificate(ConnectionError):
    """The caller does not accept the server's certificate, for example because it has expired or has the wrong
    authority. Also raised if the caller's own `Token.ca` cannot be used."""


class TlsStream(trio.abc.AsyncResource):
    """An encrypted connection. `raw` and `socket` are the connection below it. `certificate` is the hash of the
    server's certificate. `seal` encrypts data; the results must be sent in the order of the calls. `name` is a caller's
    `sni_name_for_token`."""

    def __init__(
        self, raw: trio.SocketStream, context: ssl.SSLContext, certificate: bytes = b"", name: str | None = None
    ) -> None:
        self.raw = raw
        self.socket = raw.socket
        self.certificate = certificate
        self.allowed_bytes = math.inf
        """How many more bytes may arrive before the connection is treated as broken."""
        self.read_raw: Callable[[], Awaitable[bytes]] = partial(raw.receive_some, READ_BYTES)
        """The function that reads ciphertext from the underlying connection."""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        server = context.protocol is ssl.PROTOCOL_TLS_SERVER
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server, server_hostname=name)

    async def shake_hands(self, queue: trio.Semaphore | None = None) -> None:
        """Do the TLS handshake. Must be called first. Raises `ConnectionError`.

        A step takes up to 2 ms. Of the handshakes with the same `queue`, only a few make a step in a pass of the event
        loop. Otherwise hundreds of strangers could stop a leader for so long that another one is elected.
        """
        ready = False
        while not ready:
            try:
                # Only a server has a queue. Without new bytes it has nothing to compute, so it needs no turn.
                async with queue if queue is not None and self._incoming.pending else nullcontext():
                    self._tls.do_handshake()
                ready = True
            except ssl.SSLWantReadError:
                pass
            except ssl.SSLCertVerificationError as error:
                reason = _rejection_reason(error, self._tls.context)
                raise WrongCertificate(f"its certificate is not accepted: {reason}") from error
            except ssl.SSLError as error:
                raise ConnectionError(f"no TLS: {error.reason or error}") from error
            if reply := self._outgoing.read():
                await self.raw.send_all(reply)
            if not ready and not await self._receive_ciphertext():
                raise ConnectionError("closed during the handshake of TLS")
        if not self.certificate:  # a server was given the hash of its own, and a caller learns it only now
            # A server always shows a certificate here. The empty default is for the type checker.
            self.certificate = sha256(self._tls.getpeercert(binary_form=True) or b"").digest()

    async def _receive_ciphertext(self) -> bool:
        data = await self.read_raw()
        self.allowed_bytes -= len(data)
        # A server limits what a caller may send before it has proved a token.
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

    def unseal(self, data: bytes) -> bytes:
        """Decrypt `data`, which the caller has read from the socket itself, and return the plaintext of the complete
        records. Raises `trio.BrokenResourceError`."""
        self._incoming.write(data)
        pieces, has_ended = self._decrypted(READ_BYTES)
        if has_ended and not pieces:
            raise trio.BrokenResourceError("TLS: closed")
        return b"".join(pieces)

    def _decrypted(self, max_bytes: int) -> tuple[list[bytes], bool]:
        """Return the plaintext that can be decrypted so far, and whether the other side has closed the TLS session."""
        pieces: list[bytes] = []
        try:
            while self._incoming.pending or self._tls.pending():
                if not (piece := self._tls.read(max_bytes)):
                    return pieces, True
                pieces.append(piece)
        except ssl.SSLWantReadError:  # the rest of a record is still to come
            pass
        except ssl.SSLError as error:
            raise trio.BrokenResourceError(f"TLS: {error.reason or error}") from error
        return pieces, False

    async def send_all(self, data: bytes) -> None:
        """Like `trio.SocketStream.send_all`."""
        await self.raw.send_all(self.seal(data))

    async def receive_some(self, max_bytes: int = READ_BYTES) -> bytes:
        """Like `trio.SocketStream.receive_some`, but it may return more than `max_bytes`."""
        while True:
            pieces, has_ended = self._decrypted(max_bytes)
            if pieces or has_ended or not await self._receive_ciphertext():
                return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    async def aclose(self) -> None:
        """Close the socket."""
        await self.raw.aclose()


Stream = trio.SocketStream | TlsStream


class _ReloadingFiles[T]:
    """The cached result of `read`, which is called again when one of the files in `paths` changes.

    If a reload fails, the last good result stays in use, `problem` says why, and the reload is retried after
    `CERTIFICATE_RELOAD_RETRY_S`. Only the constructor raises `ValueError`.
    """

    def __init__(self, paths: Sequence[Path], read: Callable[[], T]) -> None:
        self._paths = paths
        self._read = read
        self._seen: list[tuple[int, int, int]] = []
        self._retry_at = 0.0
        self.problem = ""
        self._reload()

    def _reload(self) -> None:
        try:
            state = [(found.st_ino, found.st_ctime_ns, found.st_size) for found in map(Path.stat, self._paths)]
            if state != self._seen or monotonic() >= self._retry_at:
                self._seen, self._retry_at = state, monotonic() + CERTIFICATE_RELOAD_RETRY_S
                self._value, self._retry_at, self.problem = self._read(), math.inf, ""
        except OSError as error:
            self._seen = [] if isinstance(error, FileNotFoundError) else self._seen
            raise ValueError(f"{error.filename}: {error.strerror}") from error

    def current(self) -> T:
        """Reload the files if necessary, and return the last good result."""
        try:
            self._reload()
        except ValueError as error:
            self.problem = str(error)
        return self._value


class _LoadedCertificate(NamedTuple):
    context: ssl.SSLContext
    hash: bytes
    expires_s: int
    file: str
    """The name of the file with the certificate that expires first."""
    caller: ssl.SSLContext
    """The TLS context that a caller with the same certificate authority would use."""


class Certificate:
    """A server's certificate, from PEM files. Without `key`, the key is in the file `cert`. With `ca`, the certificate
    must be one that callers with this authority accept. Raises `ValueError`.

    If the files change, new connections use the new ones. If those cannot be used, the old certificate stays.
    """

    def __init__(self, cert: Path, key: Path | None = None, ca: Path | None = None) -> None:
        paths = [path for path in (cert, key, ca) if path is not None]
        self._served = _ReloadingFiles(paths, partial(_load_certificate, cert, key, ca))
        self._ca = ca

    def serve(self, raw: trio.SocketStream) -> TlsStream:
        """Wrap the accepted connection `raw` in a server-side `TlsStream`. This does not do the handshake."""
        served = self._served.current()
        return TlsStream(raw, served.context, served.hash)

    @property
    def problem(self) -> str:
        """Why the changed certificate files could not be loaded, or "" if there is no such problem."""
        return self._served.problem

    def rejection(self) -> str:
        """Return why callers that verify the certificate against the authority would reject it, or "" if they would
        accept it."""
        served = self._served.current()
        caller = served.caller
        if self.problem:  # the old certificate stays, but callers take a new authority at once
            with suppress(ValueError):
                caller = caller_tls_context(self._ca)
        try:
            # Only a handshake can tell: what has expired may be an old authority that nobody needs.
            if self.problem or served.expires_s <= time.time():
                _certificate_from_trial_handshake(caller, served.context)
        except ssl.SSLError as error:
            return f"its certificate is not accepted: {_rejection_reason(error, caller)}"
        return ""

    def status(self) -> dict[str, Any]:
        """Return when the certificate or an authority first expires, in unix seconds, and why newer files are not
        used."""
        served = self._served.current()
        return {"expires_s": served.expires_s, "file": served.file, "problem": self.problem}


def _load_certificate(cert: Path, key: Path | None, ca: Path | None) -> _LoadedCertificate:
    chain = _client_context_for_ca(cert)  # only to count and list its certificates
    _read_and_check_pem(key or cert)  # the errors of OpenSSL do not name the file
    context = _new_context(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0  # they would be written between our own bytes
    try:
        context.load_cert_chain(cert, key, password="")  # without a password, OpenSSL may ask for one at the terminal
    except ssl.SSLError as error:
        raise ValueError(_why_unusable(cert, key or cert, chain.cert_store_stats()["x509"], error)) from error
    caller = _client_context_for_ca(ca)
    try:
        own = _certificate_from_trial_handshake(caller, context)
    except ssl.SSLError as error:
        raise ValueError(
            f"{cert} is not accepted: {_rejection_reason(error, caller)}{_skipped_pem_block_hint(cert, ca)}"
        ) from error
    ends = [(_expiry_unix_s(one), cert.name) for one in (own, *chain.get_ca_certs(binary_form=True))]
    if ca is not None:
        ends += [(_expiry_unix_s(one), ca.name) for one in caller.get_ca_certs(binary_form=True)]
    return _LoadedCertificate(context, sha256(own).digest(), *min(ends), caller)


def _why_unusable(cert: Path, key: Path, certificates: int, error: ssl.SSLError) -> str:
    """Explain why OpenSSL could not load a certificate and key from `cert` and `key`. `certificates` is the number of
    certificates in `cert`."""
    if error.reason in (None, "PEM_LIB"):  # it has found nothing that it can read as a key
        return f"{key} has no key that fits the certificate, or the key needs a password{_skipped_pem_block_hint(key)}"
    if error.reason not in _KEY_MISMATCH_REASONS:
        return f"{cert} is not accepted: {error.reason}"
    if skipped := _skipped_pem_block_hint(cert):
        return f"{cert} does not begin with the certificate of its key{skipped}"
    if certificates > 1:
        return (
            f"{cert} does not begin with the certificate of its key: the peer's own comes first, then its authorities"
        )
    return f"{key} has no key that fits the certificate in {cert}"


def _skipped_pem_block_hint(*paths: Path | None) -> str:
    """Return a hint for an error, if one of these files has a block that OpenSSL does not see."""
    for path in filter(None, paths):
        text = _read_and_check_pem(path)
        if found := _INDENTED_PEM_HEADER_PATTERN.search(text):
            line = text.count("\n", 0, found.start()) + 1
            return f"; line {line} of {path.name} is indented, so OpenSSL skips its block"
    return ""


def _rejection_reason(error: ssl.SSLError, caller: ssl.SSLContext) -> str:
    """Say why `caller` does not accept a certificate."""
    if not isinstance(error, ssl.SSLCertVerificationError):
        return str(error.reason or error)
    if error.verify_code in _UNKNOWN_ISSUER_CODES:
        return "it is not signed by the authority (`ca`)"
    if error.verify_code not in (_NOT_YET_VALID_CODE, _EXPIRED_CODE):
        return error.verify_message
    # OpenSSL has the same words for every certificate of the chain, and `ssl` does not say which one it means.
    reason = f"{error.verify_message} (its own or an authority's)"
    with suppress(ValueError):  # a date that cannot be read
        ends_s = map(_expiry_unix_s, caller.get_ca_certs(binary_form=True))
        if error.verify_code == _EXPIRED_CODE and (past_s := [end_s for end_s in ends_s if end_s <= time.time()]):
            reason += f"; an authority in `ca` expired on {datetime.fromtimestamp(max(past_s), UTC):%Y-%m-%d}"
    return reason


def _read_and_check_pem(path: Path) -> str:
    """Read a file only to diagnose it; OpenSSL opens and interprets it by itself. Raises `ValueError` and `OSError`."""
    if path.is_fifo():  # it can be read only once
        return ""
    with path.open(encoding="latin-1", newline="") as file:
        text = file.read(_MAX_PEM_FILE_BYTES + 1)
    if len(text) > _MAX_PEM_FILE_BYTES:
        raise ValueError(
            f"{path} is larger than the limit of {_MAX_PEM_FILE_BYTES >> 20} MiB for certificates and keys"
        )
    if "\0".join("-----BEGIN") in text:
        raise ValueError(f"{path} is saved as UTF-16: save it as UTF-8")
    if "\r" in text and "\n" not in text:
        raise ValueError(f"{path} has lines that end in CR alone: save it with LF or CRLF")
    return text


def _expiry_unix_s(certificate: bytes) -> int:
    """Return when a certificate expires, in unix seconds (RFC 5280, section 4.1). The `ssl` module reveals this only
    after a handshake."""
    try:
        fields = _split_der(_split_der(_split_der(certificate)[0])[0])
        validity = fields[4 if len(fields[0]) == 3 and fields[0][:2] == b"\2\1" else 3]  # version 1 is left out
        text = _split_der(validity)[1].decode("ascii")
        if len(text) != len("YYYYMMDDHHMMSSZ"):  # a UTCTime, whose two digits mean a year from 1950 to 2049
            text = ("20" if text < "50" else "19") + text
        return int(datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=UTC).timestamp())
    except (IndexError, ValueError) as error:
        raise ValueError("a certificate does not say when it expires") from error


def _split_der(der: bytes) -> list[bytes]:
    """Return the contents of DER values that follow each other."""
    found, at = [], 0
    while at < len(der):
        size, at = der[at + 1], at + 2
        if size >= 128:
            size, at = int.from_bytes(der[at : at + size - 128], "big"), at + size - 128
        found.append(der[at : at + size])
        at += size
    return found


def _certificate_from_trial_handshake(caller: ssl.SSLContext, server: ssl.SSLContext) -> bytes:
    """Return the certificate that the caller gets in a handshake, in DER. Raises `ssl.SSLError`."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    calling = caller.wrap_bio(back, there)
    for side in 3 * (calling, server.wrap_bio(there, back, server_side=True)):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return calling.getpeercert(binary_form=True) or b""


def _new_context(protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    return context


def _client_context_for_ca(ca: Path | None) -> ssl.SSLContext:
    context = _new_context(ssl.PROTOCOL_TLS_CLIENT)
    if ca is None:
        context.verify_mode = ssl.CERT_NONE  # the proofs of the token cover the certificate
        return context
    # Trust begins at `ca`, even if another authority has signed it. Whatever else that one has signed is not accepted.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    _read_and_check_pem(ca)
    try:
        context.load_verify_locations(ca)
    except ssl.SSLError as error:
        if error.reason != "NO_CERTIFICATE_OR_CRL_FOUND":
            raise ValueError(f"{ca} has a damaged certificate or key{_skipped_pem_block_hint(ca)}") from error
    if not context.cert_store_stats()["x509"]:
        raise ValueError(
            f"{ca} has no certificate: no line is -----BEGIN CERTIFICATE-----{_skipped_pem_block_hint(ca)}"
        )
    return context


@cache
def _reloading_ca_context(ca: Path | None) -> _ReloadingFiles[ssl.SSLContext]:
    return _ReloadingFiles([] if ca is None else [ca], partial(_client_context_for_ca, ca))


def caller_tls_context(ca: Path | None) -> ssl.SSLContext:
    """Return the context for callers that accept only certificates of the authorities in this file, or with None any
    certificate. Raises `ValueError` if the file cannot be used, unless an earlier version of it was loaded: that one
    then stays in use."""
    return _reloading_ca_context(ca).current()


def sni_name_for_token(token: bytes) -> str:
    """Return the name by which a caller asks for the server (SNI). It has the id of the caller's token, so the server
    knows whose handshake this is before it works on it. Everybody on the way can read it."""
    return f"{token.hex()}.shardkv"


def token_id_from_sni(first_bytes: bytes) -> bytes:
    """Return the id in the `sni_name_for_token` at the beginning of a connection; b"" if there is none."""
    found = _SNI_TOKEN_ID_PATTERN.search(first_bytes)
    return bytes.fromhex(found[1].decode()) if found else b""


def is_loopback_connection(stream: trio.SocketStream) -> bool:
    """Return whether the other side has a loopback address. A connection to another address of this machine does not
    count."""
    return bool(loopback_text(stream.socket.getpeername()))


async def encrypt_if_wanted(raw: trio.SocketStream, token: Token | None) -> Stream:
    """Encrypt a connection that this process made, if `Token.encrypt` says so. Raises `OSError`."""
    encrypt, ca = (None, None) if token is None else (token.encrypt, token.ca)
    if encrypt is False or (encrypt is None and is_loopback_connection(raw)):
        return raw
    name = None if token is None else sni_name_for_token(token_id(token.verifier))
    try:
        stream = TlsStream(raw, caller_tls_context(ca), name=name)
    except ValueError as error:
        raise WrongCertificate(str(error)) from error
    await stream.shake_hands()
    return stream
