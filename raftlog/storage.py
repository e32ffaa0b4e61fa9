"""How each record of log/ and state/ is read and written.

docs/reference/disk-format.md has the tables, their records, and what a crash can leave of them. `shardkv.raftlog.codec`
encodes the payloads, and the store adds a checksum to each.

**The rule of this module**: what must be true together is written in one transaction.

* *A save* has the hard state, the truncation and the new entries (`write_save`).
* *Effects in state/* are written with `applied`.
* *The base* moves in the transaction that compacts the log, and never beyond the `applied` that is durable in state/.
  A start does not need the entries at or below it (`shardkv.raftlog.maintenance` says who does).
* *The stamp* of a database has the format of the highest level that was ever stored in it
  (`raise_format_version_to_level`).
* *The installation of a snapshot* changes both databases, so it has steps: (0) `write_snapshot_install_intent`, (1)
  `write_slot_switch`, (2) `write_log_reset_to_snapshot`, (3) acknowledge the snapshot.

`shardkv.raftlog.recovery` finishes an installation that was interrupted. It repairs damage, or refuses to start.

**Why there are two copies of the hard state.** The hard state holds the peer's term and vote. Without them the peer may
not vote, so one bad page must not destroy both copies. The second copy is in the journal because each table is a tree
of its own: the copies are never in the same page. It costs one more page per commit, but no more syncs. state/ is no
place for it: it is written later, and an old vote is worthless. If both copies can be read and differ, one of them
comes from an older commit, and the newer one counts. Format 1 has one copy, without the last two fields. It is read,
and written in the current format at the first start.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

from shardkv.raftlog import features
from shardkv.raftlog.codec import (
    INT_LIMIT,
    CodecError,
    checked_array,
    dumps,
    loads_stored,
    pack_entry,
    pack_hard_state,
    pack_log_id,
    pack_membership,
    unpack_entry,
    unpack_hard_state,
    unpack_log_id,
    unpack_membership,
)
from shardkv.raftlog.group_clock import StoredTime
from shardkv.raftlog.journal_lines import COMPACTED_LINE_PREFIX, REPEATED_COMPACTION_PREFIX
from shardkv.raftlog.state import Save
from shardkv.raftlog.types import (
    FIRST_LEVEL,
    HIGHEST_LEVEL,
    ZERO_LOG_ID,
    Entry,
    EntryKind,
    HardState,
    LogId,
    Membership,
    PeerId,
    VotingMode,
)
from shardkv.store.engine import CorruptRecord, Engine, EngineInfo, ReadTxn, StoreError, WriteTxn
from shardkv.store.stamp import (
    BASE_FORMAT_VERSION,
    FORMAT_VERSION,
    TooNew,
    raise_format_version,
    stamped_peer_and_incarnation,
)

LOG_TABLES = ("meta", "entries", "journal")
"""The tables of log/."""

HARD_STATE_COPY_KEY = bytes(8)
"""The key of the hard state's second copy, in the table "journal"."""

EMPTY_MEMBERSHIP = Membership((), level=FIRST_LEVEL)
"""The membership before the first entry of the log."""


class CorruptLog(StoreError):
    """Records in a peer's directories are missing or contradict each other. The text names them. The transaction that
    finds this changes nothing."""


class HardStateLost(CorruptLog):
    """Both copies of the hard state are unreadable, so nobody knows the peer's term and vote. The peer must be
    replaced (`shardkv.raftlog.membership`)."""


class StateLost(StoreError):
    """state/ cannot be used. Put an empty one in its place and start the peer again: the log or another peer has
    everything that it held."""


class UnknownLevel(TooNew):
    """An entry or a snapshot has a level that this program does not know, so a newer program is needed."""

    def __init__(self, what: str, level: int) -> None:
        super().__init__(
            f"{what} has level {level}, but this program offers levels up to {HIGHEST_LEVEL}: use a newer program"
        )


def check_level(entry: Entry) -> None:
    """Raise `UnknownLevel` unless this program knows the entry's level."""
    if not FIRST_LEVEL <= entry.level <= HIGHEST_LEVEL:
        raise UnknownLevel(f"entry {entry.term}:{entry.index}", entry.level)


