"""Whole runs with real processes: one that passes, and some in which a fault is planted that the run must find."""

from __future__ import annotations

import json
import shutil
import signal
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

from shardkv.raftlog.rollback import FORKED_JOURNAL_LINE
from shardkv.raftlog.storage import LOG_TABLES, JournalRecord, write_journal
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.chaos.arena import Arena
from shardkv.tools.chaos.cluster import as_shardkv_system, journal_records_log_fork
from shardkv.tools.chaos.disk_faults import TRIGGER_WAIT_S
from shardkv.tools.chaos.load import KvWorkload, LoadClient, Meter
from shardkv.tools.chaos.outcome import NO_CONVERGENCE, PASSED, VIOLATION, ChaosOutcome, ChaosPlan, outcome_as_json
from shardkv.tools.chaos.page import page
from shardkv.tools.chaos.places import PowerLossDisk
from shardkv.tools.chaos.run import run_chaos
from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.inspect.verdict.run_checks import problem_texts_by_place as findings_in
from tests.support.histories import read_history
from tests.tools.inspect.small_peer import make_peer

SMALL = Layout(ctrl_peers=1, groups=1, replicas=1, shards=2)


def played(folder: Path, workload: KvWorkload | None = None, watch: object = None, **plan: object) -> ChaosOutcome:
    options = {"minutes": 0.02, "seed": 1, "faults": "kill-one", "layout": SMALL, "clients": 2, **plan}

    async def main() -> ChaosOutcome:
        more = {} if watch is None else {"watch": watch}
        return await run_chaos(ChaosPlan(**options), folder, workload, **more)  # type: ignore[arg-type]

    return trio.run(main)


@pytest.mark.process
@pytest.mark.system
def test_a_run_passes_and_leaves_a_report_and_no_cluster(tmp_path: Path) -> None:
    report = tmp_path / "report"
    sizes = ["--peers", "1", "--groups", "1", "--clients", "4"]
    words = [*sizes, "--cycles", "1", "--seed", "5", "--json", "--report", str(report)]
    struck = {"kill-leader", "partition-isolate", "slow-links", "narrow-links"}
    done = CliRunner().invoke(cli, ["chaos", *words, "--faults", ",".join(sorted(struck))])
    assert done.exit_code == 0, done.output
    found = json.loads(done.stdout)
    assert found["verdict"] == PASSED and found["acknowledged_writes"] > 0
    assert all(found["cycles"][name] >= 1 for name in struck)
    assert found["pairs"]["kill+partition"] >= 1
    assert found["skipped"] == {}
    assert {**json.loads((report / "report.json").read_text()), "report": str(report)} == found
    with (report / "history.jsonl").open() as file:
        ops = list(read_history(file))
    assert sum(op.op in ("put", "delete") and op.result == "ok" for op in ops) == found["acknowledged_writes"]
    text = (report / "report.html").read_text()
    assert "kill-leader" in text and "http" not in text.replace("http-equiv", "")
    assert not (report / "cluster").exists()


@pytest.mark.process
@pytest.mark.slow
def test_a_client_and_its_group_go_on_when_their_connections_swallow_all_bytes(tmp_path: Path) -> None:
    layout = Layout(ctrl_peers=1, groups=2, replicas=2, shards=2)
    outcome = played(tmp_path / "report", faults="silent-links", layout=layout)
    assert outcome.verdict == PASSED and outcome.tally.faults["silent-links"] >= 1, outcome


@pytest.mark.process
@pytest.mark.system
def test_a_peer_that_dies_without_a_fault_is_a_violation_and_all_directories_are_kept(tmp_path: Path) -> None:
    def watch(meter: Meter, arena: Arena) -> None:
        as_shardkv_system(arena).cluster.process("server-1-0").signal(signal.SIGKILL)

    outcome = played(tmp_path, watch=watch, faults="pause-leader")
    assert outcome.verdict == VIOLATION
    assert any("server-1-0 ended by itself" in line for line in outcome.findings)
    assert findings_in([tmp_path / "cluster" / name for name in ("server-0-0", "server-1-0")]) == {}
    assert "ended by itself" in page(outcome)
    first = json.loads((tmp_path / "report.json").read_text())["where"][0]
    assert "ended by itself" in first["what"] and first["faults"] == ["pause-leader"]


