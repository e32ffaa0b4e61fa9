"""Numbered append-only files with a size budget: the oldest are deleted to make room.

Nothing here is synced. A killed process loses at most the write in progress; a power cut may lose any recent write.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from shardkv.store.directory import chown_new_paths_like_parent
from shardkv.store.presence import is_dir, is_file
from shardkv.store.space import disk_free

SEGMENT_FILE_SUFFIX = ".seg"
SEGMENT_BYTES = 4 << 20
MIN_SEGMENTS_PER_BUDGET = 32
"""A small budget is divided into this many files, so deleting one gives up little of it."""


class SegmentFiles(Protocol):
    """The storage of the numbered segment files. Each method may raise `OSError`."""

    def sizes(self) -> dict[int, int]:
        """Return the size of each file, by ascending number."""
        ...

    def read(self, number: int) -> bytes: ...
    def append(self, number: int, data: bytes) -> None: ...
    def delete(self, number: int) -> None: ...
    def free_bytes(self) -> int: ...


class DiskFiles:
    """`SegmentFiles` in a folder, which the first write creates. Only its owner may read it."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def _path(self, number: int) -> Path:
        return self._folder / f"{number:012}{SEGMENT_FILE_SUFFIX}"

    def sizes(self) -> dict[int, int]:
        found = {}
        for path in self._folder.iterdir() if is_dir(self._folder) else ():
            if path.stem.isdecimal() and path == self._path(int(path.stem)) and is_file(path):
                with suppress(FileNotFoundError):
                    found[int(path.stem)] = path.stat().st_size
        return dict(sorted(found.items()))

    def read(self, number: int) -> bytes:
        return self._path(number).read_bytes()

    def append(self, number: int, data: bytes) -> None:
        path, flags = self._path(number), os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW
        try:
            handle = os.open(path, flags)
        except FileNotFoundError:
            for finished in (number - 2, number - 1):
                self._release_page_cache(finished)
            with chown_new_paths_like_parent(self._folder, path):
                self._folder.mkdir(0o700, exist_ok=True)
                handle = os.open(path, flags | os.O_CREAT, 0o600)
        try:
            while data:
                data = data[os.write(handle, data) :]
        finally:
            os.close(handle)

    def _release_page_cache(self, number: int) -> None:
        """Start the writeback of a finished file, without waiting for it. A second call frees its page cache. Otherwise
        the kernel writes all files in one burst, and the log's syncs wait behind them."""
        if hasattr(os, "posix_fadvise"):
            with suppress(OSError):
                handle = os.open(self._path(number), os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
                try:
                    os.posix_fadvise(handle, 0, 0, os.POSIX_FADV_DONTNEED)  # type: ignore[attr-defined, unused-ignore]
                finally:
                    os.close(handle)

    def delete(self, number: int) -> None:
        self._path(number).unlink(missing_ok=True)

    def free_bytes(self) -> int:
        return disk_free(self._folder.parent)


class MemoryFiles:
    """`SegmentFiles` in memory, for simulated peers."""

    def __init__(self) -> None:
        self.files: dict[int, bytearray] = {}

    def sizes(self) -> dict[int, int]:
        return {number: len(data) for number, data in sorted(self.files.items())}

    def read(self, number: int) -> bytes:
        return bytes(self.files[number])

    def append(self, number: int, data: bytes) -> None:
        self.files.setdefault(number, bytearray()).extend(data)

    def delete(self, number: int) -> None:
        self.files.pop(number, None)

    def free_bytes(self) -> int:
        return sys.maxsize


class SegmentWriter:
    """A writer that appends to the newest file.

    It starts with a new one, because the last one may end with half a write. Use it from one thread at a time.
    Everything here may raise `OSError`; create a new object afterwards.
    """

    def __init__(self, files: SegmentFiles) -> None:
        self._files = files
        self._sizes = files.sizes()
        self._newest = max(self._sizes, default=0) + 1
        self.size_bytes = sum(self._sizes.values())

    def rotate(self, budget: int) -> None:
        """Start a new segment if the newest one is full. `budget` is the size limit of all segments together, in
        bytes."""
        if self._sizes.get(self._newest, 0) > min(SEGMENT_BYTES, budget // MIN_SEGMENTS_PER_BUDGET):
            self._newest += 1

    def append(self, data: bytes, budget: int) -> bool:
        """Append `data` to the newest segment, after deleting the oldest ones to stay within `budget` bytes. If the
        newest segment alone would exceed the budget, delete all segments and return False."""
        fits = self._sizes.get(self._newest, 0) + len(data) <= budget
        self.trim(budget - len(data))
        if fits:
            self._files.append(self._newest, data)
            self._sizes[self._newest] = self._sizes.get(self._newest, 0) + len(data)
            self.size_bytes += len(data)
        return fits

    def trim(self, budget: int) -> None:
        """Delete the oldest segments until the rest fits into `budget` bytes."""
        while self._sizes and self.size_bytes > budget:
            oldest = next(iter(self._sizes))
            self._files.delete(oldest)
            self.size_bytes -= self._sizes.pop(oldest)
