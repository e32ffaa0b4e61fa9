"""Tell a reader whether a writer may have overwritten the pages that it has read.

A writer spares the pages of those readers that are in *its* lock.mdb. A reader is not in there if it takes no locks, or if
that file was deleted or replaced. What such a reader finds may look like damage.

LMDB overwrites no page of the newest two commits, so a meta page changes before any page that is being read. And a new writer
writes owner.lock before it opens LMDB. Both are in a database's `mark`.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from shardkv.store.directory import DATA_FILE, LOCK_FILE, identity_at, mark
from shardkv.store.held_files import Identity, writer_has_other_files


class ReadGuard:
    """The guard of what is read from the database at `path` from now on."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._mark = mark(path)
        self._data = _identity(path / DATA_FILE)
        self._lock: Identity = None
        """The lock file in which the writer sees this reader."""

    def use_locks(self) -> None:
        """Note that the reader takes LMDB's locks."""
        lock = _identity(self.path / LOCK_FILE)
        self._lock = None if writer_has_other_files(self.path) else lock

    def holds(self) -> bool:
        """Return whether all that was read until now is valid."""
        return self._is_spared() or mark(self.path) == self._mark

    def _is_spared(self) -> bool:
        if self._lock is None:
            return False
        # A data file that has left the directory gets no new writer. That is the usual case after a shrink.
        return _identity(self.path / LOCK_FILE) == self._lock or _identity(self.path / DATA_FILE) != self._data


def _identity(file: Path) -> Identity:
    with suppress(OSError):
        return identity_at(file)
    return None
