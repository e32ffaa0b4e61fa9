"""A database owns disk space: commits go on when another program fills the disk, and then wait instead of failing."""

import errno
import os
import subprocess
from contextlib import closing, suppress

import pytest
import trio

from shardkv.store import reserve as module
from shardkv.store.directory import end_ownership, share_ownership
from shardkv.store.engine import CannotOpen
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.reserve import Reserve, release_reserve
from shardkv.store.space import RESERVE_BYTES
from shardkv.store.stamp import Stamp
from shardkv.store.writer import ThreadWriter
from tests.support.small_disks import MIB, disk_filler, small_disk

STAMP, TABLES = Stamp("state", b"c" * 16, 1, 2, 3), ("meta", "rows")
KINDS = pytest.mark.parametrize("kind", ["tmpfs", "ext4"])


def opened(folder):
    if not (folder / "db").exists():
        LmdbEngine.create(folder / "db", TABLES, STAMP, lambda txn: None)
    return closing(LmdbEngine.open(folder / "db", TABLES, STAMP))


@pytest.mark.linux("the reserve")
def test_the_reserve_takes_disk_space_and_leaves_the_length_of_the_file(tmp_path):
    with opened(tmp_path) as engine:
        reserve = Reserve(engine)
        for number in range(12):
            with engine.write() as txn:
                txn.put("rows", bytes([number]), bytes(MIB))
                assert reserve.commit_shortfall(txn) == 0
            stat = (tmp_path / "db" / "data.mdb").stat()
            assert stat.st_size == engine.used_bytes()
            assert RESERVE_BYTES - 3 * MIB < stat.st_blocks * 512 - stat.st_size <= RESERVE_BYTES + MIB


@pytest.mark.linux("the reserve")
def test_the_reserve_is_given_back_only_while_nobody_can_write(tmp_path, monkeypatch):
    def has_reserve_after_release():
        release_reserve(path)
        return (path / "data.mdb").stat().st_blocks * 512 > RESERVE_BYTES // 2

    def truncate_while_a_writer_arrives(*args, truncate=os.truncate):
        with suppress(CannotOpen):
            end_ownership(share_ownership(path)[0])
            pytest.fail("a writer could have extended the file, and would now lose those pages")
        truncate(*args)

    path = tmp_path / "db"
    with opened(tmp_path) as engine:
        with engine.write() as txn:
            txn.put("rows", b"key", b"value")
            assert Reserve(engine).commit_shortfall(txn) == 0
        assert has_reserve_after_release()
    sharer, _ = share_ownership(path)
    assert has_reserve_after_release()
    end_ownership(sharer)
    data = (path / "data.mdb").read_bytes()
    monkeypatch.setattr(os, "truncate", truncate_while_a_writer_arrives)
    assert not has_reserve_after_release()
    assert (path / "data.mdb").read_bytes() == data


@pytest.mark.parametrize("last_page", ["sound", "damaged"])
@pytest.mark.linux("the reserve")
def test_a_reserve_that_is_a_part_of_the_length_is_given_back_without_any_data(tmp_path, last_page):
    file = tmp_path / "db" / "data.mdb"
    with opened(tmp_path) as engine:
        assert Reserve(engine)._allocate(0, 4 * RESERVE_BYTES) == 0  # as XFS does when a file grows quickly
        with engine.write() as txn:
            txn.put("rows", b"key", b"x" * 5 * MIB)
        used, page_bytes = engine.used_bytes(), engine.info().page_size_bytes
    assert file.stat().st_size == used + RESERVE_BYTES
    if last_page == "damaged":
        with file.open("r+b") as stream:
            for page in (0, 1):
                os.pwrite(stream.fileno(), bytes(8), page * page_bytes + 136)
    data = file.read_bytes()[:used]
    release_reserve(file.parent)
    assert file.stat().st_blocks * 512 < used + MIB and file.read_bytes() == data


