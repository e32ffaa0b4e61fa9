"""What a start does with each state that a crash can leave, and which damage it refuses."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from shardkv.raftlog.codec import dumps, pack_entry
from shardkv.raftlog.recovery import read_initial_state, recover
from shardkv.raftlog.start_facts import StartFacts, parse_start_facts
from shardkv.raftlog.state import Save
from shardkv.raftlog.storage import (
    HARD_STATE_COPY_KEY,
    LOG_TABLES,
    MAX_JOURNAL_LINES,
    CorruptLog,
    JournalRecord,
    StateLost,
    append_entries,
    index_key,
    init_empty_state,
    init_log_of_new_voter,
    read_applied,
    read_entries,
    read_journal,
    read_snapshot_install_intent,
    state_tables,
    write_applied,
    write_compaction,
    write_hard_state,
    write_journal,
    write_log_reset_to_snapshot,
    write_save,
    write_slot_switch,
    write_snapshot_install_intent,
)
from shardkv.raftlog.types import Entry, EntryKind, HardState, InitialState, LogId, Member, Membership
from shardkv.store.engine import CorruptRecord, WriteTxn
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine

THREE = Membership(tuple(Member(i, 1) for i in range(3)))


def entry(term: int, index: int) -> Entry:
    return Entry(LogId(term, index), EntryKind.COMMAND, b"%d:%d" % (term, index))


class Peer:
    """The two databases of a peer. Entries 2..9 are in term 2, and 6 is applied."""

    def __init__(self) -> None:
        self.disks = MemoryDisk(LOG_TABLES), MemoryDisk(state_tables(("t",)))
        self.log, self.state = (MemoryEngine(disk) for disk in self.disks)
        self.write_log(lambda txn: init_log_of_new_voter(txn, THREE))
        self.write_state(init_empty_state)
        self.write_log(lambda txn: append_entries(txn, [entry(2, index) for index in range(2, 10)]))
        self.write_log(lambda txn: write_hard_state(txn, HardState(term=2, vote=0, commit=7)))
        self.write_state(lambda txn: write_applied(txn, LogId(2, 6), THREE, b"hash"))

    def write_log(self, job: Callable[[WriteTxn], object]) -> None:
        with self.log.write() as txn:
            job(txn)

    def write_state(self, job: Callable[[WriteTxn], object]) -> None:
        with self.state.write() as txn:
            job(txn)

    def start(self) -> InitialState:
        return recover(self.log, self.state, time_ms=1)

    def check(self) -> InitialState:
        """As a start does first, without repairing anything."""
        with self.state.read() as txn:
            applied, _, _ = read_applied(txn)
        with self.log.read() as txn:
            return read_initial_state(txn, applied)

    def indexes(self) -> list[int]:
        with self.log.read() as txn:
            return [found.id.index for found in read_entries(txn)]


def test_a_tail_above_applied_is_normal_and_every_start_is_counted() -> None:
    peer = Peer()
    found = peer.start()
    assert (found.applied, found.hard.commit, found.entries[-1].id) == (LogId(2, 6), 7, LogId(2, 9))
    assert (found.boot, peer.start().boot) == (1, 2)
    with peer.log.read() as txn:
        lines = [(parse_start_facts(r.name) or r.name, r.boot) for r in read_journal(txn)]
    assert lines == [("start", 1), (StartFacts(True, 6, 1, 9), 1), ("start", 2), (StartFacts(False, 6, 1, 9), 2)]


def test_a_compaction_keeps_base_and_tail_in_one_step() -> None:
    peer = Peer()
    peer.write_log(lambda txn: write_compaction(txn, LogId(2, 6), THREE))
    found = peer.start()
    assert (found.base, found.base_membership, peer.indexes()) == (LogId(2, 6), THREE, [7, 8, 9])


def test_a_save_cuts_the_overwritten_tail_in_the_same_step() -> None:
    peer = Peer()
    save = Save(1, HardState(term=3, vote=1, commit=7), 8, (entry(3, 8),))
    peer.write_log(lambda txn: write_save(txn, save, []))
    found = peer.start()
    assert peer.indexes() == [1, 2, 3, 4, 5, 6, 7, 8]
    assert (found.entries[-1].id, found.hard.term, found.hard.vote) == (LogId(3, 8), 3, 1)


# --- a snapshot whose installation was cut off
# ---------------------------------------------------------------------------


def test_an_intent_without_its_flip_is_dropped() -> None:
    peer = Peer()
    peer.write_log(lambda txn: write_snapshot_install_intent(txn, LogId(3, 20), THREE))
    found = peer.start()
    assert (found.applied, found.base.index, peer.indexes()[-1]) == (LogId(2, 6), 0, 9)
    with peer.log.read() as txn:
        assert read_snapshot_install_intent(txn) is None


@pytest.mark.parametrize(
    ("at", "kept"),
    [(LogId(3, 20), []), (LogId(2, 8), [9]), (LogId(3, 8), [])],
    ids=["past the log", "index and term match", "another term"],
)
def test_an_intent_with_its_flip_is_finished(at: LogId, kept: list[int]) -> None:
    peer = Peer()
    peer.write_log(lambda txn: write_snapshot_install_intent(txn, at, THREE))
    peer.write_state(lambda txn: write_slot_switch(txn, 1, at, THREE, b"hash"))
    found = peer.start()
    assert (found.base, found.applied, peer.indexes()) == (at, at, kept)
    assert peer.start().base == at, "and that once and for all"


def test_a_snapshot_of_where_the_log_begins_leaves_what_follows() -> None:
    """The peer has lost its state and not its log; what it acknowledged behind its base is not in the snapshot."""
    peer, at = Peer(), LogId(2, 6)
    peer.write_log(lambda txn: write_compaction(txn, at, THREE))
    peer.write_log(lambda txn: write_snapshot_install_intent(txn, at, THREE))
    peer.write_log(lambda txn: write_log_reset_to_snapshot(txn, at, THREE))
    assert peer.indexes() == [7, 8, 9]
    peer.write_log(lambda txn: write_snapshot_install_intent(txn, at, THREE))
    peer.write_state(lambda txn: write_slot_switch(txn, 1, at, THREE, b"hash"))
    found = peer.start()
    assert (found.base, found.applied, peer.indexes()) == (at, at, [7, 8, 9]), "nor does a start that finishes it"
    assert [e.id.index for e in found.entries] == [7, 8, 9]


# --- what cannot be
# ----------------------------------------------------------------------------------------------------


def put_entry(txn: WriteTxn, at: int, found: Entry) -> None:
    txn.put("entries", index_key(at), dumps(pack_entry(found)))


def forget_hard(txn: WriteTxn) -> None:
    txn.delete("meta", b"hard")
    txn.delete("journal", HARD_STATE_COPY_KEY)


def compact_too_far(peer: Peer) -> None:
    peer.write_log(lambda txn: write_compaction(txn, LogId(2, 6), THREE))
    peer.write_state(lambda txn: write_applied(txn, LogId(2, 5), THREE, b""))


WRONG: dict[str, tuple[Callable[[Peer], None], str]] = {
    "applied past the log": (
        lambda p: p.write_state(lambda txn: write_applied(txn, LogId(2, 12), THREE, b"")),
        r"applied .*12.* is not between",
    ),
    "applied below the base": (
        compact_too_far,
        r"state/ is at .*5.*, but the log begins after .*6",
    ),
    "applied in another term": (
        lambda p: p.write_state(lambda txn: write_applied(txn, LogId(3, 6), THREE, b"")),
        r"applied .*, but the log has",
    ),
    "commit past the log": (
        lambda p: p.write_log(lambda txn: write_hard_state(txn, HardState(term=2, commit=10))),
        "commit 10 is past the last entry",
    ),
    "a gap": (lambda p: p.write_log(lambda txn: txn.delete("entries", index_key(4))), "does not follow"),
    "an entry in another's place": (
        lambda p: p.write_log(lambda txn: put_entry(txn, 5, entry(2, 6))),
        "record entries/5 holds entry 6",
    ),
    "a term that falls": (lambda p: p.write_log(lambda txn: put_entry(txn, 9, entry(1, 9))), "does not follow"),
    "no hard state in either place": (lambda p: p.write_log(forget_hard), "hard"),
}


@pytest.mark.parametrize("what", WRONG)
def test_what_no_crash_leaves_is_named_and_left_as_it_is(what: str) -> None:
    """(What a start then makes of it is `shardkv.raftlog.recovery`'s.)"""
    plant, told = WRONG[what]
    peer = Peer()
    plant(peer)
    before = [disk.last_txnid for disk in peer.disks]
    with pytest.raises((CorruptLog, StateLost), match=told):
        peer.check()
    assert [disk.last_txnid for disk in peer.disks] == before


def test_a_damaged_record_of_the_log_is_named() -> None:
    peer = Peer()
    peer.disks[0].corrupt("entries", index_key(7))
    with pytest.raises(CorruptRecord, match="entries"):
        peer.check()


# --- the journal
# -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("items", [4, 7])
def test_a_line_of_the_journal_with_another_number_of_items_is_damaged(items: int) -> None:
    peer = Peer()
    peer.write_log(lambda txn: txn.put("journal", (1).to_bytes(8, "big"), dumps([1] * items)))
    with peer.log.read() as txn, pytest.raises(CorruptRecord):
        list(read_journal(txn))


@pytest.mark.medium
def test_the_journal_keeps_its_newest_records_and_no_more() -> None:
    peer = Peer()
    for start in range(0, MAX_JOURNAL_LINES + 300, 100):
        records = [JournalRecord(number, 1, "term", number, None) for number in range(start, start + 100)]
        peer.write_log(lambda txn, records=records: write_journal(txn, records))  # type: ignore[misc]
    with peer.log.read() as txn:
        kept = [record.term for record in read_journal(txn)]
    assert len(kept) == MAX_JOURNAL_LINES and kept[-1] == kept[0] + MAX_JOURNAL_LINES - 1 >= MAX_JOURNAL_LINES + 299
