"""The rules by which the first release applied its log."""

from __future__ import annotations

import heapq
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, NamedTuple

from shardkv.config import NO_OWNER_GID
from shardkv.machine.versioned import HASH_MODULUS, row_hash
from shardkv.raftlog.codec import CodecError, checked_array, loads, loads_stored
from shardkv.raftlog.machine import Operation
from shardkv.store.engine import ReadTxn, StoreError
from shardkv.store.records import prefix_stop, u64
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.files.settings import (
    MAX_SHARDS,
)

Row = tuple[bytes, bytes]
"""A key, and its version and value as they are stored. Both releases store them alike, and hash them alike."""


SHARD_ABSENT, SHARD_STAGING, SHARD_SERVING, SHARD_FROZEN, SHARD_DELETED = range(5)
_TAG_PUT, _TAG_DELETE, _TAG_FREEZE, _TAG_CHUNK, _TAG_INSTALL, _TAG_DELETE_SHARD, _TAG_KEEP_SHARD = (
    1,
    2,
    16,
    17,
    18,
    19,
    20,
)
_MAX_SESSIONS_PER_SHARD, _SESSION_SEQ_WINDOW = 4096, 128
_MAX_KEY_BYTES, _MAX_VALUE_BYTES = 400, 1 << 20
_SHARD_RECORD_STRUCT = struct.Struct(">BB6s8sQQ16s")
"""The fixed part of an old shard record: version, state, num, incarnation, rows, size, hash. It is followed by the copy
position of a staging shard, or the target of a frozen one."""


class RowCountAndHash(NamedTuple):
    """How many rows there are, and the sum of their hashes. It does not matter in which shards they are."""

    rows: int = 0
    hash: int = 0

    @classmethod
    def of(cls, parts: Iterable[tuple[int, int]]) -> RowCountAndHash:
        """Add up (row count, hash) pairs."""
        rows = total = 0
        for more, its_hash in parts:
            rows, total = rows + more, (total + its_hash) % HASH_MODULUS
        return cls(rows, total)


def old_shard_of(key: bytes, shards: int) -> int:
    """Return the shard of `key` in the first release, which hashed keys with 32-bit FNV-1a."""
    found = 0x811C9DC5
    for byte in key:
        found = (found ^ byte) * 0x01000193 & 0xFFFFFFFF
    return found % shards


def require_supported_shard_count(shards: int) -> int:
    """Return `shards` unchanged, or raise `ClusterError` if it exceeds `MAX_SHARDS`. The first release allowed more."""
    if shards > MAX_SHARDS:
        raise ClusterError(
            f"the cluster has {shards} shards, and one with more than {MAX_SHARDS} cannot be migrated. Nothing was "
            f"changed: scan its keys with the first release, and put them into a new cluster with this one"
        )
    return shards


@dataclass
class _Session:
    last_tick: int
    horizon: int
    acked_below: int = 0
    answered: set[int] = field(default_factory=set)

    @classmethod
    def decode(cls, payload: bytes) -> _Session:
        session, at = cls(*struct.unpack_from(">QQQ", payload)), 24
        while at < len(payload):
            seq, length = struct.unpack_from(">QI", payload, at)
            session.answered.add(seq)
            at += 12 + length
        return session


