"""Accidents of real processes: the verdict finds just what has happened, and its advice works as it is printed."""

from __future__ import annotations

import re
import resource
import shutil
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from typing import get_args

import pytest

import shardkv
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.shards import SHARDS_TABLE, encode_record
from shardkv.raftlog.storage import SlotEngine, read_applied, write_applied
from shardkv.raftlog.types import LogId, VotingMode
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.records import u16
from shardkv.tools.cluster.processes import free_ports
from shardkv.tools.inspect.checks.findings import FindingKind
from shardkv.tools.inspect.report.verdict_text import headline
from shardkv.tools.inspect.verdict.run_checks import judge
from shardkv.user_files import read_toml
from tests.releases.stored import unpack
from tests.support.cli import call
from tests.support.disasters import killed_before
from tests.support.disks import LOG, fault_findings, set_hard_state, start_event, write_event_log, write_peers
from tests.support.waiting import until
from tests.tools.inspect.modelled_peer import TABLES
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder
from tests.tools.inspect.verdict.advice_cluster import KEYS, AdviceCluster

GROUP = ("server-1-0", "server-1-1", "server-1-2")
WITHOUT_A_COMMAND = {
    *("unreadable", "needs-snapshot", "set-aside", "not-served", "given-up", "rebuild", "recovery", "restore", "crashed"),
    *("behind", "uncommitted", "undecided", "forming", "recovering", "repaired", "no-space"),
}  # fmt: skip
"""These only tell what is so."""
TRIED: set[str] = set()


def tries(*kinds: str, real: bool = True, long: bool = True):
    """Mark a test that follows the advice of these kinds."""
    TRIED.update(kinds)
    marks = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(400)] * real
    marks += [pytest.mark.system, pytest.mark.long] * (real and long)

    def marked(test):
        for mark in marks:
            test = mark(test)
        return test

    return marked


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[AdviceCluster]:
    monkeypatch.delenv("SHARDKV_TOKEN", raising=False)
    monkeypatch.chdir(tmp_path)  # a command without --dir finds no cluster
    made = AdviceCluster(tmp_path / "cluster")
    yield made
    made.end()


def test_the_advice_of_each_kind_is_tried() -> None:
    assert sorted([*TRIED, *WITHOUT_A_COMMAND]) == sorted(get_args(FindingKind))


# --- one peer --------------------------------------------------------------------------------------------------------


@tries("missing", "damaged", "replaced", long=False)
def test_a_peer_is_replaced_again_and_again_and_no_old_disk_is_deleted(site: AdviceCluster) -> None:
    site.begin("up", 3)
    peer = site.place("server-1-2")
    site.stop(peer.name, how="kill")
    site.copy(peer.name)
    shutil.rmtree(peer / "log")
    site.verdict("missing")
    site.follow_advice("missing")
    site.stop(peer.name)
    (peer / "log" / "data.mdb").write_bytes(b"")
    site.verdict("damaged")
    site.follow_advice("damaged")
    site.stop(peer.name)
    site.restore_copies(peer.name)
    site.verdict("replaced")
    site.follow_advice("replaced")
    site.verdict(lost={})


@tries("died", "no-log", long=False)
def test_a_peer_of_serve_whose_commit_has_failed_is_started_again(site: AdviceCluster) -> None:
    site.begin("serve", 1)
    peer = site.served["server-1-0"]
    resource.prlimit(peer.pid, resource.RLIMIT_FSIZE, (400_000, 400_000))
    with shardkv.connect_sync(site.home) as kv:

        def has_ended() -> bool:
            with suppress(shardkv.KvError):
                kv.put("large", Random(0).randbytes(900_000), deadline_s=0.5)
            return peer.poll() is not None

        until(has_ended)
    died, *notes = site.verdict("died").findings
    assert "a commit to log/ failed" in died.text and "crashed" not in {one.kind for one in notes}
    site.follow_advice("died")
    assert site.keys_with(b"old") == KEYS
    assert "was not read" in site.verdict(lost={}).logs
    for name in site.served:
        file = Path(re.search(rf"for {name} in (\S+)\.$", site.findings_of("no-log")[0].advice)[1])
        file.parent.mkdir(exist_ok=True)
        shutil.copy(f"{name}.out", file)
    assert not site.verdict(lost={}).findings


