"""Accidents with whole disks: each test hands only the directories to `inspect` and gets the cause."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from shardkv.ctrler.api import PastConfig
from shardkv.ctrler.config_store import config_key, pack_past_config
from shardkv.machine import versioned
from shardkv.machine.kv_machine import KvMachine
from shardkv.machine.shards import ShardRecord, State, shard_key_prefix
from shardkv.raftlog.storage import LOG_TABLES, MAX_JOURNAL_LINES, read_hard_state, state_tables, write_hard_state
from shardkv.raftlog.types import LogId, VotingMode
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.records import u64
from tests.support.disks import FIRST, SECOND, put_current_config, put_next_config
from tests.tools.inspect.helpers import run
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, command, commands, journal_record, noop

LOG = [noop(2, 2, 0), *commands(3, 9, 2)]
DAY_MS = 86_400_000


def findings(*directories: Path) -> dict[str, list[str]]:
    """What `verify` says, without what is fine."""
    code, out, _ = run("verify", "--json", *directories)
    found: dict[str, list[str]] = json.loads(out)
    told = {Path(place).name: said for place, said in found.items() if said}
    # There are no controllers, which only a single peer can do without.
    is_one_peer = len(directories) == 1 and (directories[0] / "log").exists()
    assert code == (1 if told else 0 if is_one_peer else 3)
    return told


def test_a_disk_copied_over_another_peers_is_found(tmp_path: Path) -> None:
    """The copy has taken the place of peer 1: two disks say that they are peer 0."""
    peers = [PeerBuilder(peer, LOG, 9).write(tmp_path) for peer in range(3)]
    assert not findings(tmp_path)
    shutil.rmtree(peers[1])
    shutil.copytree(peers[0], peers[1])
    (found,) = findings(tmp_path)["all together"]
    assert f"{peers[0]} and {peers[1]} are copies of one disk, of peer 0 of group 1" in found
    code, out, _ = run("diff", "--merge", tmp_path)
    assert code == 1 and "COPIES: " in out
    standings = [json.loads(line) for line in run("diff", "--merge", "--json", tmp_path)[1].splitlines()]
    assert max(len(one["by"]) for one in standings if "merge" in one) == 2, "two copies are one voter"


@pytest.mark.parametrize("recovering", [1, 2, 3])
def test_the_verdict_says_when_recovering_voters_block_every_election(tmp_path: Path, recovering: int) -> None:
    peers = [PeerBuilder(peer, LOG[:-1] if peer < recovering else LOG, 8).write(tmp_path) for peer in range(3)]
    for directory in peers[:recovering]:
        log = LmdbEngine.open(directory / "log", LOG_TABLES, None)
        with log.write() as txn:
            write_hard_state(
                txn,
                replace(read_hard_state(txn), mode=VotingMode.RECOVERING, recover_to=LOG[-1].id, highest=LOG[-1].id),
            )
        log.close()
    out = run(tmp_path)[1]
    is_blocked = "can elect no leader: server-1-0 and server-1-1 " in out
    assert is_blocked == ("shardkv recover 1" in out) == (recovering > 1)
    assert "can elect no leader" not in run(*peers[:2])[1], "the intact peer is not at hand"


def test_peers_of_two_clusters_are_told_apart(tmp_path: Path) -> None:
    PeerBuilder(0, LOG, 9).write(tmp_path)
    PeerBuilder(1, LOG, 9, cluster=bytes(16)).write(tmp_path)
    (found,) = findings(tmp_path)["all together"]
    assert found.startswith("peers of 2 clusters are mixed: ") and "server-1-1 of cluster 00000000" in found
    assert "incident  A fault in the cluster\n" in run(tmp_path)[1]


@pytest.mark.parametrize("command", ["verdict", "verify"])
@pytest.mark.parametrize(("is_local", "code"), [("true", 2), ("false", 1)])
def test_two_whole_clusters_in_one_folder_are_no_fault(tmp_path: Path, command: str, is_local: str, code: int) -> None:
    """pytest's `--basetemp` is such a folder. But the folders of a cluster's machines must be of one cluster."""
    for peer, cluster in enumerate((bytes(16), bytes(range(16)))):
        folder = tmp_path / f"run-{peer}"
        folder.mkdir()
        PeerBuilder(peer, LOG, 9, cluster=cluster).write(folder)
        (folder / "cluster.toml").write_text(f'cluster = "{cluster.hex()}"\nlocal = {is_local}\n[groups]\n')
    found, out, err = run(command, tmp_path)
    assert (found, "are mixed" in out) == (code, code == 1)
    assert (f"{tmp_path / 'run-0'} and {tmp_path / 'run-1'} each hold a whole cluster" in err) == (code == 2)


def test_a_log_that_lost_its_last_entries_is_found(tmp_path: Path) -> None:
    directory = PeerBuilder(0, LOG, 5).write(tmp_path)
    log = LmdbEngine.open(directory / "log", LOG_TABLES, None)
    with log.write() as txn:
        write_hard_state(txn, replace(read_hard_state(txn), log_end=LogId(2, 9)))
    assert not findings(directory)
    with log.write() as txn:
        txn.delete_range("entries", u64(8), None)
    log.close()
    assert findings(directory)["server-1-0"] == ["the log ends at 2:7, it had reached 2:9: 2 entries are lost"]


def test_of_three_peers_the_one_that_differs_is_named(tmp_path: Path) -> None:
    other = [*LOG[:4], command(6, 2, time_ms=1), *LOG[5:]]
    directories = [PeerBuilder(peer, other if peer == 1 else LOG, 9).write(tmp_path) for peer in range(3)]
    (found,) = findings(tmp_path)["group 1"]
    assert found.startswith(f"committed entry 6 at {directories[1]} differs from that at {directories[0]} and ")
    code, out, _ = run("diff", tmp_path)
    assert code == 1 and "diverged: server-1-1" in out


def test_an_unreadable_peer_does_not_hide_the_others(tmp_path: Path) -> None:
    directories = [PeerBuilder(peer, LOG, 9).write(tmp_path) for peer in range(3)]
    file = directories[2] / "log" / "data.mdb"
    file.write_bytes(file.read_bytes()[:5000])
    code, out, err = run("diff", tmp_path)
    assert code == 1 and "server-1-2" in err and "server-1-0, server-1-1" in out


def test_a_peer_whose_state_is_damaged_or_gone_still_tells_its_log(tmp_path: Path) -> None:
    directories = [
        PeerBuilder(peer, LOG, 9, journal=[journal_record(0, "start", 1)]).write(tmp_path) for peer in range(3)
    ]
    file = directories[1] / "state" / "data.mdb"
    file.write_bytes(file.read_bytes()[:5000])
    shutil.rmtree(directories[2] / "state")
    for directory in directories[1:]:
        code, out, _ = run("info", "--json", directory)
        told = json.loads(out)
        assert (code, told["last"], told["commit"], told["applied"]) == (1, [2, 9], 9, None) and told["without_state"]
        assert len(run("log", "--json", directory)[1].splitlines()) == 9
        assert findings(directory) if directory is directories[1] else run("verify", directory)[0] == 3
    code, out, err = run("diff", tmp_path)
    assert (code, err) == (0, "") and "no difference" in out
    assert run("timeline", tmp_path)[1].count("starts, number 1") == 3


def test_a_change_that_was_recorded_and_not_in_force_is_told_so(tmp_path: Path) -> None:
    """The controllers died between the record of configuration 2 in the history and `current`."""
    steps = [put_next_config(FIRST, 0), put_current_config(FIRST, 0), put_next_config(SECOND, 1)]
    log = [noop(2, 2, 0), *(command(3 + n, 2, one) for n, one in enumerate(steps))]
    directory = PeerBuilder(0, log, 5, gid=0).write(tmp_path)
    tables = state_tables(KvMachine().tables)
    state = LmdbEngine.open(directory / "state", tables, None)
    scope = shard_key_prefix(0, ShardRecord(State.SERVING))
    with state.write() as txn:
        for config in (FIRST, SECOND):
            row = versioned.encode_row(1, pack_past_config(PastConfig(config, b"", NOON_MS, NOON_MS + 500)))
            txn.put("rows@0", scope + config_key(config.num).encode(), row)
    state.close()
    configs = [json.loads(line) for line in run("config-history", "--json", directory)[1].splitlines()]
    assert [(c["num"], c["in_force_ms"] is not None) for c in configs] == [(1, True), (2, False)]


def clocks(folder: Path, *journals: list[Any]) -> list[str]:
    """What the timeline says of the peers' clocks."""
    for peer, journal in enumerate(journals):
        PeerBuilder(peer, LOG, 9, journal=journal).write(folder)
    code, out, _ = run("timeline", "--json", folder)
    told = [event for line in out.splitlines() if (event := json.loads(line))["kind"] == "clock"]
    assert code == (1 if told else 3)  # there are no controllers
    return [f"{event['peer']}: {event['text']}" for event in told]


