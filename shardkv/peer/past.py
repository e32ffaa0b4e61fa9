"""The recording of a peer's recent past, so that `shardkv inspect` can show states from before the last compaction.

The piece of a flush (`shardkv.peer.past_format`) is written on the writer thread of state/, before the flush commits.
So a killed peer leaves no gap. It is not synced, and no client waits for it.

**The rule**: the peer never reads its past, and no failure to write it stops a flush. A failure only limits how far
back the past reaches.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import filterfalse

from shardkv.machine.group_machine import GroupMachine
from shardkv.peer.initial_copy import InitialCopyDetector
from shardkv.peer.past_format import FrameKind, compute_checkpoint, encode_frame
from shardkv.raftlog.codec import pack_entry
from shardkv.raftlog.rsm import Rsm
from shardkv.raftlog.types import Entry
from shardkv.store.engine import ReadTxn, StoreError
from shardkv.store.overlay import Layers
from shardkv.store.segments import SegmentFiles, SegmentWriter
from shardkv.store.space import DISK_ALARM_THRESHOLD_BYTES

MIN_FREE_DISK_BYTES = 4 * DISK_ALARM_THRESHOLD_BYTES
"""The free disk space that the past must leave, shrinking if necessary. It is more than any space alarm needs."""
SKIP_INITIAL_COPY_BUDGET_DIVISOR = 128
"""The divisor of the budget that gives the size above which an initial copy counts as large, and is not recorded."""
TARGET_FRAME_BYTES, MAX_FRAME_ITEMS = 256 << 10, 2048
"""The size and the number of items at which a frame ends, whichever comes first. Old values are never all in memory: a
few deletes can remove gigabytes."""


class UndoLogWriter:
    """The writer of one peer's undo log, past/. It covers the state machine's `tables`, and keeps at most `budget`
    bytes."""

    def __init__(self, files: SegmentFiles, tables: Sequence[str], budget: int) -> None:
        self.budget = budget
        self.problem = ""
        """Why the last flush was not recorded; "" if it was."""
        self._files, self._tables = files, tables
        self._segments: SegmentWriter | None = None
        self._initial_copy: InitialCopyDetector | None = None
        self._lock = threading.Lock()

    def attach(self, rsm: Rsm) -> None:
        """Record the flushes of `rsm`, unless the budget is 0. Call this before it applies an entry."""
        self.trim()
        if isinstance(rsm.machine, GroupMachine) and not self.size_bytes:
            self._initial_copy = InitialCopyDetector(self.budget // SKIP_INITIAL_COPY_BUDGET_DIVISOR)
        if self.budget:
            rsm.record_flush, rsm.make_room = self._record_flush, self.trim

    @property
    def size_bytes(self) -> int:
        """The current size of the past's files, in bytes."""
        segments = self._segments
        return 0 if segments is None else segments.size_bytes

    def _files_and_budget(self, needed_bytes: int = 0) -> tuple[SegmentWriter, int]:
        """Return the files, and how large they may be now."""
        segments = self._segments = self._segments or SegmentWriter(self._files)
        return segments, min(
            self.budget, segments.size_bytes + self._files.free_bytes() - MIN_FREE_DISK_BYTES - needed_bytes
        )

    def trim(self, needed_bytes: int = 0) -> None:
        """Delete what exceeds the budget, or what the disk cannot spare once `needed_bytes` more are used. It does not
        wait for a flush, which trims too."""
        if self._lock.acquire(blocking=False):
            try:
                segments, room = self._files_and_budget(needed_bytes)
                segments.trim(room)
            except OSError as error:
                self._segments, self.problem = None, str(error)
            finally:
                self._lock.release()

    def _record_flush(self, txn: ReadTxn, entries: Sequence[Entry], changes: Layers, write: Callable[[], None]) -> None:
        """See `Rsm.record_flush`."""
        with self._lock:
            self.problem = self._skip_reason(txn, entries, changes)
            self.problem = self.problem or self._append(self._frames_before_flush(txn, entries, changes), begins=True)
            write()
            self.problem = self.problem or self._append(self._frames_after_flush(txn), begins=False)

    def _skip_reason(self, txn: ReadTxn, entries: Sequence[Entry], changes: Layers) -> str:
        """Return why this flush must not be recorded, or "" if it should be."""
        try:
            copying = self._initial_copy and self._initial_copy.continues_after(txn, entries, changes)
        except StoreError as error:
            return str(error)
        return "the group is receiving its first shards" if copying else ""

    def _append(self, frames: Iterator[bytes], *, begins: bool) -> str:
        """Write frames of a piece; `begins` says that they are its first. Return why that has failed, or ""."""
        try:
            segments, room = self._files_and_budget()
            if begins:
                segments.rotate(room)
            if all(segments.append(data, room) for data in _join_frames(frames)):
                return ""
        except (OSError, StoreError) as error:
            self._segments = None
            with suppress(OSError):  # nothing before a gap can be used, and a quota may need the space
                for number in self._files.sizes():
                    self._files.delete(number)
            return str(error)
        return "the disk is short of space" if room < self.budget else "one flush was larger than past_bytes"

    def _frames_before_flush(self, txn: ReadTxn, entries: Sequence[Entry], changes: Layers) -> Iterator[bytes]:
        yield encode_frame(FrameKind.BEGIN, compute_checkpoint(txn, self._tables))
        packed, size = [], 0
        for entry in entries:
            packed.append(pack_entry(entry))
            size += len(entry.data)
            if size >= TARGET_FRAME_BYTES or len(packed) >= MAX_FRAME_ITEMS or entry is entries[-1]:
                yield encode_frame(FrameKind.ENTRIES, packed)
                packed, size = [], 0
        yield from _old_row_frames_from_disk(txn, "meta", [b"applied", b"time"])
        for table, layer in changes.items():
            unknown = sorted(filterfalse(layer.old.__contains__, layer.writes))
            yield from _old_row_frames_from_disk(txn, table, unknown)
            keys = list(filter(layer.old.__contains__, layer.writes) if unknown else layer.writes)
            yield from _cached_row_frames(table, keys, list(map(layer.old.__getitem__, keys)))

    def _frames_after_flush(self, txn: ReadTxn) -> Iterator[bytes]:
        yield encode_frame(FrameKind.END, compute_checkpoint(txn, self._tables))


