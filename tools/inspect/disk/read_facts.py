"""Reads the *facts* of one peer's disk: what the checks need in order to compare it with other peers.

The answer is small whatever the length of the log: the shape of the log, the journal, and the state of the shards and
of the configuration. `disk_facts.DiskFacts` has its keys.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path

from shardkv.config import NO_OWNER_GID
from shardkv.ctrler.api import PastConfig
from shardkv.ctrler.config_store import (
    CURRENT_CONFIG_KEY,
    NEXT_CHANGE_KEY,
    CancelMode,
    config_key,
    request_outcome_key,
    unpack_change,
    unpack_config,
    unpack_past_config,
)
from shardkv.ctrler.first_change import RESTORE_IN_PROGRESS_KEY, awaited_rebuild_or_restore, is_renewed_incarnation
from shardkv.ctrler.repairs import REPAIRS_KEY, Repairs, unpack_repairs
from shardkv.machine.group_machine import stored_epoch
from shardkv.machine.kv_machine import VersionedMachine
from shardkv.machine.shards import State, arrival_config_num
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.storage import (
    EMPTY_MEMBERSHIP,
    CorruptLog,
    index_key,
    read_applied,
    read_entries,
    read_hard_state,
    read_journal,
    read_log_base,
    read_snapshot_install_intent,
    read_start_count,
)
from shardkv.raftlog.types import ZERO_LOG_ID, Entry, EntryKind, LogId, Membership, VotingMode
from shardkv.store.data_file import FAILED_COMMIT_FILE, read_failed_commit_txnid
from shardkv.store.engine import ReadTxn, StoreError
from shardkv.tools.common.recovery_text import UnfinishedRecoveryRequest
from shardkv.tools.inspect.disk.entry_events import COPY_ONLY_MOVE_STEPS, events_of
from shardkv.tools.inspect.disk.peer_directory import OpenPeer, PeerView, open_log
from shardkv.tools.inspect.disk.readable_entries import decode_membership_entry
from shardkv.tools.inspect.disk.stored_state import controller_record, open_overlay_replayer
from shardkv.tools.inspect.messages.commit_proof import LogShape
from shardkv.tools.inspect.messages.json_lines import Elected, MoveStepEvent
from shardkv.tools.inspect.text.formatting import Row


class UnappliedMembershipsAndMoves:
    """The membership changes and shard moves in the log entries after the stored state.

    `members` has the memberships by index. `moves` maps each shard to (number of the last change with a step here,
    whether that step went beyond copying).
    """

    def __init__(self) -> None:
        self.members: dict[int, Membership] = {}
        self.moves: dict[int, tuple[int, bool]] = {}

    def add_entry(self, entry: Entry) -> None:
        """Record the membership or the shard moves in `entry`, the next entry of the log."""
        if entry.kind is EntryKind.MEMBERSHIP:
            self.members[entry.index] = decode_membership_entry(entry)
        for move in events_of(entry):
            if isinstance(move, MoveStepEvent):
                reached = move.num, move.step not in COPY_ONLY_MOVE_STEPS
                self.moves[move.shard] = max(reached, self.moves.get(move.shard, reached))


# --- the answers -----------------------------------------------------------------------------------------------------


def read_log_shape(directory: Path) -> Row:
    """Return {cluster, gid, shape}: the fields of `LogShape`, null for a kvsrv. Raises `StoreError` and
    `CodecError`."""
    with open_log(directory) as peer:
        found = asdict(log_shape(peer)) if "log" in peer.engines else None
        return {"cluster": peer.stamp.cluster.hex(), "gid": peer.stamp.gid, "shape": found}


def log_shape(peer: OpenPeer) -> LogShape:
    """Read the shape of a peer's log. It needs no state/, and reads few entries. Raises `StoreError` and
    `CodecError`."""
    applied = ZERO_LOG_ID, EMPTY_MEMBERSHIP
    with suppress(StoreError, CodecError), peer.view() as view:
        applied = read_applied(view.meta)[:2]
    with peer.log.read() as log:  # after the state, so that its term is not older than what was applied
        return _shape_and_members(peer, log, applied, None)[0]


def read_facts(directory: Path, with_state: bool = True) -> Row:
    """Read the facts of the peer in `directory`. If `with_state` is false or state/ cannot be used, a peer with a log
    gives only the log's facts. Raises `StoreError` or `CodecError`."""
    with open_log(directory) as peer:
        if "log" not in peer.engines:
            with peer.view() as view:
                return peer_facts(peer, view)
        if with_state and peer.has_custom_machine:
            with suppress(StoreError, CodecError), ExitStack() as stack:
                log, meta = peer.begin_reads(stack)
                assert log is not None, "a state with slots has a log"
                return custom_machine_facts(peer, log, meta, None)
        elif with_state:
            with suppress(StoreError, CodecError), peer.view() as view:
                return peer_facts(peer, view)
        with peer.log.read() as log:
            return {**_owner_and_run_status(peer), **_log_facts(peer, log, (ZERO_LOG_ID, EMPTY_MEMBERSHIP), None)}