@pytest.mark.parametrize("off_ms", [0, 500, DAY_MS, -DAY_MS])
def test_a_clock_that_differs_is_told(tmp_path: Path, off_ms: int) -> None:
    leader = [journal_record(0, "start", 1), journal_record(130, "leader", 2, 0), journal_record(900, "stop", 2)]
    voter = [journal_record(off_ms + ms, name, 2, 0) for ms, name in ((120, "vote"), (140, "follow"), (900, "stop"))]
    told = clocks(tmp_path, leader, voter)
    if abs(off_ms) < 1000:
        assert told == []
    elif off_ms > 0:
        assert told == ["server-1-1: its clock is ahead of server-1-0's, by 24.0 h or more"]
    else:
        assert told == ["server-1-0: its clock is ahead of server-1-1's, by 24.0 h or more"]


def election(late_ms: int, *, started_ms: int = 0, third_votes: bool = True) -> list[list[Any]]:
    """The journals of three peers. Peer 0 wins term 2, and the vote of peer 1 is dated `late_ms` after that."""
    start = journal_record(0, "start", 1)
    return [
        [start, journal_record(130, "leader", 2, 0)],
        [journal_record(started_ms, "start", 1), journal_record(130 + late_ms, "vote", 2, 0)],
        [start, *[journal_record(120, "vote", 2, 0)] * third_votes],
    ]


