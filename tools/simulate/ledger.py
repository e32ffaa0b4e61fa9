"""A record of what the state machines of a world did: which writes took effect, and which group served which shard.

It does not rely on what the state machines themselves remember about sessions and owners, so it notices if that is
wrong.

`state_inconsistencies` counts all rows of a peer. The state hash is not enough for that: it is updated with each write,
so it does not show that a row has been lost or has never arrived.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from shardkv.machine import versioned
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import VersionedMachine
from shardkv.machine.move_refusals import is_copy_mismatch_reply
from shardkv.machine.shards import State, shard_key_prefix
from shardkv.raftlog import sessions
from shardkv.raftlog.codec import CodecError, loads
from shardkv.raftlog.machine import AppliedAt
from shardkv.raftlog.types import LogId
from shardkv.store.engine import ReadTxn, WriteTxn
from shardkv.store.records import prefix_stop
from shardkv.wire.codes import Code
from shardkv.wire.protocol import (
    Delete,
    Expire,
    Freeze,
    Install,
    InstallChunk,
    LiveChunk,
    Put,
    SetStep,
    Transact,
    decode_command,
)

VALUE_CORRUPTED_IN_MOVES = b"the right value"
"""A marker value that the source of a move corrupts in the pages it sends, while `Ledger.wrong_pages` is set."""


class LedgerBroken(AssertionError):
    """The error for a violated rule of the `Ledger`, such as a put that took effect twice or a shard with two
    owners."""


class Ledger:
    """An independent record of the writes and shard owners in one world, which checks each new event against the
    earlier ones. With `strict=False` it records, but checks nothing."""

    def __init__(self, *, exactly_once: bool, strict: bool) -> None:
        self.exactly_once = exactly_once
        self.strict = strict
        self.effects: dict[tuple[int, int, bytes, bytes], int] = {}
        """(group, log index, key, written value) -> the version that the write gave. All peers must agree."""
        self.versions: dict[tuple[bytes, bytes], int] = {}
        """(key, written value) -> the version, for all writes that took effect."""
        self.serving: dict[int, dict[int, int]] = {}
        """For each shard, the groups that serve it, and since which log index."""
        self.hashes: dict[tuple[int, LogId], bytes] = {}
        """(group, applied position) -> the state hash at that position."""
        self.times: dict[tuple[int, int], int] = {}
        """(group, log index) -> the group's time there."""
        self.move_levels: dict[tuple[int, int], dict[int, int]] = {}
        """(shard, change) -> the level at which each group has frozen or installed it."""
        self.copies: set[tuple[int, bytes]] = set()
        """The (group, scope) of each copy of a shard that received pages while `wrong_pages` was set."""
        self.wrong_pages = False
        """While this is set, the sources of moves send another value instead of `VALUE_CORRUPTED_IN_MOVES`."""
        self.min_page_bytes = 0
        """The minimum page size in bytes that the source of a move uses, even if it is asked for less. 0 means no
        minimum."""
        self.damaged: set[tuple[int, int]] = set()
        """(shard, change) of the moves that were sent a wrong value."""
        self.live_chunks: dict[tuple[int, int, bytes, bytes], bool] = {}
        """(shard, change, the positions before and after) of each page of a live copy -> whether it had patches."""
        self.moved: set[tuple[int, int]] = set()
        """(shard, change) of the shards that were installed with keys."""
        self.other_moves: list[str] = []
        """The `shard_move_labels` of phases that have a ledger of their own, to be counted together with this one's."""
        self.replicas = 0
        self._first: dict[int, tuple[int, int]] = {}
        """For each group, the highest log index that one of its peers has applied, and which peer was the first."""

    def _require(self, holds: bool, text: str) -> None:
        if self.strict and not holds:
            raise LedgerBroken(text)

    def record_write(self, gid: int, at: LogId, key: bytes, value: bytes, version: int) -> None:
        """Record that a peer has applied a successful put. Check that all peers gave it the same version and, with
        `exactly_once`, that it did not take effect before."""
        where = (gid, at.index, key, value)
        known = self.effects.get(where)
        self._require(known in (None, version), f"group {gid}, entry {at}: {key!r} got version {known} and {version}")
        if known is None:
            self.effects[where] = version
            before = self.versions.setdefault((key, value), version)
            again = (
                f"group {gid}, entry {at}: the put of {value!r} took effect again, as version {version} after {before}"
            )
            self._require(not self.exactly_once or before == version, again)

    def check_group_time(self, gid: int, applied: AppliedAt, before_ms: int) -> None:
        """Check the group's time at a command that a peer has applied: it must be the same on all peers, and not
        earlier than `before_ms`."""
        index, time_ms = applied.position.index, applied.time_ms
        known = self.times.setdefault((gid, index), time_ms)
        self._require(known == time_ms, f"group {gid}, entry {index}: the time is {known} and {time_ms}")
        self._require(before_ms <= time_ms, f"group {gid}, entry {index}: time falls from {before_ms} to {time_ms}")

    def check_feature_level(self, gid: int, applied: AppliedAt, before: int) -> None:
        """Check that the feature level of a command that a peer has applied is not below the previous level
        `before`."""
        where = f"group {gid}, entry {applied.position.index}"
        self._require(before <= applied.level, f"{where}: the level falls from {before} to {applied.level}")

    def record_handover(self, gid: int, shard: int, num: int, level: int) -> None:
        """Record that group `gid` has frozen or installed `shard` for change `num` at feature level `level`. Check that
        source and target used the same level."""
        levels = self.move_levels.setdefault((shard, num), {})
        levels.setdefault(gid, level)
        self._require(len({*levels.values()}) == 1, f"change {num} moves shard {shard} between levels: {levels}")

    def shard_move_labels(self) -> Counter[str]:
        """Count the moves of non-empty shards by method: frozen, live, or live with patches."""
        kinds = dict.fromkeys(self.moved, "move: frozen")
        for (shard, num, _, _), patched in sorted(self.live_chunks.items(), key=lambda item: item[1]):
            kinds[shard, num] = "move: live, with patches" if patched else "move: live"
        return Counter([*kinds.values(), *self.other_moves])

    def record_ownership(self, gid: int, at: LogId, replica: int, served: Callable[[], set[int]]) -> None:
        """Record which shards group `gid` serves after a command that may change owners, and check that no shard has
        two. `served` returns those shards. Only the first peer that applies an entry counts."""
        # A lagging peer would report owners that are long out of date. The first peer may report an index again,
        # because one entry can hold several commands.
        if (at.index, replica) != self._first.get(gid) and at.index <= self._first.get(gid, (0, 0))[0]:
            return
        self._first[gid] = (at.index, replica)
        mine = served()
        for shard, owners in self.serving.items():
            if shard not in mine:
                owners.pop(gid, None)
        for shard in mine:
            owners = self.serving.setdefault(shard, {})
            owners.setdefault(gid, at.index)
            self._require(len(owners) == 1, f"shard {shard} is served by groups {sorted(owners)}, since {owners}")

    def check_state_hash(self, gid: int, at: LogId, state_hash: bytes) -> None:
        """Compare the state hash of a peer with those of others at the same position."""
        known = self.hashes.setdefault((gid, at), state_hash)
        self._require(known == state_hash, f"group {gid}: two replicas that have applied {at} have different states")


