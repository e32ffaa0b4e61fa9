"""Collects the incidents that show in the journals and findings that the verdict has already read. `unusual_writes`
adds those that require reading log entries."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from math import inf
from pathlib import Path

from shardkv.places import parse_peer_name, peer_name
from shardkv.raftlog.journal_lines import ElectionCause
from shardkv.tools.common.words import join_words, pluralize
from shardkv.tools.inspect.checks.disk_runs import replaced_and_removed_disk_logs
from shardkv.tools.inspect.checks.findings import WHOLE_CLUSTER_PLACE, Finding, FindingKind
from shardkv.tools.inspect.checks.incident import Incident, rank_incidents
from shardkv.tools.inspect.checks.member_check import ClassifiedDisks
from shardkv.tools.inspect.checks.shard_check import CommittedConfig
from shardkv.tools.inspect.incidents.correlated_stops import cluster_shutdowns, correlated_crashes
from shardkv.tools.inspect.incidents.journal_index import GroupJournals, known_time_or_none, wall_clocks
from shardkv.tools.inspect.incidents.outages import cluster_state, find_outages
from shardkv.tools.inspect.text.formatting import format_duration
from shardkv.tools.inspect.timeline.peer_runs import PeerRun

_FAULT_TITLES: dict[FindingKind, str] = {
    "damaged": "The disk of {} is damaged",
    "missing": "Data of {} is missing",
    "died": "{} ended with an error",
    "rolled-back": "The data of {} went back in time",
    "forked": "The peers of {} committed different entries",
    "diverged": "The states of {} differ",
    "unfinished": "An operation waits for you",
}


def collect_incidents(
    members: ClassifiedDisks,
    known: CommittedConfig | None,
    findings: Sequence[Finding],
    runs: Mapping[Path, Sequence[PeerRun]],
) -> tuple[Incident, ...]:
    """Return the incidents in the journals and among the findings, the worst first."""
    groups = [
        GroupJournals(group, replaced_and_removed_disk_logs(group, members), runs) for group in members.groups.values()
    ]
    found = [_fault_incident(finding, members) for finding in findings if finding.severity == "fault"]
    found += _unserved_shard_incidents(findings)
    periods = {group: list(_needed_periods(group, known)) for group in groups}
    needed = [group for group in groups if any(until_ms == inf for _, until_ms in periods[group])]
    # An earlier run has later times if the clock was set back.
    end_ms = max((runs[-1].alive_ms for group in needed for runs in group.runs_of.values()), default=0)
    clocks = wall_clocks(groups)
    state = cluster_state(needed)
    stops = cluster_shutdowns(needed)
    for group in groups:
        if group.voters:
            went_back = _went_back(group, findings)
            outages = find_outages(group, periods[group], stops, end_ms, state, clocks, went_back=went_back)
            found += dict.fromkeys(outages)  # those that cannot be dated look alike
            found += _disk_full_incidents(group)
            found += _isolated_leader_incidents(group, findings)
    found += correlated_crashes(groups)
    return rank_incidents(found)


def _went_back(group: GroupJournals, findings: Sequence[Finding]) -> bool:
    """Return whether so many voters' disks are old copies that the journals may lack a majority that has served."""
    rollbacks = (one for one in findings if one.kind in ("rolled-back", "went-back", "old-group"))
    # The finding about the whole cluster is only a suspicion, which any copy of running peers can raise.
    old = {name for finding in rollbacks if finding.place != WHOLE_CLUSTER_PLACE for name in finding.suspects}
    return sum(log.label in old for log in group.voters) >= group.blocking_voters


def _needed_periods(group: GroupJournals, known: CommittedConfig | None) -> Iterator[tuple[float, float]]:
    """Yield (since, until) for each period in which the group owned a shard, or one was moving to or from it. The
    controllers are always needed, and so is a group while the configuration is unknown."""
    # The controllers' disks that were read may be behind, and then they do not know the group's last move.
    moved_in = max((shard.num for log in group.logs for shard in (log.facts.shards or {}).values()), default=0)
    if not group.gid or known is None or moved_in > known.records.posted:
        yield 0, inf
        return
    records = known.records
    since_ms: float | None = 0
    # The oldest change has no predecessor here, so a group that it does not mention may have left long before it.
    last_entry_ms = max((log.facts.last_ms for log in group.logs), default=0)
    for at, change in enumerate(change for change in known.times if change.num <= records.posted):
        if since_ms is None and group.gid in change.owners | change.targets:
            since_ms = change.begun_ms
        if since_ms is not None and change.num <= records.current and group.gid not in change.owners:
            yield since_ms, change.in_force_ms if at else min(change.in_force_ms, last_entry_ms)
            since_ms = None
    if since_ms is not None:
        # Without a history, the last entry is the only sign of when a group has left.
        has_left = not known.times and group.gid not in {*records.groups, *records.targets}
        yield since_ms, last_entry_ms if has_left else inf


