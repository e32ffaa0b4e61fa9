"""Exactly-once sessions: a repeated operation gets the old reply and is not applied again (Raft thesis, section 6.3).

A client sends an operation again if the reply was lost. So the state machine remembers the replies to each client's
last operations. This memory is a *session*. Sessions are a part of the replicated state: all peers have the same
ones.

A session belongs to a *scope*, for example to one shard's rows in one group. The state machine names the scope of
each command (`StateMachine.scope`). All scopes of a machine have names of the same length. For each shard, a client
keeps three numbers and sends them with an operation. If it sends the operation again, it repeats them:

* `seq`: the number of the operation. Each new operation gets a new one.
* `acked_below`: the client has all replies to operations below this number.
* `as_of`: the greatest tick that the client had seen in this scope when it first sent the operation.

The rules:

1. **Tick.** Each scope counts the operations that were applied under sessions. This count is its `tick`. Each reply
   contains the tick of its operation.
2. **Repeat.** If the session remembers the operation's number, the client gets the remembered reply. Nothing else
   happens.
3. **Eviction.** A scope has at most `MAX_SESSIONS_PER_SCOPE` sessions. A new one replaces the least recently used one.
   Ticks decide which one that is, never a clock. `horizon` is the greatest last tick of all evicted sessions.
4. **Expiry.** An operation of a client without a session is refused if `as_of` < `horizon`: an evicted session may
   have applied it already. If `as_of` >= `horizon`, the operation is new. Had it been applied, its tick would be
   above `as_of`, and its session would still exist. A session keeps the `horizon` that the scope had when the session
   began, and refuses unknown operations with an older `as_of`. Otherwise a late copy of an operation of the client's
   previous session would be applied again.
5. **Window.** An operation is refused if its number is not in `acked_below` ..
   `acked_below + MAX_UNACKED_OPERATIONS - 1`. Above that, the client must first get the reply to its oldest operation.
   Below it, the client has the reply already, so nobody waits for this copy.
6. **Long replies.** From level 2 on, a scope keeps at most `MAX_LONG_REPLY_BYTES_PER_SCOPE` of them. Above that, the
   least recently used sessions lose theirs, a quarter of the limit at a time: level 1 may have left gigabytes. Such a
   session still knows the operation's number, so a repeat is refused as in rule 4, and never applied again.

Format (version 1, big-endian; a part of the machine's snapshots):

    sessions        scope              [tick u64, horizon u64, number of sessions u64, sum of hashes 16 bytes]
    sessions        scope, client u64  [last tick u64, horizon at its beginning u64, acked_below u64,
                                                 then per reply: seq u64, length u32, reply]
    sessions        scope, client u64, seq u64   a reply of more than `MAX_INLINE_REPLY_BYTES`; its session has only the
                                                 length, plus 2^31. The length is 0 if the reply is gone
    session_order   scope, tick u64, client u64     empty; one per session, tick <= its last tick

`session_order` finds the least recently used session. It is corrected only during an eviction: a row whose tick is
not its session's last tick moves to the right place. So an ordinary operation writes only its session and its scope.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from hashlib import blake2b
from operator import itemgetter
from struct import Struct
from struct import error as StructError
from typing import NamedTuple

from shardkv.raftlog import features
from shardkv.raftlog.hooks import hooks_of
from shardkv.raftlog.machine import AppliedAt, Operation, SessionRefusal, StateMachine
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.store.engine import CorruptRecord, ReadTxn, WriteTxn
from shardkv.store.records import prefix_stop, u64

SESSIONS_TABLE = "sessions"
SESSION_ORDER_TABLE = "session_order"
TABLES = (SESSIONS_TABLE, SESSION_ORDER_TABLE)
"""A state machine with sessions must have these tables."""

MAX_SESSIONS_PER_SCOPE = 4096
"""The most sessions in a scope. It is a part of the format: all peers of a group must use the same value."""

MAX_UNACKED_OPERATIONS = 128
"""The most operations of one client in one scope whose replies it has not acknowledged. A part of the format."""

MAX_INLINE_REPLY_BYTES = 1024
"""Longer replies have a row of their own, so that a session never becomes large. A part of the format."""

MAX_LONG_REPLY_BYTES_PER_SCOPE = 66 << 20
"""The most bytes of long replies (above `MAX_INLINE_REPLY_BYTES`) that a scope keeps. That is enough for the longest
replies to all writes that one client can have outstanding. A part of the format."""

DROPPED_REPLY_LENGTH = 0
"""In a session, the length of a long reply that is no longer kept."""

MAX_DIRTY_SESSIONS = 1024
"""The maximum number of changed sessions that are kept in memory before they are written. Writing them takes a few
milliseconds."""
MAX_CACHED_SESSIONS = 8192
"""The maximum number of decoded sessions that are cached in memory, to save time."""
MAX_CACHED_SESSION_BYTES = 4 << 20
"""The limit on the bytes of the changed sessions in memory, and separately on those of the cached ones. One session can
have 128 KiB."""

_SCOPE_COUNTERS_STRUCT = Struct(">QQQ16s")
_SESSION_HEADER_STRUCT = Struct(">QQQ")
_REPLY_HEADER_STRUCT = Struct(">QI")
_SEPARATE_ROW_FLAG = 1 << 31
_HASH_SUM_MASK = (1 << 128) - 1
_CLIENT_ID_BYTES = 8
_seq_of_reply = itemgetter(0)


@dataclass(slots=True)
class Counters:
    """The record of a scope. `hash` is the sum of the hashes of its sessions, modulo 2^128."""

    tick: int = 0
    horizon: int = 0
    sessions: int = 0
    hash: int = 0

    @property
    def digest(self) -> bytes:
        """The hash as 16 bytes."""
        return (self.hash & _HASH_SUM_MASK).to_bytes(16, "big")


@dataclass(slots=True)
class Session:
    """The session of one client. `horizon` is the scope's when the session began. `replies` has the (sequence number,
    reply) pairs that the client has not acknowledged, in order. For a long reply, which has a row of its own, it has
    only the length."""

    last_tick: int
    horizon: int
    acked_below: int
    replies: list[tuple[int, bytes | int]]

    def remember(self, op: Operation, reply: bytes | int, tick: int) -> list[int]:
        """Remember `reply` to the operation `op`, and drop the replies that the client has acknowledged. Return the
        sequence numbers of the dropped replies that have a row of their own."""
        self.last_tick = tick
        if op.acked_below > self.acked_below:
            self.acked_below = op.acked_below
        acked_below, replies = self.acked_below, self.replies
        apart = []
        while replies and replies[0][0] < acked_below:
            seq, old = replies.pop(0)
            if type(old) is int and old != DROPPED_REPLY_LENGTH:
                apart.append(seq)
        if replies and op.seq < replies[-1][0]:
            insort(replies, (op.seq, reply), key=_seq_of_reply)
        else:
            replies.append((op.seq, reply))
        return apart

    def long_replies(self) -> list[tuple[int, int]]:
        """Return the number and the length of each reply that has a row of its own."""
        return [(seq, reply) for seq, reply in self.replies if isinstance(reply, int) and reply != DROPPED_REPLY_LENGTH]


class StoredReply(NamedTuple):
    """The stored result of an operation that was applied before: its reply, or the length of the reply if that has a
    row of its own."""

    reply: bytes | int


# --- records ---------------------------------------------------------------------------------------------------------


class BadSession(ValueError):
    """The bytes are not a session of this format."""


def encode_session(session: Session) -> bytes:
    """Return the payload of a session's row."""
    payload = _SESSION_HEADER_STRUCT.pack(session.last_tick, session.horizon, session.acked_below)
    for seq, reply in session.replies:
        payload += (
            _REPLY_HEADER_STRUCT.pack(seq, reply | _SEPARATE_ROW_FLAG)
            if isinstance(reply, int)
            else _REPLY_HEADER_STRUCT.pack(seq, len(reply)) + reply
        )
    return payload


