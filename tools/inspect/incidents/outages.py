"""Describe the long gaps between a group's commits (`commit_gaps`) as outages: their length, their peers and their
cause.

A crash writes nothing. If too many voters crash, nobody is left to record when the outage began. It then has only an
upper bound, which reaches back to the last time that they were known to be alive.

Outages are judged by the group's present size. If the group has shrunk since, a cause can be incomplete.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import Literal

from shardkv.tools.cluster.files.claim import REPLACED_PEER_SUFFIX
from shardkv.tools.common.words import join_words
from shardkv.tools.inspect.checks.incident import Incident
from shardkv.tools.inspect.incidents.commit_gaps import MIN_OUTAGE_MS, CommitGap, commit_gaps
from shardkv.tools.inspect.incidents.crash_causes import crash_cause
from shardkv.tools.inspect.incidents.journal_index import GroupJournals, ends_leaderless, known_time_or_none
from shardkv.tools.inspect.messages.journal import Asked
from shardkv.tools.inspect.text.formatting import format_duration, format_time
from shardkv.tools.inspect.timeline.clock_offsets import WallClocks
from shardkv.tools.inspect.timeline.peer_runs import MAX_LEADER_LOSS_DETECTION_MS, PeerRun

ClusterRunState = Literal["running", "torn down", "down"]
""""running" if any peer is running, "torn down" if peers ran until a test's teardown, and otherwise "down"."""

_ONGOING_OUTAGE_ADVICE = (
    "If the verdict has a fault in this group, follow its advice. Otherwise start the peers that are down, and see "
    "`shardkv status` for those that are paused or cut off."
)
_OLD_COPIES_DOUBT = "The group's disks seem to be old copies, so this may be a time that their journals lack."


def cluster_state(groups: Iterable[GroupJournals]) -> ClusterRunState:
    """Return whether any peer of `groups` is still "running", or they were "torn down" at the end of a test, or all are
    "down"."""
    endings = {run.ending for group in groups for run in group.runs if run.is_up}
    if "running" in endings:
        return "running"
    return "torn down" if endings else "down"


def find_outages(
    group: GroupJournals,
    needed: Sequence[tuple[float, float]],
    shutdowns: Sequence[tuple[float, float]],
    end_ms: int,
    state: ClusterRunState,
    clocks: WallClocks,
    *,
    went_back: bool,
) -> Iterator[Incident]:
    """Yield the long outages outside of the cluster's `shutdowns`, and one that still lasts, however short it is.

    Only the periods in which the group was `needed` count. `end_ms` is the cluster's last sign of life, and
    `clocks` are those of all groups. `went_back` says that the group's disks are or may be old copies.
    """
    last_runs = [group.runs_of[log.label][-1] for log in group.voters]
    # The group may have elected a leader while the other groups were being read.
    if sum(not run.is_up for run in last_runs) < group.blocking_voters:
        end_ms = min(end_ms, max(run.alive_ms for run in group.runs))
    parts = (gap.while_needed(*period) for gap in commit_gaps(group, end_ms) for period in needed)
    for gap in filter(None, parts):
        pending = shutdowns
        if gap.last_seen_ms < inf:
            # A shutdown explains nothing if the group had a leader after it that then vanished.
            started_ms = max((run.started_ms for run in group.runs if run.started_ms <= gap.last_seen_ms), default=0)
            pending = [(stop_ms, start_ms) for stop_ms, start_ms in shutdowns if stop_ms > started_ms]
        spans = list(_gap_spans_outside_shutdowns(pending, gap))
        is_ongoing = not gap.end and state != "down" and _ends_without_working_leader(group, gap, last_runs)
        # A shutdown divides the outage, and only the part after it still lasts.
        restart_ms = max((ms - MAX_LEADER_LOSS_DETECTION_MS for _, ms in pending if ms < inf), default=0)
        for since_ms, until_ms in spans:
            if not is_ongoing or until_ms <= restart_ms:
                yield from _past_outage(group, gap, since_ms, until_ms, clocks, went_back)
        first_stop_ms = min([gap.until_ms, *(stop_ms for stop_ms, _ in pending)])
        is_onset_proven = any(since_ms == gap.onset.time_ms for since_ms, _ in spans)
        if is_ongoing:
            yield _ongoing_outage(group, gap, last_runs, state, restart_ms)
        elif gap.end and not is_onset_proven and first_stop_ms - gap.last_seen_ms >= MIN_OUTAGE_MS:
            yield from _past_outage(group, gap, None, int(first_stop_ms), clocks, went_back)


