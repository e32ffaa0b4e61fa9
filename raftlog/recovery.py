"""What a peer does when it starts: read its disk, check it, and repair log/ where that is safe.

`recover` is the entry point. It finishes an interrupted installation of a snapshot, reads log/ and checks it against
state/. If something is wrong, it repairs log/ in one transaction and reads it again. The result is the `InitialState`
of the Raft core.

**The rule of this module**: a repair must never make a peer forget a vote or an acknowledged entry. What it cannot
prove from the rest of the disk, it asks the group for.

What can be damaged, and what happens then (`applied` is the position of an intact state/):

    one copy of the hard state     the other copy counts, and both are written again
    both copies                    `HardStateLost`: nobody knows this peer's vote. Nothing is changed
    base                           the log begins after `applied`, where state/ has the membership
    intent                         deleted; if the log does not have `applied`, the snapshot was installed, and
                                   the log begins after it
    boot                           counted again from the journal
    an entry at or below `applied` the log begins after `applied`: state/ has the entry's effect
    a later entry, or the log's    the log ends before it, and the peer is `recovering` until it has the greatest
    last entries are missing       position again that was ever durable here

The last case is the expensive one. The peer may have acknowledged the lost entries, so they may be committed.
`HardState.highest` is at or above everything that it has acknowledged. Until its log reaches this position again, the
peer does not vote, campaign or count for a majority. So it cannot help to elect a leader that lacks a committed
entry. `HardState.log_end` shows that the last entries are missing even if nothing else does.

The only voter of a group cannot get entries from anybody. It refuses to start. But a damaged log may hide that a peer
is the only voter: the damaged entry may be the one that removed its last partner. So every peer saves the readable
entries behind the damage before it cuts them (`shardkv.peer.cut_entries`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Protocol, runtime_checkable

from shardkv.raftlog.codec import (
    CodecError,
    dumps,
    loads,
    loads_stored,
    unpack_entry,
    unpack_membership,
)
from shardkv.raftlog.start_facts import StartFacts
from shardkv.raftlog.storage import (
    EMPTY_MEMBERSHIP,
    CorruptLog,
    JournalRecord,
    StateLost,
    awaits_release_after_rollback,
    carry_clock_over_restart,
    check_level,
    decode_journal_record,
    index_key,
    read_applied,
    read_entries,
    read_group_and_wall_time,
    read_hard_state,
    read_hard_state_copies,
    read_journal,
    read_last_applied_time,
    read_live_slot,
    read_log_base,
    read_snapshot_install_intent,
    read_start_count,
    write_hard_state,
    write_journal,
    write_log_base,
    write_log_reset_to_snapshot,
)
from shardkv.raftlog.types import (
    REPAIR_JOURNAL_PREFIX,
    ZERO_LOG_ID,
    Entry,
    EntryKind,
    HardState,
    InitialState,
    LogId,
    Membership,
    VotingMode,
)
from shardkv.store.engine import CorruptRecord, Engine, ReadTxn, StoreError, WriteTxn
from shardkv.store.failpoints import durable_step_failpoints
from shardkv.store.stamp import BASE_FORMAT_VERSION, raise_format_version, stamped_peer_and_incarnation

RECORD_START_STEP = durable_step_failpoints("start", "a starting peer records its start")
FINISH_INSTALL_STEP = durable_step_failpoints("start.redo", "an interrupted installation is finished")
REPAIR_LOG_STEP = durable_step_failpoints("start.repair", "a damaged log is repaired")


ConfigNumsAfterReplayReader = Callable[[Engine, Sequence[Entry]], tuple[int, int | None]]
"""A callback for a controller. It returns the number of the configuration, and that of an unfinished change or None, as
they will be once state/ has applied the given entries."""

CutEntriesSaver = Callable[[Sequence[Entry]], str]
"""A callback that stores entries durably outside log/, and returns where it put them. It raises `StoreError` if it
cannot."""

LogBase = tuple[LogId, Membership]
"""A position after which a log can begin, and the membership at that position."""


def recover(
    log: Engine,
    state: Engine,
    time_ms: int,
    renewed: str = "",
    config_after: ConfigNumsAfterReplayReader | None = None,
    alone: bool = False,
    save_cut: CutEntriesSaver | None = None,
) -> InitialState:
    """Read and check a peer's databases, repair what can be repaired, and record the start.

    * `renewed`: why state/ was just replaced by an empty one.
    * `alone`: the settings name no other peer. That counts if the disk's members are lost.
    * `save_cut`: gets the readable entries that a repair is about to cut. Only a throwaway copy of a disk needs none.

    Raises `StateLost` if state/ cannot be used, `CorruptLog` for damage that cannot be repaired, and what `save_cut`
    raises. Then nothing was changed, except that an interrupted installation may have been finished, or a repair made
    that was not enough.
    """
    applied = _state_position_and_membership(state)
    earlier_notes = [f"state/ was emptied: {renewed}"] if renewed else []
    earlier_notes += _finish_installation(log, applied[0])

    repairs: list[str] = []
    try:
        initial = _read_intact_log(log, applied[0])
    except (CorruptLog, CorruptRecord) as problem:
        repairs = _repair_log(log, applied, alone, save_cut) or [str(problem)]
        try:
            initial = _read_intact_log(log, applied[0])
        except CorruptRecord as error:  # the caller would take that for damage of state/
            raise CorruptLog(f"log/ cannot be repaired: {error}") from error

    with log.read() as txn:
        initial = replace(initial, clean=_stopped_cleanly(txn), repaired=tuple(repairs))
    facts = _start_facts(initial, (*earlier_notes, *repairs), state, config_after)
    return _record_start(log, initial, facts, time_ms)


# --- reading the disk ----------------------------------------------------------------------------------------------


def _state_position_and_membership(state: Engine) -> LogBase:
    """Return the position and the membership of state/. Raises `StateLost` if a record that describes state/ is bad."""
    try:
        with state.read() as txn:
            read_live_slot(txn)
            read_last_applied_time(txn)
            return read_applied(txn)[:2]
    except (CorruptLog, CorruptRecord) as error:
        raise StateLost(f"state/ cannot be used: {error}") from error


def _finish_installation(log: Engine, applied: LogId) -> list[str]:
    """Finish or drop the installation of a snapshot that a crash has interrupted. Return a note if there was one."""
    try:
        with log.read() as txn:
            intent = read_snapshot_install_intent(txn)
        if intent is None:
            return []
        state_has_snapshot = intent[0] == applied
        with log.write() as wtxn:
            FINISH_INSTALL_STEP.begin.reach()
            if state_has_snapshot:
                # The crash came after state/ had switched over. The old state is gone, so the log must follow.
                write_log_reset_to_snapshot(wtxn, *intent)
            else:
                # It came before. The snapshot was not acknowledged yet, so the leader will send it again.
                wtxn.delete("meta", b"intent")
            FINISH_INSTALL_STEP.commit.reach()
        FINISH_INSTALL_STEP.done.reach()
    except CorruptLog, CorruptRecord, CodecError:
        return []  # the damage is found again, and repaired with the rest
    return [f"the interrupted installation of a snapshot was {'finished' if state_has_snapshot else 'dropped'}"]


def _read_intact_log(log: Engine, applied: LogId) -> InitialState:
    """Call `read_initial_state`, and also raise for damaged records that it can do without, so that they are
    repaired."""
    with log.read() as txn:
        initial = read_initial_state(txn, applied)
        read_snapshot_install_intent(txn)
        _, bad_copies = read_hard_state_copies(txn)
    if bad_copies:
        raise bad_copies[0]
    return initial


def read_initial_state(txn: ReadTxn, applied: LogId) -> InitialState:
    """Read log/ and check it against `applied`, the position of state/. Change nothing.

    Raises `StateLost` if state/ is older than the beginning of the log, and `CorruptLog` or `CorruptRecord` for
    anything else that no crash can leave.
    """
    hard = read_hard_state(txn)
    base, membership = read_log_base(txn)
    entries = tuple(read_entries(txn))
    last = _last_id_if_contiguous_or_raise(base, entries)

    def position_at(index: int) -> LogId:
        return base if index == base.index else entries[index - base.index - 1].id

    # Missing last entries leave no gap. Only `log_end` shows them, unless a compaction has passed it.
    end = hard.log_end
    if end.index > base.index and (end.index > last.index or position_at(end.index) != end):
        raise CorruptLog(f"the log ends at {last}, but it had reached {end}")

    # A compaction never passes the durable state, so this state/ is an old copy. It holds no promises.
    if applied != ZERO_LOG_ID and applied.index < base.index:
        raise StateLost(f"state/ is at {applied}, but the log begins after {base}")

    # state/ was emptied, and the entries that could fill it are compacted. The log still has all promises.
    needs_snapshot = applied == ZERO_LOG_ID and base != ZERO_LOG_ID
    if needs_snapshot:
        applied = base

    # The log has each entry before state/ has its effect, and before the stored commit index covers it.
    # The lower bound is defensive: the two cases above have dealt with a state/ below the base.
    if not base.index <= applied.index <= last.index:
        raise CorruptLog(f"applied {applied} is not between the log's base {base} and the last entry {last}")
    if (stored := position_at(applied.index)) != applied:
        raise CorruptLog(f"applied is {applied}, but the log has {stored} there")
    if hard.commit > last.index:
        raise CorruptLog(f"commit {hard.commit} is past the last entry {last}")
    return InitialState(hard, base, membership, entries, applied, read_start_count(txn), needs_snapshot=needs_snapshot)


def _last_id_if_contiguous_or_raise(base: LogId, entries: Sequence[Entry]) -> LogId:
    """Return the log's last position. Raises `CorruptLog` at a gap or a falling term, and `UnknownLevel`."""
    last = base
    for entry in entries:
        check_level(entry)
        if entry.id.index != last.index + 1 or entry.id.term < last.term:
            raise CorruptLog(f"entry {entry.id} does not follow {last}")
        last = entry.id
    return last


