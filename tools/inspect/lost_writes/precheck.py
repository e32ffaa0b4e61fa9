"""A cheap first pass of the search for lost writes. It uses the disks' outlines to rule out shards that have only one
history, without a replay.

A replay of every write on every disk takes minutes, and most shards have had no accident. `search` replays only the
others.

**The rule**: anything unusual makes a shard suspect. That costs only time, because the replay then decides.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from shardkv.tools.inspect.lost_writes.disk_outline import DiskOutline, MoveStep, ShardAtLogEnd
from shardkv.tools.inspect.lost_writes.lineage import has_recovery_between
from shardkv.tools.inspect.messages.journal import JournalLine


class OutlinedDisk(NamedTuple):
    """The outline of one disk of group `gid`. `is_side` says that this disk represents the group's current state.
    `is_past` says that the representative disk's history includes all of this disk's."""

    gid: int
    outline: DiskOutline
    is_side: bool
    is_past: bool


def was_running_at(journal: Sequence[JournalLine], time_ms: int) -> bool:
    """Return whether `journal` shows that its peer ran without a restart from before `time_ms` until after it.

    A disk that was rolled back to an earlier copy has no such run. The caller must know that the disk has later
    entries, so that its last run has lasted long enough.
    """
    before = [line for line in journal if line.time_ms < time_ms]
    after = [line for line in journal if line.time_ms > time_ms]
    return bool(before) and (after[0].boot == before[-1].boot if after else before[-1].name != "stop")


def shards_in(outline: DiskOutline) -> set[int]:
    """Return the shards that a disk has or has had."""
    return {copy.shard for copy in outline.copies}


def shards_with_possible_loss(disks: Iterable[OutlinedDisk]) -> set[int]:
    """Return the shards for which the outlines do not rule out a loss."""
    suspect: set[int] = set()
    copies: defaultdict[int, list[tuple[OutlinedDisk, ShardAtLogEnd]]] = defaultdict(list)
    steps: defaultdict[int, set[tuple[int, MoveStep]]] = defaultdict(set)
    for disk in disks:
        if not disk.is_past or disk.outline.has_exports:
            suspect |= shards_in(disk.outline)
        for copy in disk.outline.copies:
            copies[copy.shard].append((disk, copy))
        for step in disk.outline.steps:
            steps[step.shard].add((disk.gid, step))
    return suspect | {shard for shard in copies if not _has_unbroken_ownership(copies[shard], steps[shard])}


def _has_unbroken_ownership(copies: list[tuple[OutlinedDisk, ShardAtLogEnd]], steps: set[tuple[int, MoveStep]]) -> bool:
    """Return whether one group serves the shard, and each earlier holder has handed it on in a completed move."""
    # In any other state, the shard is still arriving or has left.
    whole_copies = [(disk, copy) for disk, copy in copies if copy.state in ("serving", "frozen")]
    holders = [(disk.gid, copy) for disk, copy in whole_copies if disk.is_side]
    # After a cancellation, the source keeps the shard and the target's copy is revoked, perhaps with its writes.
    had_cancelled_move = any(step.kind in ("keep", "revoke") for _, step in steps)
    if len(holders) != 1 or had_cancelled_move:
        return False
    owner, present = holders[0]
    # A frozen shard may have gone on elsewhere, and so may one of which some disk knows a later change.
    is_outdated = any(copy.num > present.num for _, copy in copies)
    if present.state != "serving" or is_outdated:
        return False
    # The count of changes jumps at a recovery or a cancelled move, either of which may have left writes behind.
    if any(has_recovery_between(copy.changes, present.changes) for _, copy in whole_copies):
        return False
    # The source freezes the shard and later deletes it, so either step shows that it has left.
    departures = {(gid, step.num) for gid, step in steps if step.kind in ("freeze", "delete")}
    arrivals = {(gid, step.num) for gid, step in steps if step.kind == "install"}
    arrivals |= {(disk.gid, copy.brought_by) for disk, copy in whole_copies}  # their installs may be compacted
    return _is_unbroken_move_chain((owner, present.brought_by), arrivals, departures)


def _is_unbroken_move_chain(
    last: tuple[int, int], arrivals: set[tuple[int, int]], departures: set[tuple[int, int]]
) -> bool:
    """Return whether a shard's `arrivals` and `departures` form one unbroken chain of moves that ends with the arrival
    `last`. Each is a (gid, change number) pair."""
    chain = sorted(arrivals, key=lambda arrival: arrival[1])
    handovers = {(gid, num) for (gid, _), (_, num) in pairwise(chain)}
    # Only the departure from the holder before the first known arrival may be left over.
    left_over = [num for _, num in departures - handovers]
    _, first_change = chain[0]
    return chain[-1] == last and handovers <= departures and left_over in ([], [first_change])
