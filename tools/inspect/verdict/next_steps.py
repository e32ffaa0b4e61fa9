"""The verdict's findings about shards that are not served, and about steps that the operator still has to take.

The steps come from `shardkv.tools.cluster.remote.unfinished`, as they do for `status`. Here its `ClusterSituation`
is built from disks.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Iterator, Sequence
from dataclasses import replace

from shardkv.places import parse_peer_name
from shardkv.raftlog.types import LOWEST_SERVED_LEVEL
from shardkv.store.presence import is_dir
from shardkv.tools.cluster.remote.unfinished import (
    ClusterSituation,
    gid_from_peer_name,
    lost_groups_for_rebuild,
    pending_operator_steps,
)
from shardkv.tools.inspect.checks import cluster_findings
from shardkv.tools.inspect.checks.advice import add_lost_option_to_advice
from shardkv.tools.inspect.checks.cluster_findings import UnservedReason
from shardkv.tools.inspect.checks.findings import WHOLE_CLUSTER_PLACE, Finding
from shardkv.tools.inspect.checks.member_check import ClassifiedDisks, DisksWithOwners
from shardkv.tools.inspect.checks.peer_check import is_only_state_damaged
from shardkv.tools.inspect.checks.replica_group import ReplicaGroup
from shardkv.tools.inspect.checks.shard_check import CommittedConfig, frozen_shards, shards_left_frozen
from shardkv.tools.inspect.cluster.discovery import InspectScope
from shardkv.tools.inspect.messages.disk_facts import ControllerRecords, InspectedDisk


def add_next_steps(
    disks: Sequence[InspectedDisk],
    scope: InspectScope,
    members: ClassifiedDisks,
    known: CommittedConfig | None,
    earlier: Sequence[Finding],
) -> list[Finding]:
    """Return the `earlier` findings with revised advice, followed by findings for unfinished operator steps, unserved
    shards and an old feature level.

    A step that is due is a fault, and any other step is a note. `disks` includes the disks of retired groups.
    """
    if any(group.has_custom_machine for group in members.groups.values()):
        # All advice is for the operator of a key/value cluster. Only its test runs a user's own state machine.
        return [replace(one, advice="") if one.severity == "fault" else one for one in earlier]
    now = _cluster_situation(disks, scope, members, known, earlier)
    steps = [
        Finding("fault" if step.is_due else "note", "unfinished", WHOLE_CLUSTER_PLACE, step.text, advice=step.advice)
        for step in pending_operator_steps(now)
    ]
    # Each of them was made from one group, and could not take into account that other groups are lost too.
    revised = [
        replace(one, advice=add_lost_option_to_advice(one.advice, lost_groups_for_rebuild(now))) for one in earlier
    ]
    return [*revised, *steps, *_unserved_findings(now, members, known), *_old_feature_level_findings(now)]


def _cluster_situation(
    disks: Sequence[InspectedDisk],
    scope: InspectScope,
    members: ClassifiedDisks,
    known: CommittedConfig | None,
    earlier: Sequence[Finding],
) -> ClusterSituation:
    """Build the cluster's `ClusterSituation` from its disks, and from `cluster.toml` and the controllers' records if
    those are available."""
    # An unreadable disk has no owner. No step can use it, nor a foreign, damaged or replaced one.
    ours = [(disk, disk.owner) for disk in disks if disk.owner and disk.owner.cluster == members.cluster]
    refused = {finding.place for finding in earlier if finding.kind == "replaced"}
    usable = [(disk, owner) for disk, owner in ours if not disk.damage and str(disk.place) not in refused]
    now = _situation_from_disks(usable, members, earlier)
    if known is not None:
        now = _with_controller_records(now, known.records, usable)
    # Only a folder with a readable `cluster.toml` names its cluster.
    if (folder := next((folder for folder in scope.folders if folder.cluster), None)) is not None:
        now = replace(
            now,
            folder=folder.path,
            local=folder.whole,
            source=folder.source,
            highest=folder.highest,
            controllers=folder.controllers,
        )
        # `unstarted` has the controllers' incarnations, unless the file records that they have run.
        if folder.unstarted and _are_unstarted_controllers(folder.unstarted, ours, are_down=0 in now.down):
            now = _with_unstarted_controllers(now, folder.unstarted, usable)
    return replace(now, levels=_feature_levels(members, {0, *now.members}))


def _situation_from_disks(
    usable: DisksWithOwners, members: ClassifiedDisks, earlier: Sequence[Finding]
) -> ClusterSituation:
    blocking = frozenset(_blocking_recovering_voters(members))
    # With "no-state", the logs are there, but each peer waits for a snapshot that none can send.
    without_state = {finding.place for finding in earlier if finding.kind == "no-state"}
    stateless = frozenset(gid for gid, group in members.groups.items() if group.place in without_state)
    return ClusterSituation(
        # Groups that are ahead of the controllers show that there has been a configuration.
        has_a_past=any(finding.kind == "old-group" and finding.place == "group 0" for finding in earlier),
        members=frozenset(members.groups.keys() - {0}),
        groups=frozenset(members.groups),
        down=_groups_without_majority(members, earlier) | set(map(gid_from_peer_name, blocking)) | stateless,
        stateless=stateless,
        blocking=blocking,
        running=frozenset(owner.name for _, owner in _running_disks(usable)),
        # The other places are addresses of running peers.
        on_disk={owner.name: disk.place for disk, owner in usable if is_dir(disk.place)},
    )


def _running_disks(owned: DisksWithOwners) -> DisksWithOwners:
    return [(disk, owner) for disk, owner in owned if disk.facts and disk.facts.running]


def _with_controller_records(
    now: ClusterSituation, records: ControllerRecords, usable: DisksWithOwners
) -> ClusterSituation:
    """Return `now`, updated from the records that the controllers have committed."""
    # Controllers with an outdated configuration count as lost. Those without any are new, and wait for a rebuild.
    are_outdated = now.has_a_past and records.current != 0
    return replace(
        now,
        num=records.current,
        due=records.due,
        # `targets` are the groups of a change that is not yet in force.
        members=records.targets | records.groups.keys(),
        left_out=records.left_out,
        retired=records.retired,
        recoveries=records.recoveries,
        down=now.down | ({0} if are_outdated else set()),
        returned={
            str(disk.place): owner.name for disk, owner in _running_disks(usable) if owner.gid in records.retired
        },
    )


def _are_unstarted_controllers(incarnations: Sequence[int], ours: DisksWithOwners, *, are_down: bool) -> bool:
    """Return whether the controllers with these `incarnations` were created by `ctrl renew`, and no available disk
    suggests that they have run."""
    from shardkv.ctrler.first_change import is_renewed_incarnation  # which loads most of a peer

    shapes = [disk.facts.shape for disk, owner in ours if owner.gid == 0 and disk.facts]
    # A new peer makes entry 1 itself. Any further entry is from a leader.
    # A lower incarnation is that of a controller from before the renewal.
    elected = any(shape and shape.last.index > 1 and shape.incarnation >= min(incarnations) for shape in shapes)
    # The file that names them may be an old copy. So a group that has seen a rebuild (an `epoch` above 0) is a sign
    # too. But that may have been an earlier rebuild, so it does not count if the disks show that the controllers are
    # down.
    rebuilt = not are_down and any(disk.facts and disk.facts.epoch for disk, _ in ours)
    # The controllers of a new cluster are unstarted too. Only `ctrl renew` marks their incarnations.
    return all(map(is_renewed_incarnation, incarnations)) and not elected and not rebuilt


def _with_unstarted_controllers(
    now: ClusterSituation, incarnations: Sequence[int], usable: DisksWithOwners
) -> ClusterSituation:
    """Return `now` with the controllers marked as down, and without the disks of their predecessors, which have the
    same names."""
    new = {owner.name for _, owner in usable if owner.incarnation in incarnations}
    on_disk = {name: place for name, place in now.on_disk.items() if gid_from_peer_name(name) != 0 or name in new}
    return replace(now, unstarted=incarnations, down=now.down | {0}, on_disk=on_disk)


def _feature_levels(members: ClassifiedDisks, gids: Container[int]) -> dict[int, int]:
    """Return the feature levels of these groups, as far as they are known."""
    levels = {}
    for gid, group in members.groups.items():
        level = max((log.facts.level for log in group.logs), default=0)
        if level and gid in gids:  # 0 is unknown
            levels[gid] = level
    return levels


def _groups_without_majority(members: ClassifiedDisks, earlier: Sequence[Finding]) -> frozenset[int]:
    """Return the groups in which at least half of the voters are known to have lost their logs. If no disk of a group
    could be read, one lost log is enough."""
    groups = members.groups
    lost_voters: Counter[int] = Counter()
    # An unreadable directory without a peer's name cannot be counted for any group.
    for gid, peer in filter(None, map(parse_peer_name, _peers_with_lost_logs(members, earlier))):
        is_learner = gid in groups and groups[gid].is_non_voter(peer)
        if not is_learner:
            lost_voters[gid] += 1
    # A group is not in `groups` if no disk of it could be read. Its size is 0 if none of them names the voters.
    return frozenset(gid for gid, count in lost_voters.items() if gid not in groups or 2 * count >= groups[gid].size)


def _peers_with_lost_logs(members: ClassifiedDisks, earlier: Sequence[Finding]) -> set[str]:
    """Return the names of the peers whose logs are missing or damaged."""
    lost = {name for finding in earlier if finding.kind in ("missing", "damaged") for name in finding.suspects}
    for group in members.groups.values():
        for disk in group.disks:
            # Each disk of a group has an owner: that test is for the type checker.
            if disk.label in lost and disk.owner:
                lost.remove(disk.label)  # a suspect is a directory, which need not have its peer's name
                # With an intact log, the peer still has its vote and all that it acknowledged.
                if not is_only_state_damaged(disk):
                    lost.add(disk.owner.name)
    return lost


def _blocking_recovering_voters(members: ClassifiedDisks) -> Iterator[str]:
    """Yield the names of the recovering voters of each group that has no majority without them, provided that
    `_is_membership_fully_known`."""
    for group in members.groups.values():
        # They do not vote until a leader has filled them, and without them no leader is elected. A learner has no vote
        # anyway.
        recovering = [
            log for log in group.logs if log.facts.mode == "recovering" and not group.is_non_voter(log.shape.peer)
        ]
        if _is_membership_fully_known(group) and group.lacks_majority_without(recovering):
            # Each disk of a group has an owner: the test is for the type checker.
            yield from (log.disk.owner.name for log in recovering if log.disk.owner)


def _is_membership_fully_known(group: ReplicaGroup) -> bool:
    """Return whether the logs of all members of `group` were read, so that no unread log can know of other voters. A
    group with a single voter gives False."""
    newest = group.newest
    # A log that was cut may name much older members, so a lone voter is not believed.
    if newest is None or group.size <= 1:
        return False
    # Even a learner may know of a promotion that the others lack.
    learners = {peer for peer, _ in newest.facts.last_learners}
    # `voter_sets` are the voters before and after an open change of members.
    return learners.union(*group.voter_sets) <= {log.shape.peer for log in group.logs}


def _unserved_findings(
    now: ClusterSituation, members: ClassifiedDisks, known: CommittedConfig | None
) -> Iterator[Finding]:
    """Yield findings for the shards, and for the controllers, that would be unavailable even if all peers were
    started."""
    if known is not None:  # only the controllers know which group has which shard
        for outage, shards in _unserved_shards(now, members, known).items():
            yield cluster_findings.unserved_shards(shards, outage)
    # A new client needs the configuration from the controllers, group 0. `members` includes a first change's groups.
    is_unconfigured = now.num == 0 and not now.members
    if 0 in now.down:
        yield cluster_findings.controllers_unavailable("majority")
    # Unless a rebuild or a restore is `due`, or there has been a configuration before, the cluster is only new.
    elif is_unconfigured and (now.due or now.has_a_past):
        yield cluster_findings.controllers_unavailable("configuration")


def _unserved_shards(
    now: ClusterSituation, members: ClassifiedDisks, known: CommittedConfig
) -> dict[UnservedReason, list[int]]:
    """Return the shards without service, each under the first reason that applies."""
    moving = frozen_shards(members.groups, known)
    stuck = {shard for group in members.groups.values() for shard in shards_left_frozen(group, known)}
    shards: dict[UnservedReason, list[int]] = defaultdict(list)
    for shard, gid in enumerate(known.records.owners):
        # A rebuild has gone on without the group, or a recovery has given it up.
        if gid in now.left_out | now.retired:
            shards[UnservedReason("lost")].append(shard)
        elif gid in now.down - {0}:  # as an owner, 0 is no group, and not the controllers
            shards[UnservedReason("down", gid)].append(shard)
        elif shard in moving:
            shards[UnservedReason("moving", known.records.posted)].append(shard)
        elif shard in stuck:
            shards[UnservedReason("stuck", gid)].append(shard)
    return shards


def _old_feature_level_findings(now: ClusterSituation) -> Iterator[Finding]:
    """Yield a finding if a group has not raised itself to `LOWEST_SERVED_LEVEL` yet."""
    if (level := min(now.levels.values(), default=LOWEST_SERVED_LEVEL)) < LOWEST_SERVED_LEVEL:
        yield cluster_findings.old_feature_level(level)
