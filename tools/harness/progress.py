"""How far the peers of a test's cluster are, and who leads."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

from shardkv.tools.inspect.ask.beside import heading_of
from shardkv.tools.inspect.ask.reader import Unreadable


class Progress(NamedTuple):
    """Of one peer. `commit`, `snapshot` and `last` are indexes of its log; `voters` are the names of its group's voters."""

    role: str
    term: int
    commit: int
    snapshot: int
    last: int
    recovering: bool = False
    voters: tuple[str, ...] = ()
    no_space: tuple[str, ...] = ()
    """The names of the peers that it knows to be short of space: its own, and those of its followers."""

    def __str__(self) -> str:
        role = f"{'recovering ' * self.recovering}{self.role}"
        return f"{role}, term {self.term}, commit {self.commit}, snapshot {self.snapshot}, last {self.last}"


def followed_leader(group: Mapping[str, Progress], reaches: Callable[[str, str], bool]) -> str | None:
    """The leader that reaches a majority in its term. `group` has the peers that run."""
    for name, its in group.items():
        near = [one for one in its.voters if one in group and group[one].term == its.term and reaches(name, one)]
        if its.role == "leader" and 2 * len(near) > len(its.voters):
            return name
    return None


def stored_progress(state: str, directory: Path) -> str:
    """For a report: what the disk says of a peer that does not answer."""
    try:
        head = heading_of(directory)
    except Unreadable as error:
        return f"{state}, and its disk cannot be read: {error.why}"
    return str(Progress(state, head.term, head.durable, head.applied.index, head.last.index))
