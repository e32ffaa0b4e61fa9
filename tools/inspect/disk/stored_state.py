"""Reads the keys and the clients' sessions in a peer's state, and replays log entries on top of that state.

The stored state is older than the log. `open_state_view` returns it as it is, or with the committed rest of the log
applied. A `Replayer` does that the way a peer does, but the effects stay in memory or go to a directory of our own.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from heapq import merge
from itertools import islice
from pathlib import Path
from typing import Any

from shardkv.config import shard_of
from shardkv.machine import versioned
from shardkv.machine.kv_machine import VersionedMachine
from shardkv.machine.reasons import encoded_with_reason_text
from shardkv.machine.shards import ShardRecord, State, shard_key_prefix
from shardkv.raftlog.codec import CodecError, loads_stored
from shardkv.raftlog.machine import AppliedAt, Operation, decode_operations
from shardkv.raftlog.sessions import (
    SESSIONS_TABLE,
    Session,
    Sessions,
    StoredReply,
    counters,
    decode_stored_session,
    recount_sessions,
)
from shardkv.raftlog.storage import (
    CorruptLog,
    SlotEngine,
    check_level,
    read_applied,
    read_entries,
    read_hard_state,
    read_last_applied_time,
    read_log_base,
    read_snapshot_install_intent,
)
from shardkv.raftlog.types import FIRST_LEVEL, ZERO_LOG_ID, Entry, EntryKind, LogId
from shardkv.store.engine import ReadTxn, StoreError, WriteTxn
from shardkv.store.overlay import Overlay, ReadableEngine
from shardkv.store.records import prefix_stop, u64
from shardkv.tools.inspect.disk.entry_json import to_json_value
from shardkv.tools.inspect.disk.peer_directory import NothingToRead, OpenPeer, PeerView, open_state
from shardkv.tools.inspect.disk.readable_entries import DamageSkippingTxn, index_range
from shardkv.tools.inspect.disk.shard_count import ShardsUnknown, shard_count
from shardkv.tools.inspect.disk.token_names import mask_token_verifiers
from shardkv.tools.inspect.messages.time_query import KeyRange
from shardkv.tools.inspect.text.formatting import (
    CLIENT_ID_HEX_DIGITS,
    Row,
    format_position,
    format_text_or_hex,
    parse_displayed_key,
)
from shardkv.wire.limits import MAX_KEY_BYTES
from shardkv.wire.replies import decode_reply

MAX_IN_MEMORY_REPLAY_BYTES = 256 << 20
"""The maximum size of the changes that a bounded `Replayer` without a `spill` engine keeps in memory."""
REPLAY_SPILL_THRESHOLD_BYTES = 16 << 20
"""A `Replayer` with a `spill` engine writes its changes there once they exceed this size."""
SHARD_STATES_WITH_DATA = (State.STAGING, State.SERVING, State.FROZEN)
"""The states of a shard that has rows and sessions in this group. Clients get answers only while it is serving."""


# --- apply a log to a state ------------------------------------------------------------------------------------------


class SingleTxnEngine:
    """An adapter that presents one open read transaction as an engine, so that an `Overlay` can be built on it."""

    def __init__(self, txn: ReadTxn, tables: Sequence[str]) -> None:
        self._txn = txn
        self.tables = tuple(tables)

    @contextmanager
    def read(self) -> Iterator[ReadTxn]:
        """Yield the transaction. It stays open afterwards."""
        yield self._txn


def check_entry_can_be_applied(entry: Entry, at: LogId) -> None:
    """Raise `StoreError` unless `entry` directly follows the position `at`, and this release supports its feature
    level."""
    if entry.id.index != at.index + 1 or entry.id.term < at.term:
        raise CorruptLog(
            f"log/entries, record {entry.id.index} ({format_position(entry.id)}) follows {format_position(at)}"
        )
    check_level(entry)


class Replayer:
    """Applies log entries to a state in the same way as a peer does, without changing the peer's files.

    `at` is the position of the last entry applied, and `time_ms` the group's time there. The changes stay in memory, or
    are written to `spill`, which must then also be the engine that is read. If `bounded` is false, the caller must
    limit the memory used. Call `close` at the end.
    """

    def __init__(
        self,
        machine: VersionedMachine,
        engine: ReadableEngine | Overlay,
        at: LogId,
        spill: SlotEngine | None = None,
        *,
        bounded: bool = True,
    ) -> None:
        self.machine = machine
        self.at = at
        self._overlay = engine if isinstance(engine, Overlay) else Overlay(engine)
        self._bounded = bounded
        self._sessions = Sessions(machine, self._overlay)  # a new one would count all long replies again
        self.time_ms = read_last_applied_time(self._overlay)
        self._level = FIRST_LEVEL
        self._spill = spill

    @property
    def view(self) -> WriteTxn:
        """The state as of `at`."""
        return self._overlay

    def begin_entry(self, entry: Entry) -> list[Operation]:
        """Begin to apply `entry`, and return its operations for `apply_operation`. Raises `CorruptLog` if it is not the
        next entry."""
        check_entry_can_be_applied(entry, self.at)
        self.at, self._level = entry.id, entry.level
        if entry.kind is not EntryKind.COMMAND:
            return []
        self.time_ms = max(self.time_ms, entry.time_ms)
        try:
            return decode_operations(entry.data)
        except CodecError:
            return []  # its clients got an error, and it had no effect

    def apply_operation(self, operation: Operation) -> bytes:
        """Apply one operation of the entry at `at`. Returns the encoded reply.

        The view shows its rows at once, but its shard's record and its session only after `flush`. The machine holds
        the record until then, so call `flush` before another replayer uses that machine.
        """
        return self._sessions.apply(operation, AppliedAt(self.at, self.time_ms, self._level))

    def record(self, shard: int) -> ShardRecord:
        """Return a shard's record after the last operation."""
        self.machine.settle(self._overlay)
        return self.machine.record(self._overlay, shard)

    def load_rows(self, names: list[bytes]) -> list[bytes | None]:
        """Return the payloads of these distinct rows, which the next operation is going to read."""
        payloads = [self._overlay.get(versioned.ROWS_TABLE, name) for name in names]
        # This changes nothing, but a batch then reads from memory. For one row it costs more than it saves.
        if len(names) > 1:
            self._overlay.restore(versioned.ROWS_TABLE, list(zip(names, payloads, strict=True)))
        return payloads

    def effect_of_session(self, operation: Operation) -> str | None:
        """Return how the client's session would treat `operation`: "duplicate", "refused", or None if it would be
        applied."""
        verdict = self._sessions.verdict(operation)
        if verdict is None:
            return None
        return "duplicate" if isinstance(verdict, StoredReply) else "refused"

    def flush(self) -> None:
        """Write the pending session updates, and spill the changes if they are large. Call it between entries. Raises
        `StoreError` if a bounded replayer without `spill` exceeds `MAX_IN_MEMORY_REPLAY_BYTES`."""
        self._sessions.settle()
        if self._spill is None:
            if self._bounded and self._overlay.size_bytes > MAX_IN_MEMORY_REPLAY_BYTES:
                raise StoreError(
                    f"the log up to {format_position(self.at)} has too many effects for memory: use inspect replay"
                )
        elif self._overlay.size_bytes > REPLAY_SPILL_THRESHOLD_BYTES:
            job = self._overlay.freeze()
            with self._spill.write() as txn:
                job(txn)
            self._overlay.flushed()

    def apply_entry(self, entry: Entry) -> None:
        """Apply the next entry."""
        operations = self.begin_entry(entry)
        at = AppliedAt(self.at, self.time_ms, self._level)
        for operation in operations:
            self._sessions.apply(operation, at)
        self.flush()

    def catch_up(self, log: ReadTxn | None, last: int | None = None) -> Iterator[Entry]:
        """Apply the entries of `log` after `at`, up to index `last`, and yield each after applying it. Do nothing if
        `log_continues_state` is false, and pass on its `CorruptLog`."""
        if log is not None and (last is None or last > self.at.index) and log_continues_state(log, self.at):
            for entry in read_entries(log, self.at.index + 1, last):
                self.apply_entry(entry)
                yield entry

    def close(self) -> None:
        """End the read transaction of the view."""
        self._overlay.close()


