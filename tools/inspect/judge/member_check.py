"""Whether the right disks are there: each member once, in its own directory, and of this cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, NamedTuple

from shardkv.places import MANIFEST_FILE, peer_name, split_name
from shardkv.raftlog.types import NEAR
from shardkv.tools.cluster.remote.unfinished import gid_in
from shardkv.tools.inspect.ask.scope import ClusterFolder, Scope, replace_command
from shardkv.tools.inspect.facts import Disk, Owner
from shardkv.tools.inspect.judge.cross_check import Group, fork_between, replacing
from shardkv.tools.inspect.judge.findings import TOGETHER, Finding, listed
from shardkv.tools.inspect.judge.shard_check import InForce
from shardkv.tools.inspect.words import counted

Owned = Sequence[tuple[Disk, Owner]]
BY_HAND = "directories were moved or copied by hand, or the wrong disk is mounted"


class Old(NamedTuple):
    """A disk that is no member's. It was `replaced` or `removed`, as `who` says; is that of a controller from before a
    `renewal`; or only has the name of a disk that was set `aside`."""

    disk: Disk
    why: Literal["replaced", "removed", "renewal", "aside"]
    who: str = ""


@dataclass
class Members:
    """The disks sorted into the groups of one cluster, and what is wrong with the others. By group, `twins` are the second
    copies of members' disks, and `forks` has what one of those shows."""

    cluster: str | None = None
    groups: dict[int, Group] = field(default_factory=dict)
    findings: list[Finding] = field(default_factory=list)
    old: list[Old] = field(default_factory=list)
    twins: dict[int, list[Disk]] = field(default_factory=dict)
    forks: dict[int, Finding] = field(default_factory=dict)


def sort_out(disks: Sequence[Disk], scope: Scope) -> Members:
    """The cluster is that of `cluster.toml`, or else that of most disks."""
    owned = [(disk, disk.owner) for disk in disks if disk.owner is not None and disk.place not in scope.aside]
    counts = Counter(owner.cluster for _, owner in owned)
    named = next((folder.cluster for folder in scope.folders if folder.cluster), None)
    members = Members(named if named in counts else max(counts, key=counts.__getitem__, default=named))
    members.findings += _clusters(owned, members.cluster, named)
    owned = [(disk, owner) for disk, owner in owned if owner.cluster == members.cluster]
    aside = [disk for disk in disks if disk.place in scope.aside]
    ours = [*owned, *((disk, disk.owner) for disk in aside if disk.owner and disk.owner.cluster == members.cluster)]
    old = {disk.place: Old(disk, "aside") for disk in aside}
    renewed = {one.disk.place: one for one in _renewed(ours)}
    refused = dict(_replaced(ours, scope.folders, renewed))
    old |= {disk.place: Old(disk, "replaced") for disk, _ in ours if disk.place in refused}
    old |= {one.disk.place: one for one in _removed([one for one in ours if one[0].place not in renewed])} | renewed
    in_use = [(disk, owner) for disk, owner in owned if disk.place not in old]
    _choose(members, in_use)
    members.findings += [*_copies(owned, members.forks), *_misplaced(owned, scope.lost)]
    for disk, owner in owned:
        if disk.place in refused and old[disk.place].why != "removed" and _is_in_the_way(disk, owner, in_use, scope):
            members.findings.append(refused[disk.place])
        elif disk.place in old:
            members.old.append(old[disk.place])
    members.old += [old[disk.place] for disk in aside]
    return members


def _choose(members: Members, in_use: Owned) -> None:
    """One disk stands for each peer. The other copies are compared with all disks of the group."""
    chosen: dict[tuple[int, int], Disk] = {}
    for disk, owner in sorted(in_use, key=lambda one: (one[1].incarnation, one[0].label == one[1].name, _end(one[0]))):
        chosen[owner.gid, owner.peer] = disk
    for gid in sorted({gid for gid, _ in chosen}):
        members.groups[gid] = Group(gid, [chosen[key] for key in sorted(chosen) if key[0] == gid])
    for disk, owner in in_use:
        if (member := chosen[owner.gid, owner.peer]) is not disk and member.owner == owner:
            members.twins.setdefault(owner.gid, []).append(disk)
            forks = (fork_between(disk, other) for other, its in in_use if its.gid == owner.gid and other is not disk)
            if owner.gid not in members.forks and (fork := next(filter(None, forks), None)):
                members.forks[owner.gid] = fork


