"""The history of each shard on one peer: the states that the shard went through, and the writes between them.

A *segment* is a period in which the group held a shard and every state of the shard is known. It begins with an install
or with a stored state. It ends when the shard is deleted, at a gap in the history, or at the end of the log.
`lost_writes.search` compares segments.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from zlib import crc32

from shardkv.machine import versioned
from shardkv.machine.shards import ShardRecord, State, arrival_config_num, shard_key_prefix
from shardkv.raftlog.types import Entry
from shardkv.store.records import prefix_stop
from shardkv.tools.backup.source import PeerStateShardRows, checked_rows
from shardkv.tools.inspect.disk.entry_json import decoded_operation, operations_of
from shardkv.tools.inspect.disk.operation_effects import AppliedOperation, apply, shard_for
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.disk.readable_entries import entry_digest
from shardkv.tools.inspect.disk.shard_count import shard_count
from shardkv.tools.inspect.disk.stored_state import Replayer, open_overlay_replayer
from shardkv.tools.inspect.disk.token_names import author_display_name
from shardkv.tools.inspect.queries.full_replay import FullReplay, ReplayStep
from shardkv.tools.inspect.text.formatting import Row
from shardkv.wire.protocol import (
    Command,
    Delete,
    DeleteShard,
    DeleteStep,
    ExpiryStep,
    GetStep,
    Install,
    Keep,
    KeyCommand,
    Put,
    Revoke,
    SetStep,
    Transact,
    keys_of,
)
from shardkv.wire.protocol import Step as TransactionStep

MAX_BATCH_BYTES = 1 << 20
"""The approximate size at which a page of rows, or a batch of objects, is ended and yielded."""

_ESTIMATED_OBJECT_BYTES = 256
_COMPLETE_SHARD_STATES = (State.SERVING, State.FROZEN)


def shard_history(directory: Path, shards: int | None, only: list[int] | None = None) -> Iterator[Row]:
    """Yield the history of the shards of the peer in `directory`, as {batch: objects of `_history_segments`}.

    `shards` is the number of shards, if it is known. If `only` is given, only those shards get segments.
    """
    batch, size = [], 0
    for row in _history_segments(directory, shards, None if only is None else set(only)):
        batch.append(row)
        size += _ESTIMATED_OBJECT_BYTES * (1 + len(row.get("hints", ()))) + sum(
            len(one[2] or "") + _ESTIMATED_OBJECT_BYTES for one in row.get("rows", ())
        )
        if size > MAX_BATCH_BYTES:
            yield {"batch": batch}
            batch, size = [], 0
    yield {"batch": batch}


def _history_segments(directory: Path, shards: int | None, only: set[int] | None) -> Iterator[Row]:
    """Replay the whole log of a shard group's peer, and yield objects that describe the segments of its shards. An
    object with `shard` is one of:

    * {begin, installed}: a segment begins at this point. A point is [index, changes, hash, removed].
    * {rows}: some of the keys at that point, each as [key, version, value, expires_ms], with key and value in hex.
    * {point, rows, time_ms, by}: an operation has led to this point, and written these keys. A deleted key has the
      value null, and the version that it had. An expiry does not count as a write.
    * {spared}: an operation asked to delete these keys, but did not delete them.
    * {end}: the segment ends. It has the fields of `database.SegmentEnd`.

    Each log entry yields {index, digest}. If the state before the entry is unknown, the object also has `time_ms`,
    `hints` (from `_possible_writes`) and `left` (from `_possibly_deleted_shards`).

    The last object is {damage}: the limits of `FullReplay` if damage is among them, and otherwise empty. Raises
    `StoreError`.
    """
    with open_peer(directory) as peer:
        past = FullReplay(peer, shard_count(peer, shards))
        segments = _OpenSegments(directory, only)
        for step in past.walk():
            if isinstance(step, Replayer):
                yield from segments.resume_from(step)
            elif not isinstance(step, ReplayStep):
                yield from segments.end_all("gap")
            elif step.player is None:
                yield from segments.end_all("gap")
                hints = list(_possible_writes(step.entry, step.later.machine.shard_count(step.later.state), directory))
                yield _entry_digest_row(step.entry) | {
                    "time_ms": step.entry.time_ms,
                    "hints": hints,
                    "left": _possibly_deleted_shards(step.entry),
                }
            else:
                yield _entry_digest_row(step.entry)
                yield from segments.replay_entry(step.player, step.entry)
        yield from segments.end_all("held")
        yield {"damage": past.limits if past.damaged else []}


def shard_change_counts(directory: Path, shards: int, read_keys_of: Sequence[int] = ()) -> Row:
    """Return {changes}: [shard, number of changes] for each shard that this peer has a complete copy of, so that a
    recovery could use it.

    The peer's whole log is applied first. The keys of the shards `read_keys_of` are read as a recovery reads them, to
    see whether that kills the process. Raises `StoreError` and `CodecError`.
    """
    with (
        open_peer(directory) as peer,
        peer.view(shards) as view,
        open_overlay_replayer(view, to_the_end=True) as player,
    ):
        keys = PeerStateShardRows(view.machine, player.view, lambda: 0)
        for shard in read_keys_of:
            for _ in checked_rows(keys, shard, shards):
                pass
            keys.summary(shard)
        records = enumerate(view.machine.records(player.view, slice(None)))
        return {
            "changes": [[shard, record.changes] for shard, record in records if record.state in _COMPLETE_SHARD_STATES]
        }


def _entry_digest_row(entry: Entry) -> Row:
    return {"index": entry.id.index, "digest": entry_digest(entry).hex()}


def _possible_writes(entry: Entry, shards: int, directory: Path) -> Iterator[list[object]]:
    """Yield the possible effects of an entry that cannot be replayed, each as [shard, key, num, operation, value,
    author].

    The entry may have written `key`, or made the group serve `shard` under configuration `num`. `operation` identifies
    the request, and is the same for its retries. `value` is the CRC of the value of an unconditional put.
    """
    for operation, command, _ in operations_of(entry):
        if isinstance(command, Install | Keep):
            yield [command.shard, None, command.num, None, None, None]
        elif isinstance(command, KeyCommand):
            name = f"{operation.client}#{operation.seq}" if operation.client else None
            for key, value in _possibly_written_values(command).items():
                crc = None if value is None else crc32(value)
                yield [
                    shard_for(command, shards),
                    key.hex(),
                    None,
                    name,
                    crc,
                    author_display_name(operation.token, directory),
                ]


def _possibly_deleted_shards(entry: Entry) -> list[list[object]]:
    """Return the shards that an entry may have deleted, as [shard, num, whether it was revoked]."""
    commands = (one.command for one in operations_of(entry))
    return [[one.shard, one.num, isinstance(one, Revoke)] for one in commands if isinstance(one, DeleteShard | Revoke)]


def _possibly_written_values(command: KeyCommand) -> dict[bytes, bytes | None]:
    if not isinstance(command, Transact):
        return {command.key: command.value if isinstance(command, Put) and command.version is None else None}
    steps = [step for step in (*command.steps, *command.otherwise) if not isinstance(step, GetStep | ExpiryStep)]
    puts = {step.key: step.value for step in steps if isinstance(step, SetStep)}
    return (
        dict(puts)
        if len(puts) == len(steps) and not command.checks + command.otherwise
        else dict.fromkeys(keys_of(steps))
    )


def _possibly_deleted_keys(command: Command | TransactionStep | None) -> set[str]:
    """Return the keys that a command may delete, in hex."""
    if isinstance(command, Transact):  # its steps may be transactions too
        return {key for step in (*command.steps, *command.otherwise) for key in _possibly_deleted_keys(step)}
    return {command.key.hex()} if isinstance(command, Delete | DeleteStep) else set()


class _OpenSegments:
    """The segments of shard history that have begun and not yet ended, each with the latest record of its shard."""

    def __init__(self, directory: Path, only: set[int] | None) -> None:
        self._directory, self._only = directory, only
        self._open: dict[int, ShardRecord] = {}

    def resume_from(self, player: Replayer) -> Iterator[Row]:
        """Bring the open segments in line with the state of `player`, from which the replay continues.

        A segment whose shard has the same record there stays open, and any other ends with a gap. A new segment begins
        for each complete shard that has none.
        """
        for shard, record in enumerate(player.machine.records(player.view, slice(None))):
            if shard in self._open and self._open[shard]._replace(incarnation=0) != record._replace(incarnation=0):
                yield self._end(shard, "gap")
            if shard not in self._open and record.state in _COMPLETE_SHARD_STATES:
                yield from self._begin(player, shard, record, installed=False)

    def end_all(self, how: str) -> list[Row]:
        """End all open segments with the reason `how`, and return their {end} objects."""
        return [self._end(shard, how) for shard in list(self._open)]

    def replay_entry(self, player: Replayer, entry: Entry) -> Iterator[Row]:
        """Apply `entry`, and yield the objects for its writes and for the segments that it begins or ends.

        Only an operation that changes a row counts as a write, so a duplicate or a put whose condition fails does not.
        """
        count = player.machine.shard_count(player.view)
        for operation in player.begin_entry(entry):
            command = decoded_operation(operation).command
            # None stands for a command to the whole group, such as EXPIRE, or one that cannot be decoded.
            its_shard = None if command is None else shard_for(command, count)
            if its_shard is not None and self._only is not None and its_shard not in self._only:
                player.apply_operation(operation)  # all shards share the budget of an EXPIRE
                continue
            applied = apply(player, operation, command, rows_only=True)
            if its_shard is not None and its_shard >= count:  # the cluster has no such shard
                continue
            affected = list(self._open) if its_shard is None else [its_shard]
            for shard in affected:
                record = player.record(shard)
                old = self._open.get(shard)
                # A shard in any other state is still arriving, or is gone.
                is_whole = record.state in _COMPLETE_SHARD_STATES
                # A shard that arrived under another configuration is another copy, with a segment of its own.
                if old is None or not is_whole or arrival_config_num(record) != arrival_config_num(old):
                    if old is not None:
                        yield self._end(shard, "revoked" if isinstance(command, Revoke) else "deleted")
                    if is_whole:
                        yield from self._begin(player, shard, record, installed=True)
                else:
                    self._open[shard] = record
                    rows = []
                    # The count of changes and the hash of the rows identify a point. If both stay, no row has changed.
                    if (record.changes, record.hash) != (old.changes, old.hash):
                        rows = _written_rows(applied, record.time_ms)
                        by = author_display_name(operation.token, self._directory)
                        point = _checkpoint_row(player, record)
                        yield {"shard": shard, "point": point, "rows": rows, "time_ms": entry.time_ms, "by": by}
                    # A delete may have found no key only because its put was lost. `inspect lost` then cannot say that
                    # the key should exist.
                    if spared := _possibly_deleted_keys(command) - {row[0] for row in rows}:
                        yield {"shard": shard, "spared": sorted(spared)}
        player.flush()

    def _begin(self, player: Replayer, shard: int, record: ShardRecord, *, installed: bool) -> Iterator[Row]:
        if self._only is not None and shard not in self._only:
            return
        self._open[shard] = record
        yield {"shard": shard, "begin": _checkpoint_row(player, record), "installed": installed}
        scope, page, size = shard_key_prefix(shard, record), [], 0
        for key, payload in versioned.rows_from(player.view, scope, scope, prefix_stop(scope)):
            page.append(_key_row(key, versioned.decode_row(scope, key, payload)))
            size += len(key) + len(payload)
            if size > MAX_BATCH_BYTES:
                yield {"shard": shard, "rows": page}
                page, size = [], 0
        yield {"shard": shard, "rows": page}

    def _end(self, shard: int, how: str) -> Row:
        record = self._open.pop(shard)
        frozen = record.state is State.FROZEN
        end = how, frozen, record.num, arrival_config_num(record), record.floor, record.time_ms, record.ahead_ms
        return {"shard": shard, "end": end}


def _checkpoint_row(player: Replayer, record: ShardRecord) -> list[object]:
    return [player.at.index, record.changes, record.digest.hex(), record.removed]


def _key_row(key: bytes, row: versioned.StoredRow) -> list[object]:
    return [key.hex(), row.version, row.value.hex(), row.expires_ms]


def _written_rows(applied: AppliedOperation, time_ms: int) -> list[list[object]]:
    found = []
    for key, old, new in applied.rows():
        if new is not None and new != old:
            found.append(_key_row(key, new))
        # A row that is gone because its ttl ran out has expired. No client has deleted it.
        elif new is None and old is not None and not 0 < old.expires_ms <= time_ms:
            found.append([key.hex(), old.version, None, 0])
    return found
