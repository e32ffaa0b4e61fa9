"""Find the times in which a group could commit nothing.

Only a leader commits, and one without a majority soon steps down. So an outage is the *gap* between the end of one
leadership and the next election, or a pause of the leader. That needs no count of the disks that were down, which a replaced
disk or a change of members would falsify.

**The rule**: silence proves nothing, since an idle group writes nothing, and a crash loses the last lines of a journal.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import pairwise
from math import inf
from operator import attrgetter
from typing import NamedTuple

from shardkv.places import peer_name
from shardkv.raftlog.journal_lines import NO_MAJORITY_HEARD, PAUSED, Cause
from shardkv.tools.inspect.checks.findings import join_words
from shardkv.tools.inspect.checks.incident import Incident
from shardkv.tools.inspect.checks.replica_group import PeerLog
from shardkv.tools.inspect.incidents.journal_index import GroupJournals, TermRecord, group_title, known_time_or_none
from shardkv.tools.inspect.text.formatting import format_duration, format_time
from shardkv.tools.inspect.timeline.event_reasons import parse_line_numbers
from shardkv.tools.inspect.timeline.peer_runs import DETECTION_MS

LONG_MS = 2000
"""A shorter gap is an ordinary election."""
FIRST_COMMIT_MS = 500
"""The time that is allowed for a leader's first commit, after a majority follows it."""
_START = "If the verdict has a fault in this group, follow its advice. Otherwise start the peers that are down."


class _OutageStart(NamedTuple):
    """A time from which a leader committed nothing, and how that is known."""

    time_ms: float
    evidence: str = ""
    doubt: str = ""


class _CommitGap(NamedTuple):
    """A time without commits. The times are as in `Incident`, and `end` says what ended it."""

    onset: _OutageStart
    until_ms: float
    earliest_ms: float
    latest_ms: float
    end: str = ""


def find_outages(
    group: GroupJournals, shutdowns: Sequence[tuple[float, float]], end_ms: int, is_due: bool
) -> Iterator[Incident]:
    """Yield the long outages outside of the cluster's `shutdowns`.

    `end_ms` is the last time at which the group was needed, and `is_due` means that it should be running now.
    """
    down = [log.label for log in group.voters if not group.runs_of[log.label][-1].is_up]
    if len(down) < group.blocking:  # it may have elected a leader while the other groups were being read
        end_ms = min(end_ms, max(run.alive_ms for run in group.runs))
    for gap in _commit_gaps(group, end_ms):
        if not gap.end and is_due and len(down) >= group.blocking:
            yield _ongoing_outage_incident(group, gap, down)
            continue
        since_ms = gap.onset.time_ms
        for stop_ms, start_ms in (*shutdowns, (inf, inf)):
            until_ms = min(stop_ms, gap.until_ms)
            if until_ms - since_ms >= LONG_MS:
                yield _outage_incident(group, gap, int(since_ms), int(until_ms))
            since_ms = max(since_ms, start_ms)


def _commit_gaps(group: GroupJournals, end_ms: int) -> Iterator[_CommitGap]:
    # Term 1 has only the entry with which each log is created.
    with_entries = {end.term for log in group.logs for end in log.shape.ends if end.term > 1}
    led = sorted(with_entries | {number for number, term in group.terms.items() if term.leader is not None})
    served_ms = 0.0
    for number, following in pairwise([*led, 0]):
        term = group.terms[number]
        served_ms = max(served_ms, _served_until(group, number))
        if not _are_adjacent_terms(group, number, following):
            continue
        until_ms, latest_ms, end = _first_commit_bounds(group, following) if following else (end_ms, inf, "")
        onset = min(_leader_step_down(term, number), _last_follower_loss(group, number, trusts_crashes=False))
        for paused_ms, resumed_ms in _pauses(term):
            pause = _OutageStart(
                paused_ms, f"its leader was paused from {format_time(paused_ms)} to {format_time(resumed_ms)}"
            )
            if min(onset.time_ms, until_ms if following else inf) <= resumed_ms + FIRST_COMMIT_MS:
                onset = min(onset, pause)
            else:
                yield _CommitGap(
                    pause, resumed_ms, paused_ms - DETECTION_MS, resumed_ms + DETECTION_MS, "that leader went on"
                )
        likely = _last_follower_loss(group, number, trusts_crashes=True)
        # A proof is worth more than a slightly earlier beginning.
        is_proved = until_ms - onset.time_ms >= max(LONG_MS, (until_ms - likely.time_ms) / 2)
        onset = onset if is_proved else min(onset, likely)
        first_ms = min(log.facts.journal[0].time_ms for log in group.logs)
        yield _CommitGap(onset, until_ms, min(max(served_ms, first_ms), onset.time_ms), latest_ms, end)


