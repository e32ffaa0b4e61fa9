"""The disks of one group, and what they say together about its voters."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.messages.commit_proof import Commitment, LogShape
from shardkv.tools.inspect.messages.disk_facts import Disk, Facts
from shardkv.tools.inspect.text.formatting import clock, position


class Log(NamedTuple):
    """A disk with its facts as of one moment."""

    disk: Disk
    facts: Facts
    shape: LogShape

    @property
    def label(self) -> str:
        """Its name for people."""
        return self.disk.label

    def standing(self) -> str:
        """Say where its log ends, and when it last wrote to its journal."""
        seen = f"; its journal ends at {clock(self.facts.journal[-1].time_ms)}" if self.facts.journal else ""
        return f"{self.label} is in term {self.shape.term}, and its log ends at {position(self.shape.last)}{seen}"


@dataclass(frozen=True)
class Group:
    """The disks of a group's members that are at hand, one for each peer."""

    gid: int
    disks: Sequence[Disk]

    @property
    def place(self) -> str:
        """Its name as the place of a finding."""
        return f"group {self.gid}"

    @cached_property
    def logs(self) -> list[Log]:
        """The logs at the first reading, which show what has happened: see `Disk`."""
        return [Log(disk, disk.facts, disk.facts.shape) for disk in self.disks if disk.facts and disk.facts.shape]

    @property
    def later(self) -> list[Log]:
        """The logs at the last reading, which show what a peer lacks."""
        return [Log(disk, disk.later, disk.later.shape) for disk in self.disks if disk.later and disk.later.shape]

    @property
    def newest(self) -> Log | None:
        """The most up-to-date of `logs`."""
        return max(self.logs, key=lambda log: log.shape.last, default=None)

    @property
    def labels(self) -> tuple[str, ...]:
        """The labels of all its disks."""
        return tuple(disk.label for disk in self.disks)

    @cached_property
    def electorates(self) -> list[frozenset[int]]:
        """The voters as they are known to be committed, and those at the end of the newest log. They differ while a change
        of the members is open. Empty if no disk says it."""
        agreed = max((log for log in self.logs if log.facts.members), key=lambda log: log.shape.commit, default=None)
        newest = max((log for log in self.logs if log.shape.voters), key=lambda log: log.shape.last, default=None)
        electorates = []
        if agreed:
            electorates.append(frozenset(peer for peer, _ in agreed.facts.members))
        if newest:
            electorates.append(frozenset(peer for peer, _ in newest.shape.voters))
        return electorates

    @property
    def voters(self) -> frozenset[int]:
        """The voters that are known to be committed."""
        return self.electorates[0] if self.electorates else frozenset()

    @property
    def needed(self) -> frozenset[int]:
        """The voters that no open change adds or removes. The stored commit index lags, so such a change may be over."""
        return frozenset.intersection(*self.electorates) if self.electorates else frozenset()

    @property
    def intact(self) -> list[str]:
        """The labels of the voters without damage."""
        return [
            disk.label for disk in self.disks if not disk.damage and not (disk.owner and self.learns(disk.owner.peer))
        ]

    @property
    def size(self) -> int:
        """How many voters it has; 0 if no disk says it."""
        return len(self.voters)

    def learns(self, peer: int) -> bool:
        """Tell whether the voters are known, and this peer is none of them."""
        return bool(self.voters) and peer not in self.voters

    def leave_no_majority(self, logs: Sequence[Log]) -> bool:
        """Tell whether the voters without these peers are no majority, before an open change and after it."""
        peers = {log.shape.peer for log in logs}
        return bool(peers) and all(2 * len(voters - peers) <= len(voters) for voters in self.electorates)

    @property
    def spare(self) -> int:
        """How many voters may lack what a majority has."""
        return (self.size - 1) // 2

    @cached_property
    def history(self) -> GroupHistory:
        """What their logs and kept pasts say together."""
        return GroupHistory.of(self.gid, self.disks)

    @property
    def commitment(self) -> Commitment:
        """What is committed."""
        return self.history.commitment()