@contextmanager
def open_overlay_replayer(view: PeerView, *, to_the_end: bool = False) -> Iterator[Replayer]:
    """Open a `Replayer` on the state in `view`, with its changes kept in memory. With `to_the_end`, first apply the
    whole log."""
    engine = SingleTxnEngine(view.state, ("meta", *view.machine.tables))
    applied = ZERO_LOG_ID if view.log is None else read_applied(view.meta)[0]  # a kvsrv has no log
    with closing(Replayer(view.machine, engine, applied)) as replayer:
        deque(replayer.catch_up(view.log) if to_the_end else (), 0)
        yield replayer


def log_continues_state(log: ReadTxn, applied: LogId) -> bool:
    """Return whether the log continues the state at `applied`.

    It may not while a snapshot is being installed: the old entries are removed at the end of that. Raises `CorruptLog`
    if the log contradicts the state.
    """
    base, _ = read_log_base(log)
    entry = next(read_entries(log, applied.index, applied.index), None)
    in_log = None if entry is None else entry.id
    if applied.index == base.index:  # the entry may be compacted, but the base keeps its position
        in_log = base
    if in_log == applied:
        return True
    intent = read_snapshot_install_intent(log)
    if intent is not None and intent[0] == applied:
        return False
    found = "nothing" if in_log is None else format_position(in_log)
    raise CorruptLog(f"applied is {format_position(applied)}, but the log has {found} there")


