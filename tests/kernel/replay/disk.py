"""A disk that records its writes and flushes, and the states that a power cut can leave of it.

QEMU's driver `blklogwrites` does the recording, without a guest: it serves a file through FUSE, and a loop device turns
that file into a disk. The log has the format of Linux's dm-log-writes.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.kernel.trial import Failed, mounted, run, running, wait_for

IMAGE_BYTES = 512 << 20
SECTOR_BYTES = 512
BLOCK_BYTES = 4096
"""A power cut can tear a write into pieces of this size."""
LOG_ENTRY = struct.Struct("<QQQ")
"""The first sector, the number of sectors, and the flags. An entry fills one sector, and its data follows."""
FLUSH_FLAG = 1
MOUNT_OPTIONS = ("--options", "loop,nodiscard")


class Write(NamedTuple):
    offset: int
    data: bytes


class Interval(NamedTuple):
    """The writes between two flushes, and the position of the second flush in the log."""

    writes: list[Write]
    end: int


def make_file_system(image: Path, kind: str) -> None:
    with image.open("wb") as file:
        file.truncate(IMAGE_BYTES)
    run(f"mkfs.{kind}", "-q", image)


def copy_image(source: Path, target: Path) -> None:
    run("cp", "--sparse=always", source, target)


def apply_writes(image: Path, writes: Iterable[Write]) -> None:
    with image.open("r+b") as file:
        for offset, data in writes:
            os.pwrite(file.fileno(), data, offset)


@contextmanager
def recording(image: Path, log: Path, folder: Path) -> Iterator[None]:
    """Mount `image` on `folder`, and record in `log` what the kernel does to it."""
    served = image.with_suffix(".fuse")
    served.touch()
    log.touch()
    files = f"file.driver=file,file.filename={image},log.driver=file,log.filename={log}"
    device = f"blklogwrites,node-name=disk,log-sector-size={SECTOR_BYTES},{files}"
    export = f"fuse,id=export,node-name=disk,mountpoint={served},writable=on,allow-other=off"
    with running("qemu-storage-daemon", "--blockdev", device, "--export", export) as daemon:
        wait_for("QEMU to serve the disk", lambda: served.stat().st_size or daemon.poll() is not None)
        with mounted(served, folder, *MOUNT_OPTIONS):
            yield


def read_intervals(log: Path) -> list[Interval]:
    """Return the intervals that have writes, and a last one without any, whose state is the disk at the end."""
    intervals, writes = [], list[Write]()
    with log.open("rb") as file:
        file.seek(SECTOR_BYTES)  # past the log's header
        while entry := file.read(SECTOR_BYTES):
            sector, sectors, flags = LOG_ENTRY.unpack_from(entry)
            if flags == 0:
                data = file.read(sectors * SECTOR_BYTES)
                for start in range(0, len(data), BLOCK_BYTES):
                    writes.append(Write(sector * SECTOR_BYTES + start, data[start : start + BLOCK_BYTES]))
            elif flags != FLUSH_FLAG:
                raise Failed(f"the recording has an entry that is neither a write nor a flush: its flags are {flags}")
            elif writes:
                intervals.append(Interval(writes, file.tell() - SECTOR_BYTES))
                writes = []
        return [*intervals, Interval(writes, file.tell())]