def format_version_for_level(level: int) -> int:
    """Return the format version of a database that holds something of this level. No program opens a higher version
    than it knows."""
    return BASE_FORMAT_VERSION + level - FIRST_LEVEL


assert format_version_for_level(HIGHEST_LEVEL) == FORMAT_VERSION, (
    "raise both together, or a peer refuses the directory that it has made"
)


def level_of_format_version(version: int) -> int:
    """Return the level of a format version: the inverse of `format_version_for_level`. Formats older than levels have
    the first level."""
    return FIRST_LEVEL + max(version - BASE_FORMAT_VERSION, 0)


def raise_format_version_to_level(txn: WriteTxn, level: int) -> None:
    """Raise the database's format version, so that programs without this level refuse to open it.

    Call this in a transaction that stores something of the level. Nothing is written below
    `features.LEVEL_IN_MEMBERSHIP`.
    """
    if level >= features.LEVEL_IN_MEMBERSHIP:
        raise_format_version(txn, format_version_for_level(level))


@dataclass(frozen=True, slots=True)
class JournalRecord:
    """One line of a peer's journal.

    `name` says what happened, `term` in which term, and `peer` which peer it concerns, if any. `time_ms` is the wall
    time, `boot` counts the peer's starts, and `owner` is the incarnation of the peer that wrote the line.
    """

    time_ms: int
    boot: int
    name: str
    term: int
    peer: PeerId | None
    owner: int | None = None


def index_key(index: int) -> bytes:
    """Return the database key for a log index. It is big-endian, so that the keys sort in the order of the indexes."""
    return index.to_bytes(8, "big")


# --- a new peer --------------------------------------------------------------------------------------------------


def bootstrap_entry(membership: Membership) -> Entry:
    """Return the first log entry of a new group, which holds its first membership. The entry is equal on all peers."""
    return Entry(LogId(1, 1), EntryKind.MEMBERSHIP, dumps(pack_membership(membership)), 0, membership.level)


def init_log_of_new_voter(txn: WriteTxn, membership: Membership) -> None:
    """Fill the empty log/ of a new peer that may vote at once: term 1, and a first entry with `membership`."""
    write_hard_state(txn, HardState(term=1, vote=None, commit=1))
    write_log_base(txn, ZERO_LOG_ID, EMPTY_MEMBERSHIP)
    txn.put("meta", b"boot", dumps(0))
    append_entries(txn, [bootstrap_entry(membership)])


def init_log_of_recovering_peer(txn: WriteTxn, recover_to: LogId) -> None:
    """Fill the empty log/ of a peer whose disk was lost. It does not vote until it has the log up to `recover_to`."""
    write_hard_state(txn, HardState(mode=VotingMode.RECOVERING, recover_to=recover_to))
    write_log_base(txn, ZERO_LOG_ID, EMPTY_MEMBERSHIP)
    txn.put("meta", b"boot", dumps(0))


def init_empty_state(txn: WriteTxn) -> None:
    """Fill the empty state/ of a new peer, which has applied no entry."""
    write_applied(txn, ZERO_LOG_ID, EMPTY_MEMBERSHIP, b"")
    txn.put("meta", b"slot", dumps(0))


# --- reading and writing single records --------------------------------------------------------------------------


def _read_meta[T](txn: ReadTxn, key: bytes, unpack: Callable[[Any], T]) -> T:
    """Read the record `key` of the table "meta", and decode it with `unpack`. Raises `CorruptLog` if it is missing, and
    `CorruptRecord` if it is damaged."""
    payload = txn.get("meta", key)
    if payload is None:
        raise CorruptLog(f"record meta/{key.decode()} is missing")
    try:
        return unpack(loads_stored(payload))
    except CodecError as error:
        raise CorruptRecord("meta", key, str(error)) from error


def _unpack_number(value: Any) -> int:
    if type(value) is not int or not 0 <= value < INT_LIMIT:
        raise CodecError(f"not a number: {value!r:.40}")
    return value


