"""The check of the groups against the configuration, and against each other.

It detects a rollback of a whole group, which that group's own peers cannot reveal. **The rule**: the controllers record
a change's number before any group hears of the change, and the change takes effect only after the groups have committed
their steps. Whatever is in a stored state has happened. Everything that a group *may* have done is in the states and
logs of its peers, provided that enough of them were read to overlap every majority.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from shardkv.tools.inspect.checks import cluster_findings
from shardkv.tools.inspect.checks.findings import Finding
from shardkv.tools.inspect.checks.replica_group import ReplicaGroup
from shardkv.tools.inspect.consistency_rules import RequiredMoveStep, recorded_since, required_move_steps
from shardkv.tools.inspect.messages.disk_facts import ChangeTimes, ControllerRecords, DiskFacts, ShardFacts


class CommittedConfig(NamedTuple):
    """The controllers' records (`records`) as of their last entry that is certainly committed. `changes` has the shard
    moves that the same disk lists, as (change, shard, old gid, new gid). They and `times` may include those of later,
    uncommitted entries."""

    records: ControllerRecords
    changes: tuple[tuple[int, int, int, int], ...]
    times: tuple[ChangeTimes, ...]


def committed_config(controllers: ReplicaGroup | None) -> CommittedConfig | None:
    """Return the controllers' newest committed records, or None if no controller's state can be read."""
    if controllers is None:
        return None
    committed = []
    for disk in controllers.disks:
        if disk.facts is None:
            continue
        for number, stored in enumerate(disk.facts.stages or ()):
            # The first stage is the stored state.
            if number == 0 or controllers.commitment.commit_status(stored.at) == "yes":
                committed.append(CommittedConfig(stored, disk.facts.changes, disk.facts.change_times))
    return max(committed, key=lambda records: records.records.at, default=None)


def facts_if_quorum_readable(group: ReplicaGroup) -> list[DiskFacts]:
    """Return the facts of the group's peers that have a usable state, if they include enough voters to overlap every
    majority. At least one of them then has each committed entry. Otherwise return an empty list."""
    # `later` is the last reading of a disk. A usable state gives `shards` in a shard group, and `stages` in a
    # controller.
    with_state = [
        disk.later for disk in group.disks if disk.later and (disk.later.shards is not None or disk.later.stages)
    ]
    # A recovering or forming peer may lack what it has acknowledged, and a learner is part of no majority.
    voting = [
        facts
        for facts in with_state
        if facts.mode == "voter" and not (facts.shape and group.is_non_voter(facts.shape.peer))
    ]
    # `fault_tolerance` is the largest minority. Any larger set of voters overlaps every majority. It is -1 if no disk
    # names the voters, as with a kvsrv, and then one peer is still needed.
    return with_state if len(voting) > max(group.fault_tolerance, 0) else []


def _stored_shards(group: ReplicaGroup) -> Mapping[int, ShardFacts]:
    """Return the shards in the newest stored state of a group."""
    # `applied` is None if the state is unusable. `shards` is None also for a controller, or if the log does not
    # continue it.
    states = [log.facts for log in group.logs if log.facts.applied and log.facts.shards is not None]
    if not states:
        return {}
    return max(states, key=lambda facts: facts.applied or (0, 0)).shards or {}


def latest_move_step_of_shard(peers: list[DiskFacts], shard: int) -> tuple[int, bool]:
    """Return (change number, is past copying) for the latest move step of `shard` in the states or logs of `peers`. The
    flag is false if the shard is only being copied in. Returns (0, False) if there is no step."""
    # `shards` are from the stored state, and `moves` from the entries after it. A "staging" shard is still being
    # copied.
    records = [record for facts in peers if (record := (facts.shards or {}).get(shard))]
    steps = [facts.moves[shard] for facts in peers if shard in facts.moves]
    return max([(0, False), *steps, *((record.num, record.state != "staging") for record in records)])


def find_stale_groups(
    groups: Mapping[int, ReplicaGroup], known: CommittedConfig | None, *, has_restore: bool = False
) -> Iterator[Finding]:
    """Yield a fault for each group, including the controllers, whose disks are older than the other groups show they
    must be.

    `has_restore` says that cluster.toml records an unfinished restore, of which the controllers may not have heard yet.
    """
    # Group 0 is the controllers, which have no shards.
    shards = {gid: _stored_shards(group) for gid, group in groups.items() if gid != 0}
    is_restoring = known is not None and (known.records.due == "restore" or (has_restore and not known.records.posted))
    if 0 in groups and not is_restoring:  # a restore fills the groups first, so they are rightly ahead
        # Controllers from before a rebuild may lack changes too. They get one fault, which names the rebuild.
        yield from list(_old_controller_epoch_findings(groups)) or _stale_controller_findings(groups[0], shards)
    # Without controllers (`known` is None), a group is still shown to be old if another has taken over its shard.
    required = required_move_steps(known.changes if known else (), known.records.current if known else None, shards)
    for gid in shards:
        peers = facts_if_quorum_readable(groups[gid])  # fewer peers may only lag
        if peers and (missed := missing_move_steps(gid, peers, required.get(gid, {}), known)):
            yield cluster_findings.stale_group(groups[gid], missed, with_controllers=known is not None)


def missing_move_steps(
    gid: int, peers: list[DiskFacts], required: Mapping[int, RequiredMoveStep], known: CommittedConfig | None
) -> list[tuple[int, RequiredMoveStep]]:
    """Return (shard, step) for each `required` move step that is missing from `peers`, the disks of group `gid`."""
    since = recorded_since(gid, peers, known.records if known else None)
    return [
        (shard, step)
        for shard, step in sorted(required.items())
        if step.is_missed(latest_move_step_of_shard(peers, shard), since)
    ]


def knows_shard(peers: list[DiskFacts], shard: int) -> bool:
    """Return whether the state or the log of any of `peers` mentions `shard`."""
    return any(shard in (facts.shards or {}) or shard in facts.moves for facts in peers)


def _possibly_committed_records(controllers: ReplicaGroup) -> list[ControllerRecords]:
    """Return all versions of their records that the controllers may have committed, or an empty list if too few
    controllers were read to know."""
    return [records for facts in facts_if_quorum_readable(controllers) for records in facts.stages or ()]


def _stale_controller_findings(
    controllers: ReplicaGroup, shards: Mapping[int, Mapping[int, ShardFacts]]
) -> Iterator[Finding]:
    """Report it if a shard group has done a step of a change that the controllers have no record of."""
    if not (all_records := _possibly_committed_records(controllers)):
        return
    posted = max(records.posted for records in all_records)
    ahead = {}
    for gid, held in shards.items():
        last_change = max((record.num for record in held.values()), default=0)
        if last_change > posted:
            ahead[gid] = last_change
    if ahead:
        yield cluster_findings.stale_controllers(controllers, posted, ahead)


def _old_controller_epoch_findings(groups: Mapping[int, ReplicaGroup]) -> Iterator[Finding]:
    """Report controllers of a lower epoch than a group has seen, whatever the numbers of their changes."""
    if not (all_records := _possibly_committed_records(groups[0])):
        return
    # Each rebuild of the controllers raises the epoch, and the groups store the one that they obey.
    epoch = max(records.epoch for records in all_records)
    ahead = []
    for gid, group in groups.items():
        if any(log.facts.epoch > epoch for log in group.logs):
            ahead.append(gid)
    if ahead:
        yield cluster_findings.controllers_before_rebuild(groups[0], ahead)


def repair_notes(known: CommittedConfig | None, place: str) -> Iterator[Finding]:
    """Yield a note for each rebuild, recovery and restore."""
    if known is not None:
        for kind, num, text in known.records.repairs:
            yield cluster_findings.recorded_repair(place, kind, num, text)


def frozen_shards(groups: Mapping[int, ReplicaGroup], known: CommittedConfig) -> set[int]:
    """Return the shards that the running change has frozen, and that no stored state serves elsewhere."""
    records: list[tuple[int, ShardFacts]] = []
    for group in groups.values():
        records += [
            (shard, record) for shard, record in _stored_shards(group).items() if record.num > known.records.current
        ]
    served = {shard for shard, record in records if record.state == "serving"}
    return {shard for shard, record in records if record.state == "frozen"} - served


def shards_left_frozen(group: ReplicaGroup, known: CommittedConfig) -> set[int]:
    """Return the shards that the group owns, but still holds frozen for a change that has ended."""
    peers = facts_if_quorum_readable(group)
    newest = max(peers, key=lambda facts: facts.applied or (0, 0), default=None)
    if newest is None or newest.applied is None:
        return set()  # the peers at hand may only lag
    # A step that thaws the shard may be in a log that goes beyond that state. `moves` has the shards with unapplied
    # steps.
    ahead = [facts for facts in peers if facts.shape and facts.shape.last.index > newest.applied.index]
    may_be_kept = {shard for facts in ahead for shard in facts.moves}
    owned = {shard for shard, gid in enumerate(known.records.owners) if gid == group.gid}
    records = (newest.shards or {}).items()
    # A greater number is that of a change which still runs, and rightly keeps the shard frozen.
    stuck = {shard for shard, record in records if record.state == "frozen" and record.num <= known.records.current}
    return (stuck & owned) - may_be_kept


def may_have_stray_shard_copy(group: ReplicaGroup, known: CommittedConfig) -> bool:
    """Return whether the group may have served a shard that the configurations assign to another group, outside an
    ordinary move, or has had its copy of a shard revoked by `--accept-loss`."""
    peers = [log.facts for log in group.logs]
    handed_over = {(shard, num) for num, shard, source, _ in known.changes if source == group.gid}
    for shard, owner in enumerate(known.records.owners):
        if group.gid in (0, owner):  # the controllers have no shards, and the owner's copy is the right one
            continue
        num, is_past_copying = latest_move_step_of_shard(peers, shard)
        record = _stored_shards(group).get(shard)
        is_only_in_log = record is None or record.num < num  # so no stored state shows what the step has left
        is_serving = record is not None and record.state == "serving"
        may_have_served = is_past_copying and (is_only_in_log or is_serving)
        # The step belongs to a change that still runs, or it gave the shard away.
        is_ordinary_move = num > known.records.current or (shard, num) in handed_over
        if may_have_served and not is_ordinary_move:
            return True
    # A copy that `--accept-loss` has revoked is gone from the state. Only the entry that deleted it shows it.
    return any(facts.revokes for facts in peers)


def change_notes(groups: Mapping[int, ReplicaGroup], known: CommittedConfig | None) -> Iterator[Finding]:
    """Yield a note on the last change, if it is unfinished or was cancelled."""
    if known is None:
        return
    records = known.records
    if records.posted > records.current:
        yield cluster_findings.unfinished_change(groups[0].place, records, _change_progress(groups, records.posted))
    # `open` shards are not where the last change wanted them. A late cancel leaves none. And a shard whose keys would
    # belong to no group stays without a cancel, which the controllers report as cancelled too.
    elif records.cancelled or records.open:
        yield cluster_findings.cancelled_change(groups[0].place, records)


def _change_progress(groups: Mapping[int, ReplicaGroup], num: int) -> dict[tuple[int, str], list[int]]:
    """Return the shards whose last stored move step belongs to change `num`, keyed by (gid, shard state)."""
    shards: dict[tuple[int, str], list[int]] = {}
    for gid, group in sorted(groups.items()):
        for shard, record in _stored_shards(group).items():
            if record.num == num:
                shards.setdefault((gid, record.state), []).append(shard)
    return shards
