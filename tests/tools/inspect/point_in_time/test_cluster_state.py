"""A cluster at a point in time: `inspect get` and `scan` with --at, `shardkv.disks.cluster_state`, and
`backup --from`."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections import Counter
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

import shardkv
from shardkv import disks
from shardkv.config import shard_of
from shardkv.ctrler.tokens import change_tokens
from shardkv.machine.shards import State
from shardkv.peer.tokens import Grant
from shardkv.raftlog.net.access import Role
from shardkv.tools.backup.file import open_backup
from shardkv.tools.inspect.checks.doubts import AvailableDisks
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.messages.time_query import (
    ControllerStateAtTime,
    GroupStateAtTime,
    ShardAtTime,
    format_iso_time,
)
from shardkv.tools.inspect.point_in_time import cluster_state, shard_owners
from shardkv.tools.inspect.text.formatting import format_time
from shardkv.tools.inspect.text.time_parser import parse_time
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.limits import MAX_SHARD_PAGE_ROWS
from tests.support.cli import call
from tests.tools.inspect.helpers import read_in_process
from tests.tools.inspect.peer_builder import PeerBuilder
from tests.tools.inspect.point_in_time_sweep import check_seed

pytestmark = pytest.mark.slow

A, B = (next(key for key in "abcdefgh" if shard_of(key.encode(), 2) == shard) for shard in (0, 1))


def test_random_moments_equal_the_model():
    counts = sum(map(check_seed, range(4)), Counter())
    assert counts.keys() >= {"compacted", "crashes", "expired", "refused: budget", "backups"}
    assert 0 < counts["live moves"] < counts["moves"] and counts["keys, exact"] > 4 * counts["keys, in flight"]


@pytest.mark.long
@pytest.mark.system
@pytest.mark.parametrize("seed", range(200))
def test_random_moments_equal_the_model_in_many_seeds(seed):
    assert check_seed(seed)["moments"]


def test_the_model_notices_a_shard_that_is_lost_between_two_clocks(monkeypatch):
    monkeypatch.setattr(shard_owners, "_find_shard_copy_in_transit", lambda deleted, source, target: deleted)
    with pytest.raises(AssertionError, match="Write"):
        check_seed(3)


COPIES = {
    "the target has served it before a cancellation": [(State.SERVING, 5, 1), (State.SERVING, 5, 5)],
    "cancelled, and still frozen": [(State.FROZEN, 5, 1, 2), (State.DELETED, 5, 5)],
    "a move back was cancelled before it began": [(State.SERVING, 2, 2), (State.DELETED, 5, 1, 1)],
    "recovered from a lost group": [(State.SERVING, 105, 105), (State.SERVING, 5, 1)],
}


@pytest.mark.parametrize("case", COPIES)
def test_group_1_has_the_copy_that_counts(case):
    groups = {
        gid: SimpleNamespace(found=GroupStateAtTime(), shards={0: ShardAtTime(0, gid, *COPIES[case][gid - 1])})
        for gid in (2, 1)
    }
    assert shard_owners.authoritative_copy(0, groups, ControllerStateAtTime()) == groups[1].shards[0]


@pytest.fixture(scope="module")
def played(tmp_path_factory):
    return play(tmp_path_factory)


def play(tmp_path_factory, last=b"new"):
    """Key A is written in group 1, moves, and is overwritten in group 2. B does the opposite."""
    found = SimpleNamespace(early=tmp_path_factory.mktemp("early"), late=tmp_path_factory.mktemp("late"))

    async def body(world):
        cluster = SimCluster(world, shards=2, service=True)
        for gid in (0, 1, 2):
            cluster.group(gid).start()
        ctrl, kv, records = cluster.controller_client(), cluster.client(), cluster._controller().controller.records
        await ctrl.init({gid: cluster._servers(gid) for gid in (1, 2)}, deadline_s=30.0)
        grants = {name: Grant(name, name.encode() * 8, Role.ADMIN, 1) for name in ("kept", "gone")}
        await change_tokens(records, lambda has: has.update(grants))
        await kv.put_many({A: b"old", B: b"old"})
        await trio.sleep(3)
        found.before = format_iso_time(world._wall_ms(""))
        write_directories(cluster._raft_groups(), found.early)
        await trio.sleep(1)
        await change_tokens(records, lambda has: has.pop("gone"))
        await ctrl.move(0, 2)
        await ctrl.move(1, 1)
        await trio.sleep(3)
        await kv.put_many({A: last, B: last})
        await trio.sleep(0.05)
        write_directories(cluster._raft_groups(), found.late)

    simulate(body, seed=1, limit_s=100.0)
    return found


@pytest.fixture
def quick():
    with read_in_process():
        yield


def scan(*words) -> tuple[int, dict[str, str], str]:
    done = call("inspect", "scan", "--json", *words)
    said = re.sub(r"\Ashardkv: --at is .* UTC\n", "", done.stderr)
    return done.exit_code, {row["key"]: row["value"] for row in map(json.loads, done.stdout.splitlines())}, said


def back_up(file: Path, places, *words):
    return call("backup", file, *(f"--from={place}" for place in places), *words)


def test_get_and_scan_follow_moves(played, quick):
    assert scan(played.late, "--at", played.before) == (0, {A: "old", B: "old"}, "")
    assert scan(played.late, "--at", "end") == (0, {A: "new", B: "new"}, "")
    assert scan(played.late, "--at", "end", "--shard", "1")[1] == {B: "new"}
    assert scan(played.late, "--at", "end", "--start", "z", "--stop", "a") == (0, {}, "")
    assert "more rows than --limit 1" in scan(played.late, "--at", "end", "--limit", "1")[2]
    assert call("inspect", "get", played.late, A, "--at", played.before).stdout.endswith("3 bytes\nold\n")
    absent = call("inspect", "get", played.late, "none", "--at", "end", "--json")
    assert (absent.exit_code, absent.stdout) == (1, "")


def test_a_time_before_the_disks_is_refused_and_one_after_them_is_a_limit(played, quick):
    code, rows, said = scan(played.late, "--at", "2001-01-01")
    assert (code, rows) == (3, {}) and scan(played.late, "--at", said.split()[-1]) == (0, {}, "")
    code, rows, said = scan(played.late, "--at", "2099-01-01")
    assert (code, len(rows)) == (3, 2) and "prove nothing about 2099" in said


@pytest.mark.parametrize("pattern", ["server-[01]-*", "server-1-*"])
def test_a_missing_group_fails_unless_it_is_named(played, quick, tmp_path, pattern):
    places, file = list(played.late.glob(pattern)), tmp_path / "backup"
    code, rows, said = scan(*places, "--at", "end")
    assert (code, rows) == (3, {}) and "no directory of group 2" in said
    assert call("inspect", "get", *places, B, "--at", "end").exit_code == 0
    for words in ((), ("--without", "3")):
        assert "--without 2" in back_up(file, places, *words).stderr and not list(tmp_path.iterdir())
    assert "WITHOUT shard 0" in back_up(file, places, "--without", "2").stdout
    assert scan(file)[:2] == (3, {B: "new"}) and call("inspect", "get", file, A).exit_code == 3


def test_one_machine_has_writes_that_it_does_not_know_to_be_committed(played, quick, tmp_path):
    places = list(played.late.glob("server-*-0"))
    assert scan(*places, "--at", played.before) == (0, {A: "old", B: "old"}, "")
    code, rows, said = scan(*places, "--at", "end")
    assert (code, rows) == (3, {A: "old", B: "old"}) and "were left out" in said
    said = back_up(tmp_path / "backup", places, "--accept-loss").stderr
    assert "applied 1 entry not known" in said and "may be on the other disks" in said and "backup: kept\n" in said
    assert scan(tmp_path / "backup") == (0, {A: "new", B: "new"}, "")


def test_a_disk_that_lags_behind_a_move_loses_no_shard(played, quick, tmp_path):
    """Both disks serve shard 1, and neither has shard 0."""
    said = back_up(
        tmp_path / "backup", [played.late / "server-1-0", played.early / "server-2-0"], "--accept-loss"
    ).stderr
    assert "group 2: only 1 of 3" in said and scan(tmp_path / "backup")[1] == {A: "old", B: "new"}
    mixed = played.late / "server-0-0", played.early / "server-2-0", *played.early.glob("server-1-*")
    assert "group 2: only 1 of 3" in scan(*mixed, "--at", "end", "--shard", "0")[2]
    stale = call("inspect", "get", played.late / "server-0-0", *played.early.glob("server-1-*"), A, "--at", "end")
    assert stale.exit_code == 3 and "no directory of group 2" in stale.stderr


def test_forked_disks_are_refused_although_their_terms_agree(played, quick, tmp_path_factory, tmp_path):
    places = played.late, play(tmp_path_factory, last=b"odd").late / "server-1-2"
    for words in ((), ("--shard", "0")):  # group 2 has a copy of this shard
        code, rows, said = scan(*places, "--at", "end", *words)
        assert (code, rows) == (3, {}) and f"{places[1]} have different committed entries" in said
    assert back_up(tmp_path / "backup", places).exit_code == 3 and not list(tmp_path.iterdir())
    assert back_up(tmp_path / "backup", places, "--without", "1").exit_code == 0
    assert scan(played.early, played.late, "--at", "end") == (0, {A: "new", B: "new"}, "")  # an old copy is no fork


def test_a_whole_group_proves_nothing_about_a_time_after_its_stop(played, quick, monkeypatch):
    places = *played.late.glob("server-[01]-*"), *played.early.glob("server-2-*")
    at = format_iso_time(parse_time(played.before) + 500)
    assert scan(played.late, "--at", at) == (0, {A: "old", B: "old"}, "")
    # Without a stop, the early end is no evidence: the group may have been idle until a crash. Its missed move is.
    said = scan(*places, "--at", at)[2]
    assert "may be incomplete: group 2: the disks end" not in said and "has missed the moves" in said, said
    monkeypatch.setattr(AvailableDisks, "has_stopped", lambda self, gid: True)
    code, rows, said = scan(*places, "--at", at)
    assert (code, len(rows)) == (3, 2) and "may be incomplete: group 2: the disks end" in said
    assert scan(*places, "--at", at, "--shard", "0") == (0, {A: "old"}, "")
    assert "group 2: the disks end" in scan(*places, "--at", "end")[2]


def test_a_running_group_that_is_idle_has_no_early_end(played, quick, monkeypatch):
    places = *played.late.glob("server-[01]-*"), *played.early.glob("server-2-*")
    assert "group 2: the disks end" in scan(*places, "--at", "end")[2]
    ask_each = cluster_state.ask_each

    def as_running(verb, paths):
        return {
            path: {**row, "shape": {**row["shape"], "running": True}} for path, row in ask_each(verb, paths).items()
        }

    # The busy groups go on writing after the command has read the clock.
    monkeypatch.setattr(cluster_state, "ask_each", as_running)
    monkeypatch.setattr(cluster_state, "time", SimpleNamespace(time_ns=lambda: parse_time(played.before) * 1_000_000))
    assert "the disks end" not in scan(*places, "--at", "end")[2]


def test_only_a_clean_stop_counts_as_the_end_of_a_group(played, quick, used_disks):
    stopped = [AvailableDisks(discover_peers([folder])).has_stopped(1) for folder in (played.late, used_disks.folder)]
    assert stopped == [False, True]


def test_controllers_that_lack_a_change_cannot_vouch_for_the_groups(played, quick):
    code, rows, said = scan(*played.early.glob("server-0-*"), *played.late.glob("server-[12]-*"), "--at", "end")
    assert (code, rows) == (3, {A: "new", B: "new"}) and "do not know change" in said


def test_the_floor_and_the_tokens_are_those_of_the_end(played, quick, tmp_path):
    for name, places, tokens in (("all", [played.late], ["kept"]), ("groups", played.late.glob("server-[12]-*"), [])):
        assert back_up(tmp_path / name, places, "--at", played.before).exit_code == 0
        with open_backup(tmp_path / name) as reader:
            assert (reader.header.num, [grant.name for grant in reader.header.tokens]) == (3, tokens)
        assert scan(tmp_path / name)[1] == {A: "old", B: "old"}


def test_damaged_disks_are_named_and_others_answer(played, tmp_path):
    folder = shutil.copytree(played.late, tmp_path / "disks")
    for peer in range(3):
        (folder / f"server-1-{peer}/state/data.mdb").write_bytes(b"damaged")
        code, rows, said = scan(folder, "--at", "end")
        assert (code, len(rows)) == ((0, 2) if peer < 2 else (3, 0)) and f"server-1-{peer}" in said


def test_bad_input_gets_one_line(played, tmp_path):
    back_up(file := tmp_path / "backup", [played.late])
    (tmp_path / "cut").write_bytes(file.read_bytes()[:-1])
    for code, *words in (
        *((2, played.late, "--at", at) for at in ("", "noon", "25:00:00", "500ms", "nan", "-5", "1767225600000")),
        (2, played.late, played.early),
        (2, file, "--at", played.before),
        (3, tmp_path / "cut"),
        (3, tmp_path, "--at", "end"),
        (3, played.late, tmp_path / "typo", "--at", "end"),
    ):
        found = scan(*words)
        assert found[:2] == (code, {}) and found[2].count("\n") == 1, (words, found)


def test_the_forms_of_a_time():
    forms = ("2026-01-01 00:00:00.123 UTC", "2026-01-01T01:00:00.1239+01:00", "1767225600.123", 1767225600.123)
    assert {*map(parse_time, (*forms, datetime(2026, 1, 1, 0, 0, 0, 123000, UTC)))} == {1767225600123}


def test_each_printed_time_can_be_given_to_each_option(played, quick, tmp_path):
    shown = format_time(ms := parse_time(played.before))
    peer, east = played.late / "server-1-0", format_time(ms + 3_600_000)[11:] + "+01:00"
    for text in (shown, f"{shown} UTC", format_iso_time(ms), shown[11:], east, f"{ms}ms"):
        done = call("inspect", "get", played.late, A, "--at", text)
        assert done.stdout.endswith("old\n") and done.stderr == f"shardkv: --at is {shown} UTC\n"
        said = call("inspect", "log", peer, "--since", text, "--until", text).stderr
        assert f"--since is {shown} UTC\nshardkv: --until is {shown} UTC" in said
    assert f"--at is {shown} UTC" in back_up(tmp_path / "backup", [played.late], "--at", shown[11:]).stderr
    assert disks.cluster_state(played.late, at=shown[11:]).at_ms == ms
    assert f"write {ms}ms" in call("inspect", "log", peer, "--since", ms).stderr


def test_relative_and_local_times_and_the_bounds_of_a_range(monkeypatch):
    for text in ("5m ago", "5m", "300s", "5 min ago"):
        assert time.time() * 1000 - 1 <= parse_time(text) + 300_000 <= time.time() * 1000
    assert [parse_time(text, bound=True) for text in ("0", "-5", "1e12", "1.0006")] == [0, -5000, 10**15, 1001]
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", "EAST-2")
            time.tzset()
            forms = "2026-01-01 01:00 local", "01:00 local", datetime(2026, 1, 1, 1), "2025-12-31 23:00"
            assert {parse_time(one, lambda: 1767222001000) for one in forms} == {1767222000000}
    finally:
        time.tzset()


def test_the_disks_of_one_machine_are_restored_without_any_other_file(used_disks, tmp_path):
    for gid in range(3):
        shutil.copytree(used_disks.folder / f"server-{gid}-2", tmp_path / "machine" / f"volume{gid}")
    assert back_up(tmp_path / "backup", [tmp_path / "machine"], "--accept-loss").exit_code == 0
    assert call("restore", tmp_path / "backup", "--folder", tmp_path / "store").exit_code == 0
    rows = map(json.loads, call("scan", "--json", "--dir", tmp_path / "store").stdout.splitlines())
    assert {row["key"]: (row["value"].encode(), row["version"]) for row in rows} == used_disks.values


def test_the_recipe_undoes_a_mass_delete_and_an_overwrite_in_a_running_cluster(used_cluster, tmp_path):
    folder, file = used_cluster.folder, tmp_path / "before.jsonl"
    values = {b"u/%d" % n: bytes([n, 255]) for n in range(150)} | {b"u/\xff": b"a\nb", b"u/t": b"0x00", b"u/z": b"\0"}
    with shardkv.connect_sync(folder) as kv:
        kv.put_many(values | {b"{many}%d" % n: b"" for n in range(MAX_SHARD_PAGE_ROWS + 1)}, check=True)
        with kv.lock("u/lock", ttl=600):
            holder = kv.get("u/lock").value
        kv.put("u/lock", holder, ttl=600)  # as if it were still held
        assert call("delete", "--prefix", "u/", "--dir", folder).exit_code == 0
        kv.put_many({"u/t": b"bad", "u/later": b"stays"}, check=True)
        look = shlex.split(call("inspect", "history", folder, "u/99").stdout.splitlines()[-1])
        lines = call(*look[1:]).stdout.splitlines()
        delete = next(at for at, line in enumerate(lines) if "delete: removed" in line)
        words = shlex.split(pasted := next(line for line in lines[delete:] if line.startswith("shardkv inspect scan")))
        at = words[words.index("--at") + 1]
        subprocess.run(["sh", "-c", f"{shlex.quote(sys.executable)} -m {pasted}"], cwd=tmp_path, check=True)
        assert "u/lock" in file.read_text()
        load = "load", file, "--skip-locks", "--dir", folder
        assert "u/t" in call(*load, "--dry-run").stdout and call(*load).exit_code == 0
        assert {row.key: row.value for row in kv.scan(prefix="u/")} == values | {b"u/later": b"stays"}
    assert call("backup", tmp_path / "backup", "--dir", folder, "--at", at).exit_code == 0
    assert disks.cluster_state(tmp_path / "backup").values == disks.cluster_state(folder, at=at).values


def test_a_cluster_that_has_not_formed_is_not_said_to_lack_directories(tmp_path: Path) -> None:
    PeerBuilder(0, gid=1).write(tmp_path)
    with read_in_process():
        with pytest.raises(disks.DiskError, match="add that of a controller"):
            disks.cluster_state(tmp_path)
        PeerBuilder(0, gid=0).write(tmp_path)
        with pytest.raises(disks.DiskError, match="have no configuration yet"):
            disks.cluster_state(tmp_path)
        assert "have no configuration yet" in call("inspect", "scan", tmp_path, "--at", "end", "--shards", "2").stderr
