"""A temporary SQLite database of the shards' replayed histories (from `queries.shard_history`) on several disks.

The histories include all keys and values of each disk, so they do not fit in memory. The file is in TMPDIR or /var/tmp.
It has no name, so it is gone when the process ends.
"""

from __future__ import annotations

import sqlite3
import weakref
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import count
from typing import Any, NamedTuple

from shardkv.tools.inspect.messages.disk_facts import InspectedDisk
from shardkv.tools.inspect.text.formatting import Row

STEP_UPPER_BOUND = 1 << 62
"""A number greater than any step, index or change count, for use as an open upper bound."""

_SCHEMA_SQL = """
PRAGMA journal_mode = OFF; PRAGMA temp_store = FILE; PRAGMA cache_size = -8192;
CREATE TABLE points (stretch, step, idx, changes, hash, removed, PRIMARY KEY (stretch, step)) WITHOUT ROWID;
CREATE INDEX by_hash ON points (hash, stretch, changes);
CREATE TABLE cells (stretch, key, step, version, expires_ms, time_ms, author, value);
CREATE INDEX by_key ON cells (stretch, key, step);
CREATE TABLE spared (stretch, key, step, PRIMARY KEY (stretch, key, step)) WITHOUT ROWID;
CREATE TABLE hints (log, idx, time_ms, shard, key, num, operation, crc, author, UNIQUE (log, shard, key, operation));
CREATE TABLE piles (pile, key, stretch, since);
CREATE INDEX by_pile ON piles (pile, key);
"""
_SELECT_CHECKPOINT_SQL = "SELECT step, idx, changes, hash, removed FROM points"


class ShardCheckpoint(NamedTuple):
    """The state of a shard after `step` steps of its history segment, at the log index `at`. The other fields are from
    its `ShardRecord`."""

    step: int
    at: int
    changes: int
    hash: str
    removed: int


class KeyState(NamedTuple):
    """The state of a key as written by step `step` of a history segment. `value` is None if the key is missing. At step
    0, the segment's initial state, the author and the time are unknown."""

    step: int = 0
    version: int = 0
    expires_ms: int = 0
    time_ms: int | None = None
    author: str | None = None
    value: bytes | None = None

    def same(self, other: KeyState) -> bool:
        """Return whether `other` has the same value and version, or both are missing. Expiry times are not compared,
        because a backup shifts them."""
        return self.value == other.value and (self.value is None or self.version == other.version)


class PossibleWrite(NamedTuple):
    """An operation that may have written a key, in an entry that cannot be replayed. `crc` is the CRC of the value for
    an unconditional put, and otherwise None. See `shard_history._possible_writes`."""

    time_ms: int
    author: str
    crc: int | None


class SegmentEnd(NamedTuple):
    """How a history segment ends.

    `how` is "held" (the group still has the shard at the end of the log), "gap", "deleted" or "revoked". The other
    fields are from the shard's last record.
    """

    how: str = "gap"
    frozen: bool = False
    num: int = 0
    brought_by: int = 0
    floor: int = 0
    time_ms: int = 0
    ahead_ms: int = 0


@dataclass(eq=False)
class HistorySegment:
    """A period in which group `gid` held `shard`, and for which `disk` shows every state of the shard (see
    `queries.shard_history`).

    It has `steps` changes, of which the first `committed` are committed. `committed` is -1 if not even the initial
    state is. `log` is the disk's number in the database. For the entries after index `hinted`, up to the segment's
    beginning, only the possible writes are known.
    """

    number: int
    log: int
    hinted: int
    disk: InspectedDisk
    gid: int
    shard: int
    installed: bool
    steps: int = 0
    committed: int = -1
    end: SegmentEnd = field(default_factory=SegmentEnd)


