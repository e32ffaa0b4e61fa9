"""Free space: when the alarm begins and ends, and what the operator is told."""

from __future__ import annotations

from pathlib import Path

import pytest

from shardkv.store.engine import EngineFenced
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.store.space import SpaceMonitor, SpaceStatus, format_shortage

MIB = 1 << 20


class Disk:
    """How much the disk has, for whoever asks."""

    def __init__(self, free_bytes: int) -> None:
        self.free_bytes = free_bytes

    def __call__(self, path: Path) -> int:
        return self.free_bytes


def test_the_alarm_begins_below_the_reserve_and_ends_by_itself_a_little_above_it(tmp_path: Path) -> None:
    disk = Disk(100 * MIB)
    engine = MemoryEngine(MemoryDisk(("t",)))
    monitor = SpaceMonitor(engine, tmp_path, map_reserve_bytes=1, disk_reserve_bytes=64 * MIB, disk_free_bytes=disk)
    alarms = []
    for free_mib in (100, 65, 63, 65, 79, 81, 65, 10, 200):
        disk.free_bytes = free_mib * MIB
        alarms.append(monitor.poll().alarm)
    assert alarms == [False, False, True, True, True, False, False, True, False]


def test_a_map_that_fills_up_raises_it_too(tmp_path: Path) -> None:
    engine = MemoryEngine(MemoryDisk(("t",)))
    size = engine.info().map_size_bytes
    monitor = SpaceMonitor(engine, tmp_path, map_reserve_bytes=size - 1000, disk_free_bytes=Disk(1 << 40))
    assert not monitor.poll().alarm
    with engine.write() as txn:
        txn.put("t", b"k", bytes(2000))
    space = monitor.poll()
    assert space.alarm and space.map_free_bytes < size - 2000
    with engine.write() as txn:
        txn.delete("t", b"k")
    assert not SpaceMonitor(engine, tmp_path, map_reserve_bytes=1, disk_free_bytes=Disk(1 << 40)).poll().alarm


def test_who_fills_a_disk_stops_before_who_shares_it_is_short(tmp_path: Path) -> None:
    """With one reserve for both, the log would be short of space for ever: deletes make room in the state's file
    only."""
    disk = Disk(2 * MIB - 1)
    state, log = (MemoryEngine(MemoryDisk(("t",))) for _ in range(2))
    looks = [
        SpaceMonitor(engine, tmp_path, map_reserve_bytes=1, disk_reserve_bytes=MIB, disk_free_bytes=disk).poll
        for engine in (state, log)
    ]
    with state.write() as txn:
        txn.put("t", b"k", bytes(8 * MIB))
    assert [look().alarm for look in looks] == [True, False]
    with state.write() as txn:
        txn.delete("t", b"k")
    assert [look().alarm for look in looks] == [False, False]


def test_nobody_looks_at_a_dead_engine(tmp_path: Path) -> None:
    engine = MemoryEngine(MemoryDisk(("t",)))
    monitor = SpaceMonitor(engine, tmp_path)
    engine.fence()
    with pytest.raises(EngineFenced):
        monitor.poll()


def space(disk, *, freed=0, wanted=0, live=1, map_free=10_000, alarm=None):
    """In MiB."""
    alarm = bool(wanted) if alarm is None else alarm
    return SpaceStatus(map_free * MIB, (disk + freed) * MIB, alarm, freed * MIB, wanted * MIB, live * MIB)


@pytest.mark.parametrize(
    ("log", "state", "missing", "ending"),
    [
        (space(70), space(70, wanted=30, live=160), 0, "70 MiB left; free at least 30 MiB there, or delete keys"),
        (space(70), space(70, wanted=30, live=20), 0, "free at least 30 MiB there"),  # all keys would not be enough
        # log/ gains nothing until state/ is shrunk
        (space(49, wanted=31), space(49, wanted=34, live=158), 0, "there, or delete 134 of its 158 MiB of keys"),
        (space(60, wanted=20), space(60, wanted=25, live=50), 0, "there, or delete 41 of its 50 MiB of keys"),
        (space(11, wanted=69), space(11, wanted=72, live=160), 0, "free at least 72 MiB there"),
        (space(0, wanted=80), space(0, wanted=90, live=160), 1, "0 MiB left; free at least 107 MiB there"),
        (
            space(70),
            space(70),
            5 * MIB,
            "not even deletes are accepted: its disk has 70 MiB left; free at least 21 MiB there",
        ),
        (space(500), space(500, map_free=60, alarm=True), 0, "and start it again"),
        # A large database wants more of the disk than of its map, which must have 80 MiB for the alarm to end.
        (space(110), space(110, wanted=50, live=900, map_free=100), 0, "free at least 50 MiB there, or delete keys"),
        (space(110), space(110, wanted=50, live=900, map_free=70), 0, "and start it again"),
    ],
)
def test_the_advice_says_how_much_to_free_and_names_deletes_only_if_they_help(log, state, missing, ending):
    told = format_shortage([log, state], missing)
    assert told.endswith(ending)
    assert ("only deletes are accepted" in told) == (not missing)


def test_freeing_what_the_advice_says_ends_the_alarm(tmp_path):
    disk = Disk(10 * MIB)
    monitor = SpaceMonitor(MemoryEngine(MemoryDisk(("t",))), tmp_path, map_reserve_bytes=1, disk_free_bytes=disk)
    disk.free_bytes += monitor.poll().wanted_bytes - 1
    assert monitor.poll().alarm
    disk.free_bytes += 1
    assert format_shortage([monitor.poll()]) == ""
