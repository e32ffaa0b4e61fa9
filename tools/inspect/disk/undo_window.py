"""The window of a peer: the part of its history in which the state before and after each entry can be computed.

It ends with the log. It reaches back from the stored state as far as the pieces in past/ do (`shardkv.peer.past_format`),
or to the very beginning while the log has its first entry. Pieces are read only as far back as needed, and the `kinds`
of their frames that the caller needs stay in memory.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from shardkv.peer.past_format import FOLDER, Checkpoint, Kind, Piece, checkpoint, corrupt_files, pieces_before
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.storage import CorruptLog, read_applied, read_base, read_entries, read_time
from shardkv.raftlog.types import ZERO, Entry, LogId
from shardkv.store.engine import CorruptRecord, ReadTxn, WriteTxn
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.store.overlay import Overlay, Readable
from shardkv.store.segments import DiskFiles
from shardkv.tools.inspect.disk.peer_directory import NotThere, OpenPeer, View
from shardkv.tools.inspect.disk.shard_count import shard_count
from shardkv.tools.inspect.disk.stored_state import OneView, Player, joins, need_shards
from shardkv.tools.inspect.text.formatting import counted, position


@contextmanager
def open_window(peer: OpenPeer, shards: int | None = None, kinds: Iterable[Kind] = Kind) -> Iterator[Window]:
    """Open the window of a peer at this moment. Raises as `OpenPeer.view`, and `NotThere` for a kvsrv."""
    _ = peer.log
    shards = shard_count(peer, shards)
    with peer.view(shards) as view:
        yield Window(peer, view, shards, kinds)


def past_damage(directory: Path) -> str:
    """Return what is wrong with a peer's past/, or "". It is no fault: past/ is never synced, so a power cut can cause it."""
    try:
        count = len(list(corrupt_files(DiskFiles(directory / FOLDER))))
    except OSError as error:
        return f"the recent past cannot be read: {error.strerror}"
    return f"the recent past has {counted(count, 'corrupt file')}, so older history may be gone" if count else ""


