"""Each kind of record in log/ is damaged once. The start must repair it, or refuse it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from shardkv.raftlog.state import Save
from shardkv.raftlog.storage import (
    EMPTY_MEMBERSHIP,
    HARD_STATE_COPY_KEY,
    LOG_TABLES,
    CorruptLog,
    HardStateLost,
    StateLost,
    append_entries,
    bootstrap_entry,
    index_key,
    read_journal,
    write_applied,
    write_hard_state,
    write_journal,
    write_last_applied_time,
    write_log_base,
    write_save,
    write_snapshot_install_intent,
)
from shardkv.raftlog.storage import JournalRecord as Line
from shardkv.raftlog.types import ZERO_LOG_ID, HardState, LogId, Member, Membership, VotingMode
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.store.stamp import Stamp, write_stamp
from tests.raftlog.used_disk import HARD, MEMBERS, Disk, last


def test_an_undamaged_disk_is_left_as_it_is() -> None:
    disk = Disk()
    initial = disk.recover()
    assert (initial.repaired, initial.hard, last(initial), initial.needs_snapshot) == ((), HARD, 10, False)


@pytest.mark.parametrize(("table", "key"), [("meta", b"hard"), ("journal", HARD_STATE_COPY_KEY)])
def test_one_copy_of_the_hard_state_is_enough_and_both_are_whole_again(table: str, key: bytes) -> None:
    disk = Disk()
    disk.log.corrupt(table, key)
    initial = disk.recover()
    assert initial.hard == HARD and initial.repaired
    disk.log.corrupt("journal" if table == "meta" else "meta", HARD_STATE_COPY_KEY if table == "meta" else b"hard")
    assert disk.recover().hard == HARD


def test_a_page_of_an_older_commit_that_came_back_takes_no_vote_back() -> None:
    disk = Disk()
    old = MemoryDisk(LOG_TABLES)
    with MemoryEngine(old).write() as txn:
        write_hard_state(txn, HardState(term=4, vote=1, commit=3, highest=LogId(3, 8), log_end=LogId(3, 8)))
    disk.log.tables["meta"].records[b"hard"] = old.tables["meta"].records[b"hard"]
    initial = disk.recover()
    assert (initial.hard.term, initial.hard.vote, initial.hard.mode) == (5, 2, VotingMode.VOTER)
    assert "differ" in initial.repaired[0]


def test_a_page_of_an_older_commit_does_not_end_the_wait_of_a_peer_that_went_back() -> None:
    disk = Disk()
    with disk.writing() as txn:
        write_hard_state(txn, replace(HARD, recover_to=LogId(3, 5)))  # it has recovered from damage once
    old = disk.log.tables["meta"].records[b"hard"]
    with disk.writing() as txn:
        write_hard_state(txn, replace(HARD, mode=VotingMode.RECOVERING))
    disk.log.tables["meta"].records[b"hard"] = old
    hard = disk.recover().hard
    assert (hard.mode, hard.recover_to) == (VotingMode.RECOVERING, ZERO_LOG_ID)


def test_without_a_readable_hard_state_the_peer_does_not_start() -> None:
    disk = Disk()
    disk.log.corrupt("meta", b"hard")
    disk.log.corrupt("journal", HARD_STATE_COPY_KEY)
    before = disk.log.last_txnid
    with pytest.raises(HardStateLost, match="hard state, and its copy"):
        disk.recover()
    assert disk.log.last_txnid == before


def test_a_log_of_format_1_gets_its_second_copy_at_the_first_start() -> None:
    disk = Disk()
    with disk.writing() as txn:
        txn.delete("journal", HARD_STATE_COPY_KEY)
    assert disk.recover().repaired == ()
    disk.log.corrupt("meta", b"hard")
    assert disk.recover().hard == HARD


def test_a_damaged_entry_that_is_applied_costs_nothing() -> None:
    disk = Disk()
    disk.log.corrupt("entries", index_key(4))
    initial = disk.recover()
    assert (initial.base, last(initial)) == (LogId(3, 6), 10)
    assert (initial.hard, initial.base_membership) == (HARD, MEMBERS)


def test_a_damaged_entry_above_applied_makes_the_peer_recover_up_to_its_highest() -> None:
    disk = Disk()
    disk.log.corrupt("entries", index_key(8))
    initial = disk.recover()
    assert last(initial) == 7
    assert initial.hard == replace(
        HARD, commit=7, mode=VotingMode.RECOVERING, recover_to=LogId(4, 10), log_end=LogId(3, 7)
    )
    again = disk.recover()
    assert (again.hard, again.repaired) == (initial.hard, ())  # a crash in the middle forgets nothing


def test_the_highest_position_is_owed_though_a_later_leader_had_cut_it_off() -> None:
    disk = Disk()
    with disk.writing() as txn:
        write_hard_state(txn, replace(HARD, highest=LogId(4, 15)))
    disk.log.corrupt("entries", index_key(9))
    assert disk.recover().hard.recover_to == LogId(4, 15)


def test_a_log_whose_end_is_missing_without_a_trace_is_found() -> None:
    disk = Disk()
    with disk.writing() as txn:
        txn.delete_range("entries", index_key(9), None)
    initial = disk.recover()
    assert (initial.hard.mode, initial.hard.recover_to, last(initial)) == (VotingMode.RECOVERING, LogId(4, 10), 8)
    assert "it had reached 10" in initial.repaired[0]


def test_a_log_whose_end_was_cut_by_a_leader_is_not_taken_for_damaged() -> None:
    disk = Disk()
    with disk.writing() as txn:
        write_save(txn, Save(1, replace(HARD, log_end=LogId(3, 8)), 9, ()), [])
    initial = disk.recover()
    assert (initial.repaired, last(initial)) == ((), 8)


def test_a_hole_in_the_log_is_found() -> None:
    disk = Disk()
    with disk.writing() as txn:
        txn.delete("entries", index_key(8))
    initial = disk.recover()
    assert (initial.hard.mode, last(initial)) == (VotingMode.RECOVERING, 7)


def test_a_damaged_base_is_replaced_by_the_applied_position() -> None:
    disk = Disk(base=5)
    disk.log.corrupt("meta", b"base")
    initial = disk.recover()
    assert (initial.base, last(initial), initial.hard) == (LogId(3, 6), 10, HARD)


def test_a_damaged_base_of_a_whole_log_without_a_state_is_the_beginning() -> None:
    disk = Disk(applied=0)
    disk.log.corrupt("meta", b"base")
    initial = disk.recover()
    assert (initial.base, initial.base_membership, last(initial), initial.hard) == (
        ZERO_LOG_ID,
        EMPTY_MEMBERSHIP,
        10,
        HARD,
    )


def test_without_base_and_state_the_log_is_emptied_and_owed() -> None:
    disk = Disk(applied=0, base=5)
    disk.log.corrupt("meta", b"base")
    initial = disk.recover()
    assert (initial.base, last(initial), initial.needs_snapshot) == (ZERO_LOG_ID, 0, False)
    assert (initial.hard.mode, initial.hard.recover_to) == (VotingMode.RECOVERING, LogId(4, 10))
    assert (initial.hard.term, initial.hard.vote) == (5, 2)


def test_a_damaged_boot_number_goes_on_from_the_journal() -> None:
    disk = Disk()
    disk.log.corrupt("meta", b"boot")
    assert disk.recover().boot == 4


@pytest.mark.parametrize("at", [LogId(3, 7), LogId(6, 20)])
def test_a_damaged_intent_is_finished_if_its_snapshot_is_in_place(at: LogId) -> None:
    disk = Disk()
    with disk.writing() as txn:
        write_snapshot_install_intent(txn, at, MEMBERS)
    with MemoryEngine(disk.state).write() as txn:
        write_applied(txn, at, MEMBERS, b"hash")
    disk.log.corrupt("meta", b"intent")
    initial = disk.recover()
    assert (initial.applied, initial.hard.mode) == (at, VotingMode.VOTER)
    assert at.index == 7 or (initial.base, initial.entries) == (at, ())


def test_a_damaged_intent_of_a_snapshot_that_is_not_in_place_is_dropped() -> None:
    disk = Disk()
    with disk.writing() as txn:
        write_snapshot_install_intent(txn, LogId(6, 20), MEMBERS)
    disk.log.corrupt("meta", b"intent")
    initial = disk.recover()
    assert (initial.applied, last(initial), initial.hard) == (LogId(3, 6), 10, HARD)


def test_a_damaged_line_of_the_journal_stops_nothing() -> None:
    disk = Disk()
    disk.log.corrupt("journal", index_key(2))
    assert disk.recover().hard == HARD
    with pytest.raises(Exception, match="corrupt record in table 'journal'"), MemoryEngine(disk.log).read() as txn:
        list(read_journal(txn))


def test_a_log_that_is_older_than_the_state_is_refused() -> None:
    disk = Disk(applied=0)
    with MemoryEngine(disk.state).write() as txn:
        write_applied(txn, LogId(6, 30), MEMBERS, b"hash")
    with pytest.raises(CorruptLog, match="log/ is older than state/"):
        disk.recover()


def test_a_state_that_contradicts_the_log_is_refused() -> None:
    disk = Disk(applied=0)
    with MemoryEngine(disk.state).write() as txn:
        write_applied(txn, LogId(2, 6), MEMBERS, b"hash")
    with pytest.raises(CorruptLog, match="the log has"):
        disk.recover()


def test_a_peer_alone_in_its_group_does_not_cut_its_log() -> None:
    disk = Disk(members=Membership((Member(0, 7),)))
    disk.log.corrupt("entries", index_key(8))
    with pytest.raises(CorruptLog, match="no other peer has these entries"):
        disk.recover()


@pytest.mark.parametrize(("base", "table", "key"), [(0, "entries", index_key(1)), (5, "meta", b"base")])
def test_a_peer_that_only_its_settings_call_alone_does_not_cut_its_log(base: int, table: str, key: bytes) -> None:
    disk = Disk(applied=0, base=base, members=Membership((Member(0, 7),)))
    disk.log.corrupt(table, key)
    with pytest.raises(CorruptLog, match="no other peer has these entries"):
        disk.recover(alone=True)
    assert index_key(10) in disk.log.tables["entries"].records


@pytest.mark.parametrize("is_voter", [False, True])
def test_the_only_voter_does_not_cut_its_log_but_its_learner_does(is_voter: bool) -> None:
    disk = Disk(members=Membership((Member(0, 7),), (Member(1, 8),)))
    with disk.writing() as txn:
        write_stamp(txn, Stamp("log", bytes(16), 1, *((0, 7) if is_voter else (1, 8))))
    disk.log.corrupt("entries", index_key(8))
    if is_voter:
        with pytest.raises(CorruptLog, match="no other peer has these entries"):
            disk.recover()
    else:
        assert last(disk.recover()) == 7


@pytest.mark.parametrize("owner", [(0, 7), (0, 70), (1, 7), (2, 9)])
@pytest.mark.parametrize("grown", [False, True])
def test_only_the_disk_that_the_last_readable_members_leave_alone_refuses_to_heal(owner, grown) -> None:
    """The group began with peer 0 alone. Its growth is behind the damage, and may be unreadable too."""
    disk = Disk(applied=0, members=Membership((Member(0, 7),)))
    with disk.writing() as txn:
        write_stamp(txn, Stamp("log", bytes(16), 1, *owner))
        if grown:
            txn.delete_range("entries", index_key(10), None)
            append_entries(txn, [bootstrap_entry(MEMBERS)._replace(id=LogId(4, 10))])
    disk.log.corrupt("entries", index_key(2))
    if owner == (0, 7) and not grown:
        with pytest.raises(CorruptLog, match="no other peer has these entries"):
            disk.recover()
    else:
        initial = disk.recover()
        assert (last(initial), initial.hard.mode, initial.hard.recover_to) == (1, VotingMode.RECOVERING, LogId(4, 10))


@pytest.mark.parametrize(
    ("first", "alone", "damaged", "refuses"),
    [(1, False, 8, True), (2, True, 8, True), (2, True, 10, False), (2, False, 8, False)],
)
def test_a_voter_of_two_that_may_have_been_alone_keeps_its_readable_entries(first, alone, damaged, refuses) -> None:
    disk = Disk(applied=0, members=Membership(MEMBERS.voters[:first]))
    with disk.writing() as txn:
        write_stamp(txn, Stamp("log", bytes(16), 1, 0, 7))
        txn.delete_range("entries", index_key(10), None)
        append_entries(txn, [bootstrap_entry(Membership(MEMBERS.voters[:2]))._replace(id=LogId(4, 10))])
    disk.log.corrupt("entries", index_key(damaged))
    if refuses:
        with pytest.raises(CorruptLog, match="perhaps no other peer has these entries"):
            disk.recover(alone=alone)
    else:
        assert last(disk.recover(alone=alone)) == damaged - 1


def test_members_on_the_disk_count_more_than_the_settings() -> None:
    disk = Disk(applied=0)
    disk.log.corrupt("entries", index_key(8))
    assert last(disk.recover(alone=True)) == 7


@pytest.mark.parametrize("key", [b"applied", b"slot", b"time"])
def test_a_state_without_its_marks_is_lost(key: bytes) -> None:
    disk = Disk()
    with MemoryEngine(disk.state).write() as txn:
        write_last_applied_time(txn, 1)
    disk.state.corrupt("meta", key)
    with pytest.raises(StateLost):
        disk.recover()


def test_a_state_older_than_the_log_begins_is_lost() -> None:
    disk = Disk(applied=3, base=2)
    with disk.writing() as txn:
        write_log_base(txn, LogId(3, 5), MEMBERS)
        txn.delete_range("entries", b"", index_key(6))
    with pytest.raises(StateLost, match="the log begins after"):
        disk.recover()


def test_an_empty_state_beside_a_whole_log_is_replayed() -> None:
    initial = Disk(applied=0).recover()
    assert (initial.applied, initial.needs_snapshot, last(initial)) == (ZERO_LOG_ID, False, 10)


def test_an_empty_state_beside_a_compactiond_log_is_refilled_and_the_log_kept() -> None:
    initial = Disk(applied=0, base=5).recover()
    assert (initial.applied, initial.needs_snapshot, last(initial)) == (LogId(3, 5), True, 10)
    assert initial.hard == HARD


@pytest.mark.parametrize("stamped", [False, True])
def test_whether_the_peer_had_stopped_in_good_order_is_known(stamped: bool) -> None:
    """On a real disk, which has a stamp, the lines of the journal have one more field."""
    disk = Disk()
    assert not disk.recover().clean
    with disk.writing() as txn:
        if stamped:
            write_stamp(txn, Stamp("log", bytes(16), 1, 0, 7))
        write_journal(txn, [Line(0, 4, "stop", 5, None)])
    assert disk.recover().clean