@tries("mixed", "missing")
def test_peers_on_several_machines_get_new_disks(site: AdviceCluster) -> None:
    site.begin("machines", 3)
    site.verdict(lost={})
    site.stop("server-1-1", how="kill")
    shutil.rmtree(site.place("server-1-1"))
    site.verdict("missing")
    site.follow_advice("missing")
    site.wait_until_healthy()
    site.stop("server-1-1", "server-1-2")
    shutil.rmtree(site.place("server-1-2") / "state")
    shutil.copytree(site.place("server-1-1") / "state", site.place("server-1-2") / "state")
    site.start("server-1-1")
    site.verdict("mixed")
    site.follow_advice("mixed")
    site.verdict(lost={})


@tries("diverged")
def test_a_state_that_differs_is_mended_by_a_start(site: AdviceCluster) -> None:
    def applied(peer: int) -> int:
        with closing(LmdbEngine.open(site.place(f"server-1-{peer}") / "state", TABLES, None)) as state:
            with state.read() as txn:
                return read_applied(txn)[0].index

    def stop_alike() -> bool:
        """A leader that stops hands over, and only its successor may apply the new term's first entry. Then no majority
        could outvote the state that differs."""
        site.run_cli("up", "--detach")
        until(lambda: len({one.last for one in judge([site.folder]).peers if one.gid}) == 1)
        site.run_cli("down")
        return len(set(map(applied, range(3)))) == 1

    site.begin("up", 3)
    until(stop_alike)
    with closing(LmdbEngine.open(site.place("server-1-2") / "state", TABLES, None)) as state:
        machine = GroupMachine(2)
        with SlotEngine(state, machine.tables, 0).write() as txn:
            record = machine.record(txn, 0)
            txn.put(SHARDS_TABLE, u16(0), encode_record(record._replace(ahead_ms=record.ahead_ms + 1)))
            state_hash = machine.state_hash(txn)
        with state.write() as txn:
            write_applied(txn, *read_applied(txn)[:2], state_hash)
    assert site.verdict("diverged").suspects == ("server-1-2",)
    site.run_cli("up", "--detach")
    until(lambda: judge([site.folder]).result == "fine")
    assert site.keys_with(b"old") == KEYS


@tries("learner")
def test_a_learner_that_never_came_is_given_up(site: AdviceCluster) -> None:
    site.begin("serve", 1)
    site.run_cli("peer", "add", "server-1-1", "--address", f"127.0.0.1:{free_ports(1)[0]}")
    assert site.findings_of("learner")
    site.verdict(lost={})
    site.follow_advice("learner")
    site.verdict(lost={})


# --- old copies ------------------------------------------------------------------------------------------------------


def roll_back_a_majority(site: AdviceCluster) -> None:
    """Only server-1-0 has the value `new`."""

    def has_stored_the_commit() -> bool:
        """A follower learns of a commit only with the next heartbeat, and the other disks that show it are taken
        away."""
        last = max(one.last for one in judge([site.folder]).peers if one.gid)
        (alone,) = judge([site.place(GROUP[0])]).peers
        return alone.committed == last.index

    site.begin("serve", 3)
    site.stop(*GROUP)
    site.copy(*GROUP[1:])
    site.start(*GROUP)
    site.write(b"new")
    site.write(b"last", [b"key-0"])
    until(has_stored_the_commit)
    site.stop(*GROUP)
    site.restore_copies(*GROUP[1:])


@tries("rolled-back")
def test_old_copies_that_are_started_in_turn_lose_nothing(site: AdviceCluster) -> None:
    roll_back_a_majority(site)
    lost = dict.fromkeys(KEYS, (b"new", "no")) | {b"key-0": (b"last", "no")}
    advice = site.verdict("rolled-back", lost=lost).findings[0].advice
    assert "Start server-1-0 and only one of the others with `shardkv serve NAME.toml`" in advice
    site.start(*GROUP[:2])
    assert site.keys_with(b"new") == KEYS[1:]
    site.start(GROUP[2])
    until(lambda: judge([site.folder]).result == "fine")
    site.verdict(lost={})


@tries("forked")
def test_old_copies_that_are_started_together_fork(site: AdviceCluster) -> None:
    roll_back_a_majority(site)
    site.start(*GROUP[1:])
    site.write(b"other", KEYS[:2])
    site.stop(*GROUP[1:])
    lost = dict.fromkeys(KEYS, (b"new", "no")) | {b"key-0": (b"last", "yes"), b"key-1": (b"new", "yes")}
    site.verdict(*{"forked", *(one.kind for one in site.findings_of("rolled-back"))}, lost=lost)
    printed = site.follow_advice("forked", stays=True)
    assert "FATAL" in printed and "put key-7 = new" in printed