def _gap_spans_outside_shutdowns(shutdowns: Sequence[tuple[float, float]], gap: CommitGap) -> Iterator[tuple[int, int]]:
    """Yield the long parts of a gap in which the cluster was not shut down."""
    since_ms = gap.onset.time_ms
    for stop_ms, start_ms in (*shutdowns, (inf, inf)):
        until_ms = min(stop_ms, gap.until_ms)
        if until_ms - since_ms >= MIN_OUTAGE_MS:
            yield int(since_ms), int(until_ms)
        since_ms = max(since_ms, start_ms)


def _ends_without_working_leader(group: GroupJournals, gap: CommitGap, last_runs: Sequence[PeerRun]) -> bool:
    """Return whether the group is without a working leader when its journals end: its last leader still runs but knows
    no leader, or too many voters are down or have no leader."""
    leaderless = {run.disk.peer for run in last_runs if run.is_up and ends_leaderless(run)}
    return (
        gap.leader in leaderless or len(leaderless) + sum(not run.is_up for run in last_runs) >= group.blocking_voters
    )


# --- the peers that were down -----------------------------------------------------------------------------------------


def _ended_runs_in_outage(group: GroupJournals, gap: CommitGap, since_ms: float, until_ms: float) -> list[PeerRun]:
    """Return the runs that had ended by `until_ms`, and whose peers were not back when the outage may have begun."""
    proven_ms = max(since_ms, gap.onset.time_ms)
    if since_ms <= gap.onset.time_ms:  # otherwise this is the part after a shutdown
        since_ms = min(since_ms, gap.last_seen_ms)
    ended = [run for run in group.runs if not run.is_up and run.started_ms <= until_ms]
    # A peer that ran before the outage and in it would have noticed that others were gone.
    has_witness = any(
        run.started_ms < since_ms and (run.is_up or run.alive_ms >= since_ms + MIN_OUTAGE_MS) for run in group.runs
    )

    def was_down(run: PeerRun) -> bool:
        if run.is_end_exact:
            return run.alive_ms < until_ms
        if run.restart_ms <= until_ms:
            return True
        # It crashed at some time, but it may have been only cut off or paused until after the outage.
        if run.alive_ms >= until_ms or ends_leaderless(run):
            return False
        return run.unreachable_ms <= until_ms or (not has_witness and run.started_ms <= since_ms)

    down = [run for run in ended if group.next_start_ms(run) > max(since_ms, gap.earliest_ms) and was_down(run)]
    # A peer that restarts in an idle group saves nothing when it finds its leader. So if its next run is down too, the
    # earlier one may have nothing to do with this outage.
    quiet_starts = {(run.disk, run.started_ms) for run in down if not ends_leaderless(run)}
    down = [run for run in down if run.restart_ms > proven_ms or (run.disk, run.restart_ms) not in quiet_starts]
    return _without_former_members(group, down, gap)


