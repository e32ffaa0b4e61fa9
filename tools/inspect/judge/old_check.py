"""The disks that no longer count, and the losses that the operator has accepted.

**The rule**: an old disk is a note, whatever is wrong with it. What it has and the cluster lacks is an accepted loss if the
cluster knows that the disk was given up. If it does not know that, the cluster has gone back behind it, which is a fault.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from shardkv.places import split_name
from shardkv.tools.inspect.ask.reader import is_address
from shardkv.tools.inspect.ask.scope import Scope
from shardkv.tools.inspect.facts import Disk
from shardkv.tools.inspect.judge.cross_check import OLD_COPY, Group, lacks_what_it_had
from shardkv.tools.inspect.judge.findings import TOGETHER, Finding, listed
from shardkv.tools.inspect.judge.member_check import Members, Old
from shardkv.tools.inspect.judge.shard_check import InForce, has_a_stray_copy
from shardkv.tools.inspect.words import counted, named

LISTING = "`shardkv inspect lost DIR` lists the keys."
WHAT = {
    "replaced": "the old disk of a replaced peer",
    "removed": "{name} was removed from its group, as the log of {who} says",
    "renewal": "the disk of a controller from before the present ones",
    "aside": "an old disk that was set aside",
}


def gid_of(disk: Disk, cluster: str | None) -> int | None:
    """The group that its name says, or else its stamp."""
    if (name := split_name(disk.place.name)) is not None:
        return name[0]
    return disk.owner.gid if disk.owner and disk.owner.cluster == cluster else None


def old_disks(members: Members, faults: Sequence[Finding]) -> Iterator[Finding]:
    """A finding for each disk of a peer that was replaced or removed."""
    for old in members.old:
        disk, group = old.disk, _group_ahead_of(old, members)
        text = WHAT[old.why].format(name=disk.owner and disk.owner.name, who=old.who)
        if group is None or _is_given_up(old, group) or any(one.place == group.place for one in faults):
            yield Finding("note", "set-aside", str(disk.place), f"{text}: {_standing(old, members, group)}")
            continue
        text = f"{disk.label} has committed entries that the group has lost"
        evidence = (
            f"{disk.label} is no member, but none of the members knows that",
            *(log.standing() for log in group.logs),
        )
        advice = f"Do not start the group. Keep copies, and put its newest directories back. {LISTING}"
        suspects = tuple(one.label for one in group.disks)
        yield Finding("fault", "rolled-back", group.place, text, suspects, evidence, OLD_COPY, advice)


def _group_of(old: Old, members: Members) -> Group | None:
    """The group with which it can be compared."""
    owner = old.disk.owner
    return (
        members.groups.get(owner.gid) if owner and owner.cluster == members.cluster and old.why != "renewal" else None
    )


def _group_ahead_of(old: Old, members: Members) -> Group | None:
    """Its group, if that has lost something that this disk has."""
    group = _group_of(old, members)
    return group if group is not None and lacks_what_it_had(group, old.disk) else None


def _is_given_up(old: Old, group: Group) -> bool:
    """Whether a member knows that the disk was replaced or removed."""
    owner = old.disk.owner
    assert owner is not None
    numbers = [(log.shape.peer, log.shape.incarnation) for log in group.logs]
    numbers += [member for log in group.logs for member in log.facts.members]
    is_replaced = any(peer == owner.peer and number > owner.incarnation for peer, number in numbers)
    return is_replaced or any(log.facts.has_removed(owner.peer) for log in group.logs)


def _standing(old: Old, members: Members, poorer: Group | None) -> str:
    if poorer is not None:
        return "it has committed entries that its group lacks"
    if old.disk.facts is None:
        return f"it cannot be read, and is not compared ({'; '.join(old.disk.problems[:1])})"
    return "it is not compared" if _group_of(old, members) is None else "it shows no loss"


def given_up(known: InForce | None, disks: Sequence[Disk], cluster: str | None) -> Iterator[Finding]:
    """A note for each group that was given up. `disks` are theirs."""
    for gid in sorted(known.stage.retired) if known else ():
        own = [disk for disk in disks if gid_of(disk, cluster) == gid]
        intact = [disk.label for disk in own if not disk.damage]
        text = f"it was given up; intact: {listed(intact) or 'no peer at hand'}"
        evidence = tuple(f"{disk.label}: {disk.damage[0]}" for disk in own if disk.damage)
        waits = known is not None and gid in known.stage.groups
        advice = "Keep these directories: the recovery needs them." if waits and intact else ""
        yield Finding("note", "given-up", f"group {gid}", text, (), evidence, advice=advice)


def accepted_loss(
    scope: Scope, members: Members, known: InForce | None, retired: Sequence[Disk], faults: Sequence[Finding]
) -> Iterator[Finding]:
    """What the operator has given up, with the number of keys that `lost_writes` lists for it. That replays the logs, so
    it is asked only if a disk may have such keys. `retired` are the disks of the groups that were given up."""
    stage = known.stage if known else None
    deeds = [f"the recovery in change {num}" for kind, num, _ in (stage.repairs if stage else ()) if kind == "recovery"]
    deeds += [f"change {stage.posted} with --accept-loss"] if stage and stage.accepts_loss else []
    gids = {disk.owner.gid for disk in retired if disk.owner and stage and disk.owner.gid not in stage.groups}
    gids |= {gid for gid, group in members.groups.items() if known and has_a_stray_copy(group, known)}
    for old in members.old:
        if (group := _group_ahead_of(old, members)) is not None and _is_given_up(old, group):
            deeds.append(f"giving up {old.disk.label}")
            gids.add(group.gid)
    gids -= {gid for gid, group in members.groups.items() if any(one.place == group.place for one in faults)}
    count, limits, holders = 0, list[str](), set()
    if gids - {0}:
        from shardkv.tools.inspect.judge.lost import lost_writes  # slow to load, and seldom needed

        found = lost_writes(scope.given)
        limits += found.limits
        accepted = (one for one in found.writes if one.gid in gids or not faults)  # its shard may have moved on
        for _, writes in groupby(accepted, key=lambda one: one.key):
            count += 1
            holders |= {one.gid for one in writes}
    revoked = any(log.facts.revokes for gid in gids & members.groups.keys() for log in members.groups[gid].logs)
    if not deeds and not count and not (revoked and limits):
        return
    text = f"a loss was accepted by {listed(deeds) or 'giving up a copy of a shard'}: "
    if count:
        text += f"the cluster lacks writes of {counted(count, 'key')}, which disks of {named('group', holders)} have"
    elif any(map(is_address, scope.places)):
        text += "the lost keys cannot be counted over the network, only from the peers' directories"
    else:
        text += (
            "the directories at hand have 0 keys with writes that the cluster lacks, but lost ones may have had more"
        )
    advice = f"{LISTING} The note stays while a disk has these writes." if count else ""
    yield Finding("note", "accepted-loss", TOGETHER, text, (), tuple(limits), advice=advice)