def decode_session(payload: bytes) -> Session:
    """Decode a session's row. Raises `BadSession`, which means corruption if the row comes from this peer's tables, and
    a bad request otherwise."""
    try:
        last_tick, horizon, acked_below = _SESSION_HEADER_STRUCT.unpack_from(payload)
        replies: list[tuple[int, bytes | int]] = []
        at = _SESSION_HEADER_STRUCT.size
        while at < len(payload):
            seq, length = _REPLY_HEADER_STRUCT.unpack_from(payload, at)
            if length & _SEPARATE_ROW_FLAG:
                at += _REPLY_HEADER_STRUCT.size
                replies.append((seq, length ^ _SEPARATE_ROW_FLAG))
                continue
            at += _REPLY_HEADER_STRUCT.size + length
            if at > len(payload):
                raise BadSession(f"a reply of {length} bytes ends {at - len(payload)} bytes after the session")
            replies.append((seq, payload[at - length : at]))
    except StructError as error:
        raise BadSession(f"a session of {len(payload)} bytes is cut off: {error}") from error
    return Session(last_tick, horizon, acked_below, replies)


def _session_hash(name: bytes, payload: bytes) -> int:
    return int.from_bytes(blake2b(name + payload, digest_size=16).digest(), "big")


def counters(txn: ReadTxn, scope: bytes) -> Counters:
    """Read the scope's record; all zeros for a new scope."""
    payload = txn.get(SESSIONS_TABLE, scope)
    if payload is None:
        return Counters()
    tick, horizon, sessions, digest = _SCOPE_COUNTERS_STRUCT.unpack(payload)
    return Counters(tick, horizon, sessions, int.from_bytes(digest, "big"))


