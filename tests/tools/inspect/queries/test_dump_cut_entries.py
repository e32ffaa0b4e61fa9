"""What the tools say about the entries that a repair has cut from a log."""

import json

import pytest
from click.testing import CliRunner

from shardkv import disks
from shardkv.peer.cut_entries import save_cut_entries
from shardkv.raftlog.storage import index_key, read_entries
from shardkv.store.memory_engine import MemoryEngine
from shardkv.tools.cli.inspect.commands import inspect
from shardkv.tools.recovery.copies import ClusterBeingRecovered, newer_copy_warnings
from shardkv.tools.recovery.disk_backup import back_up_disks
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import simulate
from tests.support.cut_log import BEHIND, CLUSTER, make_damaged, open_initial_state, saved_cut_entries


@pytest.fixture
def file(tmp_path):
    open_initial_state(peer := make_damaged(tmp_path / "server-1-0"))
    return peer / "cut-entries.1"


def run(*words):
    return CliRunner().invoke(inspect, list(map(str, words)), catch_exceptions=False)


def rows(*words):
    return [json.loads(line) for line in run("log", *words, "--json").stdout.splitlines()]


def test_the_entries_are_shown_whole_and_as_perhaps_uncommitted(file):
    lines = run("log", file).stdout.splitlines()[1:]
    assert all(
        f"order-{n}" in line and "not known to be committed" in line for n, line in zip("6789", lines, strict=True)
    )
    row = rows(file.rename(file.with_name("renamed")), "--hex")[0]
    assert (row["peer"], row["fate"], row["operations"][0]["value"]) == ("server-1-0", "unknown", b"paid".hex() * 50)


@pytest.mark.parametrize(
    ("options", "indexes"),
    [("--from 7 --to 8", [7, 8]), ("--last 3 --limit 1", [7]), ("--key order-9", [9]), ("--since 00:08", [8, 9])],
)
def test_entries_are_chosen_as_in_a_log(tmp_path, options, indexes):
    timed = [entry._replace(time_ms=20_000 * 86_400_000 + entry.index * 60_000) for entry in BEHIND]
    file = tmp_path / save_cut_entries(tmp_path, 1, 0, timed)
    assert [row["index"] for row in rows(file, *options.split())] == indexes


def test_a_damaged_file_is_shown_as_far_as_it_can_be_read(file):
    file.write_bytes(file.read_bytes().replace(b"order-7", b"order-0"))
    result = run("log", file)
    assert (result.exit_code, result.stdout.count("order-")) == (1, 3) and "1 entry cannot be read" in result.stderr


@pytest.mark.parametrize("verb", ["verdict", "lost", "log"])
def test_an_answer_about_the_peer_names_the_file(file, verb):
    assert str(file) in run(verb, file.parent).output


def test_a_recovery_names_the_file_of_a_lost_group_also_if_its_directory_is_not_given(file, tmp_path):
    def warnings(given, lost):
        return [
            str(file) in text
            for text in newer_copy_warnings(given, tmp_path, ClusterBeingRecovered(CLUSTER, 12, lost), {})
        ]

    assert (warnings([file.parent], [1]), warnings([], [1]), warnings([], [2])) == ([True], [True], [])


@pytest.mark.slow
def test_a_simulated_peer_saves_too_and_beside_a_healthy_majority_nothing_counts_as_lost(tmp_path):
    name = "server-1-2"

    async def body(world):
        cluster = SimCluster(world, service=True)
        cluster.store.start()
        group = cluster.start_group(1)
        await cluster.controller_client().join({1: group._addresses})
        await cluster.client().put("key", b"value")
        await cluster.settle()
        group.crash(2)
        with MemoryEngine(world._disks[name, "log"]).read() as txn:
            behind = list(read_entries(txn, 3))
        world._disks[name, "log"].corrupt("entries", index_key(2))
        del world._disks[name, "state"]
        group.start(2)
        write_directories(cluster._raft_groups(), tmp_path / "recovering")
        await cluster.settle()
        write_directories(cluster._raft_groups(), tmp_path / "filled")
        return behind

    behind = simulate(body)
    for moment, advice in (("recovering", "Keep the file"), ("filled", "does not need the file")):
        assert saved_cut_entries(tmp_path / moment / name) == {"cut-entries.1": behind}
        cluster = disks.open(tmp_path / moment)
        assert cluster.lost_writes().limits == ()
        assert [one.severity for one in cluster.verdict().findings if advice in one.advice] == ["note"]


@pytest.mark.slow
def test_a_backup_from_disks_names_the_file_unless_a_majority_is_intact(tmp_path):
    name, folder = "server-1-2", tmp_path / "cluster"

    async def body(world):
        cluster = SimCluster(world, service=True)
        cluster.store.start()
        group = cluster.start_group(1)
        await cluster.controller_client().join({1: group._addresses})
        for key in "abc":
            await cluster.client().put(key, b"value")
        await cluster.settle()
        group.crash(2)
        with MemoryEngine(world._disks[name, "log"]).read() as txn:
            last_but_one = list(read_entries(txn))[-2]
        world._disks[name, "log"].corrupt("entries", index_key(last_but_one.index))
        del world._disks[name, "state"]
        group.start(2)
        write_directories(cluster._raft_groups(), folder)

    simulate(body)
    _, alone = back_up_disks([folder / "server-0-0", folder / name], tmp_path / "alone.backup", None, accept_loss=True)
    _, together = back_up_disks([folder], tmp_path / "together.backup", None)
    assert str(folder / name / "cut-entries.1") in " ".join(alone)
    assert "cut-entries" not in " ".join(together)


def test_a_cluster_is_not_called_fine_while_only_the_file_has_the_entries(file, tmp_path):
    findings = disks.open(tmp_path).verdict().findings
    assert [one.severity for one in findings if str(file) in one.advice] == ["unchecked"]
