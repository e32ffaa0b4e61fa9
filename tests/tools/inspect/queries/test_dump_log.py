"""`inspect log`: every condition against a plain search, every form against the others, and long logs in several
readers."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import shardkv.tools.inspect.cluster.reader_client as reader
from shardkv.config import NSHARDS, shard_of
from shardkv.raftlog.codec import dumps
from shardkv.raftlog.machine import Operation, encode_operations
from shardkv.raftlog.types import Entry, EntryKind, LogId
from shardkv.tools.cli.inspect.commands import inspect
from shardkv.tools.inspect.disk.entry_json import cbor_diagnostic, salted_hash_and_length
from shardkv.tools.inspect.queries.dump_log import ENTRIES_PER_BLOCK
from shardkv.tools.inspect.text.formatting import format_time
from shardkv.wire.protocol import Delete, Freeze, Put, encode_command
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, noop
from tests.tools.inspect.small_peer import damage_record

KEYS = [b"color", b"size", b"\x00\xff", "é".encode()]


def made(index: int) -> Entry:
    """Four kinds of commands in turn; two operations in every seventh entry."""
    key = KEYS[index % len(KEYS)]
    commands = [Put(key, b"v%d" % index, None), Delete(key, index), Freeze(3, index, 2, ("a:1",))]
    operations = [Operation(index % 3, index, 0, 0, encode_command(commands[index % 3]))]
    if not index % 7:
        operations.append(Operation(9, index, 0, 0, encode_command(Put(b"seventh", b"x", None))))
    return Entry(
        LogId(2 + index // 20, index), EntryKind.COMMAND, encode_operations(operations), NOON_MS + index * 1000
    )


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Path:
    entries = [noop(2, 2, 1), *(made(index) for index in range(3, 41))]
    entries.append(Entry(LogId(4, 41), EntryKind.COMMAND, encode_operations([Operation(0, 0, 0, 0, b"\xff")])))
    entries.append(Entry(LogId(4, 42), EntryKind.COMMAND, b"\xff"))
    return PeerBuilder(0, entries, commit=40).write(tmp_path_factory.mktemp("log"))


def run(peer: Path, *options: str) -> str:
    result = CliRunner().invoke(inspect, ["log", str(peer), "--shards", str(NSHARDS), *options])
    assert result.exit_code == 0, result.output
    return result.stdout


def rows(peer: Path, *options: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in run(peer, "--json", *options).splitlines()]


def ops(row: dict[str, Any]) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = row.get("operations", [])
    return found


CONDITIONS: dict[str, tuple[list[str], Callable[[dict[str, Any]], bool]]] = {
    "indices": (["--from", "5", "--to", "9"], lambda row: 5 <= row["index"] <= 9),
    "term": (["--term", "3"], lambda row: row["term"] == 3),
    "kind": (["--kind", "noop"], lambda row: row["kind"] == "noop"),
    "kind of command": (["--kind", "delete"], lambda row: any(op["command"] == "delete" for op in ops(row))),
    "since": (["--since", f"{NOON_MS // 1000 + 30}"], lambda row: row["time_ms"] >= NOON_MS + 30_000),
    "until": (["--until", "2023-11-14T22:13:30"], lambda row: 0 < row["time_ms"] <= NOON_MS + 10_000),
    "until, with a zone": (
        ["--until", "2023-11-14T23:13:30+01:00"],
        lambda row: 0 < row["time_ms"] <= NOON_MS + 10_000,
    ),
    "key": (["--key", "color"], lambda row: any(op.get("key") == "color" for op in ops(row))),
    "key, not ASCII": (["--key", "é"], lambda row: any(op.get("key") == "é" for op in ops(row))),
    "shard of a move": (["--shard", "3"], lambda row: any(op.get("shard") == 3 for op in ops(row))),
    "session": (["--session", "9"], lambda row: any(op.get("client") == "0" * 15 + "9" for op in ops(row))),
    "operation": (["--session", "2#8"], lambda row: row["index"] == 8),
    "two at once": (
        ["--key", "color", "--term", "2"],
        lambda row: row["term"] == 2 and any(op.get("key") == "color" for op in ops(row)),
    ),
}


@pytest.mark.parametrize("name", CONDITIONS)
def test_a_condition_leaves_what_a_plain_search_finds(peer: Path, name: str) -> None:
    options, wanted = CONDITIONS[name]
    everything = rows(peer)
    assert len(everything) == 42
    found = rows(peer, *options)
    assert found == [row for row in everything if wanted(row)] and found
    assert json.loads(run(peer, *options, "--count", "--json")) == {
        kind: n for kind in ("noop", "command", "membership") if (n := sum(row["kind"] == kind for row in found))
    }


def test_the_last_entries_are_the_last_that_are_wanted(peer: Path) -> None:
    assert [row["index"] for row in rows(peer, "--last", "3")] == [40, 41, 42]
    assert [row["index"] for row in rows(peer, "--tail", "99")] == list(range(1, 43))
    colors = [row["index"] for row in rows(peer, "--key", "color")]
    assert [row["index"] for row in rows(peer, "--key", "color", "--last", "4")] == colors[-4:]


def test_commands_of_another_machine_are_shown_by_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A log needs neither our state machine nor any state."""
    (tmp_path / "bank.py").write_text(
        "class Bank:\n    def describe(self, command):\n        return f'pay {command[0]}'\n\nclass Mute:\n    pass\n"
    )
    monkeypatch.chdir(tmp_path)
    pay = Entry(LogId(2, 2), EntryKind.COMMAND, encode_operations([Operation(7, 1, 0, 0, b"\x05")]), NOON_MS)
    peer = PeerBuilder(0, [pay], commit=2).write(tmp_path)
    shutil.rmtree(peer / "state")
    assert ops(rows(peer, "--machine", "bank:Bank")[1])[0]["command"] == "pay 5"
    assert ops(rows(peer, "--machine", "bank:Mute")[1])[0]["command"] == "0x05"
    assert ops(rows(peer)[1])[0]["data"] == "0x05"
    for wrong, code in (("bank:Nobody", 3), ("nowhere:Bank", 3), ("bank", 2)):
        result = CliRunner().invoke(inspect, ["log", str(peer), "--machine", wrong])
        assert result.exit_code == code and result.stderr