# --- the state as of a position --------------------------------------------------------------------------------------


@dataclass(frozen=True)
class StateView:
    """A read-only view of a peer's state at one log position.

    `at` is that position, and `stored` the position of the state on disk. Both are None for a kvsrv. `through_log` says
    that the entries between them were applied in memory. `last` is the log's last index. If `shards_known` is false,
    the machine's number of shards is only a default, and the state holds no shard.
    """

    peer: str
    is_controller: bool
    at: LogId | None
    stored: LogId | None
    through_log: bool
    txn: ReadTxn
    machine: VersionedMachine
    last: int | None = None
    shards_known: bool = True

    def heading(self) -> Row:
        """Return the first row of an answer: the peer's name, and the log positions that the state corresponds to."""
        at, stored = (None if one is None else list(one) for one in (self.at, self.stored))
        return {"peer": self.peer, "at": at, "through_log": self.through_log, "stored": stored, "last": self.last}


@contextmanager
def open_state_view(
    peer: OpenPeer, *, through_log: bool = False, shards: int | None = None, committed: int = 0
) -> Iterator[StateView]:
    """Open the stored state, or with `through_log` the state as of the durable commit.

    The index `committed` counts instead if it is greater. Keep the block short: see `OpenPeer.view`, which also
    explains `shards`. Raises `StoreError`, `ShardsUnknown`, and `NothingToRead` for the log of a kvsrv.
    """
    if through_log:
        _ = peer.log  # raises for a kvsrv
    shards = shard_count(peer, shards)
    with peer.view(shards) as view:
        stored = None if peer.is_kvsrv else read_applied(view.meta)[0]
        last = None if view.log is None else index_range(view.log)[1]
        known = shards is not None or peer.stamp.gid == 0
        state_view = StateView(
            peer.name, peer.is_controller, stored, stored, False, view.state, view.machine, last, known
        )
        if not through_log or view.log is None or stored is None:
            yield state_view
            return
        commit = max(read_hard_state(view.log).commit, committed)
        with open_overlay_replayer(view) as replayer:
            for entry in replayer.catch_up(view.log, commit):
                require_shard_count(peer, shards, entry)
            yield replace(state_view, at=replayer.at, through_log=True, txn=replayer.view)


def require_shard_count(peer: OpenPeer, shards: int | None, entry: Entry) -> None:
    """Raise `ShardsUnknown` if the entry cannot be applied without the number of shards, and `shards` is None."""
    if shards is None and peer.stamp.gid and entry.kind is EntryKind.COMMAND:
        raise ShardsUnknown


