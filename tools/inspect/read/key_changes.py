"""What each operation of an entry did to its keys, for the log browser."""

from __future__ import annotations

import json
from contextlib import suppress

from shardkv.config import shard_of
from shardkv.machine import versioned
from shardkv.machine.shards import State, scope_of
from shardkv.raftlog.codec import CodecError, loads_stored
from shardkv.tools.inspect.read.describe import Style, keys_in, plain, redacted
from shardkv.tools.inspect.read.past import Step, operations_of, outcomes_of, played
from shardkv.tools.inspect.read.state import Player
from shardkv.tools.inspect.read.token_names import without_verifiers
from shardkv.tools.inspect.records import record_words
from shardkv.tools.inspect.words import PAGE_VALUE_BYTES, Row, multiline


def outcomes_with_values(step: Step, style: Style) -> list[Row | None]:
    """Apply an entry like `outcomes_of`, and add the values of its keys to the outcomes.

    If the state is known, an outcome has only `text` and `values`: [before, after] for each key of `keys_in`. Each is
    [version, value, expires_ms], or the reason why there is none.
    """
    if (player := step.player) is None:
        return outcomes_of(step)
    player.go_to(step.entry)
    found: list[Row | None] = []
    for operation, command, _ in operations_of(step.entry):
        keys = keys_in(command)
        before = _values(player, keys, step.entry.time_ms, style)
        outcome = played(player, operation, command)
        if command is None and style.salt is not None and outcome["code"] != "OK":
            outcome["text"] = f"refused: {outcome['code']}"  # the reason may quote the command
        after = _values(player, keys, step.entry.time_ms, style)
        found.append({"text": outcome["text"], "values": list(zip(before, after, strict=True))})
    player.settle()
    return found


def _values(player: Player, keys: list[bytes], time_ms: int, style: Style) -> list[object]:
    count, found = player.machine.shard_count(player.view), list[object]()
    for key in keys:
        record = player.machine.record(player.view, shard := shard_of(key, count))
        if record.state not in (State.SERVING, State.FROZEN):
            found.append("not in this group")
        elif (row := versioned.live_row(player.view, scope_of(shard, record), key, 0)) is None:
            found.append("no such key")
        elif 0 < row.expires_ms <= max(record.time_ms, time_ms + record.ahead_ms):
            found.append("expired")
        else:
            text = _text(key, row.value, style)
            found.append([row.version, text, row.expires_ms and row.expires_ms - record.ahead_ms])
    return found


def _text(key: bytes, value: bytes, style: Style) -> str:
    if style.salt is not None:
        return redacted(value, style.salt)
    if style.controller:
        value = without_verifiers(value)
        with suppress(CodecError):
            fields = plain(loads_stored(value))
            value = (record_words(key.decode(errors="replace"), fields) or json.dumps(fields)).encode()
    return multiline(value, PAGE_VALUE_BYTES)