class RecordingMachine(GroupMachine):
    """The state machine of a simulated peer. It records in the ledger what it does."""

    def __init__(self, shards: int, gid: int, ledger: Ledger) -> None:
        super().__init__(shards)
        ledger.replicas += 1
        self._gid = gid
        self._ledger = ledger
        self._replica = ledger.replicas
        self._applied_ms = 0
        self._level = 0

    def unwatched(self) -> GroupMachine:
        """Return a plain `GroupMachine` that records nothing in the ledger, for applying entries that may never be
        committed."""
        return GroupMachine(self._shards)

    def apply(self, txn: WriteTxn, command: bytes, at: AppliedAt, tick: int | None) -> bytes:
        """See `StateMachine.apply`."""
        reply = super().apply(txn, command, at, tick)
        self._ledger.check_group_time(self._gid, at, self._applied_ms)
        self._ledger.check_feature_level(self._gid, at, self._level)
        self._level = at.level
        self._applied_ms, position = at.time_ms, at.position
        try:
            found: Any = decode_command(command)
        except CodecError:
            return reply
        if isinstance(found, Put):
            body = loads(reply)
            if body[0] == Code.OK:
                self._ledger.record_write(self._gid, position, found.key, found.value, body[1])
        elif isinstance(found, Transact):
            self._record_batch(position, found, loads(reply))
        elif not isinstance(found, Delete | Expire):
            if isinstance(found, Freeze | Install) and loads(reply)[0] == Code.OK:
                self._ledger.record_handover(self._gid, found.shard, found.num, at.level)
            self._ledger.record_ownership(self._gid, position, self._replica, lambda: served_shards(self, txn))
            if self._ledger.wrong_pages and isinstance(found, InstallChunk | LiveChunk):
                self._ledger.copies.add((self._gid, shard_key_prefix(found.shard, self.record(txn, found.shard))))
            self._check_copy(txn, found, loads(reply))
        return reply

    def _check_copy(self, txn: ReadTxn, command: Any, body: list[Any]) -> None:
        """Check the reply `body` to a `command` that copies a shard: an install may fail its checksum only if the copy
        was corrupted on purpose, and an installed shard must be consistent.

        This is checked at once, because a repeated copy, or a later write to the wrong row, would hide the bug.
        """
        ledger = self._ledger
        if isinstance(command, LiveChunk) and body[0] == Code.OK:
            ledger.live_chunks[command.shard, command.num, command.after, command.reached] = bool(command.patches)
        if not isinstance(command, Install):
            return
        move, where = (command.shard, command.num), f"group {self._gid}, change {command.num}"
        if is_copy_mismatch_reply(body):
            ledger._require(move in ledger.damaged, f"{where}: {body[1]}")
        elif body[0] == Code.OK and command.summary.rows:
            ledger.moved.add(move)
            wrong = list(_shard_inconsistencies(self, txn, command.shard))
            ledger._require(not wrong, f"{where}: installed {wrong}")

    def _record_batch(self, at: LogId, command: Transact, body: list[Any]) -> None:
        """Record the puts of a transaction that `put_many` sent. Only the history's keys ("k...") are recorded, because
        only their values are unique."""
        puts = [step for step in command.steps if isinstance(step, SetStep) and step.key.startswith(b"k")]
        if body[0] == Code.OK and not command.checks and len(command.steps) == len(puts):
            for step, version in zip(puts, body[1][1:], strict=True):
                self._ledger.record_write(self._gid, at, step.key, step.value, version)

    def read_shard(self, txn: ReadTxn, shard: Any, num: Any, after: Any, max_bytes: Any) -> list[Any]:
        """See `GroupMachine.read_shard` and `Ledger.wrong_pages`."""
        return self._maybe_corrupt_page(
            super().read_shard(txn, shard, num, after, self._page_bytes(max_bytes)), shard, num
        )

    def read_live(
        self, txn: ReadTxn, shard: int, num: int, after: bytes, max_bytes: int, rows_first: bool
    ) -> list[Any]:
        """See `GroupMachine.read_live`. The page may be enlarged or corrupted, as in `read_shard`."""
        return self._maybe_corrupt_page(
            super().read_live(txn, shard, num, after, self._page_bytes(max_bytes), rows_first), shard, num
        )

    def _page_bytes(self, max_bytes: int) -> int:
        return max(max_bytes, self._ledger.min_page_bytes) if self._ledger.min_page_bytes else max_bytes

    def _maybe_corrupt_page(self, reply: list[Any], shard: int, num: int) -> list[Any]:
        if self._ledger.wrong_pages and reply[0] == Code.OK and VALUE_CORRUPTED_IN_MOVES in reply[2]:
            self._ledger.damaged.add((shard, num))
            reply[2] = reply[2].replace(VALUE_CORRUPTED_IN_MOVES, VALUE_CORRUPTED_IN_MOVES.upper())
        return reply


