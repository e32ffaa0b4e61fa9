"""`inspect undo` saves exactly what some runs have destroyed, and says what it leaves out or cannot know."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from random import Random

import pytest
import trio
from click.testing import CliRunner

import shardkv
from shardkv.config import shard_of
from shardkv.tools.cli.data import wall_ms
from shardkv.tools.cli.inspect import undo_commands
from shardkv.tools.cli.main import cli
from shardkv.tools.common import output_file
from shardkv.tools.common.json_rows import UndoCondition, parse_row, value_hash
from shardkv.tools.inspect.checks.doubts import AvailableDisks
from shardkv.tools.inspect.history.write_run_names import RunName
from shardkv.tools.loading.writer import Writer
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.network import RELIABLE, UNRELIABLE
from shardkv.tools.testkit.sim_cluster.world import START_WALL_TIME_MS
from tests.support.campaigns import CAMPAIGN
from tests.tools.inspect.helpers import read_in_process, run
from tests.tools.inspect.undo.undo_helpers import FILE, PATIENT, Tokens, names, show_life, undo_output, undone
from tests.tools.inspect.write_scenarios import listed_runs, run_write_scenario, text, write_fork_side

pytestmark = pytest.mark.slow

KEYS = [f"{letter}{number}" for letter in "abc" for number in range(8)]
ODD = b"\xff$(echo a)\n\x1b[2J"
HOUR_S = 3600


@pytest.fixture(autouse=True)
def an_hour_later(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(undo_commands, "wall_ms", lambda: START_WALL_TIME_MS + HOUR_S * 1000)


class Model:
    """Each key's changes, as (whether an accident made it, value). A lock for each key makes their order known."""

    def __init__(self) -> None:
        self.changes = defaultdict(lambda: [(False, None)])
        self._locks = defaultdict(trio.Lock)

    async def write(self, kv, kind: str, keys: list[str], value: bytes, *, is_bad: bool) -> None:
        for key in sorted(keys):
            await self._locks[key].acquire()
        if kind == "delete":
            await kv.delete_many(keys, check=True, **PATIENT)
        elif kind == "load":
            await kv.put_many(dict.fromkeys(keys, value), check=True, **PATIENT)
        for key in keys:
            old = self.changes[key][-1][1]
            new = {"delete": None, "append": (old or b"") + value}.get(kind, value)
            if kind == "append":
                await kv.txn(shardkv.txn.append(key, value), **PATIENT)
            elif kind == "put":
                await kv.put(key, value, ttl=9 * HOUR_S, **PATIENT)
            if old or new:
                self.changes[key].append((is_bad, new))
            self._locks[key].release()

    def restorable(self) -> dict[str, bytes]:
        """The last good value of each key whose bad changes all came after it."""
        found = {}
        for key, changes in self.changes.items():
            bad = [is_bad for is_bad, _ in changes]
            if any(bad) and bad == sorted(bad) and (value := changes[bad.count(False) - 1][1]):
                found[key] = value
        return found


