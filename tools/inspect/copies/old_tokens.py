"""Takes the access tokens out of a controller that is imported into a new cluster, before it ever runs.

The controllers' exports may be from different indexes of their log, so no entry can be added that fits them all.
Instead, each list of tokens that was ever stored becomes the empty one, in the log and in the state. Versions and
replies do not depend on a put's value, so all controllers still reach the same state at the same index.
"""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path

from shardkv.ctrler.config_store import TOKENS_KEY, pack_grants
from shardkv.machine.kv_machine import KvMachine
from shardkv.machine.versioned import ROWS_TABLE, PendingShardCounts, encode_row, version_of
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.machine import Operation, decode_operations, encode_operations
from shardkv.raftlog.storage import (
    SlotWriteTxn,
    append_entries,
    read_applied,
    read_entries,
    read_live_slot,
    write_applied,
)
from shardkv.raftlog.types import EntryKind
from shardkv.store.engine import WriteTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.stamp import Stamp
from shardkv.tools.inspect.disk.peer_directory import tables_of
from shardkv.wire.protocol import Put, decode_command, encode_command

_KEY, _NO_TOKENS = TOKENS_KEY.encode(), pack_grants(())


def drop_tokens(directory: Path, stamps: dict[str, Stamp]) -> None:
    """Empty each list of tokens in the closed controller in `directory`, whose environments have these `stamps`, by
    kind. Verify it first, because this stores a new hash of its state. Raises `StoreError`."""
    with_log = "log" in stamps
    for kind, stamp in stamps.items():
        tables = tables_of(stamp, with_log=with_log)
        with closing(LmdbEngine.open(directory / kind, tables, stamp)) as engine, engine.write() as txn:
            if kind == "log":
                _drop_from_log(txn)
            else:
                _drop_from_state(txn, with_log=with_log)


def _drop_from_log(txn: WriteTxn) -> None:
    changed = []
    for entry in read_entries(txn, 0):  # also the compacted ones, which a follower that is behind may get
        if entry.kind is EntryKind.COMMAND:
            operations = decode_operations(entry.data)
            if (new := list(map(_without_tokens, operations))) != operations:
                changed.append(entry._replace(data=encode_operations(new)))
    append_entries(txn, changed, append=False)


def _without_tokens(operation: Operation) -> Operation:
    with suppress(CodecError):  # such a command stores nothing
        command = decode_command(operation.command)
        if isinstance(command, Put) and command.key == _KEY:
            new = operation._replace(command=encode_command(command._replace(value=_NO_TOKENS)))
            new.token = operation.token
            return new
    return operation


def _drop_from_state(txn: WriteTxn, *, with_log: bool) -> None:
    machine = KvMachine()
    state = txn
    if with_log:  # a start empties the other slot
        state = SlotWriteTxn(txn, {table: f"{table}@{read_live_slot(txn)}" for table in machine.tables})
    counts = PendingShardCounts(0, machine.record(state, 0))
    if (old := state.get(ROWS_TABLE, counts.scope + _KEY)) is None:
        return
    counts.replace(state, _KEY, old, encode_row(version_of(counts.scope, _KEY, old), _NO_TOKENS))
    machine.put_record(state, 0, counts.record())
    if with_log:
        applied, membership, _ = read_applied(txn)
        write_applied(txn, applied, membership, machine.state_hash(state))
