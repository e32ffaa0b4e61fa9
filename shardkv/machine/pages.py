"""Rows in bulk: the pages in which moves, backups and restores carry a shard.

A page is a list of entries (`shardkv.wire.shard_copy.encode_entries`) in the order of their positions: first rows, then
sessions.

    position                 payload
    0, key                   the stored row, see `shardkv.machine.versioned`
    1, name of a session     see `shardkv.raftlog.sessions.export_sessions`

**The rule**: the work is done for a whole page at a time, by built-in functions where that is possible. A call of a
Python function for each row would double the time.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from itertools import islice
from typing import Any, NamedTuple

from shardkv.config import all_in_shard, shard_of
from shardkv.machine.versioned import (
    EXPIRY_TABLE,
    ROWS_TABLE,
    SHARD_KEY_PREFIX_BYTES,
    VERSION_BYTES,
    encode_row,
    expiry_key,
    is_valid_row_payload,
    row_hashes,
)
from shardkv.raftlog import sessions
from shardkv.raftlog.codec import CodecError, dumps
from shardkv.raftlog.sessions import BadSession, decode_session
from shardkv.store.engine import ReadTxn, WriteTxn
from shardkv.store.records import prefix_stop
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_KEY_BYTES, MAX_SHARD_CHUNK_BYTES, MAX_SHARD_PAGE_ROWS, MAX_VALUE_BYTES
from shardkv.wire.shard_copy import ShardSummary, decode_positions_and_payloads, pack_summary

ROW_POSITION_PREFIX = b"\0"
"""The prefix that turns a row's key into its position in a page."""
SESSION_POSITION_PREFIX = b"\1"
"""The prefix that turns a session's name into its position in a page."""

ENTRY_OVERHEAD_BYTES = 16
SMALLEST_ENCODED_ROW = encode_row(1, b"")
_EXPIRING_ROW_LOWER_BOUND = b"\x80"
"""A bound for comparing stored rows as bytes: those that expire sort at or above it, and all others below."""


# --- reading ---------------------------------------------------------------------------------------------------------


class Page(NamedTuple):
    """Encoded entries, and the position of the last one. Both are b"" if there is none."""

    entries: bytes
    last: bytes


