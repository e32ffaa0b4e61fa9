"""The uncommitted end of a log, and a replaced disk, are doubts only for the answers that they could change."""

from __future__ import annotations

import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio

import shardkv
from shardkv.testing import ProcessCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from tests.support.campaigns import CAMPAIGN
from tests.tools.inspect.undo.undo_helpers import PATIENT, show_life, undone
from tests.tools.inspect.write_scenarios import listed_runs, run_write_scenario, text, write_fork_side

pytestmark = pytest.mark.slow

# All these keys are in one shard of group 2.
USER, VISITS = "{order}user", "{order}visits"
OLD = "server-2-9.replaced"


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)


def limits(folder: Path) -> dict[str, list[str]]:
    """The limits of each question that has any, after the delete of USER."""
    runs, end = listed_runs(folder)
    delete = next(one["run"] for one in runs if one["removed"])
    answers = {
        "list": end,
        "prefix": listed_runs(folder, "--prefix", USER)[1],
        "key": listed_runs(folder, USER)[1],
        "undo": undone(folder, delete).end,
    }
    return {question: answer["limits"] for question, answer in answers.items() if answer["limits"]}


async def delete_user(cluster) -> None:
    await cluster.client().put(USER, b"Ann", **PATIENT)
    await cluster.client().delete(USER, **PATIENT)
    await show_life(cluster)
    await trio.sleep(3)


async def write_to_the_leader_alone(cluster, key: str) -> int:
    """Leave a put in the log of the leader of group 2, whose followers are down. Return that peer."""
    group, kv = cluster.group(2), cluster.client()
    leader = await group.wait_leader()
    await kv.delete_many(["{order}missing"])  # the client finds the leader
    group.crash(*{0, 1, 2} - {leader})
    with trio.move_on_after(0.2):
        await kv.put(key, b"late")
    return leader


@pytest.mark.parametrize(("key", "doubted"), [(VISITS, {"list"}), (USER, {"list", "prefix", "undo"})])
def test_an_uncommitted_write_is_a_doubt_only_where_it_counts(tmp_path, key: str, doubted: set[str]) -> None:
    async def story(world, cluster) -> None:
        await delete_user(cluster)
        await write_to_the_leader_alone(cluster, key)

    folder = run_write_scenario(tmp_path / "data", story, replicas=3)
    found = limits(folder)
    assert found.keys() == doubted and all("whether group 2 committed" in limit for (limit,) in found.values())
    assert ("not known to be committed" in text(folder, USER)) == (key == USER)


@pytest.mark.parametrize(
    ("key", "doubted"), [(None, set()), (VISITS, {"list"}), (USER, {"list", "prefix", "key", "undo"})]
)
def test_a_replaced_disk_is_a_doubt_only_where_a_write_that_its_group_lacks_counts(tmp_path, key, doubted) -> None:
    async def story(world, cluster) -> None:
        await delete_user(cluster)
        group = cluster.group(2)
        old = await (write_to_the_leader_alone(cluster, key) if key else group.wait_leader())
        group.crash(old)
        write_directories([group], tmp_path / "then")
        shutil.copytree(tmp_path / "then" / f"server-2-{old}", tmp_path / OLD)
        if key:
            group.start(*{0, 1, 2} - {old})
        await group.wait_leader()
        assert await group._replace(old)
        await show_life(cluster)
        await cluster.snapshot(2)

    folder = run_write_scenario(tmp_path / "data", story, replicas=3)
    (tmp_path / OLD).rename(folder / OLD)
    found = limits(folder)
    assert found.keys() == doubted
    assert all(f"{OLD} has: it holds writes that group 2 lacks" in limit for (limit,) in found.values())
    if key is None:
        shutil.rmtree(folder / OLD / "state")
        assert limits(folder) == {}
        (folder / OLD / "log" / "data.mdb").write_bytes(b"garbage")
        assert [limit.endswith("cannot be compared with its group") for (limit,) in limits(folder).values()] == [
            True
        ] * 4


def test_a_replaced_disk_with_other_entries_at_the_same_positions_is_named(tmp_path) -> None:
    ours, theirs = (write_fork_side(tmp_path, key, compacts=True, later_puts=0) for key in ("{order}a", "{order}b"))
    shutil.copytree(theirs / "server-2-1", ours / OLD)
    assert "holds writes that group 2 lacks" in listed_runs(ours, "{order}b", code=3)[1]["limits"][0]
    assert listed_runs(ours, "order")[1]["limits"] == []


def test_a_replaced_disk_that_reaches_further_back_is_named(tmp_path) -> None:
    async def story(world, cluster) -> None:
        await delete_user(cluster)
        await cluster.snapshot(2)

    folder = run_write_scenario(tmp_path / "data", story)
    for gid in (0, 2):
        shutil.copytree(folder / f"server-{gid}-0", folder / f"server-{gid}-9.replaced")
    assert limits(folder) == {}
    shutil.rmtree(folder / "server-2-0" / "past")
    (limit,) = listed_runs(folder)[1]["limits"]
    assert OLD in limit and "reaches further back" in limit and limit in listed_runs(folder, USER)[1]["limits"]


@pytest.mark.process
@pytest.mark.parametrize(
    ("answers", "replaced"),
    [(1, True), pytest.param(50, False, marks=CAMPAIGN), pytest.param(50, True, marks=CAMPAIGN)],
)
def test_a_healthy_cluster_under_steady_writes_has_no_doubts(tmp_path, answers: int, replaced: bool) -> None:
    folder, stop = tmp_path / "data", threading.Event()
    with (
        ProcessCluster(folder, ctrl_peers=1, groups=1, replicas=3, shards=1),
        shardkv.connect_sync(folder, deadline_s=60) as kv,
        ThreadPoolExecutor() as pool,
    ):

        def write() -> None:
            while not stop.wait(0.05):
                kv.put(VISITS, b"many")

        kv.put(USER, b"Ann")
        kv.delete(USER)
        delete = listed_runs(folder)[0][-1]["run"]
        writing = pool.submit(write)
        try:
            for command in ("kill", "replace") if replaced else ():
                words = ["shardkv", "peer", command, "server-1-0", "--dir", folder]
                subprocess.run([sys.executable, "-m", *words], check=True)
            assert (folder / "server-1-0.replaced").is_dir() == replaced
            for _ in range(answers):
                assert undone(folder, delete).end["limits"] == listed_runs(folder, USER)[1]["limits"] == []
        finally:
            stop.set()
        writing.result()
