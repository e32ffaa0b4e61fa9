"""Entries in words, the table, outcomes, and that what is shown can be given back as a filter."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest
from rich.cells import cell_len

from shardkv.config import ShardConfig
from shardkv.ctrler import config_store as records
from shardkv.ctrler.config_store import CancelMode, Change, ChangeOutcome
from shardkv.raftlog import sessions
from shardkv.raftlog.machine import Operation, encode_operations
from shardkv.raftlog.types import Entry, EntryKind, LogId
from shardkv.tools.cli.inspect.peer_commands import LOG_KIND_CHOICES
from shardkv.tools.inspect.disk.entry_text import EntryFormatter, format_outcome
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.queries.state_at_index import ReplayTarget, open_replayed_state
from shardkv.tools.inspect.text.log_table import fit_to_width
from shardkv.wire import protocol as p
from shardkv.wire.shard_copy import EMPTY_SUMMARY, encode_entries
from tests.tools.inspect.helpers import run
from tests.tools.inspect.modelled_peer import ModelledLog, make_modelled_log
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, command
from tests.tools.inspect.small_peer import damage_record

ONE = ShardConfig(1, (1, 2, 1, 2), {1: ("a",), 2: ("b",)})
TWO = ShardConfig(2, (1, 1, 1, 1), {1: ("a",)})
HOLDER = bytes(16)
EVIL = "\x1b[2J\n\u202e[bold]"


@pytest.fixture(scope="module")
def past() -> ModelledLog:
    return make_modelled_log(1)


@pytest.fixture(scope="module")
def peer(past: ModelledLog, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return past.write(tmp_path_factory.mktemp("words"), 20, 28)


def following(version: int, *installs: int, cancelled: CancelMode = CancelMode.NO) -> p.Put:
    return p.Put(b"next", records.pack_change(Change(TWO, installs=frozenset(installs), cancelled=cancelled)), version)


def lines(*arguments: object) -> list[str]:
    code, out, err = run(*arguments)
    assert code == 0, err
    return [line for line in out.splitlines() if re.match(r" +\d", line)]


def test_each_step_of_a_change_is_told_once(tmp_path: Path) -> None:
    steps = {
        "change 1 ends, configuration 1 is in force: group 1 has shards 0 and 2; group 2 has shards 1 and 3": p.Put(
            b"current", records.pack_config(ONE), 0
        ),
        "change 2 posted: group 2 leaves; shards 1 and 3 from group 2 to group 1": following(1),
        "change 2: shard 1 may now be installed": following(2, 1),
        "change 2: too late, another write of next was first": following(2, 3),
        "change 2: shard 3 may now be installed": following(3, 1, 3),
        "change 2 cancelled": following(4, 1, 3, cancelled=CancelMode.YES),
        "change 2 gives up the target's writes to shard 3": p.Put(b"given-up/02", records.pack_given_up([3]), 0),
        "change 2: request ab failed: no": p.Put(b"request/ab", records.pack_outcome(ChangeOutcome(2, "no")), 0),
        "put next = damaged": p.Put(b"next", b"damaged"),
    }
    directory = PeerBuilder(0, [command(2 + n, 2, one) for n, one in enumerate(steps.values())], 9, gid=0).write(
        tmp_path
    )
    shown = [line.split(None, 3)[3] for line in lines("log", directory, "--from", 2)]
    assert shown == list(steps)
    assert lines("log", directory, "--from", 6, "--to", 6)[0].endswith("change 2: shard 3 may now be installed")
    assert len(lines("log", directory, "--kind", "change")) == 8


@pytest.mark.parametrize(
    ("one", "text"),
    [
        (p.Put(b"a b", b"", 0), "put 'a b' = '' if it is missing"),
        (p.Delete(b"\xff", 3), "delete 0xff if it has version 3"),
        (p.Expire(), "expire the keys whose time is over"),
        (p.Transact((), (p.SetStep(b"k", b"v", 200),)), "transact: put k = v for 200 ms"),
        (
            p.Transact((p.Check(b"k"),), (p.AddStep(b"k", 2),), (p.GetStep(b"k"), p.DeleteStep(b"k"))),
            "transact: if k exists, add 2 to k; else get k, delete k",
        ),
        (
            p.Transact((p.Check(b"job", 0),), (p.SetStep(b"job", HOLDER, 10_000),), (p.GetStep(b"job"),)),
            f"lock job = 0x{HOLDER.hex()} for 10.0 s if it is free",
        ),
        (p.Transact((p.Check(b"job", 4),), (p.ExpireStep(b"job", 900),)), "renew job for 900 ms if it has version 4"),
        (
            p.Transact((), (p.ExpireIfStep(b"job", 900, only=p.IF_EXPIRY_LATER), p.ExpiryStep(b"job"))),
            "transact: let job expire in 900 ms if that is later, get the expiry of job",
        ),
        (
            p.Transact((p.Check(b"job", None, HOLDER),), (p.DeleteStep(b"job"),)),
            f"unlock job if it is 0x{HOLDER.hex()}",
        ),
        (
            p.Transact((p.Check(b"k", 0),), (p.SetStep(b"k", b"sixteen-letters.", 900),), (p.GetStep(b"k"),)),
            "transact: if k is missing, put k = sixteen-letters. for 900 ms; else get k",
        ),
        (p.Put(b"0xff", b"\xff"), "put '0xff' = 0xff"),
        (p.Freeze(1, 2, 3, ()), "freeze shard 1 for group 3 (change 2)"),
        (
            p.InstallChunk(1, 2, b"", encode_entries([(b"\0k", b"")])),
            "copy shard 1: 1 key and 0 records of sessions (change 2)",
        ),
        (p.Install(1, 2, EMPTY_SUMMARY), "install shard 1 with 0 keys (change 2)"),
        (p.DeleteShard(1, 2), "drop shard 1 unless it is served here (change 2)"),
        (p.Keep(1, 2), "keep shard 1 here (change 2 is cancelled)"),
    ],
)
def test_a_command_in_words_begins_with_a_kind(one: p.Command, text: str) -> None:
    assert EntryFormatter().lines(command(2, 2, one)) == [text]
    assert text.split()[0].rstrip(":") in LOG_KIND_CHOICES


def test_no_text_on_a_disk_commands_the_terminal(tmp_path: Path) -> None:
    evil = [
        p.Put(EVIL.encode(), EVIL.encode()),
        p.Put(b"request/ab", records.pack_outcome(ChangeOutcome(2, EVIL))),
        p.Put(b"addresses/1", records.pack_addresses({EVIL: EVIL}, b"")),
    ]
    directory = PeerBuilder(0, [command(2, 2, *evil)], 2, gid=0).write(tmp_path)
    assert len(lines("log", directory, "--from", 2)) == len(evil)
    for verb, *rest in (["log", "--outcomes"], ["scan"], ["history", "request/ab"], ["history", EVIL]):
        code, out, _ = run(verb, directory, *rest)
        assert code == 0 and out.replace("\n", "").isprintable()


def test_a_line_fits_a_terminal_and_keeps_its_outcome() -> None:
    line = fit_to_width(f"     7    2 08:00:00.323 put k = {'漢' * 60}\t-> done, version 1  shard 2  [27077d#1]", 90)
    words, outcome = line.split("\n")
    assert (
        cell_len(words) == 90 and words.endswith("...") and outcome == " " * words.index("put") + "-> done, version 1"
    )
    assert (
        fit_to_width("x" * 70 + "\t-> refused: no such key  [27077d#1]", 80) == "x" * 70 + "\n  -> refused: no such key"
    )
    assert fit_to_width("x" * 70 + "\tby the operator  shard 2  [27077d#1]", 80) == "x" * 70
    assert fit_to_width("x" * 70 + "\t-> done  by token shop", 80, fold=True).endswith("  -> done  by token shop")
    assert fit_to_width("short\t[1#1]", 80) == "short  [1#1]"
    for long in ("x" * 99 + "\t" + "y" * 99, "-- " + "y" * 99):
        assert max(map(len, fit_to_width(long, 60).split("\n"))) == 60 and fit_to_width(long, 60).count("y") == 99


def test_what_the_log_shows_is_taken_as_a_filter(peer: Path) -> None:
    line = next(line for line in lines("log", peer) if "put 0x63ff00" in line and "#" in line)
    index, term, time, kind, key = line.split()[:5]
    shard, session = re.findall(r"shard (\d+)  (\[\w+#\d+\])", line)[0]
    filters = ("--since", time, "--until", time, "--kind", kind, "--key", key, "--session", session, "--shard", shard)
    assert set(lines("log", peer, *filters, "--from", f"{term}:{index}")) == {line}
    assert any(f" {time} put {key}" in one for one in lines("history", peer, key))
    assert "version" in run("get", peer, key)[1]
    assert f"  {session[1:7]}" in run("sessions", peer, "--client", session)[1]
    assert run("replay", peer, "--to-index", "2:9")[1].startswith("at index 9,")


def test_the_outcomes_are_those_of_the_history(peer: Path) -> None:
    def asked(*arguments: object) -> list[dict]:
        return [json.loads(line) for line in run(*arguments, "--json")[1].splitlines()]

    log = {row["index"]: row for row in asked("log", peer, "--outcomes")}
    for row in asked("history", peer, "a")[1:-1]:
        del row["outcome"]["version_after"]
        assert log[row["index"]]["operations"][row["operation"]]["outcome"] == row["outcome"]
    assert asked("log", peer, "--outcomes", "--from", 25) == [row for index, row in log.items() if index >= 25]
    text = run("log", peer, "--outcomes")[1]
    assert "-> refused: " in text and "-> a repeat, no effect" in text and "-> done, version 1" in text
    assert text.endswith("-- the disks at hand do not show that the entries after 28 are committed\n")


def test_the_outcome_of_a_transaction_says_what_it_has_written(tmp_path: Path) -> None:
    put, brief = p.SetStep(b"k", b"v", None), p.Transact((), (p.SetStep(b"k", b"v", 1),))
    there, missing = (p.Transact((check,), (put,)) for check in (p.Check(b"k"), p.Check(b"k", 0)))
    steps = [
        (brief, "done"),
        (there, "check failed"),  # all that it has changed is to remove the expired key
        (brief, "done"),
        (p.Transact((), (p.DeleteStep(b"k"),)), "no change"),
        (p.Transact((), (there,)), "no change, but inner check 1 failed"),
        (p.Transact((), (missing, missing)), "done, but inner check 2 failed"),
        (p.Transact((p.Check(b"k", 0),), (), (put,)), "check failed, else done"),
    ]
    directory = PeerBuilder(0, [command(2 + n, 2, one) for n, (one, _) in enumerate(steps)], 8, gid=0).write(tmp_path)
    assert [line.split("-> ")[1] for line in lines("log", directory, "--outcomes", "--from", 2)] == [
        t for _, t in steps
    ]
    remembered = {"effect": None, "code": "OK", "fields": [[False, 1]]}
    assert format_outcome(steps[-1][0], remembered) == "check failed, else done"
    assert "of the kind transact" in run("log", directory, "--kind", "delete")[1]


def test_a_scan_takes_keys_as_it_shows_them_and_shows_when_they_expire(tmp_path: Path) -> None:
    puts = [p.Put(key, b"v") for key in (b"0xfe", b"a", b"\xfe", b"\xff")]
    brief = p.Transact((), (p.SetStep(b"\xff\xff", b"v", 60_000),))
    directory = PeerBuilder(0, [command(2, 2, *puts, brief, time_ms=NOON_MS)], 2, gid=0).write(tmp_path)

    def keys(*bounds: str) -> list[str]:
        return [line.split()[0] for line in run("scan", directory, *bounds)[1].splitlines()[1:-1]]

    assert keys("--prefix", "0xff") == keys("--start", "0xff") == ["0xff", "0xffff"]
    assert keys("--start", "a", "--stop", "0xff") == ["a", "0xfe"]
    assert keys("--start", "0xfe", "--limit", "2") == ["'0xfe'", "a"]  # the text goes first
    for verb, *rest in (["scan"], ["get", "0xffff"]):
        assert run(verb, directory, *rest)[1].count("expires at 2023-11-14 22:14:20.000") == 1


def test_reading_goes_on_past_damaged_entries(past: ModelledLog, tmp_path: Path) -> None:
    directory = past.write(tmp_path, 20, 28)
    for index in (1, 9, 10, past.last):
        damage_record(directory, "log", "entries", index.to_bytes(8, "big"))
    for more in ((), ("--outcomes",)):
        code, out, err = run("log", directory, *more)
        assert (code, len(err.splitlines())) == (1, 1) and "-- entries 9..10 cannot be read: its checksum" in out
        assert {int(found) for found in re.findall(r"^ +(\d+)", out, re.MULTILINE)} == {*range(2, past.last)} - {9, 10}
    assert "outcome not known" in out and "outcome not known" not in out[out.index(" 21    2 ") :]
    code, out, _ = run("history", directory, "a")
    assert code == 1 and "-- not known: entries 9..10 cannot be read" in out


def test_a_scan_goes_on_past_a_damaged_row(past: ModelledLog, tmp_path: Path) -> None:
    directory = past.write(tmp_path, 20, 28)
    with open_peer(directory) as opened, opened.view() as view:
        key, _ = next(view.meta.scan("rows@0"))
    damage_record(directory, "state", "rows@0", key)
    code, out, err = run("scan", directory)
    assert code == 1 and f"{len(past.rows[20]) - 1} rows" in out and "1 damaged record left out" in err


def test_the_number_of_shards_is_never_guessed(past: ModelledLog, tmp_path: Path) -> None:
    directory = past.write(tmp_path, 2, 28)
    assert not any("  shard " in line for line in lines("log", directory))
    assert json.loads(run("get", directory, "a", "--json")[1])["shard"] is None
    needy = [("log", "--shard", 1), ("history", "a"), ("scan",), ("replay", "--to-index", 9)]
    for verb, *rest in needy:
        code, _, err = run(verb, directory, *rest)
        assert code == 3 and "give --shards" in err
    past.write(tmp_path, 20, 28, peer=1)  # it has the number in its state
    assert all(run(verb, directory, *rest)[0] == 0 for verb, *rest in needy)
    shutil.rmtree(directory / "state")
    assert lines("log", directory) == lines("log", tmp_path / "server-1-1")


def test_replay_counts_the_long_replies_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    get = p.encode_command(p.Transact((), (p.GetStep(b"k"),)))
    reads = encode_operations([Operation(client, 1, 0, 0, get) for client in range(1, 50)])
    entries = [command(2, 2, p.Put(b"k", bytes(2000))), Entry(LogId(2, 3), EntryKind.COMMAND, reads, NOON_MS)]
    counts, count = [], sessions._scan_long_reply_sizes
    monkeypatch.setattr(sessions, "_scan_long_reply_sizes", lambda *arguments: counts.append(1) or count(*arguments))
    with (
        open_peer(PeerBuilder(0, entries, 3, gid=0).write(tmp_path)) as opened,
        open_replayed_state(opened, ReplayTarget("3")) as (_, row),
    ):
        assert row["sessions"] == 49 and len(counts) <= 1
