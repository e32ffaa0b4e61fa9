"""What outlines prove without a replay: that a disk holds only the past of its group, and that a shard has one history.

A replay of every write on every disk takes minutes, and most shards have had no accident. `lost` replays only the others.

**The rule**: anything unusual makes a shard suspect. That costs only time, because the replay then decides.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from shardkv.tools.inspect.ask.outlines import Copy, MoveStep, Outline
from shardkv.tools.inspect.facts import Line
from shardkv.tools.inspect.judge.lineage import has_jumped


class Outlined(NamedTuple):
    """A disk of a group. `is_side`: it stands for the group. `is_past`: that disk's history includes all of this one's."""

    gid: int
    outline: Outline
    is_side: bool
    is_past: bool


def ran_through(journal: Sequence[Line], time_ms: int) -> bool:
    """Whether a journal shows its peer running from before this time until after it. A disk that was put back to an earlier
    copy has no such run. The caller must know that the disk has later entries, so its last run has lasted long enough."""
    before = [line for line in journal if line.time_ms < time_ms]
    after = [line for line in journal if line.time_ms > time_ms]
    return bool(before) and (after[0].boot == before[-1].boot if after else before[-1].name != "stop")


def shards_in(outline: Outline) -> set[int]:
    """The shards that a disk has or has had."""
    return {copy.shard for copy in outline.copies}


def suspect_shards(disks: Iterable[Outlined]) -> set[int]:
    """The shards for which the outlines do not rule out a loss."""
    suspect: set[int] = set()
    copies: defaultdict[int, list[tuple[Outlined, Copy]]] = defaultdict(list)
    steps: defaultdict[int, set[tuple[int, MoveStep]]] = defaultdict(set)
    for disk in disks:
        if not disk.is_past or disk.outline.has_exports:
            suspect |= shards_in(disk.outline)
        for copy in disk.outline.copies:
            copies[copy.shard].append((disk, copy))
        for step in disk.outline.steps:
            steps[step.shard].add((disk.gid, step))
    return suspect | {shard for shard in copies if not _is_unbroken(copies[shard], steps[shard])}


def _is_unbroken(copies: list[tuple[Outlined, Copy]], steps: set[tuple[int, MoveStep]]) -> bool:
    """Whether one group serves the shard, and each earlier holder has handed it to the next one in a completed move."""
    whole = [(disk, copy) for disk, copy in copies if copy.state in ("serving", "frozen")]
    held = [(disk.gid, copy) for disk, copy in whole if disk.is_side]
    if len(held) != 1 or any(step.kind in ("keep", "revoke") for _, step in steps):
        return False
    owner, now = held[0]
    if now.state != "serving" or any(copy.num > now.num for _, copy in copies):
        return False
    left = {(gid, step.num) for gid, step in steps if step.kind in ("freeze", "delete")}
    came = {(gid, step.num) for gid, step in steps if step.kind == "install"}
    came |= {(disk.gid, copy.brought_by) for disk, copy in whole}
    chain = sorted(came, key=lambda one: one[1])
    handed = {(gid, num) for (gid, _), (_, num) in pairwise(chain)}
    earlier = [num for _, num in left - handed]  # only the holder before the first known install may be left over
    return (
        chain[-1] == (owner, now.brought_by)
        and handed <= left
        and earlier in ([], [chain[0][1]])
        and not any(has_jumped(copy.changes, now.changes) for _, copy in whole)
    )