def _is_in_the_way(old: Disk, owner: Owner, in_use: Owned, scope: Scope) -> bool:
    """Whether the peer would start on this old disk. One that has moved to another machine leaves such a disk behind."""
    newer = [disk for disk, its in in_use if its.name == owner.name]
    if old.place.name != owner.name or not newer:
        return not newer
    is_home = any(folder.local and folder.path == old.place.parent for folder in scope.folders)
    return is_home or all(disk.place.parent == old.place.parent for disk in newer)


def _end(disk: Disk) -> tuple[int, int]:
    return disk.facts.shape.last if disk.facts and disk.facts.shape else (0, 0)


def _clusters(owned: Owned, main: str | None, named: str | None) -> Iterator[Finding]:
    places: dict[str, list[Disk]] = {}
    for disk, owner in owned:
        places.setdefault(owner.cluster, []).append(disk)
    if len(places) > 1:
        found = "; ".join(
            f"{', '.join(str(d.place) for d in some)} of cluster {one[:8]}" for one, some in sorted(places.items())
        )
        sure = named == main or sum(len(some) == len(places[main or ""]) for some in places.values()) == 1
        suspects = tuple(disk.label for disk, owner in owned if owner.cluster != main or not sure)
        advice = (
            f"Move {listed(suspects)} elsewhere, and put the cluster's own directories back: no other can start here."
        )
        text = f"peers of {len(places)} clusters are mixed: {found}"
        yield Finding("fault", "foreign", TOGETHER, text, suspects, (), BY_HAND, advice)
    elif places and named not in (None, main):
        text = f"{MANIFEST_FILE} is of cluster {named!s:.8}, but the peers are of cluster {main!s:.8}"
        suspects = tuple(disk.label for disk, _ in owned)
        yield Finding(
            "fault", "foreign", TOGETHER, text, suspects, (), BY_HAND, "Put settings and data of one cluster together."
        )


def _copies(owned: Owned, forked: Container[int]) -> Iterator[Finding]:
    first: dict[Owner, Disk] = {}
    for disk, owner in sorted(owned, key=lambda one: one[0].label != one[1].name):
        original = first.setdefault(owner, disk)
        if original is not disk:
            a, b = sorted((original.place, disk.place))
            text = f"{a} and {b} are copies of one disk, of peer {owner.peer} of group {owner.gid}"
            text += ": one of them replaces another peer's" if split_name(disk.label) else ""
            suspects = (disk.label,) if original.label == owner.name else (original.label, disk.label)
            advice = f"Never run both: the peer would vote twice. Move {listed(suspects, 'or')} elsewhere."
            for old, new in ((original, disk), (disk, original)):
                if owner.gid in forked:
                    advice = (
                        "Never run both: the peer would vote twice. Keep both: their group has two histories, and "
                        "`shardkv inspect lost DIR` lists the writes that the cluster's side lacks."
                    )
                elif _is_newer(new, old) and new.label in suspects:
                    suspects = (old.label,) if len(suspects) > 1 else (old.label, new.label)
                    advice = f"Never run both: the peer would vote twice. {new.label} is the newer one. "
                    if new.place.name == owner.name:  # it may be where it belongs
                        advice += f"Run only that one, and keep {old.label} out of the cluster's directory."
                    else:
                        advice += f"Move {old.label} elsewhere, and {new.label} to {old.place.with_name(owner.name)}."
            yield Finding("fault", "copy", TOGETHER, text, suspects, (), BY_HAND, advice)


def _is_newer(one: Disk, other: Disk) -> bool:
    ours, theirs = (disk.facts.shape if disk.facts else None for disk in (one, other))
    return bool(ours and theirs and ours.term >= theirs.term and (ours.last, ours.term) > (theirs.last, theirs.term))