def _unpack_position_and_membership(value: Any) -> tuple[LogId, Membership]:
    at, membership = checked_array(value, 2)
    return unpack_log_id(at), unpack_membership(membership)


def _unpack_applied(value: Any) -> tuple[LogId, Membership, bytes]:
    at, membership, state_hash = checked_array(value, 3)
    if type(state_hash) is not bytes:
        raise CodecError(f"not a hash: {state_hash!r:.40}")
    return unpack_log_id(at), unpack_membership(membership), state_hash


def write_hard_state(txn: WriteTxn, hard: HardState) -> None:
    """Write the hard state to log/, twice, so that one damaged page cannot destroy it."""
    payload = dumps(pack_hard_state(hard))
    txn.put("meta", b"hard", payload)
    txn.put("journal", HARD_STATE_COPY_KEY, payload)


def read_hard_state_copies(txn: ReadTxn) -> tuple[list[HardState], list[CorruptRecord]]:
    """Return the readable copies of the hard state, and an error for each damaged one, or for two that differ."""
    copies, errors = [], []
    for table, key in (("meta", b"hard"), ("journal", HARD_STATE_COPY_KEY)):
        try:
            payload = txn.get(table, key)
            if payload is not None:
                copies.append(unpack_hard_state(loads_stored(payload)))
        except CodecError as error:
            errors.append(CorruptRecord(table, key, str(error)))
        except CorruptRecord as error:
            errors.append(error)
    if len(copies) == 2 and copies[0] != copies[1]:
        errors.append(CorruptRecord("meta", b"hard", "its two copies differ"))
    return copies, errors


def awaits_release_after_rollback(hard: HardState) -> bool:
    """Return whether the peer went back in time, and waits for its leader to name the position from which it may vote
    again.

    No repair may choose that position, because the peer's own disk does not show what it has forgotten.
    """
    return hard.mode is VotingMode.RECOVERING and hard.recover_to == ZERO_LOG_ID


def read_hard_state(txn: ReadTxn) -> HardState:
    """Read the hard state from log/. If its copies differ, the newer counts. Raises `HardStateLost` if none is
    readable."""
    copies, errors = read_hard_state_copies(txn)
    if not copies:
        why = errors[0].why if errors else "missing"
        raise HardStateLost(f"record meta/hard, the hard state, and its copy are unreadable ({why})")
    # Terms only grow, and within a term a vote is never taken back. If both are equal, the copy that has got further is
    # taken for the newer one. That decides only `log_end`, since the other fields are merged below.
    newest = max(copies, key=lambda hard: (hard.term, hard.vote is not None, hard.highest, hard.commit))
    if len(copies) == 1:
        return newest  # the other is damaged or missing, as always in format 1
    # Within one term and vote it may be unclear which copy is newer, so take the cautious value of each field: the peer
    # recovers if either copy says so, and to the further position. `ZERO_LOG_ID` stays, because only a leader may
    # replace it (`awaits_release_after_rollback`).
    recovering = any(hard.mode is VotingMode.RECOVERING for hard in copies)
    return replace(
        newest,
        commit=max(hard.commit for hard in copies),
        # `min` prefers VOTER to FORMING: a peer forms first, so the voter's copy is the newer one.
        mode=VotingMode.RECOVERING if recovering else min(hard.mode for hard in copies),
        recover_to=ZERO_LOG_ID
        if any(map(awaits_release_after_rollback, copies))
        else max(hard.recover_to for hard in copies),
        highest=max(hard.highest for hard in copies),
    )


def write_log_base(txn: WriteTxn, base: LogId, membership: Membership) -> None:
    """Write the log's base, and the membership there."""
    raise_format_version_to_level(txn, membership.level)
    txn.put("meta", b"base", dumps([pack_log_id(base), pack_membership(membership)]))


def read_log_base(txn: ReadTxn) -> tuple[LogId, Membership]:
    """Read the log's base, and the membership there."""
    return _read_meta(txn, b"base", _unpack_position_and_membership)


def read_start_count(txn: ReadTxn) -> int:
    """Read from log/ how often the peer has started."""
    return _read_meta(txn, b"boot", _unpack_number)


