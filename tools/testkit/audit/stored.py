"""The disk's side of the audit: work out from log/ and state/ what a start must recover."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from itertools import pairwise

from shardkv.machine.kv_machine import VersionedMachine
from shardkv.raftlog.codec import CodecError, loads, unpack_membership
from shardkv.raftlog.storage import (
    CorruptLog,
    SlotEngine,
    read_applied,
    read_entries,
    read_hard_state,
    read_last_applied_time,
    read_live_slot,
    read_log_base,
    read_snapshot_install_intent,
    read_start_count,
)
from shardkv.raftlog.types import ZERO_LOG_ID, Entry, EntryKind, HardState, LogId, Membership
from shardkv.store.engine import Engine, ReadTxn, StoreError
from shardkv.tools.inspect.disk.stored_state import Replayer
from shardkv.tools.testkit.audit.facts import Facts, InitialRaftCoreState, state_facts

DISK_READ_ERRORS = (StoreError, CodecError, OSError)


@dataclass
class DiskContents:
    """What a disk holds. A part that is damaged is None."""

    hard: HardState
    starts: int | None = None
    applied: LogId | None = None
    """The log position up to which state/ has applied entries."""
    is_installing: bool | None = None
    """Whether log/ records an unfinished installation of a snapshot."""
    raft: InitialRaftCoreState | None = None


def read_disk_contents(log: Engine, state: Engine | None) -> DiskContents:
    """Read a peer's disk. `state` is None if it cannot be opened. Raise `StoreError` if not even the vote is
    readable."""
    with log.read() as txn:
        stored = DiskContents(read_hard_state(txn))
        if state is not None:
            with suppress(*DISK_READ_ERRORS), state.read() as meta:
                stored.applied = read_applied(meta)[0]
        with suppress(*DISK_READ_ERRORS):
            stored.starts = read_start_count(txn)
        with suppress(*DISK_READ_ERRORS):
            stored.is_installing = read_snapshot_install_intent(txn) is not None
            stored.raft = _core_state_from_disk(txn, stored.hard, stored.applied or ZERO_LOG_ID)
    return stored


def _core_state_from_disk(log: ReadTxn, hard: HardState, applied: LogId) -> InitialRaftCoreState:
    """Return what the Raft core must begin with. Raise `StoreError` if the log needs a repair first."""
    (base, members), entries = read_log_base(log), list(read_entries(log))
    positions = [base, *(entry.id for entry in entries)]
    has_gap = any(after.index != before.index + 1 or after.term < before.term for before, after in pairwise(positions))
    has_lost_its_end = hard.log_end.index > base.index and hard.log_end not in positions
    if has_gap or has_lost_its_end:
        raise CorruptLog("entries are missing")
    if (intent := read_snapshot_install_intent(log)) is not None and intent[0] == applied:
        # state/ has the new snapshot already. Only entries that continue it stay.
        base, members = intent
        entries = entries[positions.index(base) :] if base in positions else []
    last = entries[-1].id if entries else base
    commit = max(hard.commit, applied.index, base.index)
    if commit > last.index:
        raise CorruptLog("committed entries are missing")
    return InitialRaftCoreState(
        replace(hard_state_for_log_end(hard, last), commit=commit, highest=max(hard.highest, last)),
        base,
        entries,
        _members_after(members, entries),
        _members_after(members, entries[: commit - base.index]),
        applied if applied.index >= base.index else None,
    )


def hard_state_for_log_end(hard: HardState, last: LogId) -> HardState:
    """Return the hard state of a peer whose log ends at `last`: a snapshot can reach the disk before its term does."""
    return replace(hard, term=last.term, vote=None) if last.term > hard.term else hard


def _members_after(members: Membership, entries: Sequence[Entry]) -> Membership:
    changes = [entry for entry in entries if entry.kind is EntryKind.MEMBERSHIP]
    return unpack_membership(loads(changes[-1].data)) if changes else members


def facts_after_replay(raft: InitialRaftCoreState, state: Engine, machine: VersionedMachine) -> dict[LogId, Facts]:
    """Apply the log in memory, as `shardkv inspect` does. Describe the state at the commit index and at the last
    entry."""
    with state.read() as meta:
        slot, time_ms, applied = read_live_slot(meta), read_last_applied_time(meta), read_applied(meta)[0]
    states = {}
    with closing(Replayer(machine, SlotEngine(state, machine.tables, slot), applied)) as replayer:
        for index, members in ((raft.hard.commit, raft.committed_members), (raft.last.index, raft.members)):
            for entry in raft.entries[replayer.at.index - raft.base.index : index - raft.base.index]:
                replayer.apply_entry(entry)
                if entry.kind is EntryKind.COMMAND:
                    time_ms = max(time_ms, entry.time_ms)
            states[replayer.at] = state_facts(machine, replayer.view, time_ms, members)
    return states
