"""The writer of `shardkv load`: it stores the rows batch by batch, and counts how many were written or skipped."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from shardkv.client import many
from shardkv.client.api import Client
from shardkv.errors import KvError, Maybe
from shardkv.tools.loading.preview import Preview
from shardkv.tools.loading.rows import InputRow
from shardkv.wire.limits import MAX_TTL_MS
from shardkv.wire.methods import BACKUP_OR_LOCK_TICKET_BYTES
from shardkv.wire.protocol import Check, SetStep, Step, Transact


@dataclass
class LoadRowCounts:
    """The numbers of rows that a load has written or skipped so far."""

    written: int = 0
    existing: int = 0
    """The number of rows skipped because their key exists. `expired` and `locks` count skipped rows too."""
    expired: int = 0
    locks: int = 0
    unknown: int = 0
    """The number of rows that were sent but not confirmed, and so may or may not have been written."""
    line: int = 0
    """The input line up to which all rows have been written or skipped."""


def looks_like_a_lock(value: bytes, expires_ms: int | None) -> bool:
    """Return whether a row looks like a lock: it expires, and its value has the length of a lock's ticket and is not
    printable ASCII. Nothing else marks a key as a lock."""
    is_candidate = expires_ms is not None and len(value) == BACKUP_OR_LOCK_TICKET_BYTES
    return is_candidate and not (value.isascii() and value.decode().isprintable())


@dataclass
class Writer:
    """The writer for one load, which keeps its `counts`. With `preview` it writes nothing, and only compares the rows
    with the store."""

    wall_ms: Callable[[], int]
    keep_existing: bool = False
    skip_locks: bool = False
    preview: Preview | None = None
    counts: LoadRowCounts = field(default_factory=LoadRowCounts)

    async def write(self, kv: Client, batch: list[InputRow]) -> None:
        """Write the rows of `batch`, with the same effect as writing them one by one in order, and update `counts`.
        Raises the first `KvError`, after counting all rows."""
        counts, now_ms = self.counts, self.wall_ms()
        rows = [row for row in batch if row[3] is None or row[3] > now_ms]
        counts.expired += len(batch) - len(rows)
        if self.skip_locks:
            live, rows = len(rows), [row for row in rows if not looks_like_a_lock(row[2], row[3])]
            counts.locks += live - len(rows)
        winners = {row[1]: row for row in (reversed(rows) if self.keep_existing else rows)}
        if self.preview is not None:
            results = await self.preview.compare(kv, winners, self.keep_existing)
        else:
            counts.unknown = len(rows)  # stays if the load is interrupted
            results = await self._store(kv, winners)
        self._count(rows, results)
        counts.line = batch[-1][0]

    async def _store(self, kv: Client, rows: dict[bytes, InputRow]) -> Mapping[bytes, int | KvError]:
        """Write `rows`, and return each key's result or `KvError`. With `keep_existing`, the result is 0 for a key that
        already existed and was kept."""

        def step(key: bytes) -> Step:
            _, _, value, expires_ms = rows[key]
            ttl_ms = None if expires_ms is None else min(max(expires_ms - self.wall_ms(), 1), MAX_TTL_MS)
            put = SetStep(key, value, ttl_ms)
            return Transact((Check(key, 0),), (put,)) if self.keep_existing else put

        plain = {} if self.keep_existing else {key: row[2] for key, row in rows.items() if row[3] is None}
        results = await many.write_many(kv, plain, None, kv.deadline_s)
        if len(plain) == len(rows):
            return results
        others = {key: row[2] for key, row in rows.items() if key not in plain}
        return {**results, **await many.write_many(kv, others, step, kv.deadline_s)}

    def _count(self, rows: list[InputRow], results: Mapping[bytes, int | KvError]) -> None:
        counts, done = self.counts, len(rows)
        failed: list[tuple[int, KvError]] = []
        if set(map(type, results.values())) - {int}:
            failed = [(row[0], error) for row in rows if isinstance(error := results[row[1]], KvError)]
            done -= len(failed)
        written = sum(type(one) is int and one > 0 for one in results.values()) if self.keep_existing else done
        counts.written += written
        counts.existing += done - written
        counts.unknown = sum(isinstance(error, Maybe) for _, error in failed)
        if failed:
            line, error = failed[0]
            counts.line = max((row[0] for row in rows if row[0] < line), default=counts.line)
            raise error
