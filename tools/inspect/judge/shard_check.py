"""The groups against the configuration, and against each other.

This finds a whole group that went back in time, which its own peers cannot show. **The rule**: a change posts its number
before any group hears of it, and comes into force only after its groups have committed their steps. What is in a stored
state has happened. What a group *may* have done is in the states and logs of its peers, if so many of them are at hand
that one belongs to each majority.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple, cast

from shardkv.tools.inspect.facts import Facts, Shard, Stage
from shardkv.tools.inspect.judge.cross_check import Group
from shardkv.tools.inspect.judge.findings import Finding, Kind, listed
from shardkv.tools.inspect.rules import RequiredStep, required_steps
from shardkv.tools.inspect.words import named, safe

ALL_BACK = "the directories of the whole group were put back from old copies"
NEWEST = "Do not start the cluster. Keep copies. Put the newest directories of {0} back, or all groups from one backup."


class InForce(NamedTuple):
    """The controllers' records as of their last entry that is certainly committed, and the moves up to there."""

    stage: Stage
    changes: tuple[tuple[int, int, int, int], ...]


def in_force(controllers: Group | None) -> InForce | None:
    """None if no controller's state can be read."""
    if controllers is None:
        return None
    found = [
        InForce(stage, disk.facts.changes)
        for disk in controllers.disks
        if disk.facts is not None
        for number, stage in enumerate(disk.facts.stages or ())
        if not number or controllers.commitment.of(stage.at) == "yes"
    ]
    return max(found, key=lambda one: one.stage.at, default=None)


def witnesses(group: Group) -> list[Facts]:
    """Peers of which at least one has everything that the group has committed. Empty if too few are at hand."""
    found = [disk.later for disk in group.disks if disk.later and (disk.later.shards is not None or disk.later.stages)]
    voting = [
        facts for facts in found if facts.mode == "voter" and not (facts.shape and group.learns(facts.shape.peer))
    ]
    return found if len(voting) > max(group.spare, 0) else []


def _stored(group: Group) -> Mapping[int, Shard]:
    """The shards in the newest stored state of a group."""
    states = [log.facts for log in group.logs if log.facts.applied and log.facts.shards is not None]
    return max(states, key=lambda facts: facts.applied or (0, 0)).shards or {} if states else {}


def _reached(peers: list[Facts], shard: int) -> tuple[int, bool]:
    """The last change of which the group may have done a step for this shard, and whether that is more than copying."""
    records = [record for facts in peers if (record := (facts.shards or {}).get(shard))]
    steps = [facts.moves[shard] for facts in peers if shard in facts.moves]
    return max([(0, False), *steps, *((record.num, record.state != "staging") for record in records)])


def shard_check(groups: Mapping[int, Group], known: InForce | None) -> Iterator[Finding]:
    """The faults between the groups of a cluster."""
    shards = {gid: _stored(group) for gid, group in groups.items() if gid}
    if 0 in groups and not (known and known.stage.due == "restore"):  # which fills the groups first
        yield from list(_before_a_rebuild(groups)) or _old_controllers(groups[0], shards)
    required = required_steps(known.changes if known else (), known.stage.current if known else None, shards)
    for gid in shards:
        peers = witnesses(groups[gid])
        missed = [
            (shard, step)
            for shard, step in sorted(required.get(gid, {}).items())
            if peers and step.is_missed(_reached(peers, shard), _serves(peers, shard))
        ]
        if missed:
            yield _old_group(groups[gid], missed, known is not None)


def _serves(peers: list[Facts], shard: int) -> bool:
    """A migrated group has no record of the shards that it gave away before."""
    return any(shard in (facts.shards or {}) or shard in facts.moves for facts in peers)


def _old_group(group: Group, missed: list[tuple[int, RequiredStep]], with_controllers: bool) -> Finding:
    reasons: dict[str, list[int]] = {}
    for shard, (num, gains, other) in missed:
        done = "gave it" if gains else "took from it"
        why = f"since change {num}, group {other} serves its" if other else f"change {num} is in force, and {done}"
        reasons.setdefault(why, []).append(shard)
    evidence = [f"{why} {named('shard', shards)}" for why, shards in reasons.items()]
    evidence.append(f"no state and no log of {listed(disk.label for disk in group.disks)} has that step")
    text = f"it is older than the other groups: it has missed the moves of {named('shard', [one[0] for one in missed])}"
    cause = ALL_BACK + ("" if with_controllers else ", or a change was cancelled with --accept-loss")
    suspects = tuple(disk.label for disk in group.disks)
    return Finding(
        "fault", "old-group", group.place, text, suspects, tuple(evidence), cause, NEWEST.format(group.place)
    )