def write_applied(txn: WriteTxn, applied: LogId, membership: Membership, state_hash: bytes) -> None:
    """Write to state/ the last applied position, with the membership and the state's hash there. The effects of the
    entries must be in the same transaction."""
    raise_format_version_to_level(txn, membership.level)
    txn.put("meta", b"applied", dumps([pack_log_id(applied), pack_membership(membership), state_hash]))


def read_applied(txn: ReadTxn) -> tuple[LogId, Membership, bytes]:
    """Read from state/ the last applied position, with the membership and the state's hash there."""
    return _read_meta(txn, b"applied", _unpack_applied)


def write_last_applied_time(txn: WriteTxn, time_ms: int) -> None:
    """Write to state/ the group's time at the last applied entry."""
    txn.put("meta", b"time", dumps(time_ms))


def read_last_applied_time(txn: ReadTxn) -> int:
    """Read from state/ the group's time at the last applied entry. Return 0 if none is stored."""
    return 0 if txn.get("meta", b"time") is None else _read_meta(txn, b"time", _unpack_number)


def write_group_and_wall_time(txn: WriteTxn, stored: StoredTime | None, boot: int = 0) -> None:
    """Store the pair of times from which a restarted peer estimates the group's time. Do nothing if it is None.

    `boot` is the number of the peer's current start, counted from 1, or 0 for a server without a Raft log.
    """
    if stored is not None:
        txn.put("meta", b"clock", dumps([*stored, boot]))


def read_group_and_wall_time(txn: ReadTxn, boot: int = 0) -> StoredTime | None:
    """Read the times that `write_group_and_wall_time` has stored with this `boot`.

    Return None if the record is missing or damaged, or belongs to another start. In that last case version 0.1.0 has
    run since, which does not keep the record up to date.
    """
    try:
        time_ms, wall_ms, its_boot = _read_meta(
            txn, b"clock", lambda value: [*map(_unpack_number, checked_array(value, 3))]
        )
    except CorruptLog, CorruptRecord:
        return None
    return StoredTime(time_ms, wall_ms) if its_boot == boot else None


def carry_clock_over_restart(txn: WriteTxn, boot: int) -> None:
    """Carry the record of `write_group_and_wall_time` over to the start `boot`.

    The record is kept only if it belongs to the start just before. Otherwise it is outdated, and is deleted.
    """
    stored = read_group_and_wall_time(txn, boot - 1)
    txn.delete("meta", b"clock")
    write_group_and_wall_time(txn, stored, boot)


def read_live_slot(txn: ReadTxn) -> int:
    """Read which slot of state/ is live: 0 or 1."""
    slot = _read_meta(txn, b"slot", _unpack_number)
    if slot not in (0, 1):
        raise CorruptRecord("meta", b"slot", f"neither 0 nor 1: {slot!r:.40}")
    return slot


def read_snapshot_install_intent(txn: ReadTxn) -> tuple[LogId, Membership] | None:
    """Read the position and membership of a snapshot whose installation has begun but not finished. Return None if
    there is none."""
    return None if txn.get("meta", b"intent") is None else _read_meta(txn, b"intent", _unpack_position_and_membership)


def read_entries(txn: ReadTxn, first: int | None = None, last: int | None = None) -> Iterator[Entry]:
    """Yield the log entries with the indexes `first` to `last`, in order; by default all after the last compacted one.
    Raises `CorruptRecord` or `CorruptLog` at the first bad entry."""
    if first is None:
        first = read_log_base(txn)[0].index + 1
    stop = None if last is None else index_key(last + 1)
    for key, payload in txn.scan("entries", index_key(first), stop):
        try:
            entry = unpack_entry(loads_stored(payload))
        except CodecError as error:
            raise CorruptRecord("entries", key, str(error)) from error
        if index_key(entry.id.index) != key:
            raise CorruptLog(f"record entries/{int.from_bytes(key, 'big')} holds entry {entry.id.index}")
        yield entry


