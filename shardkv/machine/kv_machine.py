"""The state machines for versioned keys and values. `VersionedMachine` is what they share. `KvMachine` is the one for
kvsrv and kvraft; `shardkv.machine.group_machine` has the one for shard groups.

**The rules**:

* All calls are synchronous and deterministic: all peers get the same state.
* `apply` never fails because of its input. If the bytes are not a valid command, the reply says so. `read` takes
  arguments that the method's row has checked (`shardkv.wire.methods`).
* After `settle`, the state is in the tables. A machine remembers decoded records only to save time, and checks them
  against the stored bytes. Two threads may use it at the same time.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b
from itertools import accumulate
from typing import Any, NamedTuple

from shardkv.config import shard_of
from shardkv.machine import expiry, reasons, versioned
from shardkv.machine.move_refusals import wrong_identity_reply
from shardkv.machine.notes import ChangedKeyNotes
from shardkv.machine.shards import (
    SHARDS_TABLE,
    ShardRecord,
    State,
    decode_record,
    encode_record,
    recorded_shards,
    shard_key_prefix,
)
from shardkv.machine.watches import BufferedNotifications, RecentlyChangedKeys, Watch, Watchers
from shardkv.raftlog import features, sessions
from shardkv.raftlog.codec import CodecError, dumps
from shardkv.raftlog.hooks import Hooks
from shardkv.raftlog.machine import Alarm, AppliedAt, SessionRefusal, mypyc_attr
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.store.engine import ReadTxn, WriteTxn
from shardkv.store.records import u16
from shardkv.wire.codes import Code, bad_request_reply, error
from shardkv.wire.limits import MAX_PAGE_BYTES, MAX_PAGE_ROWS, KeysInSeveralShards, checked_shard
from shardkv.wire.protocol import (
    COMMAND_SPECS,
    Command,
    DeleteShard,
    Expire,
    Freeze,
    Identify,
    Install,
    InstallChunk,
    Keep,
    KeyCommand,
    ListShards,
    LiveChunk,
    Method,
    Note,
    ProposerKind,
    Put,
    RaiseFloor,
    Revoke,
    ShardHandoverCommand,
    Tag,
    Transact,
    decode_command,
    encode_command,
    encoded_prefixes,
    grows,
    moves_shards,
    required_feature_level,
    split_epoch,
    target_identity,
)
from shardkv.wire.put_batches import decode_puts
from shardkv.wire.replies import ShardStatus

ShardMoveCommand = Freeze | InstallChunk | Install | Note | LiveChunk | DeleteShard | Keep | Revoke
"""The commands that move shards."""

MIN_EXPIRE_INTERVAL_MS = 50
"""The shortest time between two EXPIREs, unless rows are left to remove. One EXPIRE looks at every shard."""

TRANSACTION_COST_IN_PUTS = 16
"""The cost of a transaction relative to a put. Even a short one can rewrite `MAX_TXN_READ_WRITE_BYTES`, which takes
about 20 ms."""

EXPIRY_DUE_REPLY = error(Code.LATER)
"""The result of a read that must wait for an EXPIRE (`versioned.ExpiryDue`). Callers recognize it with `is`."""

OLD_EPOCH_REASON = "the controllers were rebuilt, and these are older ones: stop them"
"""Why a command of an earlier epoch is refused."""


_SERVING_OR_FROZEN = (State.SERVING, State.FROZEN)
_PROPOSER_KIND_CONTROLLERS = ProposerKind.CONTROLLERS
_EXPIRE_COMMAND = encode_command(Expire())
_LIGHT_COMMAND_PREFIXES = encoded_prefixes(lambda kind: kind.light)
_SESSION_REFUSAL_TEXTS = {
    SessionRefusal.ACKNOWLEDGED: "the client has acknowledged this operation already",
    SessionRefusal.WINDOW_FULL: "too many operations of the client are open",
}


class _CachedShard(NamedTuple):
    """A shard's record, stored and decoded, and the scope of its rows."""

    payload: bytes
    record: ShardRecord
    scope: bytes


@lru_cache(maxsize=4)
def _hash_input_if_all_shards_absent(shards: int) -> tuple[bytes, list[int]]:
    """Return the bytes that `state_hash` hashes if all shards are absent, and the offset of each shard's part."""
    parts = [dumps([shard, int(State.ABSENT), 0, None, []]) for shard in range(shards)]
    return b"".join(parts), [0, *accumulate(map(len, parts))]


