"""The lost writes: keys whose committed state some disk holds, and the cluster has lost. `shardkv inspect lost` prints them.

`continuity` finds the shards that may have lost anything. For those,
`read.writes` replays each disk, `ledger` keeps the answers, and `lineage` compares them shard by shard. This module decides
which disks are the cluster, and puts the results together.

**The cluster's side** of a group is the least log that its members could elect. Raft says that this log has all that is
committed, so a group without an accident has lost nothing, whatever its peers lag behind.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import groupby
from pathlib import Path

from shardkv.peer.cut_entries import cut_files, unused_text
from shardkv.places import peer_name
from shardkv.shard_copy import continues, first_count
from shardkv.shell import command
from shardkv.tools.cluster.files.claim import REMOVED, REPLACED
from shardkv.tools.cluster.remote.unfinished import gid_in
from shardkv.tools.common.failure import UNREACHABLE, fail
from shardkv.tools.common.recovery_text import may_have, source_of
from shardkv.tools.inspect.ask.beside import AtHand
from shardkv.tools.inspect.ask.gather import Progress, read_again, survey
from shardkv.tools.inspect.ask.group_history import GroupHistory
from shardkv.tools.inspect.ask.last_words import last_words, of_these_disks
from shardkv.tools.inspect.ask.ledger import LAST, Cell, Ledger, Stretch
from shardkv.tools.inspect.ask.outlines import Outline, outline_of
from shardkv.tools.inspect.ask.reader import Unreadable, ask
from shardkv.tools.inspect.ask.scope import Scope, scope_of
from shardkv.tools.inspect.commitment import Commitment
from shardkv.tools.inspect.facts import Disk
from shardkv.tools.inspect.judge.continuity import Outlined, ran_through, shards_in, suspect_shards
from shardkv.tools.inspect.judge.cross_check import Group, Log, contradict, cross_check
from shardkv.tools.inspect.judge.findings import listed
from shardkv.tools.inspect.judge.lineage import UNSURE, Branch, Line, Origin, Since, has_expired, has_jumped
from shardkv.tools.inspect.judge.member_check import sort_out
from shardkv.tools.inspect.judge.peer_check import own_log, relapses
from shardkv.tools.inspect.judge.shard_check import in_force
from shardkv.tools.inspect.words import counted, named, quoted


@dataclass(frozen=True)
class LostWrite:
    """The last committed state of a key on some disks, which the cluster does not have in its history."""

    key: bytes
    """The key."""
    value: bytes | None
    """What was written. None if the key was deleted."""
    expires_ms: int | None
    """When it was to expire, in ms since 1970. None if never. A lock is a key that expires."""
    author: str | None
    """Who wrote it, in words. None if only a snapshot has the write."""
    time_ms: int | None
    """When, in ms since 1970. None if only a snapshot has the write."""
    written_since: Since
    """Whether the cluster has written or deleted the key since the histories parted: ``"yes"``, ``"no"`` or ``"unknown"``."""
    current_value: bytes | None
    """What the cluster has instead. None if the key is missing."""
    current_version: int
    """Its version there, 0 if it is missing. With this as `version=`, a put or a delete overwrites no later value."""
    shard: int
    """The key's shard."""
    gid: int
    """The group that had committed the write."""
    peers: tuple[str, ...]
    """The directories that hold it."""


@dataclass(frozen=True)
class LostWrites:
    """What `shardkv inspect lost` lists. Nothing is lost only if `writes` and `limits` are both empty."""

    writes: Collection[LostWrite]
    """In order of the keys. They are in a temporary file, not in memory."""
    kept: Collection[LostWrite]
    """While the members of a group are forked: what only the cluster's side has, and would be lost with the other side."""
    limits: tuple[str, ...]
    """Where the knowledge ends, in sentences."""


def lost_writes(paths: Iterable[Path], progress: Progress = lambda done, total: None) -> LostWrites:
    """For directories of clusters and peers. What cannot be read is a limit. Raises `Failure` if nothing can be read,
    or without temporary space."""
    try:
        return _Search(scope_of(paths)).run(progress)
    except sqlite3.OperationalError as error:
        fail(f"the keys cannot be compared in a temporary file ({error}): set TMPDIR", UNREACHABLE)


