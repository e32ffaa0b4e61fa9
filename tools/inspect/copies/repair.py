"""Copy what is readable in a damaged peer's directory to a new one.

Some damage loses nothing, and is repaired at once:

    whole         unused pages or the stored time are damaged, or the installation of a snapshot was interrupted
    drop-state    the state is damaged and the log is not: the new state is empty. The peer fills it from its log, or with a
                  snapshot if the beginning of the log is compacted

Everything else needs `unsafe`, because any stored entry may be committed. The new peer is then *recovering*: it does
not vote until it has the entries up to `recover_to` again. The first of these methods that yields an intact directory
is used:

    cut           the state is intact: the log is cut off before its first damaged entry
    replay        the log is intact from entry 1 on: the new state is empty, and the log fills it
    empty         neither is: only term, vote and journal stay, the rest comes as a snapshot

Term and vote are never made up. If they cannot be read, the peer cannot be repaired. `recover_to` is the last entry
that was there. If its term cannot be read, it gets the term of the hard state. If the end of the log is unknown, it
gets a later term than any that this peer has seen: the leader of such a term was elected without this peer's vote. A
peer that went back in time keeps [0, 0], and goes on waiting for its leader to name the position.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from zlib import crc32

from shardkv.raftlog.codec import CodecError, dumps, loads_stored, unpack_entry
from shardkv.raftlog.group_clock import StoredTime
from shardkv.raftlog.storage import (
    EMPTY_MEMBERSHIP,
    JournalRecord,
    awaits_release_after_rollback,
    init_empty_state,
    read_applied,
    read_group_and_wall_time,
    read_hard_state,
    read_journal,
    read_live_slot,
    read_log_base,
    read_snapshot_install_intent,
    read_start_count,
    write_group_and_wall_time,
    write_hard_state,
    write_journal,
    write_log_base,
)
from shardkv.raftlog.types import REPAIR_JOURNAL_PREFIX, ZERO_LOG_ID, HardState, LogId, Membership, VotingMode
from shardkv.store.data_file import check_meta_pages, read_file_sizes
from shardkv.store.directory import DATA_FILE, chown_new_paths_like_parent, has_owner, make_directory, sync_file
from shardkv.store.engine import CannotOpen, DamagedFile, StoreError, WriteTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.semaphores import remove_unused_semaphores_below
from shardkv.store.stamp import Stamp, TooNew, read_stamp
from shardkv.tools.inspect.copies.export import (
    Record,
    check_path_unused,
    create_directory_atomically,
    create_lmdb_environment,
)
from shardkv.tools.inspect.disk.peer_directory import lmdb_page_findings, lmdb_paths_by_kind, tables_of
from shardkv.tools.inspect.disk.verify import record_name, verify_peer
from shardkv.tools.inspect.messages.disk_facts import EMPTY_STATE_FINDING_TEXT
from shardkv.tools.inspect.stopped_peer_guard import PeerStarted, guard_against_start
from shardkv.tools.inspect.text.formatting import Row, format_position

REPAIR_SUMMARY_FILE = "repair.json"
LOSSLESS_REPAIR_WAYS = ("whole", "drop-state")
"""The repair methods that lose no data, and so do not need `--unsafe`."""
READ_ERRORS = (StoreError, CodecError)


@dataclass
class DamagedEnvironment:
    """A copy of one LMDB environment (log/ or state/) of the damaged peer. `bad` lists the damage found, by table."""

    kind: str
    engine: LmdbEngine
    stamp: Stamp
    bad: dict[str, list[str]] = field(default_factory=dict)
    broken: set[str] = field(default_factory=set)
    """Tables that cannot be read to their end."""


@dataclass
class DamageSurvey:
    """What can still be read of the damaged peer. `last` is the index of its last entry, and `last_id` the position
    if that can be read. `good` is the last entry that follows `base` without a gap. `at_applied`: the log has the
    entry at `applied`."""

    hard: HardState
    boot: int
    base: tuple[LogId, Membership] | None
    applied: tuple[LogId, Membership] | None
    intent: tuple[LogId, Membership] | None
    last: int = 0
    last_id: LogId | None = None
    good: LogId = ZERO_LOG_ID
    at_applied: bool = False
    clock: StoredTime | None = None


@dataclass
class RepairPlan:
    """What the new directory gets: the entries after `base` up to `last`, and the state if `state` is true.
    `dropped` names what is left out."""

    way: str
    base: tuple[LogId, Membership]
    last: int
    state: bool
    hard: HardState
    dropped: list[str] = field(default_factory=list)


def repair_peer(directory: Path, new: Path, unsafe: bool) -> Row:
    """Create the directory `new` from what is readable in the damaged peer's `directory`, and return the summary that
    is also saved as `new`/repair.json.

    Raises `CannotOpen`, and leaves no `new`, if the peer cannot be repaired, or if the repair may lose entries and
    `unsafe` is false.
    """
    paths = lmdb_paths_by_kind(directory)
    if "log" not in paths:
        raise CannotOpen(f"{directory} has no log, and so no group to get its data from: restore a copy")
    if any(has_owner(path) for path in paths.values()):
        raise CannotOpen(f"{directory} is in use: stop its peer first")
    check_path_unused(new)
    with ExitStack() as stack:
        # Only this block reads the peer's databases. The rest works on copies.
        with guard_against_start(paths.values()) as stopped:
            # The peer has started since the check above.
            if not stopped:
                raise PeerStarted(directory)
            # An older commit may have an older term and vote, with which the peer could vote twice.
            if unclear := _meta_page_problems(paths["log"]):
                raise CannotOpen(f"{directory}: {unclear[0]}: term and vote are unknown, use `shardkv peer replace`")
            page_damage = {kind: lmdb_page_findings(path) for kind, path in paths.items()}
            # Unlike term and vote, a state can be filled again. So here an unclear commit is only a loss.
            unclear_state = _meta_page_problems(paths["state"])
            envs = _open_environment_copies(stack, paths, new)
        survey = _survey_damage(directory, envs)
        losses = [text for env in envs.values() for texts in env.bad.values() for text in texts]
        losses += unclear_state
        last_error = ""
        for plan in _candidate_plans(survey, envs, losses):
            if plan.way not in LOSSLESS_REPAIR_WAYS and not unsafe:
                # Without a damaged record, the way "whole" was tried first, and its error is the reason.
                why = losses[0] if losses else last_error or "log and state do not fit together"
                raise CannotOpen(f"{directory}: {why}: to repair the rest, give --unsafe")
            summary = _summary(directory, plan, survey, losses, page_damage)
            try:
                _write_repaired_peer(envs, survey, plan, new, summary, paths["log"])
            except READ_ERRORS as error:
                last_error = str(error)  # the next plan keeps less, and may leave the damage out
                continue
            return summary
        raise CannotOpen(f"{directory} cannot be repaired: {last_error}")


def remove_copies_of_killed_repair(new: Path) -> None:
    """Remove the temporary copies of the peer's databases that a repair to `new` has left when it was killed."""
    for copy in new.absolute().parent.glob(f"{_prefix_of_copies(new)}*"):  # tidy: a copy that is missed only stays
        remove_unused_semaphores_below(copy)
        shutil.rmtree(copy, ignore_errors=True)


