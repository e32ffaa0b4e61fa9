"""An `UndoWindow` for replaying a peer's whole past in bounded memory. What exceeds the bound goes to temporary
files."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import cast

from shardkv.peer.past_format import Checkpoint, FlushUndoRecord
from shardkv.store.engine import ReadTxn, WriteTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.overlay import Overlay, ReadableEngine, merge_layers
from shardkv.tools.inspect.disk.peer_directory import NothingToRead, OpenPeer, PeerView
from shardkv.tools.inspect.disk.shard_count import shard_count
from shardkv.tools.inspect.disk.undo_window import UndoWindow

SPILL_THRESHOLD_BYTES = 8 << 20
"""When the replayed changes reach this size, they move from memory to a temporary database."""

_PRESENT_ROW_MARKER, _DELETED_ROW_MARKER = b"+", b"-"


@contextmanager
def open_spilling_window(peer: OpenPeer, shards: int | None) -> Iterator[UndoWindow]:
    """Open a peer's window for a replay in bounded memory. If `shards` is None, their number is found on the disk.

    Unlike with `open_undo_window`, the caller may have only one `Replayer` at a time,
    and must call the window's `limit_memory` between entries.
    """
    _ = peer.log
    shards = shard_count(peer, shards)
    with peer.view(shards) as view, ExitStack() as stack:
        yield SpillingWindow(peer, view, shards, stack)


class SpillingWindow(UndoWindow):
    """An `UndoWindow` that keeps bulky data on disk.

    The flush records that it has read from past/ go to a temporary file. A replay's changes go to a temporary database
    when they grow large. `stack` closes and deletes both.
    """

    def __init__(self, peer: OpenPeer, view: PeerView, shards: int | None, stack: ExitStack) -> None:
        super().__init__(peer, view, shards)
        self._file = stack.enter_context(TemporaryFile(buffering=0))  # noqa: SIM115
        self._places: dict[Checkpoint, list[tuple[int, int, int]]] = {}
        self._changes: _ChangesOnDisk | None = None
        self._database = stack.enter_context(ExitStack())

    def _stash_piece(self, record: FlushUndoRecord) -> FlushUndoRecord:
        places = self._places[record.after] = []
        try:
            for kind, payload in record.frames:
                places.append((kind, len(payload), self._file.tell()))
                while payload:
                    payload = payload[self._file.write(payload) :]
        except OSError as error:  # the caller would take it for the end of the past
            raise NothingToRead(f"the temporary file cannot be written ({error.strerror}): set TMPDIR") from error
        return record._replace(frames=[])

    def _load_piece(self, record: FlushUndoRecord) -> FlushUndoRecord:
        places = self._places[record.after]
        return record._replace(frames=[(kind, os.pread(self._file.fileno(), size, at)) for kind, size, at in places])

    def _old_rows(self, pieces: list[FlushUndoRecord]) -> Iterator[tuple[str, list[tuple[bytes, bytes | None]]]]:
        for record in pieces:
            yield from self._load_piece(record).rows()

    def _overlay(self, state: ReadableEngine) -> Overlay:
        self._database.close()  # that of the previous replayer
        self._changes = _ChangesOnDisk(state)
        return Overlay(self._changes)

    def limit_memory(self, state: WriteTxn) -> None:
        """Move a replay's changes to the temporary database if they exceed `SPILL_THRESHOLD_BYTES`.

        Call it between entries, with the replayer's view.
        """
        assert isinstance(state, Overlay) and self._changes is not None
        if state.size_bytes <= SPILL_THRESHOLD_BYTES:
            return
        if self._changes.engine is None:
            path = Path(self._database.enter_context(TemporaryDirectory(prefix="shardkv-inspect-"))) / "changes"
            tables = ["meta", *map(_temp_table_name, self._changes.tables)]
            LmdbEngine.create(path, tables, self._peer.stamps["state"], lambda _: None)
            self._changes.engine = self._database.enter_context(closing(LmdbEngine.open(path, tables, None)))
        state.freeze()
        with self._changes.engine.write() as txn:
            for table, layer in state.frozen.items():
                rows = sorted(layer.writes.items())
                txn._put_rows(
                    _temp_table_name(table),
                    [(key, _DELETED_ROW_MARKER if new is None else _PRESENT_ROW_MARKER + new) for key, new in rows],
                )
        state.flushed()


def _temp_table_name(table: str) -> str:
    """Name the temporary table for changes to `table`. It differs, because the temporary database needs its own
    "meta"."""
    return f"changed_{table}"


class _ChangesOnDisk:
    """A peer's `state` with a replay's changes laid over it.

    The changes are in a temporary database, which the owner assigns to `engine`. Until then, reads show `state` alone.
    """

    def __init__(self, state: ReadableEngine) -> None:
        self._state, self.tables = state, state.tables
        self.engine: LmdbEngine | None = None

    @contextmanager
    def read(self) -> Iterator[ReadTxn]:
        with self._state.read() as state:
            if self.engine is None:
                yield state
                return
            with self.engine.read() as changes:
                yield cast("ReadTxn", _OverlayTxn(changes, state, self.tables))


class _OverlayTxn:
    """Two transactions read as one: a row that is written or deleted in `changes` hides that in `state`.

    `tables` are those of `state`. It has only `get` and `scan`, because its only user, an `Overlay`, calls nothing
    else.
    """

    def __init__(self, changes: ReadTxn, state: ReadTxn, tables: Sequence[str]) -> None:
        self._changes, self._state, self._names = changes, state, {table: _temp_table_name(table) for table in tables}

    def get(self, table: str, key: bytes) -> bytes | None:
        change = self._changes.get(self._names[table], key)
        if change is None:
            return self._state.get(table, key)
        return None if change == _DELETED_ROW_MARKER else change[1:]

    def scan(
        self, table: str, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        changes = self._changes.scan(self._names[table], start, stop, reverse=reverse)
        upper = ((key, None if found == _DELETED_ROW_MARKER else found[1:]) for key, found in changes)
        both = merge_layers(upper, iter(self._state.scan(table, start, stop, reverse=reverse)), reverse=reverse)
        return ((key, payload) for key, payload in both if payload is not None)
