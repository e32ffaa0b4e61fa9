"""The hand-over table: total, and each of its laws; the record."""

from itertools import product

import pytest

from shardkv.config import NO_OWNER_GID
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.shards import (
    ABSENT_SHARD_RECORD,
    TRANSITION_TABLE,
    Action,
    ConfigNumComparison,
    Event,
    ShardRecord,
    State,
    compare_config_nums,
    copy_restart_count,
    decode_record,
    encode_record,
    incarnation_for_copy,
)
from shardkv.raftlog.codec import loads
from shardkv.store.engine import CorruptRecord, FormatMismatch
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Command, DeleteShard, Freeze, Install, InstallChunk, Keep, Revoke, encode_command
from shardkv.wire.shard_copy import EMPTY_SUMMARY
from tests.shardkv.boxes import Box

POSSIBLE = [
    (state, event, how)
    for state, event, how in product(State, Event, ConfigNumComparison)
    # An absent shard has num 0, and events count from 1.
    if state is not State.ABSENT or how is ConfigNumComparison.HIGHER
]


def test_the_table_is_total_over_what_can_be_and_nothing_else() -> None:
    assert set(TRANSITION_TABLE) == set(POSSIBLE)


def test_a_lower_num_is_always_stale() -> None:
    assert {TRANSITION_TABLE[key] for key in POSSIBLE if key[2] is ConfigNumComparison.LOWER} == {Action.STALE}
    assert all(TRANSITION_TABLE[key] is not Action.STALE for key in POSSIBLE if key[2] is not ConfigNumComparison.LOWER)


def test_only_what_is_served_is_frozen_and_only_at_a_higher_num() -> None:
    found = [key for key in POSSIBLE if TRANSITION_TABLE[key] is Action.FREEZE]
    assert found == [(State.SERVING, Event.FREEZE, ConfigNumComparison.HIGHER)]


def test_a_delete_never_takes_what_is_served_and_a_revoke_only_what_its_own_num_brought() -> None:
    found = {key for key in POSSIBLE if TRANSITION_TABLE[key] is Action.DELETE and key[0] is State.SERVING}
    assert found == {(State.SERVING, Event.REVOKE, ConfigNumComparison.SAME)}


@pytest.mark.parametrize("state", [state for state in State if state is not State.SERVING])
def test_after_a_delete_nothing_is_installed_under_its_num(state: State) -> None:
    box = Box(GroupMachine())
    for step in STEPS[state]:
        box.do(step)
    assert box.do(DeleteShard(0, 6)) == [Code.OK]
    assert box.do(Install(0, 6, EMPTY_SUMMARY))[0] == box.do(InstallChunk(0, 6, b"", b""))[0] == Code.REFUSED
    assert box.do(Install(0, 7, EMPTY_SUMMARY)) == [Code.OK]


def test_nothing_overwrites_what_is_served() -> None:
    for key in POSSIBLE:
        if key[0] is State.SERVING and key[1] is not Event.REVOKE:
            assert TRANSITION_TABLE[key] in (
                Action.STALE,
                Action.REFUSE,
                Action.AGAIN,
                Action.INSTALLED,
                Action.FREEZE,
                Action.KEEP,
            )


def test_an_install_replaces_every_dead_incarnation() -> None:
    for state in (State.ABSENT, State.STAGING, State.FROZEN, State.DELETED):
        assert TRANSITION_TABLE[state, Event.INSTALL, ConfigNumComparison.HIGHER] is Action.INSTALL_ANEW
        assert TRANSITION_TABLE[state, Event.CHUNK, ConfigNumComparison.HIGHER] is Action.STAGE


