"""Finds peers that ended at about the same time: in a clean shutdown of the cluster, which is not an incident, or by
crashing."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf

from shardkv.tools.inspect.checks.incident import Incident
from shardkv.tools.inspect.incidents.crash_causes import crash_cause
from shardkv.tools.inspect.incidents.journal_index import GroupJournals, known_time_or_none
from shardkv.tools.inspect.text.formatting import format_duration
from shardkv.tools.inspect.timeline.peer_runs import MAX_LEADER_LOSS_DETECTION_MS, PeerRun

SAME_SHUTDOWN_WINDOW_MS = 10_000
"""Peers that are stopped or started at most this far apart belong to one shutdown or start of the cluster."""
SAME_CRASH_WINDOW_MS = 1000
"""Peers whose absence is noticed at most this far apart may count as having crashed together."""


def split_at_pauses[T](items: Iterable[T], time_of: Callable[[T], float], pause_ms: int) -> list[list[T]]:
    """Sort items by time, and split them at each pause that is longer than `pause_ms`."""
    found: list[list[T]] = []
    for item in sorted(items, key=time_of):
        if not found or time_of(item) > time_of(found[-1][-1]) + pause_ms:
            found.append([])
        found[-1].append(item)
    return found


def cluster_shutdowns(groups: Sequence[GroupJournals]) -> list[tuple[float, float]]:
    """Return (start, end) in ms for each clean shutdown of all `groups`. The end is when the restarted groups have had
    time to elect leaders, or infinity if they were not restarted."""
    found = set()
    for stop_ms in {run.alive_ms for group in groups for run in group.runs if run.has_stopped}:
        latest = [runs for group in groups if (runs := group.latest_runs(stop_ms))]
        if any(run.is_up or run.lines[-1].time_ms > stop_ms for runs in latest for run in runs):
            continue
        # An idle peer that was killed later has no later line either, so most groups must show a stop.
        if 2 * sum(any(run.has_stopped for run in runs) for runs in latest) > len(latest):
            stopped = [run for runs in latest for run in runs if run.has_stopped]
            stops = split_at_pauses((run.alive_ms for run in stopped), float, SAME_SHUTDOWN_WINDOW_MS)
            starts = split_at_pauses((run.restart_ms for run in stopped), float, SAME_SHUTDOWN_WINDOW_MS)
            found.add((float(stops[-1][0]), starts[0][-1] + MAX_LEADER_LOSS_DETECTION_MS))
    return sorted(found)


def _missed_ms(run: PeerRun) -> float:
    """Return when a crashed peer was first known or seen to be gone."""
    return run.alive_ms if run.is_end_exact else run.unreachable_ms


def correlated_crashes(groups: Sequence[GroupJournals]) -> Iterator[Incident]:
    """Yield an incident for each set of peers that crashed at about the same time, and so may have a common cause.
    Crashes within one group count only if the whole group may have been down, or the peers were not restarted."""
    members = {label for group in groups for label in group.group.labels}
    gids = {run: group.gid for group in groups for run in group.runs if run.has_crashed}
    joint: list[list[PeerRun]] = []
    blackouts = (some for group in groups for some in _whole_group_crashes(group))
    for chain in split_at_pauses(blackouts, _first_restart_ms, SAME_SHUTDOWN_WINDOW_MS):
        whole = [run for some in chain for run in some]
        joint += [whole] if _crashes_overlap(whole) else chain
    # A last run that ended with an error is a fault of the verdict, and so an incident of its own.
    joint.append(
        _last_crashes([run for run in gids if run.restart_ms == inf and run.disk.name in members and not run.error])
    )
    joint = [some for some in joint if len(some) > 1]
    # Within one group, crashes that the others have seen are an outage, or were survived.
    missed = (run for run in set(gids).difference(*joint) if _missed_ms(run) < inf)
    for some in split_at_pauses(missed, _missed_ms, SAME_CRASH_WINDOW_MS):
        if len({gids[run] for run in some}) > 1 and _crashes_overlap(some):
            joint.append(some)
    yield from (_crash_incident(some, {gids[run] for run in some}, members) for some in joint)


def _first_restart_ms(crashes: Iterable[PeerRun]) -> float:
    return min(run.restart_ms for run in crashes)


def _crashes_overlap(crashes: Sequence[PeerRun]) -> bool:
    return max(run.alive_ms for run in crashes) <= _first_restart_ms(crashes)


def _last_crashes(crashes: Sequence[PeerRun]) -> list[PeerRun]:
    """Return the `crashes` that may have come together with the last one."""
    last_ms = max((run.alive_ms for run in crashes), default=0)
    return [run for run in crashes if _missed_ms(run) >= last_ms - SAME_CRASH_WINDOW_MS]


def _whole_group_crashes(group: GroupJournals) -> Iterator[list[PeerRun]]:
    """Yield a list of crashes for each time that the whole group may have been down: the crashes before a restart that
    may have found no other peer running."""
    for start_ms in sorted({run.restart_ms for run in group.runs if run.has_crashed} - {inf}):
        runs = group.latest_runs(start_ms - 1)
        if not any(run.is_up or run.alive_ms >= start_ms for run in runs):
            crashes = _last_crashes([run for run in runs if run.has_crashed and run.restart_ms < inf])
            # Idle followers that were killed in turn leave the same journals, but do not come back together.
            crashes = [run for run in crashes if run.restart_ms <= start_ms + SAME_SHUTDOWN_WINDOW_MS]
            if len(crashes) >= max(group.blocking_voters, 1 if group.group.size == len(runs) == 1 else 2):
                yield crashes


def _crash_incident(crashes: Sequence[PeerRun], gids: set[int], members: set[str]) -> Incident:
    names = sorted({run.disk.name for run in crashes})
    alive_ms, restart_ms = max(run.alive_ms for run in crashes), known_time_or_none(_first_restart_ms(crashes))
    missed_ms = known_time_or_none(max(map(_missed_ms, crashes)))
    doubt = "A crash writes nothing, so they may have ended at different times. The time holds for the last one."
    if restart_ms:
        text = f"The first one was back after at most {format_duration(restart_ms - alive_ms)}."
    else:
        text = "None has been started since."
        doubt += " Copies of running peers look the same."
    when = f"{'Probably' if missed_ms else 'Perhaps'} at the same moment."
    if all(run.is_end_exact for run in crashes):
        when = f"Within {format_duration(max(alive_ms - min(run.alive_ms for run in crashes), 1))} of each other."
        doubt = ""
    fate = "exited with an error" if all(run.error for run in crashes) else "crashed or were killed"
    return Incident(
        "ended-together",
        f"{'All ' * members.issubset(names)}{len(names)} peers {fate}{'' if restart_ms else ' in the end'}",
        f"{when} {text}",
        tuple(sorted(gids)),
        tuple(names),
        earliest_ms=alive_ms,
        latest_ms=known_time_or_none(max(run.restart_ms for run in crashes)),
        ongoing=restart_ms is None,
        doubt=doubt,
        evidence=("their journals record no stop",),
        cause=crash_cause(crashes),
    )