def _prefix_of_copies(new: Path) -> str:
    # Other peers may be repaired into the same folder at the same time.
    return f".repair-{crc32(os.fsencode(new.name)):08x}-"


# --- reading what is left --------------------------------------------------------------------------------------------


def _meta_page_problems(path: Path) -> list[str]:
    """Return why the meta pages of an environment do not say which commit is the last one. The list is empty if they
    do."""
    try:
        read_file_sizes(path)
        check_meta_pages(path)
    except DamagedFile as error:
        return [f"{path.name}/: {error}"]
    return []


def _stamp_of(copy: Path, path: Path) -> Stamp | None:
    """Return the stamp of the environment at `path`, read from its copy, or None if it is damaged. Raises `TooNew`."""
    try:
        with closing(LmdbEngine.open_readonly(copy, ("meta",))) as probe, probe.read() as txn:
            return read_stamp(txn, str(path))
    except TooNew as newer:
        # A newer format is not damage, and must not be repaired away. The user does not know the copy's path.
        raise TooNew(str(newer).replace(str(copy), str(path))) from newer
    except READ_ERRORS:
        return None


def _open_environment_copies(stack: ExitStack, paths: dict[str, Path], new: Path) -> dict[str, DamagedEnvironment]:
    """Copy log/ and state/ to temporary directories beside `new`, and open the copies. A truncated file is padded to
    the size that its meta pages give."""
    beside = new.absolute().parent
    make_directory(beside)
    engines: dict[str, LmdbEngine] = {}
    stamps: dict[str, Stamp] = {}
    envs: dict[str, DamagedEnvironment] = {}
    copies = {}
    for kind, path in paths.items():
        copies[kind] = Path(stack.enter_context(TemporaryDirectory(prefix=_prefix_of_copies(new), dir=beside)))
        shutil.copyfile(path / DATA_FILE, copies[kind] / DATA_FILE)
        sizes = read_file_sizes(path)
        # LMDB maps the file, so reading beyond the end of a truncated one would kill the process with SIGBUS.
        os.truncate(copies[kind] / DATA_FILE, max(sizes.size_bytes, sizes.needed_bytes))
        if (stamp := _stamp_of(copies[kind], path)) is not None:
            stamps[kind] = stamp
    if not stamps:
        raise CannotOpen("neither log/ nor state/ says whose it is: both stamps are unreadable")
    known = next(iter(stamps.values()))
    for kind, path in copies.items():
        stamp = stamps.get(kind, replace(known, kind=kind))
        # Each half raises its format version by itself, so those of one peer may differ.
        if replace(stamp, kind="", version=0) != replace(known, kind="", version=0):
            raise CannotOpen("log/ and state/ belong to two peers: copy the right half first")
        stamps[kind] = stamp
        bad: dict[str, list[str]] = {}
        tables = tables_of(stamp, with_log=True)
        try:
            engines[kind] = LmdbEngine.open_readonly(path, tables)
        except READ_ERRORS as error:
            if kind == "log":
                raise CannotOpen(
                    f"log/ is unreadable, and with it the vote: use `shardkv peer replace` ({error})"
                ) from error
            # A state can be filled again. An empty one stands in, so that the survey can go on.
            bad["meta"] = [f"state/ cannot be opened: {error}"]
            LmdbEngine.create(path / "empty", tables, stamp, init_empty_state)
            engines[kind] = LmdbEngine.open_readonly(path / "empty", tables)
        stack.callback(engines[kind].close)
        envs[kind] = DamagedEnvironment(kind, engines[kind], stamp, bad)
    return envs


