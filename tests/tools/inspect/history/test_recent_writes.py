"""`inspect history` without a key lists every write as part of a run, and says what the list lacks."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
from collections import Counter
from pathlib import Path
from random import Random

import pytest
import trio

import shardkv
from shardkv.config import shard_of
from shardkv.testing import ProcessCluster
from shardkv.tools.cluster.files.settings import need_manifest
from shardkv.tools.inspect.cluster import reader_client
from shardkv.tools.inspect.disk import spilling_window
from shardkv.tools.inspect.disk.stored_state import Replayer
from shardkv.tools.inspect.history import key_in_cluster
from shardkv.tools.inspect.history.key_on_peer import KeyQuery
from shardkv.tools.inspect.history.recent_writes import list_recent_writes
from shardkv.tools.inspect.messages import progress
from shardkv.tools.inspect.queries import write_counts
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.network import RELIABLE, UNRELIABLE
from tests.tools.inspect.helpers import read_in_process, run
from tests.tools.inspect.write_scenarios import listed_runs, run_write_scenario, text, write_fork_side

pytestmark = pytest.mark.slow

COUNTS = ("created", "overwritten", "removed")


def totals(runs: list[dict]) -> list[int]:
    return [sum(one[name] for one in runs) for name in COUNTS]


def saved(command: str) -> dict[str, str]:
    """What a printed command saves. A real shell splits it into words."""
    line = command.removesuffix(" > before.part && mv before.part before.jsonl")
    words = subprocess.run(["sh", "-c", f"printf '%s\\0' {line}"], capture_output=True, text=True, check=True).stdout
    with read_in_process():
        code, out, said = run(*words.split("\0")[2:-1])
    assert code == 0, said
    return {row.get("key"): row["value"] for row in map(json.loads, out.splitlines())}


async def accident(kv, rng: Random, made: Counter) -> None:
    """A load or a delete, perhaps small, paused, interrupted or repeated. `made` counts what the replies say it did."""
    folder, first = rng.choice("ab"), rng.randrange(40)
    keys = [f"{folder}/{number:02}" for number in range(first, first + rng.choice((1, 3, 30)))]
    size, deletes = rng.choice((1, 2, 10) if len(keys) < 10 else (5, 10)), rng.random() < 0.4
    batches = [keys[at : at + size] for at in range(0, len(keys), size)]
    for batch in batches[: rng.randint(1, len(batches))] + batches * rng.randrange(2):
        if deletes:
            versions = await kv.delete_many(batch, check=True, deadline_s=300)
            made[folder, "removed"] += sum(map(bool, versions.values()))
        else:
            await kv.put_many(dict.fromkeys(batch, b"bad"), check=True, deadline_s=300)
            made[folder, "written"] += len(batch)
        await trio.sleep(rng.choice((0, 0, 0, 0.5, 4, 11)))
    with pytest.raises(shardkv.KvError):
        await kv.put(keys[0], b"refused", version=1 << 60, deadline_s=300)


@pytest.mark.parametrize("seed", range(3))
def test_the_counts_of_random_accidents_add_up_to_the_writes_that_were_made(tmp_path, monkeypatch, seed: int) -> None:
    if seed:  # as for a past that is too large for memory
        monkeypatch.setattr(spilling_window, "SPILL_THRESHOLD_BYTES", 5000)
    rng, made = Random(seed), Counter()

    async def story(world, cluster) -> None:
        control = cluster.controller_client()
        # Peers 0 and 1 come back with a snapshot. So only peer 2 has the beginning of group 1, and only they have the
        # end.
        for started, crashed in (((), (0,)), ((0,), (1,)), ((1,), ()), ((), (2,))):
            for gid in (1, 2):
                await cluster.snapshot(gid)
            for peer in started:
                cluster.group(1).start(peer)
            await trio.sleep(3)
            for peer in crashed:
                cluster.group(1).crash(peer)
            world.net.conditions = UNRELIABLE  # lost replies make the clients repeat operations
            async with trio.open_nursery() as nursery:
                for _ in range(4):
                    nursery.start_soon(accident, cluster.client(), Random(rng.random()), made)
                owners, shard = (await control.query(deadline_s=300)).shards, rng.randrange(4)
                await control.move(shard, 3 - owners[shard], deadline_s=300)
            world.net.conditions = RELIABLE
            await trio.sleep(3)  # a follower that lags would install a snapshot, and so lose its past
        for folder in "ab":
            made[folder, "left"] = len([row async for row in cluster.client().scan(prefix=f"{folder}/")])

    run_write_scenario(tmp_path, story, replicas=3, seed=seed)
    with read_in_process():
        assert '"duplicate"' in run("log", tmp_path, "--outcomes", "--json")[1]
    assert all(listed_runs(tmp_path / f"server-1-{peer}")[1]["complete"][0]["after_ms"] for peer in (0, 1))
    for folders, options in (("ab", ()), ("a", ("--prefix", "a/"))):
        runs, end = listed_runs(tmp_path, *options)
        written, removed, left = (sum(made[one, what] for one in folders) for what in ("written", "removed", "left"))
        assert totals(runs) == [left + removed, written - left - removed, removed], end
        assert end == {"complete": [{"gid": gid, "after_ms": 0} for gid in (1, 2)], "limits": [], "damaged": False}
        assert all(bool(one["command"]) == bool(one["overwritten"] + one["removed"]) for one in runs)


USERS = [f"user/{number:02}" for number in range(30)]
ODD = "x/$(echo a) `b` 'c'\n\x1b[2J"


@pytest.fixture(scope="module")
def accidents(tmp_path_factory) -> Path:
    """A bad load, then a delete that is interrupted and run again, and some writes to other keys."""

    async def story(world, cluster) -> None:
        good = dict.fromkeys([*USERS, "other", "otherwise", ODD + "1", ODD + "2"], b"good")
        await cluster.client().put_many(good, check=True)
        await cluster.client().put("brief", b"good", ttl=0.5)
        for gid in (1, 2):
            await cluster.snapshot(gid)
        for step in (
            lambda kv: kv.put_many(dict.fromkeys([*USERS[20:], "user/2x"], b"bad")),
            lambda kv: kv.delete_many(USERS[:10]),
            lambda kv: kv.delete_many(USERS[:20]),
            lambda kv: kv.put("other", b"bad"),
            lambda kv: kv.delete_many([ODD + "1", ODD + "2"]),
            lambda kv: kv.add("brief", 1),
        ):
            await trio.sleep(1)
            await step(cluster.client())

    return run_write_scenario(tmp_path_factory.mktemp("accidents"), story)


def test_the_command_of_the_first_run_saves_the_whole_prefix_from_before_all_runs(accidents) -> None:
    runs, _ = listed_runs(accidents, "--prefix", "user/")
    found = [(one["kind"], *(one[name] for name in COUNTS)) for one in runs]
    assert found == [("load", 30, 0, 0), ("load", 1, 10, 0), ("delete", 0, 0, 10), ("delete", 0, 0, 10)]
    assert saved(runs[1]["command"]) == dict.fromkeys(USERS, "good")
    assert runs[1]["command"] in text(accidents, "--prefix", "user/").splitlines()


def test_a_key_names_the_neighbouring_runs_and_leads_to_the_list(accidents) -> None:
    lines = text(accidents, "user/15").splitlines()
    runs = [line.split("  ", 1)[1] for line in lines if " keys: user/" in line or " key: user/" in line]
    assert runs == [
        "delete: removed 10 keys: user/10 to user/19  [this key]",
        "load: overwrote 10 values, created 1 key: user/20 to user/2x",
        "delete: removed 10 keys: user/00 to user/09",
    ]
    assert "last known" in lines[1] and lines[5] == listed_runs(accidents)[0][4]["undo"]
    assert shlex.split(lines[-1]) == ["shardkv", "inspect", "history", str(accidents), "--prefix", "user/"]
    assert not any("x/$" in line for line in lines if "delete:" in line)


def test_a_command_saves_its_own_keys_whatever_they_look_like(accidents) -> None:
    *_, one_key, odd, _ = listed_runs(accidents)[0]
    assert saved(one_key["command"]) == {"other": "good"}
    assert saved(odd["command"]) == {ODD + "1": "good", ODD + "2": "good"}
    assert all(line.isprintable() for line in text(accidents).split("\n"))


def test_a_write_to_an_expired_key_creates_it(accidents) -> None:
    assert totals(listed_runs(accidents, "--prefix", "brief")[0]) == [2, 0, 0]


def test_the_list_says_what_it_lacks(accidents, tmp_path) -> None:
    folder = shutil.copytree(accidents, tmp_path / "copy")
    first = listed_runs(folder)[0][0]
    shutil.rmtree(folder / "server-1-0" / "past")
    runs, end = listed_runs(folder)
    assert end["complete"][0]["after_ms"] >= first["first_ms"] and end["complete"][1]["after_ms"] == 0
    assert not any(one["whole"] for one in runs)
    assert "group 1: the list is complete only after" in text(folder)
    shutil.rmtree(folder / "server-1-0")
    assert listed_runs(folder, code=3)[1]["complete"][0] == {"gid": 1, "after_ms": None}
    assert "group 1: the list is NOT complete" in text(folder)


def test_a_run_is_not_whole_without_a_group_that_had_shards_at_its_time(tmp_path) -> None:
    async def story(world, cluster) -> None:
        await cluster.client().put_many(dict.fromkeys(USERS, b"good"), check=True)
        await cluster.client().delete_many(USERS, check=True)
        await cluster.controller_client().leave([2], deadline_s=300)
        await trio.sleep(11)
        await cluster.client().put("later", b"good")

    run_write_scenario(tmp_path, story)
    assert [one["whole"] for one in listed_runs(tmp_path)[0]] == [True, True, True]
    shutil.rmtree(tmp_path / "server-2-0")
    runs, end = listed_runs(tmp_path)
    assert [one["whole"] for one in runs] == [False, False, True] and "group 2" in end["limits"][-1]
    key = text(tmp_path).split(" keys: ")[1].split()[0]  # one that group 1 has had all the time
    assert "it may have begun earlier" in text(tmp_path, key)


def test_a_run_in_another_range_is_no_neighbour(tmp_path) -> None:
    async def story(world, cluster) -> None:
        await cluster.client().put_many(dict.fromkeys([*USERS, "a", "b", "z"], b"good"), check=True)
        for keys in (["a", "b"], ["a", "z"]):  # neither has a common prefix, but the second range includes the users
            await cluster.client().put_many(dict.fromkeys(keys, b"new"), check=True)
        await cluster.client().delete_many(USERS, check=True)

    shown = text(run_write_scenario(tmp_path, story), USERS[0])
    assert "overwrote 2 values: a to z" in shown and "a to b" not in shown


def test_overwrites_of_the_same_keys_are_not_counted_as_keys(tmp_path) -> None:
    async def story(world, cluster) -> None:
        client = cluster.client()
        for number in range(4):
            await client.put_many(dict.fromkeys(USERS[:8], b"%d" % number), check=True)

    shown = text(run_write_scenario(tmp_path, story), USERS[0])
    assert "load: overwrote 24 values, created 8 keys" in shown
    assert "-- The key was part of a mass load of 32 writes in " in shown


def test_a_key_names_every_run_of_an_accident_and_none_from_long_before(tmp_path) -> None:
    async def story(world, cluster) -> None:
        for value in (b"first", b"good"):
            await cluster.client().put_many(dict.fromkeys(USERS[2:], value), check=True)
        await cluster.client().put("user/00", b"good")
        await trio.sleep(700)
        for at in range(0, len(USERS), 4):
            await cluster.client().delete_many(USERS[at : at + 4], check=True)

    folder = run_write_scenario(tmp_path, story)
    shown = text(folder, "user/00")
    assert [one["kind"] for one in listed_runs(folder)[0] if one["run"] in shown] == ["delete"] * 8


def mass_writes(folder: Path, key: str) -> list[dict]:
    return listed_runs(folder, key)[1]["mass_writes"]


def test_no_mass_write_is_whole_without_controllers_that_know_all_groups(tmp_path) -> None:
    async def story(world, cluster) -> None:
        await cluster.client().put_many(dict.fromkeys(USERS, b"good"), check=True)
        write_directories(cluster._raft_groups(), tmp_path / "old")
        cluster.group(3).start()
        await cluster.controller_client().join({3: cluster._servers(3)}, deadline_s=300)
        await cluster.client().delete_many(USERS, check=True)
        await trio.sleep(5)  # after a flush, the states know the number of shards

    def deleted() -> set[tuple[bool, bool]]:
        # The exit code depends on whether the key's own shard has moved.
        ends = (json.loads(text(folder, key, "--json").splitlines()[-1]) for key in USERS[:4])
        found = (one for end in ends for one in end["mass_writes"] if one["kind"] == "delete")
        return {(one["keys"] == len(USERS), one["whole"]) for one in found}

    folder = run_write_scenario(tmp_path / "new", story)
    assert deleted() == {(True, True)}
    for name in ("server-0-0", "server-3-0"):
        shutil.rmtree(folder / name)
    assert deleted() == {(False, False)}
    shutil.copytree(tmp_path / "old" / "server-0-0", folder / "server-0-0")
    assert deleted() == {(False, False)}
    assert "do not know change 2" in listed_runs(folder, code=3)[1]["limits"][-1]


def test_a_key_replays_the_runs_only_if_it_may_be_part_of_a_mass_write(tmp_path, monkeypatch) -> None:
    lonely = USERS[0]
    loaded = [lonely, *(key for key in USERS if shard_of(key.encode(), 4) != shard_of(lonely.encode(), 4))]

    async def story(world, cluster) -> None:
        await cluster.client().put_many(dict.fromkeys(loaded, b"good"), check=True)
        await cluster.client().put("user/single", b"good", ttl=100)

    run_write_scenario(tmp_path, story)
    assert listed_runs(tmp_path, lonely)[0][-1]["command"] == "put"
    assert [one["keys"] for one in mass_writes(tmp_path, lonely)] == [len(loaded)]
    monkeypatch.delattr(write_counts, "write_counts")
    assert text(tmp_path, "user/single").endswith(f"shardkv inspect history {tmp_path} --prefix user/\n")


def test_a_prefix_skips_the_entries_between_its_writes(tmp_path, monkeypatch) -> None:
    async def story(world, cluster) -> None:
        kv = cluster.client()
        for _ in range(3):
            await kv.put("{a}/rare", b"")
            for _ in range(30):
                await kv.put("{a}/busy", b"")
            await trio.sleep(5)  # for a flush

    run_write_scenario(tmp_path, story)
    replayed, go_to = [], Replayer.begin_entry
    monkeypatch.setattr(Replayer, "begin_entry", lambda player, entry: replayed.append(entry) or go_to(player, entry))
    monkeypatch.setattr(spilling_window, "SPILL_THRESHOLD_BYTES", 0)
    assert totals(listed_runs(tmp_path, "--prefix", "{a}/rare")[0]) == [1, 2, 0]
    assert not [entry for entry in replayed if b"busy" in entry.data]


def test_a_filter_selects_whole_runs(accidents) -> None:
    runs, end = listed_runs(accidents)
    long = next(one for one in runs[2:] if one["first_ms"] < one["last_ms"])
    at = runs.index(long)
    assert listed_runs(accidents, "--since", f"{long['last_ms']}ms") == (runs[at:], end)
    assert listed_runs(accidents, "--since", f"{long['last_ms'] + 1}ms")[0] == runs[at + 1 :]
    assert listed_runs(accidents, "--until", f"{long['first_ms']}ms")[0] == runs[: at + 1]
    assert f"not shown: {len(runs) - at} runs" in text(accidents, "--until", f"{long['first_ms'] - 1}ms")
    of_groups = [listed_runs(accidents, "--group", gid)[0] for gid in (1, 2)]
    assert of_groups == [[one for one in runs if gid in one["groups"]] for gid in (1, 2)] != [runs, runs]


@pytest.mark.parametrize("key", [None, b"user/15"])
def test_the_progress_of_a_replay_only_grows(accidents, monkeypatch, key: bytes | None) -> None:
    monkeypatch.setattr(progress, "PROGRESS_INTERVAL_ENTRIES", 1)
    shares = []
    with read_in_process():
        if key is None:
            list_recent_writes(accidents, b"", None, lambda done, total: shares.append(done / total))
        else:
            key_in_cluster.key_history(accidents, KeyQuery(key), lambda done, total: shares.append(done / total))
    assert shares == sorted(shares) and len(set(shares)) > 10 and shares[-1] == 1


@pytest.mark.parametrize(
    "words",
    [
        "key --prefix k",
        "--export file",
        "key --group 1",
        "--group 0",
        "--group 9",
        "--since soon",
        "--since 2027-01-02 --until 2027-01-01",
    ],
)
def test_options_that_make_no_sense_are_refused(accidents, words) -> None:
    assert run("history", accidents, *words.split())[0] == 2


@pytest.mark.process
def test_a_running_peer_lists_its_writes_over_the_network(tmp_path) -> None:
    with ProcessCluster(tmp_path, ctrl_peers=1, groups=1, replicas=1):
        with shardkv.connect_sync(tmp_path, deadline_s=60) as kv:
            kv.put_many(dict.fromkeys(USERS, b"good"), check=True)
            kv.delete_many(USERS[:20], check=True)
        address = need_manifest(tmp_path).groups[1].addresses[0]
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("SHARDKV_TOKEN", (tmp_path / "admin.token").read_text().strip())
            code, out, said = run("history", address, "--json")
    assert code == 0, said
    *runs, end = map(json.loads, out.splitlines())
    assert totals(runs) == [30, 0, 20]
    assert "other groups" in end["limits"][-1] and " DIR " in runs[-1]["command"]


def test_the_history_of_a_key_names_a_fork_whose_other_side_has_compacted_a_write_to_it(tmp_path: Path) -> None:
    ours = write_fork_side(tmp_path, "other", compacts=False, later_puts=10)
    theirs = write_fork_side(tmp_path, "order", compacts=True, later_puts=10)
    shutil.rmtree(ours / "server-2-1")
    shutil.copytree(theirs / "server-2-1", ours / "server-2-1", ignore=shutil.ignore_patterns("past"))
    assert "have committed different" in text(ours, "order")


def test_the_history_of_a_key_has_both_sides_of_a_fork_in_the_recent_past(tmp_path: Path) -> None:
    neighbour = next(key for key in map(str, range(99)) if shard_of(key.encode(), 4) == shard_of(b"order", 4))
    ours, theirs = (write_fork_side(tmp_path, key, compacts=True, later_puts=0) for key in (neighbour, "order"))
    shutil.rmtree(ours / "server-2-1")
    shutil.copytree(theirs / "server-2-1", ours / "server-2-1")
    assert "put order = lost" in text(ours, "order")


@pytest.mark.parametrize("others_answer", [False, True])
def test_writes_count_once_if_a_peer_fails_in_the_middle_of_its_answer(tmp_path, monkeypatch, others_answer) -> None:
    async def story(world, cluster) -> None:
        kv = cluster.client()
        for number in range(10):
            await kv.put(f"key/{number}", b"")

    def answer_to(question):
        verb, (place,), options = question
        if failed and not others_answer and place.name.startswith("server-1-"):
            raise reader_client.Unreadable(place, "no answer", 3)
        for page in reader_client.ask(verb, place, **options):
            yield page
            if verb == "write_counts" and page.get("rows") and not failed:
                failed.append(place)
                raise reader_client.Unreadable(place, "the connection was lost", 3)

    failed = []
    folder = run_write_scenario(tmp_path, story, replicas=3)
    monkeypatch.setattr("shardkv.tools.inspect.history.write_runs.answer_to", answer_to)
    runs, _ = listed_runs(folder, code=0 if others_answer else 3)
    assert failed and totals(runs) == [10, 0, 0]


def test_the_text_offers_the_exact_undo_in_place_of_a_command_that_saves_the_whole_store(tmp_path) -> None:
    async def story(world, cluster) -> None:
        kv = cluster.client()
        for key in ("apple", "berry", "zoo"):
            await kv.put(key, b"")
        await trio.sleep(1)
        for key in ("apple", "berry"):
            await kv.delete(key)

    folder = run_write_scenario(tmp_path, story)
    runs, _ = listed_runs(folder)
    assert set(saved(runs[-1]["command"])) == {"apple", "berry", "zoo"}
    for shown in (text(folder), text(folder, "apple")):
        assert runs[-1]["undo"] in shown.splitlines() and "before.jsonl" not in shown
    with_prefix = text(folder, "--prefix", "a")
    assert with_prefix.index("undo.jsonl") < with_prefix.index("later writes too") < with_prefix.index("before.jsonl")
