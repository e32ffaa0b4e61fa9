"""Tell a reader whether a writer may have overwritten the pages that it has read.

A writer spares the pages of those readers that are in *its* lock.mdb. A reader is not in there if it takes no locks, or if
that file was deleted or replaced. What such a reader finds may look like damage.
A reader with another lock file than the last writer's may also be shown the commit before the last one, so it is better off
without locks.

LMDB overwrites no page of the newest two commits, so a meta page changes before any page that is being read. And a new writer
writes owner.lock before it opens LMDB. Both are in a database's `mark`.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from shardkv.store.directory import DATA_FILE, LOCK_FILE, identity_at, mark
from shardkv.store.held_files import Identity, writer_has_other_files


class ReadGuard:
    """The guard of what is read from the database at `path` from now on. `lock` is whether the reader wants LMDB's locks."""

    def __init__(self, path: Path, *, lock: bool) -> None:
        self.path = path
        self._mark = mark(path)
        self._data, lock_file = _identity(path / DATA_FILE), _identity(path / LOCK_FILE)
        self.lock = lock and not writer_has_other_files(path)
        """Whether the reader must take them."""
        self._lock_file = lock_file if self.lock else None

    def holds(self) -> bool:
        """Return whether all that was read until now is valid."""
        return self._is_spared() or mark(self.path) == self._mark

    def _is_spared(self) -> bool:
        if self._lock_file is None:
            return False
        # A data file that has left the directory gets no new writer. That is the usual case after a shrink.
        return _identity(self.path / LOCK_FILE) == self._lock_file or _identity(self.path / DATA_FILE) != self._data


def _identity(file: Path) -> Identity:
    with suppress(OSError):
        return identity_at(file)
    return None
