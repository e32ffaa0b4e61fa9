"""Finds peers that ended at about the same time: in a clean shutdown of the cluster, which is not an incident, or by
crashing."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf
from typing import NamedTuple, TypeVar

from shardkv.tools.inspect.checks.incident import Incident
from shardkv.tools.inspect.incidents.crash_causes import crash_cause
from shardkv.tools.inspect.incidents.journal_index import GroupJournals, known_time_or_none
from shardkv.tools.inspect.text.formatting import format_duration
from shardkv.tools.inspect.timeline.peer_runs import MAX_LEADER_LOSS_DETECTION_MS, PeerRun

SAME_SHUTDOWN_WINDOW_MS = 10_000
"""Peers that are stopped or started at most this far apart belong to one shutdown or start of the cluster."""
SAME_CRASH_WINDOW_MS = 1000
"""Peers whose absence is noticed at most this far apart may count as having crashed together."""

T = TypeVar("T")


def split_at_pauses(items: Iterable[T], time_of: Callable[[T], float], pause_ms: int) -> list[list[T]]:
    """Sort items by time, and split them at each pause that is longer than `pause_ms`."""
    found: list[list[T]] = []
    for item in sorted(items, key=time_of):
        if not found or time_of(item) > time_of(found[-1][-1]) + pause_ms:
            found.append([])
        found[-1].append(item)
    return found


def _latest_run_finder(group: GroupJournals) -> Callable[[float], list[PeerRun]]:
    """Return a function that finds each disk's latest run at a time."""

    def at(time_ms: float) -> list[PeerRun]:
        begun = (runs for runs in group.runs_of.values() if runs[0].started_ms <= time_ms)
        return [runs[bisect_right(runs, time_ms, key=lambda run: run.restart_ms)] for runs in begun]

    return at


def cluster_shutdowns(groups: Sequence[GroupJournals]) -> list[tuple[float, float]]:
    """Return (start, end) in ms for each clean shutdown of all `groups`. The end is when the restarted groups have had
    time to elect leaders, or infinity if they were not restarted."""
    found = set()
    finders = [_latest_run_finder(group) for group in groups]
    for stop_ms in {run.alive_ms for group in groups for run in group.runs if run.has_stopped}:
        latest = [runs for at in finders if (runs := at(stop_ms))]
        if any(run.is_up or run.lines[-1].time_ms > stop_ms for runs in latest for run in runs):
            continue
        # An idle peer that was killed later has no later line either, so most groups must show a stop.
        stopped = [[run for run in runs if run.has_stopped] for runs in latest]
        if 2 * sum(map(bool, stopped)) > len(stopped):
            stops = split_at_pauses((run.alive_ms for runs in stopped for run in runs), float, SAME_SHUTDOWN_WINDOW_MS)
            starts = split_at_pauses(
                (run.restart_ms for runs in stopped for run in runs), float, SAME_SHUTDOWN_WINDOW_MS
            )
            found.add((float(stops[-1][0]), starts[0][-1] + MAX_LEADER_LOSS_DETECTION_MS))
    return sorted(found)


class _Crash(NamedTuple):
    """A run of the group `gid` that has crashed. `missed_ms` is when it was first known or seen to be gone."""

    gid: int
    run: PeerRun
    alive_ms: int
    missed_ms: float
    restart_ms: float


def _crash_of_run(group: GroupJournals, run: PeerRun) -> _Crash:
    return _Crash(
        group.gid, run, run.alive_ms, run.alive_ms if run.is_end_exact else run.unreachable_ms, run.restart_ms
    )


