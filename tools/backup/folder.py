"""The backup of an embedded store (a folder of `shardkv.open`), and the restore of any backup into a new embedded
store."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO

from shardkv.embedded import EMBEDDED_STORE_STAMP, STATE_DIR_NAME, is_store
from shardkv.errors import Refused
from shardkv.machine.kv_machine import KvMachine, kvsrv_tables
from shardkv.machine.pages import RowColumns, store_rows
from shardkv.machine.shards import shard_key_prefix
from shardkv.machine.versioned import PendingShardCounts
from shardkv.peer.kvsrv import group_time_if_started_at
from shardkv.peer.replica import wall_ms
from shardkv.peer.shard_views import rows_page
from shardkv.raftlog import features
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.storage import raise_format_version_to_level
from shardkv.store.directory import list_non_ignored_names, locked_directory, make_directory, sync_directory
from shardkv.store.engine import CannotOpen, ReadTxn, WriteTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.presence import exists, is_dir
from shardkv.store.read_guard import ReadGuard
from shardkv.store.stamp import check_stamp, read_stamp
from shardkv.tools.backup.file import ByteProgressCallback, CheckingWriter, Header, ShardHead, Totals, no_progress
from shardkv.tools.backup.floor import version_floor_for_restore
from shardkv.tools.backup.source import ReadOnlyShardRows, checked_rows
from shardkv.tools.backup.target import BackupTarget, open_backup_target
from shardkv.wire.limits import MAX_PAGE_BYTES

RESTORING_DIR_NAME = "state.restoring"
"""The name of the directory that holds the database while a restore fills it.