def recount_sessions(txn: ReadTxn, scope: bytes) -> tuple[int, int]:
    """Count the sessions of a scope and add up their hashes. The scope's record should say the same. Raises
    `CorruptRecord` for a row that is not a session."""
    number = total = 0
    for key, payload in txn.scan(SESSIONS_TABLE, scope + b"\0", prefix_stop(scope)):
        name = key[len(scope) :]
        if len(name) == _CLIENT_ID_BYTES:
            decode_stored_session(key, payload)
            number += 1
        total = (total + _session_hash(name, payload)) & _HASH_SUM_MASK
    return number, total


def _put_counters(txn: WriteTxn, scope: bytes, found: Counters) -> None:
    txn.put(SESSIONS_TABLE, scope, _SCOPE_COUNTERS_STRUCT.pack(found.tick, found.horizon, found.sessions, found.digest))


# --- exactly once ----------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class _CachedSession:
    """A session, and its row as it was last read or written."""

    session: Session
    payload: bytes = b""
    hash: int = 0


class Sessions:
    """The layer that applies operations, each only once if it has a session.

    Sessions, the counters of scopes and the machine's own data may change again and again, so they are kept in
    memory. `settle` writes them. Call it before anybody else reads the tables, and before a commit. `sessions_max`
    must be the same on all peers for the whole life of the group.
    """

    def __init__(self, machine: StateMachine, txn: WriteTxn, *, sessions_max: int = MAX_SESSIONS_PER_SCOPE) -> None:
        self._machine = machine
        self._hooks = hooks_of(machine)
        self._txn = txn
        self._sessions_max = sessions_max
        self._counters: dict[bytes, Counters] = {}
        """The counters that have changed, by scope."""
        self._changed: dict[bytes, _CachedSession] = {}
        """The sessions that have changed, by scope and client."""
        self._known: dict[bytes, _CachedSession] = {}
        """Decoded sessions. They can be used if their row in the table is still the same."""
        self._long_bytes: dict[bytes, int] = {}
        """The bytes of the long replies of some scopes. They are counted when they are first needed."""
        self._read_bytes = self._written_bytes = 0
        """The bytes of the rows that came into `_changed`, and into `_known`."""

    def apply(self, op: Operation, at: AppliedAt) -> bytes:
        """Apply one operation of the entry at `at`, and return the encoded reply."""
        machine, txn = self._machine, self._txn
        client, command = op.client, op.command
        # An operation without a client, or a command without a scope, needs no session.
        scope = machine.scope(txn, command) if client else None
        # A command that the entry's level does not know gets no session, as in the programs of that level.
        # Only our own machines have the hook that tells, and at the newest level there is no need to ask.
        if scope is None or (
            at.level < HIGHEST_LEVEL and self._hooks and not self._hooks._knows(txn, command, at.level)
        ):
            self.settle()  # the command may read or change what is in memory
            return machine.apply(txn, command, at, None)
        counted = self._counters.get(scope) or counters(txn, scope)
        key = scope + client.to_bytes(_CLIENT_ID_BYTES, "big")
        row = self._changed.get(key) or self._read(key)
        verdict = judge_operation(counted, None if row is None else row.session, op)
        if verdict is None:  # a new operation
            reply = machine.apply(txn, command, at, counted.tick + 1)
            if row is None:
                row = self._begin(scope, key, counted)
            counted.tick += 1
            kept: bytes | int = reply
            if len(reply) > MAX_INLINE_REPLY_BYTES:
                kept = len(reply)  # the session is rewritten with each operation, so it keeps only the length
                _put_reply(txn, key, op.seq, reply, counted)
                self._count_long_reply_bytes(scope, kept)
            # Long replies that the client has now acknowledged lose their rows.
            for seq in row.session.remember(op, kept, counted.tick):
                self._count_long_reply_bytes(scope, -_drop_reply(txn, key, seq, counted))
            self._counters[scope] = counted
            self._changed[key] = row
            # Rule 6. At a lower level all replies stay, because older programs must reach the same state.
            if len(reply) > MAX_INLINE_REPLY_BYTES and at.level >= features.SESSION_REPLY_LIMIT:
                self._limit_long_replies(scope, counted)
            if not machine.settles_late:
                self.settle()  # the machine's next command may read what is still in memory
            elif len(self._changed) > MAX_DIRTY_SESSIONS or self._read_bytes > MAX_CACHED_SESSION_BYTES:
                # This machine's commands read no sessions, so they are written here only to bound the memory.
                self._write_sessions()
            return reply
        if isinstance(verdict, SessionRefusal):
            return machine.refuse(verdict, counted.tick)
        # A repeat (rule 2). A number stands for a long reply.
        return _read_reply(txn, key, op.seq) if isinstance(verdict.reply, int) else verdict.reply

    def verdict(self, op: Operation) -> StoredReply | SessionRefusal | None:
        """Return what `apply` would do with `op` now: a `StoredReply`, a refusal, or None if it would be applied (see
        `judge_operation`). It needs no `settle` first."""
        scope = self._machine.scope(self._txn, op.command) if op.client else None
        if scope is None:
            return None
        key = scope + u64(op.client)
        row = self._changed.get(key) or self._read(key)
        counted = self._counters.get(scope) or counters(self._txn, scope)
        return judge_operation(counted, None if row is None else row.session, op)

    def _count_long_reply_bytes(self, scope: bytes, size_bytes: int) -> None:
        if scope in self._long_bytes:  # any other is counted from its table when that is needed
            self._long_bytes[scope] += size_bytes

    def _limit_long_replies(self, scope: bytes, counted: Counters) -> None:
        """Drop long replies by rule 6. The result depends only on the tables, not on whether the bytes were counted
        before."""
        # A scope that is not counted yet may be over the limit, so it is counted below.
        if self._long_bytes.get(scope, MAX_LONG_REPLY_BYTES_PER_SCOPE + 1) <= MAX_LONG_REPLY_BYTES_PER_SCOPE:
            return
        self._write_sessions()
        oldest_first = sorted(_scan_long_reply_sizes(self._txn, scope))
        total = sum(size for *_, size in oldest_first)
        # The count may show that nothing must go. Otherwise a fixed amount goes: enough to make this search rare, and
        # little enough to keep one operation short.
        most = total if total <= MAX_LONG_REPLY_BYTES_PER_SCOPE else total - MAX_LONG_REPLY_BYTES_PER_SCOPE // 4
        for _, key, seq, _ in oldest_first:
            if total <= most:
                break
            row = self._changed.get(key) or self._read(key)
            assert row is not None, f"session {key.hex()} was read a moment ago"
            total -= _drop_reply(self._txn, key, seq, counted)
            row.session.replies = [
                (number, DROPPED_REPLY_LENGTH if number == seq else reply) for number, reply in row.session.replies
            ]
            self._changed[key] = row
        self._long_bytes[scope] = total

    def _read(self, key: bytes) -> _CachedSession | None:
        payload = self._txn.get(SESSIONS_TABLE, key)
        if payload is None:
            return None
        self._read_bytes += len(payload)
        row = self._known.get(key)
        if row is None or row.payload != payload:
            row = _CachedSession(decode_stored_session(key, payload), payload, _session_hash(key[-8:], payload))
        return row

    def _begin(self, scope: bytes, key: bytes, counted: Counters) -> _CachedSession:
        """Begin a new session. If there are too many, the least recently used one is removed."""
        # Sessions that are evicted now belong to other clients, so the horizon before this is right for this one.
        row = _CachedSession(Session(0, counted.horizon, 0, []))
        # `_evict_lru_session` reads the tables, so they must have each session's last tick.
        if counted.sessions >= self._sessions_max:
            self._write_sessions()
        while counted.sessions >= self._sessions_max:
            self._count_long_reply_bytes(scope, -_evict_lru_session(self._txn, scope, counted))
        counted.sessions += 1
        self._txn.put(SESSION_ORDER_TABLE, scope + u64(counted.tick + 1) + key[-8:], b"")
        return row

    def settle(self) -> None:
        """Write the sessions, the counters and the state machine's data that are buffered in memory."""
        self._write_sessions()
        for scope, counted in self._counters.items():
            _put_counters(self._txn, scope, counted)
        self._counters.clear()
        self._machine.settle(self._txn)

    def _write_sessions(self) -> None:
        for key, row in self._changed.items():
            counted = self._counters[key[:-8]]
            counted.hash -= row.hash
            row.payload = encode_session(row.session)
            row.hash = _session_hash(key[-8:], row.payload)
            counted.hash += row.hash
            self._txn.put(SESSIONS_TABLE, key, row.payload)
            self._written_bytes += len(row.payload)
        self._known.update(self._changed)
        self._changed.clear()
        self._read_bytes = 0
        if len(self._known) > MAX_CACHED_SESSIONS or self._written_bytes > MAX_CACHED_SESSION_BYTES:
            self._known.clear()
            self._written_bytes = 0


