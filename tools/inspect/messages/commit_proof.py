"""Decides from the available logs of a group whether an entry is committed: yes, no or unknown.

The commit index on a disk lags, so it proves only what is below it. An entry is *committed* if no leader can ever be
elected without it. These are the proofs:

* A peer has stored that it is committed.
* A majority of the voters has it, and is still in the entry's term. A majority alone is not enough: a peer that got
  the entry from a later leader may lose it again (figure 8 of the Raft paper).
* All voters were read and are stopped, a majority has it, and the logs of the others end before it.
* A later entry of the same log is committed.

It is *not committed* if it can never be: a committed entry of another term has its index, or one of a later term comes
before it. Everything else is *unknown*. The first, second and fourth proofs stay true forever, so the peers may be read
at different moments. Learners, recovering peers and disks that were replaced do not count toward a majority.

`read_facts.log_shape` reads a shape, and `GroupHistory` asks several places for theirs.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from operator import itemgetter
from typing import Literal

from shardkv.raftlog.types import ZERO_LOG_ID, LogId

CommitStatus = Literal["yes", "no", "unknown"]


@dataclass(frozen=True)
class LogShape:
    """A peer's log at one moment, without the contents of its entries.

    `term` is the stored term, and `commit` the last index that the peer has stored as committed. `first` is the lowest
    position that it knows, and `ends` has the last position of each term from there on. `voters` are the (peer,
    incarnation) of its latest membership. `counts` says that the peer counts toward a majority: it is neither
    recovering nor forming.
    """

    peer: int
    incarnation: int
    term: int
    commit: int
    first: LogId
    ends: tuple[LogId, ...]
    voters: tuple[tuple[int, int], ...]
    counts: bool = True
    running: bool = False

    @property
    def last(self) -> LogId:
        """The position of the log's last entry."""
        return self.ends[-1]

    def position(self, index: int) -> LogId | None:
        """Return the position at an index, or None if the log ends before it, or has compacted it."""
        if not self.first.index <= index <= self.last.index:
            return None
        return LogId(self.ends[bisect_left(self.ends, index, key=itemgetter(1))].term, index)

    def holds(self, at: LogId) -> bool | None:
        """Return whether the peer has the entry at position `at`, in its log or compacted. Return None if that index is
        compacted and its term can no longer be determined."""
        if at.index >= self.first.index:
            return self.position(at.index) == at
        return None if at.term < self.first.term else at.term == self.first.term

    def last_common_index(self, other: LogShape) -> int:
        """Return the last index at which both logs are known to have the same position."""
        ours = dict(self.ends)
        return max((min(index, ours[term]) for term, index in other.ends if term in ours), default=0)

    def term_ranges(self) -> Iterator[tuple[int, int, int]]:
        """Yield (term, first known index, last index) for each term."""
        start = self.first.index
        for term, index in self.ends:
            yield term, start, index
            start = index + 1


class CommitProof:
    """The knowledge of which entries are committed, derived from all `logs` of one group together. `last` is the
    highest position that is certainly committed."""

    def __init__(self, logs: Iterable[LogShape]) -> None:
        self.logs = tuple(logs)
        self._through: dict[int, int] = {}  # term -> the highest index of it that is committed
        self._since: dict[int, int] = {}  # term -> the lowest one that is known
        for log in self.logs:
            self._add_commit(log, log.commit)
        for at in _positions_on_a_majority(self.logs):
            self._through[at.term] = max(at.index, self._through.get(at.term, 0))
        before = None
        while before != self._through:  # a log with older entries passes the proof on to them
            before = dict(self._through)
            for log in self.logs:
                self._add_commit(log, self.committed_through(log))
        self.last = max((LogId(*at) for at in self._through.items()), default=ZERO_LOG_ID)

    def commit_status(self, at: tuple[int, int]) -> CommitStatus:
        """Return whether the entry at (term, index) is committed: "yes", "no" (it never can be) or "unknown"."""
        term, index = at
        if index <= self._through.get(term, 0):
            return "yes"
        later = any(other > term and since <= index for other, since in self._since.items())
        earlier = any(other < term and last >= index for other, last in self._through.items())
        return "no" if later or earlier else "unknown"

    def committed_through(self, log: LogShape) -> int:
        """Return the last index of this log that is certainly committed."""
        known = (min(index, self._through.get(term, 0)) for term, index in log.ends)
        return max(log.commit, *known)

    def _add_commit(self, log: LogShape, commit: int) -> None:
        for term, first, last in log.term_ranges():
            if first <= commit:
                self._through[term] = max(min(last, commit), self._through.get(term, 0))
                self._since[term] = min(first, self._since.get(term, first))


def _positions_on_a_majority(logs: tuple[LogShape, ...]) -> Iterator[LogId]:
    """Yield the positions that are proven to be committed because a majority of the voters holds them."""
    counted = _quorum_logs(logs)
    stopped = not any(log.running for log in logs)
    # The last entry of each term is enough: those before a committed one are committed too.
    for at in {at for log in counted.values() for at in log.ends}:
        if _is_proven_committed(at, counted, stopped=stopped):
            yield at


def _quorum_logs(logs: tuple[LogShape, ...]) -> dict[int, LogShape]:
    """Return, by peer, the logs that count for a majority."""
    # Replacing a peer's disk raises its incarnation, so a disk with a lower one was replaced.
    incarnations: dict[int, int] = {}
    for log in logs:
        for peer, incarnation in log.voters:
            incarnations[peer] = max(incarnation, incarnations.get(peer, 0))
    counted = {}
    for log in sorted(logs, key=lambda log: (log.term, log.last)):  # of two copies of a disk, the later one counts
        # A peer that no log names as a voter is a learner, or was removed.
        is_current_voter = log.peer in incarnations and log.incarnation >= incarnations[log.peer]
        # A recovering or forming peer does not vote, so its copy of an entry cannot stop the election of a rival.
        if log.counts and is_current_voter:
            counted[log.peer] = log
    return counted


def _is_proven_committed(at: LogId, counted: dict[int, LogShape], *, stopped: bool) -> bool:
    """Return whether a majority of the voters holds the entry `at` and cannot lose it: either they are still in its
    term, or all voters are stopped and none has a rival entry. `stopped` means that no peer runs."""
    holders = [log for log in counted.values() if log.holds(at)]
    # While members change, the holders may differ about the voters. Then the proof must hold for each of them.
    electorates = {frozenset(dict(log.voters)) for log in holders if log.voters}
    # A peer that runs, or a voter that was not read, may have a rival entry that was not seen.
    all_at_rest = stopped and all(voters <= counted.keys() for voters in electorates)
    # A log that ends before the entry gets no vote from a holder.
    no_rival = all_at_rest and all(log.holds(at) or log.last < at for log in counted.values())
    # A holder in a later term may still lose the entry to a rival with a newer log (figure 8).
    keepers = {log.peer for log in holders if no_rival or log.term == at.term}
    # If no holder knows the voters, nothing is proved.
    return bool(electorates) and all(2 * len(keepers & voters) > len(voters) for voters in electorates)
