"""The verdict, which `shardkv inspect DIR` and `verify` print. `_run_checks` lists its checks in their order.

**The rule**: "fine" means that the log and state of every given member were checked. Anything that could not be checked
is reported too, as a finding or in `Verdict.gaps`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import get_args

from shardkv.places import InitialDataSource, parse_peer_name
from shardkv.raftlog.types import RESTORED_GROUP_BASE_LOG_ID
from shardkv.tools.inspect.checks import cluster_findings, member_check, peer_check, peer_findings, shard_check
from shardkv.tools.inspect.checks.disk_runs import process_runs_by_disk_path
from shardkv.tools.inspect.checks.doubts import maybe_old_doubts
from shardkv.tools.inspect.checks.findings import (
    WHOLE_CLUSTER_PLACE,
    Finding,
    InspectedPeer,
    Severity,
    Verdict,
    VerdictResult,
)
from shardkv.tools.inspect.checks.member_check import ClassifiedDisks
from shardkv.tools.inspect.checks.replica_check import compare_replicas, revise_rollback_advice
from shardkv.tools.inspect.checks.replica_group import PeerLog, ReplicaGroup
from shardkv.tools.inspect.checks.shard_check import CommittedConfig
from shardkv.tools.inspect.cluster.collect_facts import read_disk_facts, refresh_facts, verify_disks
from shardkv.tools.inspect.cluster.discovery import InspectScope, discover_peers
from shardkv.tools.inspect.cluster.event_log import EventLogSummary, drop_false_stale_starts, read_event_log
from shardkv.tools.inspect.cluster.reader_client import is_address
from shardkv.tools.inspect.incidents.collect import collect_incidents
from shardkv.tools.inspect.messages.disk_facts import InspectedDisk
from shardkv.tools.inspect.messages.progress import ProgressCallback, no_progress
from shardkv.tools.inspect.text.formatting import Row
from shardkv.tools.inspect.text.full_journals import describe_full_journals
from shardkv.tools.inspect.timeline.peer_runs import PeerRun
from shardkv.tools.inspect.verdict import old_disk_check
from shardkv.tools.inspect.verdict.new_peer_check import excuse_if_maybe_new
from shardkv.tools.inspect.verdict.next_steps import add_next_steps

EMBEDDED_STORE_CLUSTER_ID = bytes(16).hex()
"""The cluster id of an embedded store (`shardkv.open`), which belongs to no cluster: all zeros."""


@dataclass(frozen=True)
class _CheckInputs:
    """Everything that was read from the disks, classified for the checks."""

    scope: InspectScope
    event_logs: Mapping[Path, EventLogSummary | None]
    """The summary of each place's event log, or None if it has none."""
    members: ClassifiedDisks
    known: CommittedConfig | None
    all_disks: list[InspectedDisk]
    retired: list[InspectedDisk]
    """The disks of retired groups."""
    disks: list[InspectedDisk]
    """The disks that still count: neither old nor retired."""
    runs: Mapping[Path, Sequence[PeerRun]]
    """The runs of the peer's process on each disk that has a log, keyed by place."""

    @property
    def groups(self) -> Collection[ReplicaGroup]:
        """The groups that are not retired, by ascending number."""
        return self.members.groups.values()


def judge(paths: Iterable[Path], progress: ProgressCallback = no_progress) -> Verdict:
    """Run all checks on `paths`, and return the verdict. A path is the directory of a cluster, a peer or an embedded
    store, or the address of a running peer.

    Anything that cannot be read becomes a finding, not an exception.
    """
    inputs = _read_inputs(discover_peers(paths), progress)
    return _make_verdict(inputs, _run_checks(inputs))