def controller_record(machine: VersionedMachine, txn: ReadTxn, key: str) -> bytes | None:
    """Return a record in the state of a controller, or None if it is missing."""
    row = versioned.live_row(txn, shard_key_prefix(0, machine.record(txn, 0)), key.encode(), 0)
    return None if row is None else row.value


# --- keys ------------------------------------------------------------------------------------------------------------


def get(directory: Path, key: str, in_hex: bool, exact: bool = False, **options: Any) -> Row:
    """Look up `key` (in hex) in the state of the peer in `directory`.

    The result has the fields of `StateView.heading` and of `key_row_for_typed_key`, or with `exact` those of `key_row`.
    `options` are passed to `open_state_view`.
    """
    with open_state(directory) as peer, open_state_view(peer, **options) as state_view:
        row = (key_row if exact else key_row_for_typed_key)(state_view, bytes.fromhex(key), in_hex)
        return {**state_view.heading(), **peer.warning(), **row}


def scan(directory: Path, through_log: bool, shards: int | None, committed: int = 0, **bounds: Any) -> Iterator[Row]:
    """List the keys of the peer in `directory`: yield the state's heading, and then the rows of `scan_rows`, which gets
    `bounds`."""
    with (
        open_state(directory) as peer,
        open_state_view(peer, through_log=through_log, shards=shards, committed=committed) as state_view,
    ):
        yield state_view.heading() | peer.warning()
        yield from scan_rows(state_view, **bounds)


def key_text(key: bytes, in_hex: bool) -> str:
    """Show a whole key: in hex if it is binary or `in_hex` is true, else as text."""
    return key.hex() if in_hex else format_text_or_hex(key, MAX_KEY_BYTES)


def key_row_for_typed_key(state_view: StateView, key: bytes, in_hex: bool) -> Row:
    """Return the `key_row` of `key`. If that key is missing, but a binary key exists that is displayed as this text
    (such as "0xff"), return the row of the binary key, unless `in_hex` is true."""
    row = key_row(state_view, key, in_hex)
    other = row if row["found"] or in_hex else key_row(state_view, parse_displayed_key(key), in_hex)
    return other if other["found"] else row


def key_row(state_view: StateView, key: bytes, in_hex: bool) -> Row:
    """Return a key with its shard, version and value.

    If it is not there, `found` is false, the version 0 and the value null. The shard is null if the number of shards is
    not known.
    """
    shard = shard_of(key, state_view.machine.shard_count(state_view.txn))
    record = state_view.machine.record(state_view.txn, shard)
    row = {
        "key": key_text(key, in_hex),
        **_shard_row(shard, record),
        "shard": shard if state_view.shards_known else None,
    }
    scope = shard_key_prefix(shard, record)
    found = (
        versioned.live_row(state_view.txn, scope, key, record.time_ms)
        if record.state in SHARD_STATES_WITH_DATA
        else None
    )
    if found is None:
        return {**row, "found": False, "version": 0, "bytes": 0, "value": None}
    return {**row, "found": True, **_value_row(state_view, found, in_hex)}


def scan_rows(
    state_view: StateView,
    prefix: str = "",
    start: str = "",
    stop: str | None = None,
    limit: int = 100,
    shard: int | None = None,
    in_hex: bool = False,
) -> Iterator[Row]:
    """Yield the keys with `prefix` and start <= key < stop (all in hex) of all shards, or of one, in order of the keys.

    There are at most `limit`. The last object is {shown, next}: `next` is the first key that the limit left out, in
    hex, or null. It also has `unreadable` if damaged rows were left out. Without `in_hex`, binary keys may be given as
    they are shown.
    """
    if not in_hex:
        prefix, start, stop = (
            _interpret_typed_prefix(state_view, prefix),
            _interpret_typed_bound(state_view, start),
            stop and _interpret_typed_bound(state_view, stop),
        )
    txn = DamageSkippingTxn(state_view.txn)
    state_view = replace(state_view, txn=txn)
    bounds = KeyRange(bytes.fromhex(start), None if stop is None else bytes.fromhex(stop))
    first, last, _ = bounds.within(bytes.fromhex(prefix))
    streams = [
        _scan_shard(state_view, number, record, first, last) for number, record in held_shards(state_view, shard)
    ]
    count, following = 0, None
    for key, number, row in islice(merge(*streams), limit + 1):
        if count == limit:
            following = key.hex()
            break
        record = state_view.machine.record(state_view.txn, number)
        value = _value_row(state_view, row, in_hex)
        if not in_hex and parse_displayed_key(key) != key:  # a binary key is shown like it
            value["key_is_text"] = True
        yield {"key": key_text(key, in_hex), "shard": number, "state": record.state.name.lower(), **value}
        count += 1
    yield {"shown": count, "next": following, **_unreadable_records_row(txn)}


