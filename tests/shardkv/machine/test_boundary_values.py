"""The last value within each limit of the state machine and the first beyond it, and rows that are damaged."""

import pytest

from shardkv.config import MAX_SHARDS
from shardkv.machine import versioned
from shardkv.machine.group_machine import GROUP_TABLE, GroupMachine
from shardkv.machine.kv_machine import KvMachine
from shardkv.machine.pages import SESSION_POSITION_PREFIX, check_entry_belongs_to_shard
from shardkv.raftlog.codec import CodecError, dumps
from shardkv.store.engine import CorruptRecord
from shardkv.wire.codes import Code
from shardkv.wire.limits import (
    MAX_CLOCK_SKEW_MS,
    MAX_PAGE_BYTES,
    MAX_SHARD_CHUNK_BYTES,
    MAX_TXN_RESULT_BYTES,
    MAX_VALUE_BYTES,
)
from shardkv.wire.protocol import (
    IF_EXPIRY_EARLIER,
    IF_EXPIRY_LATER,
    AddStep,
    AppendStep,
    Check,
    Expire,
    ExpireIfStep,
    ExpiryStep,
    GetStep,
    Identify,
    ListShards,
    LiveChunk,
    Method,
    Put,
    SetStep,
    Transact,
)
from shardkv.wire.shard_copy import encode_live_copy_position
from tests.shardkv.boxes import Box, install_empty

SCOPE = bytes(versioned.SHARD_KEY_PREFIX_BYTES)


def do(box, *steps, checks=()):
    """The results of a transaction, or the code of its refusal."""
    code, results = box.do(Transact(checks, steps))
    return results[1:] if code == Code.OK else code


def put_row(box, table, key, payload):
    with box.engine.write() as txn:
        txn.delete(table, key) if payload is None else txn.put(table, key, payload)


def test_a_group_has_from_one_to_the_most_shards():
    for shards in (1, MAX_SHARDS):
        assert Box(GroupMachine(shards)).read(Method.STATUS, True)[1][-1][0] == shards - 1
    for shards in (0, MAX_SHARDS + 1):
        with pytest.raises(ValueError, match="there must be"):
            GroupMachine(shards)


def test_an_append_may_fill_a_value_and_reads_may_fill_a_reply():
    box = Box(KvMachine())
    box.do(Put(b"{k}", bytes(MAX_VALUE_BYTES - 1)))
    assert [do(box, AppendStep(b"{k}", b"x")) for _ in range(2)] == [[MAX_VALUE_BYTES], Code.TOO_LARGE]
    for more in (0, 1):
        box.do(Put(b"{k}2", bytes(MAX_TXN_RESULT_BYTES - MAX_VALUE_BYTES - 2 * 32 + more)))
        assert (do(box, GetStep(b"{k}"), GetStep(b"{k}2")) == Code.TOO_LARGE) == more


@pytest.mark.parametrize("checks", [(), (Check(b"k", 0),)])
def test_the_work_of_a_transaction_may_reach_its_limit(monkeypatch, checks):
    monkeypatch.setattr(versioned, "MAX_TXN_READ_WRITE_BYTES", 100)
    for size, result in ((100, [1]), (101, Code.TOO_LARGE)):
        assert do(Box(KvMachine()), SetStep(b"k", bytes(size)), checks=checks) == result


@pytest.mark.parametrize(("number", "inward"), [(-(1 << 63), 1), ((1 << 63) - 1, -1)])
def test_sums_and_stored_numbers_may_reach_the_ends_of_64_bits(number, inward):
    box = Box(KvMachine())
    assert [do(box, AddStep(b"k", amount)) for amount in (number, 0, -inward)] == [[number]] * 2 + [Code.NOT_A_NUMBER]
    box.do(Put(b"k", b"%d" % (number - inward)))
    assert do(box, AddStep(b"k", inward)) == Code.NOT_A_NUMBER


def test_the_same_time_is_neither_earlier_nor_later_and_the_present_time_removes_the_key():
    box = Box(KvMachine())
    do(box, SetStep(b"k", b"v", 100))
    for only, ttl_ms in ((IF_EXPIRY_LATER, 101), (IF_EXPIRY_EARLIER, 99)):
        assert do(box, ExpireIfStep(b"k", 100, only=only), ExpireIfStep(b"k", ttl_ms, only=only)) == [0, 1]
        do(box, ExpireIfStep(b"k", 100))
    assert do(box, ExpireIfStep(b"k", 0), GetStep(b"k"), ExpireIfStep(b"k", 5)) == [1, None, 0]


@pytest.mark.parametrize(("gap_ms", "taken"), [(MAX_CLOCK_SKEW_MS, True), (MAX_CLOCK_SKEW_MS + 1, False)])
def test_a_time_of_day_is_taken_only_if_the_groups_time_agrees(gap_ms, taken):
    box = Box(KvMachine())
    step = ExpireIfStep(b"k", 100, box.time_ms + 100 + gap_ms, value=b"v")
    assert do(box, step, ExpiryStep(b"k")) == [1, box.time_ms + 100 + gap_ms * taken]


def test_a_reply_to_many_gets_may_be_exactly_full():
    box = Box(KvMachine())
    for key, size in ((b"a", MAX_PAGE_BYTES - 1), (b"b", 1), (b"c", 2)):
        box.do(Put(key, bytes(size)))

    def codes(*keys):
        return [reply[0] for reply in box.read(Method.GET_MANY, list(keys))[1]]

    assert codes(b"a", b"b", b"missing") == [Code.OK, Code.OK, Code.LATER]
    assert codes(b"a", b"c") == [Code.OK, Code.LATER]


