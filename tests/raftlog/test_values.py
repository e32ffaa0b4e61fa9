"""The limits of the small things that Raft is made of: memberships, the log in memory, windows and encodings."""

from dataclasses import replace

import cbor2
import pytest

from shardkv.raftlog import features
from shardkv.raftlog.codec import (
    INT_LIMIT,
    MAX_TEXT_BYTES,
    CodecError,
    decode_message,
    dumps,
    dumps_large,
    find_value_end,
    loads,
    pack_entry,
    pack_hard_state,
    pack_membership,
    read_head,
    short_repr,
    unpack_entry,
    unpack_hard_state,
    unpack_membership,
)
from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.log import LogView
from shardkv.raftlog.machine import decode_operations
from shardkv.raftlog.membership import DiskIds, decode_disk_ids, read_disk_ids
from shardkv.raftlog.storage import LOG_TABLES, CorruptLog, SlotEngine, bootstrap_entry, state_tables
from shardkv.raftlog.types import (
    HIGHEST_LEVEL,
    MAX_ENTRY_BYTES,
    MAX_VOTERS,
    ZERO_LOG_ID,
    Addition,
    HardState,
    LogId,
    Member,
    Membership,
    VotingMode,
)
from shardkv.raftlog.window import Window
from shardkv.store.engine import EngineFenced
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from tests.raftlog.core_disk import membership_of
from tests.raftlog.lone_core import TIMES, entry

THREE, FOUR = membership_of(3), membership_of(3, 1)


@pytest.mark.parametrize(
    ("name", "last_right", "first_wrong", "others"),
    [
        ("heartbeat_s", 0.25, 0.26, {}),
        ("idle_heartbeat_s", 0.125, 0.12, {}),
        ("idle_heartbeat_s", 1.5, 1.6, {"clock_drift": 0.25}),
        ("election_max_s", 0.51, 0.5, {}),
        ("storage_stall_s", 1.1, 1.0, {"storage_slow_s": 0.5}),
        ("storage_slow_s", 0.1, 0, {}),
        ("storage_slow_s", 4.9, 5.0, {}),
        ("clock_drift", 0, -0.1, {}),
        ("read_hedge_s", 0.125, 0.126, {}),
        ("read_hedge_s", 0.001, 0, {}),
        ("window_bytes", 1 << 20, (1 << 20) - 1, {}),
        *((name, 1, 0, {}) for name in ("append_bytes_max", "effects_bytes_max", "uncommitted_bytes_max")),
        *((name, 1, 0, {}) for name in ("window_messages", "reads_max", "read_rounds_max")),
    ],
)
def test_a_setting_is_taken_up_to_its_limit_and_named_beyond_it(name, last_right, first_wrong, others):
    config = RaftConfig(**TIMES | others | {name: last_right})
    with pytest.raises(ValueError, match=f"^[^:]*{name}"):
        replace(config, **{name: first_wrong})


@pytest.mark.parametrize(
    ("voters", "learners", "said"),
    [
        ([0, 1], [1], "twice"),
        ([1, 0], [], "not sorted"),
        ([0], [2, 1], "not sorted"),
        (range(MAX_VOTERS + 1), [], "at most"),
    ],
)
def test_an_impossible_membership_is_refused(voters, learners, said):
    with pytest.raises(CodecError, match=said):
        unpack_membership([[[peer, 1] for peer in some] for some in (voters, learners)])


def test_a_record_of_an_addition_goes_with_its_member_whose_number_stays_used():
    added = replace(FOUR, level=features.STORED_ADMIN_REQUESTS, additions=(Addition(3, "there"),))
    assert unpack_membership(pack_membership(added)).awaited == {3: "there"}
    removed = unpack_membership(pack_membership(replace(added, learners=(), level=features.MEMBER_CHANGES)))
    assert (removed.additions, removed.has_removed(3), removed.has_removed(4)) == ((), True, False)


