"""What a peer does when it starts: read its disk, check it, and repair log/ where that is safe.

`recover` is the entry. It finishes an interrupted installation of a snapshot, reads log/ and checks it against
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

The only voter of a group cannot get entries from anybody. It refuses to start.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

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
    EMPTY,
    CorruptLog,
    JournalRecord,
    StateLost,
    carry_clock,
    check_level,
    hard_copies,
    index_key,
    journal_record,
    read_applied,
    read_base,
    read_boot,
    read_clock,
    read_entries,
    read_hard,
    read_intent,
    read_journal,
    read_slot,
    read_time,
    went_back,
    write_base,
    write_hard,
    write_journal,
    write_reset,
)
from shardkv.raftlog.types import REPAIRED, ZERO, Entry, EntryKind, HardState, InitialState, LogId, Membership, Mode
from shardkv.store.engine import CorruptRecord, Engine, ReadTxn, StoreError, WriteTxn
from shardkv.store.failpoints import durable_step
from shardkv.store.stamp import PLAIN_VERSION, owner_of, raise_stamp

START = durable_step("start", "a starting peer records its start")
REDO = durable_step("start.redo", "an interrupted installation is finished")
REPAIR = durable_step("start.repair", "a damaged log is repaired")


ConfigAfter = Callable[[Engine, Sequence[Entry]], tuple[int, int | None]]
"""Of a controller: the numbers of the configuration and of an unfinished change, once state/ has applied these entries."""


def recover(
    log: Engine,
    state: Engine,
    time_ms: int,
    renewed: str = "",
    config_after: ConfigAfter | None = None,
    alone: bool = False,
) -> InitialState:
    """Read and check a peer's directories, repair what can be repaired, and record the start. `renewed` says why state/
    was just replaced by an empty one. `alone`: the settings name no other peer. That counts if the disk's members are lost.

    Raises `StateLost` if state/ cannot be used, and `CorruptLog` for damage that cannot be repaired. Then nothing was
    changed, except that an interrupted installation may have been finished.
    """
    applied = _stored_state(state)
    earlier = [renewed and f"state/ was emptied: {renewed}", _finish_installation(log, applied)]
    notes: list[str] = []
    try:
        initial = _initial_state(log, applied)
    except (CorruptLog, CorruptRecord) as problem:
        notes = _repair(log, applied, problem, alone)
        try:
            initial = _initial_state(log, applied)
        except CorruptRecord as error:
            raise CorruptLog(f"log/ cannot be repaired: {error}") from error
    with log.read() as txn:
        clean = _ended_well(txn)
        alive = [] if clean else _last_sign_of_life(txn, initial, time_ms)
    boot = initial.boot + 1
    last = initial.entries[-1].id if initial.entries else initial.base
    hard = replace(initial.hard, log_end=last, highest=max(initial.hard.highest, last))
    facts = _facts(replace(initial, clean=clean, repaired=(*filter(None, earlier), *notes)), state, config_after)
    with log.write() as wtxn:
        START.begin.reach()
        raise_stamp(wtxn, PLAIN_VERSION)
        wtxn.put("meta", b"boot", dumps(boot))
        carry_clock(wtxn, boot)
        write_hard(wtxn, hard)
        names = ["start", facts.name(), *(f"{REPAIRED}{note:.200}" for note in notes)]
        write_journal(wtxn, [*alive, *(JournalRecord(time_ms, boot, name, hard.term, None) for name in names)])
        START.commit.reach()
    START.done.reach()
    return replace(initial, hard=hard, boot=boot, clean=clean, repaired=tuple(notes))


def _facts(initial: InitialState, state: Engine, config_after: ConfigAfter | None) -> StartFacts:
    base, snapshot = initial.base.index, initial.applied.index
    facts = StartFacts(initial.clean, None, 0, base + len(initial.entries), initial.repaired)
    if initial.needs_snapshot:
        return facts
    entries = initial.entries[snapshot - base : max(initial.hard.commit, snapshot) - base]
    facts = facts._replace(snapshot=snapshot, replayed=len(entries))
    try:
        num, change = config_after(state, entries) if config_after else (None, None)
    except Exception as error:  # noqa: BLE001  # tidy: a report must not stop a start
        return facts._replace(problem=f"{type(error).__name__}: {error!s:.200}")
    return facts._replace(configuration_num=num, unfinished_change=change)


def _last_sign_of_life(log: ReadTxn, initial: InitialState, now_ms: int) -> list[JournalRecord]:
    """A journal line that dates a crash by the last entry, on this peer's wall clock. Once the peer has caught up, its log no
    longer shows where it ended."""
    entry_ms = next((entry.time_ms for entry in reversed(initial.entries) if entry.time_ms), 0)
    with suppress(CorruptRecord):
        if entry_ms and (clock := read_clock(log, initial.boot)) and (line := log.last("journal", index_key(1))):
            last, wall_ms = journal_record(*line), min(entry_ms + clock.wall_ms - clock.time_ms, now_ms)
            if wall_ms > last.time_ms:
                return [JournalRecord(wall_ms, initial.boot, "alive", initial.hard.term, None)]
    return []


def _stored_state(state: Engine) -> tuple[LogId, Membership]:
    try:
        with state.read() as txn:
            read_slot(txn)
            read_time(txn)
            return read_applied(txn)[:2]
    except (CorruptLog, CorruptRecord) as error:
        raise StateLost(f"state/ cannot be used: {error}") from error


def _finish_installation(log: Engine, applied: tuple[LogId, Membership]) -> str:
    """Returns what it has done, if anything."""
    try:
        with log.read() as txn:
            intent = read_intent(txn)
        if intent is None:
            return ""
        with log.write() as wtxn:
            REDO.begin.reach()
            if intent[0] == applied[0]:
                write_reset(wtxn, *intent)
            else:
                wtxn.delete("meta", b"intent")
            REDO.commit.reach()
        REDO.done.reach()
    except (CorruptLog, CorruptRecord, CodecError):
        return ""  # the damage is found again, and repaired with the rest
    return f"the interrupted installation of a snapshot was {'finished' if applied[0] == intent[0] else 'dropped'}"


def _repair(log: Engine, applied: tuple[LogId, Membership], problem: Exception, alone: bool) -> list[str]:
    with log.write() as txn:
        REPAIR.begin.reach()
        notes = repair(txn, applied if applied[0] != ZERO else None, alone)
        REPAIR.commit.reach()
    REPAIR.done.reach()
    return notes or [str(problem)]


def _initial_state(log: Engine, applied: tuple[LogId, Membership]) -> InitialState:
    with log.read() as txn:
        initial = read_initial_state(txn, applied[0])
        if wrong := hard_copies(txn)[1]:
            raise wrong[0]
    return initial


def _ended_well(txn: ReadTxn) -> bool:
    """The peer stopped in good order, or never ran: the journal's last line says "stop", or there is none."""
    try:
        last = txn.last("journal", index_key(1))
        return last is None or journal_record(*last).name == "stop"
    except CorruptRecord:
        return False