def _without_former_members(group: GroupJournals, down: Sequence[PeerRun], gap: CommitGap) -> list[PeerRun]:
    """Return `down` without the old disks that may have left the group before the outage in `gap`.

    A removed voter counts in the outages that ended before its removal was requested. If the journals lack that
    request, or also have an earlier one, the voter can be named wrongly, or be left out together with the outage. The
    same holds if its last disk is missing, if a `peer replace` of it failed, or if it died before its disk recorded its
    promotion to voter. A removed learner can be named wrongly if it died just before the outage.
    """
    named = [run for run in down if run.restart_ms < inf or run.disk.name in group.group.labels]
    # The disk that died later is the likelier member, so it is judged first.
    for run in sorted((run for run in down if run not in named), key=lambda run: -run.alive_ms):
        is_recent = run.alive_ms >= gap.earliest_ms
        removals = group.request_times(Asked(removes=run.disk.peer))
        asked_later = {time_ms > gap.until_ms for time_ms in removals}
        if group.next_start_ms(run) < inf:
            # A dead disk is a member until it is replaced, but a disk between it and its known successor may be lost.
            is_named = is_recent or _count_peers(named) < group.blocking_voters
        # A request may be refused or repeated, so the requests decide only if all are on one side of the outage.
        elif asked_later == {False}:
            is_named = False
        elif asked_later == {True} and _was_disk_of_voter(group, run, gap.until_ms):
            is_named = True
        else:  # a removed peer is left out if others that outlived it explain the outage
            gone_ms = min(run.ended_by_ms, run.unreachable_ms)
            is_named = is_recent and _count_peers(one for one in down if one.alive_ms > gone_ms) < group.blocking_voters
        if is_named:
            named.append(run)
    return named


def _was_disk_of_voter(group: GroupJournals, run: PeerRun, time_ms: float) -> bool:
    """Return whether the disk of `run` calls its peer a voter, and nothing suggests that it was replaced by
    `time_ms`."""
    log = next(log for log in group.logs if log.label == run.disk.name)
    if log.disk.place.suffix == REPLACED_PEER_SUFFIX:  # the journals may lack the request, as simulated ones do
        return False
    first_start_ms = group.runs_of[log.label][0].started_ms  # an earlier request was for this disk, or an older one
    replacements = group.request_times(Asked(replaces=run.disk.peer))
    return run.disk.peer in dict(log.shape.voters) and not any(first_start_ms < ms <= time_ms for ms in replacements)


def _count_peers(runs: Iterable[PeerRun]) -> int:
    return len({run.disk.peer for run in runs})


def _disk_names(runs: Iterable[PeerRun]) -> tuple[str, ...]:
    return tuple(sorted({run.disk.name for run in runs}))


def _crashes_began_ms(group: GroupJournals, gap: CommitGap, down: Sequence[PeerRun]) -> int | None:
    """Return the earliest time at which crashes can have begun this outage, if they took the leader and its
    majority."""
    if (
        gap.last_seen_ms == inf
        or _count_peers(down) < group.blocking_voters
        or not any(run.has_crashed for run in down)
    ):
        return None
    alive_by_peer: dict[int, int] = {}
    for run in down:
        alive_by_peer[run.disk.peer] = min(run.alive_ms, alive_by_peer.get(run.disk.peer, run.alive_ms))
    majority_ran_ms = sorted(alive_by_peer.values())[group.blocking_voters - 1]
    # An idle follower's last sign of life may be very old. `earliest_ms` knows that its leader still had a majority.
    return int(max(gap.earliest_ms, min(majority_ran_ms, gap.last_seen_ms)))


# --- in words ---------------------------------------------------------------------------------------------------------


def _group_was_phrase(group: GroupJournals) -> str:
    return f"{group.title} {'were' if group.group.is_controllers else 'was'}"


def _describe_down_peers(group: GroupJournals, down: Sequence[PeerRun]) -> str:
    fates = {
        "exited with an error": _disk_names(run for run in down if run.error),
        "crashed or got killed": _disk_names(run for run in down if run.has_crashed and not run.error),
        "got stopped": _disk_names(run for run in down if run.has_stopped),
    }
    impact = "the configuration could not change" if group.group.is_controllers else "the group could take no write"
    sentences = [f"{join_words(names)} {fate}." for fate, names in fates.items() if names]
    return " ".join([*sentences, f"No leader had a majority, so {impact}."])


