"""The recent writes of a cluster, sorted by key. They wait in a temporary database, because they need not fit in memory."""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

from shardkv.machine.versioned import StoredRow
from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.history.write_run_names import RunName
from shardkv.tools.inspect.history.write_runs import LoggedWrite, WriteRun
from shardkv.tools.inspect.undo.old_names import Meaning

_TABLES = """
PRAGMA journal_mode = OFF;
CREATE TABLE writes (key, entry, operation, run, chosen, stray, committed, time_ms, gid, shard, arrived, remains, old);
CREATE TABLE old_rows (version, value, expires_ms);
"""
# The clocks of two groups may differ, so the order is that of the shard's moves, and then that of the log.
_IN_ORDER = """
SELECT key, run, chosen, stray, committed, time_ms, gid, shard, arrived, remains, old FROM writes
WHERE key IN (SELECT key FROM writes WHERE chosen OR stray) ORDER BY key, arrived, entry, operation
"""


class KeyWrite(NamedTuple):
    """A write that has changed a key. It is `chosen` if it is to be undone.

    It is a `stray` if a name of 0.11.0 covers it, but no given name is known to stand for its token. `committed` is
    false if the disks do not prove that.

    `arrived` is the change that brought the shard to group `gid`. `remains` is false if the key was deleted. `old` is a
    number for `KeyWrites.old_row`, or None if the key was missing or the write is neither chosen nor a stray.
    """

    run: WriteRun
    chosen: bool
    stray: bool
    committed: bool
    time_ms: int
    gid: int
    shard: int
    arrived: int
    remains: bool
    old: int | None


class KeyWrites:
    """A `WriteObserver` that chooses the writes of some runs between two times. `meanings` has the given names.

    Raises `sqlite3.OperationalError` without room.
    """

    def __init__(self, meanings: Mapping[RunName, Meaning], since_ms: int, until_ms: float) -> None:
        self.names = [name for meaning in meanings.values() for name in meaning.names]
        """The names that the given ones stand for."""
        self.unresolved = [name for name, meaning in meanings.items() if not meaning.names]
        """The given names whose token the disks do not show."""
        self.named: set[WriteRun] = set()
        """The runs in which one of `names` covers a write, also outside of the two times."""
        self.seen: set[RunName] = set()
        """The given names that cover any write."""
        self.spans: dict[WriteRun, tuple[int, int]] = {}
        """The times of each run's first and last write between the two times."""
        self.requests: Counter[WriteRun] = Counter()
        """The number of each run's chosen writes."""
        self.has_strays = False
        self.clients = sorted({name.writer.client for name in meanings})
        self.groups: dict[int, GroupHistory] = {}
        self.known_after_ms: dict[int, int | None] = {}
        self.last_write_ms: dict[int, int] = {}
        self._meanings, self._since_ms, self._until_ms = meanings, since_ms, until_ms
        self._numbers: dict[WriteRun, int] = {}
        self._db = sqlite3.connect("")
        self._db.executescript(_TABLES)

    def on_group_read(self, group: GroupHistory, after_ms: int | None) -> None:
        """See `WriteObserver`."""
        self.groups[group.gid], self.known_after_ms[group.gid] = group, after_ms

    def on_write(self, run: WriteRun, write: LoggedWrite) -> None:
        """See `WriteObserver`."""
        self.last_write_ms[write.gid] = max(write.time_ms, self.last_write_ms.get(write.gid, 0))
        chosen, stray = self._choose(run, write.time_ms)
        shard, arrived, operation, changes = write.changes
        number = self._numbers.setdefault(run, len(self._numbers))
        shared = (
            write.position,
            operation,
            number,
            chosen,
            stray,
            write.is_committed,
            write.time_ms,
            write.gid,
            shard,
            arrived,
        )
        rows = [
            (bytes.fromhex(key), *shared, remains, self._store_old_row(*old) if (chosen or stray) and old else None)
            for key, old, remains in changes
        ]
        self._db.executemany("INSERT INTO writes VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", rows)

    def _choose(self, run: WriteRun, time_ms: int) -> tuple[bool, bool]:
        """Count a write, and return whether it is chosen, and whether it is a stray."""
        covering = {name: meaning for name, meaning in self._meanings.items() if name.covers(run, time_ms)}
        standing_for = [
            meaning for meaning in covering.values() if any(one.covers(run, time_ms) for one in meaning.names)
        ]
        self.seen.update(covering)
        if standing_for:
            self.named.add(run)
        if not self._since_ms <= time_ms <= self._until_ms:
            return False, False
        first_ms, last_ms = self.spans.get(run, (time_ms, time_ms))
        self.spans[run] = min(first_ms, time_ms), max(last_ms, time_ms)
        if standing_for:
            self.requests[run] += 1
        is_stray = bool(covering) and not any(meaning.is_certain for meaning in standing_for)
        self.has_strays |= is_stray
        return bool(standing_for), is_stray

    def _store_old_row(self, version: int, value: str, expires_ms: int) -> int | None:
        row = version, bytes.fromhex(value), expires_ms
        return self._db.execute("INSERT INTO old_rows VALUES (?, ?, ?)", row).lastrowid

    def old_row(self, number: int) -> StoredRow:
        """Return the row that a write has replaced. Its expiry is wall time."""
        return StoredRow(*self._db.execute("SELECT * FROM old_rows WHERE rowid = ?", (number,)).fetchone())

    def by_key(self) -> Iterator[tuple[bytes, list[KeyWrite]]]:
        """Yield the keys with a chosen or stray write in order, each with all its writes, oldest first."""
        runs = list(self._numbers)
        for key, rows in groupby(self._db.execute(_IN_ORDER), itemgetter(0)):
            yield key, [KeyWrite(runs[row[1]], *row[2:]) for row in rows]

    def close(self) -> None:
        """Remove the database."""
        self._db.close()
