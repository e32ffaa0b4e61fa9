"""Replays one operation and reports its effects. The log, the histories, the HTML page and `inspect lost` all use
`apply` for that."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from shardkv.config import shard_of
from shardkv.machine.shards import ShardRecord, shard_key_prefix
from shardkv.machine.versioned import ROWS_TABLE, StoredRow, decode_row
from shardkv.raftlog.machine import Operation
from shardkv.tools.inspect.disk.entry_json import keys_in
from shardkv.tools.inspect.disk.entry_text import did_txn_write, format_outcome
from shardkv.tools.inspect.disk.stored_state import Replayer, session_reply_row
from shardkv.tools.inspect.text.formatting import Row
from shardkv.wire.protocol import Command, Expire, GroupWideCommand, Identify, KeyCommand, RaiseFloor, Transact
from shardkv.wire.replies import ok_field_count


class AppliedOperation(NamedTuple):
    """The result of replaying one operation. `by_session` is the result of `Replayer.effect_of_session`.

    For a client's command, `shard` is its shard and `scope` the prefix of that shard's rows. `payloads` has (key,
    encoded row before, encoded row after) for each key that the command names, with None for a missing row. A row may
    have expired.
    """

    command: Command | None
    by_session: str | None
    reply: bytes
    has_changed: bool
    payloads: list[tuple[bytes, bytes | None, bytes | None]]
    shard: int = 0
    scope: bytes = b""

    def rows(self) -> Iterator[tuple[bytes, StoredRow | None, StoredRow | None]]:
        """Yield the `payloads`, decoded. Raises `CorruptRecord`."""
        for key, old, new in self.payloads:
            before = None if old is None else decode_row(self.scope, key, old)
            yield key, before, None if new is None else decode_row(self.scope, key, new)

    def outcome(self) -> Row:
        """Return the operation's outcome as in `inspect history --json`: {effect, code, fields, tick, told_by,
        text}."""
        command, changed = self.command, self.has_changed
        reply = session_reply_row(self.reply, 1 if command is None else ok_field_count(command))
        if changed and isinstance(command, KeyCommand):  # the change may only be that it has found a key expired
            changed = reply["code"] == "OK" and (
                not isinstance(command, Transact) or did_txn_write(command, reply["fields"][0])
            )
        outcome = {"effect": self.by_session or ("applied" if changed else "none"), **reply, "told_by": "replay"}
        outcome["text"] = format_outcome(command, outcome)
        return outcome


def apply(
    replayer: Replayer, operation: Operation, command: Command | None, *, rows_only: bool = False
) -> AppliedOperation:
    """Apply one `operation` of the replayer's current entry, and return its effects. `command` is the decoded command,
    or None if it cannot be decoded.

    `rows_only` skips the session lookup, so the caller must not use the result's `outcome`.
    """
    by_session = None if rows_only else replayer.effect_of_session(operation)
    if not (keys := keys_in(command)):
        records = _affected_shard_records(replayer, command)
        reply = replayer.apply_operation(operation)
        return AppliedOperation(
            command,
            by_session,
            reply,
            isinstance(command, Expire) or _affected_shard_records(replayer, command) != records,
            [],
        )
    view, machine = replayer.view, replayer.machine
    # All keys of a command are in one shard. No write changes its scope, so its record need not be settled.
    shard = shard_of(keys[0], machine.shard_count(view))
    scope = shard_key_prefix(shard, machine.record(view, shard))
    names = [scope + key for key in keys]
    before = replayer.load_rows(names)
    reply = replayer.apply_operation(operation)
    after = [view.get(ROWS_TABLE, name) for name in names]
    return AppliedOperation(
        command, by_session, reply, before != after, list(zip(keys, before, after, strict=True)), shard, scope
    )


def shard_for(command: Command, shards: int) -> int | None:
    """Return the shard of a command, or None if it is for all shards."""
    if isinstance(command, KeyCommand):
        return shard_of(command.key, shards)
    return None if isinstance(command, GroupWideCommand) else command.shard


def _affected_shard_records(
    replayer: Replayer, command: Command | None
) -> ShardRecord | list[ShardRecord] | int | None:
    """Return the part of the state that shows whether a command of the controllers has had an effect."""
    if isinstance(command, Identify):
        return replayer.machine.identity(replayer.view)
    count = replayer.machine.shard_count(replayer.view)
    if isinstance(command, RaiseFloor):
        return [replayer.record(shard) for shard in range(count)]
    shard = None if command is None else shard_for(command, count)
    if shard is None or shard >= count:
        return None
    return replayer.record(shard)._replace(time_ms=0)