def _run_checks(inputs: _CheckInputs) -> list[Finding]:
    """Run all checks.

    Their order matters in two ways. A check that is given `findings` draws on all those above it. And findings of one
    severity are shown in the order in which they are added.
    """
    scope, members, known = inputs.scope, inputs.members, inputs.known

    # 1. Compare the disks. This comes first because it may renew `InspectedDisk.later`, which other checks use, and
    # because they leave out what a mismatch already explains.
    mismatches = _confirmed_disk_mismatches(inputs)
    about_old_disks = [
        *old_disk_check.old_disk_notes(members, mismatches),
        *old_disk_check.retired_group_notes(known, inputs.retired, members.cluster),
        *old_disk_check.accepted_loss_notes(scope, members, known, inputs.retired, mismatches),
    ]

    # 2. Collect what is lost or wrong.
    findings = list(_damage_findings(inputs))
    findings += members.findings
    findings += member_check.absent_member_findings(inputs.disks, scope, members.groups, known)
    findings = [excuse_if_maybe_new(one, members.groups, known) if one.kind == "missing" else one for one in findings]
    findings += mismatches
    findings += _event_log_findings(inputs.disks, inputs.groups, inputs.event_logs, mismatches)
    findings += _duplicate_disk_rollback_faults(inputs)

    # 3. Correct the advice of step 2, which looks at one peer at a time. Whether a group can still replace a peer
    # depends on all its missing, damaged and rolled-back ones together.
    for group in inputs.groups:
        findings = revise_rollback_advice(group, findings)
        count, findings = len(findings), peer_check.with_hot_copy_note(group, inputs.event_logs, findings)
        # If so many disks may be old that a write can be lost, a note is not enough. Beside a proven rollback it is.
        is_proven = any(one.kind == "rolled-back" for one in findings)
        if len(findings) > count and not is_proven and any(maybe_old_doubts(group, inputs.event_logs)):
            findings[-1] = replace(findings[-1], severity="unchecked")

    # 4. Describe the state of the cluster. `_unchecked_notes` must know whether anything is wrong so far.
    # `_with_next_steps` reads from the faults which groups are down. The notes that merely name an old disk
    # ("set-aside") wait for step 5.
    findings += (finding for finding in about_old_disks if finding.kind != "set-aside")
    findings += _unchecked_notes(scope, members, findings)
    findings += shard_check.change_notes(members.groups, known)
    findings += shard_check.repair_notes(known, "group 0")
    findings = _with_next_steps(inputs, findings)

    # 5. Add the notes on which no check depends.
    findings += peer_check.crash_notes(inputs.groups, len(inputs.disks), inputs.runs)
    findings += _benign_peer_notes(inputs, mismatches)
    findings += (finding for finding in about_old_disks if finding.kind == "set-aside")
    findings += peer_check.missing_event_log_findings(inputs.disks, inputs.event_logs)
    return findings


def _read_inputs(scope: InspectScope, progress: ProgressCallback) -> _CheckInputs:
    """Read the disks and event logs of all places in `scope`, and separate the old disks and those of retired groups
    from the rest."""
    # The event logs are read first, so that no disk is older than what its event log says.
    event_logs = {place: read_event_log(place) for place in scope.places}
    all_disks = verify_disks([*scope.places, *scope.aside], progress)
    event_logs = drop_false_stale_starts(event_logs, all_disks)

    # Only the controllers know which groups are retired. So sort once to find them, and again without those groups.
    members = member_check.classify_disks(all_disks, scope)
    known = shard_check.committed_config(members.groups.get(0))
    retired_gids = known.records.retired if known else frozenset()
    retired = [disk for disk in all_disks if old_disk_check.gid_of(disk, members.cluster) in retired_gids]
    disks = [disk for disk in all_disks if old_disk_check.gid_of(disk, members.cluster) not in retired_gids]
    if retired:
        members = member_check.classify_disks(disks, scope)

    old_places = {old.disk.place for old in members.old}
    disks = [disk for disk in disks if disk.place not in old_places]
    return _CheckInputs(
        scope,
        event_logs,
        members,
        known,
        all_disks,
        retired,
        disks,
        process_runs_by_disk_path(all_disks, members, event_logs),
    )


# --- the checks -------------------------------------------------------------------------------------------------------


def _confirmed_disk_mismatches(inputs: _CheckInputs) -> list[Finding]:
    """Return the faults that a comparison of the disks finds. If there are any while a peer is running, read the disks
    again and repeat the comparison."""
    mismatches = list(_mismatches_between_disks(inputs))
    if mismatches and any(disk.facts and disk.facts.running for disk in inputs.disks):
        refresh_facts(inputs.disks)  # a running peer may lack something only because it was read early
        mismatches = list(_mismatches_between_disks(inputs))
    return [peer_check.hint_if_maybe_live_copy(fault, inputs.groups) for fault in mismatches]