It is left behind after a failure, because `shardkv.open` refuses a folder that has only this directory, but would treat
an empty folder as a new store.
"""
MAX_TRANSACTION_BYTES = 8 << 20
ROW_OVERHEAD_BYTES = 256
"""The overhead that each row adds to the size of a batch, beyond its own bytes."""


def back_up_folder(folder: Path, file: BackupTarget, progress: ByteProgressCallback = no_progress) -> Totals:
    """Back up the embedded store in `folder` to the new `file`, and return the backup's totals. A program may have the
    store open meanwhile.

    Raises `Refused`, `StoreError`, and what `AtomicBackupFile` raises.
    """
    if not is_store(folder):
        raise Refused(f"{folder} is not a folder that shardkv.open has made")
    state = folder / STATE_DIR_NAME
    with open_backup_target(file) as new:
        with _read_last_commit(state) as view:
            check_stamp(EMBEDDED_STORE_STAMP, read_stamp(view, str(state)), str(state))
            digest = _write_backup(view, new.stream, wall_ms(), progress)
        return new.finish(digest, progress)


@contextmanager
def _read_last_commit(state: Path) -> Iterator[ReadTxn]:
    """Yield a read transaction on the database in `state`.

    If a writer may have overwritten what the block has read, raise `Refused` at its end, even in place of another
    error.
    """
    open_it = partial(LmdbEngine.open_readonly, state, kvsrv_tables(KvMachine()), growing=True)
    guard = ReadGuard(state, lock=True)
    try:
        with closing(guard.open(lambda lock: open_it(lock=lock))) as engine, engine.read() as view:
            yield view
    finally:
        if not guard.is_valid():
            raise Refused(
                f"{state} was changed by a writer with another lock file while it was read: run the command again"
            )


def _write_backup(view: ReadTxn, stream: IO[bytes], now_ms: int, progress: ByteProgressCallback = no_progress) -> bytes:
    """Write a backup of the embedded store's database `view` to `stream`, and return the backup's digest. Raises
    `BadFile`."""
    machine = KvMachine()
    record = machine.record(view, 0)
    writer = CheckingWriter(stream, Header(b"", 1, 0, now_ms))
    time_ms = group_time_if_started_at(machine, view, now_ms)
    writer.begin(ShardHead(0, record.rows, record.size, record.digest, record.changes, time_ms, now_ms))
    after, more = b"", True
    while more:
        entries, after, more = rows_page(view, shard_key_prefix(0, record), after, MAX_PAGE_BYTES)
        writer.page(entries)
        progress("reading", len(entries))
    return writer.end()


def require_empty_folder(folder: Path) -> None:
    """Raise `Refused` unless a restore may create a store in `folder`: it must be missing or empty, apart from hidden
    files and an unfinished restore."""
    if not exists(folder):
        return
    if not is_dir(folder):
        raise Refused(f"{folder} is a file: give the name of a new folder")
    if others := [name for name in list_non_ignored_names(folder) if name != RESTORING_DIR_NAME and name[0] != "."]:
        raise Refused(f"{folder} has {others[0]!r:.60} already: nothing is overwritten, give a new folder")


def restore_folder(
    keys: ReadOnlyShardRows, folder: Path, floor: int, progress: ByteProgressCallback = no_progress
) -> None:
    """Create an embedded store in `folder` with the rows of shard 0 of `keys`. Its new versions begin above `floor`.

    A crash leaves no partial store, and the call can then be repeated. Raises `Refused`, `StoreError` and `OSError`.
    """
    make_directory(folder)
    unfinished, tables = folder / RESTORING_DIR_NAME, kvsrv_tables(KvMachine())
    path = unfinished / STATE_DIR_NAME
    with locked_directory(folder):
        require_empty_folder(folder)
        make_directory(unfinished)
        shutil.rmtree(path, ignore_errors=True)
        try:
            LmdbEngine.create(
                path,
                tables,
                EMBEDDED_STORE_STAMP,
                partial(raise_format_version_to_level, level=features.VERSION_FLOORS),
            )
            with closing(LmdbEngine.open(path, tables, EMBEDDED_STORE_STAMP)) as engine:
                _fill_store(engine, keys, floor, progress)
            path.rename(folder / STATE_DIR_NAME)
        finally:
            shutil.rmtree(path, ignore_errors=True)  # it may have filled the disk
        sync_directory(folder)
        unfinished.rmdir()


def raise_floor_of_copy(folder: Path) -> None:
    """Let the new versions of the closed store in `folder`, an old copy, begin above all that its original has given
    out. Raises `Refused` and `StoreError`."""
    machine = KvMachine()
    with (
        closing(LmdbEngine.open(folder / STATE_DIR_NAME, kvsrv_tables(machine), EMBEDDED_STORE_STAMP)) as engine,
        engine.write() as txn,
    ):
        record = machine.record(txn, 0)
        floor = version_floor_for_restore(0, record.changes, wall_ms())
        raise_format_version_to_level(txn, features.VERSION_FLOORS)
        machine.put_record(txn, 0, record._replace(changes=floor, removed=floor, floor=floor))


def _fill_store(engine: LmdbEngine, keys: ReadOnlyShardRows, floor: int, progress: ByteProgressCallback) -> None:
    machine, summary = KvMachine(), keys.summary(0)
    record = machine.default_record()._replace(changes=floor, removed=floor, floor=floor, time_ms=summary.time_ms)
    contents, pages = PendingShardCounts(0, record), checked_rows(keys, 0, 1)
    more = True
    with suppress(CodecError):  # then rows are missing
        while more:
            before = contents.size
            with engine.write() as txn:
                more = _store_next_batch(txn, contents, pages)
                machine.put_record(txn, 0, contents.record())
            progress("writing", contents.size - before)
    if (contents.rows, contents.record().digest) != (summary.rows, summary.hash):
        raise CannotOpen("the keys have changed in their temporary file: run the command again")


def _store_next_batch(txn: WriteTxn, contents: PendingShardCounts, pages: Iterator[RowColumns]) -> bool:
    """Store rows from `pages` in `txn`, up to about `MAX_TRANSACTION_BYTES`, and add them to `contents`. Return False
    if `pages` is exhausted."""
    size = 0
    for rows in pages:
        store_rows(txn, contents.scope, rows)
        count, added = len(rows.keys), rows.size()
        contents.rows += count
        contents.size += added
        contents.hash += sum(rows.hashes())
        size += added + count * ROW_OVERHEAD_BYTES
        if size >= MAX_TRANSACTION_BYTES:
            return True
    return False
