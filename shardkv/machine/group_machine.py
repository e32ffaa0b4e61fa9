"""`GroupMachine`: the state machine of a shard group (MIT 6.5840 lab 5, "shardgrp").

Shards move to the group, are served, and move away. The table in `shardkv.machine.shards` decides what each command
does in each state of a shard; this module does it.

**The rule**: a command touches a limited number of rows, however large the shard is. The rows of a copy get a new
*incarnation*, so they are separate from all others. Installing the copy only changes the shard's record. Deleting a
shard marks its incarnation as garbage, and `background` removes the rows step by step.

    shards                     shard u16      see `shardkv.machine.shards`
    rows, expiry                              see `shardkv.machine.versioned`
    sessions, session_order                   see `shardkv.raftlog.sessions`
    garbage                    scope          empty; the rows and sessions of this incarnation are to be removed
    group                      "format"       CBOR [format version, number of shards]
                               "epoch"        CBOR: the highest epoch of controllers; only after a rebuild
                               "identity"     CBOR: see `shardkv.ctrler.identities`

A command takes effect completely or not at all, even if the peer crashes. Each row belongs to an incarnation that is in
use or in `garbage`.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any

from shardkv.config import MAX_SHARDS, NO_OWNER_GID, NSHARDS
from shardkv.machine import versioned
from shardkv.machine.kv_machine import ShardMoveCommand, VersionedMachine
from shardkv.machine.live_pages import answer_read_live, checked_chunk, store_patches
from shardkv.machine.move_refusals import copy_mismatch_reply, wrong_identity_reply, wrong_state_reply
from shardkv.machine.pages import (
    ROW_POSITION_PREFIX,
    SESSION_POSITION_PREFIX,
    CheckedPage,
    checked_page,
    read_page,
    read_shard_page_reply,
    store_rows,
)
from shardkv.machine.shards import (
    ABSENT_SHARD_RECORD,
    TRANSITION_TABLE,
    Action,
    Event,
    ShardRecord,
    State,
    arrival_config_num,
    compare_config_nums,
    copy_restart_count,
    incarnation_for_copy,
    recorded_shards,
    shard_key_prefix,
)
from shardkv.raftlog import features, sessions
from shardkv.raftlog.codec import CodecError, checked_array, dumps, loads_stored
from shardkv.raftlog.machine import AppliedAt, mypyc_attr
from shardkv.store.engine import CorruptRecord, FormatMismatch, ReadTxn, WriteTxn
from shardkv.store.records import prefix_stop
from shardkv.wire.codes import Code, bad_request_reply, error
from shardkv.wire.limits import checked_int
from shardkv.wire.protocol import (
    MAX_EPOCH,
    DeleteShard,
    Freeze,
    Identify,
    Install,
    InstallChunk,
    Keep,
    LiveChunk,
    Note,
    Revoke,
    checked_identity,
)
from shardkv.wire.shard_copy import (
    ShardSummary,
    counter_base_of_config,
    is_frozen_position,
    is_live_position,
    pack_summary,
)

GARBAGE_TABLE = "garbage"
GROUP_TABLE = "group"

TABLES_FORMAT_VERSION = 1
"""The version of all these tables together."""

MAX_COPY_RESTARTS = 1000
"""How often the copy of a shard may start again within one change."""

GC_SLOWDOWN_DURING_LIVE_COPY = 16
"""Garbage is removed this many times more slowly while a live copy leaves the group, which needs the same CPU and disk.
The removal never stops, because the change may be waiting for that space."""


_FORMAT_KEY = b"format"
_EPOCH_KEY = b"epoch"
_IDENTITY_KEY = b"identity"

_EVENT_BY_COMMAND_TYPE: dict[type, Event] = {
    Freeze: Event.FREEZE,
    InstallChunk: Event.CHUNK,
    Note: Event.FREEZE,  # it is allowed where a freeze is
    LiveChunk: Event.CHUNK,
    Install: Event.INSTALL,
    DeleteShard: Event.DELETE,
    Keep: Event.KEEP,
    Revoke: Event.REVOKE,
}


@mypyc_attr(allow_interpreted_subclasses=True)
class GroupMachine(VersionedMachine):
    """The state machine of one shard group. In the beginning it owns no shard.

    `shards` is the number of shards of the cluster. It is stored with the first shard. If the machine is later used
    with another number, it raises `FormatMismatch`.
    """

    def __init__(self, shards: int = NSHARDS) -> None:
        super().__init__()
        self.tables = (*self.tables, GARBAGE_TABLE, GROUP_TABLE)
        if not 1 <= shards <= MAX_SHARDS:
            raise ValueError(f"{shards} shards; there must be 1..{MAX_SHARDS}")
        self._shards = shards
        self._checked = False

    def shard_count(self, txn: ReadTxn) -> int:
        """Return the number of shards. Raises `FormatMismatch` if the disk has another number, or a newer format."""
        if not self._checked:
            stored = stored_shard_count(txn)
            if stored is not None and stored != self._shards:
                raise FormatMismatch(
                    f"the group was made with {stored} shards; this peer is started with {self._shards}"
                )
            self._checked = stored is not None
        return self._shards

    def default_record(self) -> ShardRecord:
        """Return the record of a shard that was never here."""
        return ABSENT_SHARD_RECORD

    # --- identity and epochs -----------------------------------------------------------------------------------------

    def identity(self, txn: ReadTxn) -> int:
        """Return the group's identity, or 0. Raises `CorruptRecord`."""
        payload = txn.get(GROUP_TABLE, _IDENTITY_KEY)
        try:
            return 0 if payload is None else checked_identity(loads_stored(payload))
        except CodecError as problem:
            raise CorruptRecord(GROUP_TABLE, _IDENTITY_KEY, str(problem)) from problem

    def identify(self, txn: WriteTxn, command: Identify) -> list[Any]:
        """Adopt the identity in `command` unless the group has one, and reply with the group's identity. Refuse if the
        group does not hold all shards that the command names."""
        for at in range(0, len(command.shards), 2):
            shard = int.from_bytes(command.shards[at : at + 2], "big")
            if shard >= self.shard_count(txn) or self.record(txn, shard).state not in (State.SERVING, State.FROZEN):
                return wrong_identity_reply(shard)
        if not self.identity(txn):
            txn.put(GROUP_TABLE, _IDENTITY_KEY, dumps(command.identity))
        return [int(Code.OK), self.identity(txn)]

    def enter_epoch(self, txn: WriteTxn, epoch: int) -> bool:
        """Store `epoch` if it is the highest so far. Return False if a higher one is stored."""
        seen = stored_epoch(txn)
        if epoch > seen:
            txn.put(GROUP_TABLE, _EPOCH_KEY, dumps(epoch))
        return epoch >= seen

    def list_shards(self, txn: ReadTxn) -> list[Any]:
        """Return the reply to LIST_SHARDS (`shardkv.wire.replies.ShardListing`)."""
        records = {shard: record for shard in recorded_shards(txn) if (record := self.record(txn, shard)).num}
        by_age = sorted(records.values(), key=lambda record: record.num)
        addresses = {record.gid: list(record.addresses) for record in by_age if record.gid}
        rows = [
            [shard, int(record.state), record.num, arrival_config_num(record), record.gid, record.changes]
            for shard, record in records.items()
        ]
        return [int(Code.OK), stored_epoch(txn), dumps(rows), [list(item) for item in sorted(addresses.items())]]

    def state_hash(self, txn: ReadTxn) -> bytes:
        """Hash the state as `VersionedMachine` does, with the epoch and the identity if there are any."""
        digest, epoch = super().state_hash(txn), stored_epoch(txn)
        if identity := self.identity(txn):
            return blake2b(digest + dumps([epoch, identity]), digest_size=16).digest()
        return blake2b(digest + dumps(epoch), digest_size=16).digest() if epoch else digest

    # --- moving shards -----------------------------------------------------------------------------------------------

    def control(self, txn: WriteTxn, command: ShardMoveCommand, at: AppliedAt) -> list[Any]:
        """Apply a command that moves a shard, as the transition table `shardkv.machine.shards.TRANSITION_TABLE`
        prescribes. Returns the reply."""
        try:
            shard = self.checked_shard(txn, command.shard)
            patches, page = _decode_rows_in_chunk(command, self.shard_count(txn))
        except CodecError as problem:
            return bad_request_reply(problem)
        record = self.record(txn, shard)
        event = _EVENT_BY_COMMAND_TYPE[type(command)]
        action = TRANSITION_TABLE[record.state, event, compare_config_nums(command.num, record.num)]
        if refusal := _refusal_reply_for_action(action, event.name.lower(), shard, command.num, record):
            return refusal
        match action:
            # A change's first chunk begins an empty copy. So does an INSTALL without any chunk, which creates an empty
            # shard. The second `match` then does the command on that copy.
            case Action.STAGE | Action.INSTALL_ANEW:
                self._ensure_format(txn)
                record = self._stage_anew(txn, shard, record, incarnation_for_copy(command.num), command.num)
            case Action.DELETE:
                # Only a revoke gets here for a served shard. It is meant for the target's copy, but a source that was
                # told to keep the shard serves it under the same number.
                if record.state is State.SERVING and arrival_config_num(record) != command.num:
                    return error(Code.REFUSED, f"shard {shard} is served, and did not come with change {command.num}")
                self._ensure_format(txn)
                # In these two states the shard has no rows, or they are garbage already.
                if record.state not in (State.ABSENT, State.DELETED):
                    self._mark_as_garbage(txn, shard, record)
                # Even an absent shard gets this record, so that a late INSTALL of the change is refused. The addresses
                # stay, to tell clients where the shard went.
                gone = ShardRecord(State.DELETED, command.num, record.incarnation)
                self.put_record(txn, shard, gone._replace(gid=record.gid, addresses=record.addresses))
        match command:
            case Freeze():
                return self._freeze(txn, record, command, action, at.time_ms)
            case InstallChunk():
                return self._stage(txn, shard, record, command.after, page)
            case LiveChunk():
                return self._stage_live(txn, record, command, patches, page)
            # A live copy begins: track the keys that change from now on. The controller plans by the size in the reply.
            case Note():
                self.notes.begin(shard, shard_key_prefix(shard, record), at.position.index, at.time_ms)
                return [int(Code.OK), record.rows, record.size]
            case Install():
                if action is Action.AGAIN:
                    # It is installed already. Clients may have written since, so the summary need not match any more.
                    return [int(Code.OK)]
                return self._install(txn, shard, record, command.summary, at.time_ms)
            # The action above has done all their work.
            case DeleteShard() | Revoke():
                return [int(Code.OK)]
            case Keep():
                # A cancelled move leaves the shard with its source. A repeated KEEP changes nothing.
                if action is Action.KEEP:
                    self._keep_shard(txn, shard, record, command.num)
                return [int(Code.OK)]

    def _freeze(self, txn: WriteTxn, record: ShardRecord, command: Freeze, action: Action, now_ms: int) -> list[Any]:
        shard = command.shard
        if action is Action.FREEZE:
            # No group would receive the keys, so they would be lost.
            if command.gid == NO_OWNER_GID and record.rows:
                return error(Code.REFUSED, f"cannot unassign shard {shard}: it holds {record.rows} keys")
            record = _with_current_time(record, now_ms)._replace(
                state=State.FROZEN, num=command.num, gid=command.gid, addresses=command.addresses
            )
            self.put_record(txn, shard, record)
        elif command.level >= features.TIME_IN_FREEZE_REPLY:  # only the reply: nothing changes
            # The target's time goes on from the summary's. With that of the first freeze, keys would expire late.
            record = _with_current_time(record, now_ms)
        return [int(Code.OK), pack_summary(summarize_shard(txn, shard, record))]

    def _keep_shard(self, txn: WriteTxn, shard: int, record: ShardRecord, num: int) -> None:
        self.notes.shards.pop(shard, None)
        if record.state is State.FROZEN:
            # A group that an operator has given up may have served a copy. Skip the numbers that it has used, so that
            # no lock token is issued twice, and its watchers start again.
            changes = max(record.changes, counter_base_of_config(num))
            record = record._replace(changes=changes, removed=changes)
            self._recent.pop(shard, None)
        self.put_record(txn, shard, record._replace(state=State.SERVING, num=num, gid=None, addresses=()))

    def _stage_anew(self, txn: WriteTxn, shard: int, record: ShardRecord, incarnation: int, num: int) -> ShardRecord:
        # Only these have rows that are not garbage yet. A served shard never gets here.
        if record.state in (State.STAGING, State.FROZEN):
            self._mark_as_garbage(txn, shard, record)
        fresh = ShardRecord(State.STAGING, num, incarnation)
        self.put_record(txn, shard, fresh)
        return fresh

    def _mark_as_garbage(self, txn: WriteTxn, shard: int, record: ShardRecord) -> None:
        self.notes.shards.pop(shard, None)
        txn.put(GARBAGE_TABLE, shard_key_prefix(shard, record), b"")

    def _stage(self, txn: WriteTxn, shard: int, record: ShardRecord, after: bytes, page: CheckedPage) -> list[Any]:
        # A page may be late or repeated, or follow a lost one. Tell the controller where the copy ends.
        if after != record.position:
            return error(Code.RESUME, record.position)
        if not page.last:  # an empty page, such as a probe, must not reset the position
            return [int(Code.OK), record.position]
        self.put_record(txn, shard, self._store_page(txn, shard, record, page)._replace(position=page.last))
        return [int(Code.OK), page.last]

    def _stage_live(
        self,
        txn: WriteTxn,
        record: ShardRecord,
        chunk: LiveChunk,
        patches: list[tuple[bytes, bytes]],
        page: CheckedPage,
    ) -> list[Any]:
        shard = chunk.shard
        if chunk.after != record.position:
            return error(Code.RESUME, record.position)
        # An empty `reached` asks to drop the copy. One without a position is empty already.
        if chunk.reached:
            record = self._store_page(txn, shard, store_patches(txn, shard, record, patches), page)
            self.put_record(txn, shard, record._replace(position=chunk.reached))
        elif record.position:
            # Each start takes a new incarnation, and a change has only a limited range of those.
            if copy_restart_count(record) >= MAX_COPY_RESTARTS:
                return error(Code.REFUSED, f"the copy of shard {shard} was started {MAX_COPY_RESTARTS} times")
            record = self._stage_anew(txn, shard, record, record.incarnation + 1, record.num)
        return [int(Code.OK), record.rows, record.size]

    def _store_page(self, txn: WriteTxn, shard: int, record: ShardRecord, page: CheckedPage) -> ShardRecord:
        """Write a page's rows and sessions, and return the record with the new counts."""
        scope, rows = shard_key_prefix(shard, record), page.rows
        store_rows(txn, scope, rows)
        if page.sessions:
            sessions.import_sessions(txn, scope, page.sessions)
        total = (record.hash + sum(rows.hashes())) % versioned.HASH_MODULUS
        return record._replace(rows=record.rows + len(rows.keys), size=record.size + rows.size(), hash=total)

    def _install(self, txn: WriteTxn, shard: int, record: ShardRecord, wanted: ShardSummary, now_ms: int) -> list[Any]:
        """Start to serve the staged copy if its summary equals `wanted`, the source's summary. Returns the reply.

        An incomplete copy gets RESUME. One that differs is dropped, up to `MAX_COPY_RESTARTS` times, so that it can be
        made again.
        """
        # The copy lacks its last entries or, at a live position, may lack writes from before the freeze.
        if record.position < wanted.last or is_live_position(record.position):
            return error(Code.RESUME, record.position)
        # No page carries these counters, so they are adopted, not compared.
        record = record._replace(changes=wanted.changes, removed=wanted.removed, time_ms=wanted.time_ms)
        record = record._replace(floor=wanted.floor)
        staged = summarize_shard(txn, shard, record)._replace(tick=wanted.tick, horizon=wanted.horizon)
        if staged != wanted:
            # Drop the wrong copy, so that the controller can make a new one.
            restarts = copy_restart_count(record) + 1
            # When the change has used up its incarnations, the copy stays, and is never served.
            if restarts <= MAX_COPY_RESTARTS:
                self._stage_anew(txn, shard, record, incarnation_for_copy(record.num, restarts), record.num)
            return copy_mismatch_reply(shard, staged, wanted)
        scope = shard_key_prefix(shard, record)
        sessions.finish_import(txn, scope, wanted.tick, wanted.horizon)
        # The clocks of two groups differ, so the shard keeps its own time. It has none if no key ever had a ttl.
        ahead_ms = wanted.time_ms - now_ms if wanted.time_ms else 0
        self.put_record(txn, shard, record._replace(state=State.SERVING, position=b"", ahead_ms=ahead_ms))
        return [int(Code.OK)]

    def _ensure_format(self, txn: WriteTxn) -> None:
        if stored_shard_count(txn) is None:
            txn.put(GROUP_TABLE, _FORMAT_KEY, dumps([TABLES_FORMAT_VERSION, self._shards]))

    # --- reading a shard that moves ----------------------------------------------------------------------------------

    def read_shard(self, txn: ReadTxn, shard: int, num: int, after: bytes, max_bytes: int) -> list[Any]:
        """Answer READ_SHARD with the entries after position `after`: first rows, then sessions. Raises `CodecError`.

        A frozen shard does not change. So all peers that have applied the freeze return the same page.
        """
        shard = self.checked_shard(txn, shard)
        record = self.record(txn, shard)
        if record.num < num:
            return error(Code.NOT_YET, num)
        if record.num > num:
            return error(Code.STALE, record.num)
        if record.state is State.DELETED:
            return error(Code.GONE)
        if record.state is not State.FROZEN:
            return error(
                Code.REFUSED, f"shard {shard} is {record.state.name.lower()} at num {num}: nothing to hand over"
            )
        page = read_page(txn, shard_key_prefix(shard, record), after, max_bytes)
        return read_shard_page_reply(summarize_shard(txn, shard, record), page, after)

    def read_live(
        self, txn: ReadTxn, shard: int, num: int, after: bytes, max_bytes: int, rows_first: bool
    ) -> list[Any]:
        """Answer READ_LIVE. `txn` must be the leader's latest view, which its notes describe. Raises `CodecError`."""
        record = self.record(txn, self.checked_shard(txn, shard))
        if is_frozen_position(after):
            raise CodecError("not the position of a live copy")
        action = TRANSITION_TABLE[record.state, Event.FREEZE, compare_config_nums(num, record.num)]
        if refusal := _refusal_reply_for_action(action, "copy", shard, num, record):
            return refusal
        end = summarize_shard(txn, shard, record).last if record.state is State.FROZEN else None
        return answer_read_live(
            txn, self.notes.for_shard(shard, shard_key_prefix(shard, record)), end, after, max_bytes, rows_first
        )

    # --- garbage -----------------------------------------------------------------------------------------------------

    def background(self, txn: WriteTxn, budget: int) -> bool:
        """Remove up to `budget` rows of garbage. See `StateMachine.background`."""
        first = txn.last(GARBAGE_TABLE)
        if first is None:
            return False
        scope = first[0]
        if self.notes.shards:
            budget = max(1, budget // GC_SLOWDOWN_DURING_LIVE_COPY)
        removed = txn.delete_range(versioned.ROWS_TABLE, scope, prefix_stop(scope), limit=budget)
        if removed < budget:
            removed += txn.delete_range(versioned.EXPIRY_TABLE, scope, prefix_stop(scope), limit=budget - removed)
        if removed < budget:
            removed += sessions.drop_sessions(txn, scope, budget - removed)
        if removed < budget:
            txn.delete(GARBAGE_TABLE, scope)
        return txn.last(GARBAGE_TABLE) is not None


def _decode_rows_in_chunk(command: ShardMoveCommand, shards: int) -> tuple[list[tuple[bytes, bytes]], CheckedPage]:
    """Decode the patches and the entries of a command; only chunks have any. Raises `CodecError`."""
    if isinstance(command, LiveChunk):
        return checked_chunk(command, shards)
    after, entries = (command.after, command.entries) if isinstance(command, InstallChunk) else (b"", b"")
    return [], checked_page(entries, after, command.shard, shards)


def _refusal_reply_for_action(action: Action, step: str, shard: int, num: int, record: ShardRecord) -> list[Any] | None:
    """Return the error reply for an `action` that only refuses the step; None for any other action."""
    match action:
        case Action.STALE:
            return error(Code.STALE, record.num)
        case Action.GONE:
            return error(Code.GONE)
        case Action.INSTALLED:
            return error(Code.INSTALLED)
        case Action.REFUSE:
            return wrong_state_reply(step, shard, num, record)
    return None


def _with_current_time(record: ShardRecord, now_ms: int) -> ShardRecord:
    """Bring the time in a departing shard's record up to `now_ms`, if the shard has had keys that expire."""
    return record._replace(time_ms=max(record.time_ms, now_ms + record.ahead_ms)) if record.time_ms else record


def stored_shard_count(txn: ReadTxn) -> int | None:
    """Return the stored number of shards, or None before the first shard. Raises `FormatMismatch` for a newer
    format."""
    payload = txn.get(GROUP_TABLE, _FORMAT_KEY)
    if payload is None:
        return None
    try:
        version, shards = checked_array(loads_stored(payload), 2)
        if version != TABLES_FORMAT_VERSION:
            raise FormatMismatch(
                f"the group's tables have format {version!r:.20}; this is format {TABLES_FORMAT_VERSION}"
            )
        return checked_int(shards, 1, MAX_SHARDS, "the number of shards")
    except CodecError as problem:
        raise CorruptRecord(GROUP_TABLE, _FORMAT_KEY, str(problem)) from problem


def stored_epoch(txn: ReadTxn) -> int:
    """Return the highest epoch of the controllers that have sent a command
    (`shardkv.wire.protocol.wrap_with_epoch`)."""
    payload = txn.get(GROUP_TABLE, _EPOCH_KEY)
    try:
        return 0 if payload is None else checked_int(loads_stored(payload), 1, MAX_EPOCH, "an epoch")
    except CodecError as problem:
        raise CorruptRecord(GROUP_TABLE, _EPOCH_KEY, str(problem)) from problem


def summarize_shard(txn: ReadTxn, shard: int, record: ShardRecord) -> ShardSummary:
    """Summarize the contents of a shard, or of its unfinished copy."""
    scope = shard_key_prefix(shard, record)
    counters = sessions.counters(txn, scope)
    # Sessions follow the rows in a copy, so a row is last only if there is no session.
    if record.state is State.STAGING:
        last = record.position
    elif counters.sessions and (client := sessions.last_exported_row_name(txn, scope)) is not None:
        last = SESSION_POSITION_PREFIX + client
    elif record.rows and (key := versioned.last_key(txn, scope)) is not None:
        last = ROW_POSITION_PREFIX + key
    else:
        last = b""
    return ShardSummary(
        record.rows,
        record.size,
        record.digest,
        counters.sessions,
        counters.digest,
        counters.tick,
        counters.horizon,
        record.changes,
        record.removed,
        record.time_ms,
        last,
        record.floor,
    )
