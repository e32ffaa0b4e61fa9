"""Each peer's progress with its log, and the search for a group's leader."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

from shardkv.tools.inspect.cluster.reader_client import Unreadable
from shardkv.tools.inspect.cluster.sibling_peers import read_peer_summary


class PeerProgress(NamedTuple):
    """The Raft role, the term and the log positions of one peer at one moment.

    `commit` is the index of the last committed entry, `snapshot` that of the last entry whose effect is in the stored
    state, and `last` that of the log's last entry. `voters` are the names of the voters of the peer's group.
    """

    role: str
    term: int
    commit: int
    snapshot: int
    last: int
    recovering: bool = False
    voters: tuple[str, ...] = ()
    no_space: tuple[str, ...] = ()
    """The peers that this peer knows to be short of disk space, by name: itself, and its followers if it leads."""
    applied: int = 0
    installed: int = 0
    """How many snapshots the peer has installed since it started."""
    fork: str = ""
    """What a real peer says if it has seen its group contradict its own history. A simulation ends at that moment."""

    def __str__(self) -> str:
        role = f"recovering {self.role}" if self.recovering else self.role
        return f"{role}, term {self.term}, commit {self.commit}, snapshot {self.snapshot}, last {self.last}"


def leader_with_quorum(group: Mapping[str, PeerProgress], reaches: Callable[[str, str], bool]) -> str | None:
    """Return the name of the leader that can reach a majority of voters in its own term, or None if there is none.

    `group` has the Raft role, term and known voters of each of the group's running peers, by name. `reaches(a, b)`
    tells whether the network connects two peers.
    """
    for name, progress in group.items():
        reachable = [
            voter
            for voter in progress.voters
            if voter in group and group[voter].term == progress.term and reaches(name, voter)
        ]
        if progress.role == "leader" and 2 * len(reachable) > len(progress.voters):
            return name
    return None


def format_stored_progress(state: str, directory: Path) -> str:
    """Describe a peer that does not answer, for a report: its `state` ("down", for example), and the term and log
    positions that are stored in its `directory`."""
    try:
        head = read_peer_summary(directory)
    except Unreadable as error:
        return f"{state}, and its disk cannot be read: {error.why}"
    return str(PeerProgress(state, head.term, head.durable_commit, head.applied.index, head.last.index))