def with_address(address):
    return [*pack_membership(FOUR), 4, [[3, address, 0]]]


def with_field(row, at, value):
    return [*row[:at], value, *row[at + 1 :]]


ENTRY, HARD = pack_entry(entry(1, 2)), pack_hard_state(HardState())


@pytest.mark.parametrize(
    ("decode", "right", "wrong"),
    [
        (unpack_membership, with_address("there"), [with_address(b"there"), with_address("\n")]),
        (
            unpack_entry,
            with_field(ENTRY, 0, INT_LIMIT - 1),
            [with_field(ENTRY, 0, one) for one in (INT_LIMIT, -1, True)],
        ),
        (unpack_entry, with_field(ENTRY, 2, 0), [with_field(ENTRY, 2, one) for one in (3, True)]),
        (unpack_entry, with_field(ENTRY, 5, bytes(MAX_ENTRY_BYTES)), [with_field(ENTRY, 5, "text")]),
        (
            unpack_entry,
            [1, 2, 2, HIGHEST_LEVEL + 1, 0, b"of a later level"],
            [[1, 2, 2, HIGHEST_LEVEL, 0, b"no membership"]],
        ),
        (unpack_hard_state, HARD[:5], [HARD[:6], *(with_field(HARD, 3, one) for one in (3, True))]),
        (
            decode_message,
            [9, 1, [0, [0, 0]], 0, False, b"", 2],
            [[9, 1, [0, [0, 0]], 0, False, b"", one] for one in (3, True)],
        ),
        (decode_message, [7, 1], [[], [99, 1], [7.0, 1], [7], [2, 1, 1, False, 0, 0]]),
        (
            lambda value: decode_operations(dumps([value])),
            [0, 0, 0, 0, b"", bytes(8)],
            [[1 << 63, -1, 0, 0, b""], b"sixsix"],
        ),
        (lambda value: decode_disk_ids(*value), [True, [[0, 7]]], [[1, [[0, 7]]], [True, [[0, "7"]]]]),
    ],
    ids=range(10),
)
def test_a_decoder_takes_the_last_right_value_and_none_of_its_wrong_neighbours(decode, right, wrong):
    assert decode(right)
    for value in wrong:
        with pytest.raises(CodecError):
            decode(value)


@pytest.mark.parametrize(
    "number", [0, 23, 24, 255, 256, 65535, 65536, (1 << 32) - 1, 1 << 32, (1 << 64) - 1, 1 << 64, -1]
)
def test_the_fast_encoder_and_the_reader_of_heads_agree_with_cbor_at_each_width(number):
    value = [number, *([bytes(number), [None] * number] if 0 <= number <= 256 else [])]
    assert dumps_large(value) == cbor2.dumps(value) and dumps_large(number) == cbor2.dumps(number)
    if 0 <= number < 1 << 64:
        assert read_head(cbor2.dumps(number), 0) == (0, number, len(cbor2.dumps(number)))


@pytest.mark.parametrize(
    ("value", "items"),
    [([1, [2, b"bytes"], "text"], 6), ({"a": [1]}, 4), ([bytes(MAX_TEXT_BYTES + 1), "t" * MAX_TEXT_BYTES], 3)],
    ids=range(3),
)
def test_items_and_text_are_counted_exactly(value, items):
    data = dumps(value)
    assert find_value_end(data + b"more", 0, items) == len(data) and loads(data, items) == value
    with pytest.raises(CodecError, match="items"):
        loads(data, items - 1)


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (dumps(["t" * MAX_TEXT_BYTES, "t"]), "of text"),
        (dumps([{}, bytes(MAX_TEXT_BYTES + 1)]), "of text"),
        (b"\x82\x01", "end is missing"),
    ],
    ids=range(3),
)
def test_too_much_text_and_a_missing_end_are_found_without_decoding(data, said):
    with pytest.raises(CodecError, match=said):
        find_value_end(data, 0, 99)


