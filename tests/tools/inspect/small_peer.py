"""A peer's directory made without a process: a group of three, ten entries, the state as of the sixth."""

from __future__ import annotations

from pathlib import Path

from shardkv.machine.group_machine import GroupMachine
from shardkv.raftlog.storage import (
    LOG_TABLES,
    JournalRecord,
    SlotEngine,
    append_entries,
    init_empty_state,
    init_log_of_new_voter,
    read_applied,
    state_tables,
    write_applied,
    write_hard_state,
    write_journal,
)
from shardkv.raftlog.types import Entry, EntryKind, HardState, LogId, Member, Membership
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.stamp import Stamp

MEMBERS = Membership(tuple(Member(peer, 100 + peer) for peer in range(3)))
TERM, LAST, APPLIED = 5, 10, 6
STATE_TABLES = state_tables(GroupMachine().tables)


def stamp(kind: str) -> Stamp:
    return Stamp(kind, b"c" * 16, 1, 0, 100)


def make_peer(directory: Path) -> Path:
    """Entry 1 of term 1, the others of term 2; voted for peer 2 in term 5; committed up to entry 8."""
    LmdbEngine.create(directory / "state", STATE_TABLES, stamp("state"), init_empty_state)
    LmdbEngine.create(directory / "log", LOG_TABLES, stamp("log"), lambda txn: init_log_of_new_voter(txn, MEMBERS))
    log = LmdbEngine.open(directory / "log", LOG_TABLES, None)
    with log.write() as txn:
        append_entries(txn, [entry(index) for index in range(2, LAST + 1)])
        write_hard_state(txn, HardState(TERM, 2, 8))
        txn.put("meta", b"boot", b"\x01")
        write_journal(txn, [JournalRecord(1, 1, "start", 1, None)])
    log.close()
    state = LmdbEngine.open(directory / "state", STATE_TABLES, None)
    slot = SlotEngine(state, GroupMachine().tables, 0)
    machine = GroupMachine()
    with slot.write() as txn:
        machine._ensure_format(txn)
        write_applied(txn, LogId(2, APPLIED), MEMBERS, machine.state_hash(txn))
    with state.read() as meta:
        assert read_applied(meta)[0] == LogId(2, APPLIED)
    state.close()
    return directory


def entry(index: int, term: int = 2) -> Entry:
    return Entry(LogId(term, index), EntryKind.NOOP, b"\x82\x00\x01", index)


def flip_bit(file: Path, at: int, bit: int = 0) -> None:
    """One bit of a file."""
    data = bytearray(file.read_bytes())
    data[at] ^= 1 << bit
    file.write_bytes(data)


def damage_record(directory: Path, kind: str, table: str, key: bytes) -> None:
    """A flipped bit in one record as it lies in the file."""
    file = directory / kind / "data.mdb"
    engine = LmdbEngine.open_readonly(directory / kind, ("meta",) if table == "meta" else (table,))
    with engine.read() as txn:
        payload = txn.get(table, key)
    engine.close()
    assert payload is not None
    from shardkv.store.records import add_checksum_header

    record = add_checksum_header(table, key, payload)
    data = file.read_bytes()
    if (found := key + record) not in data:
        found = record  # a long one lies in pages of its own, apart from its key
    at = data.find(found)
    assert at >= 0
    while at >= 0:
        flip_bit(file, at + len(found) - 1)
        at = data.find(found, at + 1)
