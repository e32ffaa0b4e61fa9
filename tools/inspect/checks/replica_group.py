"""The disks of one Raft group, and the group's voters as those disks record them."""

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
    """A disk whose log can be read, with the `facts` and the log's `shape` from one reading."""

    disk: InspectedDisk
    facts: DiskFacts
    shape: LogShape

    @property
    def label(self) -> str:
        """The disk's name in messages."""
        return self.disk.label

    def describe_log_end(self) -> str:
        """Return a line of evidence with the peer's term, the end of its log, and the time of its last journal line."""
        seen = f"; its journal ends at {format_time(self.facts.journal[-1].time_ms)}" if self.facts.journal else ""
        return (
            f"{self.label} is in term {self.shape.term}, and its log ends at {format_position(self.shape.last)}{seen}"
        )


@dataclass(frozen=True)
class ReplicaGroup:
    """The available disks of a group's members, one for each peer."""

    gid: int
    disks: Sequence[InspectedDisk]

    @property
    def place(self) -> str:
        """The text "group N", used as the `place` of findings about the whole group."""
        return f"group {self.gid}"

    @property
    def has_custom_machine(self) -> bool:
        """Whether the group runs a user's own state machine."""
        return any(log.facts.own_machine for log in self.logs)

    @property
    def is_controllers(self) -> bool:
        """Whether these are the controllers. A group with a user's own state machine may have the number 0 too."""
        return self.gid == 0 and not self.has_custom_machine

    @cached_property
    def logs(self) -> list[PeerLog]:
        """The logs as of the first reading, which prove what has happened. Running peers are read twice: see
        `InspectedDisk`."""
        return [PeerLog(disk, disk.facts, disk.facts.shape) for disk in self.disks if disk.facts and disk.facts.shape]

    @property
    def reread_logs(self) -> list[PeerLog]:
        """The logs as of the last reading. Only these can prove that a peer lacks something, since a running peer may
        have caught up after the first reading."""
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
        """The last committed set of voters, followed by the set at the end of the newest log. The two differ during a
        membership change. A set that no disk records is left out."""
        agreed = max((log for log in self.logs if log.facts.members), key=lambda log: log.shape.commit, default=None)
        newest = max((log for log in self.logs if log.shape.voters), key=lambda log: log.shape.last, default=None)
        voter_sets = []
        if agreed:
            voter_sets.append(frozenset(peer for peer, _ in agreed.facts.members))
        if newest:
            voter_sets.append(frozenset(peer for peer, _ in newest.shape.voters))
        return voter_sets

    @property
    def voters(self) -> frozenset[int]:
        """The voters of the last membership that is known to be committed, or else those at the end of the newest log.
        Empty if no disk records any."""
        return self.voter_sets[0] if self.voter_sets else frozenset()

    @property
    def stable_voters(self) -> frozenset[int]:
        """The voters that no pending membership change adds or removes. The stored commit index lags, so a change that
        looks pending may be complete."""
        return frozenset.intersection(*self.voter_sets) if self.voter_sets else frozenset()

    @property
    def intact_voters(self) -> list[str]:
        """The labels of the disks without damage, except those of peers that are known not to be voters."""
        return [
            disk.label
            for disk in self.disks
            if not disk.damage and not (disk.owner and self.is_non_voter(disk.owner.peer))
        ]

    @property
    def size(self) -> int:
        """The number of voters, or 0 if no disk records them."""
        return len(self.voters)

    def is_non_voter(self, peer: int) -> bool:
        """Return whether `peer` is known not to be a voter. False if the voters are unknown."""
        return bool(self.voters) and peer not in self.voters

    def lacks_majority_without(self, logs: Sequence[PeerLog]) -> bool:
        """Return whether the other voters are short of a majority if the peers of `logs` are left out. During a
        membership change, that must hold for both sets of voters. False if `logs` is empty; otherwise True if no disk
        records the voters."""
        peers = {log.shape.peer for log in logs}
        return bool(peers) and all(2 * len(voters - peers) <= len(voters) for voters in self.voter_sets)

    @property
    def fault_tolerance(self) -> int:
        """The number of voters that can fail while a majority remains. -1 if the voters are unknown."""
        return (self.size - 1) // 2

    @cached_property
    def history(self) -> GroupHistory:
        """The group's history, joined from the logs and recent pasts on its disks."""
        return GroupHistory.of(self.gid, self.disks)

    @property
    def commitment(self) -> CommitProof:
        """The proof, from all logs together, of which entries are committed."""
        return self.history.commitment()