@dataclass
class OldShard:
    """A group's copy of a shard. Its rows are those under `scope` in `stored`, with `changed` on top (None: deleted).
    `target` is the group that it was frozen for."""

    state: int = SHARD_ABSENT
    num: int = 0
    totals: RowCountAndHash = field(default_factory=RowCountAndHash)
    stored: ReadTxn | None = None
    scope: bytes = b""
    position: bytes = b""
    target: int = NO_OWNER_GID
    changed: dict[bytes, bytes | None] = field(default_factory=dict)
    tick: int = 0
    horizon: int = 0
    sessions: dict[int, _Session] = field(default_factory=dict)
    arrived: RowCountAndHash = field(default_factory=RowCountAndHash)
    """The count and hash of the sessions as they were added, which an install command verifies."""

    def rows(self) -> Iterator[Row]:
        """Iterate over all rows in key order."""
        found = () if self.stored is None else self.stored.scan("rows", self.scope, prefix_stop(self.scope))
        stored = ((key[len(self.scope) :], payload) for key, payload in found)
        written = sorted((key, payload) for key, payload in self.changed.items() if payload is not None)
        return heapq.merge((row for row in stored if row[0] not in self.changed), written)

    def get(self, key: bytes) -> bytes | None:
        """Return the stored version and value of `key`, or None if it does not exist."""
        if key in self.changed or self.stored is None:
            return self.changed.get(key)
        return self.stored.get("rows", self.scope + key)

    def set(self, key: bytes, new: bytes | None) -> None:
        """Store `new` as the row of `key`, or delete the row if `new` is None, and update `totals`."""
        rows = ((1, new), (-1, self.get(key)))
        self.totals = RowCountAndHash.of(
            [self.totals, *((n, n * row_hash(key, row)) for n, row in rows if row is not None)]
        )
        self.changed[key] = new

    def add_session(self, client: bytes, payload: bytes) -> None:
        """Add a session as it was stored."""
        self.sessions[int.from_bytes(client)] = _Session.decode(payload)
        digest = blake2b(client + payload, digest_size=16).digest()
        self.arrived = RowCountAndHash.of([self.arrived, (1, int.from_bytes(digest))])

    def add_chunk(self, items: list[Any]) -> None:
        """Take the items of a move, in which positions and payloads alternate."""
        for position, payload in zip(items[::2], items[1::2], strict=True):
            self.position = position
            is_row = position[0] == 0
            if is_row:
                self.set(position[1:], payload)
            else:
                self.add_session(position[1:], payload)

    def admits(self, op: Operation) -> bool:
        """Return whether `op` is new and should be applied, rather than a duplicate or outside its session's window. If
        so, record it in the session."""
        known = self.sessions.get(op.client)
        session = known or _Session(0, self.horizon)
        acked_below = max(session.acked_below, op.acked_below)
        if (
            op.seq in session.answered
            or op.as_of < session.horizon
            or not 0 <= op.seq - acked_below < _SESSION_SEQ_WINDOW
        ):
            return False
        while known is None and len(self.sessions) >= _MAX_SESSIONS_PER_SHARD:
            oldest = min(self.sessions, key=lambda client: self.sessions[client].last_tick)
            self.horizon = max(self.horizon, self.sessions.pop(oldest).last_tick)
        self.tick += 1
        answered = {seq for seq in session.answered if seq >= acked_below} | {op.seq}
        self.sessions[op.client] = _Session(self.tick, session.horizon, acked_below, answered)
        return True