def _mismatches_between_disks(inputs: _CheckInputs) -> Iterator[Finding]:
    """Yield the faults that show only when disks are compared: first within each group, then between the groups."""
    members = inputs.members
    for group in members.groups.values():
        yield from _with_duplicate_disk_fork(list(compare_replicas(group)), members.forks.get(group.gid))
        yield from peer_check.no_usable_state_findings(group)
        yield from member_check.recreated_disk_findings(group)
    has_restore = any(
        one.local and InitialDataSource.parse(one.source).kind == "restore" for one in inputs.scope.folders
    )
    yield from shard_check.find_stale_groups(members.groups, inputs.known, has_restore=has_restore)


def _with_duplicate_disk_fork(faults: list[Finding], fork: Finding | None) -> list[Finding]:
    """Return a group's `faults` with `fork` added, unless they already report a fork. `fork` is a fork that only a
    duplicate disk of a peer shows, or None."""
    if fork is None or any(fault.kind == "forked" for fault in faults):  # one report of a fork is enough
        return faults
    # The group's other faults advise starting the peers in turn. After a fork it is too late for that.
    return [fork, *(replace(fault, advice=fork.advice) if fault.place == fork.place else fault for fault in faults)]


def _damage_findings(inputs: _CheckInputs) -> Iterator[Finding]:
    whole_clusters = {folder.path for folder in inputs.scope.folders if folder.whole}
    for disk in inputs.disks:
        yield from peer_check.damage_findings(
            disk, _group_of(disk, inputs.members), disk.place.parent in whole_clusters
        )


def _event_log_findings(
    disks: Iterable[InspectedDisk],
    groups: Iterable[ReplicaGroup],
    event_logs: Mapping[Path, EventLogSummary | None],
    mismatches: Iterable[Finding],
) -> Iterator[Finding]:
    """Yield the findings from the peers' event logs, except those that `mismatches` already cover."""
    reported = {fault.place for fault in mismatches}
    for disk in disks:
        for finding in peer_check.event_log_findings(disk, event_logs[disk.place]):
            # A rollback needs no second proof, but no mismatch says why a peer died.
            if finding.kind == "died" or finding.place not in reported:
                yield finding
    for group in groups:
        yield from peer_check.stale_disk_start_findings(group, event_logs)


def _duplicate_disk_rollback_faults(inputs: _CheckInputs) -> Iterator[Finding]:
    """Yield a fault for each group whose duplicate disks (`twins`) show that their peers were all started on old
    copies."""
    for gid, twins in inputs.members.twins.items():
        for finding in peer_check.stale_disk_start_findings(ReplicaGroup(gid, twins), inputs.event_logs):
            # The lesser findings are about single peers or a majority, and duplicate disks are not members.
            if finding.severity == "fault":
                yield finding


def _unchecked_notes(scope: InspectScope, members: ClassifiedDisks, earlier: Sequence[Finding]) -> list[Finding]:
    """Return findings for the folders that were not read. If all `earlier` findings are notes, also return findings for
    the groups that could not be compared with the others."""
    unchecked = [cluster_findings.unreadable_manifest(folder) for folder in scope.folders if folder.unreadable]
    unchecked += map(cluster_findings.folder_not_read, scope.beside)
    looks_fine = all(finding.severity == "note" for finding in earlier)
    # A lone group has none to be compared with. And these findings only serve to keep a verdict from being "fine".
    if len(members.groups) > 1 and looks_fine:
        for group in members.groups.values():
            if not shard_check.facts_if_quorum_readable(group):
                unchecked.append(cluster_findings.group_not_compared(group))
    return unchecked


def _with_next_steps(inputs: _CheckInputs, earlier: Sequence[Finding]) -> list[Finding]:
    # Retired groups matter here: a recovery reads their disks, and their peers must not run. A disk that was set aside
    # no longer stands for its peer.
    retired = [disk for disk in inputs.retired if disk.place not in inputs.scope.aside]
    return add_next_steps([*inputs.disks, *retired], inputs.scope, inputs.members, inputs.known, earlier)


