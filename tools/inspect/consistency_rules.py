"""Two rules that several commands apply: when logs contradict each other, and when a group is older than a change."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import inf
from typing import Literal, NamedTuple

from shardkv.tools.inspect.messages.disk_facts import ControllerRecords, DiskFacts, ShardFacts


def log_contradiction(
    term: int, committed_by: float | None, other_term: int, other_committed: bool
) -> Literal["both committed", "one term", "later leader"] | None:
    """Return which Raft rule is broken if one log has an entry of `term` and another has a different entry, of
    `other_term`.

    Return None if one of the two can be just an uncommitted tail. `committed_by` is a term in or before which the first
    entry was committed, or None if its peer has not stored it as committed. `other_committed` says whether the other
    entry is committed.

    Only one entry is committed at an index (section 5.4.3 of the Raft paper). A term has one leader, which appends one
    entry at an index (5.3). The leaders of all terms after a commit have the entry (5.4); a later term than the entry's
    own is not enough (figure 8).
    """
    if committed_by is not None and other_committed:
        return "both committed"
    if term == other_term:
        return "one term"
    return "later leader" if committed_by is not None and other_term > committed_by else None


class RequiredMoveStep(NamedTuple):
    """The latest step of a shard move that a group must have done: change `num` gave the group the shard (`gains`) or
    took the shard away.

    The proof is that group `served_by` serves the shard or, if `served_by` is 0, that the change has taken effect.
    """

    num: int
    gains: bool
    served_by: int = 0

    def is_missed(self, reached: tuple[int, bool], since: float) -> bool:
        """Return whether the group lacks this step.

        `reached` is the group's latest step for the shard, as (change number, is past copying). A step that takes the
        shard away is required only if it is later than the change `since`, which is from `recorded_since`.
        """
        return reached < (self.num, True) and (self.gains or since < self.num)


def recorded_since(gid: int, peers: Sequence[DiskFacts], controllers: ControllerRecords | None) -> float:
    """Return the number of a change after which every move step of group `gid` must have left a record on `peers`.

    Disks can be younger than their group's number: a migration makes new ones, and so may a group that joins again.
    They have no record of the shards that the group gave away before.
    """
    nums = [record.num for facts in peers for record in (facts.shards or {}).values()]
    nums += (num for facts in peers for num, _ in facts.moves.values())
    # A copy from before the group's first shard has no record at all. A migration leaves no log that begins at entry 1.
    if controllers and gid in controllers.joined and not any(facts.base for facts in peers):
        nums.append(controllers.joined[gid])
    return min(nums, default=inf)


def required_move_steps(
    changes: Iterable[tuple[int, int, int, int]], current: int | None, happened: Mapping[int, Mapping[int, ShardFacts]]
) -> dict[int, dict[int, RequiredMoveStep]]:
    """Return the last step that each group must have done, by group and shard.

    A step of a change begins only when the one before it is committed. `changes` has (change, shard, old group, new
    group) for each move, oldest first. `current` is the change in force (None without controllers), and `happened` has
    the stored record of each shard, by group.
    """
    steps: dict[int, dict[int, RequiredMoveStep]] = {}
    owners: dict[int, int] = {}
    for num, shard, old, new in changes:
        # `changes` also has those of uncommitted entries. Only a change in force proves that its steps were done.
        if num <= (current or 0):
            owners[shard] = new
            steps.setdefault(new, {})[shard] = RequiredMoveStep(num, True)
            steps.setdefault(old, {})[shard] = RequiredMoveStep(num, False)
    # A group serves a shard only after the old owner has frozen it. That proves steps of changes that are not in force
    # yet.
    for gid, held in happened.items():
        for shard, record in held.items():
            # `brought_by` is the change that installed the shard. One up to `current` proves nothing here: after a
            # change that was cancelled with `--accept-loss`, its target may still serve a shard that it does not own.
            is_ahead_of_controllers = record.state == "serving" and record.brought_by > (current or 0)
            if not is_ahead_of_controllers:
                continue
            for other in happened.keys() - {gid}:
                if current is None:  # no controller names the old owner, so it is whoever serves the shard too
                    is_source = shard in happened[other] and happened[other][shard].state == "serving"
                else:
                    is_source = owners.get(shard) == other
                earlier = steps.get(other, {}).get(shard)
                # Only the latest step is kept, because it implies the earlier ones.
                if is_source and record.brought_by > (earlier.num if earlier else 0):
                    steps.setdefault(other, {})[shard] = RequiredMoveStep(record.brought_by, False, gid)
    return steps
