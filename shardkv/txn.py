"""The checks and steps of a transaction, for `kv.txn`::

    from shardkv import txn

    done = await kv.txn(
        txn.put("order{7}", b"paid"),
        txn.add("orders paid{7}"),
        when=[txn.check("order{7}", version=3)],
    )

All keys of a transaction must be in the same shard. Keys with the same hash tag always are, here `{7}`.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any, NamedTuple

from shardkv.wire.arguments import checked_add_amount, checked_expected_version, key_bytes, ttl_ms, value_bytes
from shardkv.wire.protocol import (
    KEEP_TTL,
    AddStep,
    AppendStep,
    Check,
    DeleteStep,
    ExpireStep,
    GetStep,
    SetStep,
    Step,
)

KEEP = "keep"
"""As the `ttl` of `put`: the key expires when it would have expired anyway."""


class TxnResult(NamedTuple):
    """The outcome of a transaction. It is true if all checks held.

    `results` has one item for each step that was done: for `get` the `Versioned` or None, for `put` the new version,
    for `delete` the deleted version or 0, for `add` the new number, for `append` the new length, for `expire` whether
    the key exists.
    """

    held: bool
    results: list[Any]

    def __bool__(self) -> bool:
        return self.held


def check(key: str | bytes, *, version: int | None = None, value: bytes | None = None) -> Check:
    """Check that the key has this version (0: it is missing), and this value. Without both: the key exists."""
    return Check(key_bytes(key), checked_expected_version(version), None if value is None else value_bytes(value))


def get(key: str | bytes) -> GetStep:
    """Read a key."""
    return GetStep(key_bytes(key))


def put(key: str | bytes, value: bytes, *, ttl: float | timedelta | str | None = None) -> SetStep:
    """Store a value. With `ttl`, the key expires after that many seconds."""
    return SetStep(key_bytes(key), value_bytes(value), KEEP_TTL if ttl == KEEP else ttl_ms(ttl))


def delete(key: str | bytes) -> DeleteStep:
    """Delete a key if it exists."""
    return DeleteStep(key_bytes(key))


def add(key: str | bytes, amount: int = 1) -> AddStep:
    """Add to a number, which is stored as decimal text. A missing key counts as 0."""
    return AddStep(key_bytes(key), checked_add_amount(amount))


def append(key: str | bytes, value: bytes) -> AppendStep:
    """Add bytes at the end of a value. A missing key counts as empty."""
    return AppendStep(key_bytes(key), value_bytes(value))


def expire(key: str | bytes, ttl: float | timedelta | None) -> ExpireStep:
    """Make a key expire after `ttl` seconds; None means never. Its version stays the same."""
    return ExpireStep(key_bytes(key), ttl_ms(ttl))


__all__ = ["KEEP", "Check", "Step", "TxnResult", "add", "append", "check", "delete", "expire", "get", "put"]