def _benign_peer_notes(inputs: _CheckInputs, mismatches: Sequence[Finding]) -> Iterator[Finding]:
    """Yield the notes about conditions that are normal after a crash, except for the groups that have one of
    `mismatches`, and the disks that have one of the kind "missing"."""
    faulty = {fault.place for fault in mismatches}
    # New disks: see `recreated_disk_findings`.
    refused = {fault.place for fault in mismatches if fault.kind == "missing"}
    for group in inputs.groups:
        if group.place not in faulty:
            yield from (note for note in peer_check.replica_notes(group) if note.place not in refused)


# --- the summary ------------------------------------------------------------------------------------------------------


def _make_verdict(inputs: _CheckInputs, findings: Sequence[Finding]) -> Verdict:
    findings = [replace(finding, advice=inputs.scope.fill_dir_in_advice(finding.advice)) for finding in findings]
    findings.sort(key=lambda finding: get_args(Severity).index(finding.severity))
    worst = findings[0].severity if findings else "note"
    results: dict[Severity, VerdictResult] = {"fault": "faulty", "unchecked": "partial", "note": "fine"}
    peers = [disk for disk in inputs.disks if disk.owner and disk.owner.cluster != EMBEDDED_STORE_CLUSTER_ID]
    return Verdict(
        result=results[worst],
        cluster=None if inputs.members.cluster == EMBEDDED_STORE_CLUSTER_ID else inputs.members.cluster,
        configuration=inputs.known.records.current if inputs.known else None,
        peers=tuple(_inspected_peer(disk, inputs) for disk in inputs.all_disks),
        findings=tuple(findings),
        incidents=collect_incidents(inputs.members, inputs.known, findings, inputs.runs),
        gaps=tuple(gap for group in inputs.groups for gap in _uncompared_ranges(group)),
        trimmed=describe_full_journals(
            (disk.label, [line.time_ms for line in disk.facts.journal]) for disk in inputs.all_disks if disk.facts
        ),
        logs=peer_findings.describe_event_logs([inputs.event_logs[disk.place] for disk in peers]) if peers else "",
    )


def _uncompared_ranges(group: ReplicaGroup) -> Iterator[str]:
    """Yield sentences that say which entries of `group` could not be compared between its peers."""
    # A single log is compared with nothing, so its compacted entries do not count as a gap.
    if len(group.logs) > 1 and (last := max(map(_last_unavailable_index, group.logs))):
        yield cluster_findings.entries_not_compared_warning(group, last)
    if not any(disk.problems for disk in group.disks):  # otherwise a finding says so
        yield from group.history.uncompared_warnings()


def _last_unavailable_index(log: PeerLog) -> int:
    """Return the highest index that is compacted and cannot be read from this peer for a comparison, or 0 if there is
    none."""
    if log.shape.first == RESTORED_GROUP_BASE_LOG_ID:  # there never were entries before it
        return 0
    # The entries up to `base` are compacted. `kept` is the range of those that the peer still has in its recent past,
    # which is not compared over the network.
    if not is_address(log.disk.place) and log.facts.kept:
        return 0 if log.facts.past_reaches_restore else log.facts.kept[0] - 1
    return log.facts.base


def _group_of(disk: InspectedDisk, members: ClassifiedDisks) -> ReplicaGroup | None:
    """Find a disk's group by the name of its directory, or else by its owner."""
    # The name also serves for an unreadable disk, which has no owner.
    if gid_and_peer := parse_peer_name(disk.place.name):
        return members.groups.get(gid_and_peer[0])
    return members.groups.get(disk.owner.gid) if disk.owner else None


def _inspected_peer(disk: InspectedDisk, inputs: _CheckInputs) -> InspectedPeer:
    group = _group_of(disk, inputs.members)
    gid, peer = (disk.owner.gid, disk.owner.peer) if disk.owner else (None, None)
    running, shape = (disk.facts.running, disk.facts.shape) if disk.facts else (None, None)
    if shape is None:  # its log is unreadable, or it is a kvsrv or a folder, which have none
        return InspectedPeer(disk.label, str(disk.place), gid, peer, running)
    # What the group has committed says nothing about a duplicate or an old disk, which may be of another history.
    if group is not None and any(member is disk for member in group.disks):
        committed = group.commitment.committed_through(shape)
    else:
        committed = shape.commit
    runs = inputs.runs[disk.place]
    crashes = sum(run.has_crashed for run in runs) if runs else None  # without a journal, nothing is known
    return InspectedPeer(disk.label, str(disk.place), gid, peer, running, shape.term, shape.last, committed, crashes)


