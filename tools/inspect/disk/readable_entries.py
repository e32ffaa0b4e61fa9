"""Reads log entries past damaged records: it yields every readable entry, and a `Gap` for each unreadable range."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from hashlib import blake2b
from typing import NamedTuple

from shardkv.raftlog.codec import checked_array, loads, unpack_membership
from shardkv.raftlog.storage import read_entries, read_hard_state, read_log_base
from shardkv.raftlog.types import Entry, EntryKind, LogId, Membership
from shardkv.store.engine import CorruptRecord, Engine, ReadTxn, StoreError
from shardkv.tools.inspect.messages.json_lines import MAX_UNREADABLE_ENTRIES_IN_ROW

READ_BATCH_ENTRIES = 256
"""Entries per read transaction. A person may read the output slowly, and that must not pin pages of a running
peer."""
READ_BATCH_BYTES = 4 << 20


class Gap(NamedTuple):
    """A range of entries, `first` to `last`, that cannot be read. `damage` is false if a running peer has just
    compacted them."""

    first: int
    last: int
    why: str
    damage: bool = True

    @property
    def text(self) -> str:
        """A message that names the entries, and says why they cannot be read."""
        which = f"entry {self.first}" if self.first == self.last else f"entries {self.first}..{self.last}"
        return f"{which} cannot be read: {self.why}"


def index_range(txn: ReadTxn) -> tuple[int, int]:
    """Return the first and the last index that a log has, readable or not; (1, 0) if it is empty.

    Entries at or below the base may be among them.
    """
    first = _index_of_record_or_fallback(
        lambda: next(txn.scan("entries"), None), lambda: read_log_base(txn)[0].index + 1
    )
    last = _index_of_record_or_fallback(lambda: txn.last("entries"), lambda: read_hard_state(txn).highest.index)
    return (1, 0) if first is None or last is None else (first, last)


def _index_of_record_or_fallback(
    record: Callable[[], tuple[bytes, bytes] | None], otherwise: Callable[[], int]
) -> int | None:
    try:
        found = record()
    except StoreError as error:
        # The damage may be in the key. No log reaches the index 2^40.
        if isinstance(error, CorruptRecord) and len(error.key) == 8 and error.key.startswith(bytes(3)):
            return int.from_bytes(error.key, "big")
        return otherwise()
    return None if found is None else int.from_bytes(found[0], "big")


def readable_bounds(txn: ReadTxn) -> tuple[LogId, LogId] | None:
    """Return the positions of the first and the last entry that can be read; None if there is none."""
    first, last = index_range(txn)
    low = _first_readable(txn, range(first, last + 1))
    high = _first_readable(txn, range(last, first - 1, -1))
    return None if low is None or high is None else (low, high)


def _first_readable(txn: ReadTxn, among: range) -> LogId | None:
    # A damaged key can make the range huge. After `MAX_UNREADABLE_ENTRIES_IN_ROW` failures, the rest counts as
    # unreadable.
    for index in among[:MAX_UNREADABLE_ENTRIES_IN_ROW]:
        with suppress(StoreError):
            for entry in read_entries(txn, index, index):
                return entry.id
    return None


def readable_entries(engine: Engine, first: int, last: int) -> Iterator[Entry | Gap]:
    """Yield each index of first..last once and in order, as an entry or in a gap.

    They are read in batches, each as of another moment. So they end earlier if a running peer removes its last entries
    meanwhile.
    """
    while first <= last:
        with engine.read() as txn:
            batch = read_batch(txn, first, last)
        if not batch:
            return
        yield from batch
        first = (batch[-1].last if isinstance(batch[-1], Gap) else batch[-1].id.index) + 1


def decode_membership_entry(entry: Entry) -> Membership:
    """Decode a membership entry. Raises `CodecError`."""
    return unpack_membership(loads(entry.data))


def decode_noop_leader(entry: Entry) -> list[int]:
    """Return [peer, start number] of the leader that appended the no-op `entry`. Raises `CodecError`."""
    return checked_array(loads(entry.data), 2)


def members_before(engine: Engine, index: int) -> Membership | None:
    """Return the membership before an entry, or None if there is none, or it cannot be read.

    Raises `StoreError`, `CodecError`.
    """
    with engine.read() as txn:
        (base, members), first = read_log_base(txn), index_range(txn)[0]
    for found in entries_backwards(engine, base.index + 1 if index > base.index else first, index - 1):
        if isinstance(found, Gap):
            return None
        if found.kind is EntryKind.MEMBERSHIP:
            return decode_membership_entry(found)
    return members if index > base.index > 0 else None


def read_batch(txn: ReadTxn, expected: int, last: int) -> list[Entry | Gap]:
    """Read one batch for `readable_entries`: the entries and gaps from index `expected` up to at most `last`."""
    batch: list[Entry | Gap] = []
    size = 0
    try:
        for entry in read_entries(txn, expected):
            index = entry.id.index
            # Only damage puts records out of order. The handler below turns it into a gap.
            if index < expected:
                raise StoreError(f"entry {index} stands in its place")
            if index > expected:
                # A running peer may have compacted them since the last batch. Then its log now begins here.
                compacted = read_log_base(txn)[0].index >= index - 1 and index_range(txn)[0] == index
                why = "compacted just now" if compacted else "missing from the log"
                batch.append(Gap(expected, min(index - 1, last), why, not compacted))
            # After a gap, the next entry may be beyond the range.
            if index <= last:
                batch.append(entry)
            expected = index + 1
            size += entry.size_bytes
            if index >= last or len(batch) >= READ_BATCH_ENTRIES or size >= READ_BATCH_BYTES:
                break
    except StoreError as error:
        # A scan ends at damage, but single entries after it can still be looked up.
        following = _first_readable(txn, range(expected, last + 1))
        if following is not None and following.index == expected:  # the damage is in a record beside it
            return [*batch, *read_entries(txn, expected, expected)]
        # The full text of a `CorruptRecord` names the record, which the gap does already.
        why = error.why if isinstance(error, CorruptRecord) else str(error)
        batch.append(Gap(expected, last if following is None else following.index - 1, why))
    return batch


def entries_backwards(engine: Engine, first: int, last: int) -> Iterator[Entry | Gap]:
    """Yield the `readable_entries` from `last` down to `first`."""
    for end in range(last, first - 1, -READ_BATCH_ENTRIES):
        yield from reversed(list(readable_entries(engine, max(first, end - READ_BATCH_ENTRIES + 1), end)))


def entry_digest(entry: Entry) -> bytes:
    """Return an 8-byte hash of `entry`, for comparing entries between peers."""
    head = b"%d %d %d %d %d " % (entry.id.term, entry.id.index, entry.kind, entry.level, entry.time_ms)
    return blake2b(head + entry.data, digest_size=8).digest()


class DamageSkippingTxn:
    """A wrapper of a read transaction whose forward scans skip damaged records. `skipped` collects their errors."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self.skipped: list[CorruptRecord] = []

    def get(self, table: str, key: bytes) -> bytes | None:
        """See `ReadTxn.get`."""
        return self._txn.get(table, key)

    def last(self, table: str, start: bytes = b"", stop: bytes | None = None) -> tuple[bytes, bytes] | None:
        """See `ReadTxn.last`."""
        return self._txn.last(table, start, stop)

    def scan(
        self, table: str, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """See `ReadTxn.scan`."""
        while True:
            try:
                yield from self._txn.scan(table, start, stop, reverse=reverse)
                return
            except CorruptRecord as error:
                if reverse or error.key < start:  # its key is damaged, so there is no place after it
                    raise
                self.skipped.append(error)
                start = error.key + b"\0"