def _interpret_typed_prefix(state_view: StateView, typed: str) -> str:
    """Return the prefix that the user meant by `typed`: the text itself if any key begins with it, and otherwise the
    binary prefix that is displayed as this text. Both are in hex."""
    meant = parse_displayed_key(bytes.fromhex(typed)).hex()
    return typed if meant == typed or "key" in next(scan_rows(state_view, typed, limit=1, in_hex=True)) else meant


def _interpret_typed_bound(state_view: StateView, typed: str) -> str:
    """Return the range bound that the user meant by `typed`: the binary key that is displayed as this text if only that
    key exists, and otherwise the text itself. Both are in hex."""

    def has(key: str) -> bool:
        return next(scan_rows(state_view, key, limit=1, in_hex=True)).get("key") == key

    meant = parse_displayed_key(bytes.fromhex(typed)).hex()
    return meant if meant != typed and has(meant) and not has(typed) else typed


def _unreadable_records_row(txn: DamageSkippingTxn) -> Row:
    return {"unreadable": [str(error) for error in txn.skipped]} if txn.skipped else {}


def _scan_shard(
    state_view: StateView, shard: int, record: ShardRecord, start: bytes, stop: bytes | None
) -> Iterator[tuple[bytes, int, versioned.StoredRow]]:
    scope = shard_key_prefix(shard, record)
    if stop is not None and stop <= start:
        return
    end = prefix_stop(scope) if stop is None else scope + stop
    for key, payload in versioned.rows_from(state_view.txn, scope, scope + start, end):
        row = versioned.decode_row(scope, key, payload)
        if not 0 < row.expires_ms <= record.time_ms:
            yield key, shard, row


def held_shards(state_view: StateView, shard: int | None = None) -> Iterator[tuple[int, ShardRecord]]:
    """Yield the shards that have rows and sessions here, in order; with `shard` at most this one.

    Raises `NothingToRead` if the cluster has no such shard.
    """
    if not state_view.shards_known:
        return
    try:
        checked = None if shard is None else state_view.machine.checked_shard(state_view.txn, shard)
    except CodecError as error:
        raise NothingToRead(str(error)) from error
    for number in range(state_view.machine.shard_count(state_view.txn)) if checked is None else [checked]:
        record = state_view.machine.record(state_view.txn, number)
        if record.state in SHARD_STATES_WITH_DATA:
            yield number, record


def _shard_row(shard: int, record: ShardRecord) -> Row:
    return {"shard": shard, "state": record.state.name.lower(), "num": record.num, "gid": record.gid}


def _value_row(state_view: StateView, row: versioned.StoredRow, in_hex: bool) -> Row:
    version, data, expires_ms = row
    data = mask_token_verifiers(data) if state_view.is_controller else data
    value: Any = data.hex() if in_hex else format_text_or_hex(data, len(data))
    if state_view.is_controller and not in_hex:
        with suppress(CodecError):
            value = to_json_value(loads_stored(data))  # a record of the configuration
    expiry = {"expires_ms": expires_ms} if expires_ms else {}
    return {"version": version, "bytes": len(data), "value": value, **expiry}


# --- sessions --------------------------------------------------------------------------------------------------------


