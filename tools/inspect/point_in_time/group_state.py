"""One group at a point in time: which of its disks can answer, and what they prove together."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from shardkv.peer.cut_entries import format_omitted_note, list_cut_entry_files
from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.cluster.reader_client import Unreadable, answer_to, ask
from shardkv.tools.inspect.cluster.reading_order import ReplicaCoverage, reading_order
from shardkv.tools.inspect.cluster.side_by_side import Question
from shardkv.tools.inspect.messages.commit_proof import LogShape
from shardkv.tools.inspect.messages.json_lines import MoveStepEvent, from_json
from shardkv.tools.inspect.messages.time_query import DiskEnd, GroupStateAtTime, KeyRange, ShardAtTime, format_iso_time
from shardkv.tools.inspect.point_in_time.row_files import RowFiles

STOP_TIME_TOLERANCE_MS = 1000
"""Groups whose disks end this close together count as stopped at the same time."""


@dataclass(frozen=True)
class TimeQuery:
    """The point-in-time query that is sent to each group.

    `at_ms` is None for the end of the disks. `file` is the path of the temporary file to which the rows are written.
    With `with_undecided`, entries that are not known to be committed are applied too.
    """

    at_ms: int | None
    keys: KeyRange
    shards: int
    files: RowFiles
    with_undecided: bool


class GroupStateReader:
    """A reader of one group's state at a point in time, from the given disks of that group. After `read`, `found` is
    the state. If it is None, `problems` and `earliest_ms` say why."""

    def __init__(self, gid: int, disks: Mapping[Path, DiskEnd], query: TimeQuery) -> None:
        self.gid, self._query = gid, query
        held = {place: ReplicaCoverage(disk.shape.last.index, disk.shape.last.term) for place, disk in disks.items()}
        self.disks = {place: disks[place] for place in reading_order(held)}
        """The group's disks by path, with the most up-to-date log first, as in a Raft election."""
        self._place = next(iter(self.disks))
        shapes = {str(place): disk.shape for place, disk in self.disks.items()}
        self.history = GroupHistory(disks[self._place].cluster, gid, {name: Path(name) for name in shapes}, shapes)
        self._commitment = self.history.commitment()
        self._newest = self.disks[self._place].shape
        self._alive_ms = max(disk.alive_ms for disk in disks.values())
        self.voters = dict(self._newest.voters)
        self._voting = {
            disk.shape.peer: disk
            for disk in reversed(self.disks.values())
            if disk.shape.counts and disk.shape.incarnation >= self.voters.get(disk.shape.peer, 1 << 64)
        }
        self.found: GroupStateAtTime | None = None
        self.shards: dict[int, ShardAtTime] = {}
        self.problems: list[str] = []
        self.earliest_ms: int | None = None
        self.is_before_restore = False

    @property
    def sees_every_commit(self) -> bool:
        """Whether the voters that were not given are too few to commit an entry alone."""
        return bool(self._voting) and 2 * len(self._voting) >= len(self.voters)

    def read(self) -> None:
        """Query the disks in turn until one can give the state at the requested time, and store that state in `found`
        and `shards`."""
        for place in self.disks:
            self._place = place
            try:
                found = self._query_state(self._query.keys)
            except Unreadable as error:
                self.problems.append(error.message)
                continue
            if found.earliest_ms is not None:
                self.earliest_ms = min(found.earliest_ms, self.earliest_ms or found.earliest_ms)
                self.is_before_restore |= found.is_before_restore
            elif found.passed or self._commitment.committed_through(self._log_shape) >= self._commitment.last.index:
                self.found, self.shards = found, {copy.shard: copy for copy in found.shards}
                return
            else:
                self.problems.append(f"{self._place} lacks committed entries")

    @property
    def _log_shape(self) -> LogShape:
        return self.disks[self._place].shape

    @property
    def _applies_undecided(self) -> bool:
        return self._query.with_undecided and bool(self._newest.holds(self._log_shape.last))

    def first_question(self) -> Question:
        """Return the question with which `read` begins."""
        return self._state_question(self._query.keys)

    def _state_question(self, keys: KeyRange, index: int | None = None) -> Question:
        return Question.of(
            "group_at",
            self._place,
            shards=self._query.shards,
            at_ms=self._query.at_ms or self._alive_ms,
            committed=self._commitment.committed_through(self._log_shape),
            with_undecided=self._applies_undecided,
            keys=[keys.start.hex(), None if keys.stop is None else keys.stop.hex(), keys.shard],
            file=self._query.files.path_for(self.gid),
            index=index,
        )

    def _query_state(self, keys: KeyRange, index: int | None = None) -> GroupStateAtTime:
        (row,) = answer_to(self._state_question(keys, index))
        return from_json(GroupStateAtTime, row)

    @cached_property
    def shard_handovers(self) -> list[MoveStepEvent]:
        """The freezes and installs in the window of the disk that has answered. Raises `Unreadable`."""
        if self.found is None:
            return []
        last = max(self.found.index, self._commitment.committed_through(self._log_shape))
        return [
            from_json(MoveStepEvent, row) for row in ask("handovers", self._place, shards=self._query.shards, last=last)
        ]

    def shard_after_steps(self, step: str, shard: int, nums: range) -> Iterator[ShardAtTime]:
        """Yield the state of `shard` just after each `step` ("freeze" or "install") whose change number is in `nums`.
        Raises `Unreadable`."""
        for move in self.shard_handovers:
            if (move.step, move.shard) == (step, shard) and move.num in nums:
                yield from self._query_state(self._query.keys._replace(shard=shard), move.index).shards

    def _may_be_acknowledged(self) -> bool:
        """Return whether a quorum may have the first entry that is not known to be committed."""
        at = self._newest.position(self._commitment.last.index + 1)
        if at is None:
            return False
        return 2 * sum(not disk.shape.holds(at) for disk in self._voting.values()) < len(self.voters)

    def limits(self, *, has_stopped: bool) -> Iterator[str]:
        """Yield the reasons why acknowledged writes may be missing from `found`. `has_stopped` says that the disks end
        with a clean stop, so that the group cannot just have been idle since."""
        if self.found is None or self.found.passed:
            return
        if not self.sees_every_commit:
            yield (
                f"group {self.gid}: only {len(self._voting)} of {len(self.voters)} voters were read, so writes after "
                f"{format_iso_time(self.disks[self._place].written_ms)} may be on the other disks"
            )
        elif has_stopped and self._alive_ms < (self._query.at_ms or 0):
            yield self._early_end_warning()
        left_out = self._log_shape.last != self._newest.last or (self.found.undecided and not self._applies_undecided)
        if left_out and self._may_be_acknowledged():
            yield (
                f"group {self.gid}: entries after index {self.found.index} were left out. They are not known to be "
                "committed, but may have been acknowledged"
            )
        yield from map(format_omitted_note, self._cut_entry_files())

    def notes(self, as_of_ms: int, *, has_stopped: bool) -> Iterator[str]:
        """Yield what else the user should know about `found`, in an answer that is dated `as_of_ms`."""
        if self.found is None or self.found.passed:
            return
        if self.found.undecided and self._applies_undecided:
            yield (
                f"group {self.gid}: applied {pluralize(self.found.undecided, 'entry', 'entries')} not known to be "
                "committed, because the end of a log can have acknowledged writes"
            )
        is_limit = has_stopped and self._query.at_ms is not None
        # A running group has not ended. It may only have been read before a busy one, whose last write dates the answer.
        has_ended = not any(disk.shape.running for disk in self.disks.values())
        if self.sees_every_commit and has_ended and not is_limit and self._alive_ms + STOP_TIME_TOLERANCE_MS < as_of_ms:
            yield self._early_end_warning()

    def _cut_entry_files(self) -> list[Path]:
        """List the files in which repairs saved cut-off entries, if those may include committed entries that the
        group's logs lack."""
        # Half of the voters are not enough here: the damaged entry may have removed one of two.
        if 2 * len(self._voting) > len(self.voters):
            return []
        return [
            file for place, disk in self.disks.items() if not disk.shape.counts for file in list_cut_entry_files(place)
        ]

    def _early_end_warning(self) -> str:
        return (
            f"group {self.gid}: the disks end at {format_iso_time(self._alive_ms)}; if they are old copies, later writes are "
            "missing"
        )
