"""What one peer's history says about the writes of some clients, or about the requests to the controllers."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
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
from shardkv.ctrler.repairs import REPAIRS_KEY, unpack_repairs
from shardkv.machine.versioned import StoredRow
from shardkv.store.engine import StoreError
from shardkv.tools.common.client_calls import request_digest
from shardkv.tools.inspect.disk.entry_json import DecodedOperation, operations_of
from shardkv.tools.inspect.disk.operation_effects import AppliedOperation, apply
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.queries.full_replay import FullReplay, ReplayStep
from shardkv.tools.inspect.text.call_values import MAX_KEPT_BYTES
from shardkv.tools.inspect.text.formatting import Row
from shardkv.wire.protocol import Command, KeyCommand, Put


def write_effects(
    directory: Path, shards: int, sessions: dict[str, int], since: int, cpu_limit_s: float
) -> Iterator[Row]:
    """Replay the peer's history from the index `since` on, and yield a row for each operation that matters.

    For a shard group, these are the writes of `sessions`, which maps a session in hex to the lowest number that is
    wanted. For the controllers, they are the records that name a request, a configuration or a repair. Each row has
    `index` and `term`, its `subject` (a write, a request, a configuration's number or "repairs"), and an `outcome` that
    is None if the state before its entry is gone.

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
                return bool(_controller_record(one.command))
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
                rows = _replay_entry(step, operations, is_wanted, None if peer.is_controller else shards)
                yield from ({"index": last, "term": step.entry.id.term, **row} for row in rows)
    yield {"gap_end": gap_end, "last": last, "cpu_s": time.process_time() - began}


def _replay_entry(
    step: ReplayStep,
    operations: Sequence[DecodedOperation],
    is_wanted: Callable[[DecodedOperation], bool],
    shards: int | None,
) -> Iterator[Row]:
    """Apply an entry, and describe its wanted operations. `shards` is None for the controllers."""
    if (player := step.player) is not None:
        player.begin_entry(step.entry)
    for one in operations:
        applied = None if player is None else apply(player, one.operation, one.command)
        if not isinstance(one.command, KeyCommand) or not is_wanted(one):
            continue
        outcome = applied and {name: part for name, part in applied.outcome().items() if name != "fields"}
        if shards is None:
            yield {"outcome": outcome, **_controller_record(one.command)}
            continue
        shard = shard_of(one.command.key, shards)
        changes = [*_changes(applied, player.record(shard).time_ms)] if applied and player else []
        subject = f"{one.operation.client:x} {shard} {one.operation.seq}"
        yield {"outcome": outcome, "subject": subject, "changes": changes}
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
            old_ms, new_ms = (row.expires_ms if row else 0 for row in (before, after))
            ttl = ""
            if before and after and old_ms != new_ms:
                ttl = " (new ttl)" if new_ms else " (ttl removed)"
            yield {"key": key.hex(), "old": value_of(before), "new": value_of(after), "ttl": ttl}


def _controller_record(put: Command | None) -> Row:
    """Describe a record that says what has become of a request, or of the controllers. Return {} for any other record."""
    if not isinstance(put, Put):
        return {}
    kind, _, name = put.key.decode(errors="replace").partition("/")
    if kind == NEXT_CHANGE_KEY:
        change = unpack_change(put.value)
        return {"record": "begun", "subject": request_digest(change.request), "num": change.config.num}
    if kind == "config":
        past = unpack_past_config(put.value)
        return {"record": "decided", "subject": request_digest(past.request), "num": past.config.num}
    if kind == "request":
        why = unpack_outcome(put.value).cancelled
        return {"record": "ended", "subject": request_digest(bytes.fromhex(name)), "why": why}
    if kind == CURRENT_CONFIG_KEY:
        config = unpack_config(put.value)
        return {"record": "in force", "subject": config.num, "owners": config.shards, "groups": sorted(config.groups)}
    if kind == REPAIRS_KEY:
        return {"record": "repairs", "subject": "repairs", "epoch": unpack_repairs(put.value).epoch}
    return {}