def _describe_cause(group: GroupJournals, pause: str, down: Sequence[PeerRun], earlier: Sequence[PeerRun] = ()) -> str:
    """Return the text for an outage's cause, from the `pause` that began it, if any, and how the runs `down` ended. The
    `earlier` runs contributed too, but their peers may be back, so they do not count as missing voters."""
    ended = list(dict.fromkeys([*down, *earlier]))
    causes = [crash_cause(ended)]
    if stopped := _disk_names(run for run in ended if run.has_stopped):
        causes.append(f"{join_words(stopped)} got stopped")
    if pause:  # only a leader records its pauses
        causes.append(f"{pause}, and no other peer took over")
    elif _count_peers(down) < group.blocking_voters:
        # These look alike on a disk. So do a peer whose disk was not read, and one that died without being missed.
        who = "other peers" if down else "peers"
        causes.append(f"{who} did not answer, and no disk says why: they may have been paused, cut off or down")
    return "; ".join(filter(None, causes))


def _past_outage(
    group: GroupJournals, gap: CommitGap, since_ms: int | None, until_ms: int, clocks: WallClocks, went_back: bool
) -> Iterator[Incident]:
    """Yield the outage that the journals show, or make probable, from `since_ms` to `until_ms`. Without `since_ms`, yield
    one with only an upper bound, if the voters crashed while no peer was left to record it."""
    down = _ended_runs_in_outage(group, gap, since_ms or gap.last_seen_ms, until_ms)
    began_ms = _crashes_began_ms(group, gap, down)
    # Without an election, the end is the last sign of life of any group, which may be an entry.
    clocks = group.clocks if gap.end else clocks
    if (start_ms := since_ms or began_ms) is None:
        return
    pause = gap.onset.cause if since_ms == gap.onset.time_ms else ""
    if clocks.is_ambiguous(start_ms):
        yield _undated_outage(group, gap, pause)
        return
    earliest_ms, latest_ms = known_time_or_none(gap.earliest_ms), known_time_or_none(gap.latest_ms)
    _, evidence, doubt, _ = gap.onset
    ending, end = "", gap.end
    if until_ms < gap.until_ms:
        ending, end = ", until the cluster was stopped", "the whole cluster was stopped"
    elif not gap.end:
        ending, end = ", with no recovery recorded", "no later election is recorded"
    cause = _describe_cause(group, pause, down)
    error_ms = clocks.error_ms(start_ms, until_ms, may_be_group_time=not gap.end)
    if clocks.error_ms(start_ms, until_ms, may_be_group_time=not gap.end, counts_delays=False):
        cause += f"; a clock was set or is off, so the length may be wrong by about {format_duration(error_ms)}"
    longest_ms = (until_ms if ending else latest_ms or until_ms) - (began_ms or 0) + error_ms
    if went_back or (since_ms and until_ms - error_ms - since_ms < MIN_OUTAGE_MS):
        lasted, since_ms = "perhaps down", None
        latest_ms = latest_ms or until_ms
        doubt = _OLD_COPIES_DOUBT if went_back else "The error of the clocks may account for all of it."
    elif since_ms:
        until_ms -= error_ms
        lasted = f"{'probably ' * bool(doubt)}down for at least {format_duration(until_ms - since_ms)}"
        # The proof may cover only the end of the outage, after the first peer was back.
        if began_ms and not ending and since_ms - began_ms >= max(MIN_OUTAGE_MS, (until_ms - since_ms) / 4):
            earliest_ms, most = began_ms, format_duration(longest_ms)
            lasted = f"down for up to {most}" if doubt else f"{lasted}, and up to {most}"
    else:
        lasted = f"down for up to {format_duration(longest_ms)}"
        earliest_ms, latest_ms = began_ms, latest_ms or until_ms + MIN_OUTAGE_MS
        evidence = f"its leader's last sign of life is at {format_time(int(gap.last_seen_ms))}"
        doubt = "A crash writes nothing, so the group may have run for most of that time, with nothing to write."
    is_explained = bool(down) and all(run.ending != "unknown" for run in down)
    advice = "It is over." if is_explained else "It is over. The peers' logs may say why they failed."
    yield Incident(
        "outage",
        f"{_group_was_phrase(group)} {lasted}{ending}",
        _describe_down_peers(group, down),
        (group.gid,),
        _disk_names(down),
        since_ms,
        until_ms if since_ms else None,
        earliest_ms,
        latest_ms,
        ongoing=not gap.end,
        advice=advice if gap.end else _ONGOING_OUTAGE_ADVICE,
        doubt=doubt,
        evidence=(evidence, end),
        cause=cause,
    )