def _capitalize_first(text: str) -> str:
    return f"{text[:1].upper()}{text[1:]}"


def _fault_incident(finding: Finding, members: ClassifiedDisks) -> Incident:
    name = finding.place.rpartition("/")[2]
    gids = {
        gid for gid, group in members.groups.items() if group.place == name or {*group.labels} & {*finding.suspects}
    }
    gids |= {parts[0] for parts in map(parse_peer_name, finding.suspects) if parts}
    has_place = finding.place != WHOLE_CLUSTER_PLACE and (gids or finding.suspects)
    return Incident(
        "fault",
        _FAULT_TITLES.get(finding.kind, "A fault in {}").format(name if has_place else "the cluster"),
        f"{finding.text}.",
        tuple(sorted(gids)),
        finding.suspects,
        evidence=finding.evidence,
        cause=finding.cause,
        advice=finding.advice,
        finding=finding.kind,
    )


def _unserved_shard_incidents(findings: Sequence[Finding]) -> Iterator[Incident]:
    changes = [finding for finding in findings if finding.kind == "unfinished-change"]
    for finding in findings:
        if finding.kind == "not-served":
            yield Incident(
                "not-served",
                _capitalize_first(finding.text),
                " ".join(f"{_capitalize_first(change.text)}." for change in changes),
                ongoing=True,
                evidence=tuple(text for one in (finding, *changes) for text in one.evidence),
                advice=" ".join(one.advice for one in (finding, *changes) if one.advice),
            )


def _disk_full_incidents(group: GroupJournals) -> Iterator[Incident]:
    """Yield an incident for each period in which so many voters were short of disk space that the group could not
    accept a put."""
    changes: list[tuple[float, bool, str]] = []
    for run in group.runs:
        lines = [line for line in run.lines if line.name in ("no space", "space again")]
        if lines and any(run.disk.name == log.label for log in group.voters):
            changes += ((line.time_ms, line.name == "no space", run.disk.name) for line in lines)
            # A new process begins without the alarm.
            changes.append((inf if run.restart_ms == inf else run.alive_ms + 1, False, run.disk.name))
    latest = {name: is_short for time_ms, is_short, name in sorted(changes) if time_ms < inf}
    still = sorted(name for name, is_short in latest.items() if is_short)
    advice = f"Make room. Still short of space: {join_words(still)}." if still else ""
    short: set[str] = set()
    since_ms = None
    for time_ms, is_short, name in sorted(changes):
        names = tuple(sorted(short))
        short = short | {name} if is_short else short - {name}
        if len(short) >= group.blocking_voters:
            since_ms = since_ms or int(time_ms)
        elif since_ms:
            until_ms = known_time_or_none(time_ms)
            lasted = f" for {format_duration(until_ms - since_ms)}" if until_ms else ""
            title = f"{group.title} had no disk space for puts{lasted}"
            text = f"{join_words(names)} ran short of space. A group then refuses puts, but still accepts deletes."
            times = since_ms, until_ms, since_ms, until_ms
            yield Incident("no-space", title, text, (group.gid,), names, *times, until_ms is None, advice=advice)
            since_ms = None


def _isolated_leader_incidents(group: GroupJournals, findings: Sequence[Finding]) -> Iterator[Incident]:
    """Yield an incident for each leader that was deposed after an election timeout, and still has entries that will be
    dropped."""
    doomed = {finding.place for finding in findings if finding.kind == "uncommitted"}
    for log in (log for log in group.voters if str(log.disk.place) in doomed):
        last = log.shape.last
        later = (term for number, term in sorted(group.terms.items()) if number > last.term and term.lines)
        new, old = next(later, None), group.terms[last.term]
        if (
            old.leader == log.shape.peer
            and new
            and new.leader is not None
            and ElectionCause.TIMEOUT in new.causes.values()
        ):
            entries = pluralize(last.index - group.group.commitment.committed_through(log.shape), "entry", "entries")
            successor, elected_ms = peer_name(group.gid, new.leader), new.lines[0].time_ms
            yield Incident(
                "lost-contact",
                f"The leader of group {group.gid} lost contact with its followers",
                f"{log.label} still ran and took {entries}, but reached no majority. {successor} was elected.",
                (group.gid,),
                (log.label,),
                min(log.facts.last_ms or elected_ms, elected_ms),
                elected_ms,
                known_time_or_none(old.heartbeat_ms),
                evidence=(f"{successor} heard no heartbeat for an election timeout",),
                cause="it was cut off or paused, or its machine went down",
                advice="Nothing: no client was told that these entries succeeded, and the peer drops them when it is back.",
            )
