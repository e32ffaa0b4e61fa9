"""The verdict's checks of old disks, which no longer belong to a member, and of the data losses that the operator has
accepted.

**The rule**: an old disk gives only a note, whatever is wrong with it. Data that it has and the cluster lacks is an
accepted loss if the cluster knows that the disk was given up. Otherwise the cluster has been rolled back to before that
disk, which is a fault.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from shardkv.places import parse_peer_name
from shardkv.tools.inspect.checks.findings import Finding
from shardkv.tools.inspect.checks.member_check import ClassifiedDisks, OldDisk
from shardkv.tools.inspect.checks.replica_check import has_lost_entries_of_old_disk
from shardkv.tools.inspect.checks.replica_group import ReplicaGroup
from shardkv.tools.inspect.checks.shard_check import CommittedConfig, may_have_stray_shard_copy
from shardkv.tools.inspect.cluster.discovery import InspectScope
from shardkv.tools.inspect.cluster.reader_client import is_address
from shardkv.tools.inspect.messages.disk_facts import InspectedDisk
from shardkv.tools.inspect.verdict import old_disk_findings


def gid_of(disk: InspectedDisk, cluster: str | None) -> int | None:
    """Return the gid of `disk`, from its directory name, or else from its owner if that belongs to `cluster`. Return
    None if neither gives one."""
    if (name := parse_peer_name(disk.place.name)) is not None:
        return name[0]
    return disk.owner.gid if disk.owner and disk.owner.cluster == cluster else None


def old_disk_notes(members: ClassifiedDisks, faults: Sequence[Finding]) -> Iterator[Finding]:
    """Yield a finding for each old disk: a note, or a fault if the disk shows that its group was rolled back. A group
    that already has one of `faults` gets no second fault."""
    faulty = {fault.place for fault in faults}
    for old in members.old:
        behind = _rolled_back_group(old, members)
        if behind is None or _is_replaced_or_removed(old, behind) or behind.place in faulty:
            yield old_disk_findings.old_disk_note(
                old, is_ahead=behind is not None, is_compared=_group_to_compare_with(old, members) is not None
            )
        else:
            yield old_disk_findings.group_rollback_fault(behind, old.disk)


def _group_to_compare_with(old: OldDisk, members: ClassifiedDisks) -> ReplicaGroup | None:
    """Return the group with which an old disk can be compared."""
    owner = old.disk.owner
    if owner is None or owner.cluster != members.cluster or old.why == "renewal":  # a renewal begins a new log
        return None
    return members.groups.get(owner.gid)


def _rolled_back_group(old: OldDisk, members: ClassifiedDisks) -> ReplicaGroup | None:
    """Return the group of the old disk `old` if that group has lost entries that the disk has, and otherwise None."""
    group = _group_to_compare_with(old, members)
    return group if group is not None and has_lost_entries_of_old_disk(group, old.disk) else None


def _is_replaced_or_removed(old: OldDisk, group: ReplicaGroup) -> bool:
    """Return whether any member of `group` knows that the disk `old` was replaced or removed."""
    owner = old.disk.owner
    assert owner is not None
    # A replacement shows in the successor's own disk, or in the voters that any member has committed.
    incarnations = [(log.shape.peer, log.shape.incarnation) for log in group.logs]
    incarnations += [member for log in group.logs for member in log.facts.members]
    is_replaced = any(peer == owner.peer and number > owner.incarnation for peer, number in incarnations)
    return is_replaced or any(log.facts.has_removed(owner.peer) for log in group.logs)


def retired_group_notes(
    known: CommittedConfig | None, disks: Sequence[InspectedDisk], cluster: str | None
) -> Iterator[Finding]:
    """Yield a note for each retired group. `disks` are the disks of those groups."""
    # Only the controllers know which groups are retired, and none of them could be read.
    if known is None:
        return
    for gid in sorted(known.records.retired):
        own = [disk for disk in disks if gid_of(disk, cluster) == gid]
        # A retired group stays in the configuration until its recovery is finished.
        yield old_disk_findings.retired_group_note(gid, own, awaits_recovery=gid in known.records.groups)


def accepted_loss_notes(
    scope: InspectScope,
    members: ClassifiedDisks,
    known: CommittedConfig | None,
    retired: Sequence[InspectedDisk],
    faults: Sequence[Finding],
) -> Iterator[Finding]:
    """Yield a note about the data loss that the operator has accepted, if there is one, with the number of lost keys.
    `retired` are the disks of retired groups."""
    # `known` is None if no controller can be read. Then only the old disks can show an accepted loss.
    gids = _former_shard_owners(members, known, retired) if known else set()
    abandoned = []
    for old in members.old:
        # If the group does not know that the disk was given up, `old_disk_notes` reports a rollback instead.
        if (group := _rolled_back_group(old, members)) is not None and _is_replaced_or_removed(old, group):
            abandoned.append(old.disk)
            gids.add(group.gid)
    # A loss that a fault has caused does not count as accepted.
    faulty = {fault.place for fault in faults}
    gids -= {gid for gid, group in members.groups.items() if group.place in faulty}

    keys = _count_lost_keys(scope, gids, has_faults=bool(faults))
    # These are the recorded acts of the operator: recoveries, `--accept-loss`, and giving up a disk.
    actions = old_disk_findings.loss_accepting_actions(known.records if known else None, abandoned)
    # `gids` may have retired groups, which are not among `members.groups`.
    revoked = any(log.facts.revokes for gid in gids & members.groups.keys() for log in members.groups[gid].logs)
    # The controllers forget `--accept-loss` at the next change. Then only the lost keys show it, or, if not all writes
    # can be read (`limits`), the entry that has revoked the shard.
    if actions or keys.total or (revoked and keys.limits):
        # Running peers do not replay their logs for a caller, so over the network a count of 0 means nothing.
        yield old_disk_findings.accepted_loss_note(actions, keys, over_network=any(map(is_address, scope.places)))


def _former_shard_owners(
    members: ClassifiedDisks, known: CommittedConfig, retired: Sequence[InspectedDisk]
) -> set[int]:
    """Return the groups in which a finished recovery or a cancelled move may have left writes behind."""
    # A retired group leaves the configuration when its recovery is finished.
    recovered = {disk.owner.gid for disk in retired if disk.owner and disk.owner.gid not in known.records.groups}
    return recovered | {gid for gid, group in members.groups.items() if may_have_stray_shard_copy(group, known)}


def _count_lost_keys(scope: InspectScope, gids: set[int], *, has_faults: bool) -> old_disk_findings.LostKeyCount:
    """Count the keys that `lost_writes` lists for the accepted losses of the groups `gids`. Unless `has_faults`, the
    lost writes in other groups count too."""
    if not gids - {0}:  # counting replays the logs, so it is skipped unless a group with shards may have such keys
        return old_disk_findings.LostKeyCount(0, set(), ())
    from shardkv.tools.inspect.lost_writes.search import lost_writes  # slow to load, and seldom needed

    lost = lost_writes(scope.given)
    limits = tuple(lost.limits)
    # A shard may have moved on. So the writes in other groups count too, unless a fault may have lost them.
    accepted = (write for write in lost.writes if write.gid in gids or not has_faults)
    total = 0
    holders: set[int] = set()
    for _, writes in groupby(accepted, key=lambda write: write.key):  # they come in the order of their keys
        total += 1
        holders |= {write.gid for write in writes}
    return old_disk_findings.LostKeyCount(total, holders, limits)
