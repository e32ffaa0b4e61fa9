"""The runs of the peers (each from a start to the next stop or crash) on the disks that a verdict has read. See
`timeline.peer_runs`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from shardkv.tools.common.words import join_words
from shardkv.tools.inspect.checks.member_check import ClassifiedDisks
from shardkv.tools.inspect.checks.replica_group import PeerLog, ReplicaGroup
from shardkv.tools.inspect.cluster.discovery import canonical_peer_path
from shardkv.tools.inspect.cluster.event_log import EventLogSummary
from shardkv.tools.inspect.cluster.known_ends import KnownProcessExit, known_process_exits
from shardkv.tools.inspect.messages.disk_facts import InspectedDisk
from shardkv.tools.inspect.timeline.peer_runs import DiskRunEvidence, PeerRun, find_runs


def replaced_and_removed_disk_logs(group: ReplicaGroup, members: ClassifiedDisks) -> list[PeerLog]:
    """Return the logs on a group's replaced and removed disks. Other old disks are left out, because they may belong to
    a different history."""
    old = (one.disk for one in members.old if one.why in ("replaced", "removed"))
    return ReplicaGroup(group.gid, [disk for disk in old if disk.owner and disk.owner.gid == group.gid]).logs


def process_runs_by_disk_path(
    disks: Iterable[InspectedDisk], members: ClassifiedDisks, events: Mapping[Path, EventLogSummary | None]
) -> dict[Path, Sequence[PeerRun]]:
    """Return the peer's runs (from start to stop or crash) for each of `disks` that has a log, by path. `events` has
    the summary of each peer's event log."""
    histories = [[*group.logs, *replaced_and_removed_disk_logs(group, members)] for group in members.groups.values()]
    in_a_group = {log.disk.place for logs in histories for log in logs}
    # The other disks, such as twins, say nothing about each other.
    histories += ([log] for log in ReplicaGroup(0, list(disks)).logs if log.disk.place not in in_a_group)
    runs: dict[Path, Sequence[PeerRun]] = {}
    for logs in histories:
        records = {log.disk.place: _run_evidence_of_disk(log, events.get(log.disk.place)) for log in logs}
        by_disk = find_runs(list(records.values())).by_disk
        runs |= {place: by_disk[record] for place, record in records.items()}
    return runs


def _run_evidence_of_disk(log: PeerLog, events: EventLogSummary | None) -> DiskRunEvidence:
    facts, owner, place = log.facts, log.disk.owner, log.disk.place
    # The event log is found by the directory's name. If the directory is named after another peer, so is the event log.
    ends = known_process_exits(place, events) if owner and owner.name == canonical_peer_path(place).name else []
    if facts.failed and facts.journal and not (events and events.dead):
        # The peer could not log its error, but the database has a mark of it.
        text = f"a commit to {join_words(f'{name}/' for name in facts.failed)} failed"
        ends.append(KnownProcessExit("error", facts.journal[-1].time_ms, text, is_exact=False))
    # The time may come from an entry of an earlier term. That is harmless: the last term's leader ran even later.
    entry_times = {log.shape.last.term: facts.last_ms}
    incarnation = owner.incarnation if owner else 0
    return DiskRunEvidence(log.label, log.shape.peer, incarnation, facts.running, facts.journal, entry_times, ends)
