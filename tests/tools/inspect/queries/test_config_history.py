"""`inspect config-history`: each configuration, from the controllers' log and history, with its steps in the groups."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any, get_args

import pytest

from shardkv import disks
from shardkv.ctrler.api import PastConfig, Repair
from shardkv.ctrler.config_store import (
    NEXT_CHANGE_KEY,
    CancelMode,
    Change,
    config_key,
    pack_change,
    pack_past_config,
)
from shardkv.ctrler.repairs import REPAIRS_KEY, Repairs, pack_repairs
from shardkv.machine.kv_machine import KvMachine, ShardMoveCommand, kvsrv_tables
from shardkv.raftlog.machine import AppliedAt, plain
from shardkv.raftlog.sessions import apply_operation
from shardkv.raftlog.types import Entry, LogId
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.stamp import Stamp
from shardkv.tools.inspect.disk.entry_events import events_of
from shardkv.wire.protocol import (
    DeleteShard,
    Freeze,
    Install,
    InstallChunk,
    Keep,
    LiveChunk,
    Note,
    Put,
    Revoke,
    encode_command,
)
from shardkv.wire.shard_copy import EMPTY_SUMMARY
from tests.support.disks import FIRST, SECOND, put_current_config, put_next_config
from tests.tools.inspect.helpers import run
from tests.tools.inspect.peer_builder import CLUSTER, NOON_MS, PeerBuilder, command, noop
from tests.tools.inspect.peer_builder import command as entry_of

pytestmark = pytest.mark.usefixtures("reads_in_process")

MOVED = [shard for shard in range(4) if SECOND.shards[shard] == 2]


def controllers() -> list[Entry]:
    steps = [
        put_next_config(FIRST, 0, b"\x01\x02"),
        put_current_config(FIRST, 0),
        put_next_config(SECOND, 1),
        put_current_config(SECOND, 1),
    ]
    return [noop(2, 2, 0), *(command(3 + n, 2, one, time_ms=NOON_MS + 1000 * n) for n, one in enumerate(steps))]


def history(*arguments: object, doubts: int = 0) -> list[dict[str, Any]]:
    code, out, err = run("config-history", "--json", *arguments)
    assert (code, err.count("\n"), err.count("not known: ")) == (3 if doubts else 0, doubts, doubts)
    return [json.loads(line) for line in out.splitlines()]


def test_each_configuration_is_told_with_its_times_and_request(tmp_path: Path) -> None:
    found = history(PeerBuilder(0, controllers(), 6, gid=0).write(tmp_path))
    assert [(c["num"], c["posted_ms"] - NOON_MS, c["in_force_ms"] - NOON_MS, c["request"]) for c in found] == [
        (1, 0, 1000, "0102"),
        (2, 2000, 3000, None),
    ]
    assert [(c["source"], c["committed"]) for c in found] == [("log", True)] * 2
    assert [(m["shard"], m["source"], m["target"]) for m in found[0]["moves"]] == [(s, 0, 1) for s in range(4)]
    assert [(m["shard"], m["source"], m["target"]) for m in found[1]["moves"]] == [(s, 1, 2) for s in MOVED]
    assert found[1]["moves"][0]["freeze_ms"] is None  # no shard group's directory is at hand


def test_the_steps_are_in_the_groups_logs(tmp_path: Path) -> None:
    shard = MOVED[0]
    source = [Freeze(shard, 2, 2, ()), DeleteShard(shard, 2)]
    summary = EMPTY_SUMMARY._replace(rows=7)
    target = [InstallChunk(shard, 2, b"", b""), InstallChunk(shard, 2, b"", b"rows"), Install(shard, 2, summary)]
    PeerBuilder(0, controllers(), 6, gid=0).write(tmp_path)
    one = [command(3 + n, 2, c, time_ms=NOON_MS + 2100 + 1000 * n) for n, c in enumerate(source)]
    two = [command(3 + n, 2, c, time_ms=NOON_MS + 2200 + 100 * n) for n, c in enumerate(target)]
    PeerBuilder(0, [noop(2, 2, 0), *one], 4, gid=1).write(tmp_path)
    PeerBuilder(0, [noop(2, 2, 0), *two], 5, gid=2).write(tmp_path)
    moves = {move["shard"]: move for move in history(tmp_path, doubts=3)[1]["moves"]}
    steps = [moves[shard][name] - NOON_MS for name in ("freeze_ms", "copy_ms", "install_ms", "delete_ms")]
    assert (steps, moves[shard]["rows"]) == ([2100, 2300, 2400, 3100], 7)
    code, out, _ = run("config-history", tmp_path)
    assert code == 3  # each group has only one of its three disks here
    assert "frozen +100 ms, first rows +200 ms, installed +100 ms, in force +600 ms, deleted +100 ms (7 rows)" in out


def test_a_post_that_lost_the_race_is_no_configuration(tmp_path: Path) -> None:
    other = FIRST.move(0, 1)
    entries = [*controllers(), command(7, 2, put_next_config(other, 1, b"\xff"), time_ms=NOON_MS + 9000)]
    found = history(PeerBuilder(0, entries, 7, gid=0).write(tmp_path))
    assert [c["request"] for c in found] == ["0102", None]
    assert tuple(found[1]["shards"]) == SECOND.shards


def test_a_change_that_is_not_committed_says_so(tmp_path: Path) -> None:
    directory = PeerBuilder(0, controllers()[:4], 4, gid=0).write(tmp_path)
    found = history(directory)
    assert [(c["num"], c["committed"], c["in_force_ms"]) for c in found][1] == (2, False, None)
    assert "not known to be committed" in run("config-history", directory)[1]


def test_python_and_json_have_the_same_facts_and_an_unread_disk_is_unknown(tmp_path: Path) -> None:
    for peer in range(2):
        PeerBuilder(peer, controllers(), 6, gid=0).write(tmp_path)
        found = disks.open(tmp_path).changes()
        assert bool(found.limits) == (peer == 0)  # a majority settles it
    first, second = found
    assert (first.joined, second.joined, second.left, second.configuration) == ((1,), (2,), (), SECOND)
    assert (second.posted_index, second.in_force_index, second.in_force_leader) == (5, 6, "server-0-0")
    assert second.peers == {"server-0-0": "log", "server-0-1": "log", "server-0-2": "unknown"}
    row = json.loads(run("config-history", "--json", tmp_path)[1].splitlines()[0])
    moves = [{key: move[key] for key in ("shard", "source", "target")} for move in row["moves"]]
    assert moves == [vars(move) for move in first.moves]
    for name in vars(first).keys() - {"moves", "configuration"}:
        assert getattr(first, name) == (tuple(row[name]) if isinstance(row[name], list) else row[name])
    assert row["configuration"] == {key: row[key] for key in ("num", "shards", "groups")}
    text = run("config-history", tmp_path)[1]
    assert "by an unknown author, request 0102" in text and "posted by entry 5 of term 2, which server-0-0 led" in text
    assert "on the disks: server-0-0 log, server-0-1 log, server-0-2 unknown" in text


@pytest.mark.parametrize(("kind", "left"), [("recovery", (2,)), ("rebuild", None)])
def test_a_repair_skips_numbers_and_allows_installs_in_its_post(tmp_path: Path, kind: str, left: object) -> None:
    config = replace(FIRST, num=103)
    repairs = Repairs().with_repair(Repair(kind, 2, 103, (2,), "without group 2"))
    post = Change(config, installs=frozenset(MOVED))
    steps = [
        Put(REPAIRS_KEY.encode(), pack_repairs(repairs), 0),
        Put(NEXT_CHANGE_KEY.encode(), pack_change(post), 2),
        Put(NEXT_CHANGE_KEY.encode(), pack_change(post._replace(cancelled=CancelMode.YES)), 3),
    ]
    log = [*controllers(), *(command(7 + n, 2, one) for n, one in enumerate(steps))]
    for peer, last in enumerate((9, 9, 7)):
        PeerBuilder(peer, log[: last - 1], last, gid=0).write(tmp_path)
    change = disks.open(tmp_path).changes()[-1]
    assert (change.num, change.status, change.left) == (103, "running", left)
    assert (change.posted_index, change.in_force_index) == (8, None)
    assert list(change.peers.values()) == ["log", "log", "missing"]
    row = json.loads(run("config-history", "--json", tmp_path)[1].splitlines()[-1])
    assert row["request"] is change.request is None
    assert (row["moves"] is None) == (change.moves is None) == (kind == "rebuild")


def changes(folder: Path) -> list[str]:
    found = map(json.loads, run("timeline", "--json", folder)[1].splitlines())
    return [event["text"] for event in found if event["kind"] not in ("leader", "members")][2:]


def test_a_change_that_is_cancelled_is_told_so_and_each_of_its_steps_once(tmp_path: Path) -> None:
    change, decided = Change(SECOND), SECOND.keeping(FIRST, set(MOVED[1:]))
    installs = change._replace(installs=frozenset(MOVED[:1]))
    lost_race = Put(NEXT_CHANGE_KEY.encode(), pack_change(installs._replace(installs=frozenset(MOVED))), 3)
    steps = [
        *(
            Put(NEXT_CHANGE_KEY.encode(), pack_change(one), 2 + n)
            for n, one in enumerate((installs, installs._replace(cancelled=CancelMode.YES)))
        ),
        lost_race,
        put_current_config(decided, 1),
        put_current_config(decided, 1),
    ]
    log = [*controllers()[:4], *(command(6 + n, 2, one, time_ms=NOON_MS + 3000 + n) for n, one in enumerate(steps))]
    for name, last in (("over", 10), ("running", 7)):
        PeerBuilder(0, log[: last - 1], last, gid=0).write(tmp_path / name)
    posted_, *rest = changes(tmp_path / "over")
    assert posted_.startswith("configuration 2 is posted") and rest == [
        f"configuration 2: shard {MOVED[0]} may now be installed",
        "the change to configuration 2 is cancelled: by an operator",
        f"configuration 2 is in force, without moving shard {MOVED[1]}",
    ]
    over, running = (history(tmp_path / name / "server-0-0")[1] for name in ("over", "running"))
    assert (over["finished"], over["cancelled"], over["stayed"]) == (True, "by an operator", MOVED[1:])
    assert (running["finished"], running["cancelled_ms"]) == (False, NOON_MS + 3001)
    assert changes(tmp_path / "running")[-1] == "change 2 is not finished"
    assert "change 2 was cancelled" in run(tmp_path / "over")[1] and "but not over" in run(tmp_path / "running")[1]


def test_a_step_that_was_repeated_is_one_event(tmp_path: Path) -> None:
    PeerBuilder(0, [noop(2, 2, 0), *(command(index, 2, Freeze(1, 2, 2, ())) for index in (3, 4))], 4).write(tmp_path)
    assert run("timeline", tmp_path)[1].count("frozen") == 1


def test_without_a_controller_it_is_one_line(tmp_path: Path) -> None:
    code, out, err = run("config-history", PeerBuilder(0).write(tmp_path))
    assert (code, out, err.count("\n")) == (2, "", 1) and "group 0" in err


@pytest.mark.process
def test_of_a_real_cluster_the_log_and_the_stored_history_agree(cluster_directory: Path) -> None:
    (config,) = history(cluster_directory)
    assert config["num"] == 1 and config["committed"] and len(config["request"]) == 32
    assert config["posted_ms"] < config["in_force_ms"]
    for move in config["moves"]:
        assert (move["source"], move["target"]) == (0, 1)
        assert config["posted_ms"] <= move["install_ms"] <= config["in_force_ms"]
    code, out, _ = run("timeline", cluster_directory)
    crashed = [line for line in out.splitlines() if " crash " in line]
    assert code == 0 and len(crashed) == 1 and "server-1-2" in crashed[0]
    code, out, _ = run("diff", "--group", "1", cluster_directory)
    assert code == 0
    code, out, _ = run("shiviz", cluster_directory)
    assert code == 0 and "votes for peer" in out


def test_every_command_of_a_hand_over_is_one_of_those_that_are_looked_for() -> None:
    commands = (
        Freeze(70, 2, 2, ()),
        InstallChunk(70, 2, b"", b""),
        Install(70, 2, EMPTY_SUMMARY),
        DeleteShard(70, 2),
        Keep(70, 2),
        Revoke(70, 2),
        Note(70, 2),
        LiveChunk(70, 2, b"", b"", b"", b""),
    )
    commands += tuple(command._replace(level=1) for command in commands[:3])
    assert set(map(type, commands)) == set(get_args(ShardMoveCommand))
    steps = [move.step for one in commands for move in events_of(entry_of(2, 2, one))]
    assert steps == [
        "freeze",
        "probe",
        "install",
        "delete",
        "keep",
        "revoke",
        "note",
        "chunk",
        "freeze",
        "probe",
        "install",
    ]


def test_a_later_page_of_a_live_copy_is_not_taken_for_its_first_rows() -> None:
    later = LiveChunk(70, 2, b"\2" + bytes(13), b"", b"", b"")
    assert [move.step for move in events_of(entry_of(2, 2, later))] == ["probe"]


def test_a_kvsrv_tells_its_history_and_is_not_in_the_way_of_the_peers_that_have_logs(tmp_path: Path) -> None:
    """In a cluster with `--store kvsrv`, diff, config-history and log all have something to say."""
    machine, stamp = KvMachine(), Stamp("state", CLUSTER, 0, 0, 100)
    store = tmp_path / "server-0-0"
    LmdbEngine.create(store / "state", kvsrv_tables(machine), stamp, lambda txn: None)
    state = LmdbEngine.open(store / "state", kvsrv_tables(machine), None)
    with state.write() as txn:
        for number, config in enumerate((FIRST, SECOND), 1):
            past = PastConfig(config, b"\x0a", NOON_MS + 1000 * number, NOON_MS + 1000 * number + 500)
            put = Put(config_key(config.num).encode(), pack_past_config(past))
            for one in (put, put_current_config(config, None)):
                apply_operation(machine, txn, plain(encode_command(one)), AppliedAt(LogId(0, number)))
    state.close()
    for peer in range(2):
        PeerBuilder(peer, [noop(2, 2, 0)], 2, gid=1).write(tmp_path)
    assert [(c["num"], c["posted_ms"] - NOON_MS, c["source"]) for c in history(tmp_path, doubts=2)] == [
        (1, 1000, "history"),
        (2, 2000, "history"),
    ]
    for change in disks.open(store).changes():
        assert (change.by, change.posted_index, change.in_force_index, change.in_force_leader) == (None,) * 4
        assert (change.status, change.peers) == ("in-force", {"server-0-0": "snapshot"})
    code, out, err = run("diff", tmp_path)
    assert (code, err) == (3, f"shardkv: {store} belongs to a kvsrv, which has no log\n")  # a voter is absent
    assert "no difference" in out
    code, out, err = run("timeline", tmp_path)
    old, absent, *_ = err.splitlines()  # these peers have never got their shards
    assert "the later writes of group 1" in old and "the writes of group 2" in absent
    assert code == 3 and "configuration 2 is in force" in out
    assert run("shiviz", tmp_path)[::2] == (3, err)
    code, out, err = run("history", tmp_path, "--shards", 1)
    assert (code, err) == (3, "") and "0 runs" in out and "the later writes of group 1" in out
    assert run("log", store) == (3, "", f"shardkv: {store} belongs to a kvsrv, which has no log\n")
