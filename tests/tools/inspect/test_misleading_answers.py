"""Answers that could mislead: the time of a crash, cut values, other keys, dropped directories, and "fine"."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from click.testing import _NamedTextIOWrapper

from shardkv import disks
from shardkv.machine.versioned import encode_row
from shardkv.raftlog.group_clock import StoredTime
from shardkv.raftlog.membership import write_disk_ids
from shardkv.raftlog.recovery import recover
from shardkv.raftlog.storage import LOG_TABLES, append_entries, write_group_and_wall_time, write_hard_state
from shardkv.raftlog.types import HardState, VotingMode
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.inspect.checks.findings import Finding, Verdict
from shardkv.tools.inspect.report.verdict_page import VerdictWithMassWrites
from shardkv.tools.inspect.verdict.run_checks import judge
from shardkv.wire import protocol as p
from shardkv.wire.shard_copy import encode_entries, encode_live_copy_position, new_empty_shard_summary
from tests.tools.inspect.helpers import run
from tests.tools.inspect.modelled_peer import TABLES
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, command, journal_record, noop

INSTALL = p.Install(0, 1, new_empty_shard_summary(1))


def rows(*words: object) -> list[dict]:
    return [json.loads(line) for line in run(*words, "--json")[1].splitlines()]


def crashes(place: Path) -> list[int]:
    return [row["time_ms"] - NOON_MS for row in rows("timeline", place) if row["kind"] == "crash"]


def peer_with(folder: Path, *commands: p.Command) -> Path:
    entries = [command(index, 2, one) for index, one in enumerate([INSTALL, *commands], 2)]
    return PeerBuilder(0, entries, len(entries) + 1).write(folder)


def test_a_leader_lived_until_its_last_entry_on_any_disk(tmp_path: Path) -> None:
    log = [noop(2, 2, 0), command(3, 2, time_ms=NOON_MS + 50_000), command(4, 3, time_ms=NOON_MS + 55_000)]
    again = [journal_record(60_000, "start", 2, boot=2), journal_record(61_000, "stop", 2, boot=2)]
    PeerBuilder(
        0, log, 4, compact=log[1].id, journal=[journal_record(0, "start", 1), journal_record(9, "leader", 2, 0), *again]
    ).write(tmp_path)
    PeerBuilder(1, log, 4).write(tmp_path)
    assert crashes(tmp_path) == [50_000]


def test_a_follower_lived_until_the_last_entry_that_it_had_before_its_restart(tmp_path: Path) -> None:
    directory = PeerBuilder(
        1, [command(2, 2, time_ms=NOON_MS + 50_000)], journal=[journal_record(0, "start", 1)]
    ).write(tmp_path)
    log, state = (
        LmdbEngine.open(directory / "log", LOG_TABLES, None),
        LmdbEngine.open(directory / "state", TABLES, None),
    )
    with log.write() as txn:
        write_group_and_wall_time(txn, StoredTime(NOON_MS, NOON_MS + 300))
    for now_ms in (60_000, 70_000):
        recover(log, state, NOON_MS + now_ms)
    with log.write() as txn:
        append_entries(txn, [command(3, 2, time_ms=NOON_MS + 55_000)])
    log.close(), state.close()
    assert crashes(directory) == [50_300, 60_000, 70_000]
    assert {row["kind"] for row in rows("timeline", directory)} == {"members", "start", "crash"}


def test_only_a_leader_steps_down(tmp_path: Path) -> None:
    names = ["candidate", "follow", "candidate", "leader", "follow", "{odd}", "stop"]
    found = rows(
        "timeline",
        PeerBuilder(0, journal=[journal_record(ms, name, 2) for ms, name in enumerate(names)]).write(tmp_path),
    )
    assert " ".join(row["kind"] for row in found[1:]) == "candidate step-down candidate leader step-down journal stop"
    assert "stops asking for votes" in found[2]["text"] and "steps down" in found[5]["text"]


def test_a_new_peer_that_catches_up_has_lost_nothing(tmp_path: Path) -> None:
    found = rows(
        "timeline",
        PeerBuilder(0, journal=[journal_record(0, "recovered", 2), journal_record(1, "stop", 2)]).write(tmp_path),
    )
    assert "caught up" in found[1]["text"] and "lost" not in found[1]["text"]


def test_json_has_whole_keys_and_values(tmp_path: Path) -> None:
    key, text, binary = "k" * 200, b"0123456789" * 20, b"\xff" * 200
    directory = peer_with(tmp_path, p.Put(key.encode(), text), p.Transact((), (p.SetStep(key.encode(), binary),)))
    logged = [row["operations"][0] for row in rows("log", tmp_path, "--key", key)]
    for put, transaction in (logged, rows("history", directory, key, "--shards", 1)[2:4]):
        assert (put["key"], put["value"], transaction["steps"][0]["value"]) == (key, text.decode(), "0x" + binary.hex())


def test_text_with_line_breaks_is_text(tmp_path: Path) -> None:
    directory = peer_with(tmp_path, p.Put(b"k", b"it's\none\\"), p.Put(b"l", b"0x0a"), p.Put(b"m", b"\x1b\n"))
    for words in (["log"], ["history", "k"], ["get", "k"], ["scan"]):
        out = run(words[0], directory, *words[1:], "--shards", 1)[1]
        assert r"$'it\'s\none\\'" in out
    assert "0x0a" in out and "0x1b0a" in out


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_NamedTextIOWrapper, "isatty", lambda stream: stream.name == "<stdout>")
    monkeypatch.setenv("COLUMNS", "80")


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize("option", ["--key", "--prefix"])
def test_a_filter_by_key_shows_that_key(tmp_path: Path, option: str) -> None:
    puts = tuple(p.SetStep(b"users/%03d" % number, b"v" * 50) for number in range(100))
    deletes, check = tuple(p.DeleteStep(put.key) for put in puts), (p.Check(b"users/000", 1, None),)
    peer_with(
        tmp_path, p.Transact((), puts), p.Transact((), deletes), p.Transact(check, puts), p.Transact((), puts[76:78])
    )
    assert run("log", tmp_path, option, "users/077")[1].count("users/077") == 4


@pytest.mark.process
@pytest.mark.usefixtures("terminal")
def test_timeline_and_log_fit_a_terminal_and_drop_no_directory(used_disks) -> None:
    folder = used_disks.folder
    for words in (["log", "--outcomes"], ["log", "--kind", "put"], ["timeline"]):
        code, out, _ = run(*words, folder)
        assert code == 0 and 60 < max(map(len, out.splitlines())) <= 80
    assert "server-1-0.removed" in out and "server-1-0.removed" in run("config-history", folder)[2]
    assert folder / "server-1-0.removed" in disks.open(folder).set_aside


def test_python_keeps_directories_of_one_name_apart(tmp_path: Path) -> None:
    PeerBuilder(0).write(tmp_path / "a")
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    found = {name: peer.directory.parent.name for name, peer in disks.open(tmp_path).peers.items()}
    assert found == {"a/server-1-0": "a", "server-1-0": "b"}


def test_a_history_is_about_its_key_and_a_live_copy_stands_where_it_happened(tmp_path: Path) -> None:
    peer_with(tmp_path, p.Put(b"k", b"x"), p.Delete(b"k"), p.Freeze(0, 2, 2, ()))
    page = p.LiveChunk(
        0, 2, b"", encode_live_copy_position(b"\0k", 1), b"", encode_entries([(b"\0k", encode_row(1, b"x"))])
    )
    PeerBuilder(0, [command(2, 2, p.Identify(7, b""), page, time_ms=NOON_MS - 5)], 2, gid=2).write(tmp_path)
    asked = ("history", tmp_path, "k", "--shards", 1)
    assert [row["command"] for row in rows(*asked)[1:-1]] == ["install", "put", "livechunk", "delete", "freeze"]
    out = run(*asked)[1]
    assert [line.split()[3] for line in out.splitlines() if "->" in line] == ["put", "delete", "freeze"]
    assert "not shown: 2 internal steps" in out


@pytest.mark.parametrize(("ids", "refused"), [({2: 9}, True), ({0: 7, 1: 8, 2: 9}, False)])
def test_a_new_disk_of_an_old_member_is_a_fault(tmp_path: Path, ids: dict[int, int], refused: bool) -> None:
    places = [PeerBuilder(peer).write(tmp_path) for peer in range(3)]
    log = LmdbEngine.open(places[2] / "log", LOG_TABLES, None)
    with log.write() as txn:
        write_hard_state(txn, HardState(1, None, 1, mode=VotingMode.FORMING))
        write_disk_ids(txn, ids)
    log.close()
    (found,) = (one for one in judge(places).findings if one.place == str(places[2]))
    assert (found.severity == "fault", "peer replace server-1-2" in found.advice) == (refused, refused)


@pytest.mark.parametrize("kind", ["accepted-loss", "not-served", "not-read", "behind"])
def test_the_page_is_green_only_without_reservations(kind) -> None:
    verdict = Verdict("fine", None, None, (), (Finding("note", kind, "all together", "text"),))
    page = VerdictWithMassWrites(verdict, []).page()
    assert ("Fine" in page.verdict, page.bad) == ((True, False) if kind == "behind" else (False, None))


def test_verify_warns_in_json_of_all_that_its_text_leaves_unchecked(tmp_path: Path) -> None:
    place = PeerBuilder(0).write(tmp_path)
    fine, *unchecked = run("verify", place)[1].splitlines()
    assert fine == f"{place}: fine by itself" and "server-1-1" in " ".join(unchecked)
    code, out, err = run("verify", place, "--json")
    assert (code, json.loads(out), err.splitlines()) == (0, {str(place): []}, unchecked)
