"""A file that a test overwrites under a running peer is skipped by the audit, and the peer's own writes never are."""

from contextlib import closing, suppress

import pytest

from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.stamp import Stamp
from shardkv.testing import Simulation, start_cluster
from shardkv.tools.testkit.audit import running
from shardkv.tools.testkit.audit.overwrites import OutsideOverwriteDetector
from tests.support.waiting import eventually

STAMP = Stamp("log", bytes(16), 1, 0, 1)


@pytest.fixture
def engine(tmp_path):
    LmdbEngine.create(tmp_path / "log", ["meta"], STAMP, lambda txn: None)
    with closing(LmdbEngine.open(tmp_path / "log", ["meta"], None)) as opened:
        yield opened


def commit(engine, times):
    for number in range(times):
        with engine.write() as txn:
            txn.put("meta", b"number", b"%d" % number)


def overwrite(file, contents):
    with file.open("r+b") as opened:
        opened.write(contents)


def test_the_engines_own_transactions_are_no_overwrite(engine):
    detector = OutsideOverwriteDetector(engine)
    commit(engine, 5)
    with engine.write():
        assert not detector.is_overwritten()
    with suppress(KeyError), engine.write() as txn:
        txn.put("meta", b"aborted", b"")
        raise KeyError
    overwrite(engine.path / "data.mdb", (engine.path / "data.mdb").read_bytes())
    commit(engine, 1)
    engine.close()
    assert not detector.is_overwritten()


@pytest.mark.parametrize("age", [1, 2])
@pytest.mark.parametrize("later_commits", [0, 1, 2])
def test_an_old_copy_is_noticed_also_after_further_commits(engine, age, later_commits):
    detector, file = OutsideOverwriteDetector(engine), engine.path / "data.mdb"
    commit(engine, 3)
    old = file.read_bytes()
    commit(engine, age)
    overwrite(file, old)
    commit(engine, later_commits)
    assert detector.is_overwritten()


def test_an_old_copy_is_noticed_if_it_arrives_during_a_transaction(engine):
    detector, file = OutsideOverwriteDetector(engine), engine.path / "data.mdb"
    old = file.read_bytes()
    commit(engine, 1)
    with engine.write() as txn:
        txn.put("meta", b"number", b"last")
        overwrite(file, old)
    assert detector.is_overwritten()


@pytest.mark.medium
def test_an_overwritten_log_does_not_excuse_a_wrong_state(monkeypatch):
    class Detector:
        def __init__(self, engine):
            self.is_overwritten = lambda: "entries" in engine.tables

    monkeypatch.setattr(running, "_overwrite_detectors", lambda engine: [Detector(engine)])
    monkeypatch.setattr("shardkv.raftlog.rsm.write_last_applied_time", lambda *_: None)

    async def body(world):
        await (await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1)).settle()

    with pytest.raises(AssertionError, match="its state's time would be 0 ms"):
        Simulation(1, 60)(body)


@pytest.mark.slow
@pytest.mark.process
async def test_an_old_log_under_a_running_follower_is_skipped(shardkv_cluster):
    async with shardkv_cluster(ctrl_peers=1, groups=1, shards=1) as cluster, cluster.client(deadline_s=60) as kv:
        leader = await cluster.leader(1)
        follower = min(cluster.addresses(1).keys() - {leader})
        await cluster.settle()
        file = cluster.folder / follower / "log/data.mdb"
        old = file.read_bytes()
        await kv.put("key", b"value")
        await cluster.settle()
        cluster.expect_fault(follower)
        cluster.pause(follower)
        overwrite(file, old)
        cluster.resume(follower)
        await cluster.kill(leader)  # the election needs the follower's vote, and every vote is checked
        await cluster.start(leader)
        assert (await kv.get("key")).value == b"value"
        await eventually(lambda: cluster._audit.results().checks["skipped", running.SKIP_REASON_OVERWRITTEN])
