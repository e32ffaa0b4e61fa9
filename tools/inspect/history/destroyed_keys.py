"""The keys that each run of deletes or batches has destroyed, and which of them were older than the run. The keys wait
in a temporary SQLite database, because they may not fit in memory."""

from __future__ import annotations

import sqlite3
from dataclasses import dataclass
from itertools import groupby
from operator import itemgetter

from shardkv.store.records import common_prefix
from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.history.write_runs import LoggedWrite, WriteRun

# A row without a run says that the key was created.
_CREATE_TABLE_SQL = """
PRAGMA journal_mode = OFF;
CREATE TABLE changes (key, arrived, entry, operation, time_ms, run);
"""
# The clocks of two groups may differ, so the order is that of the shard's moves, and then that of the log.
_CHANGES_BY_KEY_SQL = "SELECT key, time_ms, run FROM changes ORDER BY key, arrived, entry, operation"


@dataclass(slots=True)
class DestroyedKeys:
    """The `count` different keys that `run` has overwritten or removed. `older` of them existed before it began."""

    run: WriteRun
    count: int = 0
    older: int = 0
    lowest: bytes = b""
    highest: bytes = b""

    def add(self, key: bytes, created_ms: int) -> None:
        """Count `key`, which must be higher than all that were counted before."""
        if not self.count:
            self.lowest = key
        self.highest = key
        self.count += 1
        self.older += created_ms < self.run.first_ms

    @property
    def prefix(self) -> bytes:
        """The longest common prefix of the keys."""
        return common_prefix(self.lowest, self.highest)

    @property
    def is_mostly_new(self) -> bool:
        """Whether most of the keys were created after the run began, as the jobs of a queue are."""
        return 2 * self.older < self.count


class DestroyedKeyCounter:
    """A `WriteObserver` that counts what the deletes and loads from `since_ms` on have destroyed. Call `close` at the
    end. Its methods raise `sqlite3.OperationalError` if the disk is full."""

    def __init__(self, since_ms: int) -> None:
        self.clients: list[int] = []
        self._since_ms = since_ms
        self._numbers: dict[WriteRun, int] = {}
        self._db = sqlite3.connect("")
        self._db.executescript(_CREATE_TABLE_SQL)

    def on_group_read(self, group: GroupHistory, after_ms: int | None) -> None:
        """Do nothing: the counts do not say whether they are complete."""

    def on_write(self, run: WriteRun, write: LoggedWrite) -> None:
        """Store the keys that `write` has created, and those that it has destroyed as part of a delete or a load."""
        if write.time_ms < self._since_ms:  # a replay begins at a stored state, which may be older
            return
        _, arrived, operation, changes = write.changes
        when = arrived, write.position, operation, write.time_ms
        rows: list[tuple[object, ...]] = [(key, *when, None) for key, _, _ in changes[: write.created]]
        if run.kind in ("delete", "load"):
            number = self._numbers.setdefault(run, len(self._numbers))
            rows += [(key, *when, number) for key, _, _ in changes[write.created :]]
        self._db.executemany("INSERT INTO changes VALUES (?, ?, ?, ?, ?, ?)", rows)

    def totals(self) -> list[DestroyedKeys]:
        """Return what each run has destroyed."""
        totals = [DestroyedKeys(run) for run in self._numbers]
        for key_hex, changes in groupby(self._db.execute(_CHANGES_BY_KEY_SQL), itemgetter(0)):
            key, created_ms, counted = bytes.fromhex(key_hex), 0, set()
            for _, time_ms, number in changes:
                if number is None:
                    created_ms = time_ms
                elif number not in counted:
                    counted.add(number)
                    totals[number].add(key, created_ms)
        return totals

    def close(self) -> None:
        """Remove the database."""
        self._db.close()