def apply_operation(
    machine: StateMachine, txn: WriteTxn, op: Operation, at: AppliedAt, *, sessions_max: int = MAX_SESSIONS_PER_SCOPE
) -> bytes:
    """Apply a single operation. Everything is written on return."""
    sessions = Sessions(machine, txn, sessions_max=sessions_max)
    reply = sessions.apply(op, at)
    sessions.settle()
    return reply


def judge_operation(found: Counters, session: Session | None, op: Operation) -> StoredReply | SessionRefusal | None:
    """Decide what to do with `op`: repeat a reply, refuse it, or apply it (None). A pure function of the scope's
    counters and the client's session."""
    acked_below = op.acked_below
    horizon = found.horizon
    if session is not None:
        horizon = session.horizon
        for seq, reply in session.replies:
            if seq == op.seq:
                return SessionRefusal.EXPIRED if reply == DROPPED_REPLY_LENGTH else StoredReply(reply)
        if session.acked_below > acked_below:
            acked_below = session.acked_below
    if op.as_of < horizon:
        return SessionRefusal.EXPIRED
    if op.seq < acked_below:
        return SessionRefusal.ACKNOWLEDGED
    if op.seq >= acked_below + MAX_UNACKED_OPERATIONS:
        return SessionRefusal.WINDOW_FULL
    return None


