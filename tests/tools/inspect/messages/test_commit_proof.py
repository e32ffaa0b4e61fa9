"""Whether an entry is committed: the proofs, and the cases that only look like one."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from shardkv.raftlog.codec import dumps, pack_membership
from shardkv.raftlog.types import ZERO_LOG_ID, Entry, EntryKind, LogId, Member, Membership
from shardkv.tools.inspect.messages.commit_proof import CommitProof, LogShape
from tests.tools.inspect.helpers import commitment_of, run
from tests.tools.inspect.peer_builder import CLUSTER, MEMBERS, PeerBuilder, commands, noop

pytestmark = pytest.mark.usefixtures("reads_in_process")


def log(peer: int, terms: str, term: int, commit: int = 1, voters: int = 3, base: int = 0, **more: object) -> LogShape:
    """`terms` has a digit for each entry."""
    at = [ZERO_LOG_ID, *(LogId(int(digit), index) for index, digit in enumerate(terms, 1))][base:]
    ends = tuple({one.term: one for one in at}.values())
    shape = LogShape(peer, 1, term, max(commit, base), at[0], ends, tuple((number, 1) for number in range(voters)))
    return replace(shape, **more)


def test_a_stored_commit_index_proves_only_what_is_below_it() -> None:
    found = CommitProof([log(0, "1222", 2, commit=3)])
    assert [found.commit_status((2, index)) for index in (2, 3, 4)] == ["yes", "yes", "unknown"]


def test_a_majority_in_the_entrys_term_commits_it_and_all_before() -> None:
    found = CommitProof([log(0, "12333", 3, running=True), log(1, "1233", 3, running=True)])
    assert [found.commit_status(at) for at in ((2, 2), (3, 4), (3, 5))] == ["yes", "yes", "unknown"]
    assert found.last == (3, 4)


def test_figure_8() -> None:
    def five(*logs: tuple[str, int]) -> CommitProof:
        return CommitProof(log(peer, terms, term, voters=5) for peer, (terms, term) in enumerate(logs))

    c = five(("124", 4), ("12", 4), ("12", 4), ("1", 4), ("13", 3))
    assert (c.commit_status((2, 2)), c.commit_status((3, 2))) == ("unknown", "unknown")
    d = five(("135", 5), ("135", 5), ("135", 5), ("1", 5), ("135", 5))
    assert (d.commit_status((2, 2)), d.commit_status((3, 2)), d.commit_status((4, 3))) == ("no", "yes", "no")
    e = five(("124", 4), ("124", 4), ("124", 4), ("1", 4), ("13", 3))
    assert (e.commit_status((2, 2)), e.commit_status((3, 2))) == ("yes", "no")


def test_a_majority_of_a_later_term_counts_only_if_nobody_else_can_win() -> None:
    two = [log(0, "122", 3), log(1, "122", 3)]
    assert CommitProof(two).commit_status((2, 3)) == "unknown"
    assert CommitProof([*two, log(2, "12", 3)]).commit_status((2, 3)) == "yes"
    assert CommitProof([*two, log(2, "12", 3, running=True)]).commit_status((2, 3)) == "unknown"
    assert CommitProof([*two, log(2, "123", 3)]).commit_status((2, 3)) == "unknown"


def test_copies_learners_recovering_peers_and_replaced_disks_make_no_majority() -> None:
    one = log(0, "122", 2)
    for other in (one, log(7, "122", 2), log(1, "122", 2, counts=False)):
        assert CommitProof([one, other]).commit_status((2, 3)) == "unknown"
    replaced = replace(one, voters=((0, 1), (1, 2), (2, 1)))
    assert CommitProof([replaced, log(1, "122", 2)]).commit_status((2, 3)) == "unknown"
    assert CommitProof([replaced, log(1, "122", 2, incarnation=2)]).commit_status((2, 3)) == "yes"


def test_a_tail_behind_a_later_committed_term_is_lost_and_one_below_a_base_is_unknown() -> None:
    old = log(0, "12222", 2, commit=2)
    assert CommitProof([old, log(1, "123", 3, commit=3)]).commit_status((2, 5)) == "no"
    assert CommitProof([old, log(1, "1223333", 3, base=7)]).commit_status((2, 3)) == "unknown"
    assert CommitProof([old, log(1, "1222223", 3, base=6)]).commit_status((2, 5)) == "yes"


def test_it_is_read_from_directories(tmp_path: Path) -> None:
    old = [noop(2, 2, 0), *commands(3, 9, 2)]
    new = [*old[:4], noop(6, 3, 1), *commands(7, 8, 3)]
    peers = [
        PeerBuilder(0, old, 4),
        PeerBuilder(1, new, 5, compact=LogId(2, 4)),
        PeerBuilder(2, new[:-1], 2),
        PeerBuilder(0, old, 9, gid=2),
    ]
    found = commitment_of([*(peer.write(tmp_path) for peer in peers), tmp_path / "nowhere"], CLUSTER.hex(), 1)
    assert [found.commit_status(at) for at in ((2, 5), (2, 6), (3, 7), (3, 8))] == ["yes", "no", "yes", "unknown"]
    assert [found.committed_through(one) for one in found.logs] == [5, 7, 7]


def test_while_members_change_the_proof_must_hold_for_the_voters_of_each_holder() -> None:
    four = {"voters": 4, "running": True}
    assert CommitProof([log(0, "122", 2, **four), log(1, "122", 2, running=True)]).commit_status((2, 3)) == "unknown"
    assert CommitProof([log(peer, "122", 2, **four) for peer in (0, 1, 3)]).commit_status((2, 3)) == "yes"
    now = [replace(log(peer, "122", 2), voters=((3, 1), (4, 1), (5, 1))) for peer in (3, 4)]
    assert CommitProof([*now, log(0, "1", 1)]).commit_status((2, 3)) == "yes", "the disk of a removed peer has no say"


@pytest.mark.parametrize(("incarnation", "is_old"), [(102, True), (103, False)])
def test_a_disk_that_has_heard_of_its_replacement_is_still_the_old_one(
    tmp_path: Path, incarnation: int, is_old: bool
) -> None:
    members = Membership((*MEMBERS.voters[:2], Member(2, 103)))
    replacement = Entry(LogId(2, 3), EntryKind.MEMBERSHIP, dumps(pack_membership(members)))
    entries = [noop(2, 2, 0), replacement, *commands(4, 4, 2)]
    peers = [
        PeerBuilder(0, entries, 3),
        PeerBuilder(1, entries[:-1], 3),
        PeerBuilder(2, entries, 3, incarnation=incarnation),
    ]
    places = [peer.write(tmp_path) for peer in peers]
    fate = commitment_of(places, CLUSTER.hex(), 1).commit_status((2, 4))
    _, out, _ = run(*places)
    assert (fate, "server-1-2 that was replaced" in out) == ("unknown" if is_old else "yes", is_old), out
