"""Versioned keys and values in a table of rows (MIT 6.5840 lab 2): what the commands of clients do.

    rows      scope (10 bytes: shard u16, incarnation u64), key     [version u64, value]
                                                                    or, if the key expires,
                                                                    [2^63 + version u64, expires_ms u64, value]
    expiry    scope, expires_ms u64, key                            empty; one per row that expires

A missing key has version 0 and no row. A new key has version 1, and each put adds 1. If keys of the shard were removed
before, a new key begins above the number of the last removal. So no version is ever reused. A move that is cancelled
after the freeze counts as a removal with a much greater number (`GroupMachine._keep_shard`). A shard that has come back
from an old copy has a *floor*, above all versions that it has lost. A key whose version is below it goes on from the
floor.

**Time.** A key has expired if its time is not after `ShardRecord.time_ms`. Only commands that deal with expiring keys
move this time, and the freeze of a shard that has ever had such keys. They take it from their log entry. So all peers
agree, and no key comes back. `expiry.remove_expired` removes the rows. A read that finds a key whose time has come, but
which has not expired yet, raises `ExpiryDue`.

Each shard has a hash: the sum of `row_hash` over its rows, modulo 2^128. A change only adds or subtracts the rows
that it touches. The hash does not depend on the order of the changes.

**The rule**: these functions do not check who owns the shard. The caller does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from struct import Struct
from typing import Any, NamedTuple

from shardkv.machine.notes import ShardChangedKeys
from shardkv.machine.reasons import ImpossibleTxnReason, impossible_txn_reply
from shardkv.machine.shards import ShardRecord, shard_key_prefix
from shardkv.machine.watches import RecentlyChangedKeys
from shardkv.store.engine import CorruptRecord, ReadTxn, WriteTxn
from shardkv.store.records import prefix_stop, u64
from shardkv.wire.codes import Code
from shardkv.wire.limits import (
    MAX_CLOCK_SKEW_MS,
    MAX_KEY_BYTES,
    MAX_PAGE_BYTES,
    MAX_PAGE_ROWS,
    MAX_TXN_READ_WRITE_BYTES,
    MAX_TXN_RESULT_BYTES,
    MAX_VALUE_BYTES,
)
from shardkv.wire.protocol import (
    IF_EXPIRY_EARLIER,
    IF_EXPIRY_LATER,
    IF_HAS_EXPIRY,
    IF_NO_EXPIRY,
    KEEP_TTL,
    AddStep,
    AppendStep,
    Check,
    Delete,
    DeleteStep,
    ExpireIfStep,
    ExpireStep,
    ExpiryStep,
    GetStep,
    Put,
    SetStep,
    Step,
    Transact,
    keys_of,
)

ROWS_TABLE = "rows"
EXPIRY_TABLE = "expiry"

HASH_MODULUS = 1 << 128

VERSION_BYTES = 8

SHARD_KEY_PREFIX_BYTES = 10

NEVER_EXPIRES_MS = 1 << 62
"""An expiry time that stands for "never": it is later than any real one."""

BYTES_COSTING_ONE_ROW_REMOVAL = 4096
"""The number of bytes whose removal costs as much as that of one more row. It weights large rows in the work of an
EXPIRE."""

_OK = int(Code.OK)
_VERSION_STRUCT = Struct(">Q")
_VERSION_AND_EXPIRY_STRUCT = Struct(">QQ")
_HAS_EXPIRY_BIT = 1 << 63
_KEY_LENGTH_STRUCT = Struct(">H")
_PACKED_KEY_LENGTHS = [_KEY_LENGTH_STRUCT.pack(length) for length in range(MAX_KEY_BYTES + 1)]
_EMPTY_HASHER = blake2b(digest_size=16)
"""An empty hash. Copying it is faster than making a new one."""


# --- rows ------------------------------------------------------------------------------------------------------------


class StoredRow(NamedTuple):
    """A row of the table. `expires_ms` is 0 if it does not expire."""

    version: int
    value: bytes
    expires_ms: int


def row_hash(key: bytes, payload: bytes) -> int:
    """Return a row's part in its shard's hash."""
    digest = _EMPTY_HASHER.copy()
    digest.update(_KEY_LENGTH_STRUCT.pack(len(key)) + key + payload)
    return int.from_bytes(digest.digest(), "big")


def row_hashes(keys: list[bytes], payloads: list[bytes]) -> list[int]:
    """Return the `row_hash` of each row, in two thirds of the time. The keys must be valid."""
    digests = []
    fresh, lengths = _EMPTY_HASHER.copy, _PACKED_KEY_LENGTHS
    for key, payload in zip(keys, payloads, strict=True):
        digest = fresh()
        digest.update(lengths[len(key)] + key + payload)
        digests.append(digest.digest())
    return list(map(int.from_bytes, digests))


def encode_row(version: int, value: bytes, expires_ms: int = 0) -> bytes:
    """Encode a row as it is stored."""
    if expires_ms:
        return _VERSION_AND_EXPIRY_STRUCT.pack(version | _HAS_EXPIRY_BIT, expires_ms) + value
    return _VERSION_STRUCT.pack(version) + value


def decode_row(scope: bytes, key: bytes, payload: bytes) -> StoredRow:
    """Decode a stored row. Raises `CorruptRecord`."""
    if len(payload) < _VERSION_STRUCT.size or (payload[0] & 0x80 and len(payload) < _VERSION_AND_EXPIRY_STRUCT.size):
        raise CorruptRecord(ROWS_TABLE, scope + key, f"a row of {len(payload)} bytes")
    if payload[0] & 0x80:
        version, expires_ms = _VERSION_AND_EXPIRY_STRUCT.unpack_from(payload)
        return StoredRow(version ^ _HAS_EXPIRY_BIT, payload[_VERSION_AND_EXPIRY_STRUCT.size :], expires_ms)
    return StoredRow(_VERSION_STRUCT.unpack_from(payload)[0], payload[_VERSION_STRUCT.size :], 0)


def version_of(scope: bytes, key: bytes, payload: bytes) -> int:
    """Return the version in a stored row. Raises `CorruptRecord`."""
    if len(payload) < VERSION_BYTES:
        raise CorruptRecord(ROWS_TABLE, scope + key, f"a row of {len(payload)} bytes")
    version: int = _VERSION_STRUCT.unpack_from(payload)[0]
    return version if version < _HAS_EXPIRY_BIT else version - _HAS_EXPIRY_BIT


def is_valid_row_payload(payload: bytes, most: int) -> bool:
    """Return whether bytes from another group are a valid row with a value of at most `most` bytes."""
    try:
        version, value, _ = decode_row(b"", b"", payload)
    except CorruptRecord:
        return False
    return version > 0 and len(value) <= most


# --- the contents of a shard -----------------------------------------------------------------------------------------


class PendingShardCounts:
    """A shard's counts while commands change it, so that its record is written once. `recent` gets the changed keys."""

    __slots__ = (
        "_before",
        "ahead_ms",
        "changes",
        "expiring",
        "floor",
        "hash",
        "next_expiry_ms",
        "notes",
        "recent",
        "removed",
        "rows",
        "scope",
        "size",
        "time_ms",
    )

    def __init__(self, shard: int, record: ShardRecord, recent: RecentlyChangedKeys | None = None) -> None:
        self.scope = shard_key_prefix(shard, record)
        self.rows = record.rows
        self.size = record.size
        self.hash = record.hash
        self.changes = record.changes
        self.removed = record.removed
        self.floor = record.floor
        self.time_ms = record.time_ms
        self.ahead_ms = record.ahead_ms
        self.next_expiry_ms = NEVER_EXPIRES_MS
        """The earliest time at which one of the rows written here expires."""
        self.expiring = 0
        """How many rows that expire were added here. See `BYTES_COSTING_ONE_ROW_REMOVAL`. A renewal adds none."""
        self.recent = recent if recent is not None else RecentlyChangedKeys(self.scope, record.changes)
        self.notes: ShardChangedKeys | None = None
        """The notes, during a live copy. Unlike `recent`, they also get the keys of which only the expiry changes."""
        self._before = record

    def count(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        """Update the counts, the hash and the notes for a changed row. None stands for no row."""
        if self.notes is not None:
            self.notes.add(key, 0 if old is None else len(old))
        if new is not None and old is not None:
            self.size += len(new) - len(old)
            self.hash += row_hash(key, new) - row_hash(key, old)
        elif new is not None:
            self.rows += 1
            self.size += len(key) + len(new) - VERSION_BYTES
            self.hash += row_hash(key, new)
        elif old is not None:
            self.rows -= 1
            self.size -= len(key) + len(old) - VERSION_BYTES
            self.hash -= row_hash(key, old)

    def record(self) -> ShardRecord:
        """Return the shard's record with the current counts."""
        state, num, incarnation, _, _, _, gid, addresses, position, _, _, _, ahead_ms, floor = self._before
        held = self.rows, self.size, self.hash % HASH_MODULUS
        counts = self.changes, self.removed, self.time_ms
        return ShardRecord(state, num, incarnation, *held, gid, addresses, position, *counts, ahead_ms, floor)

    # --- changes -----------------------------------------------------------------------------------------------------

    def current(self, txn: WriteTxn, key: bytes, now_ms: int) -> bytes | None:
        """Return a key's stored row, or None. Remove it if it has expired by `now_ms`, the shard's time at this
        entry."""
        payload = txn.get(ROWS_TABLE, self.scope + key)
        if payload and payload[0] & 0x80:
            self.time_ms = max(self.time_ms, now_ms)
            if decode_row(self.scope, key, payload).expires_ms <= self.time_ms:
                self.remove(txn, key, payload)
                return None
        return payload

    def replace(self, txn: WriteTxn, key: bytes, old: bytes | None, new: bytes) -> None:
        """Store the encoded row `new` under `key`, and update the counts and the expiry index. `old` is the current
        row, or None."""
        scope = self.scope
        txn.put(ROWS_TABLE, scope + key, new)
        self.count(key, old, new)
        if old is not None and old[0] & 0x80:
            txn.delete(EXPIRY_TABLE, expiry_key(scope, key, old))
        if new[0] & 0x80:
            name = expiry_key(scope, key, new)
            txn.put(EXPIRY_TABLE, name, b"")
            before = 1 + len(old) // BYTES_COSTING_ONE_ROW_REMOVAL if old is not None and old[0] & 0x80 else 0
            self.expiring += max(1 + len(new) // BYTES_COSTING_ONE_ROW_REMOVAL - before, 0)
            self.next_expiry_ms = min(
                self.next_expiry_ms, int.from_bytes(name[SHARD_KEY_PREFIX_BYTES : SHARD_KEY_PREFIX_BYTES + 8], "big")
            )

    def remove(self, txn: WriteTxn, key: bytes, old: bytes) -> None:
        """Remove the row of a key."""
        txn.delete(ROWS_TABLE, self.scope + key)
        self.count(key, old, None)
        if old[0] & 0x80:
            txn.delete(EXPIRY_TABLE, expiry_key(self.scope, key, old))
        self.changed(key)
        self.removed = self.changes

    def next_version(self, before: int) -> int:
        """Return the version that a write gives to a key. `before` is its stored one, 0 if it is missing."""
        return max(before or self.removed, self.floor) + 1

    def changed(self, key: bytes) -> None:
        """Give a change of `key` the next change number, and record it for watches."""
        self.changes += 1
        self.recent.add((self.changes, key))


def expiry_key(scope: bytes, key: bytes, payload: bytes) -> bytes:
    """Return an expiring row's key in the table `expiry`."""
    return scope + payload[VERSION_BYTES : _VERSION_AND_EXPIRY_STRUCT.size] + key


# --- single keys -----------------------------------------------------------------------------------------------------


def put(txn: WriteTxn, contents: PendingShardCounts, command: Put, now_ms: int) -> list[Any]:
    """Store a value. Returns the reply [OK, new version], [NO_KEY] or [VERSION, current version]."""
    key, value, expected = command
    old = contents.current(txn, key, now_ms)
    current = 0 if old is None else version_of(contents.scope, key, old)
    if expected is not None and expected != current:
        return [int(Code.VERSION), current] if current else [int(Code.NO_KEY)]
    version = contents.next_version(current)
    contents.replace(txn, key, old, _VERSION_STRUCT.pack(version) + value)
    contents.changed(key)
    return [_OK, version]


def delete(txn: WriteTxn, contents: PendingShardCounts, command: Delete, now_ms: int) -> list[Any]:
    """Delete a key. Returns the reply [OK, deleted version], [NO_KEY] or [VERSION, current version]."""
    key, expected = command
    old = contents.current(txn, key, now_ms)
    if old is None:
        return [int(Code.NO_KEY)]
    current = version_of(contents.scope, key, old)
    if expected is not None and expected != current:
        return [int(Code.VERSION), current]
    contents.remove(txn, key, old)
    return [_OK, current]


# --- transactions ----------------------------------------------------------------------------------------------------


class _ImpossibleStep(Exception):
    """A step cannot be done. The transaction has no effect, and this is the reply."""

    def __init__(self, reason: ImpossibleTxnReason, *details: bytes | int) -> None:
        super().__init__(reason)
        self.reply = impossible_txn_reply(reason, *details)


@dataclass(slots=True)
class _KeyState:
    """A key in a transaction: its row before, and what it becomes. `version` is 0 while the key is missing."""

    old: bytes | None
    version: int
    value: bytes
    expires_ms: int
    written: bool = False
    """Whether a step has written the value, so that the key has its new version."""


class _Transaction:
    """The steps of a transaction, in memory until `commit`."""

    def __init__(self, txn: WriteTxn, contents: PendingShardCounts, now_ms: int) -> None:
        self._txn = txn
        self._contents = contents
        self._now_ms = now_ms
        self._time_ms = 0
        """The shard's time after this transaction, if a step has set when a key expires."""
        self._cells: dict[bytes, _KeyState] = {}
        self._result_bytes = 0
        self._work_bytes = 0

    def _key_state(self, key: bytes) -> _KeyState:
        cell = self._cells.get(key)
        if cell is None:
            old = self._contents.current(self._txn, key, self._now_ms)
            row = StoredRow(0, b"", 0) if old is None else decode_row(self._contents.scope, key, old)
            cell = self._cells[key] = _KeyState(old, *row)
            self._count_work(row.value)
        return cell

    def _count_work(self, value: bytes) -> None:
        self._work_bytes += len(value)
        if self._work_bytes > MAX_TXN_READ_WRITE_BYTES:
            raise _ImpossibleStep(ImpossibleTxnReason.WORK, MAX_TXN_READ_WRITE_BYTES)

    def load(self, parts: Sequence[Check | Step]) -> None:
        """Read the keys of these checks or steps. Expired keys are removed now, so that their removal cannot change the
        versions of new keys later. Raises `_ImpossibleStep`."""
        for key in keys_of(parts):
            self._key_state(key)

    def holds(self, check: Check) -> bool:
        """Return whether a check is true now."""
        cell = self._key_state(check.key)
        if check.version is not None and check.version != cell.version:
            return False
        if check.value is not None:
            return cell.version > 0 and check.value == cell.value
        return check.version is not None or cell.version > 0

    def run_step(self, step: Step) -> Any:
        """Do one step, and return its result. Raises `_ImpossibleStep`."""
        # Even a result without a value takes room in the reply.
        self._result_bytes += 32
        result = self._run_step(step, self._key_state(step.key))
        if self._result_bytes > MAX_TXN_RESULT_BYTES:
            raise _ImpossibleStep(ImpossibleTxnReason.RESULT, MAX_TXN_RESULT_BYTES)
        return result

    def _run_step(self, step: Step, cell: _KeyState) -> Any:
        match step:
            case GetStep():
                return self._read(cell)
            case SetStep(_, value, ttl_ms):
                if ttl_ms != KEEP_TTL:
                    cell.expires_ms = self._expiry_ms(ttl_ms)
                return self._write(cell, value)
            case DeleteStep():
                version = cell.version
                cell.version = cell.expires_ms = 0
                cell.written = False  # so that a later step that writes the key gives it a version again
                return version
            case AddStep(key, amount):
                # Redis' INCRBY is this step, and fails if the sum leaves the signed 64-bit range.
                number = self._parse_integer(key, cell) + amount
                if not -(1 << 63) <= number < 1 << 63:
                    raise _ImpossibleStep(ImpossibleTxnReason.SUM, key)
                self._write(cell, b"%d" % number)
                return number
            case AppendStep(key, tail):
                # A cell that an earlier step has deleted still has its old value.
                return self._write_within_limit(key, cell, (cell.value if cell.version else b"") + tail)
            case ExpireStep(_, ttl_ms):
                if cell.version:  # or a later step that creates the key could inherit the expiry
                    cell.expires_ms = self._expiry_ms(ttl_ms)
                return cell.version > 0
            case ExpireIfStep():
                return self._expire_if(step, cell)
            case ExpiryStep():
                # Clients get the group's time, not the shard's. 0 stays 0: the key does not expire.
                return cell.expires_ms and cell.expires_ms - self._contents.ahead_ms
            case Transact(checks, steps, otherwise):
                holds = all(self.holds(check) for check in checks)
                return [holds, *(self.run_step(inner) for inner in (steps if holds else otherwise))]

    def _expire_if(self, step: ExpireIfStep, cell: _KeyState) -> int:
        """Store the step's value, if any. Set the expiry if the key exists and meets `step.only`; return 1 if so, else
        0."""
        # A value comes only from Redis' SET with EXAT or PXAT, which sets no `only`. It is stored first, so that a new
        # key exists and gets the expiry.
        if step.value is not None:
            self._write(cell, step.value)
        new_ms = self._expiry_ms(step.ttl_ms)
        old_ms = cell.expires_ms or NEVER_EXPIRES_MS
        # A ttl counts from this entry, so it ends a little late, but PEXPIRETIME must return exactly the time that was
        # set. `at_ms` is the same moment by the client's clock. It counts only if that clock agrees with the group's.
        if step.at_ms is not None and abs(step.at_ms + self._contents.ahead_ms - new_ms) <= MAX_CLOCK_SKEW_MS:
            new_ms = step.at_ms + self._contents.ahead_ms
        conditions_met = IF_HAS_EXPIRY if cell.expires_ms else IF_NO_EXPIRY
        if new_ms > old_ms:
            conditions_met |= IF_EXPIRY_LATER
        elif new_ms < old_ms:
            conditions_met |= IF_EXPIRY_EARLIER
        # `only` has a bit for each condition that must hold: Redis' NX, XX, GT and LT.
        if not cell.version or step.only & ~conditions_met:
            return 0
        cell.expires_ms = new_ms
        # That time has passed. Scans for expired rows do not look back (`expiry.ExpiryScanStarts`), so such a row would
        # stay.
        if new_ms <= self._time_ms:
            self._run_step(DeleteStep(step.key), cell)
        return 1

    def _expiry_ms(self, ttl_ms: int | None) -> int:
        if ttl_ms is None:
            return 0
        self._time_ms = max(self._contents.time_ms, self._now_ms)
        # At least 1, because 0 means that the key does not expire.
        return max(self._time_ms + ttl_ms, 1)

    def _read(self, cell: _KeyState) -> list[Any] | None:
        if not cell.version:
            return None
        self._result_bytes += len(cell.value)
        time_ms = max(self._contents.time_ms, self._time_ms)
        return [cell.value, cell.version, cell.expires_ms - time_ms if cell.expires_ms else None]

    def _write(self, cell: _KeyState, value: bytes) -> int:
        # Only the last value is stored, so a transaction gives a key one new version, however often it writes it.
        if not cell.written:
            before = 0 if cell.old is None else version_of(b"", b"", cell.old)
            cell.version = self._contents.next_version(before)
        cell.value, cell.written = value, True
        self._count_work(value)
        return cell.version

    def _write_within_limit(self, key: bytes, cell: _KeyState, value: bytes) -> int:
        """Write a value that a step has built, and return its length. Raises `_ImpossibleStep` if it is too long."""
        if len(value) > MAX_VALUE_BYTES:
            raise _ImpossibleStep(ImpossibleTxnReason.VALUE, key, len(value))
        self._write(cell, value)
        return len(value)

    @staticmethod
    def _parse_integer(key: bytes, cell: _KeyState) -> int:
        if not cell.version:
            return 0
        text = cell.value
        digits = text[1:] if text[:1] == b"-" else text
        # Accept what Redis' INCR does: a signed 64-bit number (at most 19 digits), without leading zeros, and not "-0".
        if not 0 < len(digits) <= 19 or not digits.isdigit() or (digits[:1] == b"0" and text != b"0"):
            raise _ImpossibleStep(ImpossibleTxnReason.NO_INTEGER, key)
        number = int(text)
        if not -(1 << 63) <= number < 1 << 63:
            raise _ImpossibleStep(ImpossibleTxnReason.LONG_INTEGER, key)
        return number

    def commit(self, steps: Sequence[Step]) -> None:
        """Write what has changed, in the order of the steps."""
        txn, contents = self._txn, self._contents
        contents.time_ms = max(contents.time_ms, self._time_ms)
        for key in dict.fromkeys(keys_of(steps)):
            cell = self._cells[key]
            old = cell.old
            if not cell.version:
                if old is not None:
                    contents.remove(txn, key, old)
                continue
            new = encode_row(cell.version, cell.value, cell.expires_ms)
            if new != old:
                contents.replace(txn, key, old, new)
            if cell.written:
                contents.changed(key)


def _apply_put_only_steps(txn: WriteTxn, contents: PendingShardCounts, steps: Sequence[Step]) -> list[int] | None:
    """Do steps that only store values, as those of `put_many` do, in a third of the time of `_Transaction`.

    Returns the new versions. Returns None, and changes nothing, if there is another kind of step, a key comes twice or
    expires, or a limit is near.
    """
    scope = contents.scope
    rows: dict[bytes, tuple[bytes, bytes | None, bytes]] = {}
    work_bytes = 0
    for step in steps:
        if type(step) is not SetStep:
            return None
        key, value, ttl_ms = step
        name = scope + key
        old = txn.get(ROWS_TABLE, name)
        # Only `_Transaction` keeps the table `expiry` (the top bit marks a row that expires), and reports a truncated
        # row.
        if ttl_ms is not None or (old is not None and (len(old) < VERSION_BYTES or old[0] & 0x80)):
            return None
        work_bytes += len(value) if old is None else len(value) + len(old)
        if work_bytes > MAX_TXN_READ_WRITE_BYTES:
            return None  # this count includes the versions, so `_Transaction` decides with the exact one
        rows[key] = name, old, value
    if len(rows) < len(steps):  # a key comes twice
        return None
    first = contents.next_version(0)  # the same for all new keys, since no step removes one
    first_head = _VERSION_STRUCT.pack(first)
    versions = []
    for key, (name, old, value) in rows.items():
        if old is None:
            version, new = first, first_head + value
        else:
            version = contents.next_version(_VERSION_STRUCT.unpack_from(old)[0])
            new = _VERSION_STRUCT.pack(version) + value
        txn.put(ROWS_TABLE, name, new)
        contents.count(key, old, new)
        versions.append(version)
    contents.recent.add_all(enumerate(rows, contents.changes + 1))
    contents.changes += len(rows)
    return versions


def transact(txn: WriteTxn, contents: PendingShardCounts, command: Transact, now_ms: int) -> list[Any]:
    """Do a transaction. Returns the reply [OK, [all checks hold, result of each step ...]]. If a step is impossible,
    the reply is an error with a reason (`shardkv.machine.reasons`), and no step has taken effect."""
    if not command.checks and (versions := _apply_put_only_steps(txn, contents, command.steps)):
        return [_OK, [True, *versions]]
    work = _Transaction(txn, contents, now_ms)
    try:
        work.load(command.checks)
        holds = all(work.holds(check) for check in command.checks)
        steps = command.steps if holds else command.otherwise
        work.load(steps)
        results = [work.run_step(step) for step in steps]
    except _ImpossibleStep as refusal:
        return refusal.reply
    work.commit(steps)
    return [_OK, [holds, *results]]


APPLY_BY_COMMAND_TYPE: dict[type, Callable[..., list[Any]]] = {Put: put, Delete: delete, Transact: transact}
"""The function that applies each type of client command."""


# --- reading ---------------------------------------------------------------------------------------------------------


class ExpiryDue(Exception):
    """A read has found a key whose ttl has run out, but which no log entry has expired yet.

    The read must not return the key. It must not report it as missing either: an entry in flight may renew it, and the
    next leader's clock may start a little earlier.
    """


def _has_expired(expires_ms: int, time_ms: int, now_ms: int) -> bool:
    """Return whether `expires_ms` has passed by the record's `time_ms`. Raises `ExpiryDue` if it has passed only by
    `now_ms`, the shard's current time."""
    if time_ms < expires_ms <= now_ms:
        raise ExpiryDue
    return 0 < expires_ms <= time_ms


def live_row(txn: ReadTxn, scope: bytes, key: bytes, time_ms: int, now_ms: int = 0) -> StoredRow | None:
    """Return a key's row, or None if it is missing or has expired by `time_ms`. Raises `ExpiryDue` if it expires by
    `now_ms`."""
    payload = txn.get(ROWS_TABLE, scope + key)
    if payload is None:
        return None
    row = decode_row(scope, key, payload)
    return None if _has_expired(row.expires_ms, time_ms, now_ms) else row


def get(txn: ReadTxn, scope: bytes, key: bytes, time_ms: int, now_ms: int = 0) -> list[Any]:
    """Return the reply [OK, value, version] or [NO_KEY]. Raises as `live_row`."""
    payload = txn.get(ROWS_TABLE, scope + key)
    if payload is None:
        return [int(Code.NO_KEY)]
    if payload[:1] == b"\0" and len(payload) >= VERSION_BYTES:  # most rows do not expire
        return [_OK, payload[VERSION_BYTES:], _VERSION_STRUCT.unpack_from(payload)[0]]
    version, value, expires_ms = decode_row(scope, key, payload)
    return [int(Code.NO_KEY)] if _has_expired(expires_ms, time_ms, now_ms) else [_OK, value, version]


def scan(
    txn: ReadTxn,
    scope: bytes,
    start: bytes,
    stop: bytes | None,
    limit: int,
    max_bytes: int,
    time_ms: int,
    now_ms: int = 0,
    ahead_ms: int | None = None,
) -> list[Any]:
    """Return the reply [OK, [[key, value, version] ...], more], with the rows of start <= key < stop in order.

    It has at most `limit` rows and `max_bytes` bytes, but at least one row if there is one. If the page ends at a key
    that has expired, this key is its last row, with the value None. Raises as `live_row`.

    With the shard's `ahead_ms`, a row that expires has two more items: the ms that are left, and the group's time then.
    """
    rows: list[list[Any]] = []
    size = seen = 0
    limit = max(1, min(limit, MAX_PAGE_ROWS))
    max_bytes = min(max_bytes, MAX_PAGE_BYTES)
    end = prefix_stop(scope) if stop is None else scope + stop
    expired = None
    for name, payload in txn.scan(ROWS_TABLE, scope + start, end):
        key = name[SHARD_KEY_PREFIX_BYTES:]
        grown = size + len(key) + len(payload)
        if (grown > max_bytes and rows) or len(rows) == limit:
            return [_OK, rows, True]
        if seen == MAX_PAGE_ROWS:
            # Expired rows fill no page, so the work needs its own limit. The client goes on after the last key of the
            # reply, and would never get past them unless the reply named one.
            return [_OK, rows if expired is None else [*rows, [expired, None, 0]], True]
        seen += 1
        # A shortcut for most rows: a first byte of 0 means no expiry. `decode_row` takes the rest, and reports a
        # truncated row.
        if len(payload) >= VERSION_BYTES and not payload[0]:
            rows.append([key, payload[VERSION_BYTES:], _VERSION_STRUCT.unpack_from(payload)[0]])
        else:
            version, value, expires_ms = decode_row(scope, key, payload)
            if _has_expired(expires_ms, time_ms, now_ms):
                expired = key
                continue
            rows.append([key, value, version])
            if expires_ms and ahead_ms is not None:
                # `now_ms` may be 0, or from before an entry that has moved the shard's time on.
                rows[-1] += [expires_ms - max(now_ms, time_ms), expires_ms - ahead_ms]
        expired = None
        size = grown
    return [_OK, rows, False]


def rows_from(txn: ReadTxn, scope: bytes, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
    """Yield (key, payload) for the scope's rows with start <= scope + key < end."""
    for key, payload in txn.scan(ROWS_TABLE, start, end):
        yield key[SHARD_KEY_PREFIX_BYTES:], payload


def has_expired_rows(txn: ReadTxn, scope: bytes, time_ms: int) -> bool:
    """Return whether a row has expired at `time_ms`, and is not removed yet."""
    return txn.last(EXPIRY_TABLE, scope, scope + u64(time_ms + 1)) is not None


def last_key(txn: ReadTxn, scope: bytes) -> bytes | None:
    """Return the last key of the scope, or None if it has no rows."""
    found = txn.last(ROWS_TABLE, scope, prefix_stop(scope))
    return None if found is None else found[0][SHARD_KEY_PREFIX_BYTES:]