# --- for diff and verify ----------------------------------------------------------------------------------------------


def compare_group(places: Sequence[Path]) -> tuple[ReplicaGroup, list[Finding]]:
    """Read the peers of one group at `places`. Return the group, and the faults between its peers that can be found
    without comparing every record."""
    event_logs = {place: read_event_log(place) for place in places}
    disks = read_disk_facts(places)
    event_logs = drop_false_stale_starts(event_logs, disks)
    members = member_check.classify_disks(disks, InspectScope(tuple(places), (), (), ()))
    group = next(iter(members.groups.values()), ReplicaGroup(0, ()))
    if any(compare_replicas(group)) and any(log.facts.running for log in group.logs):
        refresh_facts(disks)  # as in `_confirmed_disk_mismatches`
    faults = [fault for fault in compare_replicas(group) if fault.kind != "diverged"]
    rollbacks = [
        fault for fault in _event_log_findings(disks, [group], event_logs, faults) if fault.kind == "rolled-back"
    ]
    return group, faults + rollbacks


def verify_places(
    paths: Iterable[Path], progress: ProgressCallback = no_progress
) -> tuple[list[Row], Verdict, list[str]]:
    """Run all checks on `paths`, and return the result for `verify`: a row for each place, the verdict, and a
    sentence for each group whose disks may be old copies.

    There is a row {place, findings, opened, unchecked} for each place that was read (except old disks and those of
    retired groups), then for each other place with a finding that `verify` reports. `findings` are the texts of all
    damage and of all losses. `opened` is false if there was nothing to read.
    """
    inputs = _read_inputs(discover_peers(paths), progress)
    verdict, disks = _make_verdict(inputs, _run_checks(inputs)), inputs.disks
    doubts = [doubt.sentence for group in inputs.groups for doubt in maybe_old_doubts(group, inputs.event_logs)]
    rows: dict[str, Row] = {
        str(disk.place): {"findings": list(disk.problems), "opened": disk.opened, "unchecked": []} for disk in disks
    }
    # The verdict repeats a disk's own problems as findings.
    already_listed = {(str(disk.place), text) for disk in disks for text in disk.problems}
    reported = [finding for finding in verdict.findings if _is_reported_by_verify(finding)]
    has_fault = any(finding.severity == "fault" for finding in reported)
    for finding in reported:
        if (finding.place, finding.text) not in already_listed:
            # Files that may be new or lost are listed like a loss, so that no script takes them for fine.
            may_be_lost = finding.severity == "fault" or finding.kind == "missing"
            # A place without a row, such as a group or a lost directory, counts as opened if there is a fault.
            # Otherwise `verify` would exit as if it could not reach the place, and not with the code for a fault.
            opened = has_fault or not may_be_lost
            row = rows.setdefault(finding.place, {"findings": [], "opened": opened, "unchecked": []})
            row["findings" if may_be_lost else "unchecked"].append(finding.text)
    return [{"place": place, **row} for place, row in rows.items()], verdict, doubts


def _is_reported_by_verify(finding: Finding) -> bool:
    if finding.severity == "note":
        return finding.kind == "unreadable"  # a corrupt past/ is not a fault, but it was not checked
    if finding.kind == "went-back" and finding.place == WHOLE_CLUSTER_PLACE:
        return False  # `verify_places` returns the doubt as a sentence
    return finding.kind != "died"  # an exit with an error is neither damage nor a loss


def problem_texts_by_place(paths: Iterable[Path]) -> dict[str, list[str]]:
    """Verify `paths`, and return the texts of all damage and losses, keyed by place. Places without any are left
    out."""
    return {row["place"]: row["findings"] for row in verify_places(paths)[0] if row["findings"]}
