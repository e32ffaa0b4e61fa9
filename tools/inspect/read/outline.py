"""An outline of a shard group's peer: its entries and its moves, without a replay. `judge.continuity` compares them."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from shardkv.machine import versioned
from shardkv.machine.shards import State, brought_by
from shardkv.peer.exports import kept_exports
from shardkv.protocol import DeleteShard, Freeze, Install, Keep, Revoke, Tag
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.machine import decode_operations
from shardkv.raftlog.storage import CorruptLog
from shardkv.raftlog.types import Entry, EntryKind
from shardkv.tools.inspect.read.describe import decoded_operation
from shardkv.tools.inspect.read.directory import open_peer
from shardkv.tools.inspect.read.entry_source import EntrySource
from shardkv.tools.inspect.read.readable import Gap, digest
from shardkv.tools.inspect.read.replay import reach_in
from shardkv.tools.inspect.read.window import open_window
from shardkv.tools.inspect.words import Row

_ON_KEYS = {bytes([0x80 + items, tag]) for items in range(24) for tag in (Tag.PUT, Tag.DELETE, Tag.TRANSACT)}
"""How nearly all commands on keys begin. They need not be decoded."""


def outline(directory: Path, shards: int | None) -> Row:
    """The fields of `ask.outlines.Outline`, and `digests`. Raises `StoreError` if any entry or row is damaged."""
    with open_peer(directory) as peer, open_window(peer, shards) as window:
        view, here = window.view, reach_in(window.view)
        source = EntrySource(peer, 1, window)
        first = min(source.low, here.base.index + 1) if source.high else here.base.index + 1
        digests, steps, timed = bytearray(), set[tuple[str, int, int]](), (0, 0)
        last = first - 1
        for last, entry in enumerate(source.forwards(first, here.last), first):
            if isinstance(entry, Gap) or entry.index != last:
                raise CorruptLog(f"entry {last} cannot be read")
            digests += digest(entry)
            if entry.kind is EntryKind.COMMAND:
                steps.update(_steps(entry))
                timed = entry.index, entry.time_ms
        deque(view.state.scan(versioned.ROWS), 0)
        with window.player_at(here.last) as player:
            records = enumerate(player.machine.records(player.view, slice(None)))
        return {
            "first": first,
            "last": last,
            "replays_from": window.first.index,
            "digests": digests.hex(),
            "last_command": timed[0],
            "time_ms": timed[1],
            "has_exports": window.first.index > 0 and bool(kept_exports(directory)),
            "steps": sorted(steps),
            "copies": [
                [shard, one.state.name.lower(), one.num, brought_by(one), one.changes, one.digest.hex()]
                for shard, one in records
                if one.state is not State.ABSENT
            ],
        }


def _steps(entry: Entry) -> Iterator[tuple[str, int, int]]:
    with suppress(CodecError):  # such an entry had no effect
        for operation in decode_operations(entry.data):
            if operation.command[:2] not in _ON_KEYS:
                command = decoded_operation(operation).command
                if isinstance(command, Freeze | Install | Keep | Revoke | DeleteShard):
                    yield type(command).__name__.lower(), command.shard, command.num