def peer_facts(peer: OpenPeer, view: PeerView, unapplied: UnappliedMembershipsAndMoves | None = None) -> Row:
    """Return the facts of a peer. `unapplied` saves reading the end of the log, if the caller has done that in this
    view."""
    found, applied = _owner_and_run_status(peer), ZERO_LOG_ID
    if view.log is not None:
        applied, members, state_hash = read_applied(view.meta)
        found |= _log_facts(peer, view.log, (applied, members), unapplied)
        found |= {"applied": applied, "state_hash": state_hash.hex()}
        if applied.index < found["base"]:
            return found  # the log does not continue the state
    if peer.stamp.gid:
        found |= {"shards": list(shard_facts_in_state(view.machine, view.state)), "epoch": stored_epoch(view.state)}
    elif peer.is_controller:
        with suppress(CodecError, CorruptLog):  # a kvsrv may have other keys, and a log may contradict its state
            found |= _controller_facts(view, applied, is_renewed_incarnation(peer.stamp.incarnation))
    return found


def custom_machine_facts(
    peer: OpenPeer, log: ReadTxn, meta: ReadTxn, unapplied: UnappliedMembershipsAndMoves | None
) -> Row:
    """Return the facts of a peer with a user's state machine: those of its log, the last position that its state has
    applied, and the hash that the machine has stored for that state."""
    applied, members, state_hash = read_applied(meta)
    return (
        _owner_and_run_status(peer)
        | _log_facts(peer, log, (applied, members), unapplied)
        | {"applied": applied, "state_hash": state_hash.hex(), "own_machine": True}
    )


def _owner_and_run_status(peer: OpenPeer) -> Row:
    stamp = peer.stamp
    owner = [stamp.cluster.hex(), stamp.gid, stamp.peer, stamp.incarnation]
    return {
        "owner": owner,
        "running": peer.running,
        "failed": [] if peer.running else list(_failed_commit_databases(peer)),
    }


def _failed_commit_databases(peer: OpenPeer) -> Iterator[str]:
    """Yield the databases ("log", "state") whose last commit failed. The marker file survives a restart of the peer, so
    an outdated marker is ignored."""
    for kind, engine in peer.engines.items():
        if (number := read_failed_commit_txnid(engine.path)) is None or number < (last := engine.info().last_txnid):
            continue
        if "log" not in peer.engines:
            if number > last:
                yield kind
            continue
        with suppress(OSError), peer.log.read() as log:  # a later run may have written nothing to this database
            started_ms = max((line.time_ms for line in read_journal(log) if line.name == "start"), default=0)
            if 1000 * (engine.path / FAILED_COMMIT_FILE).stat().st_mtime >= started_ms:
                yield kind