class OldMachine:
    """The first release's state machine for one group, to which log entries can be applied.

    `shards` is the number of shards, or None for the controllers, which have one shard that never moves. Shards beyond
    that number are accepted, so that the caller can see if it is wrong. Without `state`, the machine starts empty.
    Raises `StoreError` if the state is damaged.
    """

    def __init__(self, state: ReadTxn | None, shards: int | None) -> None:
        self._count = shards
        self.shards = {} if shards else {0: OldShard(SHARD_SERVING)}
        if state is not None:
            for key, payload in state.scan("shards"):
                self.shards[int.from_bytes(key)] = _load_and_verify_shard(state, key, payload)

    def apply(self, op: Operation) -> None:
        """Apply an operation. A command that cannot be decoded, or is not shaped like a put, a delete or a move, is
        ignored. A malformed move may still reset a shard that is not served, or raise `CodecError`."""
        try:
            command = loads(op.command)
        except CodecError:
            return
        match command:
            case [int(tag), bytes(key), bytes(value), None | int() as wanted] if tag == _TAG_PUT:
                self._write(op, key, value, wanted)
            case [int(tag), bytes(key), None | int() as wanted] if tag == _TAG_DELETE:
                self._write(op, key, None, wanted)
            case [int(tag), int(number), int(num), *rest] if self._count and number >= 0 and num > 0:
                self._move(tag, number, num, rest)

    def _write(self, op: Operation, key: bytes, value: bytes | None, wanted: int | None) -> None:
        if len(key) > _MAX_KEY_BYTES or len(value or b"") > _MAX_VALUE_BYTES or not 0 <= (wanted or 0) < 1 << 64:
            return
        shard = self.shards.get(old_shard_of(key, self._count or 1))
        if shard is None or shard.state != SHARD_SERVING or (op.client and not shard.admits(op)):
            return
        version = int.from_bytes((shard.get(key) or b"")[:8])
        if wanted in (None, version):
            shard.set(key, None if value is None else u64(version + 1) + value)  # a deleted key began at 1 again

    def _move(self, tag: int, number: int, num: int, rest: list[Any]) -> None:
        """Apply a command that moves shard `number` for configuration `num`. One that does not fit the shard's state is
        ignored, except that a chunk or an install of a newer change may reset a shard that is not served."""
        shard = self.shards.setdefault(number, OldShard())
        # A chunk is [the position that it follows, its encoded items]. A move begins with an empty one, as a probe.
        items = checked_array(loads(rest[1])) if tag == _TAG_CHUNK and len(rest) == 2 and rest[1] else []
        if num < shard.num:  # a late command of an earlier change
            return
        if items and items[0] <= rest[0]:  # a chunk must advance the position
            return
        # A newer change replaces what an earlier one has left, but never a served shard. The first release also
        # accepted an install without a chunk before it.
        begins_a_copy = tag in (_TAG_CHUNK, _TAG_INSTALL) and num > shard.num and shard.state != SHARD_SERVING
        if begins_a_copy:
            shard = self.shards[number] = OldShard(SHARD_STAGING, num)
        staging = (shard.state, shard.num) == (SHARD_STAGING, num)
        match rest:
            # With the same number, this change has installed or kept the shard, and the freeze is late.
            case [int(gid), list()] if tag == _TAG_FREEZE and shard.state == SHARD_SERVING and num > shard.num:
                if gid != NO_OWNER_GID or not shard.totals.rows:  # only an empty shard may be left without an owner
                    shard.state, shard.num, shard.target = SHARD_FROZEN, num, gid
            case [shard.position, bytes()] if tag == _TAG_CHUNK and staging:  # only the chunk that comes next
                shard.add_chunk(items)
            case [[rows, _, of_rows, sessions, of_sessions, tick, horizon, last]] if tag == _TAG_INSTALL and staging:
                # These are the source's totals and last position. An install that comes before the last chunk is
                # ignored.
                wanted = (rows, int.from_bytes(of_rows)), (sessions, int.from_bytes(of_sessions)), last
                if (shard.totals, shard.arrived, shard.position) == wanted:
                    shard.state, shard.tick, shard.horizon = SHARD_SERVING, tick, horizon
                elif shard.position >= last:  # all has arrived, but the totals differ: the copy begins again
                    self.shards[number] = OldShard(SHARD_STAGING, num)
            # Only the source of a move is deleted. Its number stays, to shut out late commands.
            case [] if tag == _TAG_DELETE_SHARD and shard.state == SHARD_FROZEN:
                self.shards[number] = OldShard(SHARD_DELETED, num)
            case [] if tag == _TAG_KEEP_SHARD:
                # Change `num` was to give the shard to nobody, but it stays. Raising its number shuts out a late
                # freeze. A shard that is frozen for another group does not thaw: that group might serve it already.
                if shard.state == SHARD_SERVING or (shard.state, shard.num, shard.target) == (
                    SHARD_FROZEN,
                    num,
                    NO_OWNER_GID,
                ):
                    shard.state, shard.num = SHARD_SERVING, num


def _load_and_verify_shard(state: ReadTxn, key: bytes, payload: bytes) -> OldShard:
    """Load an old shard from its record. Read all its rows and sessions, and raise `StoreError` unless they match the
    record."""
    _, kind, num, incarnation, rows, _, digest = _SHARD_RECORD_STRUCT.unpack_from(payload)
    if kind == SHARD_DELETED:
        return OldShard(SHARD_DELETED, int.from_bytes(num))
    scope, tail = key + incarnation, payload[_SHARD_RECORD_STRUCT.size :]
    shard = OldShard(kind, int.from_bytes(num), RowCountAndHash(rows, int.from_bytes(digest)), state, scope)
    shard.position = tail if kind == SHARD_STAGING else b""
    shard.target = checked_array(loads_stored(tail), 2)[0] if kind == SHARD_FROZEN else NO_OWNER_GID
    sessions = 0
    for name, record in state.scan("sessions", scope, prefix_stop(scope)):
        if name == scope:
            shard.tick, shard.horizon, sessions = struct.unpack_from(">QQQ", record)
        else:
            shard.add_session(name[len(scope) :], record)
    if (
        RowCountAndHash.of((1, row_hash(*row)) for row in shard.rows()) != shard.totals
        or len(shard.sessions) != sessions
    ):
        raise StoreError(f"the rows or sessions of shard {int.from_bytes(key)} are not those that its record counts")
    return shard
