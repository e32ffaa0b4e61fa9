"""What the commands say about disks that lack a stop which `logs/` has, as after a snapshot was put back."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest

from shardkv import disks
from shardkv.raftlog.codec import dumps
from shardkv.raftlog.start_facts import START_FACTS_LINE_PREFIX
from shardkv.raftlog.storage import LOG_TABLES, JournalRecord
from shardkv.raftlog.types import Membership
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.inspect.verdict.run_checks import judge
from shardkv.wire.protocol import Put
from tests.support.cli import call
from tests.support.disks import start_event, write_event_log
from tests.tools.inspect import peer_builder
from tests.tools.inspect.helpers import run
from tests.tools.inspect.incident_disks import write_group
from tests.tools.inspect.peer_builder import NOON_MS, journal_record

pytestmark = pytest.mark.usefixtures("reads_in_process")

DOUBT = "the later writes of group 1: server-1-0 and server-1-1 may have gone back in time"
START = journal_record(0, "start", 1)
JOURNALS = [[START, journal_record(1, role, 2, 0)] for role in ("leader", "follow", "follow")]


def write_disks(folder: Path, journals: Sequence[Sequence[JournalRecord]] = JOURNALS) -> Path:
    write_group(folder, [(10, Put(b"key", b"old")), (20, Put(b"key", b"new"))], journals)
    for peer in folder.glob("server-1-*"):
        with closing(LmdbEngine.open(peer / "log", LOG_TABLES, None)) as log, log.write() as txn:
            txn.put("meta", b"boot", dumps(journals[0][-1].boot))
    return folder


def log_stop(folder: Path, peer: int, ms: int = 50) -> None:
    write_event_log(folder, f"server-1-{peer}", start_event(1, 1, term=1), {"event": "stopped", "time": NOON_MS + ms})


@pytest.mark.medium
@pytest.mark.parametrize(
    ("words", "code_before", "code"),
    [
        ("inspect verify DIR", 0, 3),
        ("inspect diff DIR --group 1", 0, 3),
        ("inspect lost DIR", 0, 3),
        ("inspect history DIR", 0, 3),
        ("inspect history DIR key", 0, 3),
        ("inspect history PEER key", 0, 0),
        ("inspect log DIR --stats", 0, 3),
        ("inspect scan DIR --at end", 0, 3),
        ("inspect undo DIR RUN --prefix key", 0, 1),
        ("inspect undo DIR RUN --prefix other", 2, 3),
        ("backup FILE --from DIR", 0, 3),
        ("backup FILE --from DIR --accept-loss", 0, 0),
    ],
)
def test_each_command_names_the_doubt_of_a_majority(tmp_path: Path, words: str, code_before: int, code: int) -> None:
    folder, file = write_disks(tmp_path / "disks"), tmp_path / "backup"
    name = json.loads(run("history", folder, "--json")[1].splitlines()[0])["run"]
    names = {"DIR": folder, "PEER": folder / "server-1-2", "RUN": name, "FILE": file}

    def ask(*options: str) -> tuple[int, str, str]:
        file.unlink(missing_ok=True)
        found = call(*(names.get(word, word) for word in words.split()), *options)
        return found.exit_code, found.stdout, found.stderr

    log_stop(folder, 1)
    found, out, err = ask("--json")
    assert found == code_before and "later writes of" not in out + err
    log_stop(folder, 0)
    for options in (["--json"], []):
        found, out, err = ask(*options)
        assert found == code and DOUBT in " ".join((out + err).split())
    assert "is complete" not in out and ": fine\n" not in out


@pytest.mark.medium
def test_programs_get_the_doubt(tmp_path: Path) -> None:
    write_disks(tmp_path)
    log_stop(tmp_path, 0)
    assert (disks.open(tmp_path).verdict().result, run(tmp_path)[0]) == ("fine", 0)
    log_stop(tmp_path, 1)
    opened = disks.open(tmp_path)
    assert (opened.verdict().result, run(tmp_path)[0]) == ("partial", 3)
    for answer in (disks.cluster_state(tmp_path), opened.lost_writes(), opened.timeline()):
        assert [DOUBT in limit for limit in answer.limits] == [True]


def test_a_proven_old_copy_and_a_possible_one_make_a_majority(tmp_path: Path) -> None:
    write_disks(tmp_path)
    log_stop(tmp_path, 0)
    write_event_log(tmp_path, "server-1-1", start_event(1, 1, term=1), start_event(60, 2))
    assert DOUBT in run("lost", tmp_path)[1]


def test_a_group_of_two_is_in_doubt_only_if_both_peers_are(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_builder, "MEMBERS", Membership(peer_builder.MEMBERS.voters[:2]))
    write_disks(tmp_path, JOURNALS[:2])
    log_stop(tmp_path, 0)
    assert "later writes" not in run("lost", tmp_path)[1]
    log_stop(tmp_path, 1)
    assert DOUBT in run("lost", tmp_path)[1]


FACTS = {"clean": False, "snapshot": 0, "replayed": 0, "last": 4, "repaired": [], "problem": ""}
FACTS |= {"configuration_num": None, "unfinished_change": None}
RESTART = [
    journal_record(90_000, "start", 2, boot=2),
    journal_record(90_000, START_FACTS_LINE_PREFIX + json.dumps(FACTS), 2, boot=2),
    journal_record(90_500, "stop", 2, boot=2),
]


@pytest.mark.medium
@pytest.mark.parametrize("later", [[], RESTART], ids=["stopped", "started again"])
def test_a_logged_stop_is_no_crash_and_begins_no_outage(tmp_path: Path, later: list[JournalRecord]) -> None:
    def timeline() -> str:
        return "\n".join(f"{event.kind}: {event.text}" for event in disks.open(tmp_path).timeline(gid=1))

    write_disks(tmp_path, [[*journal, *later] for journal in JOURNALS])
    assert "crash: " in timeline() and ("after a crash" in timeline()) == bool(later)
    # The others have elected a successor, of which the snapshot knows nothing.
    for peer, ms in enumerate((1000, 60_000, 60_000)):
        log_stop(tmp_path, peer, ms)
    verdict = judge([tmp_path])
    assert [peer.crashes for peer in verdict.peers if peer.gid == 1] == [0, 0, 0]
    assert not verdict.incidents
    assert "crash" not in timeline() and timeline().count("logs/ records that") == 3


def test_the_stop_of_a_later_run_does_not_hide_a_crash(tmp_path: Path) -> None:
    write_disks(tmp_path)
    write_event_log(tmp_path, "server-1-0", start_event(1, 1, term=1), start_event(40, 2), {"event": "stopped"})
    assert [peer.crashes for peer in judge([tmp_path]).peers if peer.gid == 1] == [1, 1, 1]


def test_stops_that_a_full_disk_could_not_save_are_no_doubt(tmp_path: Path) -> None:
    write_disks(tmp_path)
    stop = {"event": "stopped", "time": NOON_MS + 50, "saved": False}
    for peer in range(3):
        write_event_log(tmp_path, f"server-1-{peer}", start_event(1, 1, term=1), stop)
    assert run(tmp_path)[0] == 0 and not any(found.kind == "went-back" for found in judge([tmp_path]).findings)


@pytest.mark.parametrize(
    ("restart_ms", "term", "result"),
    [(60, 3, "partial"), (60, 4, "partial"), (40, 4, "fine")],
    ids=["the same term", "both were down", "one crash after the other"],
)
def test_unsaved_terms_add_up_only_if_a_majority_lacks_one_that_had_a_leader(
    tmp_path: Path, restart_ms: int, term: int, result: str
) -> None:
    """Peer 0 lacks term 3 until its restart. At 50 ms, peer 1 follows `term`, which it does not save."""
    restarts = [(restart_ms, 2), (70, term - 1), (70, 2)]
    write_disks(tmp_path, [[START, journal_record(ms, "start", found, boot=2)] for ms, found in restarts])
    for peer, (ms, followed) in enumerate([(30, 3), (50, term)]):
        follows = {"event": "follower", "time": NOON_MS + ms, "term": followed}
        write_event_log(tmp_path, f"server-1-{peer}", start_event(1, 1, term=1), follows)
    assert judge([tmp_path]).result == result
