"""A mass delete or load is undone by somebody who knows only one key."""

from __future__ import annotations

import json
import shlex
import shutil
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

import shardkv
from shardkv.testing import ProcessCluster
from shardkv.tools.cli.data import delete
from shardkv.tools.inspect.messages.time_query import format_iso_time
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, start_cluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import simulate
from tests.tools.inspect.helpers import read_in_process, run

KEYS = [f"it's/{n:02}" for n in range(60)]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["delete", "load"])
def test_one_key_leads_to_the_time_before_all_batches(tmp_path, kind: str) -> None:
    async def body(world) -> None:
        cluster = SimCluster(world, controllers=1, replicas=1, shards=2, service=True)
        for gid in (0, 1, 2):
            cluster.group(gid).start()
        await cluster.controller_client().init({gid: cluster._servers(gid) for gid in (1, 2)}, deadline_s=30.0)
        kv = cluster.client()
        await kv.delete_many(["earlier/1", "earlier/2"])
        await kv.put_many(dict.fromkeys([*KEYS, "other"], b"good"), check=True)
        await trio.sleep(11)
        for some in (KEYS[:1], KEYS[1:30], KEYS[30:]):
            await (kv.delete_many(some) if kind == "delete" else kv.put_many(dict.fromkeys(some, b"bad")))
            await trio.sleep(0.3)
            await kv.add("counter", 7)
        if kind == "delete":  # neither a second run nor a refill destroys a value
            await cluster.client().delete_many(KEYS)
            await cluster.client().put_many(dict.fromkeys(KEYS[30:], b"new"), check=True)
        await cluster.client().put_many(dict.fromkeys(KEYS[30:-1], b"worse"), check=True)
        for gid in (1, 2):
            await cluster.snapshot(gid)
        write_directories(cluster._raft_groups(), tmp_path)

    def mass_write(key: str) -> dict:
        return json.loads(run("history", tmp_path, key, "--json")[1].splitlines()[-1])["mass_writes"][-1]

    simulate(body, seed=1)
    with read_in_process():
        found = mass_write(KEYS[-1])
        assert [found[name] for name in ("kind", "keys", "groups", "whole")] == [kind, 60, [1, 2], True]
        scan, saving = found["command"].split(" > ")
        assert found["command"] in run("history", tmp_path, KEYS[-1])[1].splitlines()
        assert saving == "before.part && mv before.part before.jsonl"
        code, out, said = run(*shlex.split(scan)[2:])
        assert {row["key"]: row["value"] for row in map(json.loads, out.splitlines())} == dict.fromkeys(KEYS, "good")
        assert code == 0 and "middle" not in said
        inside = "scan", tmp_path, "--at", format_iso_time(found["last_ms"] - 100)
        assert f"Only to undo that, use {format_iso_time(found['first_ms'] - 1)}" in run(*inside)[2]
        assert (
            "middle"
            not in run(*inside, "--prefix", "other")[2] + run(*inside[:3], format_iso_time(found["last_ms"]))[2]
        )
        assert "now 14" in run("history", tmp_path, "counter")[1]
        owner = json.loads(run("history", tmp_path, KEYS[-1], "--json")[1].splitlines()[0])["peer"]
        shutil.rmtree(tmp_path / ({"server-1-0", "server-2-0"} - {owner}).pop() / "past")
        assert not mass_write(KEYS[-1])["whole"]


@pytest.mark.medium
@pytest.mark.parametrize("size", [1, 50], ids=["single deletes", "batches"])
def test_a_time_inside_a_mass_delete_without_a_session_gets_the_warning(tmp_path, size: int) -> None:
    keys = [f"user/{n:03}" for n in range(100)]

    async def body(world) -> None:
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1)
        await cluster.client().put_many(dict.fromkeys(keys, b"good"), check=True)
        kv = cluster.client(sessions=False)
        for at in range(0, len(keys), size):
            await trio.sleep(0.01)
            await (kv.delete(keys[at]) if size == 1 else kv.delete_many(keys[at : at + size]))
        write_directories(cluster._raft_groups(), tmp_path)

    simulate(body, seed=1)
    with read_in_process():
        (found,) = json.loads(run("history", tmp_path, keys[0], "--json")[1].splitlines()[-1])["mass_writes"]
        said = run("scan", tmp_path, "--at", format_iso_time(found["first_ms"] + 1))[2]
    assert "in the middle of a mass delete of 100 keys in group 1 by writers without a session" in said


