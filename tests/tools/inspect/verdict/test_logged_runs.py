"""What the verdict concludes from a stop or a term that only `logs/` has, and from a file that lacks its beginning."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from shardkv.raftlog.codec import dumps
from shardkv.raftlog.storage import LOG_TABLES, JournalRecord
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.inspect.checks.peer_check import with_hot_copy_note
from shardkv.tools.inspect.checks.replica_group import ReplicaGroup
from shardkv.tools.inspect.cluster.collect_facts import read_disk_facts
from shardkv.tools.inspect.cluster.event_log import read_event_log
from shardkv.tools.inspect.report.verdict_text import headline, short_headline
from shardkv.tools.inspect.verdict.run_checks import judge
from shardkv.wire.protocol import Put
from tests.support.disks import start_event, write_event_log
from tests.tools.inspect.helpers import run
from tests.tools.inspect.incident_disks import write_group
from tests.tools.inspect.peer_builder import NOON_MS, journal_record

pytestmark = pytest.mark.usefixtures("reads_in_process")

FINE = "Fine: the disks that were read show no loss."
START, STOP = journal_record(0, "start", 1), journal_record(40, "stop", 2)
SECOND_RUN = [journal_record(100, "start", 2, boot=2), journal_record(140, "stop", 2, boot=2)]
STARTED, STOPPED = start_event(1, 1, term=1), {"event": "stopped"}
FOLLOWS_3 = {"event": "follower", "term": 3}


def write_cluster(folder: Path, journal: list[JournalRecord], *events: dict[str, Any]) -> None:
    """Write three peers in term 2 with this journal. Only server-1-0 has a log of events."""
    write_group(folder, [(10, Put(b"key", b"value"))], [journal] * 3)
    for peer in folder.glob("server-*"):
        with closing(LmdbEngine.open(peer / "log", LOG_TABLES, None)) as log, log.write() as txn:
            txn.put("meta", b"boot", dumps(journal[-1].boot))
    write_event_log(folder, "server-1-0", *events)


def write_all_event_logs(folder: Path, *events: dict[str, Any]) -> None:
    for peer in folder.glob("server-*"):
        write_event_log(folder, peer.name, *events)


@pytest.mark.parametrize(
    ("journal", "events", "evidence"),
    [
        ([START], [STOPPED], "a stop after start number 1"),
        ([START], [FOLLOWS_3], "term 3 after start number 1, and the disk had only term 2"),
        ([START, *SECOND_RUN], [STOPPED, start_event(101, 2)], "a stop after start number 1"),
        ([START, *SECOND_RUN], [FOLLOWS_3, start_event(101, 2)], "term 3 after start number 1"),
    ],
    ids=["stop", "term", "stop, then restarted", "term, then restarted"],
)
def test_a_disk_that_lacks_a_logged_stop_or_term_is_neither_fine_nor_a_fault(
    tmp_path: Path, journal: list[JournalRecord], events: list[dict[str, Any]], evidence: str
) -> None:
    write_cluster(tmp_path, journal, STARTED, *events)
    verdict = judge([tmp_path])
    assert headline(verdict) == "No fault is proven, but 1 peer may have gone back in time."
    assert short_headline(verdict) == ("Some peers may have gone back in time", None)
    code, out, _ = run(tmp_path)
    assert code == 0 and f"server-1-0.jsonl has {evidence}" in out


@pytest.mark.parametrize(
    ("journal", "events"),
    [
        ([START, STOP], [FOLLOWS_3, STOPPED]),
        ([START], [{"event": "follower", "term": 2}]),
        ([START], [{"event": "imported"}, STOPPED]),
        ([journal_record(100, "start", 0)], [FOLLOWS_3, STOPPED]),
        (SECOND_RUN, [FOLLOWS_3, STOPPED, start_event(101, 2)]),
    ],
    ids=["stopped before the save", "crashed", "another process", "an earlier disk", "trimmed journal"],
)
def test_what_the_disk_need_not_have_raises_no_doubt(
    tmp_path: Path, journal: list[JournalRecord], events: list[dict[str, Any]]
) -> None:
    write_cluster(tmp_path, journal, STARTED, *events)
    assert headline(judge([tmp_path])) == FINE


def test_a_running_peer_may_be_about_to_save_its_term(tmp_path: Path) -> None:
    write_cluster(tmp_path, [START], STARTED, FOLLOWS_3)
    (disk,) = read_disk_facts([tmp_path / "server-1-0"])
    for running in (False, True):
        group = ReplicaGroup(1, [replace(disk, facts=replace(disk.facts, running=running))])
        assert bool(with_hot_copy_note(group, {disk.place: read_event_log(disk.place)}, [])) != running


@pytest.mark.parametrize(("stop_ms", "has_crashed"), [(50, False), (-5, True)])
def test_no_note_denies_a_logged_stop_of_this_disk(tmp_path: Path, stop_ms: int, has_crashed: bool) -> None:
    write_cluster(tmp_path, [START], STARTED, STOPPED | {"time": NOON_MS + stop_ms})
    (note,) = (found for found in judge([tmp_path]).findings if found.kind == "crashed")
    assert ("server-1-0" in note.text) == has_crashed


def test_the_advice_for_a_rollback_warns_of_the_peers_that_may_be_old_too(tmp_path: Path) -> None:
    write_cluster(tmp_path, [START], STARTED, FOLLOWS_3, STOPPED)
    write_event_log(tmp_path, "server-1-1", STARTED, {"event": "leader", "term": 3}, STOPPED)
    verdict = judge([tmp_path])
    assert verdict.suspects == ("server-1-1",)
    assert "see the note on the peers that may be old too" in verdict.findings[0].advice


@pytest.mark.parametrize(
    ("events", "sentence"),
    [
        ([STARTED, start_event(101, 2)], "logs/ was read, and goes back to 2023-11-14 22:13:20.001."),
        ([start_event(101, 2)], "logs/ was read, but goes back only to 2023-11-14 22:13:20.101."),
        (
            [STOPPED | {"time": NOON_MS + 141, "boot": 2}],
            "logs/ was read, but goes back only to 2023-11-14 22:13:20.141.",
        ),
        ([STOPPED], "logs/ was read, but has no start"),
        ([], "logs/ was read, but has no start"),
    ],
    ids=["whole", "moved away once", "rotated", "rotated under 1.2.0", "empty"],
)
def test_a_healthy_cluster_is_fine_and_gets_no_advice_however_far_its_logs_go_back(
    tmp_path: Path, events: list[dict[str, Any]], sentence: str
) -> None:
    write_cluster(tmp_path, [START, STOP, *SECOND_RUN])
    write_all_event_logs(tmp_path, *events)
    code, out, _ = run(tmp_path)
    assert code == 0 and out.startswith(f"{FINE}\n") and sentence in out and "note" not in out.split()
    assert not any(found.advice for found in judge([tmp_path]).findings)


def test_the_verdict_says_where_output_that_was_saved_long_ago_ends(tmp_path: Path) -> None:
    write_cluster(tmp_path, [START, STOP, *SECOND_RUN])
    write_all_event_logs(tmp_path, STARTED, {"event": "trouble", "time": NOON_MS + 30})
    assert "Its last event is from 2023-11-14 22:13:20.030." in run(tmp_path)[1]


def test_the_text_and_the_page_say_what_cannot_show_without_logs(tmp_path: Path) -> None:
    write_cluster(folder := tmp_path / "cluster", [START, STOP], STARTED)
    assert "logs/ covers only 1 of 6 peers, back to 2023-11-14 22:13:20.001, so a rollback" in run(folder)[1]
    shutil.rmtree(folder / "logs")
    sentence = "was not read, so a rollback of a whole group, or an error that ended a peer, may not show."
    code, out, _ = run(folder, "--html", page := tmp_path / "page.html")
    assert code == 0 and out.startswith(FINE) and sentence in out and sentence in page.read_text()
    answer = json.loads(run(folder, "--json")[1])
    assert answer["findings"] == [] and "logs" not in answer


@pytest.mark.parametrize(("launches", "is_whole"), [(1, False), (2, True)])
def test_a_first_process_may_end_before_it_logs_its_start(tmp_path: Path, launches: int, is_whole: bool) -> None:
    launch = {"event": "imported"}
    write_cluster(tmp_path, [START, *SECOND_RUN], *[launch] * launches, start_event(101, 2), launch)
    assert any(found.kind == "no-log" for found in judge([tmp_path]).findings) != is_whole


@pytest.mark.parametrize("hole", ["", "\0" * 99], ids=["appended", "not appended"])
def test_a_stop_shows_a_rollback_after_a_rotation(tmp_path: Path, hole: str) -> None:
    write_cluster(tmp_path, [START, STOP])
    write_event_log(tmp_path, "server-1-0", hole + json.dumps(STOPPED | {"time": NOON_MS + 141, "boot": 2}))
    fault = judge([tmp_path]).findings[0]
    assert (fault.severity, fault.kind, fault.suspects) == ("fault", "rolled-back", ("server-1-0",))
    assert fault.evidence[0].endswith("has a stop at 2023-11-14 22:13:20.141, after its start number 2")


def test_a_stop_shows_a_snapshot_of_its_own_run_after_a_rotation(tmp_path: Path) -> None:
    write_cluster(tmp_path, [START], STOPPED | {"boot": 1})
    assert headline(judge([tmp_path])) == "No fault is proven, but 1 peer may have gone back in time."


@pytest.mark.parametrize(("stopped", "started", "result"), [(2, 2, "faulty"), (1, 2, "fine"), (5, 1, "fine")])
def test_a_start_is_compared_with_the_stop_that_a_rotation_has_left(
    tmp_path: Path, stopped: int, started: int, result: str
) -> None:
    write_cluster(tmp_path, [START, STOP, *SECOND_RUN])
    write_all_event_logs(tmp_path, STOPPED | {"boot": stopped}, start_event(101, started))
    verdict = judge([tmp_path])
    assert verdict.result == result
    assert not any("unless" in found.text for found in verdict.findings if found.place == "group 1")


def test_a_stop_on_an_earlier_disk_says_nothing_about_a_new_one(tmp_path: Path) -> None:
    write_cluster(tmp_path, [START, STOP], STOPPED | {"time": NOON_MS - 5, "boot": 7})
    assert headline(judge([tmp_path])) == FINE


def test_no_peer_is_replaced_from_a_group_that_may_be_old_as_a_whole(tmp_path: Path) -> None:
    write_cluster(tmp_path, [START])
    write_all_event_logs(tmp_path, STARTED, STOPPED)
    write_event_log(tmp_path, "server-1-1", STARTED, {"event": "leader", "term": 3}, STOPPED)
    fault, note, *_ = judge([tmp_path]).findings
    assert "follow the note" in fault.advice and "replace" not in fault.advice
    for name in note.suspects:
        (tmp_path / "logs" / f"{name}.jsonl").unlink()
    assert "replace server-1-1" in judge([tmp_path]).findings[0].advice