# --- recording the start -------------------------------------------------------------------------------------------


def _record_start(log: Engine, initial: InitialState, facts: StartFacts, time_ms: int) -> InitialState:
    """Count the start and write it into the journal, durably. Return `initial` with its new `boot` and hard state."""
    boot = initial.boot + 1
    last = initial.entries[-1].id if initial.entries else initial.base
    # A new disk and one of format 1 lack these two fields.
    hard = replace(initial.hard, log_end=last, highest=max(initial.hard.highest, last))

    with log.read() as txn:
        lines = [] if initial.clean else _crash_time_journal_line(txn, initial, time_ms)
    events = ["start", facts.name(), *(f"{REPAIR_JOURNAL_PREFIX}{note:.200}" for note in initial.repaired)]
    lines += [JournalRecord(time_ms, boot, event, hard.term, None) for event in events]

    with log.write() as wtxn:
        RECORD_START_STEP.begin.reach()
        raise_format_version(wtxn, BASE_FORMAT_VERSION)
        wtxn.put("meta", b"boot", dumps(boot))
        carry_clock_over_restart(wtxn, boot)
        write_hard_state(wtxn, hard)
        write_journal(wtxn, lines)
        RECORD_START_STEP.commit.reach()
    RECORD_START_STEP.done.reach()
    return replace(initial, hard=hard, boot=boot)


