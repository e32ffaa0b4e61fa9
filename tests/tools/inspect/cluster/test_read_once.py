"""Entries that several replicas have are decoded and replayed once, and that hides no damage and no fork."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from shardkv.raftlog.storage import LOG_TABLES, index_key
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.demos.stories import flip_bit
from shardkv.tools.inspect.queries import dump_log, event_trace, key_operations
from shardkv.wire.protocol import Put
from tests.tools.inspect.helpers import all_records, read_in_process, run
from tests.tools.inspect.modelled_peer import make_modelled_log
from tests.tools.inspect.peer_builder import PeerBuilder, command, commands


def asked(*words: object) -> tuple[int, list[dict]]:
    with read_in_process():
        code, out, _ = run(*words, "--json")
    return code, [json.loads(line) for line in out.splitlines()]


def replicas(folder: Path) -> list[Path]:
    past = make_modelled_log(1)
    return [past.write(folder, 10, past.last, peer=peer) for peer in range(3)]


@pytest.mark.medium
@pytest.mark.parametrize("compacted", [(0, 0, 0), (20, 10, 0), (10, 0, 20)])
def test_each_entry_is_replayed_on_one_replica(tmp_path: Path, monkeypatch, compacted: tuple[int, ...]) -> None:
    past = make_modelled_log(1)
    peers = [past.write(tmp_path, base or 5, past.last, base, peer) for peer, base in enumerate(compacted)]
    _, *expected, _ = asked("history", peers[compacted.index(0)], "a")[1]
    replayed, concerns = [], key_operations._KeyTracker.may_concern
    monkeypatch.setattr(
        key_operations._KeyTracker, "may_concern", lambda *args: replayed.append(args[-1].index) or concerns(*args)
    )
    code, (_, *found, end) = asked("history", tmp_path, "a")
    assert sorted(replayed) == list(range(1, past.last + 1))
    assert [(one["index"], one["outcome"]) for one in found] == [(one["index"], one["outcome"]) for one in expected]
    assert code == 3, "no controller shows that there are no other groups"
    assert not any("compacted" in limit for limit in end["limits"])


def test_equal_logs_are_compared_without_decoding_them(tmp_path: Path, monkeypatch) -> None:
    names = [peer.name for peer in replicas(tmp_path)]
    monkeypatch.delattr(event_trace, "read_event_trace")
    code, rows = asked("log", tmp_path, "--group", 1, "--last", 2)
    assert (code, [(row["index"], row["peers"]) for row in rows]) == (0, [(32, names), (33, names)])


@pytest.mark.medium
@pytest.mark.parametrize("damage", ["flipped", "missing"])
def test_an_old_damaged_entry_of_the_last_replica_is_reported(tmp_path: Path, damage: str) -> None:
    last = replicas(tmp_path)[-1]
    if damage == "flipped":
        flip_bit(last / "log", "entries", *all_records(last)["log", "entries"][5])
    else:
        log = LmdbEngine.open(last / "log", LOG_TABLES, None)
        with log.write() as txn:
            txn.delete("entries", index_key(6))
        log.close()
    assert asked("log", tmp_path, "--last", 1)[0] == 1
    code, rows = asked("history", tmp_path, "a")
    assert code == 1 and rows[-1]["limits"][0].startswith("server-1-2: entry 6 cannot be read")


@pytest.mark.medium
def test_a_fork_within_a_term_is_found_although_the_logs_end_alike(tmp_path: Path) -> None:
    for peer, value in enumerate((b"one", b"two")):
        PeerBuilder(peer, [command(2, 2, Put(b"key", value)), *commands(3, 300, 2)], 300).write(tmp_path)
    rows = asked("log", tmp_path, "--to", 2, "--last", 2)[1]
    assert [(row["forked"], row["peers"]) for row in rows] == [(True, ["server-1-0"]), (True, ["server-1-1"])]


def test_the_reader_formats_the_committed_entries_and_the_command_the_others(tmp_path: Path, monkeypatch) -> None:
    for peer in range(3):
        PeerBuilder(peer, commands(2, 4 if peer else 6, 2), 3).write(tmp_path)
    expected = asked("log", tmp_path, "--last", 9)  # the command formats all entries of a tail
    formatted, line = [], dump_log.cluster_log_line
    monkeypatch.setattr(
        dump_log, "cluster_log_line", lambda form, row: formatted.append(row["index"]) or line(form, row)
    )
    assert asked("log", tmp_path) == expected and len(expected[1]) == 6
    assert formatted == [1, 2, 3, 4]