@tries("old-group", "unfinished-change", "cancelled-change")
def test_a_group_that_has_missed_a_move_gets_its_newest_directory_back(site: AdviceCluster) -> None:
    site.begin("serve", 1, 1)
    site.stop("server-2-0")
    site.copy("server-2-0")
    for then in (["ctrl", "cancel"], None):
        call("ctrl", "leave", "2", "--deadline", "1", "--dir", site.home)
        until(lambda: site.findings_of("unfinished-change"))
        site.verdict(lost={})
        if then:
            call(*then, "--deadline", "1", "--dir", site.home)
        site.start("server-2-0")
        if then:
            until(lambda: site.findings_of("cancelled-change"))
            assert "cancelled" in site.follow_advice("cancelled-change", stays=True)
        else:
            until(lambda: not site.findings_of("unfinished-change"))
        site.stop("server-2-0")
    site.restore_copies("server-2-0")
    assert "Put the newest directories of group 2 back" in site.verdict("old-group").findings[0].advice
    site.restore_copies("server-2-0", copies="newest")
    site.verdict(lost={})


# --- operations ------------------------------------------------------------------------------------------------------


@tries("unfinished", long=False)
def test_a_killed_recovery_is_finished_and_what_it_left_behind_is_counted(site: AdviceCluster) -> None:
    site.begin("up", 1)
    site.stop("server-1-0")
    site.copy("server-1-0")
    site.start("server-1-0")
    site.write(b"new")
    site.stop("server-1-0")
    site.run_cli_until_killed("recover", 1, "--from", "copies/server-1-0", "--to", 2, "--yes", "--accept-loss")
    verdict = site.verdict("unfinished")
    assert "Shards 0 and 1 cannot be served" in headline(verdict)
    assert "intact: server-1-0" in site.findings_of("given-up")[0].text
    assert not any("controllers finish it" in one.advice for one in verdict.findings)
    assert "recovery of group 1 from server-1-0 up to entry" in site.findings_of("unfinished")[0].text
    site.follow_advice("unfinished", SAME_COPY="copies/server-1-0")
    lost = site.keys_with(b"old")
    verdict = site.verdict(lost=dict.fromkeys(lost, (b"new", "no")))
    assert f" {len(lost)} keys" in headline(verdict) and "no loss" not in headline(verdict)


@tries("accepted-loss")
def test_a_recovery_from_a_backup_leaves_writes_behind_on_several_machines(site: AdviceCluster, monkeypatch) -> None:
    site.begin("machines", 3, 1)
    site.run_cli("backup", "backup")
    site.write(b"new")
    site.stop(*GROUP)
    site.run_cli("recover", 1, "--from", "backup", "--yes", "--accept-loss")
    lost = site.keys_with(b"old")
    site.write(b"later", lost[:1])
    verdict = site.verdict(lost=dict.fromkeys(lost, (b"new", "no")) | {lost[0]: (b"new", "yes")})
    assert f"lacks writes of {len(lost)} keys" in headline(verdict)
    assert lost[-1].decode() in site.follow_advice("accepted-loss", stays=True)
    controller = read_toml(site.home / "cluster.toml")["groups"]["0"]["addresses"][0]
    monkeypatch.setenv("SHARDKV_TOKEN", (site.home / "admin.token").read_text().strip())
    told = call("inspect", "verdict", "--connect", controller).output
    assert "the lost keys cannot be counted over the network" in told and "0 keys" not in told


@tries("unfinished")
def test_controllers_are_lost_twice_and_no_old_disk_is_deleted(site: AdviceCluster) -> None:
    site.begin("up", 1)
    for _ in range(2):
        site.stop("server-0-0", how="kill")
        (site.place("server-0-0") / "log" / "data.mdb").write_bytes(b"")
        assert "No shard can be served" in headline(site.verdict("damaged"))
        site.follow_advice("unfinished")
        site.verdict("unfinished", "old-group")
        site.follow_advice("unfinished")
        site.verdict(lost={})
    assert site.keys_with(b"old") == KEYS


