"""An interrupted creation of a peer's directory is no fault. The same files are one if the peer has had data."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

import shardkv
from shardkv.peer.raft_replica import create_peer_directory
from shardkv.raftlog.storage import bootstrap_entry
from shardkv.raftlog.types import Entry, EntryKind, LogId, Member, Membership
from shardkv.store import lmdb_engine
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.inspect.verdict.run_checks import judge
from tests.support.disks import (
    FIRST,
    LOG,
    fault_findings,
    put_current_config,
    put_next_config,
    start_event,
    write_event_log,
    write_peers,
)
from tests.tools.inspect.helpers import run
from tests.tools.inspect.peer_builder import MEMBERS, PeerBuilder, command, noop

pytestmark = pytest.mark.usefixtures("reads_in_process")

LEFT_BY_A_CRASH = ["", "log.new", "log", "log state.new", "state.new", "state", "log.new state"]
LOST = [("missing", ("server-1-0",))]


def create(folder: Path, peer: int = 0, **options: Any) -> Path:
    settings = Layout().local_manifest().settings(folder, 1, peer)
    create_peer_directory(settings, **options)
    return settings.directory


def leave_only(directory: Path, names: str) -> None:
    for name in ("log", "state"):
        if f"{name}.new" in names.split():
            (directory / name).rename(directory / f"{name}.new")
        elif name not in names.split():
            shutil.rmtree(directory / name)


@pytest.mark.parametrize("names", LEFT_BY_A_CRASH)
def test_a_half_created_directory_is_not_checked(tmp_path: Path, names: str) -> None:
    leave_only(peer := create(tmp_path, forming=True), names)
    write_event_log(tmp_path, peer.name, {"event": "imported"}, {"event": "stopped"})
    for path in (tmp_path, peer):
        code, out, _ = run(path)
        assert code == 3 and "either its creation is not finished, or files were deleted" in out
        assert run("verify", path)[0] == 3


@pytest.mark.parametrize("names", ["", "log", "state"])
@pytest.mark.parametrize("event", [start_event(0, 1), {"event": "follower", "term": 2}])
def test_the_peers_output_proves_a_loss(tmp_path: Path, names: str, event: dict[str, Any]) -> None:
    leave_only(peer := create(tmp_path), names)
    assert fault_findings(tmp_path) == []
    write_event_log(tmp_path, peer.name, event)
    assert fault_findings(tmp_path) == LOST


@pytest.mark.parametrize("names", ["", "log.new", "state"])
@pytest.mark.parametrize("has_begun", [False, True])
def test_the_other_logs_prove_a_loss_once_the_group_has_begun(tmp_path: Path, names: str, has_begun: bool) -> None:
    peers = write_peers(tmp_path, *(PeerBuilder(peer, LOG if has_begun else ()) for peer in range(3)))
    leave_only(peers[0], names)
    assert fault_findings(tmp_path) == LOST * has_begun


@pytest.mark.parametrize("names", ["log", "state"])
def test_a_used_database_proves_a_loss(tmp_path: Path, names: str) -> None:
    leave_only(PeerBuilder(0, LOG, 9, compact=LogId(2, 8)).write(tmp_path), names)
    assert fault_findings(tmp_path) == LOST


def test_an_empty_state_that_a_peer_has_opened_proves_a_loss(tmp_path: Path) -> None:
    leave_only(peer := create(tmp_path), "state")
    assert fault_findings(tmp_path) == []
    lmdb_engine.LmdbEngine.open(peer / "state", ("meta",), None).close()
    assert fault_findings(tmp_path) == LOST


def test_a_peer_that_joins_a_used_group_has_lost_nothing(tmp_path: Path) -> None:
    write_peers(tmp_path, *(PeerBuilder(peer, LOG, 9) for peer in range(3)))
    (tmp_path / "server-1-3" / "log.new").mkdir(parents=True)
    assert judge([tmp_path]).result == "partial"


def test_a_healed_peer_misses_its_old_disk_only_until_it_has_a_new_log(tmp_path: Path) -> None:
    peer = create(tmp_path, recover_to=LogId(2, 9))
    write_event_log(tmp_path, peer.name, start_event(0, 1))
    leave_only(peer, "log")
    assert judge([tmp_path]).result == "partial"
    (peer / "log").rename(peer / "log.new")
    assert fault_findings(tmp_path) == LOST


@pytest.mark.medium
def test_up_leaves_no_fault_at_any_step_and_then_its_file_proves_a_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, sync, faults = LocalCluster(tmp_path / "data"), lmdb_engine.sync_directory, []

    def inspect_and_sync(path: Path) -> None:  # before and after each database gets its name
        faults.append(fault_findings(cluster.folder))
        sync(path)

    monkeypatch.setattr(lmdb_engine, "sync_directory", inspect_and_sync)
    with cluster.locked():
        cluster.prepare(Layout(ctrl_peers=1, groups=1, replicas=2))
    assert faults == [[]] * 12
    leave_only(peer := cluster.folder / "server-1-0", "")
    assert fault_findings(cluster.folder) == fault_findings(peer) == LOST


@pytest.mark.process
@pytest.mark.parametrize(
    ("name", "names", "is_lost"),
    [("server-1-0", "log.new", True), ("server-1-3", "log.new", False), ("server-1-3", "", True)],
)
def test_the_configuration_proves_a_loss_unless_the_peer_may_be_joining(
    cluster_directory: Path, tmp_path: Path, name: str, names: str, is_lost: bool
) -> None:
    shutil.copytree(cluster_directory / "server-0-0", tmp_path / "server-0-0")
    (tmp_path / name / names).mkdir(parents=True)
    assert fault_findings(tmp_path) == [("missing", (name,))] * is_lost


def test_a_half_created_embedded_store_is_not_checked(tmp_path: Path) -> None:
    with shardkv.open_sync(tmp_path / "notes") as kv:
        kv.put("key", b"value")
    (tmp_path / "notes" / "state").rename(tmp_path / "notes" / "state.new")
    assert run(tmp_path / "notes")[0] == 3


def test_a_promotion_proves_a_loss_before_its_commit_is_stored(tmp_path: Path) -> None:
    promoted = Membership((*MEMBERS.voters, Member(3, 103)))
    promotion = Entry(LogId(2, 10), EntryKind.MEMBERSHIP, bootstrap_entry(promoted).data)
    peers = write_peers(tmp_path, *(PeerBuilder(peer, [*LOG, promotion], 9) for peer in range(3)))
    (emptied := tmp_path / "server-1-3").mkdir()
    assert fault_findings(*peers, emptied) == [("missing", ("server-1-3",))]


def test_a_recovering_peer_shows_that_its_group_has_begun(tmp_path: Path) -> None:
    create(tmp_path, 1, recover_to=LogId(2, 9))
    (tmp_path / "server-1-0").mkdir()
    assert LOST[0] in fault_findings(tmp_path)


def test_a_copy_of_its_own_disk_proves_a_loss(tmp_path: Path) -> None:
    copy = PeerBuilder(0, LOG, 9).write(tmp_path / "backup")
    (emptied := tmp_path / "server-1-0").mkdir()
    assert fault_findings(copy, emptied) == [("missing", (str(emptied),))]


def test_the_configuration_proves_a_loss_although_another_peer_was_created_again(tmp_path: Path) -> None:
    cluster = Layout().local_manifest()
    create_peer_directory(cluster.settings(tmp_path, 1, 1), forming=True)
    records = [noop(2, 2, 0), command(3, 2, put_next_config(FIRST, 0), put_current_config(FIRST, 0))]
    PeerBuilder(0, records, 3, gid=0, cluster=cluster.settings(tmp_path, 0, 0).cluster).write(tmp_path)
    (tmp_path / "server-1-0").mkdir()
    assert LOST[0] in fault_findings(tmp_path)


def test_verify_lists_a_directory_that_may_be_lost_and_never_exits_with_0(tmp_path: Path) -> None:
    create(tmp_path, 1, forming=True)
    (emptied := tmp_path / "server-1-0").mkdir()
    # This is a fault for the verdict, but none for `verify`.
    write_event_log(tmp_path, "server-1-1", {"event": "imported"}, {"event": "error", "text": "the port is in use"})
    assert [kind for kind, _ in fault_findings(tmp_path)] == ["died"]
    code, out, _ = run("verify", tmp_path, "--json")
    assert code == 3
    assert json.loads(out)[str(emptied)]


def test_a_directory_that_may_be_new_does_not_hide_a_loss_from_the_exit_code_of_verify(tmp_path: Path) -> None:
    write_peers(tmp_path, *(PeerBuilder(peer, LOG, 9) for peer in (1, 2)))
    (tmp_path / "server-1-0").mkdir()
    (tmp_path / "server-2-0").mkdir()
    assert fault_findings(tmp_path) == LOST
    assert run("verify", tmp_path)[0] == 1
