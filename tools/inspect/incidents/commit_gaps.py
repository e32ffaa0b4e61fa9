"""Find the times in which a group could commit nothing. `outages` makes incidents of the long ones.

Only a leader commits, and one without a majority soon steps down. So an outage is the *gap* between the end of one
leadership and the next election, or a pause of the leader. That needs no count of the disks that were down, and such a
count would be wrong after a disk replacement or a membership change.

**The rule**: silence proves nothing, since an idle group writes nothing, and a crash loses the last lines of a journal.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from itertools import pairwise
from math import inf
from operator import attrgetter
from typing import NamedTuple

from shardkv.places import peer_name
from shardkv.raftlog.journal_lines import NO_MAJORITY_HEARD_LINE, ElectionCause
from shardkv.tools.inspect.checks.replica_group import PeerLog
from shardkv.tools.inspect.incidents.journal_index import GroupJournals, TermRecord, ends_leaderless, known_time_or_none
from shardkv.tools.inspect.messages.journal import Paused
from shardkv.tools.inspect.text.formatting import format_duration, format_time
from shardkv.tools.inspect.timeline.peer_runs import MAX_LEADER_LOSS_DETECTION_MS

MIN_OUTAGE_MS = 2000
"""The shortest gap in commits that counts as an outage. A shorter one is an ordinary election."""
FIRST_COMMIT_ALLOWANCE_MS = 500
"""The time that is allowed for a leader's first commit, after a majority follows it."""


class _OutageStart(NamedTuple):
    """A time from which a leader committed nothing, and how that is known. `cause` is set for a pause."""

    time_ms: float
    evidence: str = ""
    doubt: str = ""
    cause: str = ""


class CommitGap(NamedTuple):
    """A period in which a group committed nothing. It lasted at least from `onset` to `until_ms`, and at most from
    `earliest_ms` to `latest_ms`. `end` describes what ended it, and is "" if nothing did."""

    onset: _OutageStart
    until_ms: float
    earliest_ms: float
    latest_ms: float
    end: str = ""
    leader: int | None = None
    """The peer that led before the gap."""
    last_seen_ms: float = inf
    """When that leader was last known to run, if it crashed while it led, or its journal is missing."""

    def while_needed(self, since_ms: float, until_ms: float) -> CommitGap | None:
        """Return the part of this gap in a period in which the group was needed, or None."""
        if self.earliest_ms >= until_ms or (self.end and self.until_ms <= since_ms):
            return None
        gap = self._replace(earliest_ms=max(self.earliest_ms, since_ms), last_seen_ms=max(self.last_seen_ms, since_ms))
        if self.onset.time_ms < since_ms:
            evidence = f"{self.onset.evidence}, and a shard began to move to it at {format_time(int(since_ms))}"
            gap = gap._replace(onset=self.onset._replace(time_ms=since_ms, evidence=evidence))
        if until_ms < (self.until_ms if self.end else inf):
            end = f"it had no shard from {format_time(int(until_ms))} on"
            # A crash may have come after that time, so only a proven part counts.
            gap = gap._replace(until_ms=min(self.until_ms, until_ms), latest_ms=until_ms, end=end, last_seen_ms=inf)
        return gap


def commit_gaps(group: GroupJournals, end_ms: int) -> Iterator[CommitGap]:
    """Yield a group's gaps, however short, except those in which an unknown leader may have committed. The gap after
    the last leader is open, and is counted up to `end_ms`."""
    # Term 1 has only the entry with which each log is created.
    with_entries = {end.term for log in group.logs for end in log.shape.ends if end.term > 1}
    led = sorted(with_entries | {number for number, term in group.terms.items() if term.leader is not None})
    served_ms = 0.0
    for number, following in pairwise([*led, 0]):
        term = group.terms[number]
        served_ms = max(served_ms, _earliest_outage_start(group, number))
        if not _proves_no_commit_between_terms(group, number, following):
            continue
        until_ms, latest_ms, end = _first_commit_bounds(group, following) if following else (end_ms, inf, "")
        onset = min(
            _when_leader_stopped_leading(term, number),
            _when_last_follower_was_lost(group, number, trusts_crashes=False),
        )
        leader = f"its leader {term.run.disk.name}" if term.run else "its leader"
        for paused_ms, resumed_ms in _journaled_process_pauses(term):
            pause = _OutageStart(
                paused_ms,
                f"{leader} was paused from {format_time(paused_ms)} to {format_time(resumed_ms)}",
                cause=f"{leader} was paused for {format_duration(resumed_ms - paused_ms)}",
            )
            if min(onset.time_ms, until_ms if following else inf) <= resumed_ms + FIRST_COMMIT_ALLOWANCE_MS:
                onset = min(onset, pause)
            else:
                yield CommitGap(
                    pause,
                    resumed_ms,
                    paused_ms - MAX_LEADER_LOSS_DETECTION_MS,
                    resumed_ms + MAX_LEADER_LOSS_DETECTION_MS,
                    "that leader went on",
                )
        likely = _when_last_follower_was_lost(group, number, trusts_crashes=True)
        # A proof is worth more than a slightly earlier beginning.
        is_proved = until_ms - onset.time_ms >= max(MIN_OUTAGE_MS, (until_ms - likely.time_ms) / 2)
        onset = onset if is_proved else min(onset, likely)
        first_ms = min(log.facts.journal[0].time_ms for log in group.logs)
        # The last leader has ended the outage before this one, if a majority followed it.
        if not following and (bounds := _first_commit_bounds(group, number))[1] < inf:
            first_ms = max(first_ms, int(bounds[0]))
        earliest_ms = min(max(served_ms, first_ms), onset.time_ms)
        yield CommitGap(
            onset, until_ms, earliest_ms, latest_ms, end, term.leader, _vanished_leader_last_alive_ms(term, number)
        )


