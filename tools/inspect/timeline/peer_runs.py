"""Work out each *run* of a peer: when it started, and when and how it ended.

The timeline, the verdict and the incidents all take their runs from `find_runs`.

A crash writes nothing, so its time is an interval. That begins at the peer's last *sign of life*, and ends at its next
start. A sign of life is a line of its journal, an entry that it has created or stored, a heartbeat that it has sent or
answered, or the start of a peer that has then followed it.

**The rule**: silence proves no death, since a peer may be paused or cut off. So a lost connection or an election gives only
a *likely* end of the interval.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Literal, NamedTuple

from shardkv.raftlog.config import ELECTION_MOST_MS, RaftConfig
from shardkv.raftlog.journal_lines import LAST_ANSWER, LAST_HEARTBEAT, UNREACHABLE, Cause
from shardkv.tools.inspect.cluster.known_ends import KnownEnd
from shardkv.tools.inspect.cluster.peer_traces import PeerTrace
from shardkv.tools.inspect.messages.disk_facts import JournalLine
from shardkv.tools.inspect.timeline.event_reasons import parse_line_numbers

DETECTION_MS = round(1000 * RaftConfig().idle_heartbeat_s) + 2 * ELECTION_MOST_MS
"""A running follower misses its leader within this time, whatever its settings."""
EXIT_MS = 1000
"""A peer exits within this time of logging a fatal error. One whose journal goes on for longer has survived the error."""


@dataclass(frozen=True, eq=False)
class DiskRecord:
    """What is known of one disk's runs. `name` is its name for people, and `running` says that a peer has it open."""

    name: str
    peer: int
    incarnation: int
    running: bool
    journal: Sequence[JournalLine]
    entry_times: Mapping[int, int]
    """By term: the time of the last entry on this disk."""
    known_ends: Sequence[KnownEnd] = ()

    @classmethod
    def of_trace(cls, trace: PeerTrace) -> DiskRecord:
        """Take the record from a trace."""
        journal = [JournalLine(*(row[key] for key in JournalLine._fields)) for row in trace.journal]
        entry_times: dict[int, int] = {}
        for entries in (*trace.kept, *trace.runs):
            entry_times[entries["term"]] = max(entry_times.get(entries["term"], 0), entries["to_ms"])
        head = trace.head
        return cls(trace.name, head.peer, head.incarnation, head.running, journal, entry_times, trace.known_ends)


class MissedContact(NamedTuple):
    """When another peer has missed a peer, and in which way."""

    time_ms: int
    words: str


@dataclass(frozen=True, eq=False)
class PeerRun:
    """A peer from one start to its end. Times are wall times in ms, and infinite if there is none."""

    disk: DiskRecord
    lines: Sequence[JournalLine]
    restart_ms: float
    """The next start on its disk."""
    ending: Literal["running", "stop", "unknown", "error", "kill", "teardown"]
    """How it ended. The last three are those of its `known_end`."""
    alive_ms: int
    """Its last sign of life on any disk."""
    known_end: KnownEnd | None = None
    estimated_alive_ms: int = 0
    """Of a leader before 0.10.0, whose followers recorded no heartbeats: until when it probably ran."""
    missed: MissedContact | None = None
    """The first time after its signs of life that another peer could not dial it, or began an election to succeed it."""
    unreachable_ms: float = inf
    """The first time after its signs of life that another peer could not dial it."""

    @property
    def started_ms(self) -> int:
        """When it started, or the time of its oldest line if the journal has dropped the start."""
        return self.lines[0].time_ms

    @property
    def is_up(self) -> bool:
        """Whether it runs now, or ran when its test ended and was not started again."""
        return self.ending == "running" or (self.ending == "teardown" and self.restart_ms == inf)

    @property
    def has_stopped(self) -> bool:
        """Whether it ended on purpose: in good order, or with its test."""
        return self.ending in ("stop", "teardown") and not self.is_up

    @property
    def has_crashed(self) -> bool:
        """Whether it ended by accident, for a known or an unknown reason. Its last lines may then be lost."""
        return self.ending in ("unknown", "error", "kill")

    @property
    def is_end_exact(self) -> bool:
        """Whether it is known to have ended at `alive_ms`."""
        return self.ending == "stop" or (self.known_end is not None and self.known_end.is_exact)

    @property
    def ended_by_ms(self) -> float:
        """The earliest time at which it had certainly ended."""
        return self.alive_ms if self.is_end_exact else self.restart_ms

    @property
    def error(self) -> str:
        """The error with which it ended, or ""."""
        return self.known_end.text if self.known_end and self.ending == "error" else ""


class StrayError(NamedTuple):
    """A logged error that ended no run in the journals. Unless the peer `survived` it, it ended a process that had not
    started yet, or whose journal is lost."""

    disk: DiskRecord
    error: KnownEnd
    survived: bool


class GroupRuns(NamedTuple):
    """The runs of each disk in their order, and the errors that ended none of them."""

    by_disk: Mapping[DiskRecord, Sequence[PeerRun]]
    stray_errors: Sequence[StrayError]


def find_runs(disks: Sequence[DiskRecord]) -> GroupRuns:
    """Work out the runs on the disks of one Raft group, old disks included."""
    evidence = _LifeEvidence(disks)
    by_disk = {disk: [evidence.dated(run) for run in _split_at_starts(disk)] for disk in disks}
    stray_errors = []
    for disk in disks:
        # A peer's log of events goes on when its disk is replaced, so an end may belong to a run on an old disk.
        own_disks = [other for other in disks if other.peer == disk.peer]
        for end in disk.known_ends:
            run = _run_that_had(end, (run for other in own_disks for run in by_disk[other]))
            survived = run is not None and _has_survived(run, end)
            if run is not None and run.known_end is None and not survived:
                runs = by_disk[run.disk]
                runs[runs.index(run)] = _with_known_end(run, end)
            elif end.how == "error":
                stray_errors.append(StrayError(disk, end, survived))
    return GroupRuns(by_disk, stray_errors)