def _start_facts(
    initial: InitialState, notes: tuple[str, ...], state: Engine, config_after: ConfigNumsAfterReplayReader | None
) -> StartFacts:
    """Describe for the journal what this start recovers from its own disk."""
    base = initial.base.index
    facts = StartFacts(initial.clean, None, 0, base + len(initial.entries), notes)
    if initial.needs_snapshot:
        return facts

    snapshot = initial.applied.index
    commit = max(initial.hard.commit, snapshot)  # the stored commit index may lag behind state/
    replayed = initial.entries[snapshot - base : commit - base]
    facts = facts._replace(snapshot=snapshot, replayed=len(replayed))
    if config_after is None:
        return facts

    try:
        num, change = config_after(state, replayed)
    except Exception as error:  # noqa: BLE001  # tidy: a report must not stop a start
        return facts._replace(problem=f"{type(error).__name__}: {error!s:.200}")
    return facts._replace(configuration_num=num, unfinished_change=change)


def _stopped_cleanly(txn: ReadTxn) -> bool:
    """Return whether the peer's last run ended with a clean stop, or the peer never ran."""
    try:
        last = txn.last("journal", index_key(1))
        return last is None or decode_journal_record(*last).name == "stop"
    except CorruptRecord:
        return False  # to assume a crash only makes the scrub hurry


def _crash_time_journal_line(log: ReadTxn, initial: InitialState, now_ms: int) -> list[JournalRecord]:
    """Return a journal line that dates the crash by the last entry, unless the journal has a later line.

    Once the peer has caught up, its log no longer shows where it ended.
    """
    entry_ms = next((entry.time_ms for entry in reversed(initial.entries) if entry.time_ms), 0)
    with suppress(CorruptRecord):  # the line is only a hint
        if (
            entry_ms
            and (clock := read_group_and_wall_time(log, initial.boot))
            and (last_line := log.last("journal", index_key(1)))
        ):
            # An entry has the group's time, and the journal has this machine's.
            wall_ms = min(entry_ms + clock.wall_ms - clock.time_ms, now_ms)
            if wall_ms > decode_journal_record(*last_line).time_ms:
                return [JournalRecord(wall_ms, initial.boot, "alive", initial.hard.term, None)]
    return []