def test_the_answers_at_the_same_num() -> None:
    same = ConfigNumComparison.SAME
    assert TRANSITION_TABLE[State.FROZEN, Event.FREEZE, same] is Action.AGAIN
    assert TRANSITION_TABLE[State.DELETED, Event.FREEZE, same] is Action.GONE
    assert TRANSITION_TABLE[State.DELETED, Event.DELETE, same] is Action.AGAIN
    assert TRANSITION_TABLE[State.SERVING, Event.INSTALL, same] is Action.AGAIN
    assert TRANSITION_TABLE[State.SERVING, Event.DELETE, same] is Action.INSTALLED
    assert TRANSITION_TABLE[State.STAGING, Event.DELETE, same] is Action.DELETE
    assert TRANSITION_TABLE[State.SERVING, Event.FREEZE, same] is Action.REFUSE  # what is kept stays kept


def test_only_an_owner_keeps_and_only_under_the_change_that_took_it_away() -> None:
    keeps = {
        (s, how)
        for (s, event, how), action in TRANSITION_TABLE.items()
        if event is Event.KEEP and action is Action.KEEP
    }
    assert keeps == {(State.SERVING, ConfigNumComparison.HIGHER), (State.FROZEN, ConfigNumComparison.SAME)}


STEPS: dict[State, list[Command]] = {
    State.ABSENT: [],
    State.STAGING: [InstallChunk(0, 5, b"", b"")],
    State.SERVING: [Install(0, 5, EMPTY_SUMMARY)],
    State.FROZEN: [Install(0, 4, EMPTY_SUMMARY), Freeze(0, 5, NO_OWNER_GID, ())],
    State.DELETED: [Install(0, 4, EMPTY_SUMMARY), Freeze(0, 5, 2, ("b",)), DeleteShard(0, 5)],
}
EVENTS: dict[Event, type] = {
    Event.FREEZE: Freeze,
    Event.CHUNK: InstallChunk,
    Event.INSTALL: Install,
    Event.DELETE: DeleteShard,
    Event.KEEP: Keep,
    Event.REVOKE: Revoke,
}
OUTCOMES: dict[Action, tuple[Code, State | None]] = {
    Action.STALE: (Code.STALE, None),
    Action.GONE: (Code.GONE, None),
    Action.REFUSE: (Code.REFUSED, None),
    Action.AGAIN: (Code.OK, None),
    Action.INSTALLED: (Code.INSTALLED, None),
    Action.FREEZE: (Code.OK, State.FROZEN),
    Action.STAGE: (Code.OK, State.STAGING),
    Action.STAGE_ON: (Code.OK, State.STAGING),
    Action.INSTALL_ANEW: (Code.OK, State.SERVING),
    Action.INSTALL: (Code.OK, State.SERVING),
    Action.DELETE: (Code.OK, State.DELETED),
    Action.KEEP: (Code.OK, State.SERVING),
}


@pytest.mark.parametrize(("state", "event", "how"), POSSIBLE)
def test_the_machine_does_what_the_table_says(state: State, event: Event, how: ConfigNumComparison) -> None:
    box = Box(GroupMachine())
    for step in STEPS[state]:
        assert box.do(step)[0] == Code.OK
    num = {ConfigNumComparison.LOWER: 4, ConfigNumComparison.SAME: 5, ConfigNumComparison.HIGHER: 6}[how]
    command: Command = {
        Event.FREEZE: Freeze(0, num, 3, ("c",)),
        Event.CHUNK: InstallChunk(0, num, b"", b""),
        Event.INSTALL: Install(0, num, EMPTY_SUMMARY),
        Event.DELETE: DeleteShard(0, num),
        Event.KEEP: Keep(0, num),
        Event.REVOKE: Revoke(0, num),
    }[event]
    before, was = box.hash, record_of(box)
    code, after = OUTCOMES[TRANSITION_TABLE[state, event, how]]
    reply = box.do(command)
    assert reply[0] == code
    if after is None:
        assert box.hash == before
        assert record_of(box) == was
    else:
        assert record_of(box).state is after
        assert record_of(box).num == num
    # The same command again, at once, never does more.
    again = box.do(command)
    assert again[0] in (code, Code.GONE, Code.INSTALLED)
    assert record_of(box).num == (num if after is not None else was.num)
    assert loads(encode_command(command))[0] >= 16


