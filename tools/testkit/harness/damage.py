"""Choose the record that `Cluster.damage` corrupts, and recognize it in later errors. A chooser returns its table and
key, or None if there is none."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, NamedTuple

from shardkv.ctrler.config_store import CURRENT_CONFIG_KEY
from shardkv.machine.kv_machine import KvMachine
from shardkv.machine.shards import shard_key_prefix
from shardkv.machine.versioned import ROWS_TABLE
from shardkv.raftlog.storage import SlotReadTxn, read_applied, read_live_slot
from shardkv.store.engine import CorruptRecord, ReadTxn
from shardkv.store.records import add_checksum_header, verify_and_unwrap_record

TableAndKey = tuple[str, bytes]
RecordChooser = Callable[[ReadTxn], TableAndKey | None]
"""A function that picks the record to corrupt. It reads that record, and so raises `CorruptRecord` if it is already
damaged, because a second bit flip would repair it."""


class DamagedRecord(NamedTuple):
    """A record in which `Cluster.damage` has flipped a bit.

    `words` are what each error about it says: the stored checksum, and that of the changed contents. They cover the
    table, the key and the value, so they fit no other record, and no later corruption of the same one.
    """

    peer: str
    part: Literal["log", "state"]
    words: str

    def explains(self, peer: str, error: str) -> bool:
        """Return whether the text of an `error` on the disk of `peer` is about this record."""
        return peer == self.peer and self.words in error  # tidy: a log and a finding have only the text


def flip_last_bit(record: bytes) -> bytes:
    """Return a stored record as `Cluster.damage` leaves it."""
    return record[:-1] + bytes([record[-1] ^ 1])


def words_after_flip(txn: ReadTxn, table: str, key: bytes) -> str:
    """Return the `DamagedRecord.words` that an intact record will have after `flip_last_bit`."""
    payload = txn.get(table, key)
    assert payload is not None, "a chooser returns only a record that exists"
    try:
        verify_and_unwrap_record(table, key, flip_last_bit(add_checksum_header(table, key, payload)))
    except CorruptRecord as error:
        return error.why
    raise AssertionError("a checksum finds each flipped bit")


def choose_last_entry(log: ReadTxn) -> TableAndKey | None:
    """Choose the last entry of log/."""
    row = log.last("entries")
    return None if row is None else ("entries", row[0])


def choose_applied_position(state: ReadTxn) -> TableAndKey:
    """Choose the record that says how much of the log state/ has applied. Every start reads it."""
    read_applied(state)
    return "meta", b"applied"


def choose_stored_config(state: ReadTxn) -> TableAndKey:
    """Choose a controller's current configuration in state/, or `choose_applied_position` if none is stored yet."""
    machine, slot = KvMachine(), read_live_slot(state)
    tables = {table: f"{table}@{slot}" for table in machine.tables}
    key = shard_key_prefix(0, machine.record(SlotReadTxn(state, tables), 0)) + CURRENT_CONFIG_KEY.encode()
    return choose_applied_position(state) if state.get(tables[ROWS_TABLE], key) is None else (tables[ROWS_TABLE], key)
