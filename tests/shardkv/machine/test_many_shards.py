"""A group's work depends on the shards that it has had, not on those of the whole cluster."""

from __future__ import annotations

from hashlib import blake2b

import pytest

from shardkv.config import MAX_SHARDS
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.shards import State
from shardkv.raftlog.codec import dumps
from shardkv.tools.cluster.remote.peer_calls import with_absent_shards
from shardkv.wire.protocol import DeleteShard, Install, ListShards, Method
from shardkv.wire.shard_copy import EMPTY_SUMMARY
from tests.shardkv.boxes import Box

SOME = pytest.mark.parametrize("had", [(), (0,), (299,), (23, 24, 255, 256), (0, 7, 298, 299)])


@SOME
def test_the_hash_has_every_absent_shard(had):
    box = Box(GroupMachine(300))
    for shard in had:
        assert box.do(DeleteShard(shard, 5)) == [0]
    states = [(int(State.DELETED), 5) if shard in had else (int(State.ABSENT), 0) for shard in range(300)]
    parts = [dumps([300]), *(dumps([shard, *state, None, []]) for shard, state in enumerate(states))]
    assert box.hash == blake2b(b"".join(parts), digest_size=16).digest()


@SOME
def test_the_held_shards_tell_the_whole_table(had):
    box = Box(GroupMachine(300))
    for shard in had:
        assert box.do(Install(shard, 1, EMPTY_SUMMARY)) == [0]
    held = box.read(Method.STATUS, True)[1]
    assert [row[0] for row in held] == sorted({*had, 299})
    assert with_absent_shards(held) == box.read(Method.STATUS)[1] == box.read(Method.STATUS, False)[1]


def test_absent_shards_are_not_looked_up():
    looked = set()

    class Counting(GroupMachine):
        def record(self, txn, shard):
            looked.add(shard)
            return super().record(txn, shard)

    box = Box(Counting(MAX_SHARDS))
    assert box.do(Install(7, 1, EMPTY_SUMMARY)) == [0]
    assert box.do(ListShards())[0] == box.read(Method.STATUS, True)[0] == 0
    assert len(box.hash) == 16
    assert looked == {7, MAX_SHARDS - 1}
