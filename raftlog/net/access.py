"""Who may connect to a peer, and what each caller may do.

A caller proves a *token*: 32 random bytes. All peers of a cluster have the same one, the cluster's secret. The
operator has another one, and can make more for programs. A server does not store tokens, only their *verifiers*. A
verifier is not enough to connect. But somebody who has one can pretend to be a server, and learns the token of
everybody who connects. So verifiers must be kept secret too.

Both sides prove that they know the token, and neither sends it:

    caller -> server   its handshake (`frames.Hello`), with the token's id and a nonce
    server -> caller   a nonce, and HMAC(verifier, "server", `transcript`, the server's nonce)
    caller -> server   token XOR HMAC(verifier, "caller", the same)

A recorded proof is useless for any other connection. (SCRAM, RFC 5802, does the same with passwords.) On an encrypted
connection the proofs also cover the server's certificate (see `tls`). On loopback, a client's handshake names the
address that it has dialled, and a server that is not at this address gives no proof (`server_handshake`). On other
connections, somebody in between can take over the connection after the handshake.

This module reads no clock, no file and no random numbers.
"""

from __future__ import annotations

import hmac
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from hashlib import sha256
from pathlib import Path

TOKEN_BYTES = 32
NONCE_BYTES = 16
TOKEN_PATTERN = re.compile("[0-9a-fA-F]{48,}")
"""Matches the hex digits of a token, even if a few are missing. The ids and hashes in messages are too short to
match."""
REDACTED_TOKEN = "(hidden)"
_PREFIX_BY_ENCRYPTION: dict[bool | None, str] = {None: "", True: "tls:", False: "insecure:"}


class Role(IntEnum):
    """What a caller may do. Each role includes the rights of the roles with lower numbers."""

    NOBODY = 0
    READ = 1
    """Read keys, and the status of the cluster."""
    WRITE = 2
    """Write keys."""
    ADMIN = 3
    """Stop and replace peers, change the configuration, read disks."""
    PEER = 4
    """Send Raft messages, and move shards."""


@dataclass(frozen=True, slots=True)
class Token:
    """The secret with which a caller authenticates. As text it is 64 hex digits. If `encrypt` is set, `tls:` or
    `insecure:` comes first."""

    secret: bytes = field(repr=False)
    encrypt: bool | None = None
    """Whether to encrypt the connections that use this token. None: only those to other machines."""
    ca: Path | None = None
    """The certificate authority's file, if encrypted connections must verify the server's certificate (see `tls`). It
    is not part of `text`."""
    second: bytes = field(default=b"", repr=False)
    """The cluster's other secret during a rotation, for servers that do not know `secret`. It is not part of `text`."""

    @property
    def verifier(self) -> bytes:
        """The SHA-256 hash of the secret, which a server stores instead of the token."""
        return sha256(self.secret).digest()

    @property
    def text(self) -> str:
        """The text form, for files and environment variables."""
        return _PREFIX_BY_ENCRYPTION[self.encrypt] + self.secret.hex()

    @classmethod
    def parse(cls, text: str) -> Token:
        """Parse a token from its text form (see `text`). Raises `ValueError`, whose message never quotes the input."""
        word, colon, digits = text.lstrip("\ufeff").strip().rpartition(":")  # `$(cat FILE)` keeps a byte order mark
        try:
            secret = bytes.fromhex(digits)
        except ValueError:
            secret = b""
        for encrypt, known in _PREFIX_BY_ENCRYPTION.items():
            if len(secret) == TOKEN_BYTES and word + colon == known:
                return cls(secret, encrypt)
        raise ValueError(f"a token is {2 * TOKEN_BYTES} hex digits")


def redact_tokens(text: str) -> str:
    """Redact everything in `text` that looks like a token, so that an error message can quote it. Call this before
    truncating the text."""
    return TOKEN_PATTERN.sub(REDACTED_TOKEN, text)


def token_id(verifier: bytes) -> bytes:
    """Return the id by which a caller names its token. It need not be secret."""
    return sha256(b"id" + verifier).digest()[:8]


class AcceptedTokens:
    """The verifiers that a server accepts, each with its role."""

    def __init__(self, roles: Mapping[bytes, Role]) -> None:
        self._own = dict(roles)
        self._known: dict[bytes, tuple[bytes, Role]] = {}
        self.grant({})

    def grant(self, roles: Mapping[bytes, Role]) -> None:
        """Accept the verifiers in `roles` in addition to the constructor's, replacing those of the previous call. Their
        roles are capped at ADMIN."""
        granted = {verifier: min(role, Role.ADMIN) for verifier, role in roles.items()}
        self._known = {token_id(verifier): (verifier, role) for verifier, role in {**granted, **self._own}.items()}

    def find(self, token: bytes) -> tuple[bytes, Role] | None:
        """Return the verifier and the role of the token whose id is `token`, or None if it is unknown."""
        return self._known.get(token)


def transcript(hello: bytes, certificate: bytes) -> bytes:
    """Return what both proofs cover: the caller's handshake, and the hash of the server's certificate (b"" without
    one). Both parts have a fixed length. Otherwise an attacker could pass off a piece of one as a piece of the other.
    """
    return sha256(hello).digest() + sha256(certificate).digest()


def _proof(verifier: bytes, side: bytes, transcript_bytes: bytes, nonce: bytes) -> bytes:
    return hmac.digest(verifier, side + transcript_bytes + nonce, "sha256")


def server_proof(verifier: bytes, transcript_bytes: bytes, nonce: bytes) -> bytes:
    """Compute the server's proof that it knows the token. `transcript_bytes` is the `transcript`."""
    return _proof(verifier, b"server", transcript_bytes, nonce)


def caller_proof(token: Token, transcript_bytes: bytes, nonce: bytes) -> bytes:
    """Compute the caller's proof that it has the token."""
    return _xor(token.secret, _proof(token.verifier, b"caller", transcript_bytes, nonce))


def is_valid_caller_proof(verifier: bytes, transcript_bytes: bytes, nonce: bytes, proof: bytes) -> bool:
    """Return whether `proof` shows that the caller has the token."""
    if len(proof) != TOKEN_BYTES:
        return False
    secret = _xor(proof, _proof(verifier, b"caller", transcript_bytes, nonce))
    return hmac.compare_digest(sha256(secret).digest(), verifier)


def _xor(one: bytes, other: bytes) -> bytes:
    return bytes(a ^ b for a, b in zip(one, other, strict=True))
