"""A leader was cut off with entries that were never committed, and its group has compacted others in their place.
That is no fork, also if it crashes while it installs their snapshot."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from shardkv.raftlog.storage import (
    LOG_TABLES,
    read_hard_state,
    read_log_base,
    write_hard_state,
    write_snapshot_install_intent,
)
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.demos.stories import STORY_NODE_LIMITS, _put_keys_with, _warm_up_client, wait_until
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import simulate
from tests.tools.inspect.helpers import read_in_process, run

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def old_leader(tmp_path_factory: pytest.TempPathFactory):
    """Its directory in the cluster `installing`. Beside that is the cluster `cut-off`."""
    folder = tmp_path_factory.mktemp("old-leader")

    async def body(world) -> str:
        limits = replace(STORY_NODE_LIMITS, keep_bytes=0, behind_bytes=0)
        cluster = SimCluster(world, replicas=3, shards=2, service=True, limits=limits)
        for gid in (0, 1):
            cluster.group(gid).start()
        await cluster.controller_client().init({1: cluster._servers(1)}, deadline_s=30.0)
        kv, hasty, group = cluster.client(), cluster.client(deadline_s=0.02), cluster.group(1)
        await kv.put("order", b"paid")
        old = await group.wait_leader()
        await _warm_up_client(hasty)
        others = [peer for peer in group.names if peer != old]
        world.net.isolate(group.names[old], [group.names[peer] for peer in others])
        await _put_keys_with(hasty, "lost", 8)
        await wait_until(lambda: any(peer in group.leaders() for peer in others))
        await kv.put("order", b"sent")
        await trio.sleep(5)
        for node in (group.peers[peer].node for peer in others):
            with trio.fail_after(10):
                while node.status().base != (last := node.status().last):
                    node.compact_to(last.index, False)
                    await trio.sleep(0.1)
        write_directories(cluster._raft_groups(), folder / "cut-off")
        world.net.heal()
        await trio.sleep(5)
        write_directories(cluster._raft_groups(), folder / "healed")
        return group.names[old]

    name = simulate(body, seed=1)
    peer = shutil.copytree(folder / "cut-off", folder / "installing") / name
    shutil.copytree(folder / "healed" / name / "state", peer / "state", dirs_exist_ok=True)
    with closing(LmdbEngine.open(folder / "healed" / name / "log", LOG_TABLES, None)) as log, log.read() as txn:
        snapshot, members = read_log_base(txn)
    with closing(LmdbEngine.open(peer / "log", LOG_TABLES, None)) as log, log.write() as txn:
        write_snapshot_install_intent(txn, snapshot, members)
        write_hard_state(txn, replace(read_hard_state(txn), term=snapshot.term))
    with read_in_process():
        yield peer


def rows(*words: object) -> list[dict]:
    code, out, said = run(*words, "--json")
    assert code == 0, out + said
    return [json.loads(line) for line in out.splitlines()]


@pytest.fixture(params=["cut-off", "installing"])
def cluster(old_leader: Path, request: pytest.FixtureRequest) -> Path:
    return old_leader.parents[1] / request.param


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("verdict", "Fine"),
        ("diff --group 1", "1..9  agree|nothing fatal"),
        ("get order --at end", "\nsent\n"),
        ("history order", "order: version 2"),
        ("lost", "no committed write"),
    ],
)
def test_nothing_is_forked_or_lost(cluster: Path, words: str, text: str) -> None:
    verb, *rest = words.split()
    code, out, said = run(verb, cluster, *rest)
    assert code == 0 and any(one in out for one in text.split("|")), out + said


def test_the_log_marks_only_the_old_leaders_entries(cluster: Path, old_leader: Path) -> None:
    found = {
        (row["peers"] == [old_leader.name], row["forked"], row["fate"]) for row in rows("log", cluster, "--group", 1)
    }
    assert found == {(False, False, "yes"), (True, True, "no")}


def test_history_marks_an_entry_once(old_leader: Path) -> None:
    assert run("history", old_leader.parents[1] / "cut-off", "order")[1].count("[never committed]") == 1


def test_a_snapshot_does_not_commit_the_entries_that_it_replaces(old_leader: Path) -> None:
    _, *operations, end = rows("history", old_leader, "lost-0")
    assert "put" not in [row["command"] for row in operations] and "is replacing this log" in end["limits"][0]
    (state,) = rows("replay", old_leader, "--to-index", "commit")
    assert (state["at"], state["findings"]) == (state["stored"], [])
    assert run("replay", old_leader, "--to-index", state["at"][1] - 1)[0] == 3
    assert len(rows("log", old_leader, "--prefix", "lost", "--outcomes")) == 8, "its own log still lists them"