class Forger(KvWorkload):
    """Claims to have written what it never wrote."""

    async def judge(self, client: LoadClient) -> list[str]:
        begun = client.meter.now()
        number = self._recorder.begin("c0", "put", b"g0-k0", begun, value=b"never")
        self._recorder.end(number, client.meter.now(), "ok")
        return await super().judge(client)


@pytest.mark.process
@pytest.mark.system
def test_an_acknowledged_write_that_is_not_there_is_a_violation(tmp_path: Path) -> None:
    outcome = played(tmp_path, Forger())
    assert outcome.verdict == VIOLATION
    assert any("illegal" in line for line in outcome.findings)


NEVER_SYNCS = """
import sys, lmdb
from shardkv.tools.serve import main
opened = lmdb.open
lmdb.open = lambda *args, **options: opened(*args, **{**options, "sync": False})
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.process
@pytest.mark.system
def test_a_store_that_does_not_sync_is_found_by_a_disk_that_forgets(tmp_path: Path) -> None:
    if why := PowerLossDisk.missing():
        pytest.skip(f"a disk that forgets {why}")

    def watch(meter: Meter, arena: Arena) -> None:
        for name in arena.names(1):  # from its next start on
            as_shardkv_system(arena).cluster.process(name).program = ("-c", NEVER_SYNCS)

    outcome = played(tmp_path, watch=watch, faults="lost-writes", cycles=6, disks=(PowerLossDisk,))
    assert outcome.verdict != PASSED
    assert any("illegal" in line or "server-1-0" in line for line in outcome.findings)


SWALLOWS = f"""
import sys, time
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.serve import main
committed = LmdbEngine._commit
def commit(self, *args):
    before = self._fence_reason
    try:
        committed(self, *args)
    except Exception:
        self._fence_reason = before
        time.sleep({TRIGGER_WAIT_S + 1})  # or the gap in its log may end it, as if the error had done that
LmdbEngine._commit = commit
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.process
@pytest.mark.system
def test_a_peer_that_goes_on_after_a_failed_sync_is_a_violation(tmp_path: Path) -> None:
    if shutil.which("strace") is None:
        pytest.skip("strace is not here")

    def watch(meter: Meter, arena: Arena) -> None:
        for name in arena.names(1):
            as_shardkv_system(arena).cluster.process(name).program = ("-c", SWALLOWS)

    outcome = played(tmp_path, watch=watch, faults="disk-error", cycles=12)
    assert outcome.verdict != PASSED
    assert any("it is still there" in line for line in outcome.findings), outcome.findings


LOSES_ITS_STATE = """
import shutil, sys
from shardkv.tools.serve import main
shutil.rmtree(sys.argv[1].removesuffix(".toml") + "/state")
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.process
@pytest.mark.system
def test_a_disk_that_had_to_be_repaired_is_a_violation(tmp_path: Path) -> None:
    """The peer makes its state anew from its log, and no client notices."""

    def watch(meter: Meter, arena: Arena) -> None:
        as_shardkv_system(arena).cluster.process("server-1-0").program = ("-c", LOSES_ITS_STATE)

    outcome = played(tmp_path, watch=watch, faults="kill-all", cycles=2)
    assert outcome.verdict == VIOLATION
    assert all("server-1-0 had to repair its disk" in line for line in outcome.findings) and outcome.findings


FAILS_ITS_FIRST_WRITE = """
import sys
from shardkv.peer.server import GroupServer
from shardkv.tools.serve import main
right = GroupServer._write
def once(self, call):
    GroupServer._write = right
    raise IndexError
GroupServer._write = once
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.process
@pytest.mark.system
def test_a_request_that_a_bug_has_failed_is_a_violation(tmp_path: Path) -> None:
    """The peer goes on, and `Maybe` fits any history."""

    def watch(meter: Meter, arena: Arena) -> None:
        as_shardkv_system(arena).cluster.process("server-1-0").program = ("-c", FAILS_ITS_FIRST_WRITE)

    outcome = played(tmp_path, watch=watch, faults="kill-all", cycles=2)
    assert outcome.verdict == VIOLATION and outcome.findings
    assert all(line.startswith("server-1-0: a bug has failed a request") for line in outcome.findings)
    shutil.rmtree(tmp_path / "cluster" / "logs")  # see tests/failed_requests.py