def _read_or_none[T](read: Callable[[], T]) -> T | None:
    try:
        return read()
    except READ_ERRORS:
        return None


def _survey_damage(directory: Path, envs: dict[str, DamagedEnvironment]) -> DamageSurvey:
    """Read all that is left, and note the damage in `envs`. Raise `CannotOpen` if term and vote are unknown."""
    log, state = envs["log"], envs["state"]
    with log.engine.read() as txn, state.engine.read() as meta:
        try:
            hard = read_hard_state(txn)
        except READ_ERRORS as error:
            raise CannotOpen(f"{directory}: term and vote are unknown ({error}): use `shardkv peer replace`") from error
        base = _read_or_none(lambda: read_log_base(txn))
        applied = _read_or_none(lambda: read_applied(meta)[:2])
        slot = _read_or_none(lambda: read_live_slot(meta))
        survey = DamageSurvey(
            hard,
            _read_or_none(lambda: read_start_count(txn)) or 0,
            base,
            applied,
            _read_or_none(lambda: read_snapshot_install_intent(txn)),
        )
        survey.clock = _read_or_none(lambda: read_group_and_wall_time(txn, survey.boot))
        # The intent is the position of a snapshot that is being installed. If the state is already there, only the
        # log's base is left to move, as the peer's next start would do.
        if survey.intent is not None and applied is not None and survey.intent[0] == applied[0]:
            survey.base = survey.intent
    for env in envs.values():
        for table in env.engine.tables:
            # A state has two sets of tables, NAME@0 and NAME@1, and `slot` says which is in use. The other has at most
            # a part of a snapshot, so damage in it loses nothing. If `slot` cannot be read, either may be in use.
            is_unused = env.kind == "state" and slot is not None and table.endswith(f"@{1 - slot}")
            if not is_unused:
                _scan_table(env, table, survey)
    # The walk misses a record that is absent or cannot be decoded. A peer can do without boot, intent and clock.
    required = {"base": survey.base, "applied": survey.applied, "slot": slot}
    for name, value in required.items():
        if value is None:
            env = log if name == "base" else state
            env.bad.setdefault("meta", []).append(f"{env.kind}/meta, record {name}: missing or unreadable")
    return survey


