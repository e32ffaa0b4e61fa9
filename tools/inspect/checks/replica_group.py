"""The disks of one group, and what they say together about its voters."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.messages.commit_proof import CommitProof, LogShape
from shardkv.tools.inspect.messages.disk_facts import DiskFacts, InspectedDisk
from shardkv.tools.inspect.text.formatting import format_position, format_time


class PeerLog(NamedTuple):
    """A disk with its facts as of one moment."""

    disk: InspectedDisk
    facts: DiskFacts
    shape: LogShape

    @property
    def label(self) -> str:
        """Its name for people."""
        return self.disk.label

    def describe_log_end(self) -> str:
        """Say where its log ends, and when it last wrote to its journal."""
        seen = f"; its journal ends at {format_time(self.facts.journal[-1].time_ms)}" if self.facts.journal else ""
        return (
            f"{self.label} is in term {self.shape.term}, and its log ends at {format_position(self.shape.last)}{seen}"
        )


@dataclass(frozen=True)
class ReplicaGroup:
    """The disks of a group's members that are at hand, one for each peer."""

    gid: int
    disks: Sequence[InspectedDisk]

    @property
    def place(self) -> str:
        """Its name as the place of a finding."""
        return f"group {self.gid}"

    @cached_property
    def logs(self) -> list[PeerLog]:
        """The logs at the first reading, which show what has happened: see `InspectedDisk`."""
        return [PeerLog(disk, disk.facts, disk.facts.shape) for disk in self.disks if disk.facts and disk.facts.shape]

    @property
    def reread_logs(self) -> list[PeerLog]:
        """The logs at the last reading, which show what a peer lacks."""
        return [PeerLog(disk, disk.later, disk.later.shape) for disk in self.disks if disk.later and disk.later.shape]

    @property
    def newest(self) -> PeerLog | None:
        """The most up-to-date of `logs`."""
        return max(self.logs, key=lambda log: log.shape.last, default=None)

    @property
    def labels(self) -> tuple[str, ...]:
        """The labels of all its disks."""
        return tuple(disk.label for disk in self.disks)

    @cached_property
    def voter_sets(self) -> list[frozenset[int]]:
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
        return self.voter_sets[0] if self.voter_sets else frozenset()

    @property
    def stable_voters(self) -> frozenset[int]:
        """The voters that no open change adds or removes. The stored commit index lags, so such a change may be over."""
        return frozenset.intersection(*self.voter_sets) if self.voter_sets else frozenset()

    @property
    def intact_voters(self) -> list[str]:
        """The labels of the voters without damage."""
        return [
            disk.label
            for disk in self.disks
            if not disk.damage and not (disk.owner and self.is_non_voter(disk.owner.peer))
        ]

    @property
    def size(self) -> int:
        """How many voters it has; 0 if no disk says it."""
        return len(self.voters)

    def is_non_voter(self, peer: int) -> bool:
        """Tell whether the voters are known, and this peer is none of them."""
        return bool(self.voters) and peer not in self.voters

    def lacks_majority_without(self, logs: Sequence[PeerLog]) -> bool:
        """Tell whether the voters without these peers are no majority, before an open change and after it."""
        peers = {log.shape.peer for log in logs}
        return bool(peers) and all(2 * len(voters - peers) <= len(voters) for voters in self.voter_sets)

    @property
    def fault_tolerance(self) -> int:
        """How many voters may lack what a majority has."""
        return (self.size - 1) // 2

    @cached_property
    def history(self) -> GroupHistory:
        """What their logs and kept pasts say together."""
        return GroupHistory.of(self.gid, self.disks)

    @property
    def commitment(self) -> CommitProof:
        """What is committed."""
        return self.history.commitment()