def _misplaced(owned: Owned, lost: Sequence[Path]) -> Iterator[Finding]:
    """A copy may have any name, unless the peer looks for its directory in vain."""
    at_home = {owner for disk, owner in owned if disk.place.name == owner.name}
    for disk, owner in owned:
        home = disk.place.parent / owner.name
        if (split_name(disk.place.name) or home in lost) and disk.place.name != owner.name and owner not in at_home:
            advice = f"If it is that peer's newest directory, move it to {home}. Inspect again before you start it."
            text = f"it has the disk of {owner.name}"
            yield Finding("fault", "misplaced", str(disk.place), text, (disk.label,), (), BY_HAND, advice)


def _replaced(
    owned: Owned, folders: Sequence[ClusterFolder], renewed: Container[Path]
) -> Iterator[tuple[Path, Finding]]:
    """Disks that their group has given up. Those from before a renewal know nothing of the present controllers."""
    newest: dict[str, tuple[int, str]] = {}
    told = [(name, number, MANIFEST_FILE) for folder in folders for name, number in folder.incarnations.items()]
    for disk, owner in owned:
        members = disk.facts.members if disk.facts and disk.place not in renewed else ()
        told += [(peer_name(owner.gid, peer), number, f"the log of {disk.label}") for peer, number in members]
    named = {folder.cluster for folder in folders}
    for name, number, who in told:
        if who != MANIFEST_FILE or named == {owned[0][1].cluster if owned else None}:
            newest[name] = max((number, who), newest.get(name, (0, "")))
    for disk, owner in owned:
        own = disk.facts.shape.incarnation if disk.facts and disk.facts.shape else owner.incarnation
        number, who = newest.get(owner.name, (0, ""))
        if number > own and not disk.damage:
            text = f"it is a disk of {owner.name} that was replaced"
            evidence = (f"it has incarnation {own}, and {who} says {number}",)
            cause = "the old directory was put back, or `shardkv peer replace` was interrupted"
            advice = (
                f"Its group refuses it. Move it elsewhere and put the newer directory back, or run {replacing(disk)}."
            )
            if number - own >= NEAR and not owner.gid:
                cause = "`shardkv ctrl renew` has made new controllers since"
                advice = "Move it elsewhere. Put the new controller's directory there, or make it with `shardkv serve --new`."
            yield (
                disk.place,
                Finding("fault", "replaced", str(disk.place), text, (disk.label,), evidence, cause, advice),
            )


def _removed(owned: Owned) -> Iterator[Old]:
    for disk, owner in owned:
        group = (other for other, its in owned if its.gid == owner.gid and other.facts)
        if witness := next((other for other in group if other.facts and other.facts.has_removed(owner.peer)), None):
            yield Old(disk, "removed", witness.label)


def _renewed(owned: Owned) -> Iterator[Old]:
    """New controllers have the names of the old ones, and incarnations far above those of the last members. One that
    was removed earlier may have had a greater one. Their logs have nothing in common."""
    known = [
        (disk, owner.incarnation, [number for _, number in disk.facts.members] if disk.facts else [])
        for disk, owner in owned
        if not owner.gid
    ]
    present = max((members for _, _, members in known if members), key=min, default=[0])
    for disk, own, members in known:
        related = any(abs(one - other) < NEAR for one in (own, *members) for other in present)
        if not related and min([own, *members]) < min(present):
            yield Old(disk, "renewal")


# --- members that are not there --------------------------------------------------------------------------------------