@tries("unfinished")
def test_a_killed_restore_is_finished(site: AdviceCluster) -> None:
    site.begin("up", 1)
    site.run_cli("backup", "backup")
    site.run_cli("down")
    site.folder.rename("before")
    site.run_cli_until_killed(
        "restore", "backup", program=killed_before("backup.first_state", "RestoredGroupState.verify")
    )
    site.verdict("unfinished")
    site.run_cli_until_killed(
        "restore", "backup", program=killed_before("cluster.procedures.backups", "publish_config")
    )
    site.verdict("unfinished")
    site.follow_advice("unfinished", BACKUP="backup")
    site.verdict(lost={})
    assert site.keys_with(b"old") == KEYS


@tries("level")
def test_a_cluster_at_an_old_level_rises_when_it_runs(site: AdviceCluster, tmp_path: Path) -> None:
    (unpack("data-d33f166", tmp_path / "stored") / "cluster").rename(site.folder)
    (found,) = site.findings_of("level")
    assert "rises by itself" in found.advice
    site.run_cli("up", "--detach")
    site.run_cli("status")
    assert not {"level", "unfinished"} & {one.kind for one in site.verdict(lost={}).findings}


@tries()
def test_copies_of_running_peers_are_not_only_blamed_on_a_rollback(site: AdviceCluster) -> None:
    site.begin("up", 3)
    for name in ("server-0-0", *GROUP):
        site.write(name.encode())
        site.run(["inspect", "copy", str(site.place(name)), f"copies/{name}"])
    for one in judge([Path("copies")]).findings:
        assert one.severity == "note" or "copies of running peers" in one.cause
    site.verdict(lost={})


# --- advice that is done with files ----------------------------------------------------------------------------------


@tries("copy", "misplaced", "foreign", real=False)
def test_directories_are_moved_as_advised(tmp_path: Path) -> None:
    folder = tmp_path / "cluster"
    peers = write_peers(folder, *(PeerBuilder(peer, LOG, 9) for peer in range(3)))

    def advice(kind: str, pattern: str) -> str:
        (found,) = (one for one in judge([folder]).findings if one.kind == kind)
        return re.search(pattern, found.advice)[1]

    shutil.copytree(peers[0], folder / "twin")
    (folder / advice("copy", r"Move (\S+) elsewhere")).rename(tmp_path / "twin")
    assert not fault_findings(folder)
    peers[1].rename(folder / "server-1-7").rename(advice("misplaced", r"move it to (\S+)\. "))
    assert not fault_findings(folder)
    peers[2].rename(tmp_path / "own")
    PeerBuilder(2, LOG, 9, cluster=bytes(15) + b"x").write(folder)
    (folder / advice("foreign", r"Move (\S+) elsewhere")).rename(tmp_path / "foreign")
    (tmp_path / "own").rename(peers[2])
    assert not fault_findings(folder)


@pytest.mark.medium
@tries("no-state", "went-back", "not-seen", "not-read", "not-compared", real=False)
def test_what_is_asked_for_is_brought(tmp_path: Path) -> None:
    folder = tmp_path / "cluster"
    peers = write_peers(folder, *(PeerBuilder(peer, LOG, 9, compact=LogId(2, 8)) for peer in range(3)))

    def advice(*paths: Path) -> dict[str, str]:
        return {one.kind: one.advice for one in reversed(judge(paths or [folder]).findings)}

    controllers = write_peers(folder / "more", *(PeerBuilder(peer, gid=0) for peer in range(3)))
    assert "name it, too" in advice()["not-read"] and "not-seen" in advice()
    assert not advice(folder, folder / "more").keys() & {"not-read", "not-seen"}
    for peer in peers[:2]:
        write_event_log(
            folder, peer.name, start_event(0, 3), {"time": NOON_MS + 10, "event": "stopped"}, start_event(20, boot=3)
        )
    assert "move these peers' files out of logs/" in advice()["went-back"]
    (folder / "logs").rename(tmp_path / "logs")
    assert "went-back" not in advice()
    for peer in peers[:2]:
        set_hard_state(peer, mode=VotingMode.FORMING)
    assert "Start the group" in advice(folder, *controllers)["not-compared"]
    for peer in peers[:2]:
        set_hard_state(peer, mode=VotingMode.VOTER)
    assert "not-compared" not in advice(folder, *controllers)
    for peer in peers:
        (peer / "state").rename(tmp_path / peer.name)
    assert "Put the newest state/ of one peer back" in advice()["no-state"]
    (tmp_path / peers[0].name).rename(peers[0] / "state")
    assert "no-state" not in advice()
