"""A real directory of a peer whose log has readable entries behind a damaged one."""

from contextlib import closing
from pathlib import Path

from shardkv.machine.group_machine import GroupMachine
from shardkv.peer.cut_entries import list_cut_entry_files, read_cut_entries
from shardkv.peer.disk import open_disk
from shardkv.raftlog import storage
from shardkv.raftlog.machine import encode_operations, plain
from shardkv.raftlog.types import Entry, EntryKind, HardState, InitialState, LogId, Member, Membership
from shardkv.store.engine import WriteTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.stamp import Stamp
from shardkv.wire.protocol import Put, encode_command

CLUSTER = b"c" * 16
STAMP = Stamp("log", CLUSTER, 1, 0, 7)
PAIR = Membership((Member(0, 7), Member(1, 8)))
PUTS = [
    Entry(
        LogId(1, n), EntryKind.COMMAND, encode_operations([plain(encode_command(Put(b"order-%d" % n, b"paid" * 50)))])
    )
    for n in range(2, 10)
]
DAMAGED = 5
BEHIND = [entry for entry in PUTS if entry.index > DAMAGED]


def make_damaged(directory: Path) -> Path:
    """Make a voter of two with an empty state. Its damaged entry might have removed the other voter."""

    def fill(txn: WriteTxn) -> None:
        storage.init_log_of_new_voter(txn, PAIR)
        storage.append_entries(txn, PUTS)
        storage.write_hard_state(txn, HardState(1, 0, 1, highest=PUTS[-1].id, log_end=PUTS[-1].id))

    tables = storage.state_tables(GroupMachine().tables)
    LmdbEngine.create(directory / "state", tables, Stamp("state", CLUSTER, 1, 0, 7), storage.init_empty_state)
    LmdbEngine.create(directory / "log", storage.LOG_TABLES, STAMP, fill)
    damage_entry(directory, DAMAGED)
    return directory


def damage_entry(directory: Path, index: int) -> None:
    with closing(LmdbEngine.open(directory / "log", storage.LOG_TABLES, STAMP)) as log, log.write() as txn:
        txn.put("entries", storage.index_key(index), b"damaged")


def open_initial_state(directory: Path) -> InitialState:
    disk = open_disk(directory, STAMP, GroupMachine(), 0)
    with closing(disk.log), closing(disk.state):
        return disk.initial


def entries_after_damage(directory: Path) -> list[Entry]:
    with closing(LmdbEngine.open_readonly(directory / "log", storage.LOG_TABLES)) as log, log.read() as txn:
        return list(storage.read_entries(txn, DAMAGED + 1))


def saved_cut_entries(directory: Path) -> dict[str, list[Entry]]:
    return {file.name: list(read_cut_entries(file).entries) for file in list_cut_entry_files(directory)}