# --- the log ---------------------------------------------------------------------------------------------------------


def _known_member_disk_ids(log: ReadTxn) -> list[tuple[int, int]]:
    from shardkv.raftlog.membership import read_disk_ids  # which loads Trio

    with suppress(CorruptLog):
        return list(read_disk_ids(log, VotingMode.FORMING).ids.items())
    return []


def _log_facts(
    peer: OpenPeer, log: ReadTxn, applied: tuple[LogId, Membership], unapplied: UnappliedMembershipsAndMoves | None
) -> Row:
    found, agreed, latest, unapplied = _shape_and_members(peer, log, applied, unapplied)
    hard = read_hard_state(log)
    return {
        "shape": asdict(found),
        "base": read_log_base(log)[0].index,
        "boot": read_start_count(log),
        "mode": hard.mode.name.lower(),
        "disk_ids": _known_member_disk_ids(log) if hard.mode is VotingMode.FORMING else [],
        "recover_to": hard.recover_to,
        "highest": hard.highest,
        "members": agreed.voters,
        "learners": agreed.learners,
        "next_id": agreed.next_id,
        "last_learners": latest.learners,
        "members_at": max(unapplied.members, default=0),
        "level": agreed.level if agreed.voters else 0,
        "last_ms": _last_entry_time(log, found),
        "leaders": list(_term_leaders(log, found)),
        "moves": [[shard, *reached] for shard, reached in unapplied.moves.items()],
        "journal": [[line.time_ms, line.boot, line.name, line.term, line.peer] for line in read_journal(log)],
    }


def _shape_and_members(
    peer: OpenPeer, log: ReadTxn, stored: tuple[LogId, Membership], unapplied: UnappliedMembershipsAndMoves | None
) -> tuple[LogShape, Membership, Membership, UnappliedMembershipsAndMoves]:
    """Return the log's shape, the membership at its commit index, the membership at its end, and the summary of the
    entries after the stored state."""
    hard = read_hard_state(log)
    intent = read_snapshot_install_intent(log)
    applied = stored[0]
    base, members = read_log_base(log)
    first, ends = _term_boundaries(log, base)
    # `holds` looks only at `first` and `ends`, so the other fields are placeholders.
    in_log = LogShape(peer.stamp.peer, 0, hard.term, 0, first, ends, ()).holds(applied)
    # Installing a snapshot stores an intent in log/, then replaces the state, and empties the log last. In between, the
    # old log may not lead to the state. The shape is then the one that the next start will leave.
    is_installing = intent is not None and intent[0] == applied
    if is_installing and not in_log:
        base, members = stored
        first = applied
        ends = (applied,)
        unapplied = UnappliedMembershipsAndMoves()
    elif applied > base and in_log:
        # The state has the membership up to there, so fewer entries must be read. A state that the log does not lead
        # to, as when log/ is an old copy, says nothing about this log.
        base, members = stored
    if unapplied is None:
        unapplied = UnappliedMembershipsAndMoves()
        for entry in read_entries(log, base.index + 1):
            unapplied.add_entry(entry)
    # What is applied or compacted is committed, even if the stored commit index lags.
    # A commit index beyond the log's end is damage, which `verify` reports. A shape has no position there.
    commit = min(max(hard.commit, base.index), ends[-1].index)
    agreed = [members, *(membership for index, membership in unapplied.members.items() if index <= commit)][-1]
    latest = [members, *unapplied.members.values()][-1]
    # Only the stamp says which disk this is. A replaced one may have the entry that names its successor.
    incarnation = peer.stamp.incarnation
    # A recovering or forming peer does not count toward a majority.
    counts = hard.mode is VotingMode.VOTER
    result = LogShape(peer.stamp.peer, incarnation, hard.term, commit, first, ends, latest.voters, counts, peer.running)
    return result, agreed, latest, unapplied


