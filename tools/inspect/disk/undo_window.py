"""A peer's undo window: the part of its history in which the state before and after each entry can be computed.

The window ends where the log ends. It reaches back from the stored state as far as the flush records (*pieces*) in
past/ do (see `shardkv.peer.past_format`), or to the very beginning while the log still has its first entry. Pieces are
read only as far back as needed, and the `kinds` of their frames that the caller needs stay in memory.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from shardkv.peer.past_format import (
    PAST_DIR_NAME,
    Checkpoint,
    FlushUndoRecord,
    FrameKind,
    compute_checkpoint,
    find_corrupt_file_numbers,
    undo_records_leading_to,
)
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.storage import CorruptLog, read_applied, read_entries, read_last_applied_time, read_log_base
from shardkv.raftlog.types import ZERO_LOG_ID, Entry, LogId
from shardkv.store.engine import CorruptRecord, ReadTxn, WriteTxn
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.store.overlay import Overlay, ReadableEngine
from shardkv.store.segments import DiskFiles
from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.disk.peer_directory import NothingToRead, OpenPeer, PeerView
from shardkv.tools.inspect.disk.shard_count import shard_count
from shardkv.tools.inspect.disk.stored_state import Replayer, SingleTxnEngine, log_continues_state, require_shard_count
from shardkv.tools.inspect.text.formatting import format_position


@contextmanager
def open_undo_window(
    peer: OpenPeer, shards: int | None = None, kinds: Iterable[FrameKind] = FrameKind
) -> Iterator[UndoWindow]:
    """Open the window of a peer at this moment. Raises as `OpenPeer.view`, and `NothingToRead` for a kvsrv."""
    _ = peer.log
    shards = shard_count(peer, shards)
    with peer.view(shards) as view:
        yield UndoWindow(peer, view, shards, kinds)


def undo_log_damage(directory: Path) -> str:
    """Return a description of the damage in the past/ of the peer in `directory`, or "". Such damage is not a fault:
    past/ is never synced, so a power cut can cause it."""
    try:
        count = len(list(find_corrupt_file_numbers(DiskFiles(directory / PAST_DIR_NAME))))
    except OSError as error:
        return f"the recent past cannot be read: {error.strerror}"
    return f"the recent past has {pluralize(count, 'corrupt file')}, so older history may be gone" if count else ""


class UndoWindow:
    """The range of a peer's history in which the state at any index can be restored. It is usable while `view` is open.

    Whether an entry after the stored state is committed is for the caller to check.
    """

    def __init__(
        self, peer: OpenPeer, view: PeerView, shards: int | None, kinds: Iterable[FrameKind] = FrameKind
    ) -> None:
        assert view.log is not None
        self.view, self._peer, self._shards = view, peer, shards
        self._log: ReadTxn = view.log
        self._tables = ("meta", *view.machine.tables)
        self._stored = Checkpoint(read_applied(view.meta)[0], read_last_applied_time(view.meta), b"")
        self.stored_index = self._stored.at.index
        self._base = read_log_base(view.log)[0]
        self._pieces: list[FlushUndoRecord] = []  # the newest first
        self._older = self._read_pieces({*kinds})

    def _read_pieces(self, kinds: Container[int]) -> Iterator[FlushUndoRecord]:
        with suppress(OSError, CorruptRecord):
            stored = compute_checkpoint(self.view.state, self.view.machine.tables)
            for record in undo_records_leading_to(DiskFiles(self._peer.directory / PAST_DIR_NAME), stored):
                yield self._stash_piece(record._replace(frames=[frame for frame in record.frames if frame[0] in kinds]))

    def _stash_piece(self, record: FlushUndoRecord) -> FlushUndoRecord:
        """Return the form in which a piece is kept until `_load_piece` needs its frames. `SpillingWindow` overrides
        both."""
        return record

    def _load_piece(self, record: FlushUndoRecord) -> FlushUndoRecord:
        return record

    def _old_rows(self, pieces: list[FlushUndoRecord]) -> Iterator[tuple[str, list[tuple[bytes, bytes | None]]]]:
        """Yield the rows to restore in order to undo these pieces, with their tables."""
        # An overlay takes each key once much faster than again and again.
        oldest: dict[str, dict[bytes, bytes | None]] = {}
        for record in pieces:
            for table, rows in record.rows():
                oldest.setdefault(table, {}).update(rows)
        return ((table, list(rows.items())) for table, rows in oldest.items())

    def _overlay(self, state: ReadableEngine) -> Overlay:
        return Overlay(state)

    def limit_memory(self, state: WriteTxn) -> None:
        """Do nothing here: `SpillingWindow` overrides it to move changes to disk. Call it between entries, with a
        replayer's view."""

    def _pieces_to_undo(self, index: int) -> list[FlushUndoRecord]:
        """Return the flush records, newest first, that must be undone to reach a state at or before `index`. Return all
        of them if none reaches back that far."""
        while self._checkpoint_before(self._pieces).at.index > index and (record := next(self._older, None)):
            self._pieces.append(record)
        return [record for record in self._pieces if record.after.at.index > index]

    def _checkpoint_before(self, pieces: list[FlushUndoRecord]) -> Checkpoint:
        return pieces[-1].before if pieces else self._stored

    def checkpoint_for_index(self, index: int) -> LogId:
        """Return the position of the last restorable flushed state at or before `index`. If there is none, return that
        of the earliest restorable state."""
        return self._checkpoint_before(self._pieces_to_undo(index)).at

    def checkpoint_for_time(self, time_ms: int) -> Checkpoint:
        """Return the last restorable flushed state at or before the group time `time_ms`. If there is none, return the
        earliest restorable state."""
        while not 0 < self._checkpoint_before(self._pieces).time_ms <= time_ms and (record := next(self._older, None)):
            self._pieces.append(record)
        return self._checkpoint_before([record for record in self._pieces if not 0 < record.after.time_ms <= time_ms])

    @property
    def first(self) -> LogId:
        """The position of the earliest state. `ZERO_LOG_ID` if the whole history is there."""
        return ZERO_LOG_ID if self._base == ZERO_LOG_ID else self.checkpoint_for_index(0)

    @property
    def time_ms(self) -> int:
        """The group's time in the earliest state, which is that of its last command. 0 if it has had none."""
        return 0 if self._base == ZERO_LOG_ID else self._checkpoint_before(self._pieces_to_undo(0)).time_ms

    def entries(self, first: int, last: int) -> Iterator[Entry]:
        """Yield the entries `first` to `last`, including compacted ones.

        They end early if the log does. Raises `NothingToRead` if the first one is gone, and `StoreError` for damage.
        """
        first, joined = max(first, 1), True
        with suppress(CorruptRecord):  # the stored state has the effect of that entry
            joined = log_continues_state(self._log, self._stored.at)
        if first <= self._base.index:
            for entry in self.kept_entries(first, last):
                first += 1
                yield entry
        for index, entry in enumerate(read_entries(self._log, first, last) if joined and first <= last else (), first):
            if entry.index != index:
                raise CorruptLog(f"log/entries, record {index} is missing")
            yield entry

    def kept_entries(self, first: int, last: int) -> Iterator[Entry]:
        """Yield the entries `first` to `last` as `entries` does, but only from past/.

        They end at the stored state. Once `checkpoint_for_index` has read that far back, this needs no open view.
        """
        if self.checkpoint_for_index(first - 1).index >= first:
            raise self._out_of_range_error(first)
        for record in reversed(self._pieces_to_undo(first - 1)):
            if record.before.at.index < last:
                with _translate_decode_errors():
                    yield from (entry for entry in self._load_piece(record).entries() if first <= entry.index <= last)

    @contextmanager
    def replayer_at(self, index: int) -> Iterator[Replayer]:
        """Open a `Replayer` with the state after the entry at `index`.

        Raises `NothingToRead` outside the window, and `StoreError` for damage.
        """
        kept = self.checkpoint_for_index(index).index <= index
        if not kept and self._base != ZERO_LOG_ID:
            raise self._out_of_range_error(index)
        with closing(
            self._replayer_after_undo(self._pieces_to_undo(index)) if kept else self._empty_replayer()
        ) as replayer:
            entries = self.kept_entries if kept and index <= self.stored_index else self.entries
            for entry in entries(replayer.at.index + 1, index):
                require_shard_count(self._peer, self._shards, entry)
                replayer.apply_entry(entry)
                self.limit_memory(replayer.view)
            if replayer.at.index != index:
                raise NothingToRead(f"index {index} is not in the log: it ends at {replayer.at.index}")
            yield replayer

    def _empty_replayer(self) -> Replayer:
        return Replayer(
            self.view.machine, self._overlay(MemoryEngine(MemoryDisk(self._tables))), ZERO_LOG_ID, bounded=False
        )

    def _replayer_after_undo(self, pieces: list[FlushUndoRecord]) -> Replayer:
        machine, at = self.view.machine, self._checkpoint_before(pieces).at
        state = self._overlay(SingleTxnEngine(self.view.state, self._tables))
        with _translate_decode_errors():
            for table, rows in self._old_rows(pieces):
                state.restore(table, rows)
                self.limit_memory(state)
        applied, _, state_hash = read_applied(state)
        can_hash = state_hash and (self._shards is not None or not self._peer.stamp.gid)
        if pieces and (applied != at or (can_hash and state_hash != machine.state_hash(state))):
            raise CorruptLog(
                f"{PAST_DIR_NAME}/ does not lead back to the state that was stored at {format_position(at)}"
            )
        return Replayer(machine, state, at, bounded=False)

    def _out_of_range_error(self, index: int) -> NothingToRead:
        return NothingToRead(
            f"index {index} cannot be reached: the earliest state that is kept is as of {self.first.index}"
        )


@contextmanager
def _translate_decode_errors() -> Iterator[None]:
    try:
        yield
    except CodecError as error:
        raise CorruptLog(f"{PAST_DIR_NAME}/ cannot be decoded, and can be deleted: {error}") from error
