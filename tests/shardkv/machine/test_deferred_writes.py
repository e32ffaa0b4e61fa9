"""What a machine keeps back in memory until somebody looks, and a snapshot that comes in between."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from shardkv.machine.group_machine import GroupMachine
from shardkv.raftlog.machine import Operation, encode_operations, plain
from shardkv.raftlog.rsm import Rsm
from shardkv.raftlog.storage import init_empty_state, state_tables, write_slot_switch
from shardkv.raftlog.types import Entry, EntryKind, LogId
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.wire.protocol import DeleteShard, Freeze, Install, Put, encode_command
from shardkv.wire.shard_copy import new_empty_shard_summary


def new() -> tuple[Rsm, MemoryEngine]:
    """A replicated state machine with an empty state."""
    machine = GroupMachine(1)
    tables = state_tables(machine.tables)
    engine = MemoryEngine(MemoryDisk(tables), tables)
    with engine.write() as txn:
        init_empty_state(txn)
    return Rsm(machine, cast(Any, SimpleNamespace(engine=engine))), engine


def entry(index: int, operation: Operation) -> Entry:
    return Entry(LogId(1, index), EntryKind.COMMAND, encode_operations([operation]), 0)


@pytest.mark.parametrize("looked", [False, True])
def test_nothing_from_before_a_snapshot_is_written_over_it(looked: bool) -> None:
    """A peer has applied a put when a snapshot comes, in which the shard has moved away. It must not serve the
    shard."""
    log = [
        entry(1, plain(encode_command(Install(0, 1, new_empty_shard_summary(1))))),
        entry(2, Operation(7, 1, 1, 0, encode_command(Put(b"k", b"v", None)))),
        entry(3, plain(encode_command(Freeze(0, 2, 2, ("elsewhere",))))),
        entry(4, plain(encode_command(DeleteShard(0, 2)))),
    ]
    leader, _ = new()
    leader.apply(log, lambda index: leader.membership)
    late, engine = new()
    late.apply(log[:2], lambda index: late.membership)
    if looked:
        assert late.view is not None
    with engine.write() as txn:  # as a receiver of a snapshot leaves it
        for table in leader.machine.tables:
            for key, payload in leader.view.scan(table):
                txn.put(f"{table}@1", key, payload)
        write_slot_switch(txn, 1, leader.applied, leader.membership, leader.state_hash())
    late.reopen()
    put = entry(5, Operation(8, 1, 1, 0, encode_command(Put(b"k", b"lost", None))))
    for peer in (leader, late):
        peer.apply([put], lambda index: leader.membership)
    assert late.state_hash() == leader.state_hash()
    tables = [cast(GroupMachine, peer.machine).shard_table(peer.view) for peer in (leader, late)]
    assert tables[0] == tables[1] and tables[1][0].state != "serving"