# --- the repair ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class DamagedRecord:
    """A damaged record. `key` is the key as it is stored."""

    table: str
    key: bytes
    why: str

    def __str__(self) -> str:
        shown = str(int.from_bytes(self.key, "big")) if self.table in ("entries", "journal") else self.key.decode()
        return f"log/{self.table}, record {shown}: {self.why}"


@dataclass
class _SurvivingEntries:
    """What is left of a damaged log."""

    good: dict[int, Entry]
    """The readable entries, by ascending index."""
    bad: list[DamagedRecord]
    last_index: int
    """The index of the last record, readable or not."""


def _repair_log(log: Engine, applied: LogBase, alone: bool, save_cut: CutEntriesSaver | None) -> list[str]:
    """Repair log/ in one transaction, and return what was wrong, one line each.

    Raises `CorruptLog` if no repair is safe. That aborts the transaction, as a crash does.
    """
    with log.write() as txn:
        REPAIR_LOG_STEP.begin.reach()
        notes = [str(finding) for finding in _repair_meta(txn)]
        hard = read_hard_state(txn)
        # Only in a file can damage change a key, and so break the order that searches rely on.
        if isinstance(log, _SalvageableEngine) and _has_misplaced_key(log):
            notes += _rewrite_entries_in_key_order(log, txn)
        entries = _read_entries(txn, applied[0])
        notes += [str(finding) for finding in entries.bad]

        reached = max(entries.last_index, hard.log_end.index)
        base = _choose_base(txn, entries, applied, reached)
        last = _last_contiguous_id(entries, base[0])
        if last.index < reached:  # entries are lost, and the peer may have acknowledged them
            # A damaged record has its note already. A missing end has none yet.
            if not entries.bad:
                notes.append(f"log/entries ends at {last.index}, it had reached {reached}")
            _refuse_if_only_voter(entries, base, last, alone, stamped_peer_and_incarnation(txn))
            hard = _recovering_hard_state(hard, entries)

        # Readable entries behind the damage may be the only copies, if this peer is the only voter after all.
        cut = [entry for index, entry in entries.good.items() if index > last.index]
        if cut and save_cut is not None:
            place = save_cut(cut)  # before the commit, so that a crash leaves them in at least one place
            notes.append(f"the readable entries from {cut[0].index} to {cut[-1].index} were cut, and saved in {place}")

        _write_repaired(txn, base, last, hard)
        REPAIR_LOG_STEP.commit.reach()
    REPAIR_LOG_STEP.done.reach()
    return notes


def _repair_meta(txn: WriteTxn) -> Iterator[DamagedRecord]:
    """Yield what is wrong with the hard state and with the number of starts, and repair that number."""
    _, bad_copies = read_hard_state_copies(txn)
    for error in bad_copies:  # `_write_repaired` writes both again
        yield DamagedRecord(error.table, error.key, error.why)
    try:
        read_start_count(txn)
    except StoreError as error:
        # Each start writes its number into the journal too, in the same transaction.
        boots = []
        with suppress(StoreError):  # damage in the journal is found by the scrub
            boots = [record.boot for record in read_journal(txn)]
        # With 0 this would count as the first start, after which a peer votes without waiting for a lease to end.
        txn.put("meta", b"boot", dumps(max(boots, default=1)))
        yield DamagedRecord("meta", b"boot", error.why if isinstance(error, CorruptRecord) else str(error))


