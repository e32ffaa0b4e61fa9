"""The notes of `shardkv inspect DIR` about changes of the members, and about how a peer has ended."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from shardkv.raftlog.codec import dumps, pack_membership
from shardkv.raftlog.types import Entry, EntryKind, LogId, Member, Membership
from shardkv.tools.inspect.checks.findings import Finding
from shardkv.tools.inspect.checks.peer_check import replica_notes
from shardkv.tools.inspect.checks.replica_group import ReplicaGroup
from shardkv.tools.inspect.cluster.collect_facts import read_disk_facts
from shardkv.tools.inspect.verdict.run_checks import judge
from tests.support.disks import LOG, start_event, write_event_log, write_peers
from tests.tools.inspect.peer_builder import MEMBERS, PeerBuilder, journal_record

pytestmark = pytest.mark.usefixtures("reads_in_process")


def log_with(members: Membership) -> list[Entry]:
    return [*LOG, Entry(LogId(2, 10), EntryKind.MEMBERSHIP, dumps(pack_membership(members)))]


def notes_of(places: list[Path], running: bool) -> list[Finding]:
    disks = read_disk_facts(places)
    for disk in disks:
        assert disk.facts and disk.facts.shape
        disk.facts = replace(disk.facts, running=running, shape=replace(disk.facts.shape, running=running))
    return list(replica_notes(ReplicaGroup(1, disks)))


@pytest.mark.parametrize("running", [False, True])
@pytest.mark.parametrize("on_a_majority", [False, True])
def test_a_removal_is_told_until_it_is_committed(tmp_path: Path, running: bool, on_a_majority: bool) -> None:
    log = log_with(Membership(MEMBERS.voters[::2]))
    places = write_peers(
        tmp_path, PeerBuilder(0, log if on_a_majority else LOG, 9), PeerBuilder(1, LOG, 9), PeerBuilder(2, log, 9)
    )
    told = [one for one in notes_of(places, running) if "removal of server-1-1" in one.text]
    assert [(one.kind, one.place) for one in told] == [("undecided", "group 1")] * (not on_a_majority)
    assert all("Keep the files of server-1-1" in one.advice for one in told)


@pytest.mark.parametrize(("running", "advice"), [(False, "Start it:"), (True, "Wait:")])
def test_only_a_learner_that_does_not_run_is_to_be_started(tmp_path: Path, running: bool, advice: str) -> None:
    log = log_with(Membership(MEMBERS.voters, (Member(3, 103),)))
    places = write_peers(tmp_path, *(PeerBuilder(peer, log, 10) for peer in range(4)))
    (told,) = notes_of(places, running)
    assert (told.kind, told.place) == ("learner", str(places[3]))
    assert told.advice.startswith(advice) and "server-1-3" not in told.text


def test_a_learner_is_told_before_its_commit_is_stored_and_no_longer_once_it_votes(tmp_path: Path) -> None:
    log = log_with(Membership(MEMBERS.voters, (Member(3, 103),)))
    places = write_peers(tmp_path / "added", *(PeerBuilder(peer, log, 9) for peer in range(3)))
    assert ["server-1-3 is a learner" in one.text for one in notes_of(places, False)] == [True]
    votes = dumps(pack_membership(Membership((*MEMBERS.voters, Member(3, 103)))))
    log = [*log, Entry(LogId(2, 11), EntryKind.MEMBERSHIP, votes)]
    places = write_peers(tmp_path / "promoted", *(PeerBuilder(peer, log, 10) for peer in range(4)))
    assert not notes_of(places, False)


@pytest.mark.parametrize("change", ["addition", "promotion", "removal"])
def test_a_change_of_a_learner_that_only_one_log_has_is_undecided(tmp_path: Path, change: str) -> None:
    added = log_with(Membership(MEMBERS.voters, (Member(3, 103),)))
    after = Membership((*MEMBERS.voters, Member(3, 103))) if change == "promotion" else MEMBERS
    later = [*added, Entry(LogId(2, 11), EntryKind.MEMBERSHIP, dumps(pack_membership(after)))]
    ahead, others = (added, LOG) if change == "addition" else (later, added)
    commit = others[-1].id.index
    places = write_peers(
        tmp_path, PeerBuilder(0, ahead, commit), PeerBuilder(1, others, commit), PeerBuilder(2, others, commit)
    )
    (told,) = (one for one in notes_of(places, False) if "server-1-3" in one.text)
    assert told.kind == "undecided" and told.text.startswith(f"the {change} of server-1-3 is in the log of server-1-0")
    assert ("Keep the files" in told.advice) == (change != "addition")


def and_a_write(log: list[Entry]) -> list[Entry]:
    return [*log, LOG[-1]._replace(id=LogId(2, log[-1].id.index + 1))]


@pytest.mark.parametrize("change", ["a learner comes", "a voter goes"])
def test_an_undecided_write_does_not_make_the_change_before_it_undecided(tmp_path: Path, change: str) -> None:
    comes = change == "a learner comes"
    log = log_with(Membership(MEMBERS.voters, (Member(3, 103),)) if comes else Membership(MEMBERS.voters[::2]))
    places = write_peers(tmp_path, PeerBuilder(0, and_a_write(log), 9), PeerBuilder(1, log, 9), PeerBuilder(2, log, 9))
    assert [one.kind for one in notes_of(places, False) if "entry 11" not in one.text] == ["learner"] * comes


@pytest.mark.parametrize("killed_before", [False, True])
def test_a_peer_that_has_ended_itself_has_not_crashed(tmp_path: Path, killed_before: bool) -> None:
    write_peers(
        tmp_path,
        PeerBuilder(0, LOG, 9, journal=[journal_record(0, "start", 1)]),
        PeerBuilder(1, LOG, 9),
        PeerBuilder(2, LOG, 9),
    )
    next_start = [{"event": "imported"}] * killed_before
    write_event_log(
        tmp_path, "server-1-0", start_event(0, 1), *next_start, {"event": "error", "text": "the disk is too slow"}
    )
    kinds = {one.kind for one in judge([tmp_path]).findings}
    assert "died" in kinds and ("crashed" in kinds) == killed_before