def _are_adjacent_terms(group: GroupJournals, number: int, following: int) -> bool:
    """Tell whether no leader can have committed unseen between two terms. 0 stands for the end of the journals."""
    if following == number + 1 or any(
        log.shape.first.term <= number < following <= log.shape.last.term for log in group.logs
    ):
        return True
    # A majority would have followed it, and a follower saves that line with the leader's first entry.
    logs = [log for log in group.logs if log.shape.term >= following] if following else group.voters
    return len({log.shape.peer for log in group.logs_covering_term(logs, number)}) >= group.blocking


def _first_commit_bounds(group: GroupJournals, number: int) -> tuple[float, float, str]:
    """Return the earliest and the latest time of a term's first commit, and the election in words."""
    term = group.terms[number]
    followed = sorted(term.followed.values())
    votes = [time_ms for peer, time_ms in term.votes if peer == term.leader]
    if term.causes.get(term.leader) == Cause.HAND_OVER:  # the old leader still ran, whatever the two clocks say
        elected_ms = 0
    elif term.lines:
        elected_ms = term.lines[0].time_ms
    else:  # a single vote may have come long after the election
        elected_ms = min(votes) if len(votes) >= group.blocking else 0
    majority = [elected_ms, *followed][: group.group.size // 2 + 1]
    has_majority = 2 * len(majority) > group.group.size
    who = "a peer" if term.leader is None else peer_name(group.gid, term.leader)
    end = f"{who} was elected in term {number} at {format_time(elected_ms)}"
    return min([elected_ms, *followed]), max(majority) + FIRST_COMMIT_MS if has_majority else inf, end


def _pauses(term: TermRecord) -> Iterator[tuple[int, int]]:
    for line in term.lines:
        if line.name.startswith(PAUSED) and (numbers := parse_line_numbers(line.name, PAUSED + "{}")):
            yield line.time_ms - numbers[0], line.time_ms


def _served_until(group: GroupJournals, number: int) -> float:
    """Return a time before which the outage after this term cannot have begun."""
    term = group.terms[number]
    led_ms = term.lines[-1].time_ms if term.lines else 0
    if term.run and term.lines[-1] is term.run.lines[-1]:
        led_ms = term.run.alive_ms
    led_ms = max(led_ms, term.heartbeat_ms)
    for paused_ms, resumed_ms in reversed(list(_pauses(term))):
        if led_ms - resumed_ms < DETECTION_MS:  # it had no time to notice that it was alone
            led_ms = min(led_ms, paused_ms)
    # A leader outlives its majority by at most `DETECTION_MS`. One that led for less may never have had one.
    served_ms = led_ms - DETECTION_MS
    if served_ms < min((time_ms for _, time_ms in term.votes), default=0):
        served_ms = 0
    answers = sorted(term.answers.values(), reverse=True)
    needed = max(group.group.size, len(term.followed) + 1) // 2
    return max(served_ms, answers[needed - 1] if 0 < needed <= len(answers) else 0)


def _leader_step_down(term: TermRecord, number: int) -> _OutageStart:
    """Find the end of a leadership in the leader's own journal."""
    if term.run is None:
        return _OutageStart(inf)
    last, who = term.lines[-1], f"{term.run.disk.name}, the leader of term {number},"
    if last.name == "stop":
        return _OutageStart(last.time_ms, f"{who} was stopped at {format_time(last.time_ms)}")
    if last.name == "follow" or last.term > number:
        why = ": it heard no majority" if term.lines[-2].name == NO_MAJORITY_HEARD else ""
        return _OutageStart(last.time_ms, f"{who} stepped down at {format_time(last.time_ms)}{why}")
    return _OutageStart(
        term.run.restart_ms, f"{who} crashed before its start at {format_time(known_time_or_none(term.run.restart_ms))}"
    )


def _last_follower_loss(group: GroupJournals, number: int, *, trusts_crashes: bool) -> _OutageStart:
    """Find when the last follower has left a term's leader for good.

    With `trusts_crashes`, a peer that has crashed counts as gone once another one asks for votes in vain.
    """
    term = group.terms[number]
    followers = [
        log
        for log in group.logs_covering_term(group.logs, number)
        if log.shape.peer != term.leader and (log.shape.term >= number or log.label in group.group.labels)
    ]
    if group.group.size < 2 or len({log.shape.peer for log in followers}) < group.blocking:
        return _OutageStart(inf)
    absences = {log.label: _follower_absence(group, log, number, trusts_crashes) for log in followers}
    left_ms = max(since_ms for since_ms, _ in absences.values())
    if not trusts_crashes:
        # A leader that went on for longer has had followers whose disks are not here.
        is_refuted = _served_until(group, number) > left_ms
        return _OutageStart(
            inf if is_refuted else left_ms,
            f"no peer followed a leader from {format_time(known_time_or_none(left_ms))} on",
        )
    asked_ms, witness = min((asked_ms, name) for name, (_, asked_ms) in absences.items())
    # A leader whose journal has the end of its leadership has not crashed before that.
    if term.run and not (term.run.has_crashed and term.lines[-1] is term.run.lines[-1]):
        return _OutageStart(inf)
    alive_ms = term.run.alive_ms if term.run else term.heartbeat_ms
    if alive_ms > asked_ms + DETECTION_MS and left_ms > asked_ms:  # the others went on without that witness
        return _OutageStart(inf)
    evidence = f"{witness} asked for votes in vain from {format_time(known_time_or_none(asked_ms))} on"
    doubt = f"The peers that crashed may have run for longer, idle and cut off from {witness}."
    return _OutageStart(max(left_ms, asked_ms, alive_ms), evidence, doubt)


def _follower_absence(group: GroupJournals, log: PeerLog, number: int, trusts_crashes: bool) -> tuple[float, float]:
    """Return since when a peer has not followed the leader of a term, and since when it has asked for votes."""
    journal = group.in_term_order[log.label]
    after = bisect_right(journal, number, key=attrgetter("term"))
    since_ms = asked_ms = inf
    if after < len(journal):
        since_ms = journal[after].time_ms
    elif group.runs_of[log.label][-1].is_up:  # its latest lines may not be on its disk yet
        return inf, inf
    if journal[after - 1].term < number:  # a peer saves a new term before it answers that term's leader
        return min(group.terms[number].followed.values(), default=since_ms), inf
    for at in reversed(range(after)):
        line, is_last = journal[at], at + 1 == len(journal)
        if line.name != "stop" and (is_last or journal[at + 1].name == "start"):
            if not trusts_crashes:  # a line "follow" may be lost
                break
            since_ms = max(line.time_ms, log.facts.last_ms if is_last else 0)
        if line.name == "leader" or (line.name == "follow" and line.peer is not None):
            break
        if line.name in ("pre-candidate", "start", "stop"):
            since_ms = line.time_ms
        if line.name == "pre-candidate":
            asked_ms = line.time_ms
    return since_ms, asked_ms


# --- in words ---------------------------------------------------------------------------------------------------------


def _describe_impact(gid: int) -> str:
    return "could take no write" if gid else "could change no configuration"


def _outage_incident(group: GroupJournals, gap: _CommitGap, since_ms: int, until_ms: int) -> Incident:
    ended = [run for run in group.runs if not run.is_up and since_ms < run.restart_ms]
    # A disk that was replaced long before has no part in it.
    ended = [run for run in ended if run.disk.name in group.group.labels or run.alive_ms >= gap.earliest_ms]
    stopped = {run.disk.name for run in ended if run.has_stopped and run.alive_ms < until_ms}
    crashed = {
        run.disk.name for run in ended if run.has_crashed and min(run.ended_by_ms, run.unreachable_ms) <= until_ms
    }
    fates = ((crashed, "crashed or got killed"), (stopped - crashed, "got stopped"))
    causes = [f"{join_words(sorted(names))} {fate}." for names, fate in fates if names]
    end = "the whole cluster was stopped" if until_ms < gap.until_ms else gap.end
    open_end = ", until the cluster was stopped" if until_ms < gap.until_ms else " or more" * (not gap.end)
    probably = " probably" if gap.onset.doubt else ""
    return Incident(
        "outage",
        f"{group_title(group.gid)}{probably} {_describe_impact(group.gid)} for "
        f"{format_duration(until_ms - since_ms)}{open_end}",
        " ".join([*causes, "No leader had a majority."]),
        (group.gid,),
        tuple(sorted(crashed | stopped)),
        since_ms,
        until_ms,
        known_time_or_none(gap.earliest_ms),
        known_time_or_none(gap.latest_ms),
        ongoing=not gap.end,
        advice="It is over. The peers' logs may say why they failed." if gap.end else _START,
        doubt=gap.onset.doubt,
        evidence=(gap.onset.evidence, end or "no later election is recorded"),
        cause="" if len(crashed | stopped) >= group.blocking else "peers were paused, or could not reach each other",
    )


def _ongoing_outage_incident(group: GroupJournals, gap: _CommitGap, down: Sequence[str]) -> Incident:
    return Incident(
        "outage",
        f"{group_title(group.gid)} {'has' if group.gid else 'have'} no majority now",
        f"Not running: {join_words(down)}.",
        (group.gid,),
        tuple(down),
        since_ms=None if gap.onset.doubt else known_time_or_none(gap.onset.time_ms),
        earliest_ms=known_time_or_none(gap.earliest_ms),
        ongoing=True,
        advice=_START,
    )
