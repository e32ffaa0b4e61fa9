"""Closing what a dead program has open that the simulator has not tracked: memory maps, raw files, and views of a
database's memory.

C code creates these objects, so they are found by scanning all objects that were created since the world began.
"""

from __future__ import annotations

import ctypes
import errno
import gc
import io
import mmap
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from shardkv.tools.testkit.world.base.cpython_patching import buffer_address
from shardkv.tools.testkit.world.base.current import refuse
from shardkv.tools.testkit.world.files.descriptors import path_of_fd

_MS_ASYNC = 1


def close_untracked_handles(folder: Path) -> None:
    """Close the writable raw files, memory maps and memory views that refer to files in `folder`, or to unmapped
    memory.

    Call this after the dead host's databases are closed. Otherwise its `finally` blocks could change a file through
    these objects, or read unmapped memory and crash the interpreter.
    """
    objects = gc.get_objects()
    kinds = {kind for kind in set(map(type, objects)) if kind in (memoryview, io.FileIO) or issubclass(kind, mmap.mmap)}
    found = [each for each in objects if type(each) in kinds]
    del objects
    regions: list[tuple[range, str]] = []

    def is_of_the_dead(buffer: Any) -> bool:
        """Return whether the memory of `buffer` maps a file in the folder, or is not mapped any more."""
        if sys.platform == "darwin":
            return _is_unmapped(buffer)
        regions[:] = regions or _memory_maps()
        address = buffer_address(buffer)
        return all(file.startswith(f"{folder}/") for addresses, file in regions if address in addresses)

    for each in sorted(found, key=lambda each: type(each) is not memoryview):  # a map with a view cannot be closed
        with suppress(OSError, ValueError, BufferError):  # it is closed already, or C code holds it
            if type(each) is io.FileIO:
                if each.writable() and Path(path_of_fd(each.fileno())).is_relative_to(folder):
                    each.close()
            elif type(each) is not memoryview:
                if is_of_the_dead(each):
                    each.close()
            elif (each.obj is None or isinstance(each.obj, mmap.mmap)) and each.nbytes and is_of_the_dead(each):
                each.release()


def _is_unmapped(buffer: Any) -> bool:
    """Return whether the memory of the view `buffer` has been unmapped. This is for macOS, which has no
    /proc/self/maps.

    Raises `NotSimulated` for an open memory map, or a view of one.
    """
    address = buffer_address(buffer)  # first, because it raises for a closed map
    if type(buffer) is not memoryview or buffer.obj is not None:
        raise refuse("a crash beside an open memory map on macOS", "close the map first, or run this test on Linux")
    page = ctypes.c_void_p(address - address % mmap.PAGESIZE)
    failed = ctypes.CDLL(None, use_errno=True).msync(page, ctypes.c_size_t(mmap.PAGESIZE), _MS_ASYNC)
    return bool(failed) and ctypes.get_errno() == errno.ENOMEM


def _memory_maps() -> list[tuple[range, str]]:
    """Return the address range of each memory region of this process, with the path of the file that it maps, if
    any."""
    regions = []
    for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines():
        addresses, *others = line.split(maxsplit=5)
        begin, end = addresses.split("-")
        regions.append((range(int(begin, 16), int(end, 16)), "".join(others[4:])))
    return regions