def _put_reply(txn: WriteTxn, key: bytes, seq: int, reply: bytes, counted: Counters) -> None:
    """Store a reply in a row of its own. `key` is its session's."""
    txn.put(SESSIONS_TABLE, key + u64(seq), reply)
    counted.hash += _session_hash(key[-8:] + u64(seq), reply)


def _read_reply(txn: ReadTxn, key: bytes, seq: int) -> bytes:
    reply = txn.get(SESSIONS_TABLE, key + u64(seq))
    if reply is None:
        raise CorruptRecord(SESSIONS_TABLE, key + u64(seq), "a reply is missing")
    return reply


def _drop_reply(txn: WriteTxn, key: bytes, seq: int, counted: Counters) -> int:
    """Delete the row of a long reply. Returns its length."""
    reply = _read_reply(txn, key, seq)
    counted.hash -= _session_hash(key[-8:] + u64(seq), reply)
    txn.delete(SESSIONS_TABLE, key + u64(seq))
    return len(reply)


def _scan_long_reply_sizes(txn: ReadTxn, scope: bytes) -> Iterator[tuple[int, bytes, int, int]]:
    """Yield, for each long reply in a scope, the last tick and the key of its session, its number, and its length. The
    replies themselves are not read."""
    for name, _ in txn.scan(SESSION_ORDER_TABLE, scope, prefix_stop(scope)):
        key = scope + name[-_CLIENT_ID_BYTES:]
        session = decode_stored_session(key, txn.get(SESSIONS_TABLE, key) or b"")
        for seq, size in session.long_replies():
            yield session.last_tick, key, seq, size


