"""Transactions and expiry at the state machine: against the model, and what a table cannot show by itself."""

from __future__ import annotations

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from shardkv.config import shard_of
from shardkv.machine import versioned
from shardkv.machine.expiry import MAX_ROWS_PER_EXPIRE
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import MIN_EXPIRE_INTERVAL_MS, KvMachine
from shardkv.raftlog.machine import Alarm, Operation
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_STEPS, MAX_VALUE_BYTES
from shardkv.wire.protocol import (
    KEEP_TTL,
    AddStep,
    AppendStep,
    Check,
    Command,
    Delete,
    DeleteStep,
    Expire,
    ExpireStep,
    Freeze,
    GetStep,
    InstallChunk,
    Keep,
    Method,
    Put,
    RaiseFloor,
    SetStep,
    Step,
    Transact,
    encode_command,
)
from tests.shardkv.boxes import Box, install_empty, move
from tests.shardkv.model import Model

pytestmark = pytest.mark.virtual


def box() -> Box:
    return Box(KvMachine())


def do(b: Box, *steps: Step, when: tuple[Check, ...] = (), otherwise: tuple[Step, ...] = ()) -> object:
    """The results of a transaction, or the code of its error."""
    reply = b.do(Transact(when, steps, otherwise))
    return reply[1] if reply[0] == Code.OK else reply[0]


# --- against the model ------------------------------------------------------------------------------------------------

KEYS = [b"a", b"b", b"c"]
KEY = st.sampled_from(KEYS)
VALUE = st.sampled_from([b"", b"1", b"42", b"x"])
TTL = st.sampled_from([None, 1, 10, 50])
CHECKS = st.lists(st.builds(Check, KEY, st.none() | st.integers(0, 4), st.none() | VALUE), max_size=2).map(tuple)


@st.composite
def steps(draw: st.DrawFn) -> tuple[Step, ...]:
    """At most one step for each key, so that the model can stay simple."""
    found: list[Step] = []
    for key in draw(st.lists(KEY, unique=True, max_size=3)):
        found.append(
            draw(
                st.one_of(
                    st.just(GetStep(key)),
                    st.just(DeleteStep(key)),
                    st.builds(SetStep, st.just(key), VALUE, TTL | st.just(KEEP_TTL)),
                    st.builds(AddStep, st.just(key), st.integers(0, 5)),
                    st.builds(AppendStep, st.just(key), VALUE),
                    st.builds(ExpireStep, st.just(key), TTL),
                )
            )
        )
    return tuple(found)


TRANSACTIONS = st.builds(Transact, CHECKS, steps(), steps()).filter(lambda command: any(command))
COMMANDS = st.one_of(
    TRANSACTIONS,
    TRANSACTIONS,
    st.builds(Put, KEY, VALUE, st.none() | st.integers(0, 4)),
    st.builds(Delete, KEY, st.none() | st.integers(0, 4)),
    st.just(Expire()),
)


@pytest.mark.slow
@settings(deadline=None, max_examples=200)
@given(st.lists(st.tuples(COMMANDS, st.integers(0, 20)), max_size=30))
@example([(Put(b"a", b""), 0), (Transact((), (ExpireStep(b"a", 1), AddStep(b"a", 1))), 0)])  # the time had moved
def test_the_machine_does_what_the_model_does(commands: list[tuple[Put | Delete | Transact | Expire, int]]) -> None:
    """Two peers apply the same log. The second one forgets its caches at each step."""
    one, two, model = box(), box(), Model()
    for command, pause_ms in commands:
        one.time_ms += pause_ms
        two.time_ms = one.time_ms
        two.machine = KvMachine()
        reply = one.do(command)
        assert reply[: 1 if reply[0] == Code.NOT_A_NUMBER else None] == model.do(command, one.time_ms)
        assert (two.do(command), two.hash) == (reply, one.hash)
        for key in KEYS:
            gone = model.expires.get(key, one.time_ms) <= model.time[0] and key in model.expires
            assert one.get(key) == ([Code.OK, *model[key]] if key in model and not gone else [Code.NO_KEY])
    with one.engine.read() as txn:
        record = one.machine.record(txn, 0)
        assert (record.changes, record.removed, record.time_ms) == (model.changes[0], model.removed[0], model.time[0])
        assert len(list(txn.scan(versioned.EXPIRY_TABLE))) == len(model.expires)
        assert record.rows == len(model)


