"""The keys of a backup, sorted into any number of shards: `OldShards` for a `ShardSource`.

    with open_backup(file) as reader, closing(Spool(reader, shards, wall_ms, only={3, 7})) as keys:
        source = ShardSource(keys, floor)

A shard of the new cluster may have keys of many shards of the backup, and a move needs them in order. So they go through a
temporary SQLite database, which sorts with bounded memory. It takes as much space as the keys, in TMPDIR or /var/tmp. Its
file has no name, so it is gone when the process ends.

Each shard of the backup has its own clock. Here all times of expiry are moved to the wall clock, so a key expires when it
would have without the restore.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from shardkv.config import shard_of
from shardkv.machine.versioned import HASH_MODULUS, VERSION_BYTES, decode_row, encode_row, row_hash
from shardkv.protocol import EMPTY_SUMMARY, Summary
from shardkv.store.engine import CannotOpen
from shardkv.tools.backup.file import BackupReader, CheckedRow, ShardHead
from shardkv.tools.backup.source import ROW

CACHE_KIB = 8 << 10


@dataclass(slots=True)
class _Sum:
    rows: int = 0
    size: int = 0
    hash: int = 0
    last: bytes = b""
    time_ms: int = 0
    """The latest wall time at which one of its keys that expire was read; 0 if it has none."""


@contextmanager
def _temporary_space() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        raise CannotOpen(f"the keys cannot be sorted in a temporary file ({error}): set TMPDIR") from error


class Spool:
    """Reads and checks the whole backup when it is made, and raises as `BackupReader`. It keeps the keys of the shards in
    `only`, by default of all. `wall_ms` is this machine's time of day. `totals` describes the backup."""

    def __init__(
        self, reader: BackupReader, shards: int, wall_ms: Callable[[], int], only: Collection[int] | None = None
    ) -> None:
        self.shards = shards
        self._wall_ms = wall_ms
        self._sums = {shard: _Sum() for shard in (range(shards) if only is None else only)}
        self._db = sqlite3.connect("")
        try:
            with _temporary_space():
                self._fill(reader)
        except BaseException:  # tidy: it is raised again
            self.close()
            raise
        self.totals = reader.totals

    def _fill(self, reader: BackupReader) -> None:
        db = self._db
        db.executescript(f"PRAGMA journal_mode = OFF; PRAGMA temp_store = FILE; PRAGMA cache_size = -{CACHE_KIB};")
        db.execute("CREATE TABLE keys (shard INTEGER, key BLOB, stored BLOB)")
        for head, rows in reader.pages():
            db.executemany("INSERT INTO keys VALUES (?, ?, ?)", self._counted(head, rows))
        db.execute("CREATE INDEX in_order ON keys (shard, key)")
        db.commit()

    def _counted(self, head: ShardHead, rows: list[CheckedRow]) -> Iterator[tuple[int, bytes, bytes]]:
        for key, row, digest in rows:
            shard = shard_of(key, self.shards)
            total = self._sums.get(shard)
            if total is None:
                continue
            if row[0] & 0x80:
                version, value, expires_ms = decode_row(b"", key, row)
                row = encode_row(version, value, head.on_wall(expires_ms))
                digest = row_hash(key, row)
                total.time_ms = max(total.time_ms, head.wall_ms, 1)
            total.rows += 1
            total.size += len(key) + len(row) - VERSION_BYTES
            total.hash += digest
            total.last = max(total.last, ROW + key)
            yield shard, key, row

    def summary(self, shard: int) -> Summary:
        """See `OldShards`."""
        total = self._sums[shard]
        return EMPTY_SUMMARY._replace(
            rows=total.rows,
            size=total.size,
            hash=(total.hash % HASH_MODULUS).to_bytes(16, "big"),
            changes=self.totals.changes,
            time_ms=total.time_ms and max(total.time_ms, self._wall_ms()),
            last=total.last,
        )

    def rows(self, shard: int, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        """See `OldShards`."""
        with _temporary_space():
            query = "SELECT key, stored FROM keys WHERE shard = ? AND key >= ? ORDER BY key"
            return self._db.execute(query, (shard, start))

    def close(self) -> None:
        """Remove the temporary file."""
        self._db.close()
