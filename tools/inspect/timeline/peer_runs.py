"""The *runs* of each peer: when its process started, and when and how it ended.

The timeline, the verdict and the incidents all take their runs from `find_runs`.

A crash writes nothing, so its time is only known as an interval, from the peer's last *sign of life* to its next start.
A sign of life is a line of its journal, an entry that it has created or stored, a heartbeat that it has sent or
answered, or the start of a peer that then followed it.

**The rule**: silence does not prove a crash, since a peer may be paused or cut off. So a lost connection or an election
gives only a *likely* end of the interval.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Literal, NamedTuple

from shardkv.raftlog.config import MAX_ELECTION_TIMEOUT_MS, RaftConfig
from shardkv.raftlog.journal_lines import PEER_UNREACHABLE_LINE, ElectionCause
from shardkv.tools.inspect.cluster.known_ends import KnownProcessExit
from shardkv.tools.inspect.cluster.peer_traces import PeerTrace
from shardkv.tools.inspect.messages.journal import HeartbeatAnswered, HeartbeatSent, JournalLine

MAX_LEADER_LOSS_DETECTION_MS = round(1000 * RaftConfig().idle_heartbeat_s) + 2 * MAX_ELECTION_TIMEOUT_MS
"""The longest time that a running follower takes to notice that its leader is gone, whatever its settings."""
MAX_ERROR_TO_EXIT_MS = 1000
"""The longest time that a peer takes to exit after logging a fatal error. If its journal continues for longer, the peer
has survived the error."""


@dataclass(frozen=True, eq=False)
class DiskRunEvidence:
    """The evidence on one disk from which its peer's runs are worked out. `name` is the disk's display name, and
    `running` says that a peer has it open."""

    name: str
    peer: int
    incarnation: int
    running: bool
    journal: Sequence[JournalLine]
    entry_times: Mapping[int, int]
    """The time of the last entry of each term on this disk, keyed by term."""
    known_ends: Sequence[KnownProcessExit] = ()

    @classmethod
    def of_trace(cls, trace: PeerTrace) -> DiskRunEvidence:
        """Build the record of a disk from its `trace`."""
        entry_times: dict[int, int] = {}
        for entries in (*trace.kept, *trace.runs):
            entry_times[entries["term"]] = max(entry_times.get(entries["term"], 0), entries["to_ms"])
        head = trace.head
        return cls(trace.name, head.peer, head.incarnation, head.running, trace.journal, entry_times, trace.known_ends)


class MissedContact(NamedTuple):
    """A time at which another peer noticed that a peer was gone. `words` describes how it noticed, such as by a failed
    connection."""

    time_ms: int
    words: str


@dataclass(frozen=True, eq=False)
class PeerRun:
    """One run of a peer's process, from a start to its end. Times are wall times in ms, and infinite if the event has
    not happened."""

    disk: DiskRunEvidence
    lines: Sequence[JournalLine]
    restart_ms: float
    """The time of the next start on the same disk."""
    ending: Literal["running", "stop", "unknown", "error", "kill", "teardown"]
    """How the run ended. "error", "kill" and "teardown" come from `known_end`, and so does a "stop" that the journal
    lacks."""
    alive_ms: int
    """The time of the run's last sign of life. Other disks count only if the run has no recorded stop and is not
    running."""
    known_end: KnownProcessExit | None = None
    estimated_alive_ms: int = 0
    """An estimate of the last time at which the peer ran. It is only for a leader of a release before 0.10.0, whose
    followers recorded no heartbeats."""
    missed: MissedContact | None = None
    """The first occasion, between the run's last sign of life and the next start, on which another peer failed to
    connect to it or began an election to replace it. It is None if there is none, or if `is_end_exact`."""
    unreachable_ms: float = inf
    """The first time, between the run's last sign of life and the next start, at which another peer failed to connect
    to it. It is infinite if there is none, or if `is_end_exact`."""

    @property
    def started_ms(self) -> int:
        """The time at which the run started, or the time of its oldest line if the journal has dropped the start."""
        return self.lines[0].time_ms

    @property
    def is_up(self) -> bool:
        """Whether the peer is still running, or was running when its test ended and was not started again."""
        return self.ending == "running" or (self.ending == "teardown" and self.restart_ms == inf)

    @property
    def has_stopped(self) -> bool:
        """Whether the run ended on purpose: by a clean stop, or by its test's teardown."""
        return self.ending in ("stop", "teardown") and not self.is_up

    @property
    def is_stop_only_logged(self) -> bool:
        """Whether only the event log has the run's stop. The disk may then lack any part of the run's end."""
        return self.ending == "stop" and self.known_end is not None

    @property
    def has_crashed(self) -> bool:
        """Whether the run ended by an error, by a kill, or for an unknown reason. Its last journal lines may then be
        lost."""
        return self.ending in ("unknown", "error", "kill")

    @property
    def is_end_exact(self) -> bool:
        """Whether the exact time of the run's end is known. That time is then `alive_ms`."""
        return self.ending == "stop" or (self.known_end is not None and self.known_end.is_exact)

    @property
    def ended_by_ms(self) -> float:
        """The earliest time by which the run had certainly ended."""
        return self.alive_ms if self.is_end_exact else self.restart_ms

    @property
    def error(self) -> str:
        """The text of the error that ended the run, or "" if it did not end with an error."""
        return self.known_end.text if self.known_end and self.ending == "error" else ""

    def leader_seen_ms(self, line: JournalLine) -> int:
        """Return the time at which, by this `line` of the run, the leader of the line's term still ran, or 0."""
        if isinstance(line.fact, HeartbeatSent):
            # The group's time may be ahead of the wall clocks, but no heartbeat arrives before it is sent.
            return min(line.fact.sent_ms, line.time_ms)
        # The leader's message may have waited in a socket, but no socket is older than its process. The line's own time
        # is the earlier one only if the clock was set back.
        return min(self.started_ms, line.time_ms) if line.names_leader and self.lines[0].name == "start" else 0