def _not_sharded_reply() -> list[Any]:
    return error(Code.BAD_REQUEST, "this server is not sharded: it keeps all keys")


def _command_too_new_reason(data: bytes, command: Command | CodecError, level: int) -> str:
    """Return the error text if feature level `level` lacks this command, otherwise "". "Unknown command" is what the
    programs of that level reply."""
    if isinstance(command, CodecError):
        return ""  # `apply` refuses it at every level
    kind = COMMAND_SPECS[type(command)]
    # The controllers may wrap a command in an epoch and an identity. An older program fails at the wrapper's tag. No
    # other sender's command decodes with a wrapper, so testing the sender only saves parsing it again.
    if level < features.CONTROLLER_REBUILDS and kind.sender is _PROPOSER_KIND_CONTROLLERS and split_epoch(data)[0]:
        return f"unknown command {int(Tag.IN_EPOCH)}"
    if level < features.GROUP_IDENTITIES and kind.sender is _PROPOSER_KIND_CONTROLLERS and target_identity(data):
        return f"unknown command {int(Tag.FOR_GROUP)}"
    if level < kind.since:
        return f"unknown command {int(kind.code)}"
    # Every level has transactions, but some kinds of steps came later.
    if type(command) is Transact and level < required_feature_level(command):
        return f"level {level} does not have this step: run `shardkv upgrade`"
    return ""