def read_entry_batch(txn: ReadTxn, first: int, entries_max: int, bytes_max: int) -> tuple[LogId, tuple[Entry, ...]]:
    """Read consecutive entries from the index `first` on, until `entries_max` or `bytes_max` is reached. Return the
    position of the entry before them, and the entries.

    This also finds compacted entries that are still on disk. No entries are returned if `first` or the entry before it
    is missing. Raises `CorruptRecord` or `CorruptLog` at a bad entry.
    """
    entries: list[Entry] = []
    prev, size = ZERO_LOG_ID, 0
    for entry in read_entries(txn, max(first - 1, 1)):
        if entry.id.index == first - 1:
            prev = entry.id
        elif entry.id.index != first + len(entries) or prev.index != first - 1:
            break
        else:
            entries.append(entry)
            size += entry.size_bytes
            if len(entries) >= entries_max or size >= bytes_max:
                break
    return prev, tuple(entries)


def read_journal(txn: ReadTxn) -> Iterator[JournalRecord]:
    """Yield the lines of the journal, oldest first."""
    for key, payload in txn.scan("journal", index_key(1)):
        yield decode_journal_record(key, payload)


def decode_journal_record(key: bytes, payload: bytes) -> JournalRecord:
    """Decode a row of the table "journal". Raises `CorruptRecord` if it is not a valid journal line."""
    try:
        row = checked_array(loads_stored(payload))
        time_ms, boot, name, term, peer, owner = checked_array([*row, None] if len(row) == 5 else row, 6)
        if type(name) is not str:
            raise CodecError(f"not a name: {name!r:.40}")
        peer, owner = (None if number is None else _unpack_number(number) for number in (peer, owner))
        return JournalRecord(_unpack_number(time_ms), _unpack_number(boot), name, _unpack_number(term), peer, owner)
    except CodecError as error:
        raise CorruptRecord("journal", key, str(error)) from error


# --- transactions ------------------------------------------------------------------------------------------------


def append_entries(txn: WriteTxn, entries: Sequence[Entry], *, append: bool = True) -> None:
    """Write log entries after the last stored one. Raises `StoreError` if an entry would not be the last in the table.
    With `append=False` they may have any index."""
    for entry in entries:
        if entry.kind is EntryKind.MEMBERSHIP:
            raise_format_version_to_level(txn, entry.level)
        txn.put("entries", index_key(entry.id.index), dumps(pack_entry(entry)), append=append)


def write_save(txn: WriteTxn, save: Save, journal: Sequence[JournalRecord]) -> None:
    """Write a save and the `journal` lines. The save's entries replace all from the same index on."""
    write_hard_state(txn, save.hard)
    if save.first is not None:
        txn.delete_range("entries", index_key(save.first), None)
        append_entries(txn, save.entries)
    write_journal(txn, journal)


MAX_JOURNAL_LINES = 4096
"""The most lines in a journal. Older ones are deleted."""


def write_journal(txn: WriteTxn, records: Sequence[JournalRecord]) -> None:
    """Add lines to the journal, and delete the oldest beyond `MAX_JOURNAL_LINES`.

    Of many compactions in a row, only the first and the last keep a line. Otherwise a busy peer would soon forget its
    starts and elections.
    """
    if not records:
        return
    number = _last_journal_line_number(txn)
    owner = stamped_peer_and_incarnation(txn)
    for record in records:
        name = record.name
        if (
            name.startswith(COMPACTED_LINE_PREFIX)
            and _is_compaction_line(txn, number)
            and _is_compaction_line(txn, number - 1)
        ):
            txn.delete("journal", index_key(number))
            name = name.replace(COMPACTED_LINE_PREFIX, REPEATED_COMPACTION_PREFIX)
        else:
            number += 1
        row = [record.time_ms, record.boot, name, record.term, record.peer]
        if owner is not None:
            row.append(owner[1])  # its incarnation
        txn.put("journal", index_key(number), dumps(row), append=True)
    if number > MAX_JOURNAL_LINES:
        txn.delete_range("journal", index_key(1), index_key(number - MAX_JOURNAL_LINES + 1))


