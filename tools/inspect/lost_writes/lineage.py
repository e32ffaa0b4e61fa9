"""Compares the history of a shard that the cluster serves with the histories on other disks, to find the writes that
only those have.

A shard's count of changes and its hash identify a state of the shard, on any disk and in any group. So the histories on
all disks form a tree. The *mainline* is the path through that tree to the current state, as far back as it is known
without a gap. Another history leaves the mainline at its *fork point*.

A segment that shares a checkpoint with the mainline is easy: whatever it writes after the last shared checkpoint is
lost. For the others, snapshots have cut off the past. Then the entries before a stored state still show which keys
nobody has touched, and the states are compared. That rests on the rules of `shardkv.machine.versioned`: no version is
reused, a removal has a number above the version that it removes, and a write after a recovery gets a version above the
floor.

A *segment* is a period in which a group held the shard, and for which one disk shows each of its states, or
*checkpoints*. Step 0 is its first state, and each further *step* is one change. A *hint* is an operation that may have
written a key, in an entry before the segment that cannot be replayed. The count of changes *jumps* at a recovery or a
cancelled move.

**The rule**: "lost" and "not written since" are reported only with a proof. Everything else is `LOSS_UNPROVEN` or
"unknown".
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Literal, NamedTuple
from zlib import crc32

from shardkv.tools.inspect.lost_writes.database import (
    STEP_UPPER_BOUND,
    HistorySegment,
    KeyState,
    PossibleWrite,
    SegmentDatabase,
    ShardCheckpoint,
)
from shardkv.wire.shard_copy import counter_base_of_config, is_without_counter_jump

KeyRewrittenSinceLoss = Literal["yes", "no", "unknown"]
LOSS_UNPROVEN = "unsure"
"""The result used instead of a `KeyRewrittenSinceLoss` when a key differs from the mainline, but it is not known
whether a write was lost."""

MainlinePosition = tuple[int, int]
"""A position on a `Mainline`: (index into its `parts`, step within that part)."""


class RecoverySource(NamedTuple):
    """The source from which the recovery in change `num` took a shard, according to the controllers.

    It was either a copy with the lost group's log up to index `last`, or a backup that began at `backup_ms`. `at_hand`
    says that this very log is among the disks that were read.
    """

    num: int
    last: int | None = None
    backup_ms: int = 0
    at_hand: bool = False


class Mainline:
    """The history of a shard that leads to the end of the segment `owner`. `parts` are its segments, oldest first, each
    with its last step that belongs to this history."""

    def __init__(self, database: SegmentDatabase, owner: HistorySegment, others: Sequence[HistorySegment]) -> None:
        self.database, self.owner = database, owner
        self.parts = [(owner, owner.steps)]
        self.first = database.checkpoint(owner, 0)
        while (earlier := self._find_predecessor(others)) is not None:
            self.parts.insert(0, earlier)
            self.first = database.checkpoint(earlier[0], 0)

    def _find_predecessor(self, others: Sequence[HistorySegment]) -> tuple[HistorySegment, int] | None:
        """Return the segment among `others` that leads to the mainline's first checkpoint, and the step at which it
        gets there, or None."""
        first, database = self.first, self.database
        used = {part for part, _ in self.parts}
        unused = [segment for segment in others if segment not in used]
        # The one that reaches back furthest is tried first.
        for segment in sorted(unused, key=lambda segment: database.checkpoint(segment, 0).changes):
            point = database.last_checkpoint_with_hash(segment, first.hash, first.changes, first.changes)
            if point and point.step:  # one that only begins there leads no further back
                return segment, point.step
        if not self.begins_at_recovery:
            return None
        # Across a jump of the count, only the hash tells.
        matches = []
        for segment in unused:
            if point := database.last_checkpoint_with_hash(segment, first.hash, 0, first.changes - 1):
                matches.append((point, segment))
        if not matches:
            return None
        # A hash comes back if a key is put and deleted. The last match calls the fewest writes lost.
        latest, segment = max(matches, key=lambda match: (match[0].changes, match[0].step))
        return segment, latest.step

    @property
    def begins_at_recovery(self) -> bool:
        """Whether the mainline's first checkpoint is the state right after a recovery or a cancelled move, with no
        write in between."""
        return self.is_recovery_count(self.first.changes)

    def is_recovery_count(self, count: int) -> bool:
        """Return whether `count` is a change count that a recovery or a cancelled move has given to the shard."""
        # A shard from an old copy counts on from its floor, which may be any number. Other jumps go to a
        # `counter_base_of_config`. 0 is not a jump: every shard begins there, and it is also the floor of one that has
        # none.
        floors = (segment.end.floor for segment, _ in self.parts)
        return count > 0 and (count in floors or not is_without_counter_jump(count - 1, count))

    def merge_base(self, segment: HistorySegment) -> tuple[int, MainlinePosition] | None:
        """Return the last step of `segment` that is also on the mainline, and its position there. Return None if they
        share no state."""
        for number, (part, until) in reversed(list(enumerate(self.parts))):
            if (
                shared := (until, until)
                if part is segment
                else self.database.last_shared_checkpoint(segment, part, until)
            ):
                return shared[0], (number, shared[1])
        return None

    def position_at_count(self, changes: int) -> MainlinePosition:
        """Return the last position on the mainline whose change count is at most `changes`, or else the first
        position."""
        for number, (part, until) in reversed(list(enumerate(self.parts))):
            if point := self.database.last_checkpoint_until(part, changes=changes):
                return number, min(point.step, until)
        return 0, 0

    def key_state(self, key: bytes, place: MainlinePosition) -> KeyState:
        """Return the state of `key` at the position `place` of the mainline."""
        return self.database.key_state(self.parts[place[0]][0], key, place[1])

    def current_state(self, key: bytes) -> KeyState:
        """Return the committed state of `key` at the end of the mainline, as clients see it. An expired key counts as
        missing."""
        found = self.database.key_state(self.owner, key, max(self.owner.committed, 0))
        return KeyState() if found.value is None or has_expired(found, self.owner) else found

    def has_had(self, key: bytes, key_state: KeyState) -> bool:
        """Return whether `key` ever had the value and version of `key_state` on the mainline. The state of a missing
        key never matches."""
        return any(self.database.has_had(part, key, key_state, until) for part, until in self.parts)

    def written_after(self, key: bytes, place: MainlinePosition) -> KeyRewrittenSinceLoss:
        """Return whether the mainline writes `key` after `place`: "yes", "no", or "unknown" if it does, but no such
        write is known to be committed."""
        found: KeyRewrittenSinceLoss = "no"
        for number, (part, until) in list(enumerate(self.parts))[place[0] :]:
            after = place[1] if number == place[0] else 0
            if self.database.key_state(part, key, until).step > after:
                if part is not self.owner or self.database.key_state(part, key, part.committed).step > after:
                    return "yes"
                found = "unknown"
        return found

    def had_noop_delete_after(self, key: bytes, place: MainlinePosition) -> bool:
        """Return whether the mainline has a delete of `key` that had no effect, at `place` or later."""
        return any(
            self.database.had_noop_delete(part, key, place[1] if number == place[0] else 0, until)
            for number, (part, until) in list(enumerate(self.parts))[place[0] :]
        )


def has_expired(key_state: KeyState, segment: HistorySegment) -> bool:
    """Return whether the key state `key_state` had expired by the end of the segment `segment`."""
    return 0 < key_state.expires_ms <= segment.end.time_ms


def has_recovery_between(before: int, after: int) -> bool:
    """Return whether a recovery or a cancelled move happened between the change counts `before` and `after` of a
    shard."""
    return before < after and not is_without_counter_jump(before, after)


def _newest_possible_write_matches(hints: Sequence[PossibleWrite], key_state: KeyState) -> bool:
    """Return whether the newest of the possible writes `hints` is a put of the value in `key_state`, judging by its
    checksum."""
    return bool(hints) and key_state.value is not None and hints[0].crc == crc32(key_state.value)


class Branch:
    """A history segment compared with the mainline `mainline`: the point at which the two fork, and the keys lost
    since. `origin` is given if the segment's group was given up.

    On the segment's side, `cut` is the last step that is not known to be off the mainline, or -1 if even its beginning
    is off. `_after` is the exact index of the fork point in its log. On the mainline, `_place` is the fork point or the
    nearest known position, and `_line_after` is the fork point's index if it comes before the mainline's beginning.
    Each index is None if it is not known.
    """

    def __init__(self, mainline: Mainline, segment: HistorySegment, origin: RecoverySource | None = None) -> None:
        self.mainline, self.segment, self._origin = mainline, segment, origin
        self._database = database = mainline.database
        self.first, self.last = database.checkpoint(segment, 0), database.checkpoint(segment, max(segment.committed, 0))
        now = database.checkpoint(mainline.owner, STEP_UPPER_BOUND).changes
        self.jumped = has_recovery_between(self.last.changes, now)
        self._after: int | None = None
        self._line_after: int | None = None
        self._place = mainline.position_at_count(self.last.changes if self.jumped else self.first.changes)
        self._at_parting = self.jumped and self._checkpoint.changes <= self.last.changes
        self.cut = segment.steps
        met = mainline.merge_base(segment)
        self._met = met is not None
        if met is not None:
            self.cut, self._place, self._at_parting = *met, True
        elif not self._find_fork_by_logs():
            self._find_fork_by_counts()
        if origin is not None and origin.last is not None and not (met and origin.at_hand):
            # Equal hashes prove no more than this: the copy may have had a key and its deletion.
            self._after = origin.last
            self.cut = max(self._step_at(origin.last), met[0] if met else -1)
        self.is_off = self.cut < segment.committed

    @property
    def _checkpoint(self) -> ShardCheckpoint:
        return self._database.checkpoint(self.mainline.parts[self._place[0]][0], self._place[1])

    @property
    def _ending_change(self) -> int:
        """The number of the change that would have ended this segment: its recovery, or else the move that brought the
        shard here, if that was cancelled."""
        return self.segment.end.brought_by if self._origin is None else self._origin.num

    def _step_at(self, index: int) -> int:
        point = self._database.last_checkpoint_until(self.segment, index=index)
        return -1 if point is None else point.step

    def _find_fork_by_logs(self) -> bool:
        """Locate the fork point by comparing log entries, and return whether that succeeded.

        It requires a part of the mainline that is the same copy of the shard, on another disk.
        """
        segment, database = self.segment, self._database
        copy = segment.gid, segment.end.brought_by
        parts = [
            (number, *part)
            for number, part in enumerate(self.mainline.parts)
            if (part[0].gid, part[0].end.brought_by) == copy
        ]
        index = max(
            (segment.disk.digests.compare(part.disk.digests, STEP_UPPER_BOUND)[0] for _, part, _ in parts), default=0
        )
        if not index:
            return False
        self._after, self.cut = index, self._step_at(index)
        self._place, self._at_parting, self._line_after = (0, 0), False, index if parts[0][0] == 0 else None
        for number, part, until in parts:
            if point := database.last_checkpoint_until(part, index=index):
                self._place, self._at_parting = (number, min(point.step, until)), True
        return True

    def _find_fork_by_counts(self) -> None:
        """Narrow down the fork point by the shard's change counts, when neither a shared checkpoint nor the logs show
        it."""
        segment, first = self.segment, self.mainline.first
        # The mainline is known from `first` on, and shares no checkpoint with this segment. So any with a higher count
        # is off it.
        if self.last.changes > first.changes:
            point = self._database.last_checkpoint_until(segment, changes=first.changes)
            self.cut = -1 if point is None else point.step
        # If the move that brought this copy is cancelled, its source jumps to this count. A copy that has reached it
        # itself, as a recovered one has, was not left behind by that jump.
        count_if_cancelled = counter_base_of_config(segment.end.brought_by)
        move_was_cancelled = self.last.changes < count_if_cancelled and is_without_counter_jump(
            count_if_cancelled, first.changes
        )
        # The target may not have heard of the cancellation. Then only the mainline's count, which has jumped, shows it.
        if segment.end.how == "revoked" or move_was_cancelled:
            # The mainline went on without this move, so all that was written here since the install is off it. An
            # `installed` segment begins with the install. Any other begins later, with a stored state that may already
            # have such writes, so the install is looked up in the entries before it.
            if segment.installed:
                self._after = self.first.at
                self.cut = 0
            else:
                self._after = self._database.served_from(segment, segment.end.brought_by)
                self.cut = -1
        if self.jumped:
            # On the mainline, the fork point is the entry with which its group began to serve the shard after the jump.
            self._line_after = self._database.served_from(self.mainline.parts[0][0], self._ending_change)
            line_begins_at_our_jump = self.mainline.begins_at_recovery and is_without_counter_jump(
                counter_base_of_config(self._ending_change), first.changes
            )
            # A backup has no index in this log. But if the mainline begins with its very state, the keys show the step.
            may_be_from_backup = self._origin is not None and self._origin.last is None
            if line_begins_at_our_jump and may_be_from_backup:
                self.cut = min(self.cut, self._last_step_like_the_backup())

    def _last_step_like_the_backup(self) -> int:
        """Return the segment's last step at which its keys equal those that the mainline begins with, or else its very
        last step.

        Keys are compared because a backup shifts expiry times, so its hash may match no checkpoint.
        """
        segment, database, part = self.segment, self._database, self.mainline.parts[0][0]

        def differs(key: bytes, step: int) -> bool:
            ours, theirs = database.key_state(segment, key, step), database.key_state(part, key, 0)
            # A key that has expired may be missing from the backup without any write.
            if theirs.value is None:
                return ours.value is not None and not has_expired(ours, segment)
            return not ours.same(theirs) or bool(ours.expires_ms) != bool(theirs.expires_ms)

        # `apart` counts the keys that differ. Before step 0 the segment has none, so all of the mainline's do.
        apart, found = sum(1 for _ in database.keys((part, 0, 0))), segment.steps
        for step, written in groupby(database.writes_in(segment), key=lambda one: one[0]):
            apart += sum(differs(key, step) - differs(key, step - 1) for _, key in written)
            found = found if apart else step
        return found

    def precedes(self, other: Branch) -> bool:
        """Return whether the cluster had already abandoned this branch when the branch `other` began."""
        return has_recovery_between(self.last.changes, other.first.changes)

    def lost_keys(self) -> Iterator[tuple[bytes, str]]:
        """Yield (key, result) for each key whose last committed state on this branch is or may be lost. The result is a
        `KeyRewrittenSinceLoss` (whether the mainline has written the key since) for a proven loss, and otherwise
        `LOSS_UNPROVEN`."""
        segment, keys = self.segment, self._database.keys
        if self._met or (self._after is not None and self.cut >= 0):
            yield from (
                (key, self._written_since_fork(key)) for key in keys((segment, self.cut + 1, segment.committed))
            )
            return
        ours = segment, 0, segment.committed
        self.is_off = self.is_off or any(map(self._is_lost_by_versions, keys(ours)))
        for key in keys(ours, *((part, 0, until) for part, until in self.mainline.parts)):
            if (lost := self._is_lost(key)) is not False:
                yield key, self._written_since_fork(key) if lost else LOSS_UNPROVEN

    def key_state(self, key: bytes) -> KeyState:
        """Return the last committed state of `key` on this branch."""
        return self._database.key_state(self.segment, key, self.segment.committed)

    def lost_key_state(self, key: bytes) -> KeyState:
        """Return the last committed state of the lost `key` on this branch. If it was not replayed, take its author and
        time from the possible writes, where they identify it."""
        key_state = self.key_state(key)
        # A replayed write has its author and time. A key of the stored state, at step 0, has neither.
        if key_state.step:
            return key_state
        since_parting = self._possible_writes(key)
        hints = since_parting or self._database.possible_writes(self.segment, key, 0)
        # A hint may be a write that failed. It counts if it has this very value, or if no other can have written the
        # key.
        is_known = _newest_possible_write_matches(hints, key_state) or (
            since_parting is not None and len(since_parting) == 1
        )
        return key_state._replace(time_ms=hints[0].time_ms, author=hints[0].author) if is_known else key_state

    def _possible_writes(self, key: bytes) -> list[PossibleWrite] | None:
        """Return this branch's possible writes to `key` between the fork point and the segment's beginning. Return None
        if not all of those entries are available."""
        if self._after is None or self._after < self.segment.hinted:
            return None
        return self._database.possible_writes(self.segment, key, self._after)

    def _is_lost_by_versions(self, key: bytes) -> bool:
        """Return whether the versions alone prove that the mainline never had this branch's state of `key`."""
        ours = self.key_state(key)
        # A missing key has no version to compare, and an expired one is rightly gone.
        if ours.value is None or has_expired(ours, self.segment) or self.mainline.has_had(key, ours):
            return False
        place = self._place if self._at_parting else (0, 0)
        theirs = self.mainline.key_state(key, place)
        removed = self._checkpoint.removed if self._at_parting else self.mainline.first.removed
        # Had the mainline overwritten or removed this state, it would have given out a greater number.
        return ours.version >= (removed if theirs.value is None else theirs.version)

    def _is_lost(self, key: bytes) -> bool | None:
        """Return whether this branch's state of `key` is lost, for the case that the state at the fork point is
        unknown. Return None if nothing proves it either way."""
        ours = self.key_state(key)
        theirs = self.mainline.key_state(key, self._place)
        hints = self._possible_writes(key)
        # Step 0 is not a write: it is the state with which the segment begins.
        written_off_the_line = ours.step > max(self.cut, 0)
        if written_off_the_line or self._is_lost_by_versions(key):
            return True
        # All entries from the fork point to the segment's beginning are left and none names the key, nor does a step
        # write it.
        if hints == [] and not ours.step:
            return False
        # `same` compares value and version. A backup moves times of expiry, so only having one or not is compared.
        if ours.same(theirs) and (ours.value is None or bool(ours.expires_ms) == bool(theirs.expires_ms)):
            # Equal states prove nothing if each side may have got there by a write of its own.
            # That takes a hint: if missing entries were enough, every unchanged key would be in doubt.
            both_may_have_written = hints and not self._is_untouched(key)
            # If the cluster lacks the key now, nothing is lost: both sides lack it, or it had this value and removed
            # it.
            return None if both_may_have_written and self.mainline.current_state(key).value is not None else False
        return self._is_difference_a_loss(key, ours, theirs, hints)

    def _is_difference_a_loss(
        self, key: bytes, ours: KeyState, theirs: KeyState, hints: list[PossibleWrite] | None
    ) -> bool | None:
        """Return whether `key` differs from the mainline (`ours` against `theirs`) because of a write on this branch.
        Return None if nothing proves it either way."""
        line_left_it_alone = self._is_untouched(key)
        # A delete here would have removed the key's version at the fork point. If that is unknown, it was at least 1.
        lowest_version = theirs.version if line_left_it_alone else 1
        if ours.value is None and (lowest_version > self.last.removed or has_expired(theirs, self.segment)):
            return False  # nobody has deleted it here: no removal has a number that high, or it has only expired
        # The mainline has had this very state at another checkpoint, so it has not missed the write. That says nothing
        # if only the expiry differs, which `has_had` does not compare.
        if not ours.same(theirs) and self.mainline.has_had(key, ours):
            return False
        line_got_no_entry = self._after == 0  # the shard was recovered empty
        if _newest_possible_write_matches(hints or (), ours) or (line_got_no_entry and ours.value is not None):
            return True
        if not line_left_it_alone:  # the difference may be the mainline's own write
            return None
        differs_in_time = ours.value is not None and theirs.value is not None  # an older version, or another expiry
        # So the difference is from this side, if an entry here names the key. Without one, it takes a segment that is
        # known to have been given up with writes, and a key that only one side has.
        if hints or (self.is_off and self.jumped and not differs_in_time):
            return True
        return None

    def _written_since_fork(self, key: bytes) -> KeyRewrittenSinceLoss:
        """Return whether the mainline has written the lost `key` since the fork point: "yes", "no" or "unknown"."""
        after = self.mainline.written_after(key, self._place)
        if after != "no":
            return after
        ours = self.lost_key_state(key)
        theirs = self.mainline.key_state(key, self._place)
        if not self._is_untouched(key):
            # Between the fork point and `_place`, only the version or a hint can prove a write.
            both_exist = theirs.value is not None and ours.value is not None
            # Our version is at least that at the fork point, so another state with as high a version was written after
            # it. No stored version is 0: that test is defensive.
            theirs_is_newer = both_exist and theirs.version >= ours.version > 0 and not theirs.same(ours)
            return (
                "yes"
                if theirs_is_newer or _newest_possible_write_matches(self._mainline_possible_writes(key) or (), theirs)
                else "unknown"
            )
        # `had_noop_delete_after` sees deletes without effect from `_place` on. Before it, a hint that left the key
        # missing may be one.
        if self.mainline.had_noop_delete_after(key, self._place) or (
            theirs.value is None and self._mainline_possible_writes(key)
        ):
            return "unknown"  # a delete may have found no key; without the loss, it would have removed it
        # `backup_ms` is 0 unless the shard was recovered from a backup, and a write in a snapshot has no time.
        if self._origin and ours.time_ms and ours.time_ms < self._origin.backup_ms:
            return "unknown"  # the backup may have had this write, and a later one that has undone it
        return "no"

    def _mainline_possible_writes(self, key: bytes) -> list[PossibleWrite] | None:
        """Return the mainline's possible writes to `key` between the fork point and the mainline's beginning. Return
        None if not all of those entries are available."""
        part = self.mainline.parts[0][0]
        if self._line_after is None or self._line_after < part.hinted:
            return None
        return self._database.possible_writes(part, key, self._line_after)

    def _is_untouched(self, key: bytes) -> bool:
        """Return whether the mainline has certainly not written `key` between the fork point and `_place`."""
        mainline, first = self.mainline, self.mainline.first
        # `_place` is the fork point itself, so nothing lies between them.
        if self._at_parting:
            return True
        # The fork point may be anywhere before `_place`, so any write since the mainline's first checkpoint, (0, 0),
        # may follow it.
        if self._place != (0, 0) and mainline.written_after(key, (0, 0)) != "no":
            return False

        # What remains is the time between the fork point and the mainline's first checkpoint, of which no state is
        # left.
        theirs = mainline.key_state(key, (0, 0))
        # `removed` is the number of the shard's last removal. At 0, a missing key cannot have been written and deleted.
        never_existed = theirs.value is None and first.removed == 0
        if self._mainline_possible_writes(key) == [] or never_existed:
            return True
        # Only the jump right after this segment counts: the key may have been written between two of them.
        follows_our_jump = self.jumped and is_without_counter_jump(
            counter_base_of_config(self._ending_change), first.changes
        )
        if theirs.value is None:
            return follows_our_jump and mainline.is_recovery_count(first.removed)  # nothing was removed since the jump
        if self._after is not None and self.cut >= 0:
            # This segment has the state at the fork point. No version comes back, so an equal state was not written
            # since.
            at_parting = self._database.key_state(self.segment, key, self.cut)
            return at_parting.same(theirs) and bool(at_parting.expires_ms) == bool(theirs.expires_ms)
        # A recovery (`_origin`) sets a floor above this segment's count, and each write since has a version above that.
        # A cancelled move need not have set one.
        below_the_floor = self._origin is not None and self.jumped and theirs.version <= self.last.changes
        return below_the_floor or (follows_our_jump and mainline.begins_at_recovery)
