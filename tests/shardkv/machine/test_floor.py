"""A shard that comes back from an old copy gives out no version again."""

import pytest

from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.shards import ShardRecord, State, decode_record, encode_record
from shardkv.raftlog.codec import loads
from shardkv.raftlog.machine import AppliedAt, Operation
from shardkv.tools.backup.source import EmptyShards, FrozenGroupStandIn, PeerStateShardRows
from shardkv.wire.codes import Code
from shardkv.wire.protocol import (
    Delete,
    Freeze,
    Install,
    InstallChunk,
    Keep,
    Method,
    Put,
    RaiseFloor,
    SetStep,
    Transact,
    encode_command,
)
from shardkv.wire.shard_copy import EMPTY_SUMMARY, counter_base_of_config, restored_summary_with_floor, unpack_summary
from tests.shardkv.boxes import Box, install_empty, move

FLOOR = counter_base_of_config(7)


def group() -> Box:
    return Box(GroupMachine(1))


def used() -> Box:
    box = group()
    install_empty(box, shards=1)
    for key in (b"", b"a", b"a", b"b"):
        box.do(Put(key, b"old"))
    assert box.run(Operation(5, 1, 1, 0, encode_command(Put(b"c", b"old"))))[0] == Code.OK
    return box


async def filled(source: FrozenGroupStandIn) -> Box:
    box, after, more = group(), b"", True
    while more:
        _, _, entries, last, more = await source.call(Method.READ_SHARD, [0, 7, after, 1], deadline_s=None)
        assert box.do(InstallChunk(0, 7, after, entries)) == [Code.OK, last]
        after = last
    _, summary = await source.command(encode_command(Freeze(0, 7, 1, ())), deadline_s=None)
    assert box.do(Install(0, 7, unpack_summary(summary))) == [Code.OK]
    return box


async def restored() -> Box:
    old = used()
    with old.engine.read() as view:
        return await filled(FrozenGroupStandIn(PeerStateShardRows(old.machine, view, lambda: 0), FLOOR))


async def test_keys_keep_their_versions_and_go_on_from_the_floor():
    box = await restored()
    assert (box.get(b""), box.get(b"a")) == ([Code.OK, b"old", 1], [Code.OK, b"old", 2])
    assert box.do(Put(b"a", b"new", 2)) == [Code.OK, FLOOR + 1]
    assert box.do(Put(b"a", b"newer")) == [Code.OK, FLOOR + 2]
    assert box.do(Transact((), (SetStep(b"b", b"new"), SetStep(b"d", b"new")))) == [0, [True, FLOOR + 1, FLOOR + 1]]
    box.do(Delete(b"a"))
    assert box.do(Put(b"a", b"again"))[1] > FLOOR + 2


async def test_watches_reset_and_repeated_writes_are_refused():
    box = await restored()
    assert box.read(Method.WATCH, 0, b"", False, 5) == [Code.BEHIND, FLOOR]
    assert box.run(Operation(5, 1, 1, 0, encode_command(Put(b"c", b"old"))))[0] == Code.SESSION_EXPIRED


async def test_the_floor_moves_with_its_shard():
    box, other = await restored(), group()
    box.do(Freeze(0, 8, 2, ("b-0",)))
    box.do(Keep(0, 8))
    move(box, other, 0, 9)
    assert other.do(Put(b"a", b"new")) == [Code.OK, FLOOR + 1]


async def test_a_shard_can_come_back_empty():
    assert (await filled(FrozenGroupStandIn(EmptyShards(), FLOOR))).do(Put(b"a", b"new")) == [Code.OK, FLOOR + 1]


def test_a_floor_can_be_raised_and_never_falls():
    box = used()
    before = box.hash
    for floor in (FLOOR, 1):
        assert box.do(RaiseFloor(floor)) == [Code.OK]
    assert box.hash != before
    assert box.read(Method.WATCH, 0, b"", False, 5) == [Code.BEHIND, FLOOR]
    assert box.do(Put(b"a", b"new", 2)) == [Code.OK, FLOOR + 1]


@pytest.mark.parametrize(
    "command", [RaiseFloor(FLOOR), Install(0, 9, restored_summary_with_floor(EMPTY_SUMMARY, FLOOR), level=3)]
)
def test_there_is_no_floor_below_level_4(command):
    box = used() if isinstance(command, RaiseFloor) else group()
    before = box.hash
    with box.engine.write() as txn:
        reply = box.machine.apply(txn, encode_command(command), AppliedAt(box.now().position, 0, 3), None)
    assert (loads(reply)[0], box.hash) == (Code.BAD_REQUEST, before)


def test_without_a_floor_summaries_and_records_are_as_before():
    assert len(used().do(Freeze(0, 2, 2, ()))[1]) == len(loads(encode_command(Install(0, 1, EMPTY_SUMMARY)))[3]) == 11
    record = ShardRecord(State.FROZEN, 3, gid=9, addresses=("a",))
    assert encode_record(record)[0] == 2
    assert decode_record(0, encode_record(record._replace(floor=FLOOR))) == record._replace(floor=FLOOR)
