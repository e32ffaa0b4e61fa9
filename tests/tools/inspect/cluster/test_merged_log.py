"""`inspect log` of a cluster, and how it and the timeline tell a change of members."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from shardkv.ctrler.first_change import renewed_incarnation
from shardkv.raftlog import authors
from shardkv.raftlog.codec import dumps, pack_membership
from shardkv.raftlog.machine import encode_operations, plain
from shardkv.raftlog.types import ABANDONED_DISK_ID, Addition, Entry, EntryKind, LogId, Member, Membership
from shardkv.wire.protocol import Put, SetStep, Transact, encode_command
from tests.tools.inspect.helpers import run
from tests.tools.inspect.peer_builder import MEMBERS, NOON_MS, PeerBuilder, command, commands, noop
from tests.tools.inspect.small_peer import damage_record

pytestmark = pytest.mark.usefixtures("reads_in_process")

SHOP = bytes(range(8))


def rows(verb: str, *words: object) -> list[dict[str, Any]]:
    """Most folders here lack voters or the controllers, which the command says."""
    code, out, err = run(verb, *words, "--json")
    assert code == (3 if "not known: " in err else 0), err
    return [json.loads(line) for line in out.splitlines()]


def put(index: int, ms: int, key: bytes, *more: bytes, by: bytes = authors.OPERATOR_AUTHOR) -> Entry:
    steps = tuple(SetStep(one, b"v", None) for one in (key, *more))
    operation = plain(encode_command(Transact((), steps) if more else Put(key, b"v")))
    operation.token = by
    return Entry(LogId(2, index), EntryKind.COMMAND, encode_operations([operation]), NOON_MS + ms)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The clock of group 1 goes back, and two of its entries have the same text. The controllers' log ends days
    earlier."""
    folder = tmp_path_factory.mktemp("cluster")
    log = [noop(2, 2, 0), put(3, 30, b"a/1"), put(4, 10, b"a/1"), put(5, 50, b"b", b"a/2", by=SHOP)]
    PeerBuilder(0, log[:2], 3).write(folder)
    PeerBuilder(1, log, 5).write(folder)
    PeerBuilder(0, [noop(2, 2, 0), put(3, 20, b"c", by=SHOP), put(4, 40, b"a/3")], 3, gid=2).write(folder)
    PeerBuilder(0, [put(2, -200_000_000, b"a/0")], 2, gid=0).write(folder)
    return folder


def test_each_entry_is_there_once_and_in_the_order_of_its_log(cluster: Path) -> None:
    found = rows("log", cluster)
    assert " ".join(f"{row['gid']}:{row['index']}" for row in found) == "0:1 0:2 2:1 2:2 2:3 1:1 1:2 1:3 1:4 2:4 1:5"
    assert all((row["time_ms"] == 0) == (row["kind"] != "command") and not row["forked"] for row in found)
    assert [row["peers"] for row in found[7:9]] == [["server-1-0", "server-1-1"], ["server-1-1"]]
    assert [row["fate"] for row in found[-2:]] == ["unknown", "yes"]


def test_only_a_majority_vouches_for_the_log_of_a_group(cluster: Path) -> None:
    assert [run("log", cluster, "--group", gid)[0] for gid in (1, 2)] == [0, 3]
    assert run("log", cluster / "server-2-0")[0] == 0, "a peer answers for itself"


@pytest.mark.parametrize("options", [(), ("--last", 9)])
def test_a_peer_has_the_entries_in_its_snapshot(tmp_path: Path, options: tuple[object, ...]) -> None:
    log = [noop(2, 2, 0), put(3, 10, b"a"), put(4, 20, b"b")]
    PeerBuilder(0, log, 4).write(tmp_path)
    PeerBuilder(1, log[:2], 3, compact=LogId(2, 3)).write(tmp_path)
    PeerBuilder(2, log, 4).write(tmp_path)
    found = {row["index"]: "".join(name[-1] for name in row["peers"]) for row in rows("log", tmp_path, *options)}
    assert found == {1: "012", 2: "012", 3: "012", 4: "02"}


@pytest.mark.parametrize(
    ("options", "wanted"),
    [
        ("--prefix a/", "1:3 1:4 2:4 1:5"),
        (f"--by {SHOP.hex()}", "2:3 1:5"),
        ("--prefix a/ --by operator --last 2", "1:4 2:4"),
        ("--group 1 --from 4 --limit 1", "1:4"),
        ("--since 22:13:20.040", "2:4 1:5"),
    ],
)
def test_conditions_hold_for_the_whole(cluster: Path, options: str, wanted: str) -> None:
    assert [f"{row['gid']}:{row['index']}" for row in rows("log", cluster, *options.split())] == wanted.split()


def test_a_peer_takes_the_same_conditions_and_wrong_ones_are_refused(cluster: Path) -> None:
    assert [row["index"] for row in rows("log", cluster / "server-1-1", "--prefix", "a", "--by", SHOP.hex())] == [5]
    for words in ([cluster, "--group", 9], [cluster, "--format", "diag"], [cluster / "server-1-1", "--group", 1]):
        assert run("log", *words)[:2] == (2, "")