def _split_at_starts(disk: DiskRecord) -> Iterator[PeerRun]:
    """Yield a disk's runs with what that disk alone says about them."""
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


def _run_that_had(end: KnownEnd, runs: Iterable[PeerRun]) -> PeerRun | None:
    """Find the run of the process that `end` is about: the last one that started between its launch and its end."""

    def is_its_run(run: PeerRun) -> bool:
        # A peer can be killed and started again within one simulated millisecond. The kill is then of the earlier run.
        if end.how == "kill" and run.started_ms == end.time_ms:
            return False
        return end.launched_ms <= run.started_ms <= end.time_ms

    return max(filter(is_its_run, runs), key=lambda run: (run.started_ms, run.restart_ms), default=None)


def _has_survived(run: PeerRun, end: KnownEnd) -> bool:
    if run.ending in ("running", "stop"):
        return True
    return end.is_exact and run.lines[-1].time_ms > end.time_ms + EXIT_MS


def _with_known_end(run: PeerRun, end: KnownEnd) -> PeerRun:
    if not end.is_exact:
        return replace(run, ending=end.how, known_end=end, alive_ms=max(run.alive_ms, end.time_ms))
    # What the others have noticed, by other clocks, adds nothing to an exact time.
    return PeerRun(run.disk, run.lines, run.restart_ms, end.how, max(end.time_ms, run.lines[-1].time_ms), end)


# --- what the other disks know ----------------------------------------------------------------------------------------

_HEARTBEAT, _ANSWER = (form.partition("{")[0] for form in (LAST_HEARTBEAT, LAST_ANSWER))


class _LifeEvidence:
    """What the `disks` of one group say about each other's lives."""

    def __init__(self, disks: Sequence[DiskRecord]) -> None:
        self._disks = disks
        self._led_until: dict[int, int] = defaultdict(int)
        """By term: the last time at which its leader is known to have run."""
        self._answers: dict[tuple[int | None, int], list[tuple[int, int]]] = defaultdict(list)
        """By peer and incarnation: the time of a leader's line, and the sign of life in it."""
        self._failed_dials: dict[int | None, list[MissedContact]] = defaultdict(list)
        self._successions: dict[int | None, list[MissedContact]] = defaultdict(list)
        self._given_up: dict[int, int] = {}
        """By term: when the first follower has stopped waiting for its leader."""
        self._heartbeats_from = inf
        """The first term of which a last heartbeat is recorded."""
        for disk in disks:
            for term, time_ms in disk.entry_times.items():
                self._led_until[term] = max(self._led_until[term], time_ms)
            self._read_journal(disk)

    def _read_journal(self, disk: DiskRecord) -> None:
        """Collect what one journal says about the lives of other peers."""
        followed = None
        started_ms = 0
        for time_ms, boot, name, term, peer in disk.journal:
            if name == "start":
                started_ms = time_ms
            elif name == "follow" and peer is not None:
                # The line names a leader. Without a `peer`, it would only say that this peer has stepped down.
                followed = boot, term
                # The leader's message may have waited in a socket, but no socket is older than its process.
                # The line's own time is the earlier one only if the clock was set back.
                self._led_until[term] = max(self._led_until[term], min(started_ms, time_ms))
            # It has given up on a leader only if it followed one in this run: a restart says nothing of the leader.
            elif name == "pre-candidate" and followed == (boot, term):
                self._given_up[term] = min(self._given_up.get(term, time_ms), time_ms)
            elif name == UNREACHABLE:
                self._failed_dials[peer].append(MissedContact(time_ms, f"{disk.name} could not reach it"))
            # `peer` led the term before, and may be the candidate itself. The other causes of an election, a hand-over
            # and a start, do not mean that a leader was missed.
            elif name in (Cause.DEAD_LEADER, Cause.TIMEOUT) and peer != disk.peer:
                self._successions[peer].append(MissedContact(time_ms, f"{disk.name} began an election to succeed it"))
            elif name.startswith(_HEARTBEAT) and (numbers := parse_line_numbers(name, LAST_HEARTBEAT)):
                # The group's time may be ahead of the wall clocks, but no heartbeat arrives before it is sent.
                self._led_until[term] = max(self._led_until[term], min(numbers[0], time_ms))
                self._heartbeats_from = min(self._heartbeats_from, term)
            elif name.startswith(_ANSWER) and (numbers := parse_line_numbers(name, LAST_ANSWER)):
                # The numbers are the follower's incarnation, and when the heartbeat that it answered was sent.
                self._answers[peer, numbers[0]].append((time_ms, numbers[1]))

    def dated(self, run: PeerRun) -> PeerRun:
        """Narrow down the end of a run that has crashed. Return any other run as it is."""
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
        return max((self._given_up.get(term, 0) - DETECTION_MS for term in terms), default=0)

    def _replaced_at(self, disk: DiskRecord) -> float:
        """Return the first time on a later disk of this peer. What others say of the peer after that is not about `disk`."""
        later = (one for one in self._disks if one.peer == disk.peer and one.incarnation > disk.incarnation)
        return min((float(one.journal[0].time_ms) for one in later if one.journal), default=inf)
