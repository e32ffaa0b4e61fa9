"""Recognizes the initial copy: large shards that arrive in a group that had none, as in a join or a restore.

The recent past leaves it out. Recording it would slow the copy down by a quarter, and only repeat what the source has.
A group that already has shards keeps recording, because a gap would end the history of their keys.
"""

from __future__ import annotations

from collections.abc import Mapping

from shardkv.machine.shards import NO_SHARD, SHARDS, ShardRecord, State, decode_record
from shardkv.store.engine import ReadTxn

_OWNED = (State.SERVING, State.FROZEN)


class InitialCopy:
    """It begins when an empty group has staged more than `large_bytes`, and ends at the first flush in which no shard
    arrives."""

    def __init__(self, large_bytes: int) -> None:
        self._large_bytes = large_bytes
        self._running = False

    def continues_after(self, txn: ReadTxn, writes: Mapping[bytes, bytes | None]) -> bool:
        """Call this for each flush, with the state before it and its `writes` of shard records. False for the flush that
        installs the last shard, so all writes after the copy are recorded. Raises `StoreError`."""
        after = {key: _record(key, payload) for key, payload in writes.items()}
        staged = sum(record.size for record in after.values() if record.state is State.STAGING)
        if not self._running:
            self._running = staged > self._large_bytes and not _owns_a_shard(txn)
        elif not staged:
            self._running = any(
                record.state in _OWNED and _record(key, txn.get(SHARDS, key)).state not in _OWNED
                for key, record in after.items()
            )
        return self._running and staged > 0


def _owns_a_shard(txn: ReadTxn) -> bool:
    return any(_record(key, payload).state in _OWNED for key, payload in txn.scan(SHARDS))


def _record(key: bytes, payload: bytes | None) -> ShardRecord:
    return NO_SHARD if payload is None else decode_record(int.from_bytes(key, "big"), payload)
