"""An outline of a shard group's peer: its entries and its moves, without a replay. `judge.continuity` compares them."""

from __future__ import annotations

from collections import deque
from pathlib import Path

from shardkv.machine import versioned
from shardkv.machine.shards import State, brought_by
from shardkv.peer.exports import kept_exports
from shardkv.raftlog.storage import CorruptLog
from shardkv.raftlog.types import EntryKind
from shardkv.tools.inspect.answers import Move
from shardkv.tools.inspect.read.directory import open_peer
from shardkv.tools.inspect.read.entry_source import EntrySource
from shardkv.tools.inspect.read.past import reach_in
from shardkv.tools.inspect.read.readable import Gap, digest
from shardkv.tools.inspect.read.scan import COPYING, events_of
from shardkv.tools.inspect.read.window import open_window
from shardkv.tools.inspect.words import Row


def outline(directory: Path, shards: int | None) -> Row:
    """The fields of `ask.outlines.Outline`, and `digests`. Raises `StoreError` if any entry or row is damaged."""
    with open_peer(directory) as peer, open_window(peer, shards) as window:
        view, here = window.view, reach_in(window.view)
        if here.replaced:
            raise CorruptLog("a snapshot is replacing the log")
        source = EntrySource(peer, 1, window)
        first = min(source.low, here.base.index + 1) if source.high else here.base.index + 1
        digests, steps, timed = bytearray(), set[tuple[str, int, int]](), (0, 0)
        last = first - 1
        for last, entry in enumerate(source.forwards(first, here.last), first):
            if isinstance(entry, Gap) or entry.index != last:
                raise CorruptLog(f"entry {last} cannot be read")
            digests += digest(entry)
            if entry.kind is EntryKind.COMMAND:
                moves = (one for one in events_of(entry) if isinstance(one, Move))
                steps.update((one.step, one.shard, one.num) for one in moves if one.step not in COPYING)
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