def _scan_table(env: DamagedEnvironment, table: str, survey: DamageSurvey) -> None:
    """Read every record of `table`, and record the damage in `env`. For the log's entries, also record in `survey` how
    far they are intact."""
    is_log = table == "entries"
    survey.good = survey.base[0] if is_log and survey.base else survey.good
    bad: list[str] = []
    try:
        for key, payload in env.engine.salvage(table):
            if is_log:
                problem = _survey_entry(survey, key, payload)
            elif (env.kind, table, key) == ("log", "meta", b"clock"):
                continue  # Raft does not depend on it, and the leader sends the time again
            else:
                problem = "its checksum is wrong" if payload is None else ""
            if problem:
                bad.append(f"{record_name(env.kind, table, key)}: {problem}")
    except StoreError as error:
        env.broken.add(table)
        bad.append(f"{env.kind}/{error}")
    if bad:
        env.bad.setdefault(table, []).extend(bad)


def _survey_entry(survey: DamageSurvey, key: bytes, payload: bytes | None) -> str:
    """Add the next record of the log to the survey. Return what is wrong with it, or ""."""
    index = int.from_bytes(key, "big")
    survey.last = index
    # The key shows how far the log went, even if the entry's term cannot be read.
    survey.last_id = None
    if payload is None:
        return "its checksum is wrong"
    try:
        at = unpack_entry(loads_stored(payload)).id
    except CodecError as error:
        return str(error)
    if at.index != index:
        return f"it has entry {at.index}"
    survey.last_id = at
    if survey.base is not None and index <= survey.base[0].index:
        return ""  # compacted but kept for peers that are behind, or left by the installation of a snapshot
    follows_good = at.index == survey.good.index + 1 and at.term >= survey.good.term
    if follows_good:
        survey.good = at
        # The good entries reach the state, so a cut can keep both.
        if survey.applied is not None and at == survey.applied[0]:
            survey.at_applied = True
        return ""
    if survey.base is None and survey.good == ZERO_LOG_ID and at.index > 1:
        # Without the base, a log that does not begin at entry 1 may be compacted, so its entries are not to blame. Once
        # `good` has moved, the log did begin there, and this is a real gap. No entry has the index 0.
        return ""
    return f"it follows {format_position(survey.good)}"


# --- deciding --------------------------------------------------------------------------------------------------------