def _term_boundaries(log: ReadTxn, base: LogId) -> tuple[LogId, tuple[LogId, ...]]:
    """Return the lowest known position, and the last one of each term. Terms never fall, so they are found by
    bisection."""

    def term_at(index: int) -> int:
        if index == base.index:
            return base.term
        for entry in read_entries(log, index, index):
            return entry.term
        raise CorruptLog(f"log/entries, record {index} is missing")

    def ends(first: int, last: int) -> Iterator[LogId]:
        while first <= last:
            term = term_at(first)
            first += bisect_right(range(first, last + 1), term, key=term_at)
            yield LogId(term, first - 1)

    newest = log.last("entries", index_key(base.index + 1))
    last = base.index if newest is None else int.from_bytes(newest[0], "big")
    with suppress(StoreError):  # a peer does not need the entries that it keeps below its base
        oldest = next(log.scan("entries"), None)
        first = base.index if oldest is None else min(base.index, int.from_bytes(oldest[0], "big"))
        return LogId(term_at(first), first), tuple(ends(first, last))
    return base, tuple(ends(base.index, last))


def _last_entry_time(log: ReadTxn, found: LogShape) -> int:
    """Return the time of the last entry that has one, or 0. Only elections and changes of members have none."""
    with suppress(CodecError, StoreError):
        for index in range(found.last.index, found.first.index - 1, -1):
            for entry in read_entries(log, index, index):
                if entry.time_ms:
                    return entry.time_ms
    return 0


def _term_leaders(log: ReadTxn, found: LogShape) -> Iterator[tuple[int, int]]:
    """Yield (term, peer) for each term whose first entry is here."""
    for term, first, _ in found.term_ranges():
        with suppress(CodecError, StoreError):
            for entry in read_entries(log, first, first):
                yield from (
                    (term, one.leader) for one in events_of(entry) if isinstance(one, Elected) and one.term == term
                )


# --- shards and configurations ---------------------------------------------------------------------------------------


def shard_facts_in_state(machine: VersionedMachine, state: ReadTxn) -> Iterator[tuple[int, str, int, int]]:
    """Yield each shard that a group has or had, with the fields of `disk_facts.ShardFacts`."""
    for shard, record in enumerate(machine.records(state, slice(None))):
        if record.state is not State.ABSENT:
            yield shard, record.state.name.lower(), record.num, arrival_config_num(record)


def _controller_facts(view: PeerView, applied: LogId, renewed: bool) -> Row:
    """Return a controller's {stages, changes, change_times}.

    "stages" has a version of the controllers' records for the stored state, and for each later entry that changes them,
    committed or not. "changes" has the result of `_past_owner_changes`.
    """
    with open_overlay_replayer(view) as replayer:
        value = partial(controller_record, view.machine, replayer.view)

        def read() -> tuple[bytes | None, ...]:
            outcomes = (request_outcome_key(one.id) for one in unpack_repairs(value(REPAIRS_KEY)).asked)
            return tuple(
                map(value, (CURRENT_CONFIG_KEY, NEXT_CHANGE_KEY, REPAIRS_KEY, RESTORE_IN_PROGRESS_KEY, *outcomes))
            )

        records = read()
        stages = [{"at": applied, **_decode_controller_records(records, renewed)}]
        for entry in replayer.catch_up(view.log):
            if records != (records := read()):
                stages.append({"at": entry.id, **_decode_controller_records(records, renewed)})
        last = stages[-1]["current"]
        stored = (value(config_key(num)) for num in range(1, last + 1))
        history = [unpack_past_config(record) for record in stored if record is not None]
        joined: dict[int, int] = {}
        for past in history:
            joined = {gid: joined.get(gid, past.config.num) for gid in past.config.groups}
        return {
            "stages": [stage | {"joined": list(joined.items())} for stage in stages],
            "changes": list(_past_owner_changes(history, unpack_repairs(records[2]))),
            "change_times": _change_times(history, last, records[1]),
        }