# --- versions ---------------------------------------------------------------------------------------------------------


def test_an_old_version_never_fits_a_new_key() -> None:
    b = box()
    assert b.do(Put(b"lock", b"first", 0)) == [Code.OK, 1]
    assert b.do(Delete(b"lock")) == [Code.OK, 1]
    assert b.do(Put(b"lock", b"second", 0)) == [Code.OK, 3]
    assert b.do(Put(b"lock", b"late", 1)) == [Code.VERSION, 3]


def test_versions_only_grow_when_a_shard_moves() -> None:
    a, b = Box(GroupMachine(shards=1)), Box(GroupMachine(shards=1))
    install_empty(a, shards=1)
    a.do(Put(b"k", b"v"))
    a.do(Delete(b"k"))
    move(a, b, 0, 2)
    assert b.do(Put(b"k", b"v")) == [Code.OK, 3]


# --- transactions -----------------------------------------------------------------------------------------------------


def test_all_steps_or_none() -> None:
    b = box()
    assert do(b, SetStep(b"name", b"ann"), AddStep(b"count", 1)) == [True, 1, 1]
    before = b.hash
    assert do(b, SetStep(b"name", b"bob"), AddStep(b"name", 1)) == Code.NOT_A_NUMBER
    assert b.hash == before
    wrong = (Check(b"name", 7),)
    assert do(b, DeleteStep(b"name"), when=wrong, otherwise=(GetStep(b"name"),)) == [False, [b"ann", 1, None]]
    assert do(b, SetStep(b"x", b"1"), SetStep(b"x", b"2"), GetStep(b"x"), DeleteStep(b"x"), GetStep(b"x")) == [
        True,
        1,
        1,
        [b"2", 1, None],
        1,
        None,
    ]


@pytest.mark.parametrize(
    ("stored", "amount", "wanted"),
    [
        (b"9223372036854775806", 1, [True, (1 << 63) - 1]),
        (b"9223372036854775807", 1, Code.NOT_A_NUMBER),
        (b"-9223372036854775808", -1, Code.NOT_A_NUMBER),
        (b"-5", 5, [True, 0]),
        *((text, 1, Code.NOT_A_NUMBER) for text in (b"", b"007", b"-0", b"1.5", b" 1", b"1_0", b"9" * 400)),
    ],
)
def test_numbers_have_64_bits_and_one_way_to_write_them(stored: bytes, amount: int, wanted: object) -> None:
    b = box()
    b.do(Put(b"n", stored))
    assert do(b, AddStep(b"n", amount)) == wanted


def test_the_keys_of_a_transaction_are_in_one_shard() -> None:
    b = Box(GroupMachine())
    install_empty(b)
    assert shard_of(b"a", 12) != shard_of(b"b", 12)
    assert do(b, AddStep(b"a", 1), AddStep(b"b", 1)) == Code.SEVERAL_SHARDS
    assert do(b, AddStep(b"a{x}", 1), AddStep(b"b{x}", 1)) == [True, 1, 1]


def test_a_transaction_inside_of_another_one() -> None:
    """Its checks see what the steps before it did. Only what it decides on is done."""
    b = box()
    missing = Transact((Check(b"a", version=0),), (SetStep(b"a", b"1"), AddStep(b"n", 1)), (GetStep(b"a"),))
    assert do(b, missing, missing, DeleteStep(b"a"), missing) == [
        True,
        [True, 1, 1],
        [False, [b"1", 1, None]],
        1,
        [True, 1, 2],
    ]
    assert do(b, missing, AddStep(b"a", 5)) == [True, [False, [b"1", 1, None]], 6]
    text = Transact((Check(b"a", value=b"6"),), (SetStep(b"a", b"x"), SetStep(b"b", b"y")))
    assert do(b, text, AddStep(b"a", 1)) == Code.NOT_A_NUMBER
    assert b.get(b"a")[1] == b"6" and b.get(b"b") == [Code.NO_KEY]
    assert do(b, text, GetStep(b"b")) == [True, [True, 3, 1], [b"y", 1, None]]