def sessions(directory: Path, shard: int | None, client: str, limit: int, **options: Any) -> Iterator[Row]:
    """Yield the heading; for each shard its counters and then its clients' sessions, at most `limit` in all.

    Last comes {shown, more}, and `unreadable` as in `scan_rows`. `client` chooses the clients whose number begins with
    these hex digits. `options` are those of `open_state_view`.
    """
    first, last = (bytes.fromhex(client.ljust(CLIENT_ID_HEX_DIGITS, digit)) for digit in "0f")
    with open_state(directory) as peer, open_state_view(peer, **options) as state_view:
        yield state_view.heading() | peer.warning()
        count, more, txn = 0, False, DamageSkippingTxn(state_view.txn)
        for number, record in held_shards(state_view, shard):
            scope = shard_key_prefix(number, record)
            found = counters(state_view.txn, scope)
            yield {
                **_shard_row(number, record),
                "tick": found.tick,
                "horizon": found.horizon,
                "sessions": found.sessions,
            }
            # The counters have the key `scope`. A client's key is longer.
            for key, payload in txn.scan(SESSIONS_TABLE, scope + first, scope + last + b"\0"):
                if len(key) > len(scope) + len(first):
                    continue  # a long reply, which has a row of its own
                if count == limit:
                    more = True
                    break
                count += 1
                yield {"shard": number, "client": key[len(scope) :].hex(), **_session_row(key, payload)}
        yield {"shown": count, "more": more, **_unreadable_records_row(txn)}


def _session_row(key: bytes, payload: bytes) -> Row:
    found = decode_stored_session(key, payload)
    return {
        "last_tick": found.last_tick,
        "acked_below": found.acked_below,
        "horizon": found.horizon,
        "replies": [{"seq": seq, **session_reply_row(reply)} for seq, reply in found.replies],
    }


def session_reply_row(body: bytes | int, fields: int = 1) -> Row:
    """Return {code, fields, tick} for a reply that a session has stored. `body` is the encoded reply, or just the
    length of a long one.

    `fields` is the number of fields in an OK reply, which is 1 for a client's commands.
    """
    if isinstance(body, int):
        return {"code": "OK", "fields": [f"{body} bytes" if body else "no longer kept"], "tick": None}
    try:
        reply = decode_reply(encoded_with_reason_text(body), fields)
    except CodecError as error:
        return {"code": "undecodable", "fields": [str(error)], "tick": None}
    return {"code": reply.code.name, "fields": to_json_value(list(reply.fields)), "tick": reply.tick}


def session_of(txn: ReadTxn, scope: bytes, client: int) -> Session | None:
    """Return the session of a client, None if it has none. Raises `CorruptRecord`."""
    key = scope + u64(client)
    payload = txn.get(SESSIONS_TABLE, key)
    return None if payload is None else decode_stored_session(key, payload)


# --- rows against their records ---------------------------------------------------------------------------------------


def shard_problems(machine: VersionedMachine, state: ReadTxn) -> Iterator[str]:
    """Check each shard's rows and sessions against the counts, sizes and hashes in its records."""
    for shard in range(machine.shard_count(state)):
        record = machine.record(state, shard)
        if record.state not in SHARD_STATES_WITH_DATA:
            continue
        scope = shard_key_prefix(shard, record)
        rows = size = total = 0
        for key, payload in versioned.rows_from(state, scope, scope, prefix_stop(scope)):
            rows += 1
            size += len(key) + len(payload) - versioned.VERSION_BYTES
            total = (total + versioned.row_hash(key, payload)) % versioned.HASH_MODULUS
        if (rows, size, total) != (record.rows, record.size, record.hash):
            expected = f"its record says {record.rows} of {record.size}, or a hash differs"
            yield f"shard {shard}: {rows} rows of {size} bytes, {expected}"
        kept = counters(state, scope)
        sessions, sessions_hash = recount_sessions(state, scope)
        if (sessions, sessions_hash) != (kept.sessions, kept.hash):
            yield f"shard {shard}: {sessions} sessions of clients, its record says {kept.sessions}, or a hash differs"
