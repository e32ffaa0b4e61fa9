"""The two databases of a peer that has been in use, in memory."""

from __future__ import annotations

from shardkv.raftlog.recovery import recover
from shardkv.raftlog.storage import (
    LOG_TABLES,
    append_entries,
    init_empty_state,
    init_log_of_new_voter,
    read_hard_state,
    state_tables,
    write_applied,
    write_compaction,
    write_hard_state,
    write_journal,
)
from shardkv.raftlog.storage import JournalRecord as Line
from shardkv.raftlog.types import Entry, EntryKind, HardState, InitialState, LogId, Member, Membership
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine

MEMBERS = Membership((Member(0, 7), Member(1, 8), Member(2, 9)))
HARD = HardState(term=5, vote=2, commit=8, highest=LogId(4, 10), log_end=LogId(4, 10))


class Disk:
    """Entries 1..10, the last one in term 4. `applied` is 6 unless a test changes it."""

    def __init__(self, applied: int = 6, base: int = 0, members: Membership = MEMBERS) -> None:
        self.log, self.state = MemoryDisk(LOG_TABLES), MemoryDisk(state_tables(("rows",)))
        with self.writing() as txn:
            init_log_of_new_voter(txn, members)
            append_entries(txn, [entry(i) for i in range(2, 11)])
            write_hard_state(txn, HARD)
            write_journal(txn, [Line(0, 3, "start", 4, None), Line(1, 3, "vote", 5, 2)])
        with MemoryEngine(self.state).write() as txn:
            init_empty_state(txn)
            if applied:
                write_applied(txn, entry(applied).id, members, b"hash")
        if base:
            with self.writing() as txn:
                write_compaction(txn, entry(base).id, members)

    def writing(self):  # type: ignore[no-untyped-def]
        return MemoryEngine(self.log).write()

    def recover(self, **options) -> InitialState:
        return recover(MemoryEngine(self.log), MemoryEngine(self.state), 99, **options)

    def hard(self) -> HardState:
        with MemoryEngine(self.log).read() as txn:
            return read_hard_state(txn)


def entry(index: int) -> Entry:
    return Entry(LogId(1 if index < 5 else 3 if index < 9 else 4, index), EntryKind.COMMAND, b"data")


def last(initial: InitialState) -> int:
    return initial.entries[-1].index if initial.entries else initial.base.index