def test_a_fork_is_found_in_the_journal_of_a_peer_that_has_started_again(tmp_path: Path) -> None:
    peer = make_peer(tmp_path / "peer")
    assert not journal_records_log_fork(peer)
    log = LmdbEngine.open(peer / "log", LOG_TABLES, None)
    with log.write() as txn:
        write_journal(txn, [JournalRecord(2, 1, FORKED_JOURNAL_LINE, 5, None), JournalRecord(3, 2, "start", 5, None)])
    log.close()
    assert journal_records_log_fork(peer)


class Surprised(KvWorkload):
    """Meets what it did not expect."""

    async def work(self, client: LoadClient) -> None:
        raise AssertionError("a value that nobody wrote")


@pytest.mark.process
@pytest.mark.system
def test_what_a_workload_raises_is_a_violation(tmp_path: Path) -> None:
    outcome = played(tmp_path, Surprised())
    assert outcome.verdict == VIOLATION
    assert any("a value that nobody wrote" in line for line in outcome.findings)


@pytest.mark.process
@pytest.mark.system
def test_a_peer_that_cannot_come_back_is_told_as_no_convergence(tmp_path: Path) -> None:
    """It loses its log while it is down. A running peer would rescue its open files, and come back."""

    def watch(meter: Meter, arena: Arena) -> None:
        loses_its_log = LOSES_ITS_STATE.replace("/state", "/log")
        as_shardkv_system(arena).cluster.process("server-1-0").program = ("-c", loses_its_log)

    outcome = played(tmp_path, watch=watch, faults="kill-all", minutes=1.0)
    assert outcome.verdict == NO_CONVERGENCE
    assert any("server-1-0" in line for line in outcome.findings)


@pytest.mark.medium
def test_the_faults_are_listed_with_what_they_need() -> None:
    done = CliRunner().invoke(cli, ["chaos", "--list", "--json", "--faults", "disk"])
    rows = [json.loads(line) for line in done.output.splitlines()]
    assert {row["kind"] for row in rows} == {"disk"} and all(row["needs"] for row in rows)


@pytest.mark.linux("shardkv chaos")
def test_reports_are_summed_and_one_that_failed_fails_them_all(tmp_path: Path) -> None:
    for name, verdict, cycles in (("a", PASSED, {"move": 2}), ("b", VIOLATION, {"move": 3, "kill-one": 1})):
        outcome = ChaosOutcome(ChaosPlan(), verdict, ["something"] if verdict != PASSED else [], lasted_s=90.0)
        outcome.tally.faults.update(cycles)
        outcome.metrics["a wait"] = [float(len(cycles))]
        (tmp_path / name).mkdir()
        (tmp_path / name / "report.json").write_text(json.dumps(outcome_as_json(outcome)))
    one = CliRunner().invoke(cli, ["chaos", "--json", "--sum", str(tmp_path / "a")])
    assert one.exit_code == 0 and json.loads(one.output)["verdict"] == "passed"
    both = CliRunner().invoke(cli, ["chaos", "--json", "--sum", str(tmp_path / "a"), "--sum", str(tmp_path / "b")])
    found = json.loads(both.output)
    assert both.exit_code == 1
    assert (found["runs"], found["lasted_s"], found["cycles"]) == (2, 180.0, {"kill-one": 1, "move": 5})
    assert found["measured"] == {"a wait": {"count": 2, "sum": 3.0, "max": 2.0}}
    assert found["findings"] == [f"{tmp_path / 'b'}: something"]
    told = CliRunner().invoke(cli, ["chaos", "--sum", str(tmp_path / "a"), "--sum", str(tmp_path / "b")])
    assert "2 runs, 3.0 minutes" in told.output and "kill-one" in told.output


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["--faults", "no-such"], "there is no fault 'no-such'"),
        (["--faults", "kill,leave-join", "--groups", "1"], "leave-join needs controllers and two shard groups"),
        (["--minutes", "1", "--cycles", "1"], "use either --minutes or --cycles"),
        (["--report", "."], "is not empty"),
        (["--sum", "."], "no report of a run that is over"),
    ],
)
@pytest.mark.linux("shardkv chaos")
def test_a_wrong_call_is_told_in_a_line(words: list[str], text: str) -> None:
    done = CliRunner().invoke(cli, ["chaos", *words])
    assert done.exit_code == 2 and text in done.output
