"""A summary of the entries and shard moves of one peer of a shard group, made without a full replay.
`lost_writes.precheck` compares such summaries."""

from __future__ import annotations

from collections import deque
from pathlib import Path

from shardkv.machine import versioned
from shardkv.machine.shards import State, arrival_config_num
from shardkv.peer.exports import kept_exports
from shardkv.raftlog.storage import CorruptLog
from shardkv.raftlog.types import EntryKind
from shardkv.tools.inspect.disk.entry_events import COPY_ONLY_MOVE_STEPS, events_of
from shardkv.tools.inspect.disk.entry_source import EntrySource
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.disk.readable_entries import Gap, entry_digest
from shardkv.tools.inspect.disk.undo_window import open_undo_window
from shardkv.tools.inspect.messages.json_lines import MoveStepEvent
from shardkv.tools.inspect.queries.full_replay import extent_in_view
from shardkv.tools.inspect.text.formatting import Row


def summarize_moves(directory: Path, shards: int | None) -> Row:
    """Summarize the entries, move steps and shard copies of the peer in `directory`, as the fields of
    `disk_outline.DiskOutline` plus `digests`.

    Raises `StoreError` if any entry or row is damaged.
    """
    with open_peer(directory) as peer, open_undo_window(peer, shards) as window:
        view = window.view
        here = extent_in_view(view)
        # Such a log does not lead to the stored state, so its entries say nothing certain about it.
        if here.replaced:
            raise CorruptLog("a snapshot is replacing the log")
        source = EntrySource(peer, 1, window)
        first = here.base.index + 1
        if source.high:  # it is not empty, and may have compacted entries too
            first = min(source.low, first)
        digests = bytearray()
        steps: set[tuple[str, int, int]] = set()
        first_command = time_ms = 0
        last = first - 1
        for last, entry in enumerate(source.forwards(first, here.last), first):
            # The digests carry no indexes, so no entry may be missing, whether or not the source reports a gap.
            if isinstance(entry, Gap) or entry.index != last:
                raise CorruptLog(f"entry {last} cannot be read")
            digests += entry_digest(entry)
            if entry.kind is EntryKind.COMMAND:
                for event in events_of(entry):
                    # Steps that only copy rows do not hand a shard over.
                    if isinstance(event, MoveStepEvent) and event.step not in COPY_ONLY_MOVE_STEPS:
                        steps.add((event.step, event.shard, event.num))
                first_command = first_command or entry.index
                time_ms = entry.time_ms
        deque(view.state.scan(versioned.ROWS_TABLE), 0)  # reads each row, so that a damaged one raises
        with window.replayer_at(here.last) as player:
            records = enumerate(player.machine.records(player.view, slice(None)))
        return {
            "first": first,
            "last": last,
            "replays_from": window.first.index,
            "digests": digests.hex(),
            "first_command": first_command,
            "time_ms": time_ms,
            # Exports matter only if they may reach further back than the window.
            "has_exports": window.first.index > 0 and bool(kept_exports(directory)),
            "steps": sorted(steps),
            "copies": [
                [
                    shard,
                    record.state.name.lower(),
                    record.num,
                    arrival_config_num(record),
                    record.changes,
                    record.digest.hex(),
                ]
                for shard, record in records
                # An absent shard was never in this group.
                if record.state is not State.ABSENT
            ],
        }
