"""Rules of the state machine that clusters and the model show only slowly: levels, epochs, checks, and short cuts."""

import pytest

from shardkv.machine import expiry, live_pages
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import KvMachine
from shardkv.machine.pages import ROW_POSITION_PREFIX, SESSION_POSITION_PREFIX, check_entry_belongs_to_shard
from shardkv.raftlog import features
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.machine import plain
from shardkv.raftlog.sessions import Session, encode_session
from shardkv.wire.codes import Code
from shardkv.wire.protocol import (
    Check,
    DeleteShard,
    DeleteStep,
    Expire,
    ExpireStep,
    ExpiryStep,
    Freeze,
    GetStep,
    Identify,
    InstallChunk,
    ListShards,
    Method,
    Note,
    Put,
    RaiseFloor,
    SetStep,
    Transact,
    encode_command,
    wrap_with_epoch,
    wrap_with_identity,
)
from shardkv.wire.shard_copy import decode_entries, encode_entries, unpack_summary
from tests.shardkv.boxes import Box, install_empty, move

DELETE = encode_command(DeleteShard(0, 1))


def serving():
    box = Box(GroupMachine(1))
    install_empty(box, shards=1)
    return box


def do(box, *steps, checks=()):
    return box.do(Transact(checks, steps))[1]


@pytest.mark.parametrize(
    ("command", "level"),
    [
        (wrap_with_epoch(5, DELETE), features.CONTROLLER_REBUILDS),
        (wrap_with_identity(5, DELETE), features.GROUP_IDENTITIES),
        (encode_command(Identify(5)), features.GROUP_IDENTITIES),
        (encode_command(Transact((), (ExpiryStep(b"k"),))), features.TRANSACTION_EXPIRY_STEPS),
    ],
    ids=["epoch", "identity", "identify", "step"],
)
def test_a_command_is_unknown_below_its_level_while_older_ones_work(command, level):
    for box_level in (level - 1, level):
        box = Box(GroupMachine(1))
        box.level = box_level
        assert box.run(plain(DELETE)) == [Code.OK]
        assert (box.run(plain(command))[0] == Code.BAD_REQUEST) == (box_level < level)


def test_a_shard_moves_only_between_groups_of_one_level():
    box = serving()
    assert box.do(Freeze(0, 2, 2, ("b",), box.level - 1))[0] == Code.BAD_REQUEST
    assert box.do(Put(b"k", b"v"))[0] == Code.OK


def test_after_a_rebuild_older_controllers_move_nothing_but_may_look_and_keys_still_expire():
    box = serving()
    box.run(plain(wrap_with_epoch(5, encode_command(ListShards()))))
    freeze = encode_command(Freeze(0, 2, 2, ("b",)))
    assert [box.run(plain(wrap_with_epoch(epoch, freeze)))[0] for epoch in (0, 4)] == [Code.REFUSED] * 2
    assert (box.do(ListShards())[:2], box.do(Expire())) == ([Code.OK, 5], [Code.OK, False])
    assert box.run(plain(wrap_with_epoch(5, freeze)))[0] == Code.OK


@pytest.mark.parametrize("level", [features.TIME_IN_FREEZE_REPLY - 1, features.TIME_IN_FREEZE_REPLY])
def test_a_repeated_freeze_tells_the_present_time_from_its_level_on(level):
    box = serving()
    box.level = level
    do(box, SetStep(b"k", b"v", 1000))
    times = []
    for time_ms in (1_000_000, 1_000_007):
        box.time_ms = time_ms
        times.append(unpack_summary(box.do(Freeze(0, 2, 2, ("b",), level))[1]).time_ms)
    assert times[1] - times[0] == (7 if level >= features.TIME_IN_FREEZE_REPLY else 0)


@pytest.mark.parametrize(
    ("check", "holds"),
    [
        (Check(b"k"), True),
        (Check(b"k", value=b"v"), True),
        (Check(b"k", value=b"w"), False),
        (Check(b"k", 2, b"v"), False),
        (Check(b"{k}missing"), False),
        (Check(b"{k}missing", 0), True),
        (Check(b"{k}missing", value=b""), False),
    ],
)
def test_a_write_happens_only_if_its_check_holds_and_a_missing_key_has_no_value(check, holds):
    box = Box(KvMachine())
    box.do(Put(b"k", b"v"))
    assert do(box, SetStep(b"{k}new", b"v"), checks=(check,))[0] == holds
    assert do(box, ExpireStep(b"{k}new", 5)) == [True, holds]


def test_keys_of_all_checks_expire_before_a_new_key_gets_its_version():
    box = Box(KvMachine())
    do(box, SetStep(b"{k}old", b"v", 0))
    checks = (Check(b"{k}missing"), Check(b"{k}old"))
    assert box.do(Transact(checks, (), (SetStep(b"k", b"v"),))) == [Code.OK, [False, 3]]


@pytest.mark.parametrize("keys", [b"ab", b"aa"])
def test_steps_that_only_store_have_one_result_each_and_are_told_to_watchers(keys):
    box = Box(KvMachine())
    assert do(box, *(SetStep(b"%c" % key, b"v") for key in keys)) == [True, 1, 1]
    assert box.read(Method.WATCH, 0, b"", False, None) == [Code.OK, len(set(keys)), []]
    assert [row[0][0] for row in box.read(Method.WATCH, 0, b"", False, 0)[2]] == sorted(set(keys))