def read_initial_state(txn: ReadTxn, applied: LogId) -> InitialState:
    """Read log/ and check it against `applied`, the position of state/. Changes nothing. Raises `StateLost` if state/
    is older than the beginning of the log."""
    hard = read_hard(txn)
    base, membership = read_base(txn)
    entries = tuple(read_entries(txn))
    last = base
    for entry in entries:
        check_level(entry)
        if entry.id.index != last.index + 1 or entry.id.term < last.term:
            raise CorruptLog(f"entry {entry.id} does not follow {last}")
        last = entry.id
    ends = base if hard.log_end.index <= base.index else hard.log_end
    if ends.index > last.index or (ends != base and entries[ends.index - base.index - 1].id != ends):
        raise CorruptLog(f"the log ends at {last}, but it had reached {hard.log_end}")
    if applied != ZERO and applied.index < base.index:
        raise StateLost(f"state/ is at {applied}, but the log begins after {base}")
    needs_snapshot = applied == ZERO != base
    if needs_snapshot:
        applied = base
    if not base.index <= applied.index <= last.index:
        raise CorruptLog(f"applied {applied} is not between the log's base {base} and the last entry {last}")
    stored = base if applied.index == base.index else entries[applied.index - base.index - 1].id
    if stored != applied:
        raise CorruptLog(f"applied is {applied}, but the log has {stored} there")
    if hard.commit > last.index:
        raise CorruptLog(f"commit {hard.commit} is past the last entry {last}")
    return InitialState(hard, base, membership, entries, applied, read_boot(txn), needs_snapshot=needs_snapshot)


