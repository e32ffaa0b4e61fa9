"""Which group's copy of a shard counts at a point in time.

Each group is read at that time by its own clock. If the clocks differ during a move, both groups may serve the shard, or
neither may have it. So the numbers of the changes decide: the copy that has come furthest wins.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain
from typing import NamedTuple

from shardkv.config import NOBODY
from shardkv.machine.shards import State
from shardkv.tools.inspect.ask.group_moment import GroupDisks
from shardkv.tools.inspect.moments import Controllers, ShardAt


class Missing(NamedTuple):
    """No disk has the shard. `gid` is the group that should, or None if that is not known."""

    gid: int | None


def _rank(copy: ShardAt) -> tuple[int, int]:
    """Within one change: the freeze, the install, and the keep of a cancellation. A deleted copy counts by its install,
    because cancelled changes raise its number."""
    if copy.state == State.DELETED:
        return copy.arrived, 1
    return copy.num, 0 if copy.state == State.FROZEN else 1 if copy.num == copy.arrived else 2


def copy_of(shard: int, groups: Mapping[int, GroupDisks], controllers: Controllers) -> ShardAt | Missing:
    """The copy that counts. Raises `Unreadable`."""

    def was_read(gid: int) -> bool:
        return gid in groups and groups[gid].found is not None

    owner = controllers.owners[shard] if controllers.owners else None
    copies = [group.shards[shard] for group in groups.values() if shard in group.shards]
    copy = max((one for one in copies if one.state == State.SERVING or one.target is not None), key=_rank, default=None)
    if copy is None:
        return ShardAt(shard) if owner == NOBODY else Missing(owner)
    if owner and not was_read(owner) and copy.num <= controllers.num:
        return Missing(owner)
    if copy.target is None or copy.target == NOBODY:
        found = groups[copy.gid].found
        if owner is None or (found and not found.passed and not groups[copy.gid].sees_every_commit):
            for gid, group in groups.items():  # the copy may be stale, and nothing dates the later move
                if not was_read(gid) and any(disk.nums.get(shard, 0) > copy.num for disk in group.disks.values()):
                    return Missing(gid)
        return copy
    if not was_read(copy.target):
        return Missing(copy.target)
    target = groups[copy.target]
    if target.shards.get(shard, copy).num > copy.num and owner != copy.gid:
        return Missing(owner)  # it has moved on from there
    return copy if copy.state == State.FROZEN else _handed_over(copy, groups[copy.gid], target)


def _handed_over(deleted: ShardAt, source: GroupDisks, target: GroupDisks) -> ShardAt | Missing:
    """The source has deleted the shard, and the target has not installed it: its clock is ahead, or its disk lags. A frozen
    shard cannot change, so either end of the move has its rows."""
    shard, nums = deleted.shard, range(deleted.arrived + 1, deleted.num + 1)
    installed = (one for one in target.after_each("install", shard, nums) if one.state == State.SERVING)
    frozen = (one for one in source.after_each("freeze", shard, nums[-1:]) if one.state == State.FROZEN)
    for copy in chain(installed, frozen):
        return copy
    return Missing(target.gid)