def _evict_lru_session(txn: WriteTxn, scope: bytes, counted: Counters) -> int:
    """Remove the least recently used session. Returns the bytes of its long replies.

    `session_order` has no row below the horizon, so the search begins there. From the start of the scope, it would
    have to skip all rows that were removed since the last flush.
    """
    start = scope + u64(counted.horizon)
    while True:
        first = next(iter(txn.scan(SESSION_ORDER_TABLE, start, prefix_stop(scope))), None)
        assert first is not None, f"no session of scope {scope.hex()} is in the order"
        key = start = first[0]
        client = key[len(scope) + 8 :]
        payload = txn.get(SESSIONS_TABLE, scope + client)
        assert payload is not None, f"client {client.hex()} of scope {scope.hex()} has an order and no session"
        session = decode_stored_session(scope + client, payload)
        last_tick = session.last_tick
        txn.delete(SESSION_ORDER_TABLE, key)
        if u64(last_tick) == key[len(scope) : len(scope) + 8]:
            txn.delete(SESSIONS_TABLE, scope + client)
            freed = sum(_drop_reply(txn, scope + client, seq, counted) for seq, _ in session.long_replies())
            counted.sessions -= 1
            counted.horizon = max(counted.horizon, last_tick)
            counted.hash -= _session_hash(client, payload)
            return freed
        txn.put(SESSION_ORDER_TABLE, scope + u64(last_tick) + client, b"")


def decode_stored_session(key: bytes, payload: bytes) -> Session:
    """Decode the session in the row `key`. Raises `CorruptRecord`."""
    try:
        return decode_session(payload)
    except BadSession as error:
        raise CorruptRecord(SESSIONS_TABLE, key, str(error)) from error


# --- moving a scope --------------------------------------------------------------------------------------------------


def export_sessions(txn: ReadTxn, scope: bytes, after: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows of the sessions after `after`, in order: (client as 8 bytes, payload), and the long replies of
    each client: (client and number as 16 bytes, reply). The scope must not change meanwhile."""
    start = scope + (after + b"\0" if after is not None else b"\0" * 8)
    for key, payload in txn.scan(SESSIONS_TABLE, start, prefix_stop(scope)):
        yield key[len(scope) :], payload


def last_exported_row_name(txn: ReadTxn, scope: bytes) -> bytes | None:
    """Return the name of the last row that `export_sessions` would return; None if there is no session."""
    found = txn.last(SESSIONS_TABLE, scope + b"\0" * 8, prefix_stop(scope))
    return None if found is None else found[0][len(scope) :]


def import_sessions(txn: WriteTxn, scope: bytes, rows: Iterable[tuple[bytes, bytes]]) -> None:
    """Add exported rows to a scope in which no operation was applied yet. The rows that hold sessions must have passed
    `decode_session`, and no name may occur twice."""
    counted = counters(txn, scope)
    for name, payload in rows:
        txn.put(SESSIONS_TABLE, scope + name, payload)
        counted.hash += _session_hash(name, payload)
        if len(name) == _CLIENT_ID_BYTES:
            txn.put(SESSION_ORDER_TABLE, scope + u64(decode_session(payload).last_tick) + name, b"")
            counted.sessions += 1
    _put_counters(txn, scope, counted)


def finish_import(txn: WriteTxn, scope: bytes, tick: int, horizon: int) -> None:
    """Set the tick and the horizon that the scope had in the group that it came from."""
    _put_counters(txn, scope, replace(counters(txn, scope), tick=tick, horizon=horizon))


def drop_sessions(txn: WriteTxn, scope: bytes, limit: int) -> int:
    """Delete at most `limit` rows of a scope that is no longer used. Returns how many were deleted; fewer than
    `limit` means that nothing is left."""
    stop = prefix_stop(scope)
    removed = txn.delete_range(SESSIONS_TABLE, scope, stop, limit=limit)
    if removed < limit:
        removed += txn.delete_range(SESSION_ORDER_TABLE, scope, stop, limit=limit - removed)
    return removed
