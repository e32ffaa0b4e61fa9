"""A whole, healthy cluster gets exit code 0 from every command, and no doubt in Python, however it came about."""

import json
import shutil
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import trio

import shardkv
from shardkv import disks
from tests.support.cli import call
from tests.support.used_cluster import UsedCluster
from tests.tools.inspect.helpers import read_in_process
from tests.tools.inspect.truth.true_cluster import TrueCluster

pytestmark = pytest.mark.slow

SMALL = ("--ctrl-peers", "1", "--groups", "2", "--replicas", "1", "--shards", "4")


def succeed(*words: object) -> str:
    result = call(*words)
    assert result.exit_code == 0, result.output
    return result.stdout


def refusals(folder: Path, key: str, *, runs: bool = False) -> list[str]:
    """Ask every command about the cluster, which has `key`. Return what those say that do not vouch for an answer."""
    with read_in_process(unchanging=not runs), TemporaryDirectory() as scratch:
        opened = disks.open(folder)
        sizes = Counter(peer.gid for peer in opened.peers.values())
        peer = next(peer.directory for peer in opened.peers.values() if peer.gid)
        entries = map(json.loads, call("inspect", "log", folder, "--json").stdout.splitlines())
        at = f"{max(entry['time_ms'] or 0 for entry in entries)}ms"  # the disks of all other groups end earlier
        questions = [
            *([command, folder] for command in ("verdict", "verify", "log", "history", "timeline", "lost", "shiviz")),
            ["config-history", folder],
            ["log", folder, "--stats"],
            ["history", folder, key],
            ["get", folder, key, "--at", "end"],
            ["scan", folder, "--at", at],
            *(["diff", folder, "--group", gid] for gid, size in sizes.items() if size > 1),
            *([command, peer] for command in ("info", "log", "scan", "sessions")),
        ]
        commands = [*(["inspect", *words] for words in questions), ["backup", Path(scratch, "file"), "--from", folder]]
        results = {" ".join(map(str, words)): call(*words) for words in commands}
        found = [
            f"{words}: exit code {result.exit_code}: {result.stdout[-400:]} {result.stderr}"
            for words, result in results.items()
            if result.exit_code
        ]
        for answer in (disks.cluster_state(folder), opened.configurations(), opened.timeline(), opened.lost_writes()):
            found += answer.limits
    return found


def assert_is_vouched_for(folder: Path, key: str, *, runs: bool = False) -> None:
    found = refusals(folder, key, runs=runs)
    assert not found, "\n".join(found)


@pytest.mark.virtual
def test_a_simulated_cluster_that_crashed_during_a_move(tmp_path: Path) -> None:
    truth = TrueCluster(3, tmp_path)
    assert truth.ending == "crashed during a move"
    key = next(key for key, result in {one.key: one.result for one in truth.writes}.items() if result)
    assert_is_vouched_for(truth.end.folder, key)


@pytest.mark.process
@pytest.mark.parametrize("logs", ["kept", "rotated", "deleted"])
def test_a_stopped_cluster_with_compacted_logs_and_removed_peers(used_disks: UsedCluster, logs: str) -> None:
    if logs == "rotated":
        for file in list(used_disks.folder.glob("logs/*.jsonl")):
            file.rename(f"{file}.1")
            file.touch()
    if logs == "deleted":
        shutil.rmtree(used_disks.folder / "logs")
    assert_is_vouched_for(used_disks.folder, "old/1")


@pytest.mark.process
def test_a_cluster_that_runs_with_a_replaced_peer_and_a_removed_group_and_then_crashes(
    used_cluster: UsedCluster,
) -> None:
    folder = used_cluster.folder
    succeed("peer", "kill", "server-1-1", "--dir", folder)
    succeed("peer", "replace", "server-1-1", "--dir", folder)
    succeed("group", "remove", "2", "--dir", folder)
    succeed("put", "last", "value", "--dir", folder)
    assert_is_vouched_for(folder, "old/1", runs=True)
    for name in used_cluster.local.addresses():
        call("peer", "kill", name, "--dir", folder)
    assert not any(peer.running for peer in disks.open(folder).peers.values())
    assert_is_vouched_for(folder, "last")


@pytest.mark.process
def test_a_restored_cluster_and_one_that_was_imported_from_it(used_disks: UsedCluster, tmp_path: Path) -> None:
    restored, imported = tmp_path / "restored", tmp_path / "imported"
    with read_in_process():
        succeed("backup", tmp_path / "file", "--from", used_disks.folder)
    try:
        succeed("restore", tmp_path / "file", "--dir", restored, *SMALL)
    finally:
        call("down", "--dir", restored)
    assert_is_vouched_for(restored, "old/1")
    for name in ("server-0-0", "server-1-0", "server-2-0"):
        succeed("inspect", "export", restored / name, tmp_path / f"{name}.skv")
        succeed("inspect", "import", tmp_path / f"{name}.skv", imported / name)
    try:
        succeed("up", "--detach", "--dir", imported)
        succeed("put", "last", "value", "--dir", imported)
    finally:
        call("down", "--dir", imported)
    assert_is_vouched_for(imported, "old/1")


@pytest.mark.process
def test_a_cluster_whose_controller_is_a_kvsrv(tmp_path: Path) -> None:
    folder = tmp_path / "cluster"
    try:
        succeed("up", "--detach", "--dir", folder, "--store", "kvsrv", *SMALL)
        succeed("put", "only", "value", "--dir", folder)
    finally:
        call("down", "--dir", folder)
    assert_is_vouched_for(folder, "only")


@pytest.mark.process
def test_a_cluster_of_the_test_kit_in_which_one_group_is_idle(shardkv_cluster) -> None:
    with shardkv_cluster(ctrl_peers=1, groups=2, replicas=1, shards=2) as cluster:
        with shardkv.connect_sync(cluster.controllers) as kv:
            cluster.run(trio.sleep, 1.5)  # the other group's disks end over a second before this write
            kv.put("only", b"value")
        assert_is_vouched_for(cluster.folder, "only", runs=True)