@mypyc_attr(allow_interpreted_subclasses=True)
class VersionedMachine:
    """A `StateMachine` for rows in shards. The subclasses say which shards there are, and how they move."""

    settles_late: bool = True
    _alarm_checks_time = True
    """Whether the command from `alarm` does nothing before its time, so that a leader may propose it early. See
    `Hooks`."""

    def __init__(self) -> None:
        self.tables: tuple[str, ...] = (SHARDS_TABLE, versioned.ROWS_TABLE, versioned.EXPIRY_TABLE, *sessions.TABLES)
        self._shard_cache: dict[int, _CachedShard] = {}
        self._changing: dict[int, versioned.PendingShardCounts] = {}
        """The shards whose records `settle` must write."""
        self._last: tuple[bytes, Command | CodecError, int] = b"", CodecError("no command"), 0
        """The last result of `_decode`: `scope` and `apply` need the same command one after the other."""
        self._next_expiry_ms = versioned.NEVER_EXPIRES_MS
        """The time of the next alarm, in the state `_alarm_view`."""
        self._alarm_view: ReadTxn | None = None
        self._expire_after_ms = 0
        self._starts: tuple[ReadTxn | None, expiry.ExpiryScanStarts] = None, {}
        """The view in which the starts of expiry scans were found, and those starts."""
        self._debt = expiry.ExpiryDebt()
        self._recent: dict[int, RecentlyChangedKeys] = {}
        self.notes = ChangedKeyNotes()
        self.watchers: Watchers | BufferedNotifications | None = None
        """The server's requests that wait for a change. None without a server, as when a tool replays a log."""

    # --- what the subclasses define ----------------------------------------------------------------------------------

    def shard_count(self, txn: ReadTxn) -> int:
        """Return the cluster's number of shards, which never changes."""
        raise NotImplementedError

    def control(self, txn: WriteTxn, command: ShardMoveCommand, at: AppliedAt) -> list[Any]:
        """Apply a command that moves a shard. Returns the reply."""
        return _not_sharded_reply()

    def read_shard(self, txn: ReadTxn, shard: int, num: int, after: bytes, max_bytes: int) -> list[Any]:
        """Answer READ_SHARD with a page of a frozen shard. Raises `CodecError`."""
        return _not_sharded_reply()

    def read_live(
        self, txn: ReadTxn, shard: int, num: int, after: bytes, max_bytes: int, rows_first: bool
    ) -> list[Any]:
        """Answer READ_LIVE with a page of a live copy. Raises `CodecError`."""
        return _not_sharded_reply()

    def enter_epoch(self, txn: WriteTxn, epoch: int) -> bool:
        """Record the epoch of a controller's command. Return False if the group has seen a higher one."""
        return True

    def identity(self, txn: ReadTxn) -> int:
        """Return the group's identity (`shardkv.ctrler.identities`), or 0 if it has none."""
        return 0

    def identify(self, txn: WriteTxn, command: Identify) -> list[Any]:
        """Apply IDENTIFY. Returns the reply."""
        return _not_sharded_reply()

    def list_shards(self, txn: ReadTxn) -> list[Any]:
        """Answer LIST_SHARDS."""
        return _not_sharded_reply()

    def default_record(self) -> ShardRecord:
        """Return the record to assume for a shard that has none stored."""
        raise NotImplementedError

    # --- StateMachine ------------------------------------------------------------------------------------------------

    def moves_shards(self, command: bytes) -> bool:
        """Return whether only the controllers may send this command."""
        return moves_shards(command)

    def scope(self, txn: ReadTxn, command: bytes) -> bytes | None:
        """Return the scope of a client's command; None for other commands, or if this group does not serve the shard.

        The reply "wrong group" says nothing about the operation, so no session may remember it.
        """
        _, found, shard = self._decode(txn, command)
        if type(found) not in versioned.APPLY_BY_COMMAND_TYPE:
            return None
        contents = self._changing.get(shard)
        if contents is not None:
            return contents.scope
        _, record, scope = self._cached_shard(txn, shard)
        return scope if record.state is State.SERVING else None

    def _knows(self, txn: ReadTxn, command: bytes, level: int) -> bool:
        """Return whether feature level `level` has this command.

        An older program does not recognize a newer command at all, so no session may remember it
        (`shardkv.raftlog.sessions`).
        """
        return not _command_too_new_reason(command, self._decode(txn, command)[1], level)

    def _state_replaced(self) -> None:
        """Drop the notes after a snapshot was installed (`shardkv.raftlog.rsm`): they lack the entries that it
        skipped."""
        self.notes = ChangedKeyNotes()

    def apply(self, txn: WriteTxn, command: bytes, at: AppliedAt, tick: int | None) -> bytes:
        """Apply a command, and return the encoded reply. See `StateMachine.apply`."""
        last = self._last
        # `scope` has usually just decoded it. `_decode` tests that too, but each put would pay for the call.
        _, found, shard = last if last[0] is command else self._decode(txn, command)
        # Peers with an older program refuse a command above the entry's level, and all peers must reach the same state.
        # `HIGHEST_LEVEL`, this program's highest, has every command, so the call is saved there.
        if at.level < HIGHEST_LEVEL and (why := _command_too_new_reason(command, found, at.level)):
            return dumps(error(Code.BAD_REQUEST, why))
        if self.notes.shards:  # a live copy runs, and marks each change with its entry
            self.notes.begin_entry(at.position.index, at.time_ms)
        # Only puts, deletes and transactions are in this table.
        work = versioned.APPLY_BY_COMMAND_TYPE.get(type(found))
        if work is None:
            return self._apply_other(txn, command, found, at)
        contents = self._changing.get(shard)
        if contents is None:
            # Only the shard's first command since `settle` reads its record.
            begun = self._open_shard(txn, shard)
            if isinstance(begun, ShardRecord):
                return dumps(wrong_group_reply(begun))
            contents = begun
        before = contents.changes
        reply = work(txn, contents, found, at.time_ms + contents.ahead_ms)
        # `_notify_watchers` tests the first two as well. Here they save a call for each write that nobody watches.
        if self.watchers is not None and self.watchers.waiting and contents.changes != before:
            self._notify_watchers(shard, contents, contents.changes - before)
        # Bring the alarm forward if a new row expires before it. The alarm is in the group's time, not in the shard's.
        if contents.next_expiry_ms - contents.ahead_ms < self._next_expiry_ms:
            self._next_expiry_ms = contents.next_expiry_ms - contents.ahead_ms
        # The command came in a session, whose client needs the shard's tick for its next requests.
        if tick is not None:
            reply.append(tick)
        if type(found) is not Transact:
            return dumps(reply)  # a put or a delete sets no ttl
        if contents.expiring:  # the leader must propose enough EXPIREs to keep up with these rows
            self._debt.add(contents.expiring, at.position.term)
            contents.expiring = 0
        # Sessions store the reply, so it must have the format of the entry's level.
        return dumps(reasons.with_reason_text(reply) if at.level < features.NUMBERED_REFUSAL_REASONS else reply)

    def _apply_other(self, txn: WriteTxn, command: bytes, decoded: Command | CodecError, at: AppliedAt) -> bytes:
        """Apply a log entry that is not a put, a delete or a transaction, after checking its identity and epoch.
        Returns the encoded reply."""
        if isinstance(decoded, CodecError):
            return dumps(bad_request_reply(decoded))
        assert not isinstance(decoded, KeyCommand), "those are in `versioned.APPLY_BY_COMMAND_TYPE`"
        # The controllers name the group that they mean, because another group may have the same number.
        if (identity := target_identity(command)) and identity != self.identity(txn):
            return dumps(wrong_identity_reply())
        epoch = split_epoch(command)[0]
        # A step of a move without an epoch has epoch 0, so it is refused after a rebuild. An EXPIRE has none either,
        # but comes from the group itself.
        if (epoch or isinstance(decoded, ShardMoveCommand)) and not self.enter_epoch(txn, epoch):
            return dumps(error(Code.REFUSED, OLD_EPOCH_REASON))
        if isinstance(decoded, ListShards):
            return dumps(self.list_shards(txn))
        if isinstance(decoded, Identify):
            return dumps(self.identify(txn, decoded))
        return self._apply_internal(txn, decoded, at)

    def _apply_internal(self, txn: WriteTxn, command: ShardMoveCommand | Expire | RaiseFloor, at: AppliedAt) -> bytes:
        """Apply a command that no client sends."""
        if isinstance(command, ShardHandoverCommand) and command.level != at.level:
            # A command that hands a shard over names the level that both groups must have. An upgrade may have missed
            # this group. After this reply, the controller raises its level and tries again.
            why = f"this group is at level {at.level} and the move at level {command.level}: no shard moves between levels"
            return dumps(error(Code.BAD_REQUEST, why))
        # After a shard has come back from an old copy, its new versions must be above all that it has lost.
        if isinstance(command, RaiseFloor):
            self._raise_floor(txn, *command)
            return dumps([int(Code.OK)])
        self._alarm_view = None  # the remaining commands can change which key expires next, so `alarm` must look again
        if isinstance(command, Expire):
            more = self._debt.has_backlog = self._expire(txn, at)
            self._expire_after_ms = 0 if more else at.time_ms + MIN_EXPIRE_INTERVAL_MS
            if more:  # the next EXPIRE is due at once, which `alarm` need not scan for
                self._alarm_view = txn
                self._next_expiry_ms = 0
            return dumps([int(Code.OK), more])
        # A step of a move may replace the shard's rows, so forget where its scans for expired rows start.
        for scope in [scope for scope in self._starts[1] if scope.startswith(u16(command.shard))]:
            del self._starts[1][scope]
        reply = self.control(txn, command, at)
        if self.watchers is not None:  # they must learn if the shard is no longer served here
            self.watchers.wake_all(command.shard)
        return dumps(reply)

    def _raise_floor(self, txn: WriteTxn, floor: int, only: int | None) -> None:
        shards = range(self.shard_count(txn))
        # The slice is empty if there is no such shard: `apply` must not fail.
        for shard in shards if only is None else shards[only : only + 1]:
            record = self.record(txn, shard)
            # A frozen shard counts, because its move may be cancelled. A repeat of the command changes nothing.
            if record.state in _SERVING_OR_FROZEN and record.floor < floor:
                changes = max(record.changes, floor)
                self.put_record(txn, shard, record._replace(changes=changes, removed=changes, floor=floor))
                self._recent.pop(shard, None)
                if self.watchers is not None:
                    self.watchers.wake_all(shard)

    def for_client(self, reply: bytes) -> bytes:
        """Convert a reply of `apply` to the form that is sent, with its reason in words."""
        return reasons.encoded_with_reason_text(reply)

    def _open_shard(self, txn: ReadTxn, shard: int) -> versioned.PendingShardCounts | ShardRecord:
        """Open a shard's contents for changes until `settle`. If this group does not serve it, return only its
        record."""
        record = self.record(txn, shard)
        if record.state is not State.SERVING:
            return record
        recent = self._recent.get(shard)
        # After a move or a snapshot, the remembered keys do not lead up to this record: watches would miss changes.
        if recent is None or (recent.scope, recent.last) != (shard_key_prefix(shard, record), record.changes):
            recent = self._recent[shard] = RecentlyChangedKeys(shard_key_prefix(shard, record), record.changes)
        contents = self._changing[shard] = versioned.PendingShardCounts(shard, record, recent)
        contents.notes = self.notes.for_shard(shard, contents.scope)
        return contents

    def settle(self, txn: WriteTxn) -> None:
        """Write the records of the shards whose rows have changed."""
        for shard, contents in self._changing.items():
            self.put_record(txn, shard, contents.record())
        self._changing.clear()

    # --- expiry ------------------------------------------------------------------------------------------------------

    def _expiries(self, txn: ReadTxn) -> list[tuple[int, int, int]]:
        """List the served shards that have expiring keys, each with two times of the group.

        The first is when it needs an EXPIRE (0 if a key has expired already), and the second when its first key
        expires.
        """
        served = []
        view, starts = self._starts
        for scope, first in expiry.earliest_expiry_by_scope(txn, starts if view is txn else {}):
            shard = int.from_bytes(scope[:2], "big")
            _, record, present = self._cached_shard(txn, shard)
            # Rows of another incarnation are garbage, and those of a frozen or staged shard must match their summary.
            if present == scope and record.state is State.SERVING:
                first_ms = first - record.ahead_ms
                served.append((shard, 0 if first <= record.time_ms else first_ms, first_ms))
        return served

    def _expire(self, txn: WriteTxn, at: AppliedAt) -> bool:
        """Expire the due keys of all shards, but remove only a limited number of rows. Return whether more are left."""
        if self._starts[0] is not txn:  # the starts of the scans hold only for the view that they were found in
            self._starts = txn, {}
        due: list[tuple[int, int, int, versioned.PendingShardCounts]] = []
        for shard, due_ms, first_ms in self._expiries(txn):
            if due_ms <= at.time_ms:
                contents = self._open_shard(txn, shard)
                assert isinstance(contents, versioned.PendingShardCounts)
                # Advancing the shard's time is what expires its keys. Their rows may be removed by a later EXPIRE.
                contents.time_ms = max(contents.time_ms, at.time_ms + contents.ahead_ms)
                due.append((first_ms, shard, contents.changes, contents))
        if at.level >= features.FAIR_EXPIRY:
            # All shards take turns. The oldest is first, because there may be more shards than one EXPIRE reaches.
            rounds = [[changing for _, _, _, changing in sorted(due)]]
        else:
            rounds = [[changing] for _, _, _, changing in due]  # shard by shard, as the programs of that level do
        starts = self._starts[1]
        rows_allowed = expiry.MAX_ROWS_PER_EXPIRE
        more = False
        for together in rounds:
            removed, has_rest = expiry.remove_expired(txn, together, rows_allowed, starts)
            rows_allowed -= removed
            more = more or has_rest
        for _, shard, before, changed in due:
            self._notify_watchers(shard, changed, changed.changes - before)
        # Each start costs a lookup in every EXPIRE. But during a backlog they stay: a scan without one would step over
        # every removal that is not flushed yet.
        if not more and len(starts) > expiry.MAX_CACHED_SCAN_STARTS:
            starts.clear()
        return more

    def alarm(self, txn: ReadTxn) -> Alarm | None:
        """Return the alarm for the next EXPIRE, which may be early, or None if no key of a served shard expires."""
        if self._alarm_view is not txn:
            self._alarm_view = txn
            self._next_expiry_ms = min((due for _, due, _ in self._expiries(txn)), default=versioned.NEVER_EXPIRES_MS)
        if self._next_expiry_ms == versioned.NEVER_EXPIRES_MS:
            return None
        return Alarm(max(self._next_expiry_ms, self._expire_after_ms), _EXPIRE_COMMAND)

    def _notify_watchers(self, shard: int, contents: versioned.PendingShardCounts, count: int) -> None:
        """Wake the requests that wait for the last `count` changes."""
        if self.watchers is not None and self.watchers.waiting:
            self.watchers.changed(shard, contents.recent.newest(count), contents.changes)

    def grows(self, command: bytes) -> bool:
        """See `StateMachine.grows`."""
        return grows(command)

    def weight(self, command: bytes) -> int:
        """See `StateMachine.weight`. Every command that does not begin like a put or a delete counts as heavy."""
        return 1 if command.startswith(_LIGHT_COMMAND_PREFIXES) else TRANSACTION_COST_IN_PUTS

    def refuse(self, why: SessionRefusal, tick: int) -> bytes:
        """See `StateMachine.refuse`."""
        if why is SessionRefusal.EXPIRED:
            return dumps([*error(Code.SESSION_EXPIRED), tick])
        return dumps([*error(Code.REFUSED, _SESSION_REFUSAL_TEXTS[why]), tick])

    def background(self, txn: WriteTxn, budget: int) -> bool:
        """Return False: this machine has no background work."""
        return False

    def state_hash(self, txn: ReadTxn) -> bytes:
        """Hash the records and sessions of all shards to 16 bytes.

        The hash does not depend on how a shard came here: incarnations and unfinished copies are left out.
        """
        shards = self.shard_count(txn)
        digest = blake2b(dumps([shards]), digest_size=16)
        (absent, begins), hashed = _hash_input_if_all_shards_absent(shards), 0
        for shard in self._held_shards(txn):
            digest.update(absent[begins[hashed] : begins[shard]])
            record, hashed = self.record(txn, shard), shard + 1
            items: list[Any] = [shard, int(record.state), record.num, record.gid, list(record.addresses)]
            if record.state in _SERVING_OR_FROZEN:
                counters = sessions.counters(txn, shard_key_prefix(shard, record))
                items += [record.rows, record.size, record.digest, record.changes, record.removed]
                items += [record.time_ms, record.ahead_ms]
                items += [counters.tick, counters.horizon, counters.sessions, counters.digest]
                items += [record.floor] if record.floor else []
            digest.update(dumps(items))
        return digest.digest()

    # --- reads, each checks the shard's owner in the view that it reads ----------------------------------------------

    def read(self, txn: ReadTxn, method: int, args: Any, now_ms: int = 0) -> list[Any]:
        """Answer a reading method from the view `txn`. Return `EXPIRY_DUE_REPLY` if a key must expire by `now_ms`, the
        group's time.

        READ_SHARD, STATUS and IDENTITY work in any view of any peer. All other methods need the leader's latest view.
        """
        try:
            if method == Method.GET:  # the most frequent read
                return self.get(txn, args[0], now_ms)
            match method:
                case Method.GET_MANY:
                    return self.get_many(txn, args[0], now_ms)
                case Method.SCAN:
                    shard, start, stop, limit, max_bytes = args[:5]
                    # An optional sixth argument asks when each key expires.
                    return self.scan(txn, shard, start, stop, limit, max_bytes, now_ms, expiry=any(args[5:]))
                case Method.READ_SHARD:
                    return self.read_shard(txn, *args)
                case Method.READ_LIVE:
                    return self.read_live(txn, *args)
                case Method.TTL | Method.EXPIRY:
                    return self.ttl(txn, args[0], now_ms, as_time=method == Method.EXPIRY)
                case Method.WATCH | Method.CHANGES:
                    shard, prefix, exact, after = args
                    answer = self.watch if method == Method.WATCH else self.changes
                    return answer(txn, shard, prefix, exact, after, now_ms)
                # The tick is the clock of a shard's sessions. It moves with the shard, so only the owner can tell it.
                case Method.TICK:
                    _, record, scope = self._cached_shard(txn, self.checked_shard(txn, args[0]))
                    tick = sessions.counters(txn, scope).tick
                    return [int(Code.OK), tick] if record.state is State.SERVING else wrong_group_reply(record)
                case Method.IDENTITY:
                    return [int(Code.OK), self.identity(txn)]
                case Method.STATUS:
                    # The argument is optional. A caller that sends none expects every shard.
                    return [int(Code.OK), [list(row) for row in self.shard_table(txn, held=bool(args and args[0]))]]
                case _:
                    return error(Code.BAD_REQUEST, f"method {method!r:.60} does not read")
        except CodecError as problem:
            return bad_request_reply(problem)
        except versioned.ExpiryDue:
            return EXPIRY_DUE_REPLY

    def get(self, txn: ReadTxn, key: bytes, now_ms: int = 0) -> list[Any]:
        """Answer GET."""
        shard = shard_of(key, self.shard_count(txn))
        _, record, scope = self._cached_shard(txn, shard)
        if record.state is not State.SERVING:
            return wrong_group_reply(record)
        return versioned.get(txn, scope, key, record.time_ms, now_ms and now_ms + record.ahead_ms)

    def ttl(self, txn: ReadTxn, key: bytes, now_ms: int, *, as_time: bool = False) -> list[Any]:
        """Answer TTL, or with `as_time` EXPIRY."""
        shard = shard_of(key, self.shard_count(txn))
        _, record, scope = self._cached_shard(txn, shard)
        if record.state is not State.SERVING:
            return wrong_group_reply(record)
        row = versioned.live_row(txn, scope, key, record.time_ms, now_ms and now_ms + record.ahead_ms)
        if row is None:
            return error(Code.NO_KEY)
        if as_time:
            return [int(Code.OK), row.expires_ms - record.ahead_ms if row.expires_ms else None]
        now_ms = max(now_ms + record.ahead_ms, record.time_ms)
        return [int(Code.OK), max(row.expires_ms - now_ms, 0) if row.expires_ms else None]

    def watch(
        self, txn: ReadTxn, shard: int, prefix: bytes, exact: bool, after: int | None, now_ms: int = 0
    ) -> list[Any]:
        """Answer WATCH with the keys that have changed after the position `after`, without waiting. Raises
        `CodecError`."""
        shard = self.checked_shard(txn, shard)
        watch = Watch(shard, prefix, exact)
        _, record, scope = self._cached_shard(txn, shard)
        if record.state is not State.SERVING:
            return wrong_group_reply(record)
        if after is None:  # a new watch only asks for the position at which to begin
            return [int(Code.OK), record.changes, []]
        recent = self._recent.get(shard)
        if recent is None or recent.scope != scope:
            recent = RecentlyChangedKeys(scope, record.changes)  # this peer has seen no change of this incarnation
        changed_keys = recent.between(after, record.changes)
        if changed_keys is None:  # not all of them are remembered, so the client must read its keys again
            return error(Code.BEHIND, record.changes)
        latest: dict[bytes, int] = {}
        for number, key in changed_keys:
            if watch.covers(key):
                latest.pop(key, None)  # the dict is in the order of the last changes
                latest[key] = number
        rows: list[list[Any]] = []
        size = 0
        for key, number in latest.items():
            # `ahead_ms` turns the group's time into the shard's. 0 stays 0: no time was given, so no key is due.
            row = versioned.live_row(txn, scope, key, record.time_ms, now_ms and now_ms + record.ahead_ms)
            rows.append([key, None, 0] if row is None else [key, row.value, row.version])
            size += len(key) + (0 if row is None else len(row.value))
            if size > MAX_PAGE_BYTES or len(rows) == MAX_PAGE_ROWS:
                # By that order, all keys that did not fit have changed after `number`, so the client misses none.
                return [int(Code.OK), number, rows]
        return [int(Code.OK), record.changes, rows]

    def changes(
        self, txn: ReadTxn, shard: int, prefix: bytes, exact: bool, after: int | None, now_ms: int = 0
    ) -> list[Any]:
        """Answer CHANGES: the reply of WATCH, plus a flag that says that no changes and no unremoved expired rows
        remain. Raises `CodecError`."""
        reply = self.watch(txn, shard, prefix, exact, after, now_ms)
        if reply[0] == Code.OK:
            _, record, scope = self._cached_shard(txn, shard)
            reply.append(reply[1] == record.changes and not versioned.has_expired_rows(txn, scope, record.time_ms))
        return reply

    def get_many(self, txn: ReadTxn, keys: list[bytes], now_ms: int = 0) -> list[Any]:
        """Answer GET_MANY. Keys that do not fit into the reply get LATER."""
        replies: list[list[Any]] = []
        size = 0
        for key in keys:
            if size >= MAX_PAGE_BYTES:
                replies.append(error(Code.LATER))
                continue
            reply = self.get(txn, key, now_ms)
            size += len(reply[1]) if reply[0] == Code.OK else 0
            # The first key is always answered, so that a client that asks again makes progress.
            replies.append(error(Code.LATER) if replies and size > MAX_PAGE_BYTES else reply)
        return [int(Code.OK), replies]

    def scan(
        self,
        txn: ReadTxn,
        shard: int,
        start: bytes,
        stop: bytes | None,
        limit: int,
        max_bytes: int,
        now_ms: int = 0,
        *,
        expiry: bool = False,
    ) -> list[Any]:
        """Answer SCAN. Raises `CodecError`."""
        shard = self.checked_shard(txn, shard)
        record = self.record(txn, shard)
        if record.state is not State.SERVING:
            return wrong_group_reply(record)
        now_ms = now_ms and now_ms + record.ahead_ms
        scope, ahead_ms = shard_key_prefix(shard, record), record.ahead_ms if expiry else None
        return versioned.scan(txn, scope, start, stop, limit, max_bytes, record.time_ms, now_ms, ahead_ms)

    def shard_table(self, txn: ReadTxn, *, held: bool = False) -> list[ShardStatus]:
        """List the state of every shard, in order. With `held`, leave out absent shards, except the last shard."""
        table = []
        for shard in self._held_shards(txn) if held else list(range(self.shard_count(txn))):
            record = self.record(txn, shard)
            # Each peer removes the rows of a dead incarnation in its own time, so they are not counted.
            live = record.state in _SERVING_OR_FROZEN
            counters = sessions.counters(txn, shard_key_prefix(shard, record)) if live else sessions.Counters()
            has = (record.rows, record.size, counters.sessions, counters.tick)
            table.append(ShardStatus(shard, record.state.name.lower(), record.num, record.gid, *has))
        return table

    # --- records -----------------------------------------------------------------------------------------------------

    def record(self, txn: ReadTxn, shard: int) -> ShardRecord:
        """Return the shard's record in this view."""
        return self._cached_shard(txn, shard).record

    def records(self, txn: ReadTxn, shards: slice) -> list[ShardRecord]:
        """Return the records of a range of shards."""
        return [self.record(txn, shard) for shard in range(self.shard_count(txn))[shards]]

    def _held_shards(self, txn: ReadTxn) -> list[int]:
        """List the shards that have a record, and the last shard, in order. All others are absent."""
        # The last shard is listed even without a record, and only once. It tells the reader of a status how many shards
        # there are, and makes `state_hash` cover the absent ones at the end.
        last = self.shard_count(txn) - 1
        return [*(shard for shard in recorded_shards(txn) if shard < last), last]

    def _cached_shard(self, txn: ReadTxn, shard: int) -> _CachedShard:
        payload = txn.get(SHARDS_TABLE, u16(shard))
        if payload is None:
            missing = self.default_record()
            return _CachedShard(b"", missing, shard_key_prefix(shard, missing))
        known = self._shard_cache.get(shard)
        if known is None or known.payload != payload:
            record = decode_record(shard, payload)
            self._shard_cache[shard] = known = _CachedShard(payload, record, shard_key_prefix(shard, record))
        return known

    def put_record(self, txn: WriteTxn, shard: int, record: ShardRecord) -> None:
        """Store the shard's record."""
        payload = encode_record(record)
        txn.put(SHARDS_TABLE, u16(shard), payload)
        self._shard_cache[shard] = _CachedShard(payload, record, shard_key_prefix(shard, record))

    def checked_shard(self, txn: ReadTxn, shard: Any) -> int:
        """Return `shard` if there is such a shard. Raises `CodecError`."""
        if checked_shard(shard) >= self.shard_count(txn):
            raise CodecError(f"there is no shard {shard}: the shards are 0..{self.shard_count(txn) - 1}")
        return int(shard)

    def _decode(self, txn: ReadTxn, data: bytes) -> tuple[bytes, Command | CodecError, int]:
        """Return `data`, its command or the error of decoding it, and the shard of its keys. Cache the last result."""
        last = self._last
        if last[0] is not data:
            command: Command | CodecError
            shard = 0
            try:
                # Two shortcuts for speed: `decode_puts` takes only a plain batch of puts, and `Put`, the most frequent
                # `KeyCommand`, is tested first.
                command = decode_puts(data) or decode_command(data)
                if type(command) is Put:
                    shard = shard_of(command.key, self.shard_count(txn))
                elif isinstance(command, Transact):
                    shards = self.shard_count(txn)
                    shard, *others = {shard_of(key, shards) for key in command.keys}
                    if others:
                        raise KeysInSeveralShards(
                            "the keys of a transaction must be in one shard: give them the same {tag}"
                        )
                elif isinstance(command, KeyCommand):
                    shard = shard_of(command.key, self.shard_count(txn))
            except CodecError as problem:
                command = problem
            last = self._last = data, command, shard
        return last


def wrong_group_reply(record: ShardRecord) -> list[Any]:
    """Make the reply for a shard that is not served here. It says where the shard went, if that is known."""
    if record.gid is None:
        return error(Code.WRONG_GROUP, record.num, None, None)
    return error(Code.WRONG_GROUP, record.num, record.gid, list(record.addresses))


def kvsrv_tables(machine: VersionedMachine) -> tuple[str, ...]:
    """Return the tables of a kvsrv's only database. It has no log, and never installs a snapshot."""
    return ("meta", *machine.tables)


@mypyc_attr(allow_interpreted_subclasses=True)
class KvMachine(VersionedMachine):
    """The state machine of kvsrv and kvraft. It has one shard, which is always served here."""

    def shard_count(self, txn: ReadTxn) -> int:
        """Return 1."""
        return 1

    def default_record(self) -> ShardRecord:
        """Return the record of an empty shard that is served."""
        return ShardRecord(State.SERVING)


_HOOKS_TYPE_CHECK: type[Hooks] = VersionedMachine  # mypy checks their names and types here