@runtime_checkable
class _SalvageableEngine(Protocol):
    """An engine whose keys are stored in a file, where damage can put them out of order."""

    def salvage(self, table: str) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield each committed key and payload in stored order, with None for the payload of a damaged record."""


def _has_misplaced_key(log: _SalvageableEngine) -> bool:
    try:
        return any(key >= next_key for (key, _), (next_key, _) in pairwise(log.salvage("entries")))
    except StoreError:
        return False  # missing records are found as a gap, or by `log_end`


def _rewrite_entries_in_key_order(log: _SalvageableEngine, txn: WriteTxn) -> list[str]:
    """Write the entries again, with an empty record in the place of each damaged one. Return a note on each of those.

    A search can go astray at a misplaced key. The repair would then cut readable entries unseen, or read in a circle.
    """
    txn.delete_range("entries", b"", None)
    notes = []
    index = 0
    for key, payload in log.salvage("entries"):
        stored_index = int.from_bytes(key, "big")
        if payload is None:
            index += 1
            notes.append(f"log/entries was out of order: a damaged record had the key {stored_index}")
        elif stored_index > index:
            index = stored_index
        else:
            # An intact record is misplaced, so this page is left from another point in time. Either version may be the
            # wrong one.
            raise CorruptLog(f"log/entries has record {stored_index} after record {index}")
        txn.put("entries", index_key(index), payload or b"", append=True)
    return notes


def _readable_base(txn: ReadTxn) -> LogBase | None:
    try:
        return read_log_base(txn)
    except StoreError:
        return None


def _read_entries(txn: ReadTxn, applied: LogId) -> _SurvivingEntries:
    """Read all entries after the base, also those behind a damaged one."""
    base = _readable_base(txn)
    # Without a base, the log will begin after `applied`. The entry there shows whether state/ is of the same history.
    first_index = applied.index if base is None else base[0].index + 1
    entries = _SurvivingEntries({}, [], 0)
    start: bytes | None = index_key(first_index)
    while start is not None:
        start = _read_until_damage(txn, start, entries)
    return entries


def _read_until_damage(txn: ReadTxn, start: bytes, entries: _SurvivingEntries) -> bytes | None:
    """Add the records from `start` on to `entries`. Return where to go on after a bad checksum, or None at the end."""
    try:
        for key, payload in txn.scan("entries", start):
            index = entries.last_index = int.from_bytes(key, "big")
            try:
                entry = unpack_entry(loads_stored(payload))
            except CodecError as error:
                entries.bad.append(DamagedRecord("entries", key, str(error)))
                continue
            check_level(entry)  # what a newer program has written is no damage, and must not be cut
            if entry.index == index:
                entries.good[index] = entry
            else:
                entries.bad.append(DamagedRecord("entries", key, f"holds entry {entry.index}"))
    except CorruptRecord as error:
        entries.last_index = int.from_bytes(error.key, "big")
        entries.bad.append(DamagedRecord("entries", error.key, error.why))
        return error.key + b"\0"
    return None


def _write_repaired(txn: WriteTxn, base: LogBase, last: LogId, hard: HardState) -> None:
    """Keep only the entries after `base` and up to `last`, and make the other records fit them."""
    txn.delete("meta", b"intent")  # the choice of the base has finished or dropped that installation
    write_log_base(txn, *base)
    txn.delete_range("entries", b"", index_key(base[0].index + 1))
    txn.delete_range("entries", index_key(last.index + 1), None)
    # A commit index may be too low, since the leader raises it again. Everything up to a base is committed.
    commit = max(base[0].index, min(hard.commit, last.index))
    write_hard_state(txn, replace(hard, commit=commit, log_end=last))


# --- where the repaired log begins ---------------------------------------------------------------------------------


def _choose_base(txn: ReadTxn, entries: _SurvivingEntries, applied: LogBase, reached: int) -> LogBase:
    """Choose the base of the repaired log: the stored one if the log leads from there to state/, otherwise `applied`.

    To begin after `applied` is a compaction: it drops only entries whose effects are in state/. `reached` is the last
    index that the log is known to have had. Raises `CorruptLog` if log/ and state/ contradict each other.
    """
    base = _readable_base(txn)
    at = applied[0]
    if at == ZERO_LOG_ID:
        # state/ is empty, and stands in for no entry. If the base is lost too, the log must begin at entry 1. If that
        # is compacted, no entry follows this base, and the peer recovers all of them.
        return base or (ZERO_LOG_ID, EMPTY_MEMBERSHIP)

    is_intent_damaged = False
    try:
        intent = read_snapshot_install_intent(txn)
    except StoreError:
        is_intent_damaged = True
    else:
        if intent is not None and intent[0] == at:
            # A crash came after state/ had switched to a snapshot, and damage has stopped `_finish_installation`.
            return applied

    in_log = _position_at(at.index, base, entries)
    if in_log not in (None, at):
        if is_intent_damaged:
            # An installation was under way, so state/ is the leader's snapshot. That overrules an uncommitted entry.
            return applied
        # Nothing else replaces an applied entry. The databases are of two histories, and either may be the wrong one.
        raise CorruptLog(f"applied is {at}, but the log has {in_log} there")

    if base is not None:
        if base[0].index > at.index:
            # state/ is an old copy, and the entries between it and the base are in neither database.
            raise CorruptLog(f"applied is {at}, below the log's base {base[0]}")
        if _last_contiguous_id(entries, base[0]).index >= at.index:
            return base  # the damage is in a later entry, or in no entry

    if at.index > reached and not is_intent_damaged:
        # Only an installation puts state/ ahead of the log. So log/ is an old copy, which may have forgotten a vote.
        raise CorruptLog(f"applied is {at}, but the log ends at {reached}: log/ is older than state/")

    # The damage is in the base, in an entry that state/ has applied, or in the intent of a snapshot that state/ has.
    return applied


def _position_at(index: int, base: LogBase | None, entries: _SurvivingEntries) -> LogId | None:
    """Return the log's position at this index, or None if no readable record has it."""
    if base is not None and base[0].index == index:
        return base[0]
    return entries.good[index].id if index in entries.good else None


