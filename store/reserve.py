"""The reserve: disk space that a database owns, so that no other program can take it from a commit.

The reserve is allocated after the end of `data.mdb`, and does not change the file's length. Commits grow into it, and
it is refilled while the disk has space. It outlives its process.

Two things give space back (`LmdbEngine._trim`). A commit that outgrows the reserve makes XFS allocate up to the file's
size again, and XFS keeps that space in a file that has a reserve. And an embedded store that is closed keeps only
`reserve_bytes_when_closed`. In both cases the reserve that stays becomes a part of the file's length.

**The rule of this module**: a commit begins only if `Reserve.commit_shortfall` finds space for it, or if it is so small
that it certainly fits. LMDB does not tell how many pages a commit will write, so that is an estimate (`_needed_bytes`).
A commit that fails all the same is fatal.

Where a file system cannot allocate ahead, only its free space counts.
"""

from __future__ import annotations

import errno
import fcntl
import os
import sys
from contextlib import suppress
from pathlib import Path

from shardkv.store.data_file import read_file_sizes
from shardkv.store.directory import DATA_FILE, OWNER_FILE
from shardkv.store.engine import StoreError, WriteTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.space import RESERVE_BYTES, disk_free

COMMIT_OVERHEAD_BYTES = 256 << 10
"""The space that any commit may need for the upper pages of its trees, and for the list of free pages."""
MAX_COPY_ON_WRITE_BYTES = 24 << 20
"""The cap on the estimate for pages that a commit copies because a few of their rows change. It is well below the
threshold of the low-space alarm: a database that has filled its own disk must still be able to delete."""
MIN_CLOSED_RESERVE_BYTES = 112 << 10
"""The minimum reserve of a closed database. A small database needs about half of it to delete its keys one by one."""
_MIN_COMMIT_OVERHEAD_BYTES = 16 << 10
_FALLOC_FL_KEEP_SIZE = 1  # FALLOC_FL_KEEP_SIZE


def reserve_bytes_when_closed(size_bytes: int, used_bytes: int) -> int:
    """Return how much of a reserve of `size_bytes` a closed database keeps: enough for a copy of each of its pages, but
    at most `size_bytes`."""
    return min(size_bytes, max(MIN_CLOSED_RESERVE_BYTES, used_bytes))


def release_reserve(path: Path) -> None:
    """Give the reserve of the database in this directory back to the disk, unless a process has the database open for
    writing. The next writer allocates it again."""
    file = path / DATA_FILE
    with suppress(OSError, StoreError), (path / OWNER_FILE).open("r+b") as owner:
        fcntl.flock(owner, fcntl.LOCK_EX | fcntl.LOCK_NB)  # it keeps out owners and sharers, so the file cannot grow
        os.truncate(file, file.stat().st_size)  # which frees the blocks after its end
        sizes = read_file_sizes(path)
        if sizes.size_bytes > sizes.needed_bytes:
            # The reserve has become a part of the length. Only zeros are cut off, because the meta pages may be
            # damaged.
            with file.open("rb") as stream:
                stream.seek(sizes.needed_bytes)
                written_bytes = len(stream.read().rstrip(b"\0"))
            written_bytes += -written_bytes % sizes.page_bytes
            os.truncate(file, min(sizes.size_bytes, sizes.needed_bytes + written_bytes))


