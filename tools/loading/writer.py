"""The writer of `shardkv load`: it stores the rows batch by batch, and counts how many were written or skipped.

**The rule**: a row with an `UndoCondition` is written only by a transaction that checks the key's version. A load and
its dry run decide by the same read which rows those are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import groupby
from operator import itemgetter

from shardkv.client import many
from shardkv.client.api import Client
from shardkv.client.expiry_scan import CLOCK_TOLERANCE_MS
from shardkv.errors import KvError, Maybe, NoKey
from shardkv.tools.common.json_rows import UndoCondition, value_hash
from shardkv.tools.loading.preview import KEYS_PER_READ, Preview
from shardkv.tools.loading.rows import InputRow
from shardkv.wire.limits import MAX_TTL_MS
from shardkv.wire.methods import BACKUP_OR_LOCK_TICKET_BYTES
from shardkv.wire.protocol import Check, SetStep, Step, Transact
from shardkv.wire.replies import Versioned


@dataclass
class LoadRowCounts:
    """The numbers of rows that a load has written or skipped so far."""

    written: int = 0
    existing: int = 0
    """The number of rows skipped because their key exists. `expired` and `locks` count skipped rows too."""
    expired: int = 0
    locks: int = 0
    identical: int = 0
    """The number of an undo's rows whose key has been written since the accident, and has the saved value."""
    changed: int = 0
    """The number of an undo's rows whose key was left alone, because it has another value since, or was deleted."""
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
    with the store. `show_changed` is called with each key that counts as `changed`."""

    wall_ms: Callable[[], int]
    keep_existing: bool = False
    skip_locks: bool = False
    preview: Preview | None = None
    unconditional: bool = False
    show_changed: Callable[[bytes], None] = lambda key: None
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
        if self.unconditional or not any(map(itemgetter(4), rows)):
            await self._load(kv, rows)
        else:
            for part in _uniform_parts(rows):
                await (self._undo if part[0][4] else self._load)(kv, part)
        counts.line = batch[-1][0]

    async def _load(self, kv: Client, rows: list[InputRow]) -> None:
        """Write and count `rows`, without regard to their conditions."""
        counts = self.counts
        winners = {row[1]: row for row in (reversed(rows) if self.keep_existing else rows)}
        results = await self._store(kv, rows, winners, dict.fromkeys(winners, 0) if self.keep_existing else None)
        failed = self._failures(rows, results)
        done = len(rows) - len(failed)
        written = sum(type(one) is int and one > 0 for one in results.values()) if self.keep_existing else done
        counts.written += written
        counts.existing += done - written
        if failed:
            line, error = failed[0]
            counts.line = max((row[0] for row in rows if row[0] < line), default=counts.line)
            raise error

    async def _undo(self, kv: Client, rows: list[InputRow]) -> None:
        """Write those of `rows` whose conditions hold, and count all. Each row has a condition and a key of its own."""
        versions: dict[bytes, int] = {}
        while rows:
            versions = await self._versions_to_replace(kv, rows, refused=versions)
            rows = [row for row in rows if row[1] in versions]
            results = await self._store(kv, rows, {row[1]: row for row in rows}, versions)
            failed = self._failures(rows, results)
            self.counts.written += sum(type(one) is int and one > 0 for one in results.values())
            if failed:
                raise failed[0][1]
            # These keys have changed since the read. Their bad value may only have expired, or another load was faster.
            rows = [row for row in rows if results[row[1]] == 0]

    async def _versions_to_replace(
        self, kv: Client, rows: list[InputRow], refused: Mapping[bytes, int]
    ) -> dict[bytes, int]:
        """Read the keys of `rows`. Return the version of each one that is as the accident left it, and count the
        others. `refused` has the versions for which a write has just failed its check. Raises `KvError`."""
        versions = {}
        for first in range(0, len(rows), KEYS_PER_READ):
            some = rows[first : first + KEYS_PER_READ]
            found = await kv.get_many([row[1] for row in some])
            now_ms = self.wall_ms()
            for _, key, value, _, condition in some:
                if not isinstance(stored := found[key], Versioned | NoKey):
                    raise stored
                version = stored.version if isinstance(stored, Versioned) else 0
                if version and self.keep_existing:
                    self.counts.existing += 1
                # A key that is missing again after a failed check was created and deleted meanwhile.
                elif condition and _holds(condition, stored, now_ms) and refused.get(key) != version:
                    versions[key] = version
                elif isinstance(stored, Versioned) and stored.value == value:
                    self.counts.identical += 1
                else:
                    self.counts.changed += 1
                    self.show_changed(key)
        return versions

    async def _store(
        self, kv: Client, rows: list[InputRow], winners: dict[bytes, InputRow], versions: Mapping[bytes, int] | None
    ) -> Mapping[bytes, int | KvError]:
        """Write or preview `winners`, which has one of `rows` for each key, and return each key's result or `KvError`.
        With `versions`, the result is 0 for a key that has another version, and was kept."""
        if self.preview is not None:
            return await self.preview.compare(kv, winners, self.keep_existing)

        def step(key: bytes) -> Step:
            _, _, value, expires_ms, _ = winners[key]
            ttl_ms = None if expires_ms is None else min(max(expires_ms - self.wall_ms(), 1), MAX_TTL_MS)
            put = SetStep(key, value, ttl_ms)
            return put if versions is None else Transact((Check(key, versions[key]),), (put,))

        self.counts.unknown = len(rows)  # stays if the load is interrupted
        plain = {key: row[2] for key, row in winners.items() if row[3] is None} if versions is None else {}
        results = await many.write_many(kv, plain, None, kv.deadline_s)
        if len(plain) == len(winners):
            return results
        others = {key: row[2] for key, row in winners.items() if key not in plain}
        return {**results, **await many.write_many(kv, others, step, kv.deadline_s)}

    def _failures(self, rows: list[InputRow], results: Mapping[bytes, int | KvError]) -> list[tuple[int, KvError]]:
        """Return the line and the error of each row that has failed, and count those that may have been written."""
        failed: list[tuple[int, KvError]] = []
        if set(map(type, results.values())) - {int}:
            failed = [(row[0], error) for row in rows if isinstance(error := results[row[1]], KvError)]
        self.counts.unknown = sum(isinstance(error, Maybe) for _, error in failed)
        return failed


def _holds(condition: UndoCondition, stored: Versioned | NoKey, now_ms: int) -> bool:
    """Return whether a key that was read as `stored` at the time `now_ms` is as the accident left it."""
    if isinstance(stored, Versioned):
        return stored.version == condition.if_version and condition.if_hash in (None, value_hash(stored.value))
    ends_ms = condition.if_expires_ms
    # The store's clock may be a little ahead. Before that time, a key is missing only if somebody has removed it.
    return condition.if_version == 0 or (ends_ms is not None and ends_ms <= now_ms + CLOCK_TOLERANCE_MS)


def _uniform_parts(rows: list[InputRow]) -> Iterator[list[InputRow]]:
    """Divide `rows`, in order, into parts that repeat no key, and in which all rows or none have a condition."""
    for _, alike in groupby(rows, lambda row: row[4] is None):
        part: dict[bytes, InputRow] = {}
        for row in alike:
            if row[1] in part:
                yield [*part.values()]
                part = {}
            part[row[1]] = row
        yield [*part.values()]