def _vanished_leader_last_alive_ms(term: TermRecord, number: int) -> float:
    """Return when the leader of term `number` was last known to be alive, if it crashed while leading or its journal is
    missing. Otherwise, or if no such time is known, return infinity."""
    if term.run is None:
        return term.heartbeat_ms or inf
    last = term.lines[-1]
    has_stepped_down = last.name == "follow" or last.term > number
    return term.run.alive_ms if term.run.has_crashed and not has_stepped_down else inf


def _proves_no_commit_between_terms(group: GroupJournals, number: int, following: int) -> bool:
    """Return whether the disks prove that no unknown leader committed anything between the terms `number` and
    `following`. A `following` of 0 stands for the end of the journals."""
    if following == number + 1 or any(
        log.shape.first.term <= number < following <= log.shape.last.term for log in group.logs
    ):
        return True
    # A majority would have followed it, and a follower saves that line with the leader's first entry.
    logs = [log for log in group.logs if log.shape.term >= following] if following else group.voters
    return len({log.shape.peer for log in group.logs_covering_term(logs, number)}) >= group.blocking_voters


def _first_commit_bounds(group: GroupJournals, number: int) -> tuple[float, float, str]:
    """Return the earliest and the latest possible time of the first commit in term `number`, and a sentence about that
    term's election."""
    term = group.terms[number]
    followed = sorted(term.followed.values())
    votes = [time_ms for peer, time_ms in term.votes if peer == term.leader]
    if term.causes.get(term.leader) == ElectionCause.HAND_OVER:  # the old leader still ran, whatever the two clocks say
        elected_ms = 0
    elif term.lines:
        elected_ms = term.lines[0].time_ms
    else:  # a single vote may have come long after the election
        elected_ms = min(votes) if len(votes) >= group.blocking_voters else 0
    majority = [elected_ms, *followed][: group.group.size // 2 + 1]
    has_majority = 2 * len(majority) > group.group.size
    who = "a peer" if term.leader is None else peer_name(group.gid, term.leader)
    end = f"{who} was elected in term {number} at {format_time(elected_ms)}"
    return min([elected_ms, *followed]), max(majority) + FIRST_COMMIT_ALLOWANCE_MS if has_majority else inf, end


def _journaled_process_pauses(term: TermRecord) -> Iterator[tuple[int, int]]:
    for line in term.lines:
        if isinstance(line.fact, Paused):
            yield line.time_ms - line.fact.length_ms, line.time_ms


def _earliest_outage_start(group: GroupJournals, number: int) -> float:
    """Return the earliest time at which the outage after term `number` can have begun, or 0 if nothing is known."""
    term = group.terms[number]
    led_ms = term.lines[-1].time_ms if term.lines else 0
    if term.run and term.lines[-1] is term.run.lines[-1]:
        led_ms = term.run.alive_ms
    led_ms = max(led_ms, term.heartbeat_ms)
    for paused_ms, resumed_ms in reversed(list(_journaled_process_pauses(term))):
        if led_ms - resumed_ms < MAX_LEADER_LOSS_DETECTION_MS:  # it had no time to notice that it was alone
            led_ms = min(led_ms, paused_ms)
    # A leader outlives its majority by at most `MAX_LEADER_LOSS_DETECTION_MS`. One that led for less may never have had
    # one.
    served_ms = led_ms - MAX_LEADER_LOSS_DETECTION_MS
    if served_ms < min((time_ms for _, time_ms in term.votes), default=0):
        served_ms = 0
    answers = sorted(term.answers.values(), reverse=True)
    needed = max(group.group.size, len(term.followed) + 1) // 2
    return max(served_ms, answers[needed - 1] if 0 < needed <= len(answers) else 0)


def _when_leader_stopped_leading(term: TermRecord, number: int) -> _OutageStart:
    """Return when the leader of term `number` stopped leading, according to its own journal. The time is infinity if
    the journal does not show that."""
    if term.run is None:
        return _OutageStart(inf)
    last, who = term.lines[-1], f"{term.run.disk.name}, the leader of term {number},"
    if last.name == "follow" or last.term > number:
        why = ": it heard no majority" if term.lines[-2].name == NO_MAJORITY_HEARD_LINE else ""
        return _OutageStart(last.time_ms, f"{who} stepped down at {format_time(last.time_ms)}{why}")
    # A copy of a running peer lacks the later elections too, so the group may have gone on after that stop.
    if term.run.is_up or term.run.is_stop_only_logged:
        return _OutageStart(inf)
    if term.run.has_stopped:
        words = "was stopped at"
    else:
        words = "ended at" if term.run.is_end_exact else "crashed before its start at"
    return _OutageStart(term.run.ended_by_ms, f"{who} {words} {format_time(known_time_or_none(term.run.ended_by_ms))}")


def _when_last_follower_was_lost(group: GroupJournals, number: int, *, trusts_crashes: bool) -> _OutageStart:
    """Return when the leader of term `number` lost its last follower for good. The time is infinity if the journals do
    not show that.

    With `trusts_crashes`, a crashed peer counts as gone as soon as another peer asks for votes without success.
    """
    term = group.terms[number]
    followers = [
        log
        for log in group.logs_covering_term(group.logs, number)
        if log.shape.peer != term.leader and (log.shape.term >= number or log.label in group.group.labels)
    ]
    if group.group.size < 2 or len({log.shape.peer for log in followers}) < group.blocking_voters:
        return _OutageStart(inf)
    absences = {log.label: _stopped_following_times(group, log, number, trusts_crashes) for log in followers}
    left_ms = max(since_ms for since_ms, _ in absences.values())
    if not trusts_crashes:
        # A leader that went on for longer has had followers whose disks are not here.
        is_refuted = _earliest_outage_start(group, number) > left_ms
        return _OutageStart(
            inf if is_refuted else left_ms,
            f"no peer followed a leader from {format_time(known_time_or_none(left_ms))} on",
        )
    asked_ms, witness = min((asked_ms, name) for name, (_, asked_ms) in absences.items())
    # A leader whose journal has the end of its leadership has not crashed before that.
    if term.run and not (term.run.has_crashed and term.lines[-1] is term.run.lines[-1]):
        return _OutageStart(inf)
    alive_ms = term.run.alive_ms if term.run else term.heartbeat_ms
    # The others went on without that witness.
    if alive_ms > asked_ms + MAX_LEADER_LOSS_DETECTION_MS and left_ms > asked_ms:
        return _OutageStart(inf)
    evidence = f"{witness} asked for votes in vain from {format_time(known_time_or_none(asked_ms))} on"
    doubt = f"The peers that crashed may have run for longer, idle and cut off from {witness}."
    return _OutageStart(max(left_ms, asked_ms, alive_ms), evidence, doubt)


def _stopped_following_times(
    group: GroupJournals, log: PeerLog, number: int, trusts_crashes: bool
) -> tuple[float, float]:
    """Return the time from which the peer of `log` did not follow the leader of term `number`, and the time from which
    it asked for votes. Each is infinity if unknown."""
    journal = group.in_term_order[log.label]
    after = bisect_right(journal, number, key=attrgetter("term"))
    since_ms = asked_ms = inf
    last_run = group.runs_of[log.label][-1]
    if after < len(journal):
        since_ms = journal[after].time_ms
    elif last_run.is_up and not ends_leaderless(last_run):  # its latest lines may not be on its disk yet
        return inf, inf
    if journal[after - 1].term < number:  # a peer saves a new term before it answers that term's leader
        return min(group.terms[number].followed.values(), default=since_ms), inf
    is_quiet_run = False  # the run has crashed, and has not recorded that it asked for votes
    for at in reversed(range(after)):
        line, is_last = journal[at], at + 1 == len(journal)
        ends_a_run = not last_run.is_up if is_last else journal[at + 1].name == "start"
        if ends_a_run and line.name != "stop":
            if not trusts_crashes:  # a line "follow" may be lost
                break
            since_ms = max(line.time_ms, log.facts.last_ms if is_last else 0)
            is_quiet_run = True
        if line.name == "leader" or line.names_leader:
            break
        if line.name in ("pre-candidate", "start", "stop"):
            since_ms = line.time_ms
        if line.name == "pre-candidate":
            asked_ms, is_quiet_run = line.time_ms, False
        # A peer that restarts in an idle group saves nothing when it finds its leader. So it may have followed again,
        # whatever its earlier runs say.
        if line.name == "start" and is_quiet_run:
            break
    return since_ms, asked_ms
