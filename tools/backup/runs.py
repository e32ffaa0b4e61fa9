"""The temporary file of the external sort: it stores *runs*, which are sequences of pages of rows. The file has no
name, so it is gone when the process ends.

A run is a linked list of *extents*: a header of 22 bytes, and then a page or a part of one. So there is no index,
either in memory or on disk. New pages reuse the extents of pages that were consumed, so a merge needs almost no extra
space. The file is created only when the pages outgrow `MAX_IN_MEMORY_BYTES`.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from struct import Struct
from tempfile import SpooledTemporaryFile

from shardkv.machine.pages import Page
from shardkv.store.engine import CannotOpen
from shardkv.store.presence import is_dir

MAX_IN_MEMORY_BYTES = 8 << 20
MAX_FREE_EXTENTS = 1 << 16
"""The maximum number of free extents that are remembered for reuse. Beyond that, the oldest are forgotten, so that
memory stays bounded."""
END_OF_RUN_OFFSET = -1
"""The value that a run's last extent has in place of the offset of a next extent."""

_NEXT_OFFSET_STRUCT = Struct("<q")
_EXTENT_HEADER_STRUCT = Struct("<qIIIH")
"""The layout of an extent's header: the offset of the next extent; the size of this extent's data; the page's number of
rows, or 0 if the page continues in the next extent; and the offset and the length of the last row's position within the
page."""


@dataclass(slots=True)
class Run:
    """A run of pages in a `RunFile`, given by the offsets of its first and its last extent. Both are
    `END_OF_RUN_OFFSET` while it is empty."""

    first: int = END_OF_RUN_OFFSET
    last: int = END_OF_RUN_OFFSET


def default_temp_folder() -> str:
    """Return the first writable directory among $SQLITE_TMPDIR, $TMPDIR, /var/tmp, /usr/tmp and /tmp, or else ".".
    /var/tmp is preferred because /tmp is often in memory."""
    folders = (os.environ.get("SQLITE_TMPDIR", ""), os.environ.get("TMPDIR", ""), "/var/tmp", "/usr/tmp", "/tmp")
    return next((one for one in folders if os.access(one, os.W_OK | os.X_OK) and is_dir(Path(one))), ".")


class RunFile:
    """A temporary file that stores runs of pages. It is in `folder`, by default in `default_temp_folder()`, and `size`
    is its length.

    Its methods raise `CannotOpen` if the file cannot be written or read, as when the disk is full.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self.size = 0
        self._advice = "set TMPDIR" if folder is None else f"make room in {folder}"
        self._file = SpooledTemporaryFile(MAX_IN_MEMORY_BYTES, dir=str(folder or default_temp_folder()))  # noqa: SIM115
        self._free: deque[tuple[int, int]] = deque(maxlen=MAX_FREE_EXTENTS)

    def _temp_file_error(self, error: OSError) -> CannotOpen:
        return CannotOpen(f"the keys cannot be sorted in a temporary file ({error.strerror or error}): {self._advice}")

    def append(self, run: Run, entries: bytes, rows: int, last: tuple[bytes, bytes]) -> None:
        """Append the encoded page `entries` to `run`. The page has `rows` rows, at least one, and `last` is its last
        (position, payload)."""
        position, payload = last
        last_at = entries.rindex(position, 0, len(entries) - len(payload))
        file, rest = self._file, memoryview(entries)
        try:
            while rest:
                offset, size = self._allocate_extent(len(rest))
                if run.last == END_OF_RUN_OFFSET:
                    run.first = offset
                else:
                    file.seek(run.last)
                    file.write(_NEXT_OFFSET_STRUCT.pack(offset))
                file.seek(offset)
                file.write(
                    _EXTENT_HEADER_STRUCT.pack(
                        END_OF_RUN_OFFSET, size, rows if size == len(rest) else 0, last_at, len(position)
                    )
                )
                file.write(rest[:size])
                run.last, rest = offset, rest[size:]
            file.flush()
        except OSError as error:
            raise self._temp_file_error(error) from error

    def _allocate_extent(self, wanted: int) -> tuple[int, int]:
        """Allocate an extent for up to `wanted` bytes, and return its offset and its size. A free extent is reused if
        there is one, even if it is smaller."""
        if not self._free:
            offset, self.size = self.size, self.size + _EXTENT_HEADER_STRUCT.size + wanted
            return offset, wanted
        offset, size = self._free.pop()
        if size > wanted + _EXTENT_HEADER_STRUCT.size:
            self._free.append(
                (offset + _EXTENT_HEADER_STRUCT.size + wanted, size - wanted - _EXTENT_HEADER_STRUCT.size)
            )
        return offset, min(size, wanted)

    def pages(self, offset: int, *, take: bool = False) -> Iterator[tuple[Page, int, int]]:
        """Yield (page, its number of rows, offset of the next page) for the pages of a run, starting at `offset`. With
        `take`, each page's space is freed as it is read."""
        parts: list[bytes] = []
        while offset != END_OF_RUN_OFFSET:
            try:
                self._file.seek(offset)
                following, size, rows, last_at, length = _EXTENT_HEADER_STRUCT.unpack(
                    self._file.read(_EXTENT_HEADER_STRUCT.size)
                )
                parts.append(self._file.read(size))
            except OSError as error:
                raise self._temp_file_error(error) from error
            if take:
                self._free.append((offset, size))
            offset = following
            if rows:
                entries, parts = b"".join(parts), []
                yield Page(entries, entries[last_at : last_at + length]), rows, offset

    def close(self) -> None:
        """Remove the file."""
        with suppress(OSError):  # it tries again what `append` could not write
            self._file.close()
