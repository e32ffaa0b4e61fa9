"""`inspect log --stats` adds up what was written, and says when a sum is an estimate."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from shardkv.tools.demos.stories import flip_bit
from shardkv.tools.inspect.history import log_stats
from shardkv.wire.protocol import Check, Delete, GetStep, Put, SetStep, Transact, encode_command
from tests.tools.inspect.helpers import all_records, read_in_process, run
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, command

PUTS = [Put(b"user/ann/mail", b"12345"), Put(b"user/bob", b"1"), Put(b"\x1b[2J", b"")]
BATCH = Transact(
    (Check(b"checked", 0),), (GetStep(b"read"), SetStep(b"job:1", bytes(500)), SetStep(b"user/bob", b"22"))
)
ENTRIES = [command(2, 2, *PUTS), command(3, 2, BATCH), command(4, 2, Delete(b"user/bob"))]


@pytest.fixture
def folder(tmp_path: Path):
    for peer in range(3):
        PeerBuilder(peer, ENTRIES[:2] if peer else ENTRIES, 3).write(tmp_path)
    with read_in_process():
        yield tmp_path


def stats(place: Path, *words: object, code: int = 0) -> dict:
    found = run("log", place, *words, "--stats", "--json")
    # These folders have no controller, so other groups may be missing.
    is_doubted = not place.name.startswith("server-")
    assert found[0] == (code or 3 * is_doubted), found
    return json.loads(found[1])


def sums(table: dict) -> list[tuple]:
    return [tuple(row.values()) for row in table["rows"]]


@pytest.mark.medium
@pytest.mark.parametrize("place", [".", "server-1-0"])
def test_each_operation_counts_once_and_a_read_is_no_write(folder: Path, place: str) -> None:
    found = stats(folder / place)
    assert (found["entries"], found["operations"], found["uncommitted"]) == (4, 5, 1)
    put_bytes = sum(len(encode_command(put)) for put in PUTS)
    assert sums(found["kinds"])[:2] == [("transact", 1, len(encode_command(BATCH))), ("put", 3, put_bytes)]
    assert sums(found["authors"]) == [("unknown", 5, sum(size for _, _, size in sums(found["kinds"])))]
    assert sums(found["prefixes"]) == [("job:", 1, 505), ("user/", 4, 45), ("", 1, 4)]
    assert sums(found["keys"])[0] == ("user/bob", 3, 27)
    assert [found["largest"][0][name] for name in ("gid", "index", "bytes")] == [1, 3, len(ENTRIES[1].data)]
    text = run("log", folder / place, "--stats")[1]
    assert all(line.isprintable() for line in text.split("\n")) and "estimate" not in text


@pytest.mark.medium
@pytest.mark.parametrize("place", [".", "server-1-0"])
def test_the_filters_of_the_log_choose_what_counts(folder: Path, place: str) -> None:
    assert sums(stats(folder / place, "--prefix", "user/")["prefixes"]) == [("user/", 3, 27), ("user/ann/", 1, 18)]
    operations = {
        "--kind put": 3,
        "--key user/bob": 3,
        "--last 2": 2,
        "--limit 2": 3,
        f"--since {NOON_MS + 40}ms": 1,
        "--term 9": 0,
    }
    assert {words: stats(folder / place, *words.split())["operations"] for words in operations} == operations


@pytest.mark.medium
@pytest.mark.parametrize("place", [".", "server-1-0"])
def test_damage_is_named_beside_the_sums(folder: Path, place: str) -> None:
    peer = folder / "server-1-0"
    flip_bit(peer / "log", "entries", *all_records(peer)["log", "entries"][1])
    found = stats(folder / place, code=1)
    assert "entry 2 cannot be read" in found["limits"][0] and found["operations"] == (5 if place == "." else 2)
    assert "entries that were not read may raise that peak" in run("log", folder / place, "--stats")[1]


def test_an_estimate_is_called_one(folder: Path, monkeypatch) -> None:
    monkeypatch.setattr(log_stats, "MAX_TALLIED_NAMES", 3)
    assert "an estimate: each one, listed or not, may have up to 1 more writes" in run("log", folder, "--stats")[1]


def test_keys_are_not_shown_to_somebody_who_asks_to_redact_them(folder: Path) -> None:
    assert run("log", folder, "--stats", "--redact")[:2] == (2, "")


@pytest.mark.parametrize("seed", range(3))
def test_a_full_tally_stays_small_and_within_its_error(monkeypatch, seed: int) -> None:
    monkeypatch.setattr(log_stats, "MAX_TALLIED_NAMES", 50)
    rng, tally, truth = Random(seed), log_stats.Tally("bytes"), Counter()
    for _ in range(5000):
        name, size = str(int(rng.paretovariate(0.3))), rng.randrange(100)
        tally.add(name, size)
        truth[name] += size
    counted = {name: size for name, _, size in sums(tally.table(str, None))}
    assert len(counted) <= 50 and 0 < tally.error <= truth.total() / 25
    assert all(0 <= size - counted.get(name, 0) <= tally.error for name, size in truth.items())


def test_both_sides_of_a_fork_count_and_it_is_named(tmp_path: Path) -> None:
    for peer, put in enumerate(PUTS[:2]):
        PeerBuilder(peer, [command(2, 2, put)], 2).write(tmp_path)
    with read_in_process():
        assert "the logs fork, and all sides count: 2 of the entries" in run("log", tmp_path, "--stats")[1]


@pytest.mark.parametrize("place", [".", "server-1-0"])
def test_the_busiest_second_and_the_longest_gap_are_found_also_if_time_goes_back(tmp_path: Path, place: str) -> None:
    read = Transact((), (GetStep(b"read"),))
    told = [(0, PUTS[:1]), (1900, PUTS), (2900, PUTS[:1]), (2100, [BATCH]), (5000, [read]), (7400, PUTS[:1])]
    entries = [command(index, 2, *some, time_ms=NOON_MS + ms) for index, (ms, some) in enumerate(told, 2)]
    PeerBuilder(0, entries, 7).write(tmp_path)
    with read_in_process():
        found, one, none = (stats(tmp_path / place, "--to", last) for last in (7, 2, 1))
        text = run("log", tmp_path / place, "--stats")[1]
    assert found["peak"] == {"writes": 5, "from_ms": NOON_MS + 1900}
    assert found["longest_gap"] == {"from_ms": NOON_MS + 2900, "to_ms": NOON_MS + 7400}
    assert (one["peak"]["writes"], one["longest_gap"], none["peak"], none["longest_gap"]) == (1, None, None, None)
    assert "peak rate: 5 writes in the second from 2023-11-14 22:13:21.900 UTC" in text
    assert "longest gap between writes: 4.5 s, from 2023-11-14 22:13:22.900 UTC" in text
