"""A commit that does not return ends the peer, whatever it was to write; a pause of the process does not. What deletes
have freed goes back to a disk that is short of space."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import pytest
import trio
import trio.testing

from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.disk import (
    DISK_CHECK_INTERVAL_S,
    MIN_LOG_SHRINK_GAIN_BYTES,
    open_disk,
    open_shrinking_if_needed,
    watch_disk,
)
from shardkv.raftlog.storage import LOG_TABLES, init_log_of_new_voter
from shardkv.raftlog.types import Member, Membership
from shardkv.store.engine import WriteTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.store.space import MIN_SHRINK_GAIN_BYTES
from shardkv.store.stamp import Stamp
from shardkv.store.writer import CommitStalled, StallDetector
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions, SimWriter
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate


def writer_of(world: SimWorld, commit_s: float) -> SimWriter:
    """A writer whose every commit takes this long."""
    conditions = DiskConditions(commit_s=(commit_s, commit_s))
    return SimWriter(
        MemoryEngine(MemoryDisk(("t",))), world.net.later, world.rng("disk"), lambda error: None, conditions
    )


def write(txn: WriteTxn) -> None:
    txn.put("t", b"k", b"v")


async def watched(writer: SimWriter, limit_s: float, seconds: float) -> list[BaseException]:
    """What the watching calls fatal in so many seconds."""
    found: list[BaseException] = []
    with trio.move_on_after(seconds):
        await watch_disk(Path("/"), (), ((writer, limit_s),), on_shortage=print, trouble=print, fatal=found.append)
    return found


def test_a_commit_that_does_not_return_is_fatal() -> None:
    async def body(world: SimWorld) -> None:
        writer = writer_of(world, commit_s=1e6)
        writer.submit(write, lambda _: None)
        began = trio.current_time()
        (error,) = await watched(writer, 5.0, 60.0)
        assert isinstance(error, CommitStalled) and "the disk hangs" in str(error)
        assert 5.0 <= trio.current_time() - began <= 5.0 + 2 * DISK_CHECK_INTERVAL_S

    simulate(body)


def test_a_slow_disk_that_goes_on_is_not() -> None:
    async def body(world: SimWorld) -> None:
        writer = writer_of(world, commit_s=4.5)
        for _ in range(10):
            writer.submit(write, lambda _: None)
        assert await watched(writer, 5.0, 60.0) == []
        assert writer.commits == 10 and writer.busy_since is None

    simulate(body)


def test_a_pause_between_two_looks_counts_as_one() -> None:
    async def body(world: SimWorld) -> None:
        writer = writer_of(world, commit_s=1e6)
        writer.submit(write, lambda _: None)
        patience = StallDetector(3.0, DISK_CHECK_INTERVAL_S)
        for _ in range(3):
            assert writer.busy_since is not None
            patience.poll(writer.finished)
            await trio.sleep(500.0)
        with pytest.raises(CommitStalled):
            patience.poll(writer.finished)

    simulate(body)


@pytest.mark.medium
def test_a_state_is_shrunk_at_its_opening_where_that_helps_the_disk(tmp_path: Path) -> None:
    path, stamp, tables = tmp_path / "state", Stamp("state", b"c" * 16, 1, 2, 3), ("meta", "rows")
    LmdbEngine.create(path, tables, stamp, lambda txn: None)
    engine = LmdbEngine.open(path, tables, stamp)
    with engine.write() as txn:
        txn.put("rows", b"deleted", bytes(2 * MIN_SHRINK_GAIN_BYTES))
        txn.put("rows", b"kept", b"v")
    with engine.write() as txn:
        txn.delete("rows", b"deleted")
    engine.close()
    before = (path / "data.mdb").stat().st_size
    for free_mib, helps in ((500, False), (3, False), (60, True)):  # enough; no room for the copy; short
        engine = open_shrinking_if_needed(path, tables, stamp, {path: free_mib << 20}.__getitem__)
        with engine.read() as txn:
            assert txn.get("rows", b"kept") == b"v"
        engine.close()
        assert ((path / "data.mdb").stat().st_size < before) is helps, f"{free_mib} MiB free"


@pytest.mark.medium
@pytest.mark.parametrize("kept_bytes", [2 * MIN_SHRINK_GAIN_BYTES, MIN_LOG_SHRINK_GAIN_BYTES + MIN_SHRINK_GAIN_BYTES])
def test_a_log_that_was_long_is_shrunk_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kept_bytes: int) -> None:
    """Otherwise a group would have less room for good after a follower was away."""
    stamp, machine = Stamp("log", b"c" * 16, 0, 0, 1), KvMachine()
    LmdbEngine.create(
        tmp_path / "log", LOG_TABLES, stamp, lambda txn: init_log_of_new_voter(txn, Membership((Member(0, 1),)))
    )
    with closing(LmdbEngine.open(tmp_path / "log", LOG_TABLES, stamp)) as log:
        with log.write() as txn:
            txn.put("entries", bytes(8), bytes(kept_bytes))
        with log.write() as txn:
            txn.delete("entries", bytes(8))
    usage = shutil.disk_usage(tmp_path)._replace(free=60 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    disk = open_disk(tmp_path, stamp, machine, 0)
    with closing(disk.log), closing(disk.state):
        assert (disk.log.info().used_bytes < MIN_SHRINK_GAIN_BYTES) is (kept_bytes > MIN_LOG_SHRINK_GAIN_BYTES)