def record_of(box: Box) -> ShardRecord:
    with box.engine.read() as txn:
        return box.machine.record(txn, 0)


def format_transitions() -> str:
    """Return `TRANSITION_TABLE` as text, with a row for each state and relation, and a column for each event."""
    heads = ["state", "num", *(event.name.lower() for event in Event)]
    lines = [heads]
    for state in State:
        for comparison in ConfigNumComparison:
            if (state, Event.FREEZE, comparison) in TRANSITION_TABLE:
                lines.append(
                    [
                        state.name.lower(),
                        comparison.value,
                        *(TRANSITION_TABLE[state, event, comparison].value for event in Event),
                    ]
                )
    widths = [max(len(line[column]) for line in lines) for column in range(len(heads))]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip() for line in lines
    )


def test_the_drawing_has_every_cell() -> None:
    lines = format_transitions().splitlines()
    assert lines[0].split() == ["state", "num", "freeze", "chunk", "install", "delete", "keep", "revoke"]
    assert len(lines) == 1 + len(POSSIBLE) // len(Event)
    assert "serving  >    freeze       refused     refused              refused      keep         refused" in lines
    assert "frozen   =    same answer  refused     refused              delete       keep         delete" in lines


def test_relation() -> None:
    assert [compare_config_nums(num, 5) for num in (4, 5, 6)] == [
        ConfigNumComparison.LOWER,
        ConfigNumComparison.SAME,
        ConfigNumComparison.HIGHER,
    ]


RECORDS = [
    ShardRecord(
        State.SERVING,
        3,
        incarnation_for_copy(3),
        7,
        100,
        (1 << 128) - 1,
        changes=9,
        removed=8,
        time_ms=1 << 50,
        ahead_ms=7,
    ),
    ShardRecord(State.SERVING),
    ShardRecord(State.STAGING, 3, incarnation_for_copy(3, 2), 7, 100, 5, position=b"\0key"),
    ShardRecord(State.FROZEN, (1 << 48) - 1, incarnation_for_copy(2), 7, 100, 5, gid=9, addresses=("a:1", "b:2")),
    ShardRecord(State.DELETED, 3, incarnation_for_copy(2), gid=0, addresses=()),
]


@pytest.mark.parametrize("record", RECORDS)
def test_a_record_comes_back_as_it_was(record: ShardRecord) -> None:
    assert decode_record(4, encode_record(record)) == record


def test_the_record_of_format_2() -> None:
    record = ShardRecord(
        State.FROZEN, 3, incarnation_for_copy(2), 7, 100, 5, 9, ("a",), changes=4, removed=2, time_ms=1, ahead_ms=6
    )
    head = "03000000000003" + "0000000000020000" + "0000000000000007" + "0000000000000064" + "00" * 15 + "05"
    counts, tail = "0000000000000004" + "0000000000000002" + "0000000000000001" + "0000000000000006", "8209816161"
    assert encode_record(record).hex() == "02" + head + counts + tail
    assert decode_record(4, encode_record(record)) == record


def test_a_damaged_record_is_named_and_a_later_one_refused() -> None:
    good = encode_record(RECORDS[3])
    for damaged in (b"", good[:20], good[:-1], good + b"x", good[:1] + b"\x09" + good[2:]):
        with pytest.raises(CorruptRecord, match="shards"):
            decode_record(4, damaged)
    with pytest.raises(FormatMismatch, match="version 4; this is version 3"):
        decode_record(4, b"\x04" + good[1:])


def test_incarnations_are_used_once() -> None:
    assert incarnation_for_copy(3) > incarnation_for_copy(2, 65535)
    assert copy_restart_count(ABSENT_SHARD_RECORD._replace(incarnation=incarnation_for_copy(3, 7))) == 7
    with pytest.raises(AssertionError, match="was started again 65536 times"):
        incarnation_for_copy(3, 65536)
