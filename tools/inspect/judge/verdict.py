"""The verdict: read all places, and let each check say what it finds. `shardkv inspect DIR` and `verify` print it.

    scope           which places to read, and which peers ought to be there
    gather          reads them (`verify`, `survey`) into `facts`
    peer_check      one peer: damage, why it ended, whether it is behind
    member_check    missing, copied, misplaced, replaced and foreign disks
    cross_check     the peers of a group against each other
    shard_check     the groups against the configuration and each other
    old_check       disks that no longer count, and losses that were accepted
    what_is_next    shards without service, and what waits for the operator

**The rule**: "fine" means that everything was seen and checked. What could not be is a finding too.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import get_args

from shardkv.places import MANIFEST_FILE, split_name
from shardkv.tools.inspect.ask.gather import Progress, examine, read_again, survey
from shardkv.tools.inspect.ask.last_words import LastWords, last_words, of_these_disks
from shardkv.tools.inspect.ask.reader import is_address
from shardkv.tools.inspect.ask.scope import Scope, scope_of
from shardkv.tools.inspect.facts import Disk
from shardkv.tools.inspect.judge import old_check, peer_check
from shardkv.tools.inspect.judge.cross_check import Group, cross_check, without_a_majority
from shardkv.tools.inspect.judge.findings import Finding, Result, SeenPeer, Severity, Verdict
from shardkv.tools.inspect.judge.member_check import Members, absent, made_again, sort_out
from shardkv.tools.inspect.judge.shard_check import (
    InForce,
    change_notes,
    in_force,
    repair_notes,
    shard_check,
    witnesses,
)
from shardkv.tools.inspect.judge.what_is_next import what_is_next
from shardkv.tools.inspect.words import Row

NO_CLUSTER = bytes(16).hex()
"""That of a folder of `shardkv.open`."""


def judge(paths: Iterable[Path], progress: Progress = lambda done, total: None) -> Verdict:
    """The verdict on directories of clusters, peers or folders, and addresses of running peers. What cannot be read is a
    finding, not an error."""
    return _judged(scope_of(paths), progress)[0]


def _judged(scope: Scope, progress: Progress) -> tuple[Verdict, list[Disk]]:
    words = {place: last_words(place) for place in scope.places}  # first: a disk is never older than what its log says
    all_disks = examine([*scope.places, *scope.aside], progress)
    words = of_these_disks(words, all_disks)
    members = sort_out(all_disks, scope)
    known = in_force(members.groups.get(0))
    gids = known.stage.retired if known else frozenset()
    retired = [disk for disk in all_disks if old_check.gid_of(disk, members.cluster) in gids]
    disks = [disk for disk in all_disks if old_check.gid_of(disk, members.cluster) not in gids]
    if retired:
        members = sort_out(disks, scope)
    old = {one.disk.place for one in members.old}
    disks = [disk for disk in disks if disk.place not in old]
    between = list(_between(members, known))
    if between and any(disk.facts and disk.facts.running for disk in disks):
        read_again(disks)
        between = list(_between(members, known))
    between = [peer_check.or_copied_live(one, members.groups.values()) for one in between]
    past = [*old_check.old_disks(members, between), *old_check.given_up(known, retired, members.cluster)]
    past += old_check.accepted_loss(scope, members, known, retired, between)
    whole = {folder.path for folder in scope.folders if folder.whole}
    found: list[Finding] = []
    for disk in disks:
        found += peer_check.damage(disk, _group_of(disk, members), disk.place.parent in whole)
    found += [*members.findings, *absent(disks, scope, members.groups, known), *between]
    found += _own_logs(disks, members.groups.values(), words, between)
    for gid, twins in members.twins.items():
        found += (one for one in peer_check.relapses(Group(gid, twins), words) if one.severity == "fault")
    for group in members.groups.values():
        found = without_a_majority(group, found)
    found += [one for one in past if one.kind != "set-aside"]
    found += [*_unchecked(scope, members, found), *change_notes(members.groups, known), *repair_notes(known, "group 0")]
    found += what_is_next(
        [*disks, *(one for one in retired if one.place not in scope.aside)], scope, members, known, found
    )
    found += peer_check.crashes(members.groups.values(), len(disks), words)
    faulty = {one.place for one in between}
    refused = {one.place for one in between if one.kind == "missing"}
    for group in (group for group in members.groups.values() if group.place not in faulty):
        found += (note for note in peer_check.notes(group) if note.place not in refused)
    found += [*(one for one in past if one.kind == "set-aside"), *peer_check.without_logs(disks, words)]
    found = [replace(one, advice=scope.fill_in(one.advice)) for one in found]
    found.sort(key=lambda one: get_args(Severity).index(one.severity))
    worst = found[0].severity if found else "note"
    result: Result = "faulty" if worst == "fault" else "partial" if worst == "unchecked" else "fine"
    cluster = None if members.cluster == NO_CLUSTER else members.cluster
    peers = tuple(_seen(disk, _group_of(disk, members)) for disk in all_disks)
    gaps = tuple(gap for group in members.groups.values() for gap in _gaps(group))
    return Verdict(result, cluster, known.stage.current if known else None, peers, tuple(found), gaps), disks


def _between(members: Members, known: InForce | None) -> Iterator[Finding]:
    """The faults that rest on what a peer lacks."""
    for group in members.groups.values():
        found = list(cross_check(group))
        if group.gid in members.forks and all(one.kind != "forked" for one in found):
            fork = members.forks[group.gid]
            found = [fork, *(replace(one, advice=fork.advice) if one.place == fork.place else one for one in found)]
        yield from found
        yield from peer_check.no_state_left(group)
        yield from made_again(group)
    yield from shard_check(members.groups, known)


def _own_logs(
    disks: Iterable[Disk], groups: Iterable[Group], words: Mapping[Path, LastWords | None], known: Iterable[Finding]
) -> Iterator[Finding]:
    """What the peers' logs of events add to the faults that are known."""
    proved = {one.place for one in known}
    for disk in disks:
        yield from (
            one for one in peer_check.own_log(disk, words[disk.place]) if one.kind == "died" or one.place not in proved
        )
    for group in groups:
        yield from peer_check.relapses(group, words)


