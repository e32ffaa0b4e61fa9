"""The write requests of each shard group over time, for all entries that its disks hold."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.cluster.peer_traces import PeerTrace
from shardkv.tools.inspect.cluster.reader_client import Unreadable, answer_to
from shardkv.tools.inspect.cluster.side_by_side import Question, read_ahead
from shardkv.tools.inspect.text.formatting import Row

TIME_BUCKET_MS = 100


class TimeBucket(NamedTuple):
    """The numbers of keys that requests wrote and deleted in the `TIME_BUCKET_MS` from `time_ms` on. They count the
    keys named, whatever the outcome. `last` is the index of the bucket's last entry. `has_deletes` and
    `has_loads` say whether it has requests of these kinds of runs."""

    time_ms: int
    last: int
    written: int
    deleted: int
    has_deletes: bool
    has_loads: bool

    @classmethod
    def of(cls, row: Row) -> TimeBucket:
        """Build a bucket from a row of `request_counts.count_requests`."""
        kinds = {kind for kind, *_ in row["bulk"]}
        return cls(row["time_ms"], row["last"], row["written"], row["deleted"], "delete" in kinds, "load" in kinds)


@dataclass
class WriteActivity:
    """The write requests of all shard groups over time. `ticks` has each group's non-empty time buckets. `compacted`
    are the groups whose first entries are gone, and `limits` say what else was not counted."""

    ticks: dict[int, list[TimeBucket]] = field(default_factory=dict)
    compacted: set[int] = field(default_factory=set)
    limits: list[str] = field(default_factory=list)

    @property
    def complete_from_ms(self) -> int:
        """The time from which compaction has removed no write of a group that has any left, or 0."""
        return max((self.ticks[gid][0].time_ms for gid in self.compacted if self.ticks[gid]), default=0)


def read_activity(groups: Mapping[int, GroupHistory]) -> WriteActivity:
    """Count the write requests of the shard groups in `groups`, whose traces must have been read. Each log index counts
    once."""
    found = WriteActivity()
    counted = [group for gid, group in groups.items() if gid and group.shapes]
    # Where the other peers of a group begin depends on the answer of its first one.
    first_peers = (next(_traces_to_count(group)) for group in counted)
    with read_ahead(_activity_question(trace, 1, last) for trace, last in first_peers):
        for group in counted:
            _count_group_writes(group, found)
    return found


def _traces_to_count(group: GroupHistory) -> Iterator[tuple[PeerTrace, int]]:
    """Yield the peers' traces in the order in which to read the peers, each with the last index that counts."""
    newest = max(shape.last for shape in group.shapes.values())
    traces = (group.traces[name] for name in group.shapes)
    for trace in sorted(traces, key=lambda one: (bool(one.gaps), one.first, -one.head.last.index)):
        shape = group.shapes[trace.name]
        # The uncommitted end of an older log may have been overwritten by a later leader.
        yield trace, newest.index if shape.last == newest else group.commitment().committed_through(shape)


def _activity_question(trace: PeerTrace, first: int, last: int) -> Question:
    return Question.of("activity", trace.place, first=first, last=last, tick_ms=TIME_BUCKET_MS)


def _count_group_writes(group: GroupHistory, found: WriteActivity) -> None:
    ticks = found.ticks[group.gid] = []
    done, problem = 0, ""
    for trace, last in _traces_to_count(group):
        if last <= done:
            continue
        try:
            rows = answer_to(_activity_question(trace, done + 1, last))
            ticks += [TimeBucket.of(row) for row in rows]
        except Unreadable as error:
            problem = error.message
            continue
        if trace.first > max(done, trace.origin) + 1:
            found.compacted.add(group.gid)
        if trace.gaps:
            found.limits.append(f"the writes in the damaged entries of {trace.name} are not counted")
        done = last
    if done < max(shape.last for shape in group.shapes.values()).index:
        found.limits.append(f"the writes of group {group.gid} after entry {done} are not counted: {problem}")