@pytest.mark.parametrize(
    ("code", "free", "lacks"),
    [
        (errno.EOPNOTSUPP, 9, False),
        (errno.EOPNOTSUPP, 0, True),
        pytest.param(errno.EDQUOT, 99, True, marks=pytest.mark.linux("the reserve")),
    ],
)
def test_without_allocation_the_free_space_counts_unless_a_quota_is_used_up(tmp_path, monkeypatch, code, free, lacks):
    monkeypatch.setattr(Reserve, "_allocate", lambda *args: code)
    monkeypatch.setattr(module, "disk_free", lambda path: free * MIB)
    with opened(tmp_path) as engine, engine.write() as txn:
        reserve = Reserve(engine)
        txn.put("rows", b"k", bytes(MIB))
        assert (reserve.commit_shortfall(txn) > MIB, reserve.missing_bytes() > 0) == (lacks, lacks)


@pytest.mark.system
@KINDS
@pytest.mark.parametrize(("rows", "size", "inline"), [(1, 300_000, True), (200, 2100, False), (300, 30, False)])
async def test_a_commit_uses_the_reserve_then_waits_and_goes_on_when_space_is_back(tmp_path, kind, rows, size, inline):
    def job(txn):
        for _ in range(rows):
            txn.put("rows", os.urandom(40), bytes(size))

    with small_disk(tmp_path / "disk", kind, 64) as disk, opened(disk) as engine:
        fatal, done = [], []
        writer = ThreadWriter(engine, fatal.append, reserve=Reserve(engine), stall_s=60)
        with closing(writer):
            with disk_filler(disk) as wait_until_full:
                wait_until_full()
                refused_at = None
                while not (writer.waits_for_space or fatal):
                    refused_at = refused_at or (len(done) if writer.missing_bytes() else None)
                    writer.commit_s = 0.0
                    (writer.submit_inline if inline else writer.submit)(job, done.append)
                    writer.commit_inline()
                    await writer.drain()
                committed, finished = len(done), writer.finished
                assert not fatal and engine.used_bytes() > RESERVE_BYTES // 2 and 0 < refused_at < committed
                while writer.finished < finished + 2:  # so it does not look like a disk that hangs
                    await trio.sleep(0.05)
                assert len(done) == committed and writer.missing_bytes()
            while len(done) == committed and not fatal:
                await trio.sleep(0.05)
            assert not fatal and not writer.missing_bytes() and engine.records("rows") == rows * (committed + 1)


@pytest.mark.system
@KINDS
async def test_the_reserve_outlives_its_process_and_a_waiting_job_ends_quietly(tmp_path, kind):
    with small_disk(tmp_path / "disk", kind, 64) as disk:
        with opened(disk) as engine:
            Reserve(engine)
        with disk_filler(disk) as wait_until_full:
            wait_until_full()
            with opened(disk) as engine:
                fatal = []
                with closing(ThreadWriter(engine, fatal.append, reserve=Reserve(engine))) as writer:
                    for key, size in ((b"fits", 3 * MIB), (b"waits", 6 * MIB)):
                        writer.submit(lambda txn, key=key, size=size: txn.put("rows", key, bytes(size)), lambda _: None)
                    await writer.drain()
                await trio.sleep(0.01)
                assert writer.waits_for_space and not fatal and engine.records("rows") == 1


@pytest.mark.linux("the reserve")
def test_a_file_with_holes_keeps_its_reserve(tmp_path):
    with opened(tmp_path) as engine, engine.write() as txn:
        txn.put("rows", b"zeros", bytes(3 * MIB))
        txn.put("rows", b"after them", os.urandom(4 * MIB))
    data = tmp_path / "db" / "data.mdb"
    subprocess.run(["cp", "--sparse=always", data, tmp_path / "copy"], check=True)
    assert (tmp_path / "copy").replace(data).stat().st_blocks * 512 < 5 * MIB
    with opened(tmp_path) as engine:
        reserve = Reserve(engine)
        for number, size in enumerate((1, 1, 5 * MIB, 1)):
            with engine.write() as txn:
                txn.put("rows", bytes([number]), bytes(size))
                assert reserve.commit_shortfall(txn) == 0
        assert data.stat().st_blocks * 512 - engine.used_bytes() > RESERVE_BYTES - MIB