def test_a_scan_fills_its_page_exactly_and_steps_over_only_so_many_expired_keys(monkeypatch):
    monkeypatch.setattr(versioned, "MAX_PAGE_ROWS", 3)
    box = Box(KvMachine())
    for key in (b"a", b"b", b"c", b"d", b"e", b"f"):
        do(box, SetStep(key, b"v", None if key in b"aef" else 0))

    def scan(start, max_bytes=1000):
        return box.read(Method.SCAN, 0, start, None, 3, max_bytes)[1:]

    assert scan(b"a") == [[[b"a", b"v", 1], [b"c", None, 0]], True]
    assert scan(b"c") == [[[b"e", b"v", 1]], True]
    assert [len(scan(b"e", max_bytes)[0]) for max_bytes in (19, 20)] == [1, 2]


@pytest.mark.parametrize("payload", [bytes(7), b"\x80" + bytes(14)])
def test_a_row_that_is_too_short_is_named_by_each_read_and_write(payload):
    box = Box(KvMachine())
    put_row(box, versioned.ROWS_TABLE, SCOPE + b"k", payload)
    for call in (
        lambda: box.get(b"k"),
        lambda: box.read(Method.SCAN, 0, b"", None, 9, 99),
        lambda: box.do(Put(b"k", b"v")),
        lambda: do(box, SetStep(b"k", b"v")),
    ):
        with pytest.raises(CorruptRecord, match=f"a row of {len(payload)} bytes"):
            call()


def test_an_expiry_without_its_row_is_named():
    box = Box(KvMachine())
    do(box, SetStep(b"k", b"v", 0))
    put_row(box, versioned.ROWS_TABLE, SCOPE + b"k", None)
    with pytest.raises(CorruptRecord, match="a time without a row"):
        box.do(Expire())


@pytest.mark.parametrize("key", [b"identity", b"epoch"])
def test_the_identity_and_the_epoch_are_in_the_state_hash_and_damage_to_them_is_named(key):
    box = Box(GroupMachine(1))
    hashes = {box.hash}
    for number in (1, 2):
        put_row(box, GROUP_TABLE, key, dumps(number))
        hashes.add(box.hash)
    assert len(hashes) == 3
    put_row(box, GROUP_TABLE, key, dumps("text"))
    with pytest.raises(CorruptRecord, match=key.decode()):
        assert box.hash


def test_a_group_takes_no_identity_with_a_shard_beyond_its_last_one():
    box = Box(GroupMachine(1))
    install_empty(box, shards=1)
    assert box.do(Identify(5, b"\0\0\0\1"))[0] == Code.REFUSED
    assert box.read(Method.IDENTITY) == [Code.OK, 0]


def test_a_server_without_shards_has_no_identity_and_lists_none():
    box = Box(KvMachine())
    replies = [box.do(Identify(5)), box.do(ListShards()), box.read(Method.READ_LIVE, 0, 1, b"", 99, False)]
    assert replies == [[Code.BAD_REQUEST, "this server is not sharded: it keeps all keys"]] * 3
    assert box.read(Method.IDENTITY) == [Code.OK, 0]


@pytest.mark.parametrize(
    "call", [[Method.TTL, b"k"], [Method.EXPIRY, b"k"], [Method.TICK, 0], [Method.CHANGES, 0, b"", False, None]]
)
def test_no_read_is_answered_for_a_shard_that_is_not_served(call):
    assert Box(GroupMachine(1)).read(*call) == [Code.WRONG_GROUP, 0, None, None]


def test_a_live_copy_starts_again_only_so_often_and_not_from_a_frozen_position(monkeypatch):
    monkeypatch.setattr("shardkv.machine.group_machine.MAX_COPY_RESTARTS", 2)
    box, live = Box(GroupMachine(1)), encode_live_copy_position(b"", 1)
    codes = []
    for _ in range(3):
        box.do(LiveChunk(0, 2, b"", live, b"", b""))
        codes.append(box.do(LiveChunk(0, 2, live, b"", b"", b""))[0])
    assert codes == [Code.OK, Code.OK, Code.REFUSED]
    assert box.read(Method.READ_LIVE, 0, 2, b"\0k", 99, False)[0] == Code.BAD_REQUEST


def test_the_reply_that_a_session_keeps_may_fill_a_chunk():
    check_entry_belongs_to_shard(SESSION_POSITION_PREFIX + bytes(16), bytes(MAX_SHARD_CHUNK_BYTES), 0, 1)
    with pytest.raises(CodecError, match="a reply of"):
        check_entry_belongs_to_shard(SESSION_POSITION_PREFIX + bytes(16), bytes(MAX_SHARD_CHUNK_BYTES + 1), 0, 1)


def test_keys_still_expire_after_too_many_starts_were_dropped(monkeypatch):
    monkeypatch.setattr("shardkv.machine.expiry.MAX_CACHED_SCAN_STARTS", 0)
    box = Box(KvMachine())
    do(box, SetStep(b"{k}1", b"v", 1), SetStep(b"{k}2", b"v", 2))
    for left in (1, 0):
        box.time_ms += 1
        assert (box.do(Expire()), box.rows()) == ([Code.OK, False], left)
