"""Replay: the state as of any index is the one that a peer had then, and a stored state that is another one is
found."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.versioned import ROWS_TABLE
from shardkv.raftlog.storage import (
    LOG_TABLES,
    SlotEngine,
    index_key,
    read_applied,
    write_applied,
    write_snapshot_install_intent,
)
from shardkv.raftlog.types import LogId
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.cluster.fork_server import StartRequest
from shardkv.tools.inspect.copies.export import export_peer
from shardkv.tools.inspect.disk import stored_state
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.queries import state_at_index
from shardkv.tools.inspect.queries.state_at_index import ReplayTarget, open_replayed_state
from shardkv.tools.inspect.verdict.run_checks import problem_texts_by_place
from tests.tools.inspect.helpers import read_in_process, run, tamper_with_row
from tests.tools.inspect.modelled_peer import TABLES, ModelledLog, make_modelled_log
from tests.tools.inspect.peer_builder import MEMBERS, PeerBuilder

APPLIED, COMMIT, COMPACTED = 20, 28, 15


@pytest.fixture(scope="module")
def past() -> ModelledLog:
    return make_modelled_log(2)


def summary(directory: Path, to: int, export: Path | None = None) -> dict[str, Any]:
    with open_peer(directory) as peer, open_replayed_state(peer, ReplayTarget(str(to), export, None, True)) as (_, row):
        return row


def replay(directory: Path, *options: object) -> tuple[int, list[dict[str, Any]], str]:
    code, out, err = run("replay", directory, "--json", *options)
    return code, [json.loads(line) for line in out.splitlines()], err


@pytest.mark.mostly_slow
@pytest.mark.parametrize("spill_bytes", [stored_state.REPLAY_SPILL_THRESHOLD_BYTES, 200], ids=["in memory", "spilled"])
def test_every_index_has_the_hash_of_applying_step_by_step(
    past: ModelledLog, tmp_path: Path, spill_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stored_state, "REPLAY_SPILL_THRESHOLD_BYTES", spill_bytes)
    directory = past.write(tmp_path, APPLIED, COMMIT)
    for index, state_hash in past.hashes():
        row = summary(directory, index)
        assert (row["at"], row["state_hash"]) == ([past.id_at(index).term, index], state_hash)
        assert (row["rows"], row["sessions"]) == (len(past.rows[index]), len(past.sessions[index]))
        assert (row["committed"], row["entries"]) == (index <= COMMIT, index)
        assert (row["compared"], row["findings"]) == ("rows" if index == APPLIED else "nothing", [])
    assert summary(directory, 0)["rows"] == 0


def test_the_stored_state_carries_on_where_the_log_is_compacted(past: ModelledLog, tmp_path: Path) -> None:
    directory = past.write(tmp_path, APPLIED, COMMIT, compact=COMPACTED)
    for index, state_hash in past.hashes():
        if index >= APPLIED:
            assert summary(directory, index)["state_hash"] == state_hash
    code, rows, err = replay(directory, "--to-index", APPLIED - 1)
    assert (code, rows, len(err.splitlines())) == (3, [], 1)
    assert f"the log begins after {COMPACTED}, the earliest state is as of {APPLIED}; give --export" in err
    assert replay(directory, "--to-index", "applied")[1][0]["compared"] == "hash"


@pytest.mark.slow
@pytest.mark.parametrize("exported", [COMPACTED, 6], ids=["at the log's base", "before it, with its log"])
def test_an_export_reaches_back_behind_the_compact_base(past: ModelledLog, tmp_path: Path, exported: int) -> None:
    export_peer(past.write(tmp_path / "then", exported, 17, peer=1, slot=1), tmp_path / "then.skv")
    directory = past.write(tmp_path, APPLIED, COMMIT, compact=COMPACTED)
    for index, state_hash in past.hashes():
        if index >= exported:
            row = summary(directory, index, tmp_path / "then.skv")
            assert (row["state_hash"], row["entries"]) == (state_hash, index - exported)
            assert row["compared"] == ("rows" if index == APPLIED else "nothing")
    code, rows, err = replay(directory, "--to-index", exported - 1, "--export", tmp_path / "then.skv")
    assert (code, rows, len(err.splitlines())) == (3, [], 1)
    told = run("history", directory, "a", "--export", tmp_path / "then.skv", "--json")[1].splitlines()
    rows = [row for row in map(json.loads, told) if row.get("index", 0) > exported]
    assert rows and all(row["outcome"]["told_by"] == "replay" for row in rows)


def test_an_export_that_ends_before_the_log_begins_does_not_do(past: ModelledLog, tmp_path: Path) -> None:
    export_peer(past.write(tmp_path / "then", 5, 8), tmp_path / "then.skv")
    directory = past.write(tmp_path, APPLIED, COMMIT, compact=COMPACTED)
    code, rows, err = replay(directory, "--to-index", "applied", "--export", tmp_path / "then.skv")
    assert (code, rows) == (3, []) and f"has the entries up to 8, and the log begins after {COMPACTED}" in err


def test_an_export_of_others_or_a_damaged_one_is_refused(past: ModelledLog, tmp_path: Path) -> None:
    export_peer(PeerBuilder(0, gid=2).write(tmp_path), tmp_path / "other.skv")
    directory = past.write(tmp_path, APPLIED, COMMIT)
    code, _, err = replay(directory, "--to-index", "applied", "--export", tmp_path / "other.skv")
    assert code == 3 and "from another cluster or group" in err
    (tmp_path / "cut.skv").write_bytes((tmp_path / "other.skv").read_bytes()[:-9])
    code, _, err = replay(directory, "--to-index", "applied", "--export", tmp_path / "cut.skv")
    assert (code, len(err.splitlines())) == (1, 1) and "cut off" in err
    assert replay(directory, "--to-index", "applied", "--export", tmp_path / "none.skv")[0] == 3


def test_another_past_with_the_same_numbers_is_no_base(past: ModelledLog, tmp_path: Path) -> None:
    other = make_modelled_log(3)
    other.entries[:] = [entry._replace(id=LogId(1, entry.id.index)) for entry in other.entries]
    export_peer(other.write(tmp_path / "then", 6, 17), tmp_path / "then.skv")
    for compact in (0, COMPACTED):
        directory = past.write(tmp_path / f"{compact}", APPLIED, COMMIT, compact=compact)
        code, _, err = replay(directory, "--to-index", "applied", "--export", tmp_path / "then.skv")
        assert (code, len(err.splitlines())) == (1, 1), err


def test_what_is_not_committed_is_refused_unless_asked_for(past: ModelledLog, tmp_path: Path) -> None:
    directory = past.write(tmp_path, APPLIED, COMMIT)
    code, rows, err = replay(directory, "--to-index", COMMIT + 1)
    assert (code, rows) == (3, []) and f"is not known to be committed, only those up to {COMMIT} are" in err
    code, (row,), _ = replay(directory, "--to-index", COMMIT + 1, "--uncommitted")
    assert (code, row["committed"]) == (0, False)
    assert "NOT KNOWN TO BE COMMITTED" in run("replay", directory, "--to-index", COMMIT + 1, "--uncommitted")[1]
    assert replay(directory, "--to-index", "commit")[1][0]["at"] == [2, COMMIT]
    code, _, err = replay(directory, "--to-index", past.last + 1)
    assert code == 3 and f"it ends at {past.last}" in err
    assert replay(directory, "--to-index", "-1")[0] == 2


def test_a_snapshot_whose_installation_is_unfinished_is_the_state(past: ModelledLog, tmp_path: Path) -> None:
    """The state was flipped, the log not yet reset: it ends before the state, and its entries do not follow it."""
    directory = past.write(tmp_path, past.last, 9, slot=1)
    log = LmdbEngine.open(directory / "log", LOG_TABLES, None)
    with log.write() as txn:
        txn.delete_range("entries", index_key(10), None)
        write_snapshot_install_intent(txn, past.id_at(past.last), MEMBERS)
    log.close()
    code, (row,), _ = replay(directory, "--to-index", "applied")
    assert (code, row["at"], row["compared"]) == (0, [2, past.last], "hash")
    assert run("get", directory, "a")[1].startswith(f"at index {past.last}, ")
    assert replay(directory, "--to-index", 9)[1][0]["state_hash"] == dict(past.hashes())[9]
    assert replay(directory, "--to-index", past.last - 1)[0] == 3
    assert run("history", directory, "a")[0] == 0


def test_keys_and_rows_as_of_then(past: ModelledLog, tmp_path: Path) -> None:
    directory = past.write(tmp_path, APPLIED, COMMIT)
    index = 12
    key = next(iter(past.rows[index]))
    code, (_, row, *rows, end), _ = replay(directory, "--to-index", index, "--hex", "--key", key.hex(), "--scan")
    assert code == 0
    assert (row["version"], row["value"]) == (past.rows[index][key][0], past.rows[index][key][1].hex())
    assert [row["key"] for row in rows] == [key.hex() for key in sorted(past.rows[index])]
    assert end == {"shown": len(rows), "next": None}


# --- a stored state that is wrong ------------------------------------------------------------------------------------


@pytest.mark.parametrize("flip", [True, False])
@pytest.mark.parametrize("table", [ROWS_TABLE, "sessions"])
def test_a_row_that_the_log_does_not_give_is_a_finding(
    past: ModelledLog, tmp_path: Path, table: str, flip: bool
) -> None:
    directory = past.write(tmp_path, APPLIED, COMMIT)
    key = tamper_with_row(directory, table, -1, flip)
    code, (row,), _ = replay(directory, "--to-index", "applied")
    assert code == 1 and len(row["findings"]) == 1, row["findings"]
    assert (key.hex() if table == "sessions" else "key ") in row["findings"][0]
    code, out, _ = run("replay", directory, "--to-index", "applied")
    assert code == 1 and "it differs" in out and "FINDING: shard " in out
    assert run("replay", directory, "--to-index", COMMIT)[0] == 0  # the log alone


def test_a_list_of_differences_says_when_it_is_cut(past: ModelledLog, tmp_path: Path) -> None:
    directory = past.write(tmp_path, APPLIED, COMMIT)
    for count, last in ((10, "difference 9"), (11, "there are more differences than these 10")):
        differences = (f"difference {number}" for number in range(count))
        with read_in_process(), patch.object(state_at_index, "describe_state_differences", return_value=differences):
            assert replay(directory, "--to-index", "applied")[1][0]["findings"][-1] == last


def test_a_whole_state_that_is_wrong_is_found_by_its_hash(past: ModelledLog, tmp_path: Path) -> None:
    """A state that agrees with itself, and that `verify` calls fine."""
    directory = past.write(tmp_path, APPLIED, COMMIT)
    state = LmdbEngine.open(directory / "state", TABLES, None)
    with SlotEngine(state, GroupMachine().tables, 0).write() as txn:
        write_applied(txn, past.id_at(APPLIED - 1), MEMBERS, read_applied(txn)[2])  # one too few
    state.close()
    assert not problem_texts_by_place([directory])
    code, (row,), _ = replay(directory, "--to-index", "applied")
    assert code == 1 and any("the log gives the state" in finding for finding in row["findings"])


def test_nothing_is_left_where_the_state_was_made(
    past: ModelledLog, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not even by a reader that dies of what it reads, and removes nothing itself."""
    room = tmp_path / "room"
    room.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(room))
    directory = past.write(tmp_path, APPLIED, COMMIT)
    assert run("replay", directory, "--to-index", "applied")[0] == 0

    dies = StartRequest(["tests.tools.inspect.dying_reader"])
    monkeypatch.setattr("shardkv.tools.inspect.cluster.reader_process.StartRequest", lambda modules, words, tied: dies)
    code, _, err = run("replay", directory, "--to-index", "applied")
    assert code == 3 and "killed the reader with SIGKILL" in err
    assert not list(room.iterdir())


def test_a_hole_in_the_log_is_a_finding(past: ModelledLog, tmp_path: Path) -> None:
    directory = past.write(tmp_path, APPLIED, COMMIT)
    log = LmdbEngine.open(directory / "log", LOG_TABLES, None)
    with log.write() as txn:
        txn.delete("entries", index_key(9))
    log.close()
    code, rows, err = replay(directory, "--to-index", "applied")
    assert (code, rows, len(err.splitlines())) == (1, [], 1) and "record 9 is missing" in err
    assert replay(directory, "--to-index", 8)[0] == 0
