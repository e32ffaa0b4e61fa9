"""The configuration that a starting controller has recovered from its own disk, for its journal."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress

from shardkv.ctrler.config_store import CURRENT_CONFIG_KEY, NEXT_CHANGE_KEY, unpack_change, unpack_config
from shardkv.machine.kv_machine import KvMachine
from shardkv.machine.shards import shard_key_prefix
from shardkv.machine.versioned import live_row
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.machine import AppliedAt, decode_operations
from shardkv.raftlog.sessions import apply_operation
from shardkv.raftlog.storage import SlotEngine, read_last_applied_time, read_live_slot
from shardkv.raftlog.types import Entry, EntryKind
from shardkv.store.engine import Engine
from shardkv.store.overlay import Overlay


def config_nums_after_replay(state: Engine, entries: Sequence[Entry]) -> tuple[int, int | None]:
    """Return the numbers of the configuration and of the running change (or None) once `entries` are applied to
    `state`.

    The entries are applied only in memory, and `state` stays as it is. The peer applies them for real later in its
    start, possibly together with entries from a leader. This implements
    `shardkv.raftlog.recovery.ConfigNumsAfterReplayReader`.
    """
    machine = KvMachine()
    with state.read() as txn:
        slot, time_ms = read_live_slot(txn), read_last_applied_time(txn)
    with closing(Overlay(SlotEngine(state, machine.tables, slot))) as view:
        for entry in (entry for entry in entries if entry.kind is EntryKind.COMMAND):
            time_ms = max(time_ms, entry.time_ms)
            with suppress(CodecError):  # such an entry has no effect
                for operation in decode_operations(entry.data):
                    apply_operation(machine, view, operation, AppliedAt(entry.id, time_ms, entry.level))
        scope = shard_key_prefix(0, machine.record(view, 0))
        current, change = (live_row(view, scope, key.encode(), 0) for key in (CURRENT_CONFIG_KEY, NEXT_CHANGE_KEY))
    num = unpack_config(current.value).num if current else 0
    posted = unpack_change(change.value).config.num if change else 0
    return num, posted if posted > num else None