def correlated_crashes(groups: Sequence[GroupJournals]) -> Iterator[Incident]:
    """Yield an incident for each set of peers that crashed at about the same time, and so may have a common cause.
    Crashes within one group count only if the whole group may have been down, or the peers were not restarted."""
    members = {label for group in groups for label in group.group.labels}
    crashes = {_crash_of_run(group, run) for group in groups for run in group.runs if run.has_crashed}
    # A last run that ended with an error is a fault of the verdict, and so an incident of its own.
    final = [one for one in crashes if one.restart_ms == inf and one.run.disk.name in members and not one.run.error]
    last_ms = max((one.alive_ms for one in final), default=0)
    joint: list[list[_Crash]] = []
    blackouts = (some for group in groups for some in _whole_group_crashes(group))
    for chain in split_at_pauses(blackouts, _first_restart_ms, SAME_SHUTDOWN_WINDOW_MS):
        whole = [one for some in chain for one in some]
        joint += [whole] if _crashes_overlap(whole) else chain
    joint.append([one for one in final if one.missed_ms >= last_ms - SAME_CRASH_WINDOW_MS])
    joint = [some for some in joint if len(some) > 1]
    # Within one group, crashes that the others have seen are an outage, or were survived.
    missed = (one for one in crashes.difference(*joint) if one.missed_ms < inf)
    for some in split_at_pauses(missed, lambda one: one.missed_ms, SAME_CRASH_WINDOW_MS):
        if len({one.gid for one in some}) > 1 and _crashes_overlap(some):
            joint.append(some)
    yield from (_crash_incident(some, members) for some in joint)


def _first_restart_ms(crashes: Iterable[_Crash]) -> float:
    return min(one.restart_ms for one in crashes)


def _crashes_overlap(crashes: Sequence[_Crash]) -> bool:
    return max(one.alive_ms for one in crashes) <= _first_restart_ms(crashes)


def _whole_group_crashes(group: GroupJournals) -> Iterator[list[_Crash]]:
    """Yield a list of crashes for each time that the whole group may have been down: the crashes before a restart that
    may have found no other peer running."""
    latest_at = _latest_run_finder(group)
    for start_ms in sorted({run.restart_ms for run in group.runs if run.has_crashed} - {inf}):
        runs = latest_at(start_ms - 1)
        if not any(run.is_up or run.alive_ms >= start_ms for run in runs):
            crashes = [_crash_of_run(group, run) for run in runs if run.has_crashed and run.restart_ms < inf]
            last_ms = max((one.alive_ms for one in crashes), default=0)
            # Idle followers that were killed in turn leave the same journals, but do not come back together.
            crashes = [
                one
                for one in crashes
                if one.missed_ms >= last_ms - SAME_CRASH_WINDOW_MS
                and one.restart_ms <= start_ms + SAME_SHUTDOWN_WINDOW_MS
            ]
            if len(crashes) >= max(group.blocking_voters, 1 if group.group.size == len(runs) == 1 else 2):
                yield crashes


def _crash_incident(crashes: Sequence[_Crash], members: set[str]) -> Incident:
    names = sorted({one.run.disk.name for one in crashes})
    alive_ms, restart_ms = max(one.alive_ms for one in crashes), known_time_or_none(_first_restart_ms(crashes))
    missed_ms = known_time_or_none(max(one.missed_ms for one in crashes))
    doubt = "A crash writes nothing, so they may have ended at different times. The time holds for the last one."
    if restart_ms:
        text = f"The first one was back after at most {format_duration(restart_ms - alive_ms)}."
    else:
        text = "None has been started since."
        doubt += " Copies of running peers look the same."
    when = f"{'Probably' if missed_ms else 'Perhaps'} at the same moment."
    if all(one.run.is_end_exact for one in crashes):
        when = f"Within {format_duration(max(alive_ms - min(one.alive_ms for one in crashes), 1))} of each other."
        doubt = ""
    fate = "exited with an error" if all(one.run.error for one in crashes) else "crashed or were killed"
    return Incident(
        "ended-together",
        f"{'All ' * members.issubset(names)}{len(names)} peers {fate}{'' if restart_ms else ' in the end'}",
        f"{when} {text}",
        tuple(sorted({one.gid for one in crashes})),
        tuple(names),
        earliest_ms=alive_ms,
        latest_ms=known_time_or_none(max(one.restart_ms for one in crashes)),
        ongoing=restart_ms is None,
        doubt=doubt,
        evidence=("their journals record no stop",),
        cause=crash_cause([one.run for one in crashes]),
    )