def _undated_outage(group: GroupJournals, gap: CommitGap, pause: str) -> Incident:
    """Describe a gap that began at a time which a clock has shown twice. Its length, and the peers that were down, would
    come from comparing such times. A `pause` that began it is known without them."""
    undated = "a clock was set back, so the journals cannot date this outage"
    return Incident(
        "outage",
        f"{_group_was_phrase(group)} perhaps down{'' if gap.end else ', with no recovery recorded'}",
        "The journals seem to have a gap, but their times cannot be put in order.",
        (group.gid,),
        ongoing=not gap.end,
        advice="It is over." if gap.end else _ONGOING_OUTAGE_ADVICE,
        doubt="The error of the clocks may account for all of it.",
        cause=f"{pause}; {undated}" if pause else f"not known: {undated} or give its cause",
    )


def _ongoing_outage(
    group: GroupJournals, gap: CommitGap, last_runs: Sequence[PeerRun], state: ClusterRunState, restart_ms: float
) -> Incident:
    """Describe an outage that still lasts, or lasted until a test's teardown. `restart_ms` is when the cluster was last
    started after a shutdown, or 0."""
    down = [run for run in last_runs if not run.is_up]
    leaderless = _disk_names(run for run in last_runs if run.is_up and ends_leaderless(run))
    states = {"Not running": _disk_names(down), "Without a leader": leaderless}
    sentences = [f"{words}: {join_words(names)}." for words, names in states.items() if names]
    since_ms = inf if gap.onset.doubt else gap.onset.time_ms
    evidence = gap.onset.evidence
    exact_ends = sorted(run.alive_ms for run in down if run.is_end_exact)
    if len(exact_ends) >= group.blocking_voters and exact_ends[group.blocking_voters - 1] < since_ms:
        since_ms = max(exact_ends[group.blocking_voters - 1], gap.earliest_ms)
        evidence = f"too many voters had ended by {format_time(int(since_ms))}"
    if since_ms < restart_ms:
        since_ms = restart_ms
        evidence = f"it has had no leader since the cluster was started at {format_time(int(restart_ms))}"
    if is_undated := group.clocks.is_ambiguous(since_ms):
        since_ms = inf
        sentences.append("A clock was set back, so the journals cannot say since when.")
    # In a crash loop, an earlier run of a peer may have begun the outage.
    earlier = [] if since_ms == inf else _ended_runs_in_outage(group, gap, since_ms, inf)
    # An orderly restart during the outage is an attempt to end it, and not its cause.
    earlier = [run for run in earlier if not (run.has_stopped and run.alive_ms > since_ms)]
    # The group still worked when a majority stored its last entry.
    entry_times = sorted((log.facts.last_ms for log in group.voters), reverse=True)
    served_ms = next(iter(entry_times[group.group.size // 2 :]), 0)
    title = f"{group.title} {'are' if group.group.is_controllers else 'is'} down now"
    return Incident(
        "outage",
        title if state == "running" else f"{_group_was_phrase(group)} down when the test ended",
        " ".join(sentences),
        (group.gid,),
        _disk_names(down),
        since_ms=known_time_or_none(since_ms),
        earliest_ms=None if is_undated else known_time_or_none(min(max(gap.earliest_ms, served_ms), since_ms)),
        ongoing=True,
        evidence=(evidence,) if since_ms < inf else (),
        cause=_describe_cause(group, gap.onset.cause if since_ms == gap.onset.time_ms else "", down, earlier),
        advice=_ONGOING_OUTAGE_ADVICE if state == "running" else "",
    )
