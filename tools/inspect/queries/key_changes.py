"""The value of each key before and after each operation of a log entry, for the log browser."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress

from shardkv.machine.shards import ShardRecord, State
from shardkv.machine.versioned import StoredRow
from shardkv.raftlog.codec import CodecError, loads_stored
from shardkv.tools.inspect.disk.entry_json import DisplayStyle, operations_of, salted_hash_and_length, to_json_value
from shardkv.tools.inspect.disk.operation_effects import AppliedOperation, apply
from shardkv.tools.inspect.disk.stored_state import Replayer
from shardkv.tools.inspect.disk.token_names import mask_token_verifiers
from shardkv.tools.inspect.queries.full_replay import ReplayStep, apply_for_outcomes
from shardkv.tools.inspect.text.controller_records import format_record
from shardkv.tools.inspect.text.formatting import BROWSER_VALUE_MAX_BYTES, Row, format_multiline


def apply_for_outcomes_with_values(step: ReplayStep, style: DisplayStyle) -> list[Row | None]:
    """Apply an entry like `apply_for_outcomes`, and add the values of its keys to the outcomes.

    If the state is known, an outcome has only `text` and `values`: [before, after] for each key of `keys_in`. Each of
    the two is [version, value, expires_ms], or a string that says why there is no value.
    """
    if (player := step.player) is None:
        return apply_for_outcomes(step)
    player.begin_entry(step.entry)
    found: list[Row | None] = []
    for operation, command, _ in operations_of(step.entry):
        applied = apply(player, operation, command)
        outcome = applied.outcome()
        if command is None and style.salt is not None and outcome["code"] != "OK":
            outcome["text"] = f"refused: {outcome['code']}"  # the reason may quote the command
        values = list(_before_and_after_values(player, applied, step.entry.time_ms, style))
        found.append({"text": outcome["text"], "values": values})
    player.flush()
    return found


def _before_and_after_values(
    player: Replayer, applied: AppliedOperation, time_ms: int, style: DisplayStyle
) -> Iterator[tuple[object, object]]:
    for key, old, new in applied.rows():
        # Only a ttl needs the shard's exact time, and settling a record is slow.
        has_ttl = (old and old.expires_ms) or (new and new.expires_ms)
        record = player.record(applied.shard) if has_ttl else player.machine.record(player.view, applied.shard)
        yield (
            _key_state_for_display(record, key, old, time_ms, style),
            _key_state_for_display(record, key, new, time_ms, style),
        )


def _key_state_for_display(
    record: ShardRecord, key: bytes, row: StoredRow | None, time_ms: int, style: DisplayStyle
) -> object:
    if record.state not in (State.SERVING, State.FROZEN):
        return "not in this group"
    if row is None:
        return "no such key"
    if 0 < row.expires_ms <= max(record.time_ms, time_ms + record.ahead_ms):
        return "expired"
    return [row.version, _format_value(key, row.value, style), row.expires_ms and row.expires_ms - record.ahead_ms]


def _format_value(key: bytes, value: bytes, style: DisplayStyle) -> str:
    if style.salt is not None:
        return salted_hash_and_length(value, style.salt)
    if style.controller:
        value = mask_token_verifiers(value)
        with suppress(CodecError):
            fields = to_json_value(loads_stored(value))
            value = (format_record(key.decode(errors="replace"), fields) or json.dumps(fields)).encode()
    return format_multiline(value, BROWSER_VALUE_MAX_BYTES)