class UnreplayedWrites(NamedTuple):
    """Writes to a shard in the entries `first` to `last` that cannot be replayed, because no state of the shard from
    that time is left.

    Later in the same log, change `num` deletes or revokes the shard.
    """

    disk: InspectedDisk
    gid: int
    shard: int
    num: int
    revoked: bool
    first: int
    last: int


class _UnreplayedTracker:
    """A tracker of the writes in one log that no history segment covers. `spans` has the first and last index of such
    entries, by shard."""

    def __init__(self) -> None:
        self.spans: dict[int, tuple[int, int]] = {}
        self._ended: dict[tuple[int, int], tuple[int, int]] = {}  # a change tries to delete before it revokes

    def add_entry(self, row: Row) -> Iterator[tuple[int, int, bool, int, int]]:
        """Process the `row` of an entry that could not be replayed. For each span of writes whose shard this entry
        removes, yield (shard, change number, revoked, first index, last index)."""
        for shard in {hint[0] for hint in row["hints"] if hint[1] is not None}:
            self.spans[shard] = self.spans.get(shard, (row["index"],))[0], row["index"]
        for shard, num, revoked in row["left"]:
            if span := self._ended.get((shard, num)) or self.spans.pop(shard, None):
                self._ended[shard, num] = span
                yield shard, num, revoked, *span