Base = tuple[LogId, Membership]


@dataclass(frozen=True, slots=True)
class Finding:
    """A damaged record. `key` is the key as it is stored."""

    table: str
    key: bytes
    why: str

    def __str__(self) -> str:
        shown = str(int.from_bytes(self.key, "big")) if self.table in ("entries", "journal") else self.key.decode()
        return f"log/{self.table}, record {shown}: {self.why}"


@dataclass
class _Entries:
    """The readable part of the log: entries by index, and the damaged records."""

    good: dict[int, Entry]
    bad: list[Finding]
    last: int


def repair(txn: WriteTxn, applied: Base | None, alone: bool) -> list[str]:
    """Repair log/. `applied` is None if there is no state. Returns what was wrong, one line each. Raises `CorruptLog`
    if it cannot be repaired; the caller must then abort the transaction."""
    notes = [str(finding) for finding in _meta(txn)]
    hard = read_hard(txn)
    found = _read_entries(txn, applied)
    notes += [str(finding) for finding in found.bad]
    base = _base(txn, found, applied)
    last = _end_of_run(found, base[0])
    reached = max(found.last, hard.log_end.index)
    if last.index < reached:
        if not found.bad:
            notes.append(f"log/entries ends at {last.index}, it had reached {reached}")
        hard = _owing(hard, found)
        _not_alone(found, base, last, alone, owner_of(txn))
    _write(txn, base, last, replace(hard, commit=max(base[0].index, min(hard.commit, last.index)), log_end=last))
    return notes


def _meta(txn: WriteTxn) -> Iterator[Finding]:
    """Repair the hard state and the number of starts. Yields what was wrong."""
    for error in hard_copies(txn)[1]:
        yield Finding(error.table, error.key, error.why)
    try:
        read_boot(txn)
    except StoreError as error:
        boots = []
        with suppress(StoreError):  # damage in the journal is found by the scrub
            boots = [record.boot for record in read_journal(txn)]
        txn.put("meta", b"boot", dumps(max(boots, default=1)))
        yield Finding("meta", b"boot", _why(error))


def _why(error: Exception) -> str:
    return error.why if isinstance(error, CorruptRecord) else str(error)


def _read_entries(txn: ReadTxn, applied: Base | None) -> _Entries:
    """The entries after the base; if the base is unreadable, from `applied` on."""
    found = _Entries({}, [], 0)
    try:
        floor = read_base(txn)[0].index + 1
    except StoreError:
        floor = 0 if applied is None else applied[0].index
    start: bytes | None = index_key(floor)
    while start is not None:
        start = _walk(txn, start, found)
    return found


def _walk(txn: ReadTxn, start: bytes, found: _Entries) -> bytes | None:
    """Read on from `start`. Returns where to continue after a damaged record, None at the end."""
    try:
        for key, payload in txn.scan("entries", start):
            index = found.last = int.from_bytes(key, "big")
            try:
                entry = unpack_entry(loads_stored(payload))
            except CodecError as error:
                found.bad.append(Finding("entries", key, str(error)))
                continue
            check_level(entry)
            if entry.index == index:
                found.good[index] = entry
            else:
                found.bad.append(Finding("entries", key, f"holds entry {entry.index}"))
    except CorruptRecord as error:
        found.last = int.from_bytes(error.key, "big")
        found.bad.append(Finding("entries", error.key, error.why))
        return error.key + b"\0"
    return None


# --- where the log begins ------------------------------------------------------------------------------------------


