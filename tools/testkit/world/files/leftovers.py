"""What a dead program has open without our knowledge: maps of its files, raw files, and views of a database's memory.

C code makes these objects, so they are looked for among all that were made since the world began.
"""

from __future__ import annotations

import gc
import io
import mmap
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from shardkv.tools.testkit.world.base.redirects import address_of


def close_leftovers(folder: Path) -> None:
    """The databases of the host with this folder are closed. Through what is left, its `finally` blocks could change a file,
    or read memory that is gone: that would end the interpreter."""
    objects = gc.get_objects()
    kinds = {kind for kind in set(map(type, objects)) if kind in (memoryview, io.FileIO) or issubclass(kind, mmap.mmap)}
    found = [each for each in objects if type(each) in kinds]
    del objects
    regions: list[tuple[range, str]] = []

    def is_of_the_dead(buffer: Any) -> bool:
        """Its memory is a file of the folder, or is gone."""
        regions[:] = regions or _regions()
        address = address_of(buffer)
        return all(file.startswith(f"{folder}/") for addresses, file in regions if address in addresses)

    for each in sorted(found, key=lambda each: type(each) is not memoryview):  # a map with a view cannot be closed
        with suppress(OSError, ValueError, BufferError):  # it is closed already, or C code holds it
            if type(each) is io.FileIO:
                if each.writable() and Path(f"/proc/self/fd/{each.fileno()}").readlink().is_relative_to(folder):
                    each.close()
            elif type(each) is not memoryview:
                if is_of_the_dead(each):
                    each.close()
            elif (each.obj is None or isinstance(each.obj, mmap.mmap)) and each.nbytes and is_of_the_dead(each):
                each.release()


def _regions() -> list[tuple[range, str]]:
    """The memory of this process, and the files that it shows."""
    regions = []
    for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines():
        addresses, *others = line.split(maxsplit=5)
        begin, end = addresses.split("-")
        regions.append((range(int(begin, 16), int(end, 16)), "".join(others[4:])))
    return regions
