"""Free space: a peer must stop accepting writes before it can no longer delete.

Even a delete needs space. So if little is free, on the disk or in LMDB's map, the alarm begins: the peer refuses writes
that need space, and accepts deletes. The alarm ends when a little more is free than at its beginning. Other programs
can take the rest of the disk; then a database still has what it owns (`shardkv.store.reserve`).

LMDB reuses the pages of deleted data, but does not give them back to the disk. So free pages in state/ do not help
log/ or other programs. If the disk is short of space and a database has many free pages, its file is shrunk
(`shrinking_helps`).
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from shardkv.store.engine import Engine
from shardkv.store.map_size import MAP_SETTING_NAMES

RESERVE_BYTES = 8 << 20
"""The disk space that each database of a peer preallocates (`shardkv.store.reserve`)."""
MAP_ALARM_THRESHOLD_BYTES = 64 << 20
"""The low-space alarm begins if less than this is free in LMDB's map."""
DISK_ALARM_THRESHOLD_BYTES = 64 << 20
"""The low-space alarm begins if less than this is free on the disk. For a large database, the threshold is up to twice
as high."""
MIN_SHRINK_GAIN_BYTES = 16 << 20
"""A database is shrunk only if that frees at least this much disk space."""
ALARM_HYSTERESIS_FACTOR = 1.25
"""The low-space alarm ends when the free space reaches its threshold times this factor."""
SHRINK_BELOW_FREE_BYTES = int(ALARM_HYSTERESIS_FACTOR * DISK_ALARM_THRESHOLD_BYTES)
"""No database is shrunk while the disk has at least this much free space."""
MIN_FREE_AFTER_COPY_BYTES = 4 << 20
"""The disk space that must remain free after a database has been copied, for example to shrink it."""
_UNLIMITED_BYTES = 1 << 50


@dataclass(frozen=True, slots=True)
class SpaceStatus:
    """The free space of a database, in bytes, and whether it is too little (`alarm`). `freed_bytes` is the part that
    consists of free pages inside the file. `wanted_bytes` is the additional disk space that would end the alarm for the
    disk, and `live_bytes` is the size of the pages with data."""

    map_free_bytes: int
    disk_free_bytes: int
    alarm: bool
    freed_bytes: int = 0
    wanted_bytes: int = 0
    live_bytes: int = 0


SIMULATED_DISK_FULL_CHECKS: list[Callable[[], bool]] = []
"""Callbacks that return True to make this process treat its disk as full. Only the peers of a test register one."""


def real_disk_free(path: Path) -> int:
    """Return the free space on the disk of `path`, in bytes. A file system that reports no size, such as ramfs, has no
    limit."""
    usage = shutil.disk_usage(path)
    return usage.free if usage.free or usage.total else _UNLIMITED_BYTES


def disk_free(path: Path) -> int:
    """Return `real_disk_free`, or 0 if a test has told this process that its disk is full
    (`SIMULATED_DISK_FULL_CHECKS`)."""
    free = real_disk_free(path)
    return 0 if any(seems_full() for seems_full in SIMULATED_DISK_FULL_CHECKS) else free


def shrinking_helps(engine: Engine, disk_free_bytes: int, least_bytes: int = MIN_SHRINK_GAIN_BYTES) -> bool:
    """Return whether the disk is short of space, this database can give much of it back, and there is space for the
    copy."""
    info = engine.info()
    freed = info.free_pages * info.page_size_bytes
    copy = info.used_bytes - freed
    return (
        disk_free_bytes < SHRINK_BELOW_FREE_BYTES
        and freed >= least_bytes
        and copy + MIN_FREE_AFTER_COPY_BYTES <= disk_free_bytes
    )