def _base(txn: WriteTxn, found: _Entries, applied: Base | None) -> Base:
    """Choose the log's new base."""
    try:
        intent, torn = read_intent(txn), False
    except StoreError:
        intent, torn = None, True
    txn.delete("meta", b"intent")
    try:
        base: Base | None = read_base(txn)
    except StoreError:
        base = None
    if applied is None:
        return _base_without_state(base)
    at = applied[0]
    there = found.good[at.index].id if at.index in found.good else None
    if base is not None and base[0].index == at.index:
        there = base[0]
    if intent is not None and intent[0] == at:
        return applied
    if there not in (None, at):
        if torn:
            return applied
        raise CorruptLog(f"applied is {at}, but the log has {there} there")
    if base is not None and base[0].index > at.index:
        raise CorruptLog(f"applied is {at}, below the log's base {base[0]}")
    if base is not None and _end_of_run(found, base[0]).index >= at.index:
        return base
    reached = max(found.last, read_hard(txn).log_end.index)
    if at.index > reached and not torn:
        raise CorruptLog(f"applied is {at}, but the log ends at {reached}: log/ is older than state/")
    return applied


def _base_without_state(base: Base | None) -> Base:
    """If the base is lost too, the log begins at entry 1. If entry 1 is gone, the log is emptied."""
    return (ZERO, EMPTY) if base is None else base


# --- where it ends -------------------------------------------------------------------------------------------------


def _end_of_run(found: _Entries, base: LogId) -> LogId:
    last = base
    while (entry := found.good.get(last.index + 1)) is not None and entry.term >= last.term:
        last = entry.id
    return last


def _owing(hard: HardState, found: _Entries) -> HardState:
    """The hard state of a peer that has lost entries: it recovers up to the greatest position that was ever durable.
    A peer that was still forming has acknowledged nothing."""
    if hard.mode is Mode.FORMING:
        return hard
    known = max((entry.id for entry in found.good.values()), default=ZERO)
    to = max(hard.highest, hard.log_end, known, hard.recover_to)
    if hard.highest == ZERO:  # format 1 has no `highest`
        to = max(to, LogId(hard.term, found.last))
    if went_back(hard):  # it still needs its release
        return replace(hard, highest=to)
    return replace(hard, mode=Mode.RECOVERING, recover_to=to, highest=to)


def _not_alone(found: _Entries, base: Base, last: LogId, alone: bool, owner: tuple[int, int] | None) -> None:
    """Refuse to cut the log after `last` if this may be the only voter's disk, since nobody could send the entries again.
    `owner` is the peer and the incarnation of this disk, if its stamp can be read.

    The last readable membership decides, also if it lies behind the damage. If it has one more voter, that peer may have
    been removed by the damaged entry, or may lack what this one has committed alone. So where the settings or the readable
    beginning call this peer alone, readable entries behind the damage are kept too.

    Cutting a log never endangers Raft: whatever members the rest names, the peer neither votes nor leads until it has all
    lost positions again.
    """
    kept = latest = base[1]
    for index, entry in found.good.items():
        if index > base[0].index and entry.kind is EntryKind.MEMBERSHIP:
            latest = unpack_membership(loads(entry.data))
            kept = latest if index <= last.index else kept
    if owner is not None and latest.voters:
        is_only_voter = latest.voters == (owner,)
        if len(latest.voters) == 2 and owner in latest.voters and max(found.good, default=0) > last.index:
            is_only_voter = alone or kept.voters == (owner,)
    else:
        is_only_voter = len(latest.peers) == 1 or (alone and len(latest.voters) < 2)
    if is_only_voter:
        damage = found.bad[0] if found.bad else "the end of the log is missing"
        doubt = "perhaps " if len(latest.voters) > 1 else ""
        raise CorruptLog(f"{damage}; {doubt}no other peer has these entries")


def _write(txn: WriteTxn, base: Base, last: LogId, hard: HardState) -> None:
    write_base(txn, *base)
    txn.delete_range("entries", b"", index_key(base[0].index + 1))
    txn.delete_range("entries", index_key(last.index + 1), None)
    write_hard(txn, hard)
