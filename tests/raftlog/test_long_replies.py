"""A scope keeps a limited number of bytes of long replies. An operation whose reply is gone is not applied again."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.raftlog import sessions
from shardkv.raftlog.machine import AppliedAt, Operation, SessionRefusal, StateMachine
from shardkv.raftlog.sessions import Sessions, apply_operation, counters, export_sessions, recount_sessions
from shardkv.raftlog.types import LogId
from shardkv.store.engine import CorruptRecord
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine

SCOPE = b"scope"
MIB = 1 << 20


class Talker(StateMachine):
    """Replies with as many bytes as the command says, and counts its commands."""

    tables = sessions.TABLES
    settles_late = True
    applied = 0

    def scope(self, txn, command):
        return SCOPE

    def apply(self, txn, command, at, tick):
        self.applied += 1
        return bytes(int(command))

    def refuse(self, why, tick):
        return why.name.encode()


def at(level):
    return AppliedAt(LogId(1, 1), 0, level)


def kept_bytes(txn):
    return sum(len(reply) for name, reply in export_sessions(txn, SCOPE) if len(name) == 16)


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize(("level", "kept", "first"), [(1, 70, bytes(MIB)), (2, 53, b"EXPIRED")], ids=["1", "2"])
def test_the_oldest_long_replies_go_from_level_2_on_and_their_repeats_have_no_effect(level, kept, first):
    machine = Talker()
    operations = [Operation(client, 1, 1, 0, b"%d" % MIB) for client in range(1, 71)]
    with MemoryEngine(MemoryDisk(machine.tables)).write() as txn:
        books = Sessions(machine, txn)
        for operation in operations:
            books.apply(operation, at(level))
        assert [books.apply(operations[number], at(level)) for number in (0, -1)] == [first, bytes(MIB)]
        assert machine.applied == 70
        assert books.apply(Operation(1, 2, 2, 0, b"5"), at(level)) == bytes(5)
        books.settle()
        assert kept_bytes(txn) == (kept - (level == 1)) * MIB
        assert recount_sessions(txn, SCOPE) == (70, counters(txn, SCOPE).hash)


@pytest.mark.medium
@pytest.mark.pure
@settings(max_examples=60, deadline=None)
@given(
    st.lists(st.tuples(st.integers(1, 6), st.integers(0, 3), st.sampled_from([5, 1500, 4000])), max_size=50),
    st.integers(0, 20),
)
def test_a_peer_that_has_just_started_drops_the_same_replies_as_one_that_has_counted_them_all_along(steps, upgrade):
    with (
        pytest.MonkeyPatch.context() as patch,
        MemoryEngine(MemoryDisk(Talker.tables)).write() as steady,
        MemoryEngine(MemoryDisk(Talker.tables)).write() as restarted,
    ):
        patch.setattr(sessions, "MAX_LONG_REPLY_BYTES_PER_SCOPE", 10_000)
        books, kept = Sessions(Talker(), steady, sessions_max=4), 0
        for seq, (client, open_ones, size) in enumerate(steps, 4):
            operation = Operation(client, seq, seq - 3 * open_ones if seq > 9 else 0, seq, b"%d" % size)
            now = at(1 if seq < upgrade else 2)
            reply = apply_operation(Talker(), restarted, operation, now, sessions_max=4)
            assert books.apply(operation, now) == reply != SessionRefusal.EXPIRED.name.encode()
            before, kept = kept, kept_bytes(restarted)
            assert now.level == 1 or size == 5 or kept <= 10_000 or kept <= before + size - 2_500
        books.settle()
        assert list(steady.scan(sessions.SESSIONS_TABLE)) == list(restarted.scan(sessions.SESSIONS_TABLE))


def repeated_reply(txn, scope, op):
    """The reply that `scope` has stored for `op`. Nothing is changed."""
    machine = Talker()
    machine.scope = lambda txn, command: scope
    (reply,) = Sessions(machine, txn).verdict(op)
    return sessions._read_reply(txn, scope + op.client.to_bytes(8), op.seq) if isinstance(reply, int) else reply


@pytest.mark.parametrize(
    ("size", "rows"), [(sessions.MAX_INLINE_REPLY_BYTES, 1), (sessions.MAX_INLINE_REPLY_BYTES + 1, 2)]
)
def test_a_long_reply_has_a_row_of_its_own_until_it_is_acknowledged_and_moves_with_its_session(size, rows):
    machine, first = Talker(), Operation(7, 1, 1, 0, b"%d" % size)
    with MemoryEngine(MemoryDisk(machine.tables)).write() as txn:
        apply_operation(machine, txn, first, at(2))
        exported = list(export_sessions(txn, SCOPE))
        sessions.import_sessions(txn, b"moved", exported)
        assert len(exported) == rows and repeated_reply(txn, b"moved", first) == bytes(size)
        assert recount_sessions(txn, b"moved") == (1, counters(txn, b"moved").hash) == (1, counters(txn, SCOPE).hash)
        apply_operation(machine, txn, Operation(7, 2, 2, 0, b"1"), at(2))
        assert kept_bytes(txn) == 0 and recount_sessions(txn, SCOPE) == (1, counters(txn, SCOPE).hash)


@pytest.mark.parametrize("counted", [False, True])
def test_long_replies_go_only_above_the_limit_and_then_a_quarter_of_it(monkeypatch, counted):
    monkeypatch.setattr(sessions, "MAX_LONG_REPLY_BYTES_PER_SCOPE", 8 * 2000)
    machine, kept = Talker(), []
    with MemoryEngine(MemoryDisk(machine.tables)).write() as txn:
        books = Sessions(machine, txn)
        for client in range(1, 11):
            books = books if counted else Sessions(machine, txn)
            books.apply(Operation(client, 1, 1, 0, b"2000"), at(2))
            books.settle()
            kept.append(kept_bytes(txn) // 2000)
        assert kept[7:] == [8, 7, 8]
        assert books.apply(Operation(1, 2, 2, 0, b"1"), at(2)) == bytes(1)


def test_a_reply_whose_row_is_missing_is_damage():
    machine, operation = Talker(), Operation(7, 1, 1, 0, b"2000")
    with MemoryEngine(MemoryDisk(machine.tables)).write() as txn:
        apply_operation(machine, txn, operation, at(2))
        txn.delete(sessions.SESSIONS_TABLE, SCOPE + sessions.last_exported_row_name(txn, SCOPE))
        with pytest.raises(CorruptRecord, match="a reply is missing"):
            apply_operation(machine, txn, operation, at(2))


@pytest.mark.parametrize(("limit", "most"), [("MAX_DIRTY_SESSIONS", 2), ("MAX_CACHED_SESSION_BYTES", 2 * 37)])
def test_changed_sessions_are_written_when_memory_has_too_many(monkeypatch, limit, most):
    machine, written = Talker(), []
    with MemoryEngine(MemoryDisk(machine.tables)).write() as txn:
        for client in range(1, 5):
            apply_operation(machine, txn, Operation(client, 1, 1, 0, b"1"), at(2))
        monkeypatch.setattr(sessions, limit, most)
        books = Sessions(machine, txn)
        for client in range(1, 5):
            books.apply(Operation(client, 2, 1, 0, b"1"), at(2))
            written.append(sum(len(row) > 37 for _, row in export_sessions(txn, SCOPE)))
    assert written == [0, 0, 3, 3]


def test_a_session_is_read_again_if_its_row_has_changed_and_counted_only_if_it_is_one():
    machine, first, second = Talker(), Operation(7, 1, 1, 0, b"1"), Operation(7, 2, 1, 0, b"2")
    with MemoryEngine(MemoryDisk(machine.tables)).write() as txn:
        books = Sessions(machine, txn)
        books.apply(first, at(2))
        books.settle()
        assert Sessions(machine, txn).verdict(second) is None
        apply_operation(machine, txn, second, at(2))
        assert (books.apply(second, at(2)), machine.applied) == (bytes(2), 2)
        txn.put(sessions.SESSIONS_TABLE, SCOPE + sessions.last_exported_row_name(txn, SCOPE), b"cut off")
        with pytest.raises(CorruptRecord):
            recount_sessions(txn, SCOPE)


@pytest.mark.parametrize(("late", "client", "seen"), [(True, 8, 0), (False, 8, 1), (True, 0, 1)])
def test_a_command_sees_the_sessions_before_it_unless_its_machine_needs_none(late, client, seen):
    machine = Talker()
    machine.settles_late, machine.apply = late, lambda txn, *_: bytes(counters(txn, SCOPE).sessions)
    with MemoryEngine(MemoryDisk(machine.tables)).write() as txn:
        books = Sessions(machine, txn)
        assert [len(books.apply(Operation(one, 1, 1, 0, b""), at(2))) for one in (7, client)] == [0, seen]
