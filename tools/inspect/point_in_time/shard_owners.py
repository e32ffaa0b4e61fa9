"""Decides which group's copy of a shard is the authoritative one at a point in time.

Each group is read at that time by its own clock. If the clocks differ during a move, both groups may serve the shard,
or neither may have it. So the numbers of the changes decide: the copy that has come furthest wins.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain
from typing import NamedTuple

from shardkv.config import NO_OWNER_GID
from shardkv.machine.shards import State
from shardkv.tools.inspect.messages.time_query import ControllerStateAtTime, ShardAtTime
from shardkv.tools.inspect.point_in_time.group_state import GroupStateReader


class MissingShard(NamedTuple):
    """A shard that no disk has. `gid` is the group that should have it, or None if that is not known."""

    gid: int | None


def _rank_copy(copy: ShardAtTime) -> tuple[int, int]:
    """Rank a copy by its change, and by its step within that change."""
    frozen, installed, kept_by_cancellation = range(3)
    if copy.state == State.DELETED:  # it counts by its install, because cancelled changes raise its number
        return copy.arrived, installed
    if copy.state == State.FROZEN:
        return copy.num, frozen
    return copy.num, installed if copy.num == copy.arrived else kept_by_cancellation


def authoritative_copy(
    shard: int, groups: Mapping[int, GroupStateReader], controllers: ControllerStateAtTime
) -> ShardAtTime | MissingShard:
    """Return the copy of `shard` that was authoritative at the requested time, or a `MissingShard` with the group that
    should have it. Raises `Unreadable`."""
    # None: no controller says who owned the shard then. NOBODY, which is 0: they say that no group did.
    owner = controllers.owners[shard] if controllers.owners else None
    records = [group.shards[shard] for group in groups.values() if shard in group.shards]
    # A source's record keeps its target after the rows are deleted, so it still shows where they went.
    served_or_sent = (record for record in records if record.state == State.SERVING or record.target is not None)
    copy = max(served_or_sent, key=_rank_copy, default=None)
    if copy is None:  # a shard that no group owns is empty, not missing
        return ShardAtTime(shard) if owner == NO_OWNER_GID else MissingShard(owner)
    # An owner that was not read may have newer rows. Only a copy from a later change than the controllers' overrules
    # it.
    if owner and not _was_group_read(owner, groups) and copy.num <= controllers.num:
        return MissingShard(owner)
    # The shard is not on its way to another group: it is served (None), or was frozen to belong to no group (NOBODY).
    if copy.target is None or copy.target == NO_OWNER_GID:
        return _shard_copy_unless_outdated(copy, groups, owner)

    # The shard was frozen for a move. Only the target can show that it has not been written there since.
    if not _was_group_read(copy.target, groups):
        return MissingShard(copy.target)
    target = groups[copy.target]
    # If the target knows a later change, the shard has moved on from there. But a cancelled change raises a number too,
    # so that does not count while the controllers name the source. A target without a record knows no change.
    if target.shards.get(shard, copy).num > copy.num and owner != copy.gid:
        return MissingShard(owner)
    # A frozen copy still has its rows, and a deleted one has none.
    return copy if copy.state == State.FROZEN else _find_shard_copy_in_transit(copy, groups[copy.gid], target)


def _was_group_read(gid: int, groups: Mapping[int, GroupStateReader]) -> bool:
    return gid in groups and groups[gid].found is not None


def _shard_copy_unless_outdated(
    copy: ShardAtTime, groups: Mapping[int, GroupStateReader], owner: int | None
) -> ShardAtTime | MissingShard:
    """Return `copy`, which shows no pending move, or a `MissingShard` if the shard may have moved to a group that could
    not be read."""
    holder = groups[copy.gid]
    # Without an owner from the controllers, only the other groups can reveal a move.
    # The holder's disks may lack one too, unless they have a later commit (`passed`), or half of its voters were read.
    # The holder has given the copy, so `found` is set, and is tested only for its type.
    if owner is None or (holder.found and not holder.found.passed and not holder.sees_every_commit):
        for gid, group in groups.items():
            if _was_group_read(gid, groups):
                continue
            knows_later_change = any(disk.nums.get(copy.shard, 0) > copy.num for disk in group.disks.values())
            if knows_later_change:  # nothing dates that move
                return MissingShard(gid)
    return copy


def _find_shard_copy_in_transit(
    deleted: ShardAtTime, source: GroupStateReader, target: GroupStateReader
) -> ShardAtTime | MissingShard:
    """Find a shard that the source has deleted and the target has not installed: its clock is ahead, or its disk lags.

    A frozen shard cannot change, so either end of the move has its rows.
    """
    # Cancelled changes raise a deleted record's number, so the move may be any change since the shard arrived.
    shard, nums = deleted.shard, range(deleted.arrived + 1, deleted.num + 1)
    # A step in the log may have been refused. The state after it shows whether it took effect.
    installed = (one for one in target.shard_after_steps("install", shard, nums) if one.state == State.SERVING)
    # An earlier freeze may have been cancelled, and the shard written again.
    frozen = (one for one in source.shard_after_steps("freeze", shard, nums[-1:]) if one.state == State.FROZEN)
    for copy in chain(installed, frozen):
        return copy
    return MissingShard(target.gid)
