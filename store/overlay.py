"""A table view with pending writes, which are flushed to the database later.

An `Overlay` looks like a write transaction. It has up to three layers, and a read uses the newest one that has the
key:

    active     new writes
    flushing   frozen writes, while the writer commits them
    database   one read transaction

After the commit, the overlay first begins a new read transaction and then drops the flushing layer. So a reader never
misses a write. In a layer, None means that the key was deleted.

A crash loses the layers and nothing else: the database has what the last flush has committed.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import islice
from typing import Protocol

from shardkv.store.engine import MAX_KEY_BYTES, ReadTxn, StoreError, WriteTxn, bad_key_error

KeyAndPayload = tuple[bytes, bytes | None]


# --- layers ----------------------------------------------------------------------------------------------------------


ENTRY_OVERHEAD_BYTES = 64
"""Added to the size of each pending write."""

_MAX_KEYS_INSERTED_SINGLY = 16
"""Up to this many new keys are inserted one by one. More are sorted together."""


class Layer:
    """The pending writes of one table. Writes are fast, and so are scans between writes, also in a large layer."""

    __slots__ = ("_fresh", "_sorted", "old", "writes")

    def __init__(self) -> None:
        self.writes: dict[bytes, bytes | None] = {}
        self.old: dict[bytes, bytes | None] = {}
        """The payloads that some keys have below this layer, for the undo log. See `Overlay.remembers_old`."""
        # Invariant: _sorted and _fresh together hold each key of `writes` once.
        self._sorted: list[bytes] = []
        self._fresh: list[bytes] = []

    def put(self, key: bytes, value: bytes | None) -> int:
        """Add a write; None deletes the key. Returns by how many bytes the layer has grown."""
        writes = self.writes
        size = 0 if value is None else len(value)
        if key in writes:
            old = writes[key]
            writes[key] = value
            return size if old is None else size - len(old)
        self._fresh.append(key)
        writes[key] = value
        return size + len(key) + ENTRY_OVERHEAD_BYTES

    def put_all(self, items: Sequence[KeyAndPayload]) -> int:
        """Add all `items` as `put` does, and return by how many bytes the layer has grown. No key may occur twice."""
        new = dict(items)
        if not self.writes.keys().isdisjoint(new):
            return sum(self.put(key, value) for key, value in items)
        self.writes.update(new)
        self._fresh += new
        return sum(map(len, new)) + sum(map(len, filter(None, new.values()))) + len(new) * ENTRY_OVERHEAD_BYTES

    def _sorted_keys(self) -> list[bytes]:
        ordered, fresh = self._sorted, self._fresh
        if fresh:
            if len(fresh) <= _MAX_KEYS_INSERTED_SINGLY:
                for key in fresh:
                    insort(ordered, key)
            else:
                fresh.sort()
                ordered.extend(fresh)
                ordered.sort()  # fast, because both parts are sorted
            fresh.clear()
        return ordered

    def keys(self, start: bytes, stop: bytes | None) -> list[bytes]:
        """Return the keys in start <= key < stop, in order."""
        ordered = self._sorted_keys()
        low = bisect_left(ordered, start)
        high = len(ordered) if stop is None else bisect_left(ordered, stop)
        return ordered[low:high]

    def items(self, start: bytes, stop: bytes | None, *, reverse: bool) -> Iterator[KeyAndPayload]:
        """Yield all (key, value or None) with start <= key < stop, in order or in reverse.

        Do not write to the layer while iterating."""
        ordered, writes = self._sorted_keys(), self.writes
        low = bisect_left(ordered, start)
        high = len(ordered) if stop is None else bisect_left(ordered, stop)
        for place in range(high - 1, low - 1, -1) if reverse else range(low, high):
            key = ordered[place]
            yield key, writes[key]

    def touches(self, start: bytes, stop: bytes | None) -> bool:
        """Return whether the layer has a write in start <= key < stop."""
        if not self.writes:
            return False
        ordered = self._sorted_keys()
        low = bisect_left(ordered, start)
        return low < len(ordered) and (stop is None or ordered[low] < stop)


Layers = dict[str, Layer]


def merge_layers(
    upper: Iterator[KeyAndPayload], lower: Iterator[KeyAndPayload], *, reverse: bool
) -> Iterator[KeyAndPayload]:
    """Merge two streams, both in order or in reverse order. If both have a key, the upper one's value is used."""
    above, below = next(upper, None), next(lower, None)
    while above is not None and below is not None:
        if above[0] == below[0]:
            yield above
            above, below = next(upper, None), next(lower, None)
        elif (above[0] < below[0]) is not reverse:
            yield above
            above = next(upper, None)
        else:
            yield below
            below = next(lower, None)
    if above is not None:
        yield above
        yield from upper
    if below is not None:
        yield below
        yield from lower


