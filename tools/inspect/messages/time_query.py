"""The values that `queries.state_at_time` sends to `point_in_time`, for questions about a point in time."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from shardkv.config import shard_of
from shardkv.machine.shards import State
from shardkv.store.records import prefix_stop
from shardkv.tools.inspect.messages.commit_proof import LogShape
from shardkv.tools.inspect.text.formatting import format_time


def format_iso_time(time_ms: int) -> str:
    """Format a time as `time_parser.parse_time` takes it."""
    return format_time(max(time_ms, 1)).replace(" ", "T") + "Z"


class KeyRange(NamedTuple):
    """The keys with start <= key < stop, in one shard or in all."""

    start: bytes = b""
    stop: bytes | None = None
    shard: int | None = None

    def within(self, prefix: bytes) -> KeyRange:
        """Narrow the range to the keys with this prefix."""
        stops = [one for one in (self.stop, prefix_stop(prefix)) if one is not None]
        return KeyRange(max(self.start, prefix), min(stops, default=None), self.shard)

    def has(self, key: bytes) -> bool:
        """Return whether the key is between the bounds."""
        return self.start <= key and (self.stop is None or key < self.stop)

    def shards(self, count: int) -> list[int]:
        """Return the shards, out of `count`, that may have keys in the range."""
        if self.shard is not None:
            return [self.shard]
        return [shard_of(self.start, count)] if self.stop == self.start + b"\0" else list(range(count))


@dataclass(frozen=True)
class DiskEnd:
    """How far a peer's disk reaches.

    `written_ms` is the time of its last entry, and `alive_ms` the last time at which the peer is known to have run.
    `highest` is the highest configuration number on the disk, and `nums` has the highest one for each shard.
    """

    cluster: str
    gid: int
    shape: LogShape
    written_ms: int
    alive_ms: int
    shard_count: int | None = None
    highest: int = 0
    nums: Mapping[int, int] = field(default_factory=dict)


@dataclass(frozen=True)
class ControllerStateAtTime:
    """The configuration at the time asked for (`num`, `owners`). The rest is as of the end of a controller's log: the
    highest configuration number, the size of each group, and the records that a backup carries, in hex by key."""

    num: int = 0
    owners: tuple[int, ...] = ()
    shard_count: int | None = None
    highest: int = 0
    sizes: tuple[int, ...] = ()
    carried: dict[str, str] = field(default_factory=dict)
    first_owners: tuple[int, ...] = ()
    """The owner of each shard in the oldest known configuration, if the requested time is before that configuration."""


class ShardAtTime(NamedTuple):
    """A shard's record in group `gid`. `arrived` is the change that brought it, and `target` the group it was frozen
    for. Its own clock showed `time_ms` at `wall_ms`. Its rows are between the offsets `start` and `end` of the row
    file."""

    shard: int
    gid: int = 0
    state: int = State.ABSENT
    num: int = 0
    arrived: int = 0
    target: int | None = None
    rows: int = 0
    size: int = 0
    hash: int = 0
    changes: int = 0
    time_ms: int = 0
    wall_ms: int = 0
    start: int = 0
    end: int = 0


@dataclass(frozen=True)
class GroupStateAtTime:
    """A group's state at a requested time, which is the state after the entry at `index`.

    `passed` says that a committed entry after that time proves that no entry is missing. `undecided` counts the
    commands up to that time that are not known to be committed. If the time is before the peer's window, only
    `earliest_ms`, the earliest time that it can show, is set.
    """

    index: int = 0
    passed: bool = False
    undecided: int = 0
    shards: tuple[ShardAtTime, ...] = ()
    earliest_ms: int | None = None
    is_before_restore: bool = False
    """Whether `earliest_ms` is the time of the restore that has created the group."""