def format_shortage(spaces: Sequence[SpaceStatus], missing_bytes: int = 0) -> str:
    """Return a message that tells the operator how much space must be freed, and how, or "" if there is enough.

    The last of `spaces` belongs to the database that holds the keys. `missing_bytes` is the space that the writers need
    before they accept any work (`Writer.missing_bytes`).
    """
    if not missing_bytes and not any(space.alarm for space in spaces):
        return ""
    # Free pages inside the files do not count here.
    disk_left = min(space.disk_free_bytes - space.freed_bytes for space in spaces)
    map_left = min(space.map_free_bytes for space in spaces)
    wanted = max(space.wanted_bytes for space in spaces)
    if missing_bytes:
        wanted += missing_bytes + len(spaces) * RESERVE_BYTES  # the reserves are refilled first
    advice = f"its disk has {disk_left >> 20} MiB left; free at least {_mib_rounded_up(wanted)} MiB there"
    if missing_bytes:
        return f"out of space, not even deletes are accepted: {advice}"
    # If both are short, name the one with less left. If no database wants more of the disk, only a map can be short.
    map_is_short = map_left < ALARM_HYSTERESIS_FACTOR * MAP_ALARM_THRESHOLD_BYTES
    map_is_the_limit = (map_is_short and map_left < disk_left) or not wanted
    if map_is_the_limit:
        advice = f"its map has {map_left >> 20} MiB left; delete keys, or raise {MAP_SETTING_NAMES}, and start it again"
    else:
        advice += _advice_to_delete(spaces, disk_left, wanted)
    return f"short of space, only deletes are accepted: {advice}"


def _advice_to_delete(spaces: Sequence[SpaceStatus], disk_left: int, wanted: int) -> str:
    """Return the clause that offers deleting keys instead of freeing `wanted` bytes, or "" if that would not help."""
    *others, keys = spaces
    live = keys.live_bytes
    if not any(space.alarm for space in others) and live > wanted:  # free pages end only their own database's alarm
        return ", or delete keys"
    # Otherwise the file must shrink, which copies the keys that stay. Both bounds are estimates with a margin, since
    # too low a figure would leave the alarm on. The copy gets only half of the free disk, as the deletes use some of it
    # first. And the file must give back `wanted` plus `MIN_SHRINK_GAIN_BYTES`, below which it is not shrunk at all.
    may_stay = min(disk_left // 2, live + keys.freed_bytes - wanted - MIN_SHRINK_GAIN_BYTES)
    # Deletes need space too, so a nearly full disk gets no such advice. Room for a copy of all keys is enough. For a
    # large database, half of the alarm's threshold counts as enough: a rule of thumb, which still gives the advice
    # after a fast load has overshot the alarm.
    has_room_to_delete = disk_left >= min(live + MIN_FREE_AFTER_COPY_BYTES, DISK_ALARM_THRESHOLD_BYTES // 2)
    # At 0, deleting all keys would not be enough. At `live`, no key stands in the way of shrinking.
    if 0 < may_stay < live and has_room_to_delete:
        return f", or delete {_mib_rounded_up(live - may_stay)} of its {_mib_rounded_up(live)} MiB of keys"
    return ""


def _mib_rounded_up(size_bytes: int) -> int:
    return -(-size_bytes >> 20)


class SpaceMonitor:
    """The monitor of the free space of one database. Call `poll` every second, on the engine's thread.

    Free pages inside the file count as free space, because the next commits use them.
    """

    def __init__(
        self,
        engine: Engine,
        directory: Path,
        *,
        map_reserve_bytes: int = MAP_ALARM_THRESHOLD_BYTES,
        disk_reserve_bytes: int = DISK_ALARM_THRESHOLD_BYTES,
        disk_free_bytes: Callable[[Path], int] = disk_free,
    ) -> None:
        self.engine = engine
        self.directory = directory
        self.map_reserve_bytes = map_reserve_bytes
        self.disk_reserve_bytes = disk_reserve_bytes
        self._disk_free_bytes = disk_free_bytes
        self._alarm = False

    def poll(self) -> SpaceStatus:
        """Measure the free space, and update the alarm.

        Raises `EngineFenced` after the engine's end, and `OSError` if the directory is gone."""
        info = self.engine.info()
        freed = info.free_pages * info.page_size_bytes
        map_free = info.map_size_bytes - info.used_bytes + freed
        free = self._disk_free_bytes(self.directory) + freed
        factor = ALARM_HYSTERESIS_FACTOR if self._alarm else 1.0
        # The database that fills the disk must stop first. Otherwise deletes in it would not help log/ and other peers
        # on the same disk: their alarms would last until nearly everything is deleted.
        disk_reserve = self.disk_reserve_bytes + min(info.used_bytes // 8, self.disk_reserve_bytes)
        self._alarm = map_free < self.map_reserve_bytes * factor or free < disk_reserve * factor
        wanted = max(0, int(disk_reserve * ALARM_HYSTERESIS_FACTOR) - free) if self._alarm else 0
        return SpaceStatus(map_free, free, self._alarm, freed, wanted, info.used_bytes - freed)