def _not_deleted(items: Iterator[KeyAndPayload]) -> Iterator[tuple[bytes, bytes]]:
    for key, payload in items:
        if payload is not None:
            yield key, payload


# --- the overlay -----------------------------------------------------------------------------------------------------


class ReadableEngine(Protocol):
    """What an overlay needs of an `Engine`."""

    @property
    def tables(self) -> tuple[str, ...]: ...

    def read(self) -> AbstractContextManager[ReadTxn]: ...


MAX_CACHED_PAYLOADS = 8192
"""The maximum number of payloads of each table that are cached after they were read and checked. They cannot change
while the read transaction lasts."""

MAX_CACHED_PAYLOAD_BYTES = 1024
"""The size of the largest payload that is cached."""

MAX_OLD_VALUES_BYTES = 16 << 20
"""`Layer.old` stops growing at about this size, over all tables."""


class Overlay:
    """Pending writes above a database. All calls must come from the thread that made it. Call `close` at the end.

    It keeps a read transaction from one flush to the next. LMDB cannot reuse pages that were freed meanwhile, so
    flush it now and then, even if it is small.
    """

    def __init__(self, engine: ReadableEngine) -> None:
        self._engine = engine
        self._active: Layers = {table: Layer() for table in engine.tables}
        self._flushing: Layers | None = None
        self._active_bytes = 0
        self._flushing_bytes = 0
        self.remembers_old = False
        """Whether `get` fills `Layer.old`. A write reads its key first, so an undo log need not read it again."""
        self._old_room = MAX_OLD_VALUES_BYTES
        self._read_cache: dict[str, dict[bytes, bytes]] = {}
        self._context: AbstractContextManager[ReadTxn] | None = None
        self._base = self._renew_read_txn()

    def _renew_read_txn(self) -> ReadTxn:
        """Begin a new read transaction, then end the old one."""
        context = self._engine.read()
        base = context.__enter__()
        self._end_read_txn()
        self._context = context
        self._read_cache = {table: {} for table in self._active}
        return base

    @property
    def size_bytes(self) -> int:
        """The size of all pending writes."""
        return self._active_bytes + self._flushing_bytes

    @property
    def flushing(self) -> bool:
        """Whether a flush is in progress: `freeze` has been called, but `flushed` has not."""
        return self._flushing is not None

    def _no_table_error(self, table: str) -> StoreError:
        return StoreError(f"no table {table!r}; there are {', '.join(sorted(self._active))}")

    def _layers(self, table: str) -> list[Layer]:
        """Return the layers of a table, the newest first."""
        try:
            layers = [self._active[table]]
        except KeyError:
            raise self._no_table_error(table) from None
        if self._flushing is not None:
            layers.append(self._flushing[table])
        return layers

    # --- reading -------------------------------------------------------------------------------------------------

    def get(self, table: str, key: bytes) -> bytes | None:
        """See `ReadTxn.get`."""
        try:
            layer = self._active[table]
        except KeyError:
            raise self._no_table_error(table) from None
        # This is the layer's own value, so it must not get into `layer.old` below.
        if key in layer.writes:
            return layer.writes[key]
        seen = self._read_cache[table]
        # The cache holds what the database has, so a frozen write overrides it.
        if self._flushing is not None and key in self._flushing[table].writes:
            payload = self._flushing[table].writes[key]
        elif key in seen:
            payload = seen[key]
        else:
            payload = self._base.get(table, key)
            # The cache saves the next read its lookup and checksum. A missing key has no checksum, and is left out. The
            # two limits bound the memory.
            if payload is not None and len(payload) <= MAX_CACHED_PAYLOAD_BYTES and len(seen) < MAX_CACHED_PAYLOADS:
                seen[key] = payload  # it cannot change while this read transaction lasts
        # A write may follow this read. The undo log then finds here what it has replaced. When the room is used up, it
        # reads the other keys from the database again.
        if self.remembers_old and self._old_room > 0:
            layer.old[key] = payload
            self._old_room -= ENTRY_OVERHEAD_BYTES if payload is None else ENTRY_OVERHEAD_BYTES + len(payload)
        return payload

    def scan(
        self, table: str, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """See `ReadTxn.scan`."""
        layers = [layer for layer in self._layers(table) if layer.touches(start, stop)]
        base = self._base.scan(table, start, stop, reverse=reverse)
        if not layers:
            return base
        pending = layers[0].items(start, stop, reverse=reverse)
        if len(layers) == 2:
            pending = merge_layers(pending, layers[1].items(start, stop, reverse=reverse), reverse=reverse)
        return _not_deleted(merge_layers(pending, iter(base), reverse=reverse))

    def last(self, table: str, start: bytes = b"", stop: bytes | None = None) -> tuple[bytes, bytes] | None:
        """See `ReadTxn.last`."""
        return next(self.scan(table, start, stop, reverse=True), None)

    # --- writing -------------------------------------------------------------------------------------------------

    def put(self, table: str, key: bytes, payload: bytes, *, append: bool = False) -> None:
        """See `WriteTxn.put`. The write is pending until a flush."""
        if not 0 < len(key) <= MAX_KEY_BYTES:
            raise bad_key_error(table, key)
        if append:
            last = self.last(table)
            if last is not None and key <= last[0]:
                raise StoreError(f"append to {table!r}: key {key.hex()} is not above the last, {last[0].hex()}")
        try:
            self._active_bytes += self._active[table].put(key, payload)
        except KeyError:
            raise self._no_table_error(table) from None

    def _put_rows(self, table: str, rows: Sequence[tuple[bytes, bytes]], *, append: bool = False) -> None:
        """See `WriteTxn._put_rows`."""
        layer = self._layers(table)[0]
        if append or not all(0 < len(key) <= MAX_KEY_BYTES for key, _ in rows):
            for key, payload in rows:
                self.put(table, key, payload, append=append)
        else:
            self._active_bytes += layer.put_all(rows)

    def delete(self, table: str, key: bytes) -> bool:
        """See `WriteTxn.delete`."""
        if self.get(table, key) is None:
            return False
        self._active_bytes += self._active[table].put(key, None)
        return True

    def delete_range(self, table: str, start: bytes, stop: bytes | None, *, limit: int | None = None) -> int:
        """See `WriteTxn.delete_range`. Use a limit: each deleted key is a pending write."""
        doomed = [(key, None) for key, _ in islice(self.scan(table, start, stop), limit)]
        self._active_bytes += self._active[table].put_all(doomed)
        return len(doomed)

    def restore(self, table: str, rows: Sequence[KeyAndPayload]) -> None:
        """Set each key in `rows` to its payload, or delete it if the payload is None, without reading it first. No key
        may occur twice."""
        self._active_bytes += self._layers(table)[0].put_all(rows)

    # --- flushing ------------------------------------------------------------------------------------------------

    def freeze(self) -> Callable[[WriteTxn], None]:
        """Freeze the pending writes. Returns the job that writes them, which may run on another thread. Call
        `flushed()` when it is durable. New writes go into a new layer. Raises `StoreError` if a flush is already
        under way."""
        if self._flushing is not None:
            raise StoreError("a flush is under way")
        frozen = self._flushing = self._active
        self._flushing_bytes = self._active_bytes
        self._active = {table: Layer() for table in frozen}
        self._active_bytes = 0
        self._old_room = MAX_OLD_VALUES_BYTES

        def job(txn: WriteTxn) -> None:
            # Sorted here, because the other thread may be sorting the layer at the same time. In key order, LMDB leaves
            # one place free in each page. Writing every n-th row last would save pages only for ascending keys.
            for table, layer in frozen.items():
                writes = layer.writes
                rows: list[tuple[bytes, bytes]] = []
                for key in sorted(writes):
                    payload = writes[key]
                    if payload is None:
                        txn.delete(table, key)
                    else:
                        rows.append((key, payload))
                if rows:
                    txn._put_rows(table, rows)

        return job

    @property
    def frozen(self) -> Layers:
        """The writes of the flush under way."""
        return self._flushing or {}

    def flushed(self) -> None:
        """Read the newest commit and drop the frozen writes, which must be durable now."""
        if self._flushing is None:
            raise StoreError("no flush is under way")
        self._base = self._renew_read_txn()
        self._flushing = None
        self._flushing_bytes = 0

    def refresh(self) -> None:
        """Read the newest commit. After that LMDB can reuse the pages that other transactions have freed."""
        self._base = self._renew_read_txn()

    def _end_read_txn(self) -> None:
        if self._context is not None:
            self._context.__exit__(None, None, None)
            self._context = None

    def close(self) -> None:
        """End the read transaction. Pending writes are lost. May be called again."""
        self._end_read_txn()
