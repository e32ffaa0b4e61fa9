"""A test with `shardkv_both` notices planted bugs by itself: through its workload, or because a peer dies."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from itertools import pairwise

import pytest
import trio

from shardkv.testing import ClusterError, start_cluster
from tests.support.inner_pytest import failure_reports, run_test_file

ONE = {"ctrl_peers": 1, "groups": 1, "replicas": 1, "shards": 2}
HALVES = pytest.mark.parametrize("half", [pytest.param("real", marks=pytest.mark.process), "sim"])
pytestmark = pytest.mark.slow


@pytest.fixture
def run(tmp_path, monkeypatch, half):
    """Runs one half of some tests. `bug` is planted in pytest and in the peers."""

    def planted(bug, tests):
        (tmp_path / "site").mkdir()
        (tmp_path / "site/sitecustomize.py").write_text(bug)
        (tmp_path / "site/hypothesis.py").write_text("raise ImportError")  # or pytest-trio loads it, which is slow
        monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"), prepend=os.pathsep)
        source = f"import os, pytest, signal, trio\nONE = {ONE}\n{tests}"
        unused = ("-p", "no:hypothesispytest", "-p", "no:shardkv-failure-pages")
        return run_test_file(tmp_path, source, "-k", f"[{half}", *unused, others=True)

    return planted


def story(report):
    """The lines of a report's story as (who, text). Their times must not go back."""
    rows = re.findall(r"^  (\d\d:\d\d:\d\d\.\d{3}) (the test|\S+) +\S+  (.*)$", report, flags=re.MULTILINE)
    days = report.count("\n  -- ")
    assert sum(one[0] > two[0] for one, two in pairwise(rows)) < days, report
    return [(who, text) for _, who, text in rows]


def in_order(report, *patterns):
    lines = iter(f"{who}: {text}" for who, text in story(report))
    for pattern in patterns:
        assert any(re.search(pattern, line) for line in lines), f"{pattern} is missing or out of order in\n{report}"


STALE_READS = """
from shardkv.raftlog import leadership
from shardkv.raftlog.state import ReadDone

def read_alone(state, leader, token, read=leadership.queue_read):
    if leader.term_start <= state.applied == state.commit:
        state.reads_done.append(ReadDone(token, True))
    else:
        read(state, leader, token)

leadership.queue_read, leadership.has_quorum = read_alone, lambda *args: True
"""
CUT_OFF = """
async def test_keys(shardkv_both):
    async with shardkv_both(**ONE | {"replicas": 3}) as cluster, cluster.workload():
        cluster.isolate(await cluster.leader(1))

async def test_configuration(shardkv_both):
    async with shardkv_both(**ONE | {"ctrl_peers": 3, "groups": 2}) as cluster, cluster.workload():
        cluster.isolate(await cluster.leader(0))
        await cluster.leader(0)
        await cluster.controller_client().leave([2])
"""


@HALVES
@pytest.mark.pure
def test_the_workload_catches_a_leader_that_serves_stale_reads(run, half):
    found = failure_reports(run(STALE_READS, CUT_OFF))
    keys, configuration = found[f"test_keys[{half}]"], found[f"test_configuration[{half}]"]
    assert "the history is not linearizable" in keys and "the configuration went back" in configuration
    in_order(
        keys, "workload begins", "the test: isolate server-1", r"server-1-\d: leads term", "OFFENDING: get workload-1/"
    )
    in_order(
        configuration, "isolate", "leads term", "configuration 2 is posted", "OFFENDING: query .* configuration 1 "
    )


LOST_WRITE = """
from shardkv.machine import versioned
from shardkv.wire.protocol import Put

def forgetful(txn, contents, put, now_ms, apply=versioned.APPLY_BY_COMMAND_TYPE[Put], replies={}):
    if put.value == b"3":
        return [replies[put.key][0], replies[put.key][1] + 1]
    replies[put.key] = apply(txn, contents, put, now_ms)
    return list(replies[put.key])

versioned.APPLY_BY_COMMAND_TYPE[Put] = forgetful
"""
NO_FAULT = """
async def test_it(shardkv_both):
    async with shardkv_both(**ONE) as cluster, cluster.workload():
        pass
"""


@HALVES
@pytest.mark.pure
def test_the_workload_catches_a_lost_write(run):
    said = run(LOST_WRITE, NO_FAULT)
    assert "1 failed" in said and "the history is not linearizable" in said, said
    in_order(said, r"OFFENDING: put workload-1/\d+=3 -> ok")


NO_SYNCS = """
import lmdb
lmdb.open = lambda *args, real=lmdb.open, **options: real(*args, **options | {"metasync": False})
"""


@pytest.mark.process
@pytest.mark.parametrize("half", ["real"])
def test_the_audit_catches_a_database_that_does_not_sync(run):
    said = run(NO_SYNCS, NO_FAULT)
    assert "1 failed" in said and "log/ is open without LMDB's syncs" in said, said


NO_SESSIONS = """
from shardkv.raftlog import sessions
sessions.judge_operation = lambda *args: None
"""
LOST_REPLY = """
async def test_it(shardkv_both):
    async with shardkv_both(**ONE) as cluster, cluster.workload():
        async with cluster.crash_at("server-1-0", "reply"):
            pass
        await cluster.start("server-1-0")
"""


@HALVES
@pytest.mark.pure
def test_the_workload_catches_a_put_that_is_applied_twice(run):
    said = run(NO_SESSIONS, LOST_REPLY)
    assert "1 failed" in said and "the history is not linearizable" in said, said
    crash = "the test: crash_at", "server-1-0: is down: it crashed at reply", "the test: start"
    in_order(said, "workload begins", *crash, "OFFENDING: ")