class StrayError(NamedTuple):
    """A logged error that does not end any run in the journals.

    Either the peer `survived` the error, or the error ended a process that had not finished starting, or whose journal
    is lost.
    """

    disk: DiskRunEvidence
    error: KnownProcessExit
    survived: bool


class GroupRuns(NamedTuple):
    """The result of `find_runs`: the runs of each disk in order, and the logged errors that do not end any run."""

    by_disk: Mapping[DiskRunEvidence, Sequence[PeerRun]]
    stray_errors: Sequence[StrayError]


def find_runs(disks: Sequence[DiskRunEvidence]) -> GroupRuns:
    """Work out each run of a peer's process, from its start to its stop or crash, on the `disks` of one Raft group,
    including old disks."""
    evidence = _LifeEvidence(disks)
    by_disk = {disk: [evidence.dated(run) for run in _split_at_starts(disk)] for disk in disks}
    stray_errors = []
    for disk in disks:
        # A peer's log of events goes on when its disk is replaced, so an end may belong to a run on an old disk.
        own = [(run, at) for other in disks if other.peer == disk.peer for at, run in enumerate(by_disk[other])]
        own.reverse()  # so that, of runs with equal times, the one that was given first is chosen
        own.sort(key=lambda pair: (pair[0].started_ms, pair[0].restart_ms))
        starts_ms = [run.started_ms for run, _ in own]
        for end in (end for end in disk.known_ends if end.how != "stop"):
            if (found := _find_run_ended_by_exit(end, starts_ms)) is None:
                survived = False
            else:
                runs, at = by_disk[own[found][0].disk], own[found][1]
                survived = _ran_on_after_error(runs[at], end)
                if runs[at].known_end is None and not survived:
                    runs[at] = _run_with_known_exit(runs[at], end)
                    continue
            if end.how == "error":
                stray_errors.append(StrayError(disk, end, survived))
    return GroupRuns({disk: list(_with_logged_stops(disk, by_disk[disk])) for disk in disks}, stray_errors)