def fill_page(
    rows: Iterable[tuple[bytes, bytes]], max_bytes: int, skip: int = 0, then: Iterable[tuple[bytes, bytes]] = ()
) -> Page:
    """Build a page from `rows`, as (key, stored row), followed by the sessions in `then`. It takes as many entries as
    fit into `max_bytes`, but at least one and at most `MAX_SHARD_PAGE_ROWS`.

    The first `skip` bytes of each key are left out.
    """
    items: list[bytes] = []
    room = max_bytes
    for kind, entries, begin in ((ROW_POSITION_PREFIX, rows, skip), (SESSION_POSITION_PREFIX, then, 0)):
        overhead = ENTRY_OVERHEAD_BYTES + len(kind) - begin
        for name, payload in islice(entries, MAX_SHARD_PAGE_ROWS - len(items) // 2):
            room -= len(name) + len(payload) + overhead
            if room < 0 and items:
                return Page(dumps(items), items[-2])
            items.append(kind + name[begin:])
            items.append(payload)
    return Page(dumps(items), items[-2]) if items else Page(b"", b"")


def read_page(txn: ReadTxn, scope: bytes, after: bytes, max_bytes: int, *, with_sessions: bool = True) -> Page:
    """Read the page of a scope that follows position `after`."""
    rows: Iterable[tuple[bytes, bytes]] = ()
    then: Iterable[tuple[bytes, bytes]] = ()
    if after < SESSION_POSITION_PREFIX:
        rows = txn.scan(ROWS_TABLE, scope + after[1:] + b"\0" if after else scope, prefix_stop(scope))
    if with_sessions and after[:1] <= SESSION_POSITION_PREFIX:
        then = sessions.export_sessions(txn, scope, after[1:] if after[:1] == SESSION_POSITION_PREFIX else None)
    return fill_page(rows, max_bytes, SHARD_KEY_PREFIX_BYTES, then)


def read_shard_page_reply(summary: ShardSummary, page: Page, after: bytes) -> list[Any]:
    """Make the OK reply to READ_SHARD, for the page that follows position `after`."""
    last = page.last or after
    return [int(Code.OK), pack_summary(summary), page.entries, last, last < summary.last]


# --- checking --------------------------------------------------------------------------------------------------------


class RowColumns(NamedTuple):
    """Valid keys in order, and their stored rows."""

    keys: list[bytes]
    payloads: list[bytes]

    def size(self) -> int:
        """Return the bytes that these rows add to the size of a shard."""
        return sum(map(len, self.keys)) + sum(map(len, self.payloads)) - VERSION_BYTES * len(self.keys)

    def hashes(self) -> list[int]:
        """Return the `row_hash` of each row."""
        return row_hashes(self.keys, self.payloads)

    def expiring(self) -> list[tuple[bytes, bytes]]:
        """Return (key, stored row) for the rows that expire."""
        if max(self.payloads, default=b"") < _EXPIRING_ROW_LOWER_BOUND:
            return []
        return [row for row in zip(self.keys, self.payloads, strict=True) if row[1] >= _EXPIRING_ROW_LOWER_BOUND]


class CheckedPage(NamedTuple):
    """A decoded page. `sessions` has (name, payload), and `last` is the last position, b"" if the page is empty."""

    rows: RowColumns
    sessions: list[tuple[bytes, bytes]]
    last: bytes


def checked_page(entries: bytes, after: bytes, shard: int, shards: int) -> CheckedPage:
    """Decode a page. Raises `CodecError` unless all entries follow position `after` in order, and can belong to
    `shard`, one of `shards`. The error names the first bad entry. Its text is stored as a reply in logs and sessions,
    so it must not change."""
    positions, payloads = decode_positions_and_payloads(entries)
    count = bisect_left(positions, SESSION_POSITION_PREFIX)
    rows = RowColumns([position[1:] for position in positions[:count]], payloads[:count])
    known = count if _all_rows_valid_for_shard(rows, shard, shards) else 0
    for position, payload in zip(positions[known:], payloads[known:], strict=True):
        check_entry_belongs_to_shard(position, payload, shard, shards)
    if positions and positions[0] <= after:
        raise CodecError("the entries of a chunk do not follow its position")
    session_entries = [
        (position[1:], payload) for position, payload in zip(positions[count:], payloads[count:], strict=True)
    ]
    return CheckedPage(rows, session_entries, positions[-1] if positions else b"")


def _all_rows_valid_for_shard(rows: RowColumns, shard: int, shards: int) -> bool:
    """Check all rows at once. Return True only if `check_entry_belongs_to_shard` would accept each."""
    keys, payloads = rows
    if not keys:
        return True
    lengths = set(map(len, payloads))
    return (
        max(map(len, keys)) <= MAX_KEY_BYTES
        and min(lengths) >= VERSION_BYTES
        and max(lengths) <= VERSION_BYTES + MAX_VALUE_BYTES
        and min(payloads) >= SMALLEST_ENCODED_ROW
        and all(is_valid_row_payload(payload, MAX_VALUE_BYTES) for _, payload in rows.expiring())
        and all_in_shard(keys, shard, shards)
    )


def check_entry_belongs_to_shard(position: bytes, payload: bytes, shard: int, shards: int) -> None:
    """Raise `CodecError` unless the entry can belong to `shard`, one of `shards`."""
    kind, name = position[:1], position[1:]
    if kind == ROW_POSITION_PREFIX and len(name) <= MAX_KEY_BYTES:
        if shard_of(name, shards) != shard or not is_valid_row_payload(payload, MAX_VALUE_BYTES):
            raise CodecError(f"not a row of shard {shard}: {name!r:.60}")
    elif (
        kind == SESSION_POSITION_PREFIX and len(name) == 16
    ):  # a client's id and an operation's number: one remembered reply
        # A reply may be any bytes. But a backup file could hold one that is too long for the command that restores it.
        if len(payload) > MAX_SHARD_CHUNK_BYTES:
            raise CodecError(f"a reply of {len(payload)} bytes")
    elif kind == SESSION_POSITION_PREFIX and len(name) == 8:  # a client's id: the session itself
        try:
            decode_session(payload)
        except BadSession as problem:
            raise CodecError(str(problem)) from problem
    else:
        raise CodecError(f"not the position of an entry: {position!r:.60}")


# --- writing ---------------------------------------------------------------------------------------------------------


def store_rows(txn: WriteTxn, scope: bytes, rows: RowColumns) -> None:
    """Write rows that the scope does not have yet. The caller adds them to the shard's record."""
    txn._put_rows(ROWS_TABLE, list(zip([scope + key for key in rows.keys], rows.payloads, strict=True)))
    for key, payload in rows.expiring():
        txn.put(EXPIRY_TABLE, expiry_key(scope, key, payload), b"")