def _is_compaction_line(txn: ReadTxn, number: int) -> bool:
    """Return whether this line of the journal is readable and records a compaction."""
    key = index_key(number)
    try:
        payload = txn.get("journal", key) if number else None
        return payload is not None and decode_journal_record(key, payload).name.startswith(
            (COMPACTED_LINE_PREFIX, REPEATED_COMPACTION_PREFIX)
        )
    except CorruptRecord:
        return False


def _last_journal_line_number(txn: ReadTxn) -> int:
    """Return the number of the journal's last line, or 0. That line may be damaged, which must not stop a write to
    log/."""
    try:
        last = txn.last("journal", index_key(1))
    except CorruptRecord as error:
        return int.from_bytes(error.key, "big")
    return int.from_bytes(last[0], "big") if last else 0


MAX_ROWS_PER_COMPACTION_COMMIT = 4096
"""One transaction of a compaction deletes at most this many entries, because votes and acknowledgements wait until it
is done."""


def write_compaction(
    txn: WriteTxn, base: LogId, membership: Membership, first: int | None = None, journal: Sequence[JournalRecord] = ()
) -> bool:
    """Write the new `base` with its `membership`, and the `journal` lines. Delete the entries below the index `first`:
    by default, up to the base.

    One call deletes at most `MAX_ROWS_PER_COMPACTION_COMMIT` entries, the oldest ones. Return True if none is left to
    delete.
    """
    write_journal(txn, journal)
    write_log_base(txn, base, membership)
    stop = index_key(base.index + 1 if first is None else first)
    return txn.delete_range("entries", b"", stop, limit=MAX_ROWS_PER_COMPACTION_COMMIT) < MAX_ROWS_PER_COMPACTION_COMMIT


def write_snapshot_install_intent(txn: WriteTxn, at: LogId, membership: Membership) -> None:
    """Record in log/ that the snapshot of `at` is about to be installed, so that a start after a crash can finish that.
    `write_slot_switch` and `write_log_reset_to_snapshot` follow."""
    raise_format_version_to_level(txn, membership.level)
    txn.put("meta", b"intent", dumps([pack_log_id(at), pack_membership(membership)]))


def write_slot_switch(
    txn: WriteTxn, slot: int, at: LogId, membership: Membership, state_hash: bytes, time_ms: int = 0
) -> None:
    """Make `slot`, which holds a received snapshot, the live one. Call this between `write_snapshot_install_intent` and
    `write_log_reset_to_snapshot`.

    `membership`, `state_hash` and the group's `time_ms` are those at the snapshot's position `at`.
    """
    txn.put("meta", b"slot", dumps(slot))
    write_applied(txn, at, membership, state_hash)
    write_last_applied_time(txn, time_ms)


def write_state_dropped(txn: WriteTxn, slot: int) -> None:
    """Give up the state to make room for a snapshot, by making the empty `slot` the live one.

    The next start asks for a snapshot, or applies the whole log if that still begins at entry 1.
    """
    txn.put("meta", b"slot", dumps(slot))
    write_applied(txn, ZERO_LOG_ID, EMPTY_MEMBERSHIP, b"")


def write_log_reset_to_snapshot(txn: WriteTxn, at: LogId, membership: Membership) -> bool:
    """Make the installed snapshot's position `at` the log's base: the last write of an installation, after
    `write_slot_switch`.

    Later entries stay only if the log has the snapshot's position, with the same term. Return True if they stay.
    """
    try:
        base, _ = read_log_base(txn)
        payload = txn.get("entries", index_key(at.index))
    except CorruptRecord as error:
        raise CorruptLog(str(error)) from error  # while a peer runs, `CorruptRecord` means state/
    kept = payload is not None and unpack_entry(loads_stored(payload)).id == at
    kept = kept or base == at
    write_log_base(txn, at, membership)
    txn.delete_range("entries", b"", index_key(at.index + 1) if kept else None)
    txn.delete("meta", b"intent")
    hard = read_hard_state(txn)
    ends = hard.log_end if kept else at
    write_hard_state(txn, replace(hard, log_end=ends, highest=max(hard.highest, at)))
    return kept


