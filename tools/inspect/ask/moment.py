"""The keys of a cluster at a point in time, from its peers' directories or from a backup.

Groups are read one after another into a temporary file. So memory holds at most one peer's window, a slow consumer pins no
pages of a running peer, and nothing is shown before every shard has been found.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from heapq import merge
from itertools import repeat
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, NamedTuple

from shardkv.ctrler.config_store import unpack_grants
from shardkv.machine.versioned import decode_row
from shardkv.store.engine import FormatMismatch
from shardkv.tools.backup.file import Header, is_backup, open_backup
from shardkv.tools.backup.frames import BadFile
from shardkv.tools.backup.runs import usual_folder
from shardkv.tools.common.failure import UNREACHABLE, USAGE, fail
from shardkv.tools.inspect.answers import typed
from shardkv.tools.inspect.ask.group_moment import GroupDisks, Question
from shardkv.tools.inspect.ask.mass_writes import mass_writes_at
from shardkv.tools.inspect.ask.owners import Missing, copy_of
from shardkv.tools.inspect.ask.reader import Unreadable, ask, is_address
from shardkv.tools.inspect.ask.scope import scope_of
from shardkv.tools.inspect.moments import Controllers, DiskEnd, GroupAt, KeyRange, ShardAt, iso
from shardkv.tools.inspect.row_file import locate_rows, write_rows
from shardkv.tools.inspect.words import named


class KeyAt(NamedTuple):
    """A key that had not expired. `expires_ms` is wall time, or 0."""

    key: bytes
    value: bytes
    version: int
    expires_ms: int
    shard: int


@dataclass
class ClusterAt:
    """The copy of each wanted shard, and the header that a backup of them would have. `limits` say why acknowledged writes
    may be missing, and `notes` what else the reader should know."""

    file: IO[bytes]
    header: Header
    copies: dict[int, ShardAt] = field(default_factory=dict)
    limits: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def stored_rows(self, copy: ShardAt) -> Iterator[tuple[bytes, bytes]]:
        """A shard's keys and payloads in order, including expired ones."""
        for key, length, offset in locate_rows(self.file, copy.start, copy.end):
            yield key, os.pread(self.file.fileno(), length, offset)

    def rows(self) -> Iterator[KeyAt]:
        """The keys of all shards, in order."""
        runs = [zip(locate_rows(self.file, one.start, one.end), repeat(one)) for one in self.copies.values()]
        for (key, length, offset), copy in merge(*runs):
            version, value, expires_ms = decode_row(b"", key, os.pread(self.file.fileno(), length, offset))
            if not 0 < expires_ms <= copy.time_ms:
                yield KeyAt(key, value, version, expires_ms and expires_ms - copy.time_ms + copy.wall_ms, copy.shard)


@contextmanager
def cluster_at(
    paths: Sequence[Path],
    at_ms: int | None,
    keys: KeyRange,
    *,
    shards: int | None = None,
    for_backup: bool = False,
    without: Collection[int] = (),
) -> Iterator[ClusterAt]:
    """Read directories as of a time, or of their end, or read one backup. `for_backup`: entries that are not known to be
    committed count too, and the shards of the groups in `without` may be missing. Raises `Failure` and `OSError`."""
    with TemporaryFile(dir=usual_folder()) as file:
        if for_backup or not any(map(is_backup, paths)):
            name = f"{Path('/proc/self').resolve()}/fd/{file.fileno()}"  # no name is left behind by a kill
            yield _Directories(paths, Question(at_ms, keys, shards or 0, name, for_backup), set(without)).read(file)
        elif len(paths) > 1 or at_ms is not None:
            fail("a backup has only one state: give it alone, and without a time", USAGE)
        else:
            yield _read_backup(paths[0], keys, file)


def _wanted(keys: KeyRange, count: int) -> list[int]:
    if keys.shard is not None and keys.shard >= count:
        fail(f"there is no shard {keys.shard}: the last one is {count - 1}", USAGE)
    return keys.shards(count)