def absent(
    disks: Sequence[Disk], scope: Scope, groups: Mapping[int, Group], known: InForce | None
) -> Iterator[Finding]:
    """A member is lost if it belongs in a directory that was given. Otherwise it was only not seen."""
    retired = known.stage.retired if known else frozenset()
    sizes = {gid: group.size for gid, group in groups.items()}
    for gid, size in () if known is None else known.stage.groups.items():
        sizes[gid] = sizes.get(gid) or size
    sizes = {gid: size for gid, size in sizes.items() if gid not in retired}
    there = {disk.label for disk in disks} | {
        disk.owner.name for group in groups.values() for disk in group.disks if disk.owner
    }
    there |= {disk.place.name for disk in disks}
    named = [name for folder in scope.folders for name in folder.incarnations]
    wanted = [
        name
        for gid, size in sorted(sizes.items())
        for name in [peer_name(gid, peer) for peer in sorted(groups[gid].needed if gid in groups else ())]
        or [name for name in named if gid_in(name) == gid]
        or [name for name, _ in scope.expected.values() if gid_in(name) == gid]
        or [peer_name(gid, peer) for peer in range(size)]  # as it was when it joined: nothing here knows better
    ]
    missing = [name for name in wanted if name not in there]
    lost = {
        path: path.name
        for path in scope.lost
        if path.name not in there and gid_in(path.name) not in retired and _may_vote(path.name, groups)
    }
    for path, (name, incarnation) in scope.expected.items():
        if name in missing and name not in lost.values() and _may_vote(name, groups, incarnation):
            lost[path] = name
    missing = [name for name in missing if name not in lost.values()]
    if (whole := next((folder for folder in scope.folders if folder.whole), None)) is not None:
        used = sizes.keys() - (whole.removed - (known.stage.groups.keys() if known else set()))
        lost |= {whole.path / name: name for name in missing if gid_in(name) in used}
        missing = []
    for path, name in sorted(lost.items()):
        yield _lost(path, name, groups.get(gid_in(name)), sizes.get(gid_in(name), 0))
    unseen = [listed(missing)] if missing else []
    if groups and 0 not in groups and not any(gid_in(name) == 0 for name in (*there, *lost.values())):
        unseen.append("the controllers")
    if unseen:
        text = f"not at hand, and so not compared: {'; '.join(unseen)}"
        advice = "Give the directory of the whole cluster, copies of all peers in one directory, or --connect."
        yield Finding("unchecked", "not-seen", TOGETHER, text, advice=advice)


def _may_vote(name: str, groups: Mapping[int, Group], incarnation: int | None = None) -> bool:
    """False if the disks know better than a file: the peer was removed, only learns, or has a later disk."""
    gid, peer = split_name(name) or (-1, -1)
    if gid not in groups or not groups[gid].needed:
        return True
    disks = (number for log in groups[gid].logs for one, number in log.facts.members if one == peer)
    return peer in groups[gid].needed and (incarnation is None or incarnation >= max(disks, default=0))


def _lost(path: Path, name: str, group: Group | None, size: int) -> Finding:
    text = f"the directory of {name} is {'empty' if path.is_dir() else 'missing'}"
    left = [] if group is None else group.intact
    voters = f" has {counted(size, 'voter')}" if size else ""
    evidence = f"group {gid_in(name)}{voters}; intact: {listed(left) or 'no peer'}"
    advice = f"If you have it, put it back as it was. {way_on(replace_command(path, name), left, size)}"
    cause = "it was deleted or moved, or its disk is not mounted"
    return Finding("fault", "missing", str(path), text, (name,), (evidence,), cause, advice)


def made_again(group: Group) -> Iterator[Finding]:
    """New disks of members that the group knows with another disk. The rule is that of `membership.next_disk_ids`."""
    refused = []
    for log in (log for log in group.later if log.facts.mode == "forming" and log.shape.peer in log.facts.disk_ids):
        peer, ids = log.shape.peer, log.facts.disk_ids
        for other in (other for other in group.logs if other.disk is not log.disk):
            if other.facts.disk_ids.get(peer, ids[peer]) != ids[peer] or (
                other.facts.mode != "forming" and len(ids) == 1
            ):
                refused.append((log, other.label))
                break
    intact = [label for label in group.intact if all(label != log.label for log, _ in refused)]
    for log, witness in refused:
        text = (
            f"the disk of {peer_name(group.gid, log.shape.peer)} is missing: this is a new one, which its group refuses"
        )
        evidence = (f"{witness} has bootstrapped the group without this disk",)
        cause = (
            "the peer was started with `serve --new` after its directory was lost, or while its disk was not mounted"
        )
        advice = (
            f"If you have the old directory, put it back as it was. {way_on(replacing(log.disk), intact, group.size)}"
        )
        yield Finding("fault", "missing", str(log.disk.place), text, (log.label,), evidence, cause, advice)


def way_on(command: str, intact: Sequence[str], size: int) -> str:
    """What to do if a disk is lost for good."""
    if 2 * len(intact) > size > 0:
        return f"If it is lost, start the other peers and run {command}. Do not use an old copy."
    keep = f" Keep a copy of {listed(intact)}: `shardkv inspect scan` reads the keys there." if intact else ""
    lost = "Without it the group has no majority, and cannot replace a peer: acknowledged writes may be lost."
    return f"{lost}{keep}"
