"""Tell a reader whether a writer may have overwritten the pages that it has read.

A writer spares the pages of those readers that are in *its* lock.mdb. A reader is not in there if it takes no locks, or
if that file was deleted or replaced. What such a reader finds may look like damage. A reader whose lock file is not the
last writer's may also be shown the commit before the last one, so it is better off without locks.

LMDB overwrites no page of the newest two commits, so a meta page changes before any page that is being read. And a new
writer writes owner.lock before it opens LMDB. Both are in a database's `database_fingerprint`.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from shardkv.store.directory import DATA_FILE, LOCK_FILE, database_fingerprint, device_and_inode_at
from shardkv.store.held_files import FileIdentity, WriterLockFileStatus, writer_lock_file_status

if TYPE_CHECKING:  # a command that leaves the reading to other processes starts faster without the engine
    from shardkv.store.lmdb_engine import LmdbEngine

_LOCK_FILE_LAG_CHECKS, _LOCK_FILE_LAG_PAUSE_S = 50, 0.01


class ReadGuard:
    """A check that no writer has overwritten the pages that are read from the database at `path` from now on. `lock`
    says whether the reader would like to take LMDB's locks."""

    def __init__(self, path: Path, *, lock: bool) -> None:
        self.path = path
        self._fingerprint = database_fingerprint(path)
        self._data, lock_file = _file_identity_or_none(path / DATA_FILE), _file_identity_or_none(path / LOCK_FILE)
        self._writer = writer_lock_file_status(path) if lock else WriterLockFileStatus.UNKNOWN
        self.lock = lock and self._writer is not WriterLockFileStatus.OTHER
        """Whether the reader must take LMDB's locks."""
        self._lock_file = lock_file

    def open(self, open_it: Callable[[bool], LmdbEngine]) -> LmdbEngine:
        """Open the database by calling `open_it(lock)`. If its lock file turns out to be stale, do without locks."""
        with ExitStack() as undo:
            engine = open_it(self.lock)
            undo.callback(engine.close)
            # A writer has checked its own lock file, and a slow commit of it would look like a stale one.
            if not (self.lock and self._writer is WriterLockFileStatus.UNKNOWN and _lock_file_lags(engine)):
                # The opening may have made it.
                self._lock_file = self._lock_file or _file_identity_or_none(self.path / LOCK_FILE)
                undo.pop_all()
                return engine
        self.lock = False
        return open_it(False)

    def is_valid(self) -> bool:
        """Return whether all that was read until now is valid."""
        return self._are_pages_protected() or database_fingerprint(self.path) == self._fingerprint

    def _are_pages_protected(self) -> bool:
        if not self.lock or self._lock_file is None:
            return False
        # A data file that has left the directory gets no new writer. That is the usual case after a shrink.
        return (
            _file_identity_or_none(self.path / LOCK_FILE) == self._lock_file
            or _file_identity_or_none(self.path / DATA_FILE) != self._data
        )


def _lock_file_lags(engine: LmdbEngine) -> bool:
    """Return whether the lock file disagrees with the data file about the last commit, for longer than a commit
    takes."""
    before = engine.last_txnid()
    for _ in range(_LOCK_FILE_LAG_CHECKS):
        # A number that changes has a writer, whose lock file this is.
        if engine.info().last_txnid == before or engine.last_txnid() != before:
            return False
        time.sleep(_LOCK_FILE_LAG_PAUSE_S)
    return True


def _file_identity_or_none(file: Path) -> FileIdentity:
    with suppress(OSError):
        return device_and_inode_at(file)
    return None