class SegmentDatabase:
    """The history segments of all disks, with their checkpoints and keys. Its methods raise `sqlite3.OperationalError`
    if there is no room for the temporary file."""

    def __init__(self) -> None:
        self.segments: list[HistorySegment] = []
        self.unreplayed: list[UnreplayedWrites] = []
        self._numbers = count()
        self._db = sqlite3.connect("", check_same_thread=False)
        weakref.finalize(self, self._db.close)
        self._db.executescript(_SCHEMA_SQL)

    def add(self, disk: InspectedDisk, gid: int, committed: int, answer: Iterable[Row]) -> list[str]:
        """Store `answer`, the replayed history of `disk`, whose log is committed up to index `committed`. Return the
        damage that the answer reports.

        If iterating over `answer` raises, none of its segments is used: half a segment would look as if keys had been
        deleted.
        """
        log = next(self._numbers)
        added: list[HistorySegment] = []
        last: dict[int, HistorySegment] = {}
        blind = range(0)  # the last entries in a row with hints
        damage: list[str] = []
        written = _UnreplayedTracker()
        for row in answer:
            if "begin" in row:
                at = row["begin"][0]
                hinted = blind.start - 1 if at in blind else at
                added.append(
                    HistorySegment(next(self._numbers), log, hinted, disk, gid, row["shard"], row["installed"])
                )
                last[row["shard"]] = added[-1]
                written.spans.pop(row["shard"], None)
            if "shard" in row:
                self._store_row(last[row["shard"]], row, committed)
            elif "index" in row:
                disk.digests.add(row["index"], row["digest"])
                if "hints" in row:
                    self._store_possible_writes(log, row)
                    blind = range(blind.start if row["index"] == blind.stop else row["index"], row["index"] + 1)
                    self.unreplayed += (UnreplayedWrites(disk, gid, *span) for span in written.add_entry(row))
            else:
                damage = row["damage"]
        self.segments += added
        return damage

    def _store_possible_writes(self, log: int, row: Row) -> None:
        """Store the possible writes of the entry `row`. If an operation is repeated, only its first occurrence is
        kept."""
        hints = (
            (log, row["index"], row["time_ms"], shard, _bytes_from_hex(key), *rest)
            for shard, key, *rest in row["hints"]
        )
        self._db.executemany("INSERT OR IGNORE INTO hints VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", hints)

    def _store_row(self, segment: HistorySegment, row: Row, committed: int) -> None:
        segment.steps += "point" in row
        if point := row.get("begin") or row.get("point"):
            self._db.execute("INSERT INTO points VALUES (?, ?, ?, ?, ?, ?)", (segment.number, segment.steps, *point))
            segment.committed = segment.steps if point[0] <= committed else segment.committed
        written = row.get("time_ms"), row.get("by")
        cells = (
            (segment.number, bytes.fromhex(key), segment.steps, version, expires_ms, *written, _bytes_from_hex(value))
            for key, version, value, expires_ms in row.get("rows", ())
        )
        self._db.executemany("INSERT INTO cells VALUES (?, ?, ?, ?, ?, ?, ?, ?)", cells)
        if "spared" in row:
            spared = ((segment.number, bytes.fromhex(key), segment.steps) for key in row["spared"])
            self._db.executemany("INSERT OR IGNORE INTO spared VALUES (?, ?, ?)", spared)
        if "end" in row:
            segment.end = SegmentEnd(*row["end"])

    # --- logs --------------------------------------------------------------------------------------------------------

    def _query_possible_writes(self, what: str, segment: HistorySegment, where: str, *values: Any) -> list[Any]:
        query = f"SELECT {what} FROM hints WHERE log = ? AND shard = ? AND idx > ? AND idx <= ? AND {where}"
        bounds = segment.log, segment.shard, segment.hinted, self.checkpoint(segment, 0).at
        return self._db.execute(query, (*bounds, *values)).fetchall()

    def served_from(self, segment: HistorySegment, num: int) -> int | None:
        """Return the log index, before the beginning of `segment`, at which its group began to serve the shard under
        change `num`. Return None if the available entries do not show it."""
        found: int | None = self._query_possible_writes("min(idx)", segment, "key IS NULL AND num = ?", num)[0][0]
        return found

    def possible_writes(self, segment: HistorySegment, key: bytes, after: int) -> list[PossibleWrite]:
        """Return the last two operations that may have written `key` between the index `after` and the beginning of
        `segment`, newest first."""
        found = self._query_possible_writes(
            "time_ms, author, crc", segment, "key = ? AND idx > ? ORDER BY rowid DESC LIMIT 2", key, after
        )
        return [PossibleWrite(*hint) for hint in found]

    # --- points ------------------------------------------------------------------------------------------------------

    def _last_checkpoint(self, segment: HistorySegment, where: str, *values: Any) -> ShardCheckpoint | None:
        query = f"{_SELECT_CHECKPOINT_SQL} WHERE stretch = ? AND {where} ORDER BY step DESC LIMIT 1"
        found = self._db.execute(query, (segment.number, *values)).fetchone()
        return None if found is None else ShardCheckpoint(*found)

    def checkpoint(self, segment: HistorySegment, step: int) -> ShardCheckpoint:
        """Return the checkpoint of `segment` after `step`, or its last one if `step` is beyond its end."""
        found = self._last_checkpoint(segment, "step <= ?", step)
        assert found is not None, "each stretch has step 0"
        return found

    def last_checkpoint_until(
        self, segment: HistorySegment, *, index: int = STEP_UPPER_BOUND, changes: int = STEP_UPPER_BOUND
    ) -> ShardCheckpoint | None:
        """Return the last checkpoint of `segment` whose log index is at most `index` and whose change count is at most
        `changes`, or None."""
        return self._last_checkpoint(segment, "idx <= ? AND changes <= ?", index, changes)

    def last_checkpoint_with_hash(
        self, segment: HistorySegment, digest: str, least: int, most: int
    ) -> ShardCheckpoint | None:
        """Return the last checkpoint of `segment` with the hash `digest` and a change count from `least` to `most`, or
        None."""
        query = (
            f"{_SELECT_CHECKPOINT_SQL} INDEXED BY by_hash WHERE hash = ? AND stretch = ? AND changes BETWEEN ? AND ?"
        )
        found = self._db.execute(f"{query} ORDER BY step DESC LIMIT 1", (digest, segment.number, least, most))
        return next((ShardCheckpoint(*point) for point in found), None)

    def last_shared_checkpoint(
        self, segment: HistorySegment, other: HistorySegment, until: int
    ) -> tuple[int, int] | None:
        """Find the last checkpoint of `segment` that `other` also reaches by its step `until`. Return (step in
        `segment`, step in `other`), or None."""
        found: tuple[int, int] | None = self._db.execute(
            "SELECT a.step, b.step FROM points a CROSS JOIN points b INDEXED BY by_hash "
            "ON (b.hash, b.stretch, b.changes) = (a.hash, ?, a.changes) "
            "WHERE a.stretch = ? AND b.step <= ? ORDER BY a.step DESC, b.step DESC LIMIT 1",
            (other.number, segment.number, until),
        ).fetchone()
        return found

    # --- keys --------------------------------------------------------------------------------------------------------

    def key_state(self, segment: HistorySegment, key: bytes, step: int) -> KeyState:
        """Return the state of `key` after `step` of `segment`. An expired key keeps its last value here."""
        found = self._db.execute(
            "SELECT step, version, expires_ms, time_ms, author, value FROM cells "
            "WHERE stretch = ? AND key = ? AND step <= ? ORDER BY step DESC LIMIT 1",
            (segment.number, key, step),
        ).fetchone()
        return KeyState() if found is None else KeyState(*found)

    def has_had(self, segment: HistorySegment, key: bytes, state: KeyState, until: int) -> bool:
        """Return whether `key` had the value and version of `state` at some step of `segment` up to `until`. The state
        of a missing key never matches."""
        query = "SELECT 1 FROM cells WHERE stretch = ? AND key = ? AND step <= ? AND version = ? AND value = ?"
        return self._db.execute(query, (segment.number, key, until, state.version, state.value)).fetchone() is not None

    def had_noop_delete(self, segment: HistorySegment, key: bytes, first: int, last: int) -> bool:
        """Return whether a delete of `key` had no effect right after one of the steps `first` to `last` of
        `segment`."""
        query = "SELECT 1 FROM spared WHERE stretch = ? AND key = ? AND step BETWEEN ? AND ?"
        return self._db.execute(query, (segment.number, key, first, last)).fetchone() is not None

    def writes_in(self, segment: HistorySegment) -> Iterator[tuple[int, bytes]]:
        """Yield each write as (step, key), in order. The keys of the initial state count as written at step 0."""
        return self._db.execute("SELECT step, key FROM cells WHERE stretch = ? ORDER BY step", (segment.number,))

    def keys(self, *parts: tuple[HistorySegment, int, int]) -> Iterator[bytes]:
        """Yield, once each, the keys that are written in `parts`, which are (segment, first step, last step). Step 0
        counts as writing every key of the initial state."""
        query = " UNION ".join(
            ["SELECT DISTINCT key FROM cells WHERE stretch = ? AND step BETWEEN ? AND ?"] * len(parts)
        )
        values = [value for segment, first, last in parts for value in (segment.number, first, last)]
        return (key for (key,) in self._db.execute(query, values))

    # --- results -----------------------------------------------------------------------------------------------------

    def add_result(self, pile: str, key: bytes, segment: HistorySegment, since: str) -> None:
        """Add `key` of the segment `segment` to the result list named `pile`. `since` is a
        `lineage.KeyRewrittenSinceLoss`, or `LOSS_UNPROVEN`."""
        self._db.execute("INSERT INTO piles VALUES (?, ?, ?, ?)", (pile, key, segment.number, since))

    def results(self, pile: str) -> Iterator[tuple[bytes, HistorySegment, str]]:
        """Yield (key, segment, since) for each item of the result list named `pile`, in key order."""
        by_number = {segment.number: segment for segment in self.segments}
        found = self._db.execute("SELECT key, stretch, since FROM piles WHERE pile = ? ORDER BY key", (pile,))
        return ((key, by_number[number], since) for key, number, since in found)


def _bytes_from_hex(value: str | None) -> bytes | None:
    return None if value is None else bytes.fromhex(value)