@pytest.mark.parametrize("seed", [seed if seed < 4 else pytest.param(seed, marks=CAMPAIGN) for seed in range(40)])
def test_random_accidents_are_undone_exactly_beside_a_busy_client(tmp_path, monkeypatch, seed: int) -> None:
    tokens, way = Tokens(monkeypatch), ("session", "no session", "session", "port")[seed % 4]
    rng, model, kinds = Random(seed), Model(), ("load", "delete", "put", "append")

    async def accident(kv) -> None:
        kind, keys = rng.choice(kinds), rng.sample(KEYS, rng.choice((6, 16)))
        for _ in range(rng.randint(1, 2)):
            for half in (keys[::2], keys[1::2]):
                await trio.sleep(rng.choice((0, 0, 0.5, 4, 11)))
                await model.write(kv, kind, half, b"bad %d" % rng.getrandbits(32), is_bad=True)

    async def busy(kv) -> None:
        for number in range(25):
            await model.write(kv, rng.choice(kinds), rng.sample(KEYS[:8], 1), b"good %d" % number, is_bad=False)
            await trio.sleep(rng.random())

    async def write_later(kv, key: str, delay_s: float) -> None:
        await trio.sleep(delay_s)
        await model.write(kv, "put", [key], b"newer", is_bad=False)

    async def story(world, cluster) -> None:
        app, control = tokens.client(cluster, 0, way), cluster.controller_client()
        await model.write(app, "load", KEYS[2:-2], b"first", is_bad=False)
        if way != "no session":
            world.net.conditions = UNRELIABLE  # lost replies make the clients repeat operations
        async with trio.open_nursery() as nursery:
            nursery.start_soon(busy, app)
            for _ in range(3):
                nursery.start_soon(accident, tokens.client(cluster, rng.choice((1, 2)), way))
            for shard in rng.sample(range(4), 2):
                await trio.sleep(rng.uniform(0, 5))
                await control.move(shard, 3 - (await control.query(**PATIENT)).shards[shard], **PATIENT)
                await cluster.snapshot(rng.choice((1, 2)))
        world.net.conditions = RELIABLE
        await show_life(cluster)
        write_directories(cluster._raft_groups(), folder := tmp_path / "paused")
        runs = listed_runs(folder)[0]
        found = undone(folder, *(one["run"] for one in reversed(runs) if one["by"] != runs[0]["by"]))
        assert found.values == model.restorable() != {}
        assert bool(found.end["limits"]) == (way != "session")
        assert found.keys.keys() == {key for key, changes in model.changes.items() if any(bad for bad, _ in changes)}
        assert found.having("changed") == {key for key in found.keys if not model.changes[key][-1][0]}
        saved, writer = model.restorable(), Writer(lambda: world._wall_ms("loader"))
        touched = rng.sample(sorted(saved), len(saved) // 2)
        async with trio.open_nursery() as nursery:  # these writes come before, during and after the load
            for key in touched:
                nursery.start_soon(write_later, app, key, rng.choice((0, rng.uniform(0, 0.2))))
            await trio.sleep(0.1)
            await writer.write(cluster.client(), [(1, *row) for row in found.rows])
        last = {key: changes[-1][1] for key, changes in model.changes.items() if changes[-1][1]}
        assert {row.key.decode(): row.value async for row in app.scan()} == last | model.restorable()
        assert writer.counts.written + writer.counts.changed == len(saved)

    run_write_scenario(tmp_path / "end", story, seed=seed)


def played_steps(folder: Path, *steps) -> Path:
    """Store KEYS, and then let a new client do each step."""

    async def story(world, cluster) -> None:
        await cluster.client().put_many(dict.fromkeys([*KEYS, ODD], b"good"), check=True)
        for step in steps:
            await trio.sleep(1)
            await step(cluster.client())
        await show_life(cluster)

    return run_write_scenario(folder, story)


@pytest.fixture(scope="module")
def accident(tmp_path_factory) -> Path:
    """A bad load that is repeated, a good write, a delete, and another good write."""
    bad = dict.fromkeys([*KEYS[:16], "new", "gone"], b"bad")
    return played_steps(
        tmp_path_factory.mktemp("accident"),
        *[lambda kv: kv.put_many(bad)] * 2,
        lambda kv: kv.put("b0", b"between"),
        lambda kv: kv.delete_many([*KEYS[8:], "gone"]),
        lambda kv: kv.put("a0", b"later"),
    )


def test_a_repeated_load_and_a_delete_are_undone_together(accident) -> None:
    _, load, again, between, delete, later = names(accident)
    found = undone(accident, delete, load, again)
    assert found.values == dict.fromkeys({*KEYS} - {"a0", "b0"}, b"good")
    left_out = {key: (row["outcome"], row["run"]) for key, row in found.keys.items() if key not in found.values}
    assert left_out == {
        "a0": ("changed", later),
        "b0": ("overwritten", between),
        "new": ("created", None),
        "gone": ("absent", None),
    }
    assert FILE.stat().st_mode & 0o077 == 0 and found.end["limits"] == []
    report = undo_output(accident, delete, load, again)
    assert all(f"\n    {key}" in report for key in left_out) and later in report
    assert undone(accident, delete, load, again, "--include-overwritten").values == found.values | {"b0": b"between"}
    late = undo_output(accident, delete, load, again, "--since", f"{RunName.parse(delete).first_ms}ms")
    assert "themselves wrote 8 old values" in late and "load:" not in late and "themselves" not in report


def test_the_first_run_alone_names_the_later_ones_even_beyond_the_named_keys(accident, monkeypatch) -> None:
    monkeypatch.setattr(undo_commands, "MAX_KEYS_NAMED_PER_REASON", 2)
    _, load, again, _, delete, _ = names(accident)
    report = undo_output(accident, load)
    assert "0 keys can be restored" in report and again in report and f"9 of those in {delete}" in report


def test_a_report_says_that_it_has_cut_the_list_of_later_runs(accident, monkeypatch) -> None:
    monkeypatch.setattr(undo_commands, "MAX_KEYS_NAMED_PER_REASON", 1)
    assert "the rest of those in 1 more run" in undo_output(accident, names(accident)[1])


def test_an_undo_names_the_runs_that_wrote_the_saved_values(accident, monkeypatch) -> None:
    good, load, again, _, delete, _ = names(accident)
    report = undo_output(accident, again, delete)
    assert "-- other runs wrote 24 old values" in report
    assert re.findall(r"\n    (\d+) by .* in (\S+), from", report) == [("16", load), ("8", good)]
    with read_in_process():
        _, out, said = run("undo", accident, again, delete, "--json")
    assert load in said and load not in out
    assert "other runs wrote" not in undo_output(accident, good)
    monkeypatch.setattr(undo_commands, "MAX_SOURCE_RUNS_NAMED", 1)
    assert "and 8 in 1 more run" in undo_output(accident, again, delete)


def test_no_run_is_named_as_the_source_across_writes_that_are_gone(tmp_path) -> None:
    key = next(key for key in KEYS if shard_of(key.encode(), 4) == 0)

    async def story(world, cluster) -> None:
        await cluster.client().put(key, b"first")
        await cluster.controller_client().move(0, 2, **PATIENT)
        await cluster.client().put(key, b"second")
        await cluster.snapshot(2)
        await trio.sleep(20)
        await show_life(cluster)
        await trio.sleep(20)
        await cluster.client().delete(key)
        await show_life(cluster)

    folder = run_write_scenario(tmp_path / "disks", story)
    first, second, delete = names(folder)
    assert second in undo_output(folder, delete)
    shutil.rmtree(folder / "server-2-0/past")
    assert names(folder) == [first, delete] and undone(folder, delete).values == {key: b"second"}
    assert first not in undo_output(folder, delete)


def test_the_folder_is_synced_when_the_file_has_its_name(accident, monkeypatch) -> None:
    synced = []
    monkeypatch.setattr(output_file, "sync_directory", lambda folder: synced.append((folder, FILE.exists())))
    undone(accident, names(accident)[-2])
    assert synced == [(FILE.parent, True)]


def test_an_empty_undo_replaces_no_earlier_file(accident) -> None:
    FILE.write_text("earlier")
    assert "no key to restore" in undo_output(accident, names(accident)[1], "--output", FILE, code=3)
    assert FILE.read_text() == "earlier"


def test_disks_that_end_before_the_run_make_the_undo_incomplete(tmp_path, monkeypatch) -> None:
    async def story(world, cluster) -> None:
        await cluster.client().put_many(dict.fromkeys(KEYS, b"good"), check=True)
        write_directories(cluster._raft_groups(), tmp_path / "old")
        await trio.sleep(3)
        await cluster.client().delete_many(KEYS, check=True)
        await show_life(cluster)
        await trio.sleep(3)
        write_directories(cluster._raft_groups(), tmp_path / "early")
        await trio.sleep(10)
        await show_life(cluster)
        await trio.sleep(3)

    folder = run_write_scenario(tmp_path / "new", story, replicas=3)
    delete = names(folder)[-1]
    for peer in (1, 2):
        shutil.rmtree(folder / f"server-1-{peer}")
        shutil.rmtree(tmp_path / "early" / f"server-1-{peer}")
    assert undone(folder, delete).values.keys() == {*KEYS}
    # For all that this follower knows, the run went on.
    assert "most of its peers" in undone(tmp_path / "early", delete, code=1).end["limits"][0]
    shutil.rmtree(folder / "server-1-0")
    monkeypatch.setattr(AvailableDisks, "has_stopped", lambda self, gid: True)  # so it cannot just have been idle
    for name, advice in (("server-1-0", "most of its peers"), ("server-1-1", "old copies")):
        shutil.copytree(tmp_path / "old" / name, folder / name)
        assert advice in undone(folder, delete, code=1).end["limits"][0]


def test_a_group_that_was_idle_until_a_crash_is_only_a_warning_unless_all_disks_end_early(tmp_path) -> None:
    async def story(world, cluster) -> None:
        kv = cluster.client()
        await kv.put_many({"{order}a": b"good", "{order}b": b"good"}, check=True)  # both are in group 2
        await trio.sleep(3)
        await kv.delete("{order}a")
        await trio.sleep(0.5)
        write_directories(cluster._raft_groups(), tmp_path / "early")
        await trio.sleep(3)
        await kv.delete("{order}b")

    folder = run_write_scenario(tmp_path / "data", story)
    found = undone(folder, delete := names(folder)[-1])
    assert found.values == {"{order}a": b"good", "{order}b": b"good"}
    assert ["group 1" in limit and "idle until a crash" in limit for limit in found.end["limits"]] == [True]
    assert "old copies" in undone(tmp_path / "early", delete, code=1).end["limits"][0]


def test_the_printed_command_keeps_the_prefix_of_its_list(tmp_path) -> None:
    folder = played_steps(tmp_path / "it's", lambda kv: kv.delete_many([ODD, *KEYS]))
    undo_output(*shlex.split(listed_runs(folder, "--prefix", "ff", "--hex")[0][-1]["undo"])[3:])
    assert parse_row(FILE.read_text().strip()) == (ODD, b"good", None, UndoCondition(0))


def test_a_prefix_finds_the_key_that_a_load_has_sent_as_a_single_put(tmp_path) -> None:
    async def load(kv) -> None:
        for batch in (KEYS[8:], KEYS[:1]):
            await kv.put_many(dict.fromkeys(batch, b"bad"))

    folder = played_steps(tmp_path / "data", load)
    assert undone(folder, names(folder)[-1], "--prefix", "a").values == {"a0": b"good"}


def test_an_old_expiry_is_kept_and_an_expired_value_is_named(tmp_path) -> None:
    folder = played_steps(
        tmp_path / "data",
        lambda kv: kv.put("brief", b"good", ttl=60),
        lambda kv: kv.put("long", b"good", ttl=2 * HOUR_S),
        lambda kv: kv.put_many({"brief": b"bad", "long": b"bad"}),
        lambda kv: kv.expire("a0", 0.1),
    )
    _, _, long, *bad = names(folder)
    found = undone(folder, *bad)
    assert found.rows == [
        (b"a0", b"good", None, UndoCondition(1, RunName.parse(bad[-1]).first_ms + 100, value_hash(b"good"))),
        (
            b"long",
            b"good",
            RunName.parse(long).first_ms + 2 * HOUR_S * 1000,
            UndoCondition(2, None, value_hash(b"bad")),
        ),
    ]
    assert found.having("expired") == {"brief"}


def test_a_run_is_undone_from_a_time_on_and_an_outdated_name_is_noticed(tmp_path) -> None:
    async def work(kv) -> None:
        for value in (b"better", b"bad"):
            await kv.put("a0", value)
            await trio.sleep(1)

    folder = played_steps(tmp_path / "data", work)
    name = RunName.parse(names(folder)[-1])
    assert undone(folder, name).values == {"a0": b"good"}
    assert undone(folder, name, "--since", f"{name.last_ms}ms").values == {"a0": b"better"}
    assert "after the last write" in undo_output(folder, name, "--since", f"{name.last_ms + 1}ms", code=2)
    assert f"to undo all, give {name}" in undo_output(folder, name._replace(last_ms=name.first_ms), code=1)


def test_until_cuts_out_one_write_and_the_later_ones_are_other_writes(tmp_path) -> None:
    async def work(kv) -> None:
        for key in ("a0", "a1", "a2", "a1"):
            await kv.put(key, b"new")
            await trio.sleep(1)

    folder = played_steps(tmp_path / "data", work)
    name = RunName.parse(names(folder)[-1])

    def at(seconds: float) -> str:
        return f"{name.first_ms + int(1000 * seconds)}ms"

    assert undone(folder, name, "--until", at(0)).values == {"a0": b"good"}
    found = undone(folder, name, "--since", at(0.5), "--until", at(2.5))
    assert (found.values, found.having("changed"), found.end["limits"]) == ({"a2": b"good"}, {"a1"}, [])
    assert "a later --until would include" in undo_output(folder, name, "--until", at(2.5))
    outdated = name._replace(last_ms=name.first_ms)
    assert undone(folder, outdated, "--until", at(0.5)).values == {"a0": b"good"}
    assert "to undo all" in undo_output(folder, outdated, "--until", at(1.5), code=1)
    assert "before the first write" in undo_output(folder, name, "--until", at(-0.5), code=2)
    assert "no write in the chosen time" in undo_output(folder, name, "--since", at(0.3), "--until", at(0.6), code=2)
    assert "--since is after --until" in undo_output(folder, name, "--since", at(2), "--until", at(1), code=2)


def undo_commands_in(output: str) -> list[list[str]]:
    return [shlex.split(line)[3:] for line in output.splitlines() if line.startswith("shardkv inspect undo")]


@pytest.mark.parametrize("size", [8, 2])
def test_history_and_undo_offer_all_parts_of_a_paused_load(tmp_path, size: int) -> None:
    async def load(kv) -> None:
        await kv.put_many(dict.fromkeys(KEYS, b"better"), check=True)
        await trio.sleep(700)
        for at in range(0, len(KEYS), size):
            await trio.sleep(30)
            await kv.put_many(dict.fromkeys(KEYS[at : at + size], b"bad"), check=True)
        await kv.delete("b0")
        await kv.put("b0", b"later")

    folder = played_steps(tmp_path / "data", load)
    own, together, *_ = undo_commands_in(text(folder, KEYS[-1]))
    report = undo_output(*own)
    assert {parse_row(line)[0].decode() for line in FILE.read_text().splitlines()} == {*KEYS[-size:]}
    assert "same client also" in report and undo_commands_in(report) == [together]
    assert undone(*own[:-2]).end["limits"] == [] and "same client also" in run("undo", *own, "--json")[2]
    assert undone(*together[:-2]).values.items() >= dict.fromkeys(KEYS[:8] + KEYS[9:], b"better").items()
    assert "same client" not in undo_output(*together)
    assert "same client" not in undo_output(*own, "--since", f"{RunName.parse(own[1]).first_ms}ms")


def test_a_part_that_has_only_created_keys_is_offered_too(tmp_path) -> None:
    async def load_twice(kv) -> None:
        await kv.put_many({"{n}1": b"bad", "{n}2": b"bad"}, check=True)
        await trio.sleep(4)
        await kv.put_many(dict.fromkeys(["{n}1", "{n}2", *KEYS], b"worse"), check=True)

    folder = played_steps(tmp_path / "data", load_twice)
    (together,) = undo_commands_in(undo_output(folder, names(folder)[-1]))
    found = undone(*together[:-2])
    assert (found.values, found.having("created")) == (dict.fromkeys(KEYS, b"good"), {"{n}1", "{n}2"})


@pytest.fixture(scope="module")
def moved(tmp_path_factory) -> Path:
    """One run writes KEYS twice. In between, shard 0 leaves group 1, whose clock is ahead and whose log is
    compacted."""

    async def story(world, cluster) -> None:
        await cluster.client().put_many(dict.fromkeys(KEYS, b"good"), check=True)
        await trio.sleep(20)
        world.wall_offsets_s |= dict.fromkeys(cluster.group(1).names.values(), 2)
        cluster.group(1).crash(0)
        cluster.group(1).start(0)
        await trio.sleep(5)
        kv = cluster.client()
        await kv.put_many(dict.fromkeys(KEYS, b"bad"), check=True)
        await cluster.controller_client().move(0, 2, **PATIENT)
        await cluster.snapshot(1)
        await kv.put_many(dict.fromkeys(KEYS, b"worse"), check=True)
        await trio.sleep(3)
        await show_life(cluster)

    return run_write_scenario(tmp_path_factory.mktemp("moved"), story)


def test_the_moves_of_a_shard_order_its_writes_whatever_the_clocks_say(moved) -> None:
    assert undone(moved, *names(moved)[1:]).values == dict.fromkeys(KEYS, b"good")


@pytest.mark.parametrize("lost", ["server-1-0", "server-1-0/past"])
def test_only_proven_values_are_saved_and_they_replace_no_earlier_file(moved, lost: str) -> None:
    folder, bad = shutil.copytree(moved, Path("copy")), names(moved)[1:]
    shutil.rmtree(folder / lost)
    found = undone(folder, *bad, code=1)
    assert set(found.values.values()) == {b"good"} and "group 1" in found.end["limits"][0]
    of_the_moved_shard = {key for key in KEYS if shard_of(key.encode(), 4) == 0}
    assert found.having("unproven") >= of_the_moved_shard
    FILE.write_text("earlier")
    assert "another --output" in undo_output(folder, *bad, "--output", FILE, code=3)
    assert "cannot prove" in undo_output(folder, *bad, "--prefix", min(of_the_moved_shard), "--output", FILE, code=3)
    assert FILE.read_text() == "earlier"


def test_a_fork_is_refused(tmp_path) -> None:
    ours, theirs = (write_fork_side(tmp_path, key, compacts=False, later_puts=4) for key in ("other", "order"))
    runs = names(ours)
    shutil.rmtree(ours / "server-2-1")
    shutil.copytree(theirs / "server-2-1", ours / "server-2-1")
    assert "group 2 is forked" in undo_output(ours, *runs, "--prefix", "order", code=3)


def test_stopped_disks_show_later_writes_only_until_their_end(accident) -> None:
    *_, delete, later = map(RunName.parse, names(accident))
    assert delete.first_ms <= undone(accident, delete).end["seen_until_ms"] <= later.last_ms + 2000


def test_bad_arguments_are_refused(accident) -> None:
    name = names(accident)[1]
    assert "not the name of a run" in undo_output(accident, "3", code=2)
    assert "there is no run" in undo_output(accident, name, name.replace("load", "put"), code=2)
    assert "is an address" in undo_output("127.0.0.1:1", name, code=2)
    os.mkfifo("pipe")
    assert "regular file" in undo_output(accident, name, "--output", "pipe", code=2)
    assert "cannot be written" in undo_output(accident, name, "--output", "no/folder", code=2)


@pytest.mark.process
def test_the_pasted_command_and_a_load_repair_a_running_cluster(used_cluster) -> None:
    folder = used_cluster.folder
    with shardkv.connect_sync(folder, deadline_s=60) as kv:
        kv.put_many(dict.fromkeys(KEYS, b"old"), check=True)
        kv.delete_many(KEYS[::2], check=True)
        kv.put_many(dict.fromkeys(KEYS[:2], b"new"), check=True)
        *runs, _ = map(json.loads, run("history", folder, "--json")[1].splitlines())
        began_ms, line = wall_ms(), [one for one in runs if one["kind"] == "delete"][-1]["undo"]
        done = subprocess.run([sys.executable, "-m", *shlex.split(line), "--json"], capture_output=True, check=False)
        assert done.returncode == 0, done
        assert json.loads(done.stdout.splitlines()[-1])["seen_until_ms"] >= began_ms
        kv.put(KEYS[2], b"new")
        assert CliRunner().invoke(cli, ["load", str(FILE), "--dir", str(folder)]).exit_code == 1
        assert [kv.get(key).value for key in KEYS] == [b"new"] * 3 + [b"old"] * (len(KEYS) - 3)