def _side_of(group: Group) -> tuple[Log | None, bool]:
    """The log that stands for a group, and whether enough voters are at hand to be sure of it."""
    usable = [log for log in group.later if log.facts.shards is not None]
    voters = [log for log in usable if log.shape.counts and not group.learns(log.shape.peer)]
    majority = group.size - max(group.spare, 0)
    agreed = [log for log in voters if sum(contradict(log, other) for other in voters) < majority]
    logs = sorted(agreed or usable, key=lambda log: log.shape.last)
    side = logs[:majority][-1] if logs else None
    return side, side is not None and sum(not contradict(side, log) for log in voters) >= majority


class _Search:
    def __init__(self, scope: Scope) -> None:
        self.ledger, self.limits = Ledger(), list[str]()
        disks = survey([*scope.places, *scope.aside])
        if all(disk.owner is None for disk in disks):
            verdict = command("shardkv inspect verdict", scope.given[0])
            fail(f"{scope.given[0]}: no directory of a peer can be read, see `{verdict}`", UNREACHABLE)
        given = [
            disk for disk in disks if disk.place not in scope.aside and disk.place.suffix not in (REPLACED, REMOVED)
        ]
        self.members = sort_out(self._at_home(given, scope), scope)
        if any(disk.facts and disk.facts.running for disk in given):
            read_again(given)  # the cluster's side is chosen after all that counts as committed
        known = in_force(self.members.groups.get(0))
        self.stage = known and known.stage
        self.retired = self.stage.retired if self.stage else frozenset()
        gone = (path for path in scope.lost if gid_in(path.name) not in self.retired)
        self.limits += [f"{path} is missing or empty" for path in gone]
        self.logs = {log.disk.place: log for log in self._logs(disks)}
        self.sides: dict[int, Disk] = {}
        self.sure: set[int] = set()
        self._choose_sides()
        self.limits += [
            unused_text(file) for disk in disks if self._may_miss_cut(disk) for file in cut_files(disk.place)
        ]
        self.outlines: dict[Path, Outline] = {}
        self.past: set[Path] = set()
        """The disks whose history the side of their group continues."""
        self.twins: dict[Path, list[Disk]] = {}
        """For a disk that is replayed, those that need not be."""

    def _may_miss_cut(self, disk: Disk) -> bool:
        """Tell whether entries that a repair has cut from this log may be committed, and yet in no log at hand."""
        if disk.owner is None or disk.facts is None:
            return True
        # Controllers store no keys. A refilled peer has all that was committed, and so has a majority of intact voters.
        return disk.owner.gid != 0 and disk.facts.mode == "recovering" and disk.owner.gid not in self.sure

    def _at_home(self, disks: Sequence[Disk], scope: Scope) -> list[Disk]:
        """Of several directories of one peer, the first one with the peer's name is in use, however old it is. That is a
        guess if one path has led to both."""
        homes: dict[object, Disk] = {}
        for disk in disks:
            if disk.owner is not None and disk.place.name == disk.owner.name:
                home = homes.setdefault(disk.owner[:3], disk)
                path = next((path for path in scope.given if home.place.is_relative_to(path)), home.place)
                if home is not disk and home.owner == disk.owner and disk.place.is_relative_to(path):
                    self.limits.append(
                        f"{home.place.parent} was taken for the cluster, and not {disk.place.parent}: give the cluster's "
                        "own directory first"
                    )
        return [disk for disk in disks if disk.owner is None or homes.get(disk.owner[:3], disk) is disk]

    def _logs(self, disks: Sequence[Disk]) -> Iterator[Log]:
        for disk in disks:
            if disk.owner is None or disk.facts is None:
                self.limits.append(
                    f"{disk.place} cannot be read: see `{command('shardkv inspect verdict', disk.place)}`"
                )
            elif disk.owner.cluster != self.members.cluster:
                self.limits.append(f"{disk.place} is of another cluster, and was not compared")
            elif disk.facts.shape is None:
                self.limits += [f"{disk.place} has no log, and was not compared"] * (
                    len(disks) == 1 or disk.owner.gid > 0
                )
            elif disk.owner.gid:
                yield Log(disk, disk.facts, disk.facts.shape)

    def _choose_sides(self) -> None:
        if self.stage is None:
            self.limits.append("no controller can be read, so it is not known which groups there are")
        expected = {*self.stage.groups, *self.stage.targets} if self.stage else set()
        for gid in sorted({*self.members.groups, *expected} - {0, *self.retired}):
            log, sure = _side_of(self.members.groups.get(gid, Group(gid, ())))
            if log is not None:
                self.sides[gid] = log.disk
            if sure:
                self.sure.add(gid)
            else:
                self.limits.append(
                    f"no majority of group {gid} is at hand and agrees, so its present state is not known"
                )
        for gid in sorted(self.retired):
            group = self.members.groups.get(gid, Group(gid, ()))
            there = {log.shape.peer for log in group.logs if log.shape.counts}
            if not group.logs:
                self.limits.append(f"group {gid} was given up, and none of its members' directories is at hand")
            for voters in group.electorates:
                if 2 * len(voters - there) > len(voters):
                    names = listed(peer_name(gid, peer) for peer in sorted(voters - there))
                    self.limits.append(f"group {gid} was given up, and may have committed more on {names}: not at hand")

    def _rollbacks(self, shown: Collection[int]) -> Iterator[str]:
        """What the verdict knows of losses whose writes may be on no disk at hand. `shown`: groups with lost writes."""
        for group in (group for gid, group in self.members.groups.items() if gid):
            words = of_these_disks({disk.place: last_words(disk.place) for disk in group.disks}, group.disks)
            found = [one for one in relapses(group, words) if one.severity != "note"]
            back = [
                one for disk in group.disks for one in own_log(disk, words[disk.place]) if one.kind == "rolled-back"
            ]
            if group.gid not in shown:
                checked = [one for one in cross_check(group) if one.kind != "diverged"]
                back += [one for one in checked if one.place != group.place]
                found += [one for one in checked if one.place == group.place]
            found += back if len({one.place for one in back}) > max(group.spare, 0) else []
            yield from (f"{one.place}: {one.text}. Give its newer directories, if you have them" for one in found[:1])

    def run(self, progress: Progress) -> LostWrites:
        """Read the cluster's side last: running peers go on meanwhile."""
        logs = sorted(self.logs.values(), key=lambda log: self._is_side(log.disk))
        shards = next(filter(None, (AtHand(log.disk.place).shards for log in reversed(logs))), None)
        for done, log in enumerate(logs):
            progress(done, 2 * len(logs))
            if found := outline_of(log.disk, shards):
                self.outlines[log.disk.place] = found
        self.past = {log.disk.place for log in logs if self._is_past(log)}
        suspect = self._suspect_shards()
        for done, log in enumerate(self._without_twins(logs), len(logs)):
            progress(done, 2 * len(logs))
            if suspect is None or suspect & shards_in(self.outlines[log.disk.place]):
                self._read(log, shards, suspect)
        lost, kept = _Pile(self, "lost"), _Pile(self, "kept")
        unserved = []
        for shard, group in groupby(sorted(self.ledger.stretches, key=_shard), key=_shard):
            if not self._compare(list(group), lost, kept):
                unserved.append(shard)
        if unserved:
            self.limits.append(f"no group at hand serves {named('shard', unserved)}, so nothing there was compared")
        self.limits += [*lost.doubts(), *self._unreplayed(), *self._rollbacks({write.gid for write in lost})]
        return LostWrites(lost, kept, tuple(dict.fromkeys(self.limits)))

    def _is_side(self, disk: Disk) -> bool:
        return any(disk is side for side in self.sides.values())

    def _is_member(self, one: Stretch | Log) -> bool:
        group = None if _gid(one.disk) in self.retired else self.members.groups.get(_gid(one.disk))
        return group is not None and any(disk is one.disk for disk in group.disks)

    def _is_past(self, log: Log) -> bool:
        """Shared entries prove it. A peer that has left or lagged for long shares none. Then its writes can be lost only
        if members were put back to older disks. The journals of a majority can rule that out. One journal cannot: that member
        may have been cut off, and never have had the writes."""
        side = self.sides.get(_gid(log.disk))
        if side is None or not {side.place, log.disk.place} <= self.outlines.keys():
            return False
        if side is log.disk:
            return True
        ours, present = self.outlines[log.disk.place], self.logs[side.place]
        if contradict(log, present):
            return False
        through = min(self._committed(log), ours.last) if self._is_member(log) else ours.last
        if (proved := self._leads_to(log.disk, side, through)) is not None:
            return proved
        peer, incarnation = log.shape.peer, log.shape.incarnation
        has_left = present.facts.has_removed(peer) or dict(present.facts.members).get(peer, 0) > incarnation
        group = self.members.groups[_gid(side)]
        witnesses = sum(
            ran_through(other.facts.journal, ours.time_ms)
            for other in group.logs
            if other.shape.commit > ours.last and not contradict(other, present) and not group.learns(other.shape.peer)
        )
        return (has_left or self._is_member(log)) and 2 * witnesses > group.size

    def _leads_to(self, one: Disk, other: Disk, through: int) -> bool | None:
        """Whether one history, up to an index, is the beginning of the other one. None if they share too few entries to
        tell: only commands are unique, because they have a time."""
        ours, theirs = self.outlines[one.place], self.outlines[other.place]
        first, (equal, differs) = max(ours.first, theirs.first), one.digests.compare(other.digests, through)
        if differs or through > theirs.last or (through == ours.last == theirs.last and ours.copies != theirs.copies):
            return False
        return True if equal and (first == 1 or first <= ours.last_command) else None

    def _is_repaired(self, shard: int) -> bool:
        """Whether the shard may have gone on from an older copy."""
        return self.stage is None or bool(self.stage.epoch) or any(self._recoveries(shard))

    def _suspect_shards(self) -> set[int] | None:
        """Those to replay. None means all."""
        if self.outlines.keys() != self.logs.keys():
            return None
        disks = [
            Outlined(_gid(log.disk), self.outlines[place], self._is_side(log.disk), place in self.past)
            for place, log in self.logs.items()
        ]
        return suspect_shards(disks).union(*(filter(self._is_repaired, shards_in(one.outline)) for one in disks))

    def _without_twins(self, logs: list[Log]) -> list[Log]:
        """The peers of a group mostly end with the same entry. Then the one that reaches back furthest tells all."""
        kept = [log for log in logs if self._is_side(log.disk) or log.disk.place not in self.outlines]
        others = (log for log in logs if all(log is not one for one in kept))
        for log in sorted(others, key=lambda log: self.outlines[log.disk.place].replays_from):
            if twin := next((one for one in kept if self._tells_all_of(one, log)), None):
                self.twins.setdefault(twin.disk.place, []).append(log.disk)
            else:
                kept.append(log)
        return [log for log in logs if any(log is one for one in kept)]

    def _tells_all_of(self, one: Log, other: Log) -> bool:
        ours, theirs = self.outlines.get(one.disk.place), self.outlines[other.disk.place]
        alike = {(_gid(log.disk), log.shape.last, self._is_member(log), self._committed(log)) for log in (one, other)}
        if ours is None or len(alike) > 1 or theirs.has_exports:
            return False
        reaches = ours.first <= theirs.first and ours.replays_from <= theirs.replays_from
        return reaches and bool(self._leads_to(other.disk, one.disk, theirs.last))

    def holders(self, stretch: Stretch) -> list[str]:
        """The labels of the disks that have a stretch."""
        end = LAST if stretch.end.how == "held" else self.ledger.point(stretch, LAST).at
        twins = (disk for disk in self.twins.get(stretch.disk.place, ()) if self.outlines[disk.place].first <= end)
        return [disk.label for disk in (stretch.disk, *twins)]

    def _unreplayed(self) -> Iterator[str]:
        """A limit for writes that no disk can replay, unless their shard has left in an ordinary move."""
        for span in self.ledger.unreplayed:
            stretches = [one for one in self.ledger.stretches if one.shard == span.shard]
            if any(
                (one.gid, one.end.num) == (span.gid, span.num)
                and one.end.how != "gap"
                and self.ledger.point(one, LAST).at >= span.last
                for one in stretches
            ):
                continue
            went_back = bool(stretches) and all(one.end.num < span.num for one in stretches if self._is_side(one.disk))
            recovered = any(count > first_count(span.num) for count in self._recoveries(span.shard))
            is_off = span.disk.place not in self.past and span.gid not in self.retired
            if span.revoked or went_back or recovered or is_off:
                log = command("shardkv inspect log", span.disk.place, "--shard", str(span.shard))
                yield (
                    f"{span.disk.label} has writes to shard {span.shard} in entries {span.first}..{span.last} that may be "
                    f"lost. They cannot be replayed, because the state before them is gone: see `{log}`"
                )

    def _was_handed_on(self, stretch: Stretch) -> bool:
        """Whether its group went on from it as the shard's owner, and no repair has taken the shard back since."""
        controllers = self.members.groups.get(0, Group(0, ())).disks
        owned = {(num, shard, gid) for disk in controllers if disk.facts for num, shard, _, gid in disk.facts.changes}
        return (
            stretch.disk.place in self.past
            and not self._is_repaired(stretch.shard)
            and (stretch.end.brought_by, stretch.shard, stretch.gid) in owned
        )

    def _committed(self, log: Log) -> int:
        disk, committed = log.disk, self._commitment(_gid(log.disk)).through(log.shape)
        if self._is_side(disk) and disk.later and disk.later.shape:
            committed = max(committed, disk.later.shape.commit)
        return committed

    def _read(self, log: Log, shards: int | None, only: set[int] | None) -> None:
        disk = log.disk
        try:
            answer = ask("writes", disk.place, shards=shards, only=None if only is None else sorted(only))
            rows = (row for some in answer for row in some["batch"])
            damage = self.ledger.add(disk, _gid(disk), self._committed(log), rows)
        except Unreadable as error:
            damage = [error.why]
        self.limits += [f"{disk.label}: {text}" for text in damage]
        if damage and self._is_side(disk):
            self.sure.discard(_gid(disk))

    def _commitment(self, gid: int) -> Commitment:
        return GroupHistory.of(gid, [log.disk for log in self.logs.values() if _gid(log.disk) == gid]).commitment()

    def _compare(self, stretches: list[Stretch], lost: _Pile, kept: _Pile) -> bool:
        """Those of one shard. False if no group serves it."""
        held = [one for one in stretches if one.end.how == "held" and self._is_side(one.disk)]
        owner = max(held, key=self._claim, default=None)
        if owner is None:
            return all(one.end.how != "held" and self.ledger.point(one, LAST).hash == "0" * 32 for one in stretches)
        if owner.end.frozen and any(one.end.brought_by >= owner.end.num and one.committed > 0 for one in stretches):
            return False  # it has gone on at a group that is lost, and a recovery may still take it from there
        line, now = Line(self.ledger, owner, stretches), self.ledger.point(owner, LAST).changes
        branches = [
            Branch(line, one, self._origin(one)) for one in stretches if one is not owner and one.committed >= 0
        ]
        starts = [*(self.ledger.point(one, 0).changes for one in stretches), *self._recoveries(owner.shard)]
        for branch in branches:
            one = branch.stretch
            is_stale = self._is_side(one.disk) and one.end.how == "held" and not one.end.frozen
            again = any(has_jumped(branch.last.changes, count) and has_jumped(count, now) for count in starts)
            is_stranger = not self._is_member(one) and one.disk.place not in self.past
            doubtful = is_stale or is_stranger or (branch.jumped and not self._was_handed_on(one))
            lost.add(branch, doubtful=doubtful, again=again)
            if (branch.is_off or one.gid in self.retired or self._lacks(branch)) and any(
                self.ledger.keys((one, max(one.committed, branch.cut) + 1, LAST))
            ):
                self.limits.append(
                    f"the log of {one.disk.label} ends with writes that are not known to be committed, and are not "
                    f"listed: see `{command('shardkv inspect log', one.disk.place)}`"
                )
        rivals = [
            one for one in branches if one.is_off and one.stretch.gid == owner.gid and self._is_member(one.stretch)
        ]
        if rivals and owner.committed >= 0:
            rival = max(rivals, key=lambda one: one.last.changes).stretch
            kept.add(Branch(Line(self.ledger, rival, stretches), owner), doubtful=False)
        return True

    def _recoveries(self, shard: int) -> Iterator[int]:
        """The counts of changes that recoveries may have given to a shard."""
        for kind, num, text in self.stage.repairs if self.stage else ():
            if kind == "recovery" and may_have(text, shard):
                yield first_count(num)

    def _lacks(self, branch: Branch) -> bool:
        """Whether a disk that is no member has a tail which its group may have committed."""
        last = self.logs[branch.stretch.disk.place].shape.last
        return not self._is_member(branch.stretch) and self._commitment(branch.stretch.gid).of(last) != "no"

    def _claim(self, stretch: Stretch) -> tuple[int, int, bool]:
        """Greatest for the copy that counts. After `--accept-loss` two have one number; the right one has jumped."""
        return stretch.end.num, self.ledger.point(stretch, LAST).changes, not stretch.end.frozen

    def _origin(self, stretch: Stretch) -> Origin | None:
        """The first recovery of the shard after this stretch, if its group was given up."""
        repairs = self.stage.repairs if self.stage and stretch.gid in self.retired else ()
        for _, num, text in (one for one in repairs if one[1] > stretch.end.num and not stretch.end.frozen):
            if (taken := source_of(text, stretch.shard)) is None:
                continue
            if (last := taken.last) is None or taken.gid != stretch.gid:
                return Origin(num, 0 if taken.is_empty else None, taken.backup_ms)
            there = [one for one in self.ledger.stretches if (one.gid, one.shard) == (stretch.gid, stretch.shard)]
            return Origin(num, last.index, 0, any(self.logs[one.disk.place].shape.last == last for one in there))
        return None