def _candidate_plans(
    survey: DamageSurvey, envs: dict[str, DamagedEnvironment], losses: list[str]
) -> Iterator[RepairPlan]:
    """Yield the plans to try, beginning with the one that keeps the most."""
    hard = survey.hard
    base = survey.base
    # `_survey_damage` counts a missing `base` as damage of the log, and a missing `applied` as damage of the state. So
    # for "whole", "drop-state" and "cut", the tests for None only narrow the types.
    if not losses and base is not None:
        yield RepairPlan("whole", base, survey.good.index, True, hard)
    if envs["state"].bad and not envs["log"].bad and base is not None:
        dropped = ["state/: the log or the group fills it again"]
        yield RepairPlan("drop-state", base, survey.good.index, False, hard, dropped)

    # The other ways may drop committed entries, so the peer must not vote until it has them again.
    to = _position_needed_before_voting(survey, is_broken="entries" in envs["log"].broken)
    recovering = replace(hard, mode=VotingMode.RECOVERING, recover_to=to)
    if not envs["state"].bad and survey.applied is not None:
        yield _truncation_plan(survey, survey.applied, recovering)
    # Only a log that was never compacted, and has entries, can rebuild the state alone.
    # Damage in its other tables, such as the journal, does not hinder that.
    if base is not None and base[0] == ZERO_LOG_ID and not envs["log"].bad.get("entries") and survey.last:
        commit = min(hard.commit, survey.last)
        dropped = ["state/: the log fills it again"]
        yield RepairPlan("replay", base, survey.last, False, replace(recovering, commit=commit), dropped)
    dropped = ["log/entries and state/: they come from the leader"]
    yield RepairPlan("empty", (ZERO_LOG_ID, EMPTY_MEMBERSHIP), 0, False, replace(recovering, commit=0), dropped)


def _position_needed_before_voting(survey: DamageSurvey, *, is_broken: bool) -> LogId:
    """Return the log position that the repaired peer must reach before it votes again. `is_broken` says that its log
    cannot be read to the end."""
    hard = survey.hard
    if awaits_release_after_rollback(hard):  # only its leader can name the position
        return ZERO_LOG_ID
    stored = [record[0] for record in (survey.base, survey.applied) if record]
    index = max(survey.last, hard.commit, hard.recover_to.index, *(at.index for at in stored))
    # If another record names an index after the last entry, the log may have lost its end.
    # A log without entries has none to compare with: it may be compacted to its end.
    end_is_unknown = is_broken or index > survey.last > 0
    if end_is_unknown:  # the leader of a later term was elected without this peer's vote
        to = LogId(hard.term + 1, index)
    elif survey.last_id is not None:
        to = survey.last_id
    else:  # no entry has a later term than the hard state
        to = LogId(hard.term, index)
    # Never ask for less than an earlier, unfinished recovery did, or than the base and the state prove.
    to = max(to, hard.recover_to, *stored)
    return LogId(to.term, max(to.index, index))


def _truncation_plan(survey: DamageSurvey, applied: tuple[LogId, Membership], recovering: HardState) -> RepairPlan:
    """Return the plan that keeps the state, and the log up to its first damaged entry. If that part of the log does not
    reach the state, the plan keeps no entry."""
    base = survey.base
    # A state that is right at the base needs no entry to reach it.
    if base is not None and (survey.at_applied or base[0] == applied[0]):
        last = survey.good.index
    else:  # the good entries do not reach the state, so an empty log begins there
        base = applied
        last = applied[0].index
    # Compacted entries are committed, and the commit index must not point beyond the cut.
    commit = max(base[0].index, min(survey.hard.commit, last))
    dropped = [f"log/entries: those after {last}, up to {survey.last}"] if survey.last > last else []
    return RepairPlan("cut", base, last, True, replace(recovering, commit=commit), dropped)


def _summary(
    directory: Path, plan: RepairPlan, survey: DamageSurvey, losses: list[str], found: dict[str, list[str]]
) -> Row:
    marked = plan.hard.mode is VotingMode.RECOVERING
    return {
        "source": directory.name,
        "time_ms": time.time_ns() // 1_000_000,
        "way": plan.way,
        "term": plan.hard.term,
        "vote": plan.hard.vote,
        "commit": plan.hard.commit,
        "base": list(plan.base[0]),
        "last": plan.last,
        "last_before": survey.last,
        "state": "kept" if plan.state else "dropped",
        "intent": None if survey.intent is None else list(survey.intent[0]),
        "mode": plan.hard.mode.name.lower(),
        "recover_to": list(plan.hard.recover_to) if marked else None,
        "dropped": plan.dropped,
        "damage": losses,
        "pages": [text for texts in found.values() for text in texts],
    }