# --- where it ends -------------------------------------------------------------------------------------------------


def _last_contiguous_id(entries: _SurvivingEntries, base: LogId) -> LogId:
    """Return the last position that follows `base` without a gap and without a falling term."""
    last = base
    while (entry := entries.good.get(last.index + 1)) is not None and entry.term >= last.term:
        last = entry.id
    return last


def _recovering_hard_state(hard: HardState, entries: _SurvivingEntries) -> HardState:
    """Return the hard state of a peer that has lost entries: it recovers up to the greatest position that it ever
    had."""
    if hard.mode is VotingMode.FORMING:
        return hard  # it has acknowledged nothing yet

    greatest_readable = max((entry.id for entry in entries.good.values()), default=ZERO_LOG_ID)
    to = max(hard.highest, hard.log_end, greatest_readable, hard.recover_to)  # an earlier target stays
    if hard.highest == ZERO_LOG_ID:
        # Format 1 has no `highest`. But no entry has a later term than the peer, so this is not too low.
        to = max(to, LogId(hard.term, entries.last_index))
    if awaits_release_after_rollback(hard):
        # An old copy does not know what it has forgotten. Only its leader may name the position.
        return replace(hard, highest=to)
    return replace(hard, mode=VotingMode.RECOVERING, recover_to=to, highest=to)


def _refuse_if_only_voter(
    entries: _SurvivingEntries, base: LogBase, last: LogId, alone: bool, owner: tuple[int, int] | None
) -> None:
    """Raise `CorruptLog` if this seems to be the only voter's disk, since nobody could send the entries after `last`
    again.

    `owner` is the peer and the incarnation of this disk, if its stamp can be read.

    A damaged log allows only a guess. A wrong one never endangers Raft: whatever members the rest names, the peer
    neither votes nor leads until it has all lost positions again. Nor does it destroy readable entries, which are
    saved.
    """
    kept, latest = _kept_and_last_readable_membership(entries, base, last)
    has_entries_behind_damage = max(entries.good, default=0) > last.index
    if owner is None or not latest.voters:
        # The disk does not say whose it is, or every membership is lost. A single member must be this peer. With no
        # members, or one voter and a learner, the settings decide. They may be old, so two known voters overrule them.
        is_only_voter = len(latest.peers) == 1 or (alone and len(latest.voters) < 2)
    elif len(latest.voters) == 2 and owner in latest.voters and has_entries_behind_damage:
        # The damaged entry may have removed the other voter, or that one may lack what this one has committed alone.
        # The settings hint at the first, and the members before the damage at the second. One entry cannot remove two
        # partners. And without readable entries behind the damage, a refusal would preserve nothing.
        is_only_voter = alone or kept.voters == (owner,)
    else:
        # If the only voter is another peer, this one is a learner, and gets the entries from there.
        is_only_voter = latest.voters == (owner,)

    if is_only_voter:
        damage = entries.bad[0] if entries.bad else "the end of the log is missing"
        doubt = "perhaps " if len(latest.voters) > 1 else ""
        raise CorruptLog(f"{damage}; {doubt}no other peer has these entries")


def _kept_and_last_readable_membership(
    entries: _SurvivingEntries, base: LogBase, last: LogId
) -> tuple[Membership, Membership]:
    """Return the membership at `last`, and the last readable one, which may come after the damage."""
    kept = latest = base[1]
    for index, entry in entries.good.items():
        if index > base[0].index and entry.kind is EntryKind.MEMBERSHIP:
            latest = unpack_membership(loads(entry.data))
            if index <= last.index:
                kept = latest
    return kept, latest