def test_an_error_shows_that_a_value_goes_on():
    assert (short_repr("t" * 40), short_repr("t" * 41)) == (repr("t" * 40), repr("t" * 40) + "...")


def test_only_a_new_peer_needs_its_disk_ids():
    with MemoryEngine(MemoryDisk(LOG_TABLES)).write() as txn:
        txn.put("meta", b"disks", b"damaged")
        assert read_disk_ids(txn, VotingMode.VOTER) == DiskIds({}, formed=True)
        with pytest.raises(CorruptLog, match="may not vote"):
            read_disk_ids(txn, VotingMode.FORMING)


def log_view():
    """The base is 2:3. A learner comes with entry 5."""
    added = bootstrap_entry(FOUR)._replace(id=LogId(4, 5))
    return LogView(LogId(2, 3), THREE, [entry(4, 4), added, entry(6, 6)])


def test_the_last_entry_of_a_term_may_be_the_base_but_none_before_it():
    asked = [(2, 9), (2, 3), (2, 2), (3, 9), (4, 9), (4, 4), (4, 3), (6, 5), (6, 6)]
    assert [log_view().last_index_of_term(*one) for one in asked] == [3, 3, None, None, 5, 4, None, None, 6]
    assert LogView(ZERO_LOG_ID, THREE).last_index_of_term(0, 5) is None


def test_a_slice_has_at_least_one_entry_unless_its_range_is_empty():
    log = log_view()
    assert [len(log.slice(*one)) for one in ((4, 6, 0), (4, 6, 999), (5, 4, 999), (7, 6, 999))] == [1, 3, 0, 0]


def test_a_membership_goes_with_its_entry_and_stays_through_a_compaction():
    log = log_view()
    assert [log.membership_at(index) for index in (3, 4, 5)] == [THREE, THREE, FOUR]
    with pytest.raises(ValueError, match="below the log's base"):
        log.membership_at(2)
    log.truncate(5)
    assert (log.membership, log.last) == (THREE, LogId(4, 4))
    log = log_view()
    for to in (LogId(4, 5), LogId(4, 4), LogId(6, 6)):
        log.compact(to)
        assert (log.membership, log.membership_since) == (FOUR, max(to.index, 5))


@pytest.mark.parametrize(("at", "last"), [(LogId(2, 3), 6), (LogId(6, 6), 6), (LogId(5, 5), 5)])
def test_a_snapshot_brings_its_membership_and_later_entries_stay_only_if_they_follow_it(at, last):
    log, theirs = log_view(), Membership((Member(0, 1),))
    assert log.reset(at, theirs) == (last == 6)
    assert (log.last.index, log.membership_at(at.index), log.membership) == (
        last,
        theirs,
        FOUR if at.index < 5 else theirs,
    )


def test_a_window_grows_with_fast_answers_and_shrinks_only_with_slow_ones():
    window, sizes = Window(1000, least=10), []
    for size, seconds in [(50, 0), (20, 1.0), (150, 0.5), (900, 0), (100, 2.0), (1, 9.0)]:
        window.record_round_trip(size, seconds)
        sizes.append(window.size_bytes)
    assert sizes == [200, 200, 300, 1000, 50, 10]


def test_a_slot_reads_and_writes_only_its_own_tables_and_its_engine_stays_open():
    disk = MemoryDisk(state_tables(["rows"]))
    live, spare = (SlotEngine(MemoryEngine(disk), ("rows",), slot) for slot in (0, 1))
    with live.write() as txn:
        txn.put("rows", b"a", b"1")
        txn.put("rows", b"b", b"2")
        assert txn.delete("rows", b"a") and txn.delete_range("rows", b"c", None) == 0
    live.close()
    assert (live.size_bytes(["rows"]), spare.size_bytes(["rows"])) == (live.info().used_bytes, 0)
    live.fence()
    with pytest.raises(EngineFenced):
        live.info()