def test_a_transaction_has_limits() -> None:
    b = box()
    assert b.do(Transact((), tuple(AddStep(b"n", 1) for _ in range(MAX_STEPS + 1))))[0] == Code.TOO_LARGE
    assert b.do(Transact((), ()))[0] == Code.TOO_LARGE
    for key in (b"a", b"b"):
        b.do(Put(key, bytes(MAX_VALUE_BYTES * 2 // 3)))
    assert do(b, GetStep(b"a"), GetStep(b"b")) == Code.TOO_LARGE
    assert do(b, AppendStep(b"a", bytes(MAX_VALUE_BYTES * 2 // 3))) == Code.TOO_LARGE


def test_only_transactions_that_may_need_room_grow() -> None:
    grows = KvMachine().grows
    assert grows(encode_command(Transact((), (AddStep(b"n", 1),))))
    release = Transact((Check(b"lock", 3),), (DeleteStep(b"lock"),))
    assert not grows(encode_command(release)) and not grows(encode_command(Transact((), (release, release))))
    assert grows(encode_command(Transact((), (Transact((), (AddStep(b"n", 1),)), release))))
    assert not grows(encode_command(Expire()))


def test_long_replies_move_with_their_shard_and_go_when_they_are_acknowledged() -> None:
    """Two replies of 600 kB in one session are more than a page of a move."""
    a, b = Box(GroupMachine(shards=1)), Box(GroupMachine(shards=1))
    install_empty(a, shards=1)
    take = encode_command(Transact((), (GetStep(b"k"), DeleteStep(b"k"))))
    replies = []
    for seq in (1, 2):
        a.do(Put(b"k", b"%d" % seq * 600_000))
        replies.append(a.run(Operation(7, seq, 1, 0, take)))
    assert len(replies[1][1][1][0]) == 600_000
    move(a, b, 0, 2)
    assert [b.run(Operation(7, seq, 1, 0, take)) for seq in (1, 2)] == replies
    rows = b.rows()
    b.run(Operation(7, 3, 3, 0, encode_command(Put(b"k", b""))))
    assert b.rows() == rows - 2 + 1


# --- expiry -----------------------------------------------------------------------------------------------------------


def test_a_key_expires_by_the_time_of_the_log_only() -> None:
    b = box()
    do(b, SetStep(b"k", b"v", 100), SetStep(b"other", b"v"))
    with b.engine.read() as txn:
        alarm = b.machine.alarm(txn)
    assert alarm == Alarm(b.time_ms + 100, encode_command(Expire()))
    b.time_ms += 100
    assert b.get(b"k") == [Code.OK, b"v", 1]
    assert b.read(Method.TTL, b"k") == [Code.OK, 100]
    assert b.do(Expire()) == [Code.OK, False]
    assert b.get(b"k") == b.read(Method.TTL, b"k") == [Code.NO_KEY]
    assert b.read(Method.SCAN, 0, b"", None, 9, 99) == [Code.OK, [[b"other", b"v", 1]], False]
    with b.engine.read() as txn:
        assert b.machine.alarm(txn) is None


def test_time_never_runs_back() -> None:
    b = box()
    do(b, SetStep(b"k", b"v", 100))
    b.time_ms += 100
    b.do(Expire())
    b.time_ms -= 1_000
    do(b, SetStep(b"k", b"v", 100))
    b.time_ms += 1_000 + 99
    assert do(b, GetStep(b"k")) == [True, [b"v", 3, 1]]


def test_many_keys_expire_at_once_but_are_removed_in_steps() -> None:
    b = box()
    count = 3 * MAX_ROWS_PER_EXPIRE - 1
    for at in range(0, count, 100):
        do(b, *(SetStep(b"%06d" % number, b"v", 10) for number in range(at, min(at + 100, count))))
    b.time_ms += 10
    left = []
    while True:
        reply = b.do(Expire())
        assert b.get(b"%06d" % (count - 1)) == [Code.NO_KEY]
        with b.engine.read() as txn:
            left.append(b.machine.record(txn, 0).rows)
        if not reply[1]:
            break
        rows, start = [], b""
        while True:
            _, page, more = b.read(Method.SCAN, 0, start, None, 9, 99)
            rows += [row for row in page if row[1] is not None]
            if not more:
                break
            start = page[-1][0] + b"\0"
        assert not rows
    assert left == [count - MAX_ROWS_PER_EXPIRE, count - 2 * MAX_ROWS_PER_EXPIRE, 0]


def test_a_frozen_shard_expires_nothing_and_takes_its_time_along() -> None:
    a, b = Box(GroupMachine(shards=1)), Box(GroupMachine(shards=1))
    install_empty(a, shards=1)
    do(a, SetStep(b"short", b"v", 10), SetStep(b"long", b"v", 1_000))
    a.time_ms += 20
    a.do(Expire())
    b.time_ms -= 900_000  # the clock of the other group is far behind
    move(a, b, 0, 2)
    b.do(Expire())
    assert b.get(b"long") == [Code.OK, b"v", 1]
    assert b.read(Method.TTL, b"long") == [Code.OK, 980]
    b.time_ms += 979
    b.do(Expire())
    assert b.get(b"long") == [Code.OK, b"v", 1]
    b.time_ms += 1
    assert b.do(Expire()) == [Code.OK, False]
    assert b.get(b"long") == [Code.NO_KEY]


def test_a_frozen_shard_waits_for_nothing() -> None:
    a, b = Box(GroupMachine(shards=1)), Box(GroupMachine(shards=1))
    install_empty(a, shards=1)
    do(a, SetStep(b"k", b"v", 10))
    b.do(InstallChunk(0, 2, b"", b""))
    a.do(Freeze(0, 2, 2, ("b-0",)))
    a.time_ms += 10
    with a.engine.read() as txn:
        assert a.machine.alarm(txn) is None
    a.do(Expire())
    a.do(Keep(0, 2))
    assert a.get(b"k") == [Code.OK, b"v", 1]
    with a.engine.read() as txn:
        assert a.machine.alarm(txn) == Alarm(a.time_ms + MIN_EXPIRE_INTERVAL_MS, encode_command(Expire()))


def test_one_expire_has_a_limit_over_all_shards() -> None:
    """Also for the shards behind the first one that has more than enough."""
    b = Box(GroupMachine(shards=3))
    install_empty(b, shards=3)
    for number in range(4 * MAX_ROWS_PER_EXPIRE):
        do(b, SetStep(b"%d" % number, b"v", 10))
    b.time_ms += 10
    with b.engine.read() as txn:
        before = sum(b.machine.record(txn, shard).rows for shard in range(3))
    assert b.do(Expire()) == [Code.OK, True]
    with b.engine.read() as txn:
        assert sum(b.machine.record(txn, shard).rows for shard in range(3)) == before - MAX_ROWS_PER_EXPIRE
    assert all(b.get(b"%d" % number) == [Code.NO_KEY] for number in range(0, 4 * MAX_ROWS_PER_EXPIRE, 50))


def test_a_small_transaction_does_no_huge_work() -> None:
    b = box()
    for number in range(5):
        b.do(Put(b"%d" % number, bytes(MAX_VALUE_BYTES)))
    assert do(b, *(ExpireStep(b"%d" % number, 1000) for number in range(5))) == Code.TOO_LARGE


FEW_KEYS = st.sampled_from([b"a", b"b", b"c", b"d"])
PUTS = st.lists(st.builds(SetStep, FEW_KEYS, st.binary(max_size=3), st.none()), min_size=1, max_size=3)
OTHERS = st.one_of(
    st.builds(Delete, FEW_KEYS, st.none()),
    st.builds(RaiseFloor, st.integers(1, 20), st.none()),
    FEW_KEYS.map(lambda key: Transact((), (SetStep(key, b"short", 15),))),
)
LARGE = [[SetStep(b"%d" % number, bytes(MAX_VALUE_BYTES))] for number in range(5)]


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.lists(PUTS | OTHERS, max_size=10))
@example([*LARGE, *([SetStep(b"%d" % number, b"") for number in range(count)] for count in (5, 4))])
def test_steps_that_only_store_do_the_same_with_and_without_a_check(script: list[list[SetStep] | Command]) -> None:
    """Without a check they take a shorter way."""
    short, long = box(), box()
    for one in script:
        if isinstance(one, list):
            assert short.do(Transact((), tuple(one))) == long.do(Transact((Check(b"missing", 0),), tuple(one)))
        else:
            assert short.do(one) == long.do(one)
        assert short.hash == long.hash and short.rows() == long.rows()
        assert short.read(Method.WATCH, 0, b"", False, 0) == long.read(Method.WATCH, 0, b"", False, 0)
        short.time_ms = long.time_ms = long.time_ms + 10