def _read_backup(path: Path, keys: KeyRange, file: IO[bytes]) -> ClusterAt:
    try:
        with open_backup(path) as reader:
            found, wanted = ClusterAt(file, reader.header), set(_wanted(keys, reader.header.shards))
            for head, page in reader.pages():
                if head.shard in wanted:
                    new = ShardAt(head.shard, time_ms=head.time_ms, wall_ms=head.wall_ms, start=file.tell())
                    write_rows(file, (row for row in zip(*page.rows, strict=True) if keys.has(row[0])))
                    found.copies[head.shard] = found.copies.get(head.shard, new)._replace(end=file.tell())
    except (BadFile, FormatMismatch) as error:
        fail(str(error), UNREACHABLE)
    file.flush()
    if missing := wanted & found.header.missing:
        found.limits.append(f"the backup was made without {named('shard', missing)}")
    if missing == wanted:
        fail(found.limits[0], UNREACHABLE)
    return found


class _Directories:
    """One question to the given directories of a cluster."""

    def __init__(self, paths: Sequence[Path], question: Question, without: set[int]) -> None:
        self._without = without
        self._unread: list[str] = []
        self._disks = self._read_ends(paths)
        self._group_0 = GroupDisks(0, self._of(0), question) if self._of(0) else None
        self._controllers = self._read_controllers(question.at_ms)
        counts = [self._controllers.shard_count, *(disk.shard_count for disk in self._disks.values()), question.shards]
        if not any(counts):
            fail("no directory says how many shards the cluster has: add that of a controller", UNREACHABLE)
        self._question = replace(question, shards=next(filter(None, counts)))
        gids = sorted({disk.gid for disk in self._disks.values()} - {0})
        self._groups = {gid: GroupDisks(gid, self._of(gid), self._question) for gid in gids}
        for group in filter(None, (self._group_0, *self._groups.values())):
            for one, other in () if group.gid in without else group.history.diverged():
                fail(f"{one} and {other} have different committed entries: give the disks of one history", UNREACHABLE)

    def _of(self, gid: int) -> dict[Path, DiskEnd]:
        return {place: disk for place, disk in self._disks.items() if disk.gid == gid}

    def _read_ends(self, paths: Sequence[Path]) -> dict[Path, DiskEnd]:
        for path in paths:
            if is_address(path):
                fail(f"{path} is an address, but a point in time is read from peers' directories", USAGE)
            if not path.exists():
                fail(f"{path} does not exist", UNREACHABLE)
        scope, now_ms = scope_of(paths), time.time_ns() // 1_000_000
        disks: dict[Path, DiskEnd] = {}
        for place in scope.places:
            try:
                (row,) = ask("disk_end", place)
            except Unreadable as error:
                self._unread.append(error.message)
                continue
            disk = typed(DiskEnd, row)
            disks[place] = replace(disk, alive_ms=max(disk.alive_ms, now_ms)) if disk.shape.running else disk
            if disks[first := next(iter(disks))].cluster != disk.cluster:
                fail(f"{first} and {place} belong to different clusters: give the peers of one", USAGE)
        self._unread += [f"{path} is missing or empty" for path in scope.lost]
        if others := [*scope.aside, *scope.beside]:
            self._unread.append(f"not read, unless you name them: {', '.join(map(str, others))}")
        if not disks:
            fail("; ".join(self._unread), UNREACHABLE)
        return disks

    def _read_controllers(self, at_ms: int | None) -> Controllers:
        for place in self._group_0.disks if self._group_0 else ():
            try:
                (row,) = ask("controllers", place, at_ms=at_ms)
                return typed(Controllers, row)
            except Unreadable as error:
                self._unread.append(error.message)
        return Controllers()

    def read(self, file: IO[bytes]) -> ClusterAt:
        wanted, at_ms = _wanted(self._question.keys, self._question.shards), self._question.at_ms
        for gid, group in self._groups.items():
            if gid not in self._without and any(disk.nums.keys() & wanted for disk in group.disks.values()):
                group.read()
            elif gid not in self._without:  # it has never had these shards
                group.found = GroupAt()
        chosen = {shard: copy_of(shard, self._groups, self._controllers) for shard in wanted}
        missing = {shard: one.gid for shard, one in chosen.items() if isinstance(one, Missing)}
        self._refuse(missing)
        copies = {shard: one for shard, one in chosen.items() if isinstance(one, ShardAt)}
        if not copies:
            fail("--without: no shard is left to back up", USAGE)
        end_ms = max(disk.alive_ms for disk in self._disks.values())
        found = ClusterAt(file, self._header(frozenset(missing), end_ms), copies, notes=self._unread)
        if at_ms is not None and at_ms > end_ms:
            found.limits.append(f"the disks end at {iso(end_ms)}, so they prove nothing about {iso(at_ms)}")
        used = {gid for copy in copies.values() for gid in (copy.gid, copy.target)}
        used |= {gid for shard, gid in enumerate(self._controllers.owners) if shard in copies}  # its disk may lag
        for gid, group in self._groups.items():
            found.notes += group.problems
            if gid in used:
                found.limits += group.limits()
                found.notes += group.notes(found.header.began_ms)
        histories = {gid: group.history for gid, group in self._groups.items() if gid not in self._without}
        groups = {gid: histories.get(gid) for gid in (*histories, *self._controllers.owners) if gid}
        for one in mass_writes_at(groups, self._question.shards, at_ms, self._question.keys) if at_ms else ():
            text = replace(one, whole=one.whole and bool(self._controllers.owners)).text  # only they know all groups
            found.notes.append(f"this time is in the middle of {text}. Only to undo that, use {one.before}")
        if self._question.with_undecided:
            found.notes += self._token_notes(found.header)
        return found

    def _refuse(self, missing: Mapping[int, int | None]) -> None:
        """Raise `Failure` for shards that are missing, unless the user has left out their group."""
        unread = {gid for gid, group in self._groups.items() if group.found is None} - self._without
        excused: set[int | None] = {*self._without, *([None] if self._without and not unread else [])}
        if not (missing := {shard: gid for shard, gid in missing.items() if gid not in excused}):
            return
        gids = {gid for gid in missing.values() if gid} | (unread if None in missing.values() else set())
        groups = [self._groups[gid] for gid in sorted(gids & unread)]
        reasons = [f"no directory of {named('group', gone)} was read"] if (gone := gids - self._groups.keys()) else []
        times = self._earliest_times(missing, groups)
        if times:
            reasons.append(f"after that, the earliest time that these disks can show is {iso(max(times))}")
        reasons += [problem for group in groups for problem in group.problems]
        reasons = [*(reasons or ["none of these disks has a copy: give the directories of all groups"]), *self._unread]
        if self._question.with_undecided and not times:
            options = " ".join(f"--without {gid}" for gid in sorted(gids)) or "--without GID"
            reasons.append(f"{options} saves the other shards")
        when = f" as of {iso(self._question.at_ms)}" if self._question.at_ms else ""
        fail(f"{named('shard', missing)} cannot be read{when}: {'; '.join(reasons)}", UNREACHABLE)

    def _earliest_times(self, shards: Collection[int], unread: Sequence[GroupDisks]) -> list[int]:
        """These shards can be read from the latest of these times. A group that got them later does not limit the time
        before the first configuration."""
        starts = {group.gid: group.earliest_ms for group in unread if group.earliest_ms}
        first = {gid for shard, gid in enumerate(self._controllers.first_owners) if shard in shards}
        if first and first <= self._groups.keys():
            return [starts[gid] for gid in first & starts.keys()] or self._next_installs(shards) or [*starts.values()]
        return [*starts.values()] or self._next_installs(shards)

    def _next_installs(self, shards: Collection[int]) -> list[int]:
        """When each of these shards next arrived on a given disk. Empty unless all did."""
        if (at_ms := self._question.at_ms) is None:
            return []
        moves = sorted((move for one in self._groups.values() for move in one.handovers), key=lambda one: -one.time_ms)
        times = {move.shard: move.time_ms for move in moves if move.step == "install" and move.time_ms > at_ms}
        return [times[shard] for shard in shards] if times.keys() >= set(shards) else []

    def _header(self, missing: frozenset[int], end_ms: int) -> Header:
        """Its number, from which a restore computes the floor, and its tokens are as of the end of the disks."""
        disks, controllers = list(self._disks.values()), self._controllers
        sizes = controllers.sizes or [len(group.voters) for group in self._groups.values()]
        return Header(
            bytes.fromhex(disks[0].cluster),
            self._question.shards,
            max(controllers.highest, *(disk.highest for disk in disks)),
            min(self._question.at_ms or max(disk.written_ms for disk in disks), end_ms),
            (len(self._group_0.voters) if self._group_0 else 0, len(sizes), max(sizes, default=0)),
            unpack_grants(bytes.fromhex(controllers.tokens)) if controllers.tokens else (),
            missing,
        )

    def _token_notes(self, header: Header) -> Iterator[str]:
        if self._group_0 is None or not self._controllers.shard_count:
            yield "no controller was read, so the backup has no access tokens"
        elif header.tokens and not self._group_0.sees_every_commit:
            names = ", ".join(grant.name for grant in header.tokens)
            yield f"controllers that were not read may have revoked these tokens of the backup: {names}"
