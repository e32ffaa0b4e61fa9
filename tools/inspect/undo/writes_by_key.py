"""The recent writes of a cluster, sorted by key. They wait in a temporary database, because they need not fit in memory."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

from shardkv.machine.versioned import StoredRow
from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.history.write_run_names import RunName
from shardkv.tools.inspect.history.write_runs import LoggedWrite, WriteRun

_TABLES = """
PRAGMA journal_mode = OFF;
CREATE TABLE writes (key, entry, operation, run, chosen, time_ms, gid, shard, arrived, remains, old);
CREATE TABLE old_rows (version, value, expires_ms);
"""
# The clocks of two groups may differ, so the order is that of the shard's moves, and then that of the log.
_IN_ORDER = """
SELECT key, run, chosen, time_ms, gid, shard, arrived, remains, old FROM writes
WHERE key IN (SELECT key FROM writes WHERE chosen) ORDER BY key, arrived, entry, operation
"""


class KeyWrite(NamedTuple):
    """A write that has changed a key. It is `chosen` if it is to be undone.

    `arrived` is the change that brought the shard to group `gid`. `remains` is false if the key was deleted. `old` is a
    number for `KeyWrites.old_row`, or None if the key was missing or the write is not chosen.
    """

    run: WriteRun
    chosen: bool
    time_ms: int
    gid: int
    shard: int
    arrived: int
    remains: bool
    old: int | None


class KeyWrites:
    """A `WriteObserver` that chooses the writes of some runs from a time on. Raises `sqlite3.OperationalError` without
    room."""

    def __init__(self, names: Iterable[RunName], since_ms: int) -> None:
        self.runs_of: dict[RunName, set[WriteRun]] = {name: set() for name in names}
        """The runs in which each name covers a write, also before `since_ms`."""
        self.clients = sorted({name.writer.client for name in self.runs_of})
        self.groups: dict[int, GroupHistory] = {}
        self.known_after_ms: dict[int, int | None] = {}
        self.last_write_ms: dict[int, int] = {}
        self._since_ms = since_ms
        self._numbers: dict[WriteRun, int] = {}
        self._db = sqlite3.connect("")
        self._db.executescript(_TABLES)

    def on_group_read(self, group: GroupHistory, after_ms: int | None) -> None:
        """See `WriteObserver`."""
        self.groups[group.gid], self.known_after_ms[group.gid] = group, after_ms

    def on_write(self, run: WriteRun, write: LoggedWrite) -> None:
        """See `WriteObserver`."""
        self.last_write_ms[write.gid] = max(write.time_ms, self.last_write_ms.get(write.gid, 0))
        names = [name for name in self.runs_of if name.covers(run, write.time_ms)]
        for name in names:
            self.runs_of[name].add(run)
        chosen = bool(names) and write.time_ms >= self._since_ms
        shard, arrived, operation, changes = write.changes
        number = self._numbers.setdefault(run, len(self._numbers))
        shared = write.position, operation, number, chosen, write.time_ms, write.gid, shard, arrived
        rows = [
            (bytes.fromhex(key), *shared, remains, self._store_old_row(*old) if chosen and old else None)
            for key, old, remains in changes
        ]
        self._db.executemany("INSERT INTO writes VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", rows)

    def _store_old_row(self, version: int, value: str, expires_ms: int) -> int | None:
        row = version, bytes.fromhex(value), expires_ms
        return self._db.execute("INSERT INTO old_rows VALUES (?, ?, ?)", row).lastrowid

    def old_row(self, number: int) -> StoredRow:
        """Return the row that a write has replaced. Its expiry is wall time."""
        return StoredRow(*self._db.execute("SELECT * FROM old_rows WHERE rowid = ?", (number,)).fetchone())

    def by_key(self) -> Iterator[tuple[bytes, list[KeyWrite]]]:
        """Yield the keys with a chosen write in order, each with all its writes, oldest first."""
        runs = list(self._numbers)
        for key, rows in groupby(self._db.execute(_IN_ORDER), itemgetter(0)):
            yield key, [KeyWrite(runs[row[1]], *row[2:]) for row in rows]

    def close(self) -> None:
        """Remove the database."""
        self._db.close()
