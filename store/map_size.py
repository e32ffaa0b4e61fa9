"""The size of a database's map. LMDB maps the whole database into the address space, and it cannot grow beyond that.

A map takes no memory and no disk space, but it counts for `ulimit -v`. Its size is chosen each time a database is
opened.
"""

from __future__ import annotations

import os
import resource
from contextlib import suppress
from pathlib import Path

from shardkv.store.engine import CannotOpen

MAP_SIZE_ENV_VAR = "SHARDKV_MAP_BYTES"
MAP_SETTING_NAMES = f"`map_bytes` in a peer's settings, or {MAP_SIZE_ENV_VAR}"
"""The names of the setting, for messages."""
DEFAULT_MAP_BYTES = 16 << 30
MIN_MAP_BYTES, MAX_MAP_BYTES = 256 << 20, 1 << 45
"""The range of the setting."""
MAP_HEADROOM_BYTES = 32 << 20
"""The minimum by which a map exceeds its file, because deletes need space too. It is less than the reserve in
`shardkv.store.space`, so reopening a full database does not make room for more writes."""


def map_size(file_bytes: int, wanted_bytes: int | None = None) -> int:
    """Return the map size for a database file of `file_bytes`: `wanted_bytes` if given, else the value of
    SHARDKV_MAP_BYTES, else `default_map_size`. It exceeds the file by at least `MAP_HEADROOM_BYTES`.

    Raises `CannotOpen` if the environment variable is invalid.
    """
    if wanted_bytes is None and (text := os.environ.get(MAP_SIZE_ENV_VAR, "").strip()):
        wanted_bytes = int(text) if text.isascii() and text.isdecimal() and len(text) < 20 else 0
        if not MIN_MAP_BYTES <= wanted_bytes <= MAX_MAP_BYTES:
            raise CannotOpen(
                f"{MAP_SIZE_ENV_VAR} must be a number of bytes from {MIN_MAP_BYTES} to {MAX_MAP_BYTES}, not {text!r:.40}"
            )
    return (
        default_map_size(file_bytes)
        if wanted_bytes is None
        else _round_up_to_pages(max(wanted_bytes, file_bytes + MAP_HEADROOM_BYTES))
    )


def default_map_size(file_bytes: int) -> int:
    """Return the default map size: `DEFAULT_MAP_BYTES`, or twice `file_bytes` if that is more.

    If the address space is limited, the database may grow by a third of what is left: a peer has two databases, and
    needs memory too.
    """
    room = max(DEFAULT_MAP_BYTES - file_bytes, file_bytes)
    limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    if limit != resource.RLIM_INFINITY:
        room = min(room, (limit - _used_address_space() - file_bytes) // 3)
    return _round_up_to_pages(file_bytes + max(room, MAP_HEADROOM_BYTES))


def reader_map_size(file_bytes: int) -> int:
    """Return the map size for reading a file that another process is still extending.

    LMDB refuses new transactions once the file has outgrown the map, and cannot resize it while one is open. If the
    address space is limited, the map is kept small, because the reader needs that space as memory. `shardkv inspect`
    can then fail with MDB_MAP_RESIZED, if a running peer's file grows by more than `MAP_HEADROOM_BYTES` meanwhile.
    """
    is_limited = resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY
    return _round_up_to_pages(file_bytes + MAP_HEADROOM_BYTES) if is_limited else default_map_size(file_bytes)


def _round_up_to_pages(size_bytes: int) -> int:
    """Round up to a multiple of 64 KiB, and so of every possible page size."""
    return -(-size_bytes >> 16) << 16


def _used_address_space() -> int:
    """Return how much of its address space this process uses; 0 on a system that does not report it."""
    with suppress(OSError):
        return int(Path("/proc/self/statm").read_bytes().split()[0]) * resource.getpagesize()
    return 0