def served_shards(machine: VersionedMachine, txn: ReadTxn) -> set[int]:
    """The shards that a group serves."""
    return {s for s in range(machine.shard_count(txn)) if machine.record(txn, s).state is State.SERVING}


def state_inconsistencies(machine: VersionedMachine, view: ReadTxn) -> Iterator[str]:
    """Yield a message for each way in which a peer's rows, expiry index or sessions disagree with its shard records and
    counters. Only served and frozen shards are checked."""
    for shard in range(machine.shard_count(view)):
        yield from _shard_inconsistencies(machine, view, shard)


def _shard_inconsistencies(machine: VersionedMachine, view: ReadTxn, shard: int) -> Iterator[str]:
    record = machine.record(view, shard)
    if record.state not in (State.SERVING, State.FROZEN):
        return
    scope = shard_key_prefix(shard, record)
    rows = list(versioned.rows_from(view, scope, scope, prefix_stop(scope)))
    total = sum(versioned.row_hash(key, payload) for key, payload in rows) % versioned.HASH_MODULUS
    if (len(rows), total) != (record.rows, record.hash):
        yield f"shard {shard}: {len(rows)} rows, its record says {record.rows}, or others"
    # The top bit of a row's first byte marks a row that expires.
    expiring = {versioned.expiry_key(scope, key, payload) for key, payload in rows if payload[0] & 0x80}
    indexed = {key for key, _ in view.scan(versioned.EXPIRY_TABLE, scope, prefix_stop(scope))}
    if expiring != indexed:
        yield f"shard {shard}: {len(expiring)} rows expire, its expiry index has {len(indexed)}, or others"
    counted = sessions.counters(view, scope)
    clients = [name for name, _ in sessions.export_sessions(view, scope) if len(name) == 8]
    ordered = {key[-8:] for key, _ in view.scan(sessions.SESSION_ORDER_TABLE, scope, prefix_stop(scope))}
    if len(clients) != counted.sessions or ordered != set(clients):
        yield f"shard {shard}: {len(clients)} sessions, {len(ordered)} in the order, {counted.sessions} counted"
