"""What one peer's history says about the writes of some clients, or about the requests to the controllers."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from shardkv.config import shard_of
from shardkv.ctrler.config_store import (
    CURRENT_CONFIG_KEY,
    NEXT_CHANGE_KEY,
    unpack_change,
    unpack_config,
    unpack_outcome,
    unpack_past_config,
)
from shardkv.machine.versioned import StoredRow
from shardkv.store.engine import StoreError
from shardkv.tools.inspect.disk.entry_json import DecodedOperation
from shardkv.tools.inspect.disk.operation_effects import AppliedOperation, apply
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.queries.full_replay import FullReplay, ReplayStep, operations_of
from shardkv.tools.inspect.text.call_values import MAX_KEPT_BYTES
from shardkv.tools.inspect.text.formatting import Row
from shardkv.wire.protocol import KeyCommand, Put


def write_effects(
    directory: Path, shards: int, sessions: dict[str, int], since: int, cpu_limit_s: float
) -> Iterator[Row]:
    """Replay the peer's history from the index `since` on, and yield a row for each operation that matters.

    For a shard group, these are the writes of `sessions`, which maps a session in hex to the lowest number that is
    wanted. For the controllers, they are the records that name a request or a configuration. Each row has `index` and
    `term`, and an `outcome` that is None if the state before its entry is gone.

    The last row has `gap_end`, the last index whose entry is missing (or 0), and the `cpu_s` that the replay took.
    Raises `StoreError`, also after `cpu_limit_s`.
    """
    began, gap_end, last = time.process_time(), 0, max(since - 1, 0)
    lowest = {int(session, 16): number for session, number in sessions.items()}
    with (
        open_peer(directory) as peer,
        closing(FullReplay(peer, shards, since=since, whole_log=True, skips=True).walk()) as steps,
    ):

        def is_wanted(one: DecodedOperation) -> bool:
            if peer.is_controller:
                return isinstance(one.command, Put) and bool(_controller_record(one.command))
            client, number = one.operation.client, one.operation.seq
            return isinstance(one.command, KeyCommand) and client in lowest and number >= lowest[client]

        for step in steps:
            if time.process_time() - began > cpu_limit_s:
                raise StoreError("the replay takes too long")
            if not isinstance(step, ReplayStep) or step.entry.index <= last:
                continue
            if step.entry.index > last + 1:
                gap_end = step.entry.index - 1
            last = step.entry.index
            if any(map(is_wanted, operations := operations_of(step.entry))):
                rows = _replay_entry(step, shards, peer.is_controller, [is_wanted(one) for one in operations])
                yield from ({"index": last, "term": step.entry.id.term, **row} for row in rows)
    yield {"gap_end": gap_end, "last": last, "cpu_s": time.process_time() - began}


def _replay_entry(step: ReplayStep, shards: int, is_controller: bool, wanted: list[bool]) -> Iterator[Row]:
    if (player := step.player) is not None:
        player.begin_entry(step.entry)
    for (operation, command, _), is_wanted in zip(operations_of(step.entry), wanted, strict=True):
        applied = None if player is None else apply(player, operation, command)
        if not is_wanted or not isinstance(command, KeyCommand):
            continue
        outcome = applied and {name: applied.outcome()[name] for name in ("effect", "code", "text")}
        if is_controller and isinstance(command, Put):
            yield {"outcome": outcome, **_controller_record(command)}
            continue
        shard = shard_of(command.key, shards)
        changes = [*_changes(applied, player.record(shard).time_ms)] if applied and player else []
        yield {"outcome": outcome, "write": [f"{operation.client:x}", shard, operation.seq], "changes": changes}
    if player is not None:
        player.flush()


def _changes(applied: AppliedOperation, time_ms: int) -> Iterator[Row]:
    """Yield each key that an operation has changed, with its old and its new value. `time_ms` is its shard's time."""

    def value_of(row: StoredRow | None) -> list[str | int] | None:
        return None if row is None else [row.value[:MAX_KEPT_BYTES].hex(), len(row.value)]

    for key, stored, after in applied.rows():
        # A key that has expired may still be stored, but no client can see it.
        before = None if stored is None or 0 < stored.expires_ms <= time_ms else stored
        if after not in (before, stored):
            only_ttl = before is not None and after is not None and before.version == after.version
            yield {"key": key.hex(), "old": value_of(before), "new": value_of(after), "only_ttl": only_ttl}


def _controller_record(put: Put) -> Row:
    """Describe a record that says what has become of a request. Return {} for any other record."""
    kind, _, name = put.key.decode(errors="replace").partition("/")
    if kind == NEXT_CHANGE_KEY:
        change = unpack_change(put.value)
        return {"record": "begun", "request": change.request.hex(), "num": change.config.num}
    if kind == "config":
        past = unpack_past_config(put.value)
        return {"record": "decided", "request": past.request.hex(), "num": past.config.num}
    if kind == "request":
        return {"record": "ended", "request": name, "why": unpack_outcome(put.value).cancelled}
    if kind == CURRENT_CONFIG_KEY:
        config = unpack_config(put.value)
        return {"record": "in force", "num": config.num, "owners": config.shards, "groups": sorted(config.groups)}
    return {}