def test_both_sides_of_a_fork_are_marked_but_of_a_tail_only_the_tail(tmp_path: Path) -> None:
    PeerBuilder(0, [noop(2, 2, 0), noop(3, 3, 0), *commands(4, 5, 3)], 5).write(tmp_path)
    PeerBuilder(1, [noop(2, 2, 0), command(3, 2)], 2).write(tmp_path)

    def marked() -> list[tuple[int, int, str]]:
        return [(row["index"], row["term"], row["fate"]) for row in rows("log", tmp_path) if row["forked"]]

    assert marked() == [(3, 2, "no")]
    old = PeerBuilder(2, [noop(2, 2, 0), noop(3, 3, 2), command(4, 3, Put(b"other", b"v"))], 3).write(tmp_path)
    old.rename(f"{old}.replaced")
    assert [(index, fate) for index, _, fate in marked()] == [
        *[(3, "yes"), (3, "no"), (3, "yes")],
        *[(4, "yes"), (4, "unknown"), (5, "yes")],
    ]
    (line,) = [line for line in run("log", tmp_path)[1].splitlines() if "put other" in line]
    assert line.startswith("    1!") and line.endswith("[fork: on server-1-2.replaced]  [not known to be committed]")


def test_renewed_controllers_are_no_fork(tmp_path: Path) -> None:
    old = PeerBuilder(0, [put(2, 1, b"old"), put(3, 2, b"old")], 3, gid=0).write(tmp_path)
    old.rename(f"{old}.replaced")
    PeerBuilder(0, [put(2, 3, b"new")], 2, gid=0, incarnation=renewed_incarnation(101)).write(tmp_path)
    assert [(row["index"], row["forked"]) for row in rows("log", tmp_path)] == [(n, False) for n in (1, 2, 3, 1, 2)]


def test_damage_is_named_and_filled_from_another_peer_and_so_is_compaction(tmp_path: Path) -> None:
    for peer in (0, 1):
        PeerBuilder(peer, commands(2, 6, 2), 6, compact=LogId(2, 2 + peer)).write(tmp_path)
    damage_record(tmp_path / "server-1-0", "log", "entries", (5).to_bytes(8, "big"))
    code, out, err = run("log", tmp_path)
    assert (code, err.count("\n")) == (1, 1) and "server-1-0: entry 5 cannot be read" in err
    assert [line.split()[-1] for line in out.splitlines() if "put key" in line] == ["3", "4", "5", "6"]
    gap, minority, doubt = out.splitlines()[-3:]
    assert "only 1 of 3 voters" in minority  # a corrupt log proves no commit
    assert gap == "-- group 1: entries 1..2 are compacted" and "no controller was read" in doubt


def test_each_change_of_members_is_told_in_its_place_and_with_no_other_time(tmp_path: Path) -> None:
    def members(index: int, ms: int, voters: tuple[Member, ...], *learners: Member) -> Entry:
        data = dumps(pack_membership(Membership(voters, learners)))
        return Entry(LogId(2, index), EntryKind.MEMBERSHIP, data, ms and NOON_MS + ms, MEMBERS.level)

    old, new = MEMBERS.voters, Member(3, 103)
    log = [members(3, 50, old, new), members(4, 0, (*old, new)), members(5, 40, old)]
    log += [members(index, 60, (*old[:2], Member(2, 200 + index))) for index in (6, 7)]
    PeerBuilder(0, [command(2, 2), *log], 7, compact=LogId(2, 2)).write(tmp_path)
    said = ["server-1-3 added as a learner", "server-1-3 becomes a voter", "server-1-3 removed"]
    said += ["server-1-2 gets a new disk"] * 2
    events = [(event["text"].split(":")[0], event["time_ms"]) for event in rows("timeline", tmp_path)]
    assert events == [(text, entry.time_ms) for text, entry in zip(said, log, strict=True)]
    assert [row["text"].split("; now")[0] for row in rows("log", tmp_path)] == [f"membership: {text}" for text in said]


def test_the_disks_of_a_new_learner_are_not_told_as_replacements(tmp_path: Path) -> None:
    def members(index: int, incarnation: int, disk: int) -> Entry:
        found = Membership(MEMBERS.voters, (Member(3, incarnation),), additions=(Addition(3, "h:1", disk),))
        return Entry(LogId(2, index), EntryKind.MEMBERSHIP, dumps(pack_membership(found)), NOON_MS, found.level)

    log = [
        members(2, 103, 0),
        members(3, 104, 77),
        members(4, 104, ABANDONED_DISK_ID),
        members(5, 105, 0),
        members(6, 106, 88),
    ]
    PeerBuilder(0, log, 6).write(tmp_path)
    said = [row["text"].split("; now")[0].removeprefix("membership: server-1-3 ") for row in rows("log", tmp_path)]
    assert said[1].startswith("added as a learner at h:1")
    assert said[2:] == ["has a disk admitted", "gives up its disk", "has its old disk shut out", "has a disk admitted"]