def test_a_watch_that_has_missed_changes_of_another_copy_of_the_state_is_told_so():
    box = serving()
    box.do(Put(b"a", b"v"))
    other = Box(GroupMachine(1))
    other.engine = box.engine  # as a snapshot does, it brings changes that the first machine has not seen
    other.do(Put(b"b", b"v"))
    box.do(Put(b"c", b"v"))
    assert box.read(Method.WATCH, 0, b"", False, 1) == [Code.BEHIND, 3]
    assert box.read(Method.WATCH, 0, b"", False, 2) == [Code.OK, 3, [[b"c", b"v", 1]]]


def test_the_same_floor_again_leaves_watches_alone():
    box = serving()
    for command in (RaiseFloor(100), Put(b"k", b"v"), RaiseFloor(100)):
        box.do(command)
    assert box.read(Method.WATCH, 0, b"", False, 100) == [Code.OK, 101, [[b"k", b"v", 101]]]


def test_the_expiry_of_a_key_is_told_in_the_time_of_the_group_that_has_it_now():
    source, target = serving(), Box(GroupMachine(1))
    do(source, SetStep(b"k", b"v", 500))
    target.time_ms = 7_000_000
    move(source, target, 0, 2)
    assert target.read(Method.EXPIRY, b"k") == [Code.OK, 7_000_500]
    assert target.read(Method.SCAN, 0, b"", None, 9, 99)[1] == [[b"k", b"v", 1]]
    assert target.read(Method.SCAN, 0, b"", None, 9, 99, True)[1] == [[b"k", b"v", 1, 500, 7_000_500]]


def test_one_expire_removes_only_so_many_bytes(monkeypatch):
    monkeypatch.setattr(expiry, "MAX_BYTES_PER_EXPIRE", 100)
    box = Box(KvMachine())
    do(box, *(SetStep(key, bytes(84), 0) for key in (b"a", b"b", b"c")))  # a row has 16 more bytes
    assert (box.do(Expire()), box.rows()) == ([Code.OK, True], 1)
    assert do(box, GetStep(b"c"), DeleteStep(b"c")) == [True, None, 0]


def test_a_chunk_without_entries_leaves_the_copy_where_it_is():
    box = Box(GroupMachine(1))
    box.do(InstallChunk(0, 2, b"", encode_entries([(b"\0k", bytes(7) + b"\1")])))
    assert [box.do(InstallChunk(0, 2, b"\0k", b"")) for _ in range(2)] == [[Code.OK, b"\0k"]] * 2


@pytest.mark.parametrize("name", [bytes(8), bytes(16)])
def test_only_a_session_may_have_the_name_of_one(name):
    payload = encode_session(Session(1, 0, 0, [])) if len(name) == 8 else b""
    check_entry_belongs_to_shard(SESSION_POSITION_PREFIX + name, payload, 0, 1)
    with pytest.raises(CodecError, match="not the position"):
        check_entry_belongs_to_shard(b"\2" + name, payload, 0, 1)


def test_a_live_page_has_only_so_many_patches_and_the_last_one_of_a_frozen_shard_says_so(monkeypatch):
    box, keys = serving(), (b"a", b"b", b"c")
    do(box, *(SetStep(key, b"old") for key in keys))
    box.do(Note(0, 2))
    assert box.read(Method.READ_LIVE, 0, 1, b"", 999, False)[0] == Code.REFUSED
    position = box.read(Method.READ_LIVE, 0, 2, b"", 999, False)[3]
    do(box, *(SetStep(key, b"new") for key in keys))
    box.do(Freeze(0, 2, 2, ("b",)))
    monkeypatch.setattr(live_pages, "MAX_SHARD_PAGE_ROWS", 2)
    pages = []
    for _ in range(2):
        _, patches, _, position, more = box.read(Method.READ_LIVE, 0, 2, position, 999, False)
        pages.append((len(decode_entries(patches)), more))
    assert (pages, position) == ([(2, True), (1, False)], ROW_POSITION_PREFIX + b"c")


def test_a_key_is_missing_for_a_write_and_due_for_a_read_from_the_very_time_that_it_expires():
    box = Box(KvMachine())
    do(box, SetStep(b"k", b"v", 5))
    with box.engine.read() as txn:
        early, due = (box.machine.read(txn, Method.GET, [b"k"], box.time_ms + ms) for ms in (4, 5))
    assert (early, due) == ([Code.OK, b"v", 1], [Code.LATER])
    box.time_ms += 5
    assert box.do(Put(b"k", b"v", 1)) == [Code.NO_KEY]


def test_a_floor_is_only_for_shards_that_the_group_holds():
    box = Box(GroupMachine(1))
    assert box.do(RaiseFloor(100)) == [Code.OK]
    with box.engine.read() as txn:
        assert not list(txn.scan("shards"))


def test_the_old_rows_of_a_shard_that_has_come_back_set_no_alarm():
    box, other = serving(), Box(GroupMachine(1))
    do(box, SetStep(b"k", b"v", 5))
    move(box, other, 0, 2)
    do(other, DeleteStep(b"k"))
    move(other, box, 0, 3)
    with box.engine.read() as txn:
        assert box.machine.alarm(txn) is None
    while box.background(1):
        pass
    with box.engine.read() as txn:
        assert len(list(txn.scan("expiry"))) == 0
