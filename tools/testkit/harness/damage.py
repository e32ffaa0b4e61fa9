"""Choose the record that `Cluster.damage` corrupts. A chooser returns its table and key, or None if there is none."""

from __future__ import annotations

from collections.abc import Callable

from shardkv.ctrler.config_store import CURRENT_CONFIG_KEY
from shardkv.machine.kv_machine import KvMachine
from shardkv.machine.shards import shard_key_prefix
from shardkv.machine.versioned import ROWS_TABLE
from shardkv.raftlog.storage import SlotReadTxn, read_applied, read_live_slot
from shardkv.store.engine import ReadTxn

TableAndKey = tuple[str, bytes]
RecordChooser = Callable[[ReadTxn], TableAndKey | None]
"""A function that picks the record to corrupt. It reads that record, and so raises `CorruptRecord` if it is already
damaged, because a second bit flip would repair it."""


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