def _cached_row_frames(table: str, keys: list[bytes], payloads: list[bytes | None]) -> Iterator[bytes]:
    """Yield the frames of rows whose old payloads are in memory. That is the usual case, so it runs no Python code for
    each row."""
    size = sum(map(len, filter(None, payloads)))
    step = min(MAX_FRAME_ITEMS, 1 + len(keys) * TARGET_FRAME_BYTES // (size + 1))
    for first in range(0, len(keys), step):
        yield encode_frame(FrameKind.ROWS, [table, keys[first : first + step], payloads[first : first + step]])


def _old_row_frames_from_disk(txn: ReadTxn, table: str, keys: list[bytes]) -> Iterator[bytes]:
    """Yield ROWS frames with the payloads that these sorted `keys` of `table` have in `txn`, before the flush."""
    done = 0
    while done < len(keys):
        payloads = _read_old_rows_for_frame(txn, table, keys[done : done + MAX_FRAME_ITEMS])
        yield encode_frame(FrameKind.ROWS, [table, keys[done : done + len(payloads)], payloads])
        done += len(payloads)


def _read_old_rows_for_frame(txn: ReadTxn, table: str, keys: list[bytes]) -> list[bytes | None]:
    """Read the payloads of as many of these sorted keys as fit into a frame. A shard that arrives is a long run of new
    keys: one seek shows that none of them is stored."""
    payloads: list[bytes | None] = []
    size = 0
    while len(payloads) < len(keys) and size < TARGET_FRAME_BYTES:
        key = keys[len(payloads)]
        payload = txn.get(table, key)
        if payload is None:
            following = next(txn.scan(table, key, keys[-1] + b"\0"), None)
            absent_until = len(keys) if following is None else bisect_left(keys, following[0])
            payloads += [None] * max(1, absent_until - len(payloads))
        else:
            payloads.append(payload)
            size += len(payload)
    return payloads


def _join_frames(frames: Iterator[bytes]) -> Iterator[bytes]:
    """Join small frames, so that they share one system call."""
    some, size = [], 0
    for one in frames:
        some.append(one)
        if (size := size + len(one)) >= TARGET_FRAME_BYTES:
            yield b"".join(some)
            some, size = [], 0
    if some:
        yield b"".join(some)