# --- making ----------------------------------------------------------------------------------------------------------


def _write_repaired_peer(
    envs: dict[str, DamagedEnvironment], survey: DamageSurvey, plan: RepairPlan, new: Path, summary: Row, like: Path
) -> None:
    with create_directory_atomically(new, check=False, like=like) as made:
        log, state = envs["log"], envs["state"]
        base, _ = plan.base
        kept = _log_records_to_keep(log, base.index + 1, plan.last)
        create_lmdb_environment(
            made,
            log.stamp,
            log.engine.tables,
            kept,
            lambda txn: _write_log_meta_and_journal(txn, plan, survey, summary),
        )
        rows: Iterator[Record] = _state_records_to_keep(state) if plan.state else iter(())
        create_lmdb_environment(made, state.stamp, state.engine.tables, rows, None if plan.state else init_empty_state)
        findings = verify_peer(made).findings
        # An empty state beside a compacted log is what "drop-state" intends: the group sends a snapshot.
        if findings and not (plan.way == "drop-state" and findings == [EMPTY_STATE_FINDING_TEXT]):
            raise CannotOpen(f"the result would be damaged: {findings[0]}")
        with chown_new_paths_like_parent(made / REPAIR_SUMMARY_FILE):
            (made / REPAIR_SUMMARY_FILE).write_text(json.dumps(summary, indent=2) + "\n")
        sync_file(made / REPAIR_SUMMARY_FILE)


def _log_records_to_keep(env: DamagedEnvironment, first: int, last: int) -> Iterator[Record]:
    yield from _intact_records(env, "journal")
    for table, key, payload in _intact_records(env, "entries"):
        if first <= int.from_bytes(key, "big") <= last:
            yield table, key, payload


def _write_log_meta_and_journal(txn: WriteTxn, plan: RepairPlan, survey: DamageSurvey, summary: Row) -> None:
    hard = plan.hard
    if plan.way not in LOSSLESS_REPAIR_WAYS:
        # A start takes a log that ends before `log_end` for a loss, so that must follow the cut. `highest` bounds what
        # the peer may have acknowledged, so it never falls.
        last = txn.last("entries")
        ends = plan.base[0] if last is None else unpack_entry(loads_stored(last[1])).id
        hard = replace(hard, log_end=ends, highest=max(hard.highest, hard.recover_to, ends))
    write_hard_state(txn, hard)
    write_log_base(txn, *plan.base)
    # If the number of starts cannot be read, the journal still has it in its lines.
    boot = survey.boot or max((record.boot for record in read_journal(txn)), default=0)
    txn.put("meta", b"boot", dumps(boot))
    write_group_and_wall_time(txn, survey.clock, boot)
    write_journal(
        txn, [JournalRecord(summary["time_ms"], boot, f"{REPAIR_JOURNAL_PREFIX}{plan.way}", plan.hard.term, None)]
    )


def _state_records_to_keep(env: DamagedEnvironment) -> Iterator[Record]:
    """Yield the intact records of the state's "meta" table and of the tables in the active slot.

    The other slot has at most a part of a snapshot, which is sent again.
    """
    with env.engine.read() as txn:
        slot = read_live_slot(txn)
    for table in env.engine.tables:
        if not table.endswith(f"@{1 - slot}"):
            yield from _intact_records(env, table)


def _intact_records(env: DamagedEnvironment, table: str) -> Iterator[Record]:
    with suppress(StoreError):
        for key, payload in env.engine.salvage(table):
            if payload is not None:
                yield table, key, payload
