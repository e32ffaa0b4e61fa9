"""A peer's disk as an immutable value. The real functions of `storage` write it, and the real `recover` reads it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache

from shardkv.raftlog import recovery, storage
from shardkv.raftlog.codec import dumps
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.store.stamp import Stamp, write_stamp

TABLES = {"log": storage.LOG_TABLES, "state": ("meta",)}


@dataclass(frozen=True, eq=False)
class Disk:
    """The (key, record) pairs of each table of log/ and state/, with their checksums. Equal disks are one object."""

    rows: tuple

    def _open(self):
        engines = {name: MemoryEngine(MemoryDisk(tables)) for name, tables in TABLES.items()}
        for table, rows in zip(_tables_in(engines), self.rows, strict=False):  # an empty disk has no `rows`
            if rows:
                table.apply(dict(rows))
        return engines

    @cache  # noqa: B019  (disks live as long as the process)
    def after(self, database, write, *args):
        """Return the disk after one transaction, in which `write(txn, *args)` is called."""
        engines = self._open()
        with engines[database].write() as txn:
            write(txn, *args)
        return _disk_in(engines)

    @cache  # noqa: B019
    def started(self, alone, damaged):
        """Return the disk after a start, and what the core begins with. `damaged` is the index of an entry that cannot
        be read, or 0. All starts get the same number, since otherwise no restart would lead to a known state."""
        engines = self._open()
        if damaged:
            engines["log"].disk.corrupt("entries", storage.index_key(damaged))
        initial = recovery.recover(engines["log"], engines["state"], 0, alone=alone)
        with engines["log"].write() as txn:
            txn.put("meta", b"boot", dumps(0))
            txn.delete_range("journal", storage.index_key(1), None)
        with engines["log"].read() as txn:
            list(txn.scan("entries"))  # raises if the damaged entry is still there
        return _disk_in(engines), replace(initial, boot=2)

    @cache  # noqa: B019
    def batch(self, first):
        """Return the position before the stored entries from `first` on, and those entries."""
        with self._open()["log"].read() as txn:
            return storage.read_entry_batch(txn, first, 1 << 10, 1 << 20)


_disk_with = cache(Disk)
_shared = cache(lambda rows: rows)


def _tables_in(engines):
    return [table for engine in engines.values() for table in engine.disk.tables.values()]


def _disk_in(engines):
    return _disk_with(tuple(_shared(tuple(sorted(table.records.items()))) for table in _tables_in(engines)))


def new_disk(me, incarnation, fill, *args):
    """Return the disk of a new peer, whose log/ is written by `fill(txn, *args)`."""
    disk = _disk_with(()).after("state", storage.init_empty_state).after("log", fill, *args)
    return disk.after("log", write_stamp, Stamp("log", bytes(16), 1, me, incarnation))
