"""The scrub reads each record once a round, in short steps, and reports each damaged one."""

import pytest

from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.store.scrub import Scrubber
from tests.store.boxes import STAMP, TABLES


def filled(count: int = 25) -> MemoryDisk:
    disk = MemoryDisk(("a", "b"))
    with MemoryEngine(disk).write() as txn:
        for number in range(count):
            for table in ("a", "b"):
                txn.put(table, bytes([number]), b"x" * 10)
    return disk


def test_a_round_sees_every_record_once_however_small_the_steps() -> None:
    for records, size_bytes in ((1, 1 << 20), (7, 1 << 20), (1000, 30), (1000, 1 << 20)):
        scrub = Scrubber(MemoryEngine(filled()), ("a", "b"))
        while not scrub.passes:
            before = scrub.records
            assert scrub.step(records, size_bytes) == []
            assert scrub.records - before <= min(records, size_bytes // 11 + 1)
        assert scrub.records == 50


def test_every_damaged_record_is_told_each_round_and_hides_none_behind_it() -> None:
    disk = filled()
    for table, key in (("a", 0), ("a", 1), ("a", 24), ("b", 13)):
        disk.corrupt(table, bytes([key]))
    scrub = Scrubber(MemoryEngine(disk), ("a", "b"))
    for rounds in (1, 2):
        found = []
        while scrub.passes < rounds:
            found += scrub.step(10, 1 << 20)
        assert [(error.table, error.key[0]) for error in found] == [("a", 0), ("a", 1), ("a", 24), ("b", 13)]


def test_what_comes_behind_the_scrub_is_seen_in_the_next_round() -> None:
    disk = filled()
    scrub = Scrubber(MemoryEngine(disk), ("a",))
    scrub.step(10, 1 << 20)
    disk.corrupt("a", bytes([3]))
    found = []
    while scrub.passes < 2:
        found += scrub.step(10, 1 << 20)
    assert [error.key for error in found] == [bytes([3])]


@pytest.mark.parametrize("records", [1, 100])
@pytest.mark.parametrize(("key", "becomes"), [(22, 0), (22, 21), (22, 23), (22, 99), (30, 0), (13, 99)])
def test_a_key_out_of_order_is_told_once_as_damage_of_its_table_and_the_round_ends(path, records, key, becomes) -> None:
    damaged = b"key-%02d" % becomes
    engine = LmdbEngine.open(path, TABLES, STAMP)
    with engine.write() as txn:
        for number in range(10, 35):
            txn.put("a", b"key-%d" % number, b"x")
    engine.close()
    file = path / "data.mdb"
    file.write_bytes(file.read_bytes().replace(b"key-%d" % key, damaged))  # a search looks at 22 first
    engine = LmdbEngine.open(path, TABLES, STAMP)
    scrub, found = Scrubber(engine, ("a",)), []
    for _ in range(50):
        if not scrub.passes:
            found += scrub.step(records, 1 << 20)
    engine.close()
    assert (scrub.passes, [error.key for error in found]) == (1, [b""])
    assert damaged.hex() in found[0].why