def _split_at_starts(disk: DiskRunEvidence) -> Iterator[PeerRun]:
    """Split the journal of `disk` into runs at its "start" lines, without using evidence from other disks."""
    journal = disk.journal
    starts = [at for at, line in enumerate(journal) if line.name == "start" or not at]
    for first, following in zip(starts, [*starts[1:], None], strict=False):
        lines = journal[first:following]
        restart_ms = inf if following is None else journal[following].time_ms
        if lines[-1].name == "stop":
            yield PeerRun(disk, lines, restart_ms, "stop", lines[-1].time_ms)
        elif following is None:
            alive_ms = max([lines[-1].time_ms, *disk.entry_times.values()])
            yield PeerRun(disk, lines, restart_ms, "running" if disk.running else "unknown", alive_ms)
        else:  # the next start has put the time of the last entry into a line "alive"
            yield PeerRun(disk, lines, restart_ms, "unknown", lines[-1].time_ms)


# --- known ends -------------------------------------------------------------------------------------------------------


def _find_run_ended_by_exit(end: KnownProcessExit, starts_ms: Sequence[int]) -> int | None:
    """Return the position, in the sorted `starts_ms`, of the run to which the known end `end` belongs: the last that
    started between that process's launch and its end, or None. A crash loop leaves any number of ends to look up."""
    # A peer can be killed and started again within one simulated millisecond. The kill is then of the earlier run.
    at = (bisect_left if end.how == "kill" else bisect_right)(starts_ms, end.time_ms) - 1
    return at if at >= 0 and starts_ms[at] >= end.launched_ms else None


def _with_logged_stops(disk: DiskRunEvidence, runs: Iterable[PeerRun]) -> Iterator[PeerRun]:
    """Yield the `runs` of `disk`. One whose end is unknown gets the stop that was logged for its start, if any."""
    stops = {end.boot: end for end in disk.known_ends if end.how == "stop"}
    for run in runs:
        stop = stops.get(run.lines[0].boot)
        # A stop from before the run began was on an earlier disk.
        if stop and run.ending == "unknown" and run.started_ms <= stop.time_ms:
            yield _run_with_known_exit(run, stop)
        else:
            yield run


def _ran_on_after_error(run: PeerRun, end: KnownProcessExit) -> bool:
    if run.ending in ("running", "stop"):
        return True
    return end.is_exact and run.lines[-1].time_ms > end.time_ms + MAX_ERROR_TO_EXIT_MS


def _run_with_known_exit(run: PeerRun, end: KnownProcessExit) -> PeerRun:
    if not end.is_exact:
        return replace(run, ending=end.how, known_end=end, alive_ms=max(run.alive_ms, end.time_ms))
    # What the others have noticed, by other clocks, adds nothing to an exact time.
    return PeerRun(run.disk, run.lines, run.restart_ms, end.how, max(end.time_ms, run.lines[-1].time_ms), end)


# --- what the other disks know ----------------------------------------------------------------------------------------