class Window:
    """A peer's window, usable while the `view` is open.

    Whether an entry after the stored state is committed is for the caller to check.
    """

    def __init__(self, peer: OpenPeer, view: View, shards: int | None, kinds: Iterable[Kind] = Kind) -> None:
        assert view.log is not None
        self.view, self._peer, self._shards = view, peer, shards
        self._log: ReadTxn = view.log
        self._tables = ("meta", *view.machine.tables)
        self._stored = Checkpoint(read_applied(view.meta)[0], read_time(view.meta), b"")
        self.stored_index = self._stored.at.index
        self._base = read_base(view.log)[0]
        self._pieces: list[Piece] = []  # the newest first
        self._older = self._read_pieces({*kinds})

    def _read_pieces(self, kinds: Container[int]) -> Iterator[Piece]:
        with suppress(OSError, CorruptRecord):
            stored = checkpoint(self.view.state, self.view.machine.tables)
            for piece in pieces_before(DiskFiles(self._peer.directory / FOLDER), stored):
                yield self._put_away(piece._replace(frames=[frame for frame in piece.frames if frame[0] in kinds]))

    def _put_away(self, piece: Piece) -> Piece:
        """Return the form in which a piece is kept until `_fetch` needs its frames. `SpillingWindow` overrides both."""
        return piece

    def _fetch(self, piece: Piece) -> Piece:
        return piece

    def _old_rows(self, pieces: list[Piece]) -> Iterator[tuple[str, list[tuple[bytes, bytes | None]]]]:
        """Yield the rows to restore in order to undo these pieces, with their tables."""
        # An overlay takes each key once much faster than again and again.
        oldest: dict[str, dict[bytes, bytes | None]] = {}
        for piece in pieces:
            for table, rows in piece.rows():
                oldest.setdefault(table, {}).update(rows)
        return ((table, list(rows.items())) for table, rows in oldest.items())

    def _overlay(self, state: Readable) -> Overlay:
        return Overlay(state)

    def limit_memory(self, state: WriteTxn) -> None:
        """Do nothing, unless a subclass spills to disk. Call it between entries with the view of a player."""

    def _back_to(self, index: int) -> list[Piece]:
        """Return the pieces to undo for a state at or before this index, or else all that there are."""
        while self._before(self._pieces).at.index > index and (piece := next(self._older, None)):
            self._pieces.append(piece)
        return [piece for piece in self._pieces if piece.after.at.index > index]

    def _before(self, pieces: list[Piece]) -> Checkpoint:
        return pieces[-1].before if pieces else self._stored

    def start_for(self, index: int) -> LogId:
        """Return the last flushed state up to this index that can be restored, or else the earliest one."""
        return self._before(self._back_to(index)).at

    def start_at(self, time_ms: int) -> Checkpoint:
        """Return the last flushed state up to this group time that can be restored, or else the earliest one."""
        while not 0 < self._before(self._pieces).time_ms <= time_ms and (piece := next(self._older, None)):
            self._pieces.append(piece)
        return self._before([piece for piece in self._pieces if not 0 < piece.after.time_ms <= time_ms])

    @property
    def first(self) -> LogId:
        """The position of the earliest state. `ZERO` if the whole history is there."""
        return ZERO if self._base == ZERO else self.start_for(0)

    @property
    def time_ms(self) -> int:
        """The group's time in the earliest state, which is that of its last command. 0 if it has had none."""
        return 0 if self._base == ZERO else self._before(self._back_to(0)).time_ms

    def entries(self, first: int, last: int) -> Iterator[Entry]:
        """Yield the entries first..last, also compacted ones.

        They end early if the log does. Raises `NotThere` if the first one is gone, and `StoreError` for damage.
        """
        first, joined = max(first, 1), True
        with suppress(CorruptRecord):  # the stored state has the effect of that entry
            joined = joins(self._log, self._stored.at)
        if first <= self._base.index:
            for entry in self.kept_entries(first, last):
                first += 1
                yield entry
        for index, entry in enumerate(read_entries(self._log, first, last) if joined and first <= last else (), first):
            if entry.index != index:
                raise CorruptLog(f"log/entries, record {index} is missing")
            yield entry

    def kept_entries(self, first: int, last: int) -> Iterator[Entry]:
        """Yield the `entries` from past/ alone.

        They end at the stored state. Once `start_for` has read that far back, this needs no open view.
        """
        if self.start_for(first - 1).index >= first:
            raise self._outside(first)
        for piece in reversed(self._back_to(first - 1)):
            if piece.before.at.index < last:
                with _decoding():
                    yield from (entry for entry in self._fetch(piece).entries() if first <= entry.index <= last)

    @contextmanager
    def player_at(self, index: int) -> Iterator[Player]:
        """Open a player with the state after this entry.

        Raises `NotThere` outside the window, and `StoreError` for damage.
        """
        kept = self.start_for(index).index <= index
        if not kept and self._base != ZERO:
            raise self._outside(index)
        with closing(self._undone(self._back_to(index)) if kept else self._empty()) as player:
            entries = self.kept_entries if kept and index <= self.stored_index else self.entries
            for entry in entries(player.at.index + 1, index):
                need_shards(self._peer, self._shards, entry)
                player.play(entry)
                self.limit_memory(player.view)
            if player.at.index != index:
                raise NotThere(f"index {index} is not in the log: it ends at {player.at.index}")
            yield player

    def _empty(self) -> Player:
        return Player(self.view.machine, self._overlay(MemoryEngine(MemoryDisk(self._tables))), ZERO, bounded=False)

    def _undone(self, pieces: list[Piece]) -> Player:
        machine, at = self.view.machine, self._before(pieces).at
        state = self._overlay(OneView(self.view.state, self._tables))
        with _decoding():
            for table, rows in self._old_rows(pieces):
                state.restore(table, rows)
                self.limit_memory(state)
        applied, _, state_hash = read_applied(state)
        can_hash = state_hash and (self._shards is not None or not self._peer.stamp.gid)
        if pieces and (applied != at or (can_hash and state_hash != machine.state_hash(state))):
            raise CorruptLog(f"{FOLDER}/ does not lead back to the state that was stored at {position(at)}")
        return Player(machine, state, at, bounded=False)

    def _outside(self, index: int) -> NotThere:
        return NotThere(f"index {index} cannot be reached: the earliest state that is kept is as of {self.first.index}")


@contextmanager
def _decoding() -> Iterator[None]:
    try:
        yield
    except CodecError as error:
        raise CorruptLog(f"{FOLDER}/ cannot be decoded, and can be deleted: {error}") from error