def _old_controllers(controllers: Group, shards: Mapping[int, Mapping[int, Shard]]) -> Iterator[Finding]:
    posted = max((stage.posted for facts in witnesses(controllers) for stage in facts.stages or ()), default=None)
    ahead = {gid: max((record.num for record in held.values()), default=0) for gid, held in shards.items()}
    if posted is not None and max(ahead.values(), default=0) > posted:
        text = f"the controllers are older than the groups: they know no change after {posted}"
        evidence = tuple(f"group {gid} has done a step of change {num}" for gid, num in ahead.items() if num > posted)
        suspects = tuple(disk.label for disk in controllers.disks)
        advice, cause = (NEWEST.format("the controllers"), ALL_BACK) if posted else ("", "the controllers are new")
        yield Finding("fault", "old-group", controllers.place, text, suspects, evidence, cause, advice)


def _before_a_rebuild(groups: Mapping[int, Group]) -> Iterator[Finding]:
    """Controllers of a lower epoch than a group has seen, whatever their numbers."""
    controllers = groups[0]
    epoch = max((stage.epoch for facts in witnesses(controllers) for stage in facts.stages or ()), default=None)
    later = [
        gid for gid, group in groups.items() if epoch is not None and any(log.facts.epoch > epoch for log in group.logs)
    ]
    if later:
        text = "the controllers are older than the last rebuild: the groups refuse them"
        evidence = tuple(f"group {gid} has obeyed controllers of a later epoch" for gid in later)
        suspects = tuple(disk.label for disk in controllers.disks)
        advice = NEWEST.format("the controllers")
        yield Finding("fault", "old-group", controllers.place, text, suspects, evidence, ALL_BACK, advice)


def repair_notes(known: InForce | None, place: str) -> Iterator[Finding]:
    """The rebuilds, recoveries and restores."""
    if known is not None:
        for kind, num, text in known.stage.repairs:
            yield Finding("note", cast("Kind", kind), place, f"configuration {num}: {safe(text)}")


def frozen(groups: Mapping[int, Group], known: InForce) -> set[int]:
    """The shards that the running change has frozen, and that no stored state serves elsewhere."""
    stage = known.stage
    records = [one for group in groups.values() for one in _stored(group).items() if one[1].num > stage.current]
    served = {shard for shard, record in records if record.state == "serving"}
    return {shard for shard, record in records if record.state == "frozen"} - served


def left_frozen(group: Group, known: InForce) -> set[int]:
    """Return the shards that the group owns, but still holds frozen for a change that has ended."""
    peers = witnesses(group)
    newest = max(peers, key=lambda facts: facts.applied or (0, 0), default=None)
    if newest is None or newest.applied is None:
        return set()  # the peers at hand may only lag
    ahead = [facts for facts in peers if facts.shape and facts.shape.last.index > newest.applied.index]
    may_be_kept = {shard for facts in ahead for shard in facts.moves}  # by an entry that no stored state has yet
    owned = {shard for shard, gid in enumerate(known.stage.owners) if gid == group.gid}
    records = (newest.shards or {}).items()
    stuck = {shard for shard, record in records if record.state == "frozen" and record.num <= known.stage.current}
    return (stuck & owned) - may_be_kept


def has_a_stray_copy(group: Group, known: InForce) -> bool:
    """Whether the group may have served a shard that the configurations did not leave to it, or has had it taken away."""
    stage, peers = known.stage, [log.facts for log in group.logs]
    left = {(shard, num) for num, shard, old, _ in known.changes if old == group.gid}
    for shard, owner in enumerate(stage.owners):
        num, whole = _reached(peers, shard)
        record = _stored(group).get(shard)
        is_served = record is None or record.num < num or record.state == "serving"
        if (
            group.gid
            and owner != group.gid
            and whole
            and is_served
            and num <= stage.current
            and (shard, num) not in left
        ):
            return True
    return any(facts.revokes for facts in peers)


def change_notes(groups: Mapping[int, Group], known: InForce | None) -> Iterator[Finding]:
    """The last change, if it is unfinished or was cancelled."""
    if known is None:
        return
    stage, place = known.stage, groups[0].place
    if stage.posted > stage.current:
        evidence = []
        for gid, group in sorted(groups.items()):
            states: dict[str, list[int]] = {}
            for shard, record in _stored(group).items():
                if record.num == stage.posted:
                    states.setdefault(record.state, []).append(shard)
            evidence += [
                f"in the stored state of group {gid}: {named('shard', some)} {state}" for state, some in states.items()
            ]
        moves = f": it moves {named('shard', stage.open)}" if stage.open else ""
        text = f"change {stage.posted} is {'cancelled, but not over' if stage.cancelled else 'not finished'}{moves}"
        advice = "Nothing is lost. The controllers finish it when all groups run: see `shardkv ctrl status --dir DIR`."
        advice *= not stage.retired & stage.groups.keys()  # a recovery waits for the operator
        yield Finding("note", "unfinished-change", place, text, (), tuple(evidence), advice=advice)
    elif stage.cancelled or stage.open:
        stayed = f": {named('shard', stage.open)} did not move" if stage.open else ", after all its shards had moved"
        advice = "`shardkv inspect config-history DIR` shows when. The note stays until the next change."
        yield Finding("note", "cancelled-change", place, f"change {stage.posted} was cancelled{stayed}", advice=advice)