class _LifeEvidence:
    """The evidence that the `disks` of one group hold about when the other peers were alive, and when they were found
    to be gone."""

    def __init__(self, disks: Sequence[DiskRunEvidence]) -> None:
        self._disks = disks
        self._led_until: dict[int, int] = defaultdict(int)
        """For each term, the last time at which its leader is known to have been running."""
        self._answers: dict[tuple[int | None, int], list[tuple[int, int]]] = defaultdict(list)
        """For each (peer, incarnation), the heartbeats that a leader recorded it as answering: (time of the leader's
        journal line, time at which the heartbeat was sent)."""
        self._failed_dials: dict[int | None, list[MissedContact]] = defaultdict(list)
        self._successions: dict[int | None, list[MissedContact]] = defaultdict(list)
        self._given_up: dict[int, int] = {}
        """For each term, the time at which the first follower stopped waiting for its leader."""
        self._heartbeats_from = inf
        """The first term for which a follower has recorded its leader's last heartbeat."""
        for disk in disks:
            for term, time_ms in disk.entry_times.items():
                self._led_until[term] = max(self._led_until[term], time_ms)
            for run in _split_at_starts(disk):
                self._read_run(run)

    def _read_run(self, run: PeerRun) -> None:
        """Collect the evidence in the lines of `run` about when other peers were alive or gone."""
        disk, followed_term = run.disk, None
        for line in run.lines:
            time_ms, name, term, peer = line.time_ms, line.name, line.term, line.peer
            self._led_until[term] = max(self._led_until[term], run.leader_seen_ms(line))
            if line.names_leader:
                followed_term = term
            # It has given up on a leader only if it followed one in this run: a restart says nothing of the leader.
            elif name == "pre-candidate" and followed_term == term:
                self._given_up[term] = min(self._given_up.get(term, time_ms), time_ms)
            elif name == PEER_UNREACHABLE_LINE:
                self._failed_dials[peer].append(MissedContact(time_ms, f"{disk.name} could not reach it"))
            # `peer` led the term before, and may be the candidate itself. The other causes of an election, a hand-over
            # and a start, do not mean that a leader was missed.
            elif line.fact in (ElectionCause.DEAD_LEADER, ElectionCause.TIMEOUT) and peer != disk.peer:
                self._successions[peer].append(MissedContact(time_ms, f"{disk.name} began an election to succeed it"))
            elif isinstance(line.fact, HeartbeatSent):
                self._heartbeats_from = min(self._heartbeats_from, term)
            elif isinstance(line.fact, HeartbeatAnswered):
                self._answers[peer, line.fact.incarnation].append((time_ms, line.fact.sent_ms))

    def dated(self, run: PeerRun) -> PeerRun:
        """Return `run` with the time of its crash narrowed down by the evidence of all disks. A run that did not crash
        is returned unchanged."""
        if not run.has_crashed:
            return run
        disk = run.disk
        limit_ms = run.restart_ms if run.restart_ms < inf else self._replaced_at(disk)
        terms_led = [line.term for line in run.lines if line.name == "leader"]
        signs_of_life = [run.alive_ms, *(self._led_until[term] for term in terms_led)]
        answers = self._answers[disk.peer, disk.incarnation]
        signs_of_life += (sent_ms for noted_ms, sent_ms in answers if noted_ms < limit_ms)
        alive_ms = int(max(run.lines[-1].time_ms, min(max(signs_of_life), limit_ms)))
        estimated_ms = int(min(self._estimate_last_heartbeat(terms_led), limit_ms))

        def first(contacts: Iterable[MissedContact]) -> MissedContact | None:
            later = (one for one in contacts if max(alive_ms, estimated_ms) <= one.time_ms < limit_ms)
            return min(later, default=None)

        failed_dial = first(self._failed_dials[disk.peer])
        return replace(
            run,
            alive_ms=alive_ms,
            estimated_alive_ms=estimated_ms,
            missed=first([*self._failed_dials[disk.peer], *self._successions[disk.peer]]),
            unreachable_ms=failed_dial.time_ms if failed_dial else inf,
        )

    def _estimate_last_heartbeat(self, terms_led: Iterable[int]) -> int:
        """Estimate a leader's last heartbeat for releases before 0.10.0, which have not recorded it."""
        terms = (term for term in terms_led if term < self._heartbeats_from)
        return max((self._given_up.get(term, 0) - MAX_LEADER_LOSS_DETECTION_MS for term in terms), default=0)

    def _replaced_at(self, disk: DiskRunEvidence) -> float:
        """Return the time at which a later disk of the same peer was first used, or infinity. Evidence about the peer
        after that time does not concern `disk`."""
        later = (one for one in self._disks if one.peer == disk.peer and one.incarnation > disk.incarnation)
        return min((float(one.journal[0].time_ms) for one in later if one.journal), default=inf)
