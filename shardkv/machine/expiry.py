"""Which rows an EXPIRE removes, and how many EXPIREs the leader must propose to keep up with writers.

**The rule**: `ExpiryScanStarts` and `ExpiryDebt` are not replicated state. Neither changes what an entry does.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import islice

from shardkv.machine.versioned import (
    BYTES_COSTING_ONE_ROW_REMOVAL,
    EXPIRY_TABLE,
    ROWS_TABLE,
    SHARD_KEY_PREFIX_BYTES,
    PendingShardCounts,
)
from shardkv.store.engine import CorruptRecord, ReadTxn, WriteTxn
from shardkv.store.records import prefix_stop, u64

MAX_ROWS_PER_EXPIRE = 256
"""The most rows that one EXPIRE removes. That takes a few milliseconds."""

MAX_BYTES_PER_EXPIRE = MAX_ROWS_PER_EXPIRE * BYTES_COSTING_ONE_ROW_REMOVAL
"""`remove_expired` removes no further row after this many bytes."""

TTL_WRITES_PER_EXTRA_EXPIRE = MAX_ROWS_PER_EXPIRE * 3 // 4
"""While there is a backlog, the leader proposes one EXPIRE for this many new rows that expire. So the backlog
shrinks."""

MAX_CACHED_SCAN_STARTS = 256
"""The most entries that `ExpiryScanStarts` should keep, since each costs a lookup in every EXPIRE. If there are more,
they are dropped once the backlog is gone."""

ExpiryScanStarts = dict[bytes, bytes]
"""For each scope, the key in the table `expiry` at which a scan can start, because the scope has no rows below it. A
scan from the beginning would step over every removal that is not flushed yet. A start stays valid because no write sets
an expiry before its shard's time."""


class ExpiryDebt:
    """The count of rows with a ttl that clients write while expired rows wait to be removed."""

    def __init__(self) -> None:
        self.has_backlog = False
        """Whether the last EXPIRE left expired rows behind."""
        self.rows = 0
        self._term = 0

    def add(self, rows: int, term: int) -> None:
        """Count `rows` new expiring rows from an entry of `term`, if there is a backlog. A new term resets the count,
        so that a new leader does not make up for its predecessor's entries."""
        if term != self._term:
            self.rows, self._term = 0, term
        if self.has_backlog:
            self.rows += rows

    def take(self, term: int) -> int:
        """Return how many EXPIREs the leader of this term must propose now, and deduct their rows."""
        count, self.rows = divmod(self.rows, TTL_WRITES_PER_EXTRA_EXPIRE)
        return count if term == self._term else 0


def earliest_expiry_by_scope(txn: ReadTxn, starts: ExpiryScanStarts) -> Iterator[tuple[bytes, int]]:
    """Yield each scope that has expiring keys, in order, with its earliest expiry."""
    start = b""
    for scope in sorted(starts):
        yield from _first_expiries_between(txn, start, scope)
        start = starts[scope]
    yield from _first_expiries_between(txn, start, None)


def _first_expiries_between(txn: ReadTxn, start: bytes | None, stop: bytes | None) -> Iterator[tuple[bytes, int]]:
    while start is not None and (row := next(iter(txn.scan(EXPIRY_TABLE, start, stop)), None)) is not None:
        scope = row[0][:SHARD_KEY_PREFIX_BYTES]
        yield scope, int.from_bytes(row[0][SHARD_KEY_PREFIX_BYTES : SHARD_KEY_PREFIX_BYTES + 8], "big")
        start = prefix_stop(scope)


def remove_expired(
    txn: WriteTxn, shards: list[PendingShardCounts], limit: int, starts: ExpiryScanStarts
) -> tuple[int, bool]:
    """Remove at most `limit` rows that have expired by their shard's time, one from each shard in turn.

    Returns how many were removed, and whether more are left.
    """
    due = list(islice(_expired_round_robin(txn, shards, starts), limit + 1))
    size = 0
    for removed, (contents, name) in enumerate(due):
        if removed == limit or size > MAX_BYTES_PER_EXPIRE:
            return removed, True
        scope, key = contents.scope, name[SHARD_KEY_PREFIX_BYTES + 8 :]
        payload = txn.get(ROWS_TABLE, scope + key)
        if payload is None:
            raise CorruptRecord(EXPIRY_TABLE, scope + key, "a time without a row")
        size += len(payload)
        contents.remove(txn, key, payload)
        starts[scope] = min(name, scope + u64(contents.time_ms))  # a ttl of 0 may still add rows at that time
    return len(due), False


def _expired_round_robin(
    txn: ReadTxn, shards: list[PendingShardCounts], starts: ExpiryScanStarts
) -> Iterator[tuple[PendingShardCounts, bytes]]:
    scans = deque((contents, _scan_expired(txn, contents, starts)) for contents in shards)
    while scans:
        contents, scan = scans.popleft()
        if (row := next(scan, None)) is not None:
            yield contents, row[0]
            scans.append((contents, scan))


def _scan_expired(
    txn: ReadTxn, contents: PendingShardCounts, starts: ExpiryScanStarts
) -> Iterator[tuple[bytes, bytes]]:
    scope = contents.scope
    yield from txn.scan(EXPIRY_TABLE, starts.get(scope, scope), scope + u64(contents.time_ms + 1))