def test_a_shard_is_that_of_its_keys(peer: Path) -> None:
    shard = shard_of(b"seventh", NSHARDS)
    assert {row["index"] for row in rows(peer, "--shard", str(shard))} >= {7, 14, 21, 28, 35}


def test_the_forms_tell_the_same(peer: Path) -> None:
    everything = rows(peer)
    assert json.loads(run(peer, "--format", "json")) == everything
    header, *lines = (line for line in run(peer).splitlines() if not line.startswith("--"))
    assert header.split()[:2] == ["index", "term"]
    assert [int(line.split()[0]) for line in lines] == [row["index"] for row in everything for _ in ops(row) or [0]]
    diag = run(peer, "--format", "diag").splitlines()
    assert [int(line.split(", ")[1]) for line in diag] == [row["index"] for row in everything]
    assert json.loads(run(peer, "--format", "json", "--kind", "noop", "--term", "9")) == []
    assert (rows(peer, "--to", "9", "--last", "2"), rows(peer, "--last", "0")) == (everything[7:9], [])
    assert (
        len(rows(peer, "--limit", "7", "--from", "3"))
        == 7
        == sum(json.loads(run(peer, "--limit", "7", "--from", "3", "--count", "--json")).values())
    )


def test_what_cannot_be_decoded_is_shown_as_it_is(peer: Path) -> None:
    operation, entry = rows(peer, "--from", "41")
    assert ops(operation)[0]["command"] == "undecodable" and "CBOR" in entry["undecodable"]
    assert run(peer, "--from", "42", "--format", "diag").endswith(", h'ff']\n")
    assert rows(peer, "--from", "42", "--raw")[0]["data"] == "ff"


