"""The journals of one group, indexed by term and by run, for the search for incidents."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from math import inf
from pathlib import Path

from shardkv.raftlog.journal_lines import LEADERLESS_LINE, ElectionCause
from shardkv.tools.inspect.checks.replica_group import PeerLog, ReplicaGroup
from shardkv.tools.inspect.messages.journal import Asked, HeartbeatAnswered, HeartbeatSent, JournalLine
from shardkv.tools.inspect.timeline.clock_offsets import WallClocks
from shardkv.tools.inspect.timeline.peer_runs import PeerRun


@dataclass
class TermRecord:
    """What the journals say of one term. Times are in ms."""

    leader: int | None = None
    run: PeerRun | None = None
    """The leader's process run, or None if no journal records its election."""
    lines: list[JournalLine] = field(default_factory=list)
    """The leader's journal lines from its election up to the line that ends its leadership."""
    followed: dict[int, int] = field(default_factory=dict)
    """When each peer first followed its leader."""
    votes: list[tuple[int | None, int]] = field(default_factory=list)
    """A (candidate, time) pair for each vote in this term, including each candidate's vote for itself."""
    causes: dict[int | None, ElectionCause] = field(default_factory=dict)
    """Why each candidate began the election."""
    heartbeat_ms: int = 0
    """The latest time at which a follower knew that the leader was running."""
    answers: dict[int | None, int] = field(default_factory=dict)
    """For each follower that became unreachable, the time of the last heartbeat that it answered."""


class GroupJournals:
    """The journals of a group's members, and of its `old` disks: those that were replaced or removed."""

    def __init__(self, group: ReplicaGroup, old: Iterable[PeerLog], runs: Mapping[Path, Sequence[PeerRun]]) -> None:
        self.group, self.gid = group, group.gid
        self.logs = [log for log in (*group.logs, *old) if log.facts.journal]
        self.voters = [log for log in group.logs if log.facts.journal and log.shape.peer in group.voters]
        self.blocking_voters = group.fault_tolerance + 1
        """The number of voters whose absence leaves the group without a majority."""
        self.runs_of = {log.label: runs[log.disk.place] for log in self.logs}
        self.runs = [run for its_runs in self.runs_of.values() for run in its_runs]
        self.in_term_order = {
            log.label: [line for line in log.facts.journal if line.term and not isinstance(line.fact, HeartbeatSent)]
            for log in self.logs
        }
        """Each peer's journal, by label, without the lines that break the order of terms: a new disk's lines of term 0,
        and the lines about a last heartbeat."""
        self.terms: dict[int, TermRecord] = defaultdict(TermRecord)
        for run in self.runs:
            self._index_run(run)

    def _index_run(self, run: PeerRun) -> None:
        me = run.disk.peer
        led: TermRecord | None = None
        for line in run.lines:
            time_ms, name, number, peer = line.time_ms, line.name, line.term, line.peer
            term = self.terms[number]
            term.heartbeat_ms = max(term.heartbeat_ms, run.leader_seen_ms(line))
            if led is not None:
                led.lines.append(line)
                if name == "follow" or number > led.lines[0].term:
                    led = None
            if name == "leader":
                led = term
                term.leader, term.run, term.lines = me, run, [line]
            elif line.names_leader:
                term.leader = peer
                term.followed.setdefault(me, time_ms)
            elif name in ("candidate", "vote"):
                term.votes.append((me if name == "candidate" else peer, time_ms))
            elif isinstance(line.fact, ElectionCause):
                term.causes[me] = line.fact
            elif isinstance(line.fact, HeartbeatAnswered):
                term.answers[peer] = line.fact.sent_ms

    @cached_property
    def clocks(self) -> WallClocks:
        """What this group's journals record of its peers' wall clocks."""
        return wall_clocks([self])

    @property
    def title(self) -> str:
        """The words "Group N" or "The controllers", to begin a sentence."""
        return "The controllers" if self.group.is_controllers else f"Group {self.gid}"

    def latest_runs(self, time_ms: float) -> list[PeerRun]:
        """Return each disk's latest run at a time."""
        begun = (runs for runs in self.runs_of.values() if runs[0].started_ms <= time_ms)
        return [runs[bisect_right(runs, time_ms, key=lambda run: run.restart_ms)] for runs in begun]

    def next_start_ms(self, run: PeerRun) -> float:
        """Return when the peer of `run` next started, on this disk or a later one, or infinity."""
        disk = run.disk
        if run.restart_ms < inf or disk.name in self.group.labels:
            return run.restart_ms
        later = (one for one in self.runs if one.disk.peer == disk.peer and one.disk.incarnation > disk.incarnation)
        return min((one.started_ms for one in later), default=inf)

    def request_times(self, request: Asked) -> list[int]:
        """Return the times at which a leader got this `request`, as far as the journals have them."""
        lines = (line for run in self.runs for line in run.lines if isinstance(line.fact, Asked))
        return [line.time_ms for line in lines if line.fact == request]

    def logs_covering_term(self, logs: Iterable[PeerLog], term: int) -> list[PeerLog]:
        """Return the logs whose journals begin in this term, or earlier."""
        return [log for log in logs if (lines := self.in_term_order[log.label]) and lines[0].term <= term]


def wall_clocks(groups: Sequence[GroupJournals]) -> WallClocks:
    """Return what the journals of `groups` record of their peers' wall clocks."""
    return WallClocks(
        [log.facts.journal for group in groups for log in group.group.logs],
        (log.facts.journal for group in groups for log in group.logs if log.label not in group.group.labels),
    )


def ends_leaderless(run: PeerRun) -> bool:
    """Return whether the last thing that `run` recorded about leadership is that it had no leader. It would have
    written its journal again if it had found one."""
    for line in reversed(run.lines):
        if line.name == LEADERLESS_LINE:
            return True
        if line.name == "leader" or line.names_leader:
            break
    return False


def known_time_or_none(time_ms: float) -> int | None:
    """Return a time, or None in place of 0 or infinity."""
    return int(time_ms) if 0 < time_ms < inf else None