@pytest.mark.parametrize("late_ms", [15_000, DAY_MS])
@pytest.mark.parametrize("third", ["has voted", "is not read", "is replaced"])
def test_a_vote_that_may_have_waited_in_a_socket_is_no_wrong_clock(tmp_path: Path, late_ms: int, third: str) -> None:
    journals = election(late_ms)
    if third == "is not read":
        del journals[2]
    elif third == "is replaced":
        journals[2] = [journal_record(500, "start", 0), journal_record(600, "follow", 2, 0)]
    assert clocks(tmp_path, *journals) == []


def test_a_late_vote_with_which_a_full_journal_begins_is_no_wrong_clock(tmp_path: Path) -> None:
    journals = election(DAY_MS)
    journals[1] += [journal_record(DAY_MS + 200, "alive", 2)] * (MAX_JOURNAL_LINES - 1)
    assert clocks(tmp_path, *journals) == []


@pytest.mark.parametrize("proof", [{"third_votes": False}, {"started_ms": DAY_MS}])
def test_a_late_vote_that_was_needed_or_is_from_a_later_start_shows_a_wrong_clock(tmp_path: Path, proof: Any) -> None:
    told = clocks(tmp_path, *election(DAY_MS, **proof))
    assert told == ["server-1-1: its clock is ahead of server-1-0's, by 24.0 h or more"]


def test_a_clock_that_went_back_is_told(tmp_path: Path) -> None:
    told = clocks(
        tmp_path,
        [
            journal_record(DAY_MS, "start", 1),
            journal_record(DAY_MS + 10, "stop", 1),
            journal_record(50, "start", 1, boot=2),
        ],
    )
    assert told == ["server-1-0: its clock went back by 24.0 h"]


def test_clusters_with_one_id_are_taken_for_copies_only_if_each_is_named(tmp_path: Path) -> None:
    """Simulated tests with the same seed have the same id, and pytest links to each test's folder."""
    first, second = tmp_path / "run-0", tmp_path / "run-1"
    first.mkdir()
    for peer in range(3):
        PeerBuilder(peer, LOG, 9, cluster=bytes(16)).write(first)
    (first / "cluster.toml").write_text(f'cluster = "{bytes(16).hex()}"\n[groups]\n')
    (tmp_path / "run-current").symlink_to(first)
    assert run(tmp_path)[0] == run(tmp_path, first)[0] == run(first)[0] != 2
    shutil.copytree(first, second)
    assert run(tmp_path)[0] == 2
    assert "are copies of one disk" in run(first, second)[1]