def _unchecked(scope: Scope, members: Members, found: Sequence[Finding]) -> Iterator[Finding]:
    for folder in scope.folders:
        if folder.unreadable:
            text = f"it cannot be read, so it is unknown which peers belong here: {folder.unreadable}"
            yield Finding("unchecked", "unreadable", str(folder.path / MANIFEST_FILE), text)
    for path in scope.beside:
        advice = "If its peers belong to the cluster, name it, too."
        yield Finding(
            "note", "not-read", str(path), "it has more directories of peers, which were not read", advice=advice
        )
    if len(members.groups) > 1 and all(one.severity == "note" for one in found):  # otherwise another finding says why
        for group in members.groups.values():
            if not witnesses(group):
                text = "too few of its peers vote and have a state: it was not compared with the other groups"
                yield Finding("unchecked", "not-compared", group.place, text, advice="Start the group, and ask again.")


def _gaps(group: Group) -> Iterator[str]:
    """Over the network, the recent past is not compared."""
    kept = (log.facts.kept if not is_address(log.disk.place) else None for log in group.logs)
    ends = (found[0] - 1 if found else log.facts.base for found, log in zip(kept, group.logs, strict=True))
    if group.logs[1:] and (last := max(ends)):
        yield f"{group.place}: entries 1..{last} are compacted on some peers, so a fork among them may go unseen"
    if not any(disk.problems for disk in group.disks):  # otherwise a finding says so
        yield from group.history.uncompared()


def _group_of(disk: Disk, members: Members) -> Group | None:
    named = split_name(disk.place.name)
    gid = named[0] if named else disk.owner.gid if disk.owner else -1
    return members.groups.get(gid)


def _seen(disk: Disk, group: Group | None) -> SeenPeer:
    gid, peer = (disk.owner.gid, disk.owner.peer) if disk.owner else (None, None)
    running, shape = (disk.facts.running, disk.facts.shape) if disk.facts else (None, None)
    if shape is None:
        return SeenPeer(disk.label, str(disk.place), gid, peer, running)
    member = group is not None and any(other is disk for other in group.disks)
    committed = group.commitment.through(shape) if group is not None and member else shape.commit
    return SeenPeer(disk.label, str(disk.place), gid, peer, running, shape.term, shape.last, committed, _crashes(disk))


def _crashes(disk: Disk) -> int | None:
    """Count the runs that have ended without a line "stop". None for a disk without a journal."""
    if disk.facts is None or not disk.facts.journal:
        return None
    names = [line.name for line in disk.facts.journal] + ["start"] * (not disk.facts.running)
    return sum(name == "start" and before != "stop" for before, name in pairwise(names))


def compare_group(places: Sequence[Path]) -> tuple[Group, list[Finding]]:
    """The peers of one group, and the faults between them that need no look at each record."""
    words = {place: last_words(place) for place in places}
    disks = survey(places)
    words = of_these_disks(words, disks)
    group = next(iter(sort_out(disks, Scope(tuple(places), (), (), ())).groups.values()), Group(0, ()))
    if any(cross_check(group)) and any(log.facts.running for log in group.logs):
        read_again(disks)
    faults = [found for found in cross_check(group) if found.kind != "diverged"]
    return group, faults + [found for found in _own_logs(disks, [group], words, faults) if found.kind == "rolled-back"]


# --- verify ----------------------------------------------------------------------------------------------------------


def verify_places(
    paths: Iterable[Path], progress: Progress = lambda done, total: None
) -> tuple[list[Row], tuple[str, ...]]:
    """The same by place: {place, findings, opened, unchecked} for each place that was read, then for each other one with
    a fault. `findings` are the texts of all damage and of all losses. `opened` is false if there was nothing to read.
    The second result is `Verdict.gaps`."""
    verdict, disks = _judged(scope_of(paths), progress)
    rows: dict[str, Row] = {
        str(disk.place): {"findings": list(disk.problems), "opened": disk.opened, "unchecked": []} for disk in disks
    }
    told = {(str(disk.place), text) for disk in disks for text in disk.problems}
    for found in verdict.findings:
        is_listed = found.severity != "note" or found.kind == "unreadable"
        if is_listed and found.kind != "died" and (found.place, found.text) not in told:
            row = rows.setdefault(found.place, {"findings": [], "opened": True, "unchecked": []})
            row["findings" if found.severity == "fault" else "unchecked"].append(found.text)
    return [{"place": place, **row} for place, row in rows.items()], verdict.gaps


def findings(paths: Iterable[Path]) -> dict[str, list[str]]:
    """The places with something wrong, and what it is."""
    return {found["place"]: found["findings"] for found in verify_places(paths)[0] if found["findings"]}
