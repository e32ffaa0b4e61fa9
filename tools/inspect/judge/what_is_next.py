"""Which shards cannot be served, and what is unfinished. `shardkv.tools.cluster.remote.unfinished` says that,
as for `status`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from shardkv.places import split_name
from shardkv.raftlog.types import LEVEL
from shardkv.tools.cluster.remote.unfinished import Situation, gid_in, unfinished
from shardkv.tools.inspect.ask.scope import Scope
from shardkv.tools.inspect.facts import Disk
from shardkv.tools.inspect.judge.findings import TOGETHER, Finding
from shardkv.tools.inspect.judge.member_check import Members
from shardkv.tools.inspect.judge.peer_check import only_its_state
from shardkv.tools.inspect.judge.shard_check import InForce, frozen, left_frozen
from shardkv.tools.inspect.words import named


def what_is_next(
    disks: Sequence[Disk], scope: Scope, members: Members, known: InForce | None, found: Sequence[Finding]
) -> list[Finding]:
    """A fault for what is due, and a note for advice. `disks` are with those of the groups that were given up."""
    folder = next((folder for folder in scope.folders if folder.cluster), None)
    refused = {one.place for one in found if one.kind == "replaced"}
    ours = [disk for disk in disks if disk.owner and disk.owner.cluster == members.cluster]
    usable = [disk for disk in ours if not disk.damage and str(disk.place) not in refused]
    running = {str(disk.place): disk.owner for disk in usable if disk.owner and disk.facts and disk.facts.running}
    old_controllers = any(one.kind == "old-group" and one.place == "group 0" for one in found)
    blocking = frozenset(_blocking(members))
    now = Situation(
        has_a_past=old_controllers,
        members=frozenset(members.groups.keys() - {0}),
        groups=frozenset(members.groups),
        down=_without_a_majority(members, found) | set(map(gid_in, blocking)),
        blocking=blocking,
        running=frozenset(owner.name for owner in running.values()),
        on_disk={disk.owner.name: disk.place for disk in usable if disk.owner and disk.place.is_dir()},
    )
    if folder is not None:
        now = replace(now, folder=folder.path, local=folder.whole, source=folder.source, highest=folder.highest)
        now = replace(now, controllers=folder.controllers)
    if known is not None:
        stage = known.stage
        now = replace(
            now,
            num=stage.current,
            due=stage.due,
            members=stage.targets | stage.groups.keys(),
            left_out=stage.left_out,
            retired=stage.retired,
            recoveries=stage.recoveries,
            down=now.down | ({0} if old_controllers and stage.current else set()),
            returned={place: owner.name for place, owner in running.items() if owner.gid in stage.retired},
        )
    if folder is not None and folder.unstarted and _await_their_start(folder.unstarted, ours, 0 in now.down):
        new = {disk.owner.name for disk in usable if disk.owner and disk.owner.incarnation in folder.unstarted}
        on_disk = {name: place for name, place in now.on_disk.items() if gid_in(name) or name in new}
        now = replace(now, unstarted=folder.unstarted, down=now.down | {0}, on_disk=on_disk)
    levels = {gid: max((log.facts.level for log in group.logs), default=0) for gid, group in members.groups.items()}
    now = replace(now, levels={gid: level for gid, level in levels.items() if level and gid in {0, *now.members}})
    steps = [
        Finding("fault" if step.is_due else "note", "unfinished", TOGETHER, step.text, advice=step.advice)
        for step in unfinished(now)
    ]
    return [*steps, *_not_served(now, members, known), *_old_level(now)]


def _await_their_start(incarnations: Sequence[int], disks: Sequence[Disk], are_down: bool) -> bool:
    """Whether `ctrl renew` has made these controllers, and no disk at hand suggests that they have run. The file that names
    them may be an old copy, so a group that has seen a rebuild counts as such a sign, unless they `are_down`."""
    from shardkv.ctrler.first_change import is_renewed  # which loads most of a peer

    shapes = (disk.facts.shape for disk in disks if disk.owner and not disk.owner.gid and disk.facts)
    elected = any(shape and shape.last.index > 1 and shape.incarnation >= min(incarnations) for shape in shapes)
    rebuilt = not are_down and any(disk.facts and disk.facts.epoch for disk in disks)
    return all(map(is_renewed, incarnations)) and not elected and not rebuilt


def _without_a_majority(members: Members, found: Sequence[Finding]) -> frozenset[int]:
    """The groups of which at least half of the voters are known to have lost their logs, or that have no state left."""
    lost = {name for one in found if one.kind in ("missing", "damaged") for name in one.suspects}
    for disk in (
        disk for group in members.groups.values() for disk in group.disks if disk.label in lost and disk.owner
    ):
        lost.remove(disk.label)
        lost |= {disk.owner.name} if disk.owner and not only_its_state(disk) else set()
    groups = members.groups
    peers = [one for one in map(split_name, lost) if one and not (one[0] in groups and groups[one[0]].learns(one[1]))]
    gids = [gid for gid, _ in peers]
    stateless = {one.place for one in found if one.kind == "no-state"}
    down = {gid for gid in gids if 2 * gids.count(gid) >= (groups[gid].size if gid in groups else 0)}
    return frozenset(down | {gid for gid, group in groups.items() if group.place in stateless})


def _blocking(members: Members) -> Iterator[str]:
    """Yield the names of the recovering voters of each group whose other voters are no majority. A log that was cut may
    name much older members, so a lone voter is not believed, and the logs of all members must be at hand. Even a
    learner may know of a promotion that the others lack."""
    for group in members.groups.values():
        logs = [log for log in group.logs if log.facts.mode == "recovering" and not group.learns(log.shape.peer)]
        newest = max(group.logs, key=lambda log: log.shape.last, default=None)
        learners = {peer for peer, _ in (newest and newest.facts.last_learners) or ()}
        is_whole = group.size > 1 and learners.union(*group.electorates) <= {log.shape.peer for log in group.logs}
        if is_whole and group.leave_no_majority(logs):
            yield from (log.disk.owner.name for log in logs if log.disk.owner)


def _not_served(now: Situation, members: Members, known: InForce | None) -> Iterator[Finding]:
    """What would have no service if all peers were started."""
    reasons: dict[str, list[int]] = {}
    moving = frozen(members.groups, known) if known else ()
    stuck = {shard for group in members.groups.values() if known for shard in left_frozen(group, known)}
    for shard, gid in enumerate(known.stage.owners if known else ()):
        if gid in now.left_out | now.retired:
            reasons.setdefault("until a recovery is finished", []).append(shard)
        elif gid in now.down - {0}:
            reasons.setdefault(f"while group {gid} has no majority", []).append(shard)
        elif shard in moving and known:
            reasons.setdefault(f"until change {known.stage.posted} has gone on", []).append(shard)
        elif shard in stuck:
            reasons.setdefault(f"while frozen at group {gid}, for a move that has ended", []).append(shard)
    for why, shards in reasons.items():
        yield Finding("note", "not-served", TOGETHER, f"{named('shard', shards)} cannot be served {why}")
    if 0 in now.down or (now.num == 0 and not now.members and (now.due or now.has_a_past)):
        why = "have no majority" if 0 in now.down else "have no configuration"
        yield Finding(
            "note", "not-served", TOGETHER, f"no shard can be served to a new client while the controllers {why}"
        )


def _old_level(now: Situation) -> Iterator[Finding]:
    if len(levels := set(now.levels.values())) == 1 and (level := levels.pop()) < LEVEL:
        advice = "When all peers run this release, and you will not go back: `shardkv upgrade --dir DIR`."
        yield Finding(
            "note", "level", TOGETHER, f"it is at level {level}, and this release offers {LEVEL}", advice=advice
        )