def _gid(disk: Disk) -> int:
    assert disk.owner is not None
    return disk.owner.gid


def _shard(stretch: Stretch) -> int:
    return stretch.shard


class _Pile(Collection[LostWrite]):
    """The keys that the branches have named, as one list."""

    def __init__(self, search: _Search, name: str) -> None:
        self._search, self._ledger, self._name = search, search.ledger, name
        self._branches: dict[Stretch, Branch] = {}
        self._later: dict[Stretch, list[Branch]] = {}

    def add(self, branch: Branch, *, doubtful: bool, again: bool = False) -> None:
        """Without `doubtful`, a branch that nothing is known of is taken for the past of the line. `again`: the shard has
        had another loss since, which may have taken later writes with it."""
        self._branches[branch.stretch] = branch
        for key, word in branch.lost_keys():
            if word != UNSURE or branch.is_off or doubtful:
                self._ledger.put(self._name, key, branch.stretch, "unknown" if again and word == "no" else word)

    def __len__(self) -> int:
        return self._count

    @cached_property
    def _count(self) -> int:
        return sum(1 for _ in self)

    def __contains__(self, write: object) -> bool:
        return any(one == write for one in self)

    def __iter__(self) -> Iterator[LostWrite]:
        for key, said in self._by_key():
            sure = [(branch, word) for branch, word in said if word != UNSURE]
            states: dict[tuple[object, ...], list[tuple[Branch, str]]] = {}
            for branch, word in sure:
                cell = branch.cell(key)
                states.setdefault((cell.value, cell.expires_ms), []).append((branch, word))
            found = [(some, self._write(key, some)) for some in states.values()]
            for some, write in found:
                if write is None:
                    continue
                ours = [branch for branch, _ in some]
                others = [(branch, its) for more, its in found if more is not some for branch, _ in more]
                if any(other.cell(key).step and all(one.precedes(other) for one in ours) for other, _ in others):
                    yield replace(write, written_since="yes")
                elif write.written_since == "no" and any(its or not other.precedes(ours[0]) for other, its in others):
                    yield replace(write, written_since="unknown")  # of several states, none is the one to bring back
                else:
                    yield write

    def doubts(self) -> Iterator[str]:
        """A limit for each disk with keys that could not be decided."""
        counts: Counter[str] = Counter()
        examples: dict[str, bytes] = {}
        for key, said in self._by_key():
            unsure = {branch.stretch.disk.label for branch, word in said if word == UNSURE}
            if unsure and not any(self._write(key, [one]) for one in said if one[1] != UNSURE):
                counts.update(unsure)
                examples = dict.fromkeys(unsure, key) | examples
        for label, count in sorted(counts.items()):
            yield (
                f"{label} differs from the cluster in {counted(count, 'more key' if self else 'key')}, such as "
                f"{quoted(examples[label])}. The logs do not reach back far enough to tell whether its values were lost or "
                "overwritten later: compare them with `shardkv inspect get`"
            )

    def _by_key(self) -> Iterator[tuple[bytes, list[tuple[Branch, str]]]]:
        """Without the states that a later part of the same lost history has overwritten, or only seen expire."""
        for key, rows in groupby(self._ledger.pile(self._name), key=lambda row: row[0]):
            said = [(self._branches[stretch], word) for _, stretch, word in rows]
            last = [
                (branch, word)
                for branch, word in said
                if all(_equal(key, branch, later) or _ran_out(key, branch, later) for later in self._after(branch))
                and not any(_ran_out(key, earlier, branch) for earlier, _ in said)
            ]
            if last:
                yield key, last

    def _after(self, branch: Branch) -> list[Branch]:
        """The branches that continue this one, off the line."""
        one, end, logs = branch.stretch, branch.last, self._search.logs

        def follows(other: Branch) -> bool:
            if point := self._ledger.last_with(other.stretch, end.hash, end.changes, end.changes):
                return point.step < other.stretch.committed
            behind_a_gap = other.stretch.gid == one.gid and other.first.changes > end.changes
            behind_a_gap &= continues(end.changes, other.first.changes)  # after a jump, it went on without this one
            return behind_a_gap and not contradict(logs[one.disk.place], logs[other.stretch.disk.place])

        if one not in self._later:
            others = (other for other in self._branches.values() if other.stretch.shard == one.shard and other.is_off)
            self._later[one] = [other for other in others if other is not branch and follows(other)]
        return self._later[one]

    def _write(self, key: bytes, said: Sequence[tuple[Branch, str]]) -> LostWrite | None:
        """None if the key is missing on both sides."""
        branch = max((branch for branch, _ in said), key=lambda branch: branch.lost_cell(key).time_ms or 0)
        stretch, cell, now = branch.stretch, branch.lost_cell(key), branch.line.now(key)
        if now.value is None and (cell.value is None or has_expired(cell, stretch)):
            return None
        words = {word for _, word in said}
        since: Since = "yes" if "yes" in words else "no" if "no" in words else "unknown"
        if since == "no" and branch.line.owner.gid not in self._search.sure:
            since = "unknown"
        expires_ms = cell.expires_ms - stretch.end.ahead_ms if cell.expires_ms else None
        peers = tuple(sorted({label for branch, _ in said for label in self._search.holders(branch.stretch)}))
        written = cell.value, expires_ms, cell.author, cell.time_ms, since
        return LostWrite(key, *written, now.value, now.version, stretch.shard, stretch.gid, peers)


def _equal(key: bytes, branch: Branch, later: Branch) -> bool:
    one, other = branch.cell(key), later.cell(key)
    return one.same(other) and one.expires_ms == other.expires_ms


def _ran_out(key: bytes, branch: Branch, later: Branch) -> bool:
    """Whether a key has expired on one branch, and the other one begins after that, without it."""
    return (
        continues(branch.last.changes, later.first.changes)
        and later.cell(key) == Cell()
        and has_expired(branch.cell(key), branch.stretch)
    )