def _change_times(history: Iterable[PastConfig], last: int, following: bytes | None) -> list[Row]:
    """Return the fields of `disk_facts.ChangeTimes` for each change in `history` after which other groups have shards
    than before, for the change number `last`, and for the record `next`."""
    rows: dict[int, Row] = {}
    owners = None
    for config, _, begun_ms, in_force_ms in history:
        # The last change may have been cancelled, and then `next` adds its targets.
        if owners != (owners := sorted(set(config.shards))) or config.num == last:
            rows[config.num] = {"begun_ms": begun_ms, "in_force_ms": in_force_ms, "owners": owners, "targets": owners}
    if following is not None:
        change = unpack_change(following)
        targets = sorted(set(change.config.shards))
        row = rows.setdefault(change.config.num, {"begun_ms": change.time_ms, "in_force_ms": 0, "owners": targets})
        row["targets"] = targets
    return [{"num": num, **row} for num, row in rows.items()]


def _decode_controller_records(records: tuple[bytes | None, ...], renewed: bool) -> Row:
    """Decode the records that `_controller_facts` reads to the fields of `disk_facts.ControllerRecords`, except
    `at`."""
    current, following, packed_repairs, restoring, *outcomes = records
    repairs = unpack_repairs(packed_repairs)
    # New controllers have neither record: `next` comes with the first change, and `current` when that ends.
    config = None if current is None else unpack_config(current)
    change = None if following is None else unpack_change(following)
    num = 0 if config is None else config.num
    owners = () if config is None else config.shards
    groups = {} if config is None else config.groups
    wanted_owners = () if change is None else change.config.shards
    # A repair is recorded before its change is posted, so the last one may not be in force.
    repairs_in_force = repairs.up_to_config(num)
    return {
        "current": num,
        "posted": num if change is None else change.config.num,
        "cancelled": change is not None and bool(change.cancelled),
        # These shards are not yet where the last change wants them. Before the first configuration, nobody owns any.
        "open": [
            shard for shard, gid in enumerate(wanted_owners) if gid != (owners[shard] if owners else NO_OWNER_GID)
        ],
        "groups": [[gid, len(names)] for gid, names in groups.items()],
        "owners": owners,
        "accepts_loss": change is not None and change.cancelled is CancelMode.ACCEPT_LOSS,
        "epoch": repairs.epoch,
        "retired": sorted(repairs.retired),
        "repairs": [[repair.kind, repair.num, repair.text] for repair in repairs_in_force.made],
        # A recovery is unfinished while it has no outcome, and one of its lost groups is still in the configuration.
        "recoveries": [
            UnfinishedRecoveryRequest.of(request)
            for request, outcome in zip(repairs.asked, outcomes, strict=True)
            if outcome is None and groups.keys() & request.lost
        ],
        "left_out": sorted(repairs_in_force.left_out),
        # Only controllers without a configuration can be waiting for a rebuild or a restore.
        "due": "" if num else awaited_rebuild_or_restore(renewed, repairs.epoch, restoring),
        # The record `next` stays after its change has come into force.
        "targets": sorted(change.config.groups) if change is not None and change.config.num > num else [],
    }


def _past_owner_changes(history: list[PastConfig], repairs: Repairs) -> Iterator[tuple[int, int, int, int]]:
    """Yield (change number, shard, old group, new group) for each move between the configurations in `history`.

    The assignments in the oldest of those configurations are attributed to change 1, since the real number cannot be
    lower. So are those made by a rebuild or a recovery, because the group may have had the shard before.
    """
    before: tuple[int, ...] = ()
    for past in history:
        num, shards = past.config.num, past.config.shards
        for shard, gid in enumerate(shards):
            old = before[shard] if before else NO_OWNER_GID
            if gid != old:
                yield num if before and repairs.repair_for_config(num) is None else 1, shard, old, gid
        before = shards