@pytest.fixture(scope="module")
def busy(tmp_path_factory) -> Path:
    """An application writes batches before and after somebody else deletes KEYS[:2]."""
    folder = tmp_path_factory.mktemp("busy")

    async def body(world) -> None:
        cluster = SimCluster(world, controllers=1, replicas=1, shards=2, service=True)
        for gid in (0, 1):
            cluster.group(gid).start()
        await cluster.controller_client().init({1: cluster._servers(1)}, deadline_s=30.0)
        app = cluster.client()
        for key in ("it's/00a", "it's/00b", "it's/00c", "it's/00d"):
            await cluster.client().put(key, b"unwanted")
        await app.put_many(dict.fromkeys(KEYS, b"good"), check=True)
        await app.delete_many(["it's/00a", "it's/00b", "gone"])
        await app.delete("it's/00c")
        await app.put_many(dict.fromkeys(KEYS[2:], b"good"), check=True)
        await app.delete_many(["it's/00d"])
        await trio.sleep(2)
        await cluster.client().delete_many(KEYS[:2])
        await trio.sleep(2)
        for _ in range(25):
            await app.put_many(dict.fromkeys(KEYS[1:], b"later"), check=True)
            await trio.sleep(4)
        await app.put_many({f"slow/{n}": b"" for n in range(10)}, check=True)
        cluster.group(1).crash(0)
        await trio.sleep(5)
        cluster.group(1).start(0)
        await app.put_many({f"slow/{n}": b"" for n in range(10, 20)}, check=True)
        await cluster.snapshot(1)
        write_directories(cluster._raft_groups(), folder)

    simulate(body, seed=1)
    return folder


def named_for(folder: Path, key: str) -> list[tuple[str, int]]:
    with read_in_process():
        end = json.loads(run("history", folder, key, "--json")[1].splitlines()[-1])
    return [(one["kind"], one["keys"]) for one in end["mass_writes"]]


@pytest.mark.slow
def test_a_key_is_part_only_of_the_writes_that_have_it(busy) -> None:
    assert named_for(busy, "it's/00c") == []
    assert named_for(busy, "it's/00a") == [("delete", 4)]


@pytest.mark.slow
def test_a_pause_ends_a_load_unless_it_waited_for_a_leader(busy) -> None:
    assert named_for(busy, KEYS[1]) == [("delete", 2), *[("load", 59)] * 24]
    assert named_for(busy, "slow/19") == [("load", 20)]


@pytest.mark.slow
def test_the_command_for_an_accident_is_found_among_the_batches_of_an_application(busy) -> None:
    with read_in_process():
        history = run("history", busy, KEYS[1])[1].splitlines()
        (at,) = (number for number, line in enumerate(history) if "part of a mass delete of 2 keys" in line)
        intro, chosen = history[at + 1 : at + 3]
        assert intro.startswith("    To revert everybody's later writes too")
        scan, saving = chosen.split(" > ")
        code, out, said = run(*shlex.split(scan)[2:])
    assert saving == "before.part && mv before.part before.jsonl"
    assert {row["key"]: row["value"] for row in map(json.loads, out.splitlines())} == dict.fromkeys(KEYS[:10], "good")
    assert code == 0 and "middle" not in said


@pytest.mark.slow
@pytest.mark.process
def test_a_delete_warns_if_the_past_cannot_keep_it(tmp_path) -> None:
    layout = {"ctrl_peers": 1, "groups": 1, "replicas": 1, "shards": 1, "past_bytes": 1 << 20}
    with ProcessCluster(tmp_path, **layout), shardkv.connect_sync(tmp_path, deadline_s=60) as kv:
        for count, warnings in ((10, 0), (60, 1)):
            kv.put_many(dict.fromkeys(KEYS[:count], bytes(20_000)), check=True)
            done = CliRunner().invoke(delete, ["--prefix", "it", "--dir", str(tmp_path)])
            assert (done.stdout, done.stderr.count("past_bytes = 1048576")) == (f"deleted {count} keys\n", warnings)