# --- the two slots of state/ ------------------------------------------------------------------------------------------


def state_tables(machine_tables: Sequence[str]) -> tuple[str, ...]:
    """Return the tables of state/: "meta", and each of `machine_tables` in both slots.

    The state machine does not see the slots: it uses its own table names on a `SlotEngine`.
    """
    return ("meta", *(f"{t}@{slot}" for slot in (0, 1) for t in machine_tables))


class SlotReadTxn:
    """A read transaction on one slot, under the state machine's own table names. `names` maps them to the real ones."""

    def __init__(self, txn: ReadTxn, names: dict[str, str]) -> None:
        self._txn = txn
        self._names = names

    def get(self, table: str, key: bytes) -> bytes | None:
        """Return the value of `key` in `table`, or None."""
        return self._txn.get(self._names[table], key)

    def scan(
        self, table: str, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values of `table` from `start` to before `stop`, in key order or in reverse."""
        return self._txn.scan(self._names[table], start, stop, reverse=reverse)

    def last(self, table: str, start: bytes = b"", stop: bytes | None = None) -> tuple[bytes, bytes] | None:
        """Return the last key and value of `table` from `start` to before `stop`, or None."""
        return self._txn.last(self._names[table], start, stop)


class SlotWriteTxn(SlotReadTxn):
    """A write transaction on one slot, under the state machine's own table names."""

    def __init__(self, txn: WriteTxn, names: dict[str, str]) -> None:
        super().__init__(txn, names)
        self._write = txn

    def put(self, table: str, key: bytes, payload: bytes, *, append: bool = False) -> None:
        """Store `payload` under `key` in `table`. With `append`, the key must be greater than all others."""
        self._write.put(self._names[table], key, payload, append=append)

    def _put_rows(self, table: str, rows: Sequence[tuple[bytes, bytes]], *, append: bool = False) -> None:
        """Store many pairs of key and value in `table`. With `append`, each key must be greater than all before it."""
        self._write._put_rows(self._names[table], rows, append=append)

    def delete(self, table: str, key: bytes) -> bool:
        """Delete `key` from `table`, and return whether it was there."""
        return self._write.delete(self._names[table], key)

    def delete_range(self, table: str, start: bytes, stop: bytes | None, *, limit: int | None = None) -> int:
        """Delete at most `limit` keys of `table` from `start` to before `stop`, and return how many were deleted."""
        return self._write.delete_range(self._names[table], start, stop, limit=limit)


class SlotEngine:
    """One slot of `inner` as a database of its own, so that the state machine need not know which slot it has."""

    def __init__(self, inner: Engine, tables: tuple[str, ...], slot: int) -> None:
        self.inner = inner
        self.slot = slot
        self.tables = ("meta", *tables)
        self.names = {"meta": "meta", **{t: f"{t}@{slot}" for t in tables}}

    @contextmanager
    def read(self) -> Iterator[ReadTxn]:
        """Open a read transaction on this slot, for a `with` block."""
        with self.inner.read() as txn:
            yield SlotReadTxn(txn, self.names)

    @contextmanager
    def write(self) -> Iterator[WriteTxn]:
        """Open a write transaction on this slot. It is committed at the end of the `with` block."""
        with self.inner.write() as txn:
            yield SlotWriteTxn(txn, self.names)

    def on(self, txn: WriteTxn) -> WriteTxn:
        """Wrap an open write transaction of the whole database, so that table names refer to this slot."""
        return SlotWriteTxn(txn, self.names)

    def info(self) -> EngineInfo:
        """Return the sizes and the free space of the whole database, with both slots."""
        return self.inner.info()

    def size_bytes(self, tables: Sequence[str]) -> int:
        """Return how many bytes these tables take on disk, in this slot only."""
        return self.inner.size_bytes([self.names[table] for table in tables])

    def fence(self) -> None:
        """Block all further use of the whole database: from now on every call raises `EngineFenced`."""
        self.inner.fence()

    def close(self) -> None:
        """Do nothing, because the underlying database belongs to the caller, who closes it."""