async def test_a_correct_cluster_passes_and_the_test_learns_how_much_was_done(shardkv_both):
    async with shardkv_both(**ONE | {"shards": 5}) as cluster:
        async with cluster.workload() as load:
            assert load.succeeded == 0
            async with cluster.crash_at("server-1-0", "reply"):
                pass
            await cluster.start("server-1-0")
            with trio.fail_after(60):
                while load.succeeded < 15:
                    await trio.sleep(0.05)
        config = await cluster.controller_client().query()
        assert {config.shard_of(op.key) for op in load.history if op.op == "put"} == set(range(5))
        assert 15 <= load.succeeded <= len(load.history.ops) - 35
        with pytest.raises(KeyError, match="the test's own"):
            async with cluster.workload() as second:
                raise KeyError("the test's own")
        assert not {op.key for op in load.history} & {op.key for op in second.history}


async def test_a_workload_that_checked_nothing_fails(world):
    cluster = await start_cluster(world, **ONE)
    with pytest.raises(
        AssertionError,
        match=r"no operation .* succeeded in its block.*\n.*shards 0 and 1 did not serve the clients within 30 s",
    ):
        async with cluster.workload():
            cluster.pause("server-1-0")
    with pytest.raises(ClusterError, match=r"no operation .* succeeded: it could not begin"):
        async with cluster.workload():
            pytest.fail("the block ran")
    cluster.resume("server-1-0")
    with pytest.raises(AssertionError, match=r"^the workload could not finish its checks: the controllers did not"):
        async with cluster.workload():
            await trio.sleep(1)
            await cluster.kill("server-0-0")


@pytest.mark.parametrize("is_cancelled", [True, False])
async def test_an_interrupted_workload_still_checks_its_answers(world, is_cancelled):
    async def interrupted(lose):
        with trio.CancelScope() as scope, suppress(KeyError):
            async with cluster.workload() as load:
                await cluster.client().put(load.history[0].key if lose else "other", b"foreign")
                await trio.sleep(1)
                if not is_cancelled:
                    raise KeyError
                scope.cancel()
                await trio.sleep_forever()

    cluster = await start_cluster(world, **ONE)
    await interrupted(lose=False)
    skipped = [remark.endswith("so the keys were not read again at the end") for remark in cluster._faults.remarks]
    assert skipped == ([] if is_cancelled else [True])
    with pytest.raises(AssertionError, match="not linearizable"):
        await interrupted(lose=True)


def test_a_simulation_without_sockets_has_the_workload_too(shardkv_sim):
    async def body(world):
        async with (await start_cluster(world, **ONE)).workload() as load:
            await trio.sleep(1)
        assert load.succeeded > 50

    shardkv_sim(body)


DEADLY = """
from shardkv.raftlog.core import RaftCore
from shardkv.store.failpoints import FAILPOINT_OBSERVERS

def in_a_commit(point, by):
    assert point.name != "snapshot.reset.commit", "a planted " + "bug"

def after_a_commit(*args):
    raise KeyError("a planted " + "bug")
"""
CATCHES_UP = """
async def test_it(shardkv_both):
    async with shardkv_both(**ONE | {"ctrl_peers": 3}) as cluster:
        await cluster.kill("server-0-2")
        await cluster.snapshot(0)
        await cluster.start("server-0-2")
        while cluster._state("server-0-2") != "down":
            await trio.sleep(0.05)
"""


@HALVES
@pytest.mark.pure
@pytest.mark.parametrize("plant", ["FAILPOINT_OBSERVERS.append(in_a_commit)", "RaftCore.installed = after_a_commit"])
def test_a_peer_that_dies_of_a_bug_fails_the_test_with_its_traceback(run, plant):
    said = run(DEADLY + plant, CATCHES_UP)
    assert "1 failed" in said and "a planted bug" in said and "TrioInternalError" not in said, said
    assert re.search(r"sitecustomize.py.*\d", said), said


@pytest.mark.process
@pytest.mark.pure
@pytest.mark.parametrize("half", ["real"])
def test_so_does_one_that_dies_while_the_cluster_starts(run):
    said = run(DEADLY + "RaftCore.on_time = after_a_commit", NO_FAULT)
    assert "1 failed" in said and re.search(r"died of a bug:\n.*Traceback", said), said


OTHER_ENDS = """
async def test_it(shardkv_both):
    async with shardkv_both(**ONE | {"replicas": 3}) as cluster:
        await cluster.kill("server-1-0")
        await cluster.start("server-1-0")
        await cluster.stop("server-1-0")
        await cluster.start("server-1-0")
        for peer, number in ("server-1-0", signal.SIGKILL), ("server-1-1", signal.SIGTERM):
            cluster._local.process(peer).signal(number)
            assert await cluster._local.process(peer).wait_ended(60)
        await cluster.start("server-1-0")
        shutil.rmtree(cluster.folder / "server-1-2")
        assert await cluster._local.process("server-1-2").wait_ended(60)
"""


@pytest.mark.process
@pytest.mark.parametrize("half", ["real"])
def test_an_end_with_an_error_fails_and_a_signal_is_a_remark(run):
    said = run("", "import shutil" + OTHER_ENDS)
    remarks = re.findall(r"test_it\[real\]: (\S+) went down without a call of the cluster: (.*)", said)
    assert "1 failed" in said and len(remarks) == 2, said
    assert "server-1-2 went down without a call of the cluster: it ended with an error" in said
    for peer, words in enumerate(("something killed it", "a signal stopped it")):
        assert words in dict(remarks)[f"server-1-{peer}"]