class Reserve:
    """The disk space, `size_bytes` of it, that stays preallocated for an engine that is open for writing. Its methods
    may be called from any thread."""

    def __init__(self, engine: LmdbEngine, size_bytes: int = RESERVE_BYTES, *, may_be_small: bool = False) -> None:
        """`may_be_small` lets a database that has only its `reserve_bytes_when_closed` commit on a full disk."""
        self._engine, self._size_bytes, self._may_be_small = engine, size_bytes, may_be_small
        engine.most_spare_bytes = size_bytes
        self._file = engine.path / DATA_FILE
        self._allocates = sys.platform == "linux"
        self._allocated = 0
        """The disk space that the file had at the last check, without any surplus that another process may free."""
        self._low = True
        """Whether the last check could not refill the reserve."""
        self._refill()

    def commit_shortfall(self, txn: WriteTxn) -> int:
        """Return how many bytes must be freed before this open transaction may commit; 0 if it may."""
        used = self._engine.used_bytes()
        need, owned = self._needed_bytes(txn, used), self._allocated - used
        if owned >= max(need, self._size_bytes * 7 // 8) or (room := self._refill()) >= need:
            return 0
        # Pages that a reader or the last commit holds look free too, so free pages never replace all of the room.
        info = self._engine.info()
        freed = info.free_pages * info.page_size_bytes // 2
        least = self._size_bytes // 4
        if self._may_be_small:
            least = min(least, reserve_bytes_when_closed(self._size_bytes, used) * 3 // 8)
        return max(0, need - freed - room, min(need, least) - room)

    def missing_bytes(self) -> int:
        """Return how many bytes must be freed before the database takes new work, even deletes; 0 if it does.

        The second half of the reserve is for work that has begun, and for votes."""
        return max(0, self._size_bytes // 2 - self._refill()) if self._low else 0

    def _needed_bytes(self, txn: WriteTxn, used_bytes: int) -> int:
        new_bytes, copied_bytes = self._engine.estimate_write_bytes(txn)
        copied_bytes = min(copied_bytes, used_bytes, MAX_COPY_ON_WRITE_BYTES)
        # A small database has few upper pages and free pages, so it needs less slack.
        return min(
            max(new_bytes, copied_bytes) + COMMIT_OVERHEAD_BYTES,
            new_bytes + copied_bytes + _MIN_COMMIT_OVERHEAD_BYTES + used_bytes // 8,
        )

    def _refill(self) -> int:
        """Refill the reserve if the disk allows it. Returns by how many bytes the file can grow."""
        try:
            used, free = self._engine.used_bytes(), disk_free(self._file)
            self._allocated = self._file.stat().st_blocks * 512
            wanted = used + self._size_bytes - self._allocated
            if self._allocates and self._size_bytes // 8 < wanted <= free:
                code = self._allocate(min(used, self._allocated), used + self._size_bytes)
                free = 0 if code == errno.EDQUOT else disk_free(self._file)
        except (OSError, StoreError) as error:
            if isinstance(error, OSError) and error.errno is None:  # the `TimeoutError` of a signal handler
                raise
            return sys.maxsize  # the file is gone or closed, which is no lack of space, and others report it
        room = max(0, self._allocated - used) + free
        self._allocated = min(self._allocated, used + self._size_bytes)
        self._low = room < self._size_bytes
        return room

    def _allocate(self, start: int, stop: int) -> int:
        """Allocate a range of the file, and return the error's number, or 0. `os.posix_fallocate` would lengthen the
        file."""
        import ctypes  # only writers need it

        before, code = self._allocated, errno.ENOSYS
        handle = os.open(self._file, os.O_WRONLY | os.O_CLOEXEC)
        try:
            with suppress(AttributeError):
                library = ctypes.CDLL(None, use_errno=True)
                call = getattr(library, "fallocate64", None) or library.fallocate
                failed = call(handle, _FALLOC_FL_KEEP_SIZE, ctypes.c_int64(start), ctypes.c_int64(stop - start))
                code = ctypes.get_errno() if failed else 0
            after = self._allocated = os.fstat(handle).st_blocks * 512
        finally:
            os.close(handle)
        if start and not code and after < stop - COMMIT_OVERHEAD_BYTES:
            return self._allocate(0, stop)  # the file has holes, and commits will write into them
        if code in (errno.ENOSYS, errno.EOPNOTSUPP) or (not code and after <= before < stop - COMMIT_OVERHEAD_BYTES):
            self._allocates = False  # ZFS reports success, and allocates nothing
        return code