def test_diagnostic_notation_shows_what_is_inside_byte_strings() -> None:
    put = Operation(7, 8, 9, 10, encode_command(Put(b"k", b"it's", 0)))
    entry = Entry(LogId(2, 5), EntryKind.COMMAND, encode_operations([put]), 99)
    assert cbor_diagnostic(entry) == "[2, 5, 1, 8, 99, <<[[7, 8, 9, 10, <<[1, 'k', h'69742773', 0]>>]]>>]"
    assert "h'6b'" in cbor_diagnostic(entry, in_hex=True)
    other = Entry(LogId(2, 6), EntryKind.NOOP, dumps([True, None, {"a": b"\x00"}]))
    assert cbor_diagnostic(other) == "[2, 6, 0, 8, 0, <<[true, null, {\"a\": h'00'}]>>]"


def test_redacted_keys_can_be_told_apart_and_nothing_else(peer: Path) -> None:
    everything, hidden = rows(peer), rows(peer, "--redact")
    told = re.compile(r"#[0-9a-f]{10} \(\d+ bytes\)")
    seen: dict[str, str] = {}
    for plain, secret in zip(everything, hidden, strict=True):
        for a, b in zip(ops(plain), ops(secret), strict=True):
            for field in {"key", "value"} & a.keys():
                assert told.fullmatch(b[field])
                assert seen.setdefault(b[field], a[field]) == a[field]
    assert len(set(seen.values())) == len(seen)
    assert "color" not in run(peer, "--redact") and rows(peer, "--redact") != hidden, "each time another salt"
    assert salted_hash_and_length(b"a", "00") != salted_hash_and_length(b"a", "01")
    for other in (["--hex"], ["--raw"], ["--format", "diag"]):
        assert CliRunner().invoke(inspect, ["log", str(peer), "--redact", *other]).exit_code == 2


@pytest.mark.parametrize(
    "options", [["--since", "noon"], ["--session", "xyz"], ["--session", "1#x"], ["--kind", "vote"]]
)
def test_a_condition_that_is_none_is_a_usage_error(peer: Path, options: list[str]) -> None:
    assert CliRunner().invoke(inspect, ["log", str(peer), *options]).exit_code == 2


@pytest.mark.slow
def test_a_long_log_is_read_by_several_and_told_in_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    last = 5 * ENTRIES_PER_BLOCK + 3
    peer = PeerBuilder(0, [made(index) for index in range(2, last + 1)], commit=last).write(tmp_path)
    alone = list(reader.read_log_text_blocks(peer, "jsonl"))
    monkeypatch.setattr(reader, "SINGLE_READER_MAX_ENTRIES", 0)
    monkeypatch.setattr(os, "process_cpu_count", lambda: 3)
    together = list(reader.read_log_text_blocks(peer, "jsonl"))
    assert together == alone and sum(len(block["text"].splitlines()) for block in together) == last
    assert together[-1]["through"] == together[-1]["last"] == last
    damage_record(peer, "log", "entries", (2 * ENTRIES_PER_BLOCK + 5).to_bytes(8, "big"))
    told = []
    with pytest.raises(reader.Unreadable, match=f"entry {2 * ENTRIES_PER_BLOCK + 5} cannot be read: its checksum"):
        for block in reader.read_log_text_blocks(peer, "jsonl"):
            told += [json.loads(line)["index"] for line in block["text"].splitlines()]
    assert told == [index for index in range(1, last + 1) if index != 2 * ENTRIES_PER_BLOCK + 5], "all but this one"


def test_a_block_of_large_values_comes_in_parts(tmp_path: Path) -> None:
    big = [Entry(LogId(2, i), EntryKind.COMMAND, bytes(1 << 20), 1) for i in range(2, 8)]
    peer = PeerBuilder(0, big, commit=7).write(tmp_path)
    found = list(reader.read_log_text_blocks(peer, "jsonl", raw=True))
    lines = [block["text"].splitlines() for block in found]
    assert [len(some) for some in lines] == [2, 1, 1, 1, 1, 1, 0]
    assert [json.loads(line)["index"] for some in lines for line in some] == list(range(1, 8))


def test_times_far_away_are_still_told() -> None:
    assert (format_time(0), format_time(NOON_MS + 1)) == ("-", "2023-11-14 22:13:20.001")
    assert format_time((1 << 63) - 1).endswith(".807")
