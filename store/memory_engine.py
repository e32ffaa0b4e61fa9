"""An engine in memory, for simulations and tests. It passes the same tests as the LMDB engine.

Committed data lives on a `MemoryDisk`, which outlives the engine. A crash is `fence()`, and a restart is a new engine
on the same disk. Records have checksums as on a real disk, so a test can damage one. A simulated disk can also
prepare a transaction first and commit it later (`prepare`, `commit`).

A transaction is a layer over the committed tables. The layer of a writer has its pending writes. The layer of a
reader has the old values of what later commits have changed. So a commit costs only what it changes, however many
readers there are.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from shardkv.store.engine import (
    MAX_KEY_BYTES,
    CommitFailed,
    EngineFenced,
    EngineInfo,
    NumberedReadTxn,
    StoreError,
    WriteTxn,
    bad_key_error,
)
from shardkv.store.overlay import KeyAndPayload, Layer
from shardkv.store.records import add_checksum_header, verify_and_unwrap_record, verify_and_unwrap_records

MAP_SIZE_BYTES = 1 << 40
PAGE_SIZE_BYTES = 4096

_MAX_SCAN_CHUNK_RECORDS = 256
"""The most records that a scan reads at once."""
_MAX_KEYS_UPDATED_SINGLY = 16
"""Up to this many keys are inserted or removed one by one. For more, the whole list is rebuilt."""


@dataclass(frozen=True, slots=True)
class EndReason:
    """Why an engine or a transaction can no longer be used."""

    kind: type[StoreError]
    text: str

    def error(self) -> StoreError:
        """Make the exception to raise."""
        return self.kind(self.text)


TRANSACTION_ENDED = EndReason(StoreError, "the transaction has ended")


class MemoryTable:
    """The committed records of a table."""

    def __init__(self) -> None:
        self.records: dict[bytes, bytes] = {}
        # The keys of `records`, sorted.
        self.keys: list[bytes] = []
        self.size_bytes = 0

    def copy(self) -> MemoryTable:
        """Return an independent copy."""
        twin = MemoryTable()
        twin.records = dict(self.records)
        twin.keys = list(self.keys)
        twin.size_bytes = self.size_bytes
        return twin

    def apply(self, writes: dict[bytes, bytes | None]) -> None:
        """Apply the writes of a transaction. None deletes a key."""
        added: list[bytes] = []
        removed: list[bytes] = []
        records = self.records
        for key, record in writes.items():
            before = records.get(key)
            if before is not None:
                self.size_bytes -= len(key) + len(before)
            if record is not None:
                self.size_bytes += len(key) + len(record)
                records[key] = record
                if before is None:
                    added.append(key)
            elif before is not None:
                del records[key]
                removed.append(key)
        self._remove_keys(removed)
        self._insert_keys(added)

    def _remove_keys(self, removed: list[bytes]) -> None:
        if len(removed) <= _MAX_KEYS_UPDATED_SINGLY:
            for key in removed:
                del self.keys[bisect_left(self.keys, key)]
        else:
            self.keys = [key for key in self.keys if key in self.records]

    def _insert_keys(self, added: list[bytes]) -> None:
        if len(added) <= _MAX_KEYS_UPDATED_SINGLY:
            for key in added:
                insort(self.keys, key)
        else:
            self.keys.extend(sorted(added))
            self.keys.sort()


class MemoryDisk:
    """The committed tables: what a crash leaves. A commit that needs more than `capacity_bytes` fails, as on a full
    disk."""

    def __init__(self, tables: Sequence[str], capacity_bytes: int = MAP_SIZE_BYTES) -> None:
        self.tables = {name: MemoryTable() for name in tables}
        self.capacity_bytes = capacity_bytes
        self.last_txnid = 0
        self.was_corrupted = False
        """Whether `corrupt` was ever called on this disk, or on the one that it is a copy of."""
        # Open read transactions. Each commit gives them the old values of what it changes.
        self.readers: list[MemoryReadTxn] = []

    @property
    def used_bytes(self) -> int:
        """The size of all keys and records."""
        return sum(table.size_bytes for table in self.tables.values())

    def corrupt(self, table: str, key: bytes) -> None:
        """Flip a bit of a stored record. Raises `KeyError` if there is none."""
        record = self.tables[table].records[key]
        self.tables[table].records[key] = record[:-1] + bytes([record[-1] ^ 1])
        self.was_corrupted = True

    def copy(self) -> MemoryDisk:
        """Return a copy of the disk, as a crash at this moment would leave it."""
        twin = MemoryDisk((), self.capacity_bytes)
        twin.tables = {name: table.copy() for name, table in self.tables.items()}
        twin.last_txnid, twin.was_corrupted = self.last_txnid, self.was_corrupted
        return twin


class MemoryReadTxn:
    """A view of the tables as they were when it began."""

    def __init__(self, tables: dict[str, MemoryTable], txnid: int) -> None:
        self.txnid = txnid
        self._tables = tables
        self._layers: dict[str, Layer] = {}
        self._end_reason: EndReason | None = None

    def end(self, why: EndReason) -> None:
        """Make every later call raise `why`."""
        self._end_reason = why
        self._tables = {}
        self._layers = {}

    def _table(self, name: str) -> MemoryTable:
        try:
            return self._tables[name]
        except KeyError:
            if self._end_reason is not None:
                raise self._end_reason.error() from None
            raise StoreError(f"no table {name!r}; there are {', '.join(sorted(self._tables))}") from None

    def keep_old_record(self, name: str, key: bytes, record: bytes | None) -> None:
        """Keep the old record of a key that a commit is about to change; None if the key does not exist yet."""
        layer = self._layers.get(name)
        if layer is None:
            layer = self._layers[name] = Layer()
        if key not in layer.writes:
            layer.put(key, record)

    def _record(self, name: str, key: bytes) -> bytes | None:
        table = self._table(name)
        layer = self._layers.get(name)
        if layer is not None and key in layer.writes:
            return layer.writes[key]
        return table.records.get(key)

    def _scan_records(
        self, name: str, start: bytes, stop: bytes | None, *, reverse: bool
    ) -> Iterator[tuple[bytes, bytes]]:
        """Read a range in growing chunks, so that commits may come in between."""
        size = 1
        while stop is None or start < stop:
            table = self._table(name)
            low = bisect_left(table.keys, start)
            high = len(table.keys) if stop is None else bisect_left(table.keys, stop)
            part = slice(max(low, high - size), high) if reverse else slice(low, min(low + size, high))
            keys = table.keys[part]
            whole = len(keys) == high - low
            if whole:
                begin, end = start, stop
            elif reverse:
                begin, end = keys[0], stop
            else:
                begin, end = start, keys[-1] + b"\0"
            chunk = self._chunk(name, table, keys, begin, end)
            yield from reversed(chunk) if reverse else chunk
            if whole:
                return
            if reverse:
                stop = begin
            else:
                assert end is not None, "a part of a range has an end"
                start = end
            size = min(2 * size, _MAX_SCAN_CHUNK_RECORDS)

    def _chunk(
        self, name: str, table: MemoryTable, keys: list[bytes], start: bytes, stop: bytes | None
    ) -> list[tuple[bytes, bytes]]:
        layer = self._layers.get(name)
        if layer is None or not layer.touches(start, stop):
            return [(key, table.records[key]) for key in keys]
        merged: dict[bytes, bytes | None] = {key: table.records[key] for key in keys}
        merged.update((key, layer.writes[key]) for key in layer.keys(start, stop))
        found: list[KeyAndPayload] = sorted(merged.items())
        return [(key, record) for key, record in found if record is not None]

    def get(self, table: str, key: bytes) -> bytes | None:
        """See `ReadTxn.get`."""
        record = self._record(table, key)
        return None if record is None else verify_and_unwrap_record(table, key, record)

    def scan(
        self, table: str, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """See `ReadTxn.scan`."""
        return verify_and_unwrap_records(table, self._scan_records(table, start, stop, reverse=reverse), None)

    def last(self, table: str, start: bytes = b"", stop: bytes | None = None) -> tuple[bytes, bytes] | None:
        """See `ReadTxn.last`."""
        return next(self.scan(table, start, stop, reverse=True), None)


class MemoryWriteTxn(MemoryReadTxn):
    """A write transaction, whose layers have the pending writes, with checksums."""

    def __init__(self, tables: dict[str, MemoryTable], based_on: int) -> None:
        super().__init__(tables, based_on)
        self.based_on = based_on

    @property
    def writes(self) -> dict[str, dict[bytes, bytes | None]]:
        """The pending writes: records by table and key. None deletes a key."""
        return {name: layer.writes for name, layer in self._layers.items()}

    def _put(self, name: str, key: bytes, record: bytes | None) -> None:
        layer = self._layers.get(name)
        if layer is None:
            layer = self._layers[name] = Layer()
        layer.put(key, record)

    def put(self, table: str, key: bytes, payload: bytes, *, append: bool = False) -> None:
        """See `WriteTxn.put`."""
        self._table(table)
        if not 0 < len(key) <= MAX_KEY_BYTES:
            raise bad_key_error(table, key)
        if append:
            last = next(self._scan_records(table, b"", None, reverse=True), None)
            if last is not None and key <= last[0]:
                raise StoreError(f"append to {table!r}: key {key.hex()} is not above the last, {last[0].hex()}")
        self._put(table, key, add_checksum_header(table, key, payload))

    def _put_rows(self, table: str, rows: Sequence[tuple[bytes, bytes]], *, append: bool = False) -> None:
        """See `WriteTxn._put_rows`."""
        self._table(table)
        for key, payload in rows:
            self.put(table, key, payload, append=append)

    def delete(self, table: str, key: bytes) -> bool:
        """See `WriteTxn.delete`."""
        if self._record(table, key) is None:
            return False
        self._put(table, key, None)
        return True

    def delete_range(self, table: str, start: bytes, stop: bytes | None, *, limit: int | None = None) -> int:
        """See `WriteTxn.delete_range`."""
        doomed: list[bytes] = []
        self._table(table)
        if limit is None or limit > 0:
            for key, _ in self._scan_records(table, start, stop, reverse=False):
                doomed.append(key)
                if len(doomed) == limit:
                    break
        for key in doomed:
            self._put(table, key, None)
        return len(doomed)


class MemoryEngine:
    """See the protocol `Engine`. Everything happens on one thread.

    If `tables` is given, the disk must have them. All tables of the disk are open in any case.
    """

    def __init__(self, disk: MemoryDisk, tables: Sequence[str] | None = None) -> None:
        missing = [name for name in tables or () if name not in disk.tables]
        if missing:
            raise StoreError(f"the disk has no table {missing[0]!r}; there are {', '.join(sorted(disk.tables))}")
        self.disk = disk
        self.tables = tuple(disk.tables)
        self._end_reason: EndReason | None = None
        self._readers: list[MemoryReadTxn] = []
        self._writing = False

    def _check(self) -> None:
        if self._end_reason is not None:
            raise self._end_reason.error()

    @contextmanager
    def read(self) -> Iterator[NumberedReadTxn]:
        """See `Engine.read`."""
        self._check()
        txn = MemoryReadTxn(dict(self.disk.tables), self.disk.last_txnid)
        self._readers.append(txn)
        self.disk.readers.append(txn)
        try:
            yield txn
        finally:
            if txn in self._readers:  # not there if the engine was fenced meanwhile
                self._readers.remove(txn)
                self.disk.readers.remove(txn)
                txn.end(TRANSACTION_ENDED)

    @contextmanager
    def write(self) -> Iterator[WriteTxn]:
        """See `Engine.write`. Here a failed commit has no effect, and does not fence the engine."""
        self._check()
        if self._writing:
            raise StoreError("a write transaction is open already; there is one at a time")
        self._writing = True
        try:
            txn = self.prepare()
            try:
                yield txn
                self.commit(txn)
            finally:
                txn.end(TRANSACTION_ENDED)
        finally:
            self._writing = False

    def prepare(self) -> MemoryWriteTxn:
        """Begin a transaction that takes effect only with `commit`. To cancel it, drop it. One at a time."""
        self._check()
        return MemoryWriteTxn(dict(self.disk.tables), self.disk.last_txnid)

    def commit(self, txn: MemoryWriteTxn) -> None:
        """Commit a prepared transaction. Raises `EngineFenced`, or `CommitFailed` if there is not enough space. Then
        it has no effect."""
        self._check()
        disk = self.disk
        assert txn.based_on == disk.last_txnid, f"commit {disk.last_txnid} came after this one began at {txn.based_on}"
        growth = self._growth(txn) if disk.capacity_bytes < MAP_SIZE_BYTES else 0
        if growth > 0 and disk.used_bytes + growth > disk.capacity_bytes:
            raise CommitFailed(
                f"there is no space for {growth} more bytes: {disk.used_bytes} of {disk.capacity_bytes} are used"
            )
        for name, writes in txn.writes.items():
            table = disk.tables[name]
            for reader in disk.readers:
                for key in writes:
                    reader.keep_old_record(name, key, table.records.get(key))
            table.apply(writes)
        disk.last_txnid += 1
        txn.end(TRANSACTION_ENDED)

    def _growth(self, txn: MemoryWriteTxn) -> int:
        """Return by how many bytes the disk's contents would grow if `txn` were committed."""
        growth = 0
        for name, writes in txn.writes.items():
            records = self.disk.tables[name].records
            for key, record in writes.items():
                before = records.get(key)
                growth += 0 if record is None else len(key) + len(record)
                growth -= 0 if before is None else len(key) + len(before)
        return growth

    def info(self) -> EngineInfo:
        """See `Engine.info`. The sizes are those of keys and records."""
        self._check()
        disk = self.disk
        return EngineInfo(disk.capacity_bytes, disk.used_bytes, disk.last_txnid, 0, len(disk.readers), PAGE_SIZE_BYTES)

    def last_txnid(self) -> int:
        """Return the number of the last commit."""
        return self.disk.last_txnid

    def size_bytes(self, tables: Sequence[str]) -> int:
        """See `Engine.size_bytes`."""
        self._check()
        return sum(self.disk.tables[table].size_bytes for table in tables)

    def fence(self) -> None:
        """See `Engine.fence`. Open read transactions end. An open write transaction fails only at its commit."""
        self._end(EndReason(EngineFenced, "the engine is fenced: its peer is dead"))

    def close(self) -> None:
        """See `Engine.close`."""
        self._end(EndReason(EngineFenced, "the engine is closed"))

    def _end(self, why: EndReason) -> None:
        if self._end_reason is None:
            self._end_reason = why
        for txn in self._readers:
            self.disk.readers.remove(txn)
            txn.end(self._end_reason)
        self._readers = []
