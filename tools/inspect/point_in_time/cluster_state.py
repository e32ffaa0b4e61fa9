"""The keys of a cluster at a point in time, from its peers' directories or from a backup.

Each group is read into a temporary file. So a reader holds at most one peer's window in memory, a slow consumer pins no
pages of a running peer, and nothing is shown before every shard has been found.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from heapq import merge
from itertools import repeat
from pathlib import Path
from typing import NamedTuple

from shardkv.ctrler.record_table import carried_records
from shardkv.machine.versioned import decode_row
from shardkv.store.engine import FormatMismatch
from shardkv.store.presence import exists
from shardkv.tools.backup.file import Header, is_backup, open_backup
from shardkv.tools.backup.frames import BadFile
from shardkv.tools.common.failure import EXIT_UNREACHABLE, EXIT_USAGE, fail
from shardkv.tools.inspect.checks.doubts import AvailableDisks, open_doubts
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.cluster.reader_client import Unreadable, ask, ask_each, is_address
from shardkv.tools.inspect.cluster.side_by_side import is_worth_own_reader, read_ahead
from shardkv.tools.inspect.history.mass_writes import mass_writes_in_progress_at
from shardkv.tools.inspect.messages.json_lines import from_json
from shardkv.tools.inspect.messages.row_spool import iter_payload_offsets, write_rows
from shardkv.tools.inspect.messages.time_query import (
    ControllerStateAtTime,
    DiskEnd,
    GroupStateAtTime,
    KeyRange,
    ShardAtTime,
    format_iso_time,
)
from shardkv.tools.inspect.point_in_time.group_state import GroupStateReader, TimeQuery
from shardkv.tools.inspect.point_in_time.row_files import RowFiles
from shardkv.tools.inspect.point_in_time.shard_owners import MissingShard, authoritative_copy
from shardkv.tools.inspect.text.formatting import format_noun_with_numbers
from shardkv.tools.inspect.text.time_parser import LOG_TIME_SUFFIX


class KeyAt(NamedTuple):
    """A key that had not expired. `expires_ms` is wall time, or 0."""

    key: bytes
    value: bytes
    version: int
    expires_ms: int
    shard: int


@dataclass
class ClusterAt:
    """The contents of a cluster at one point in time, or of a backup.

    `copies` has the chosen copy of each requested shard, whose rows are in `files`. `header` is the header that a backup
    of them would have. `limits` say why acknowledged writes may be missing, and `notes` are other warnings.
    """

    files: RowFiles
    header: Header
    copies: dict[int, ShardAtTime] = field(default_factory=dict)
    limits: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def stored_rows(self, copy: ShardAtTime) -> Iterator[tuple[bytes, bytes]]:
        """Yield a shard's keys and payloads in order, including expired ones."""
        file = self.files.of(copy.gid)
        for key, length, offset in iter_payload_offsets(file, copy.start, copy.end):
            yield key, os.pread(file.fileno(), length, offset)

    def rows(self) -> Iterator[KeyAt]:
        """Yield the unexpired keys of all shards, in order."""
        runs = [
            zip(iter_payload_offsets(self.files.of(one.gid), one.start, one.end), repeat(one))
            for one in self.copies.values()
        ]
        for (key, length, offset), copy in merge(*runs):
            payload = os.pread(self.files.of(copy.gid).fileno(), length, offset)
            version, value, expires_ms = decode_row(b"", key, payload)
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
    """Read the `keys` of a cluster as of `at_ms` (None for the end of the disks) from the directories `paths`, or from
    one backup file. The result is valid inside the `with` block.

    With `for_backup`, entries that are not known to be committed are applied too. The shards of the groups in `without`
    may be missing. Raises `Failure` or `OSError`.
    """
    with ExitStack() as stack:
        files = RowFiles(stack)
        if for_backup or not any(map(is_backup, paths)):
            yield _ClusterQuery(paths, TimeQuery(at_ms, keys, shards or 0, files, for_backup), set(without)).read()
        elif len(paths) > 1 or at_ms is not None:
            fail("a backup has only one state: give it alone, and without a time", EXIT_USAGE)
        else:
            yield _read_backup(paths[0], keys, files)


def _wanted_shards(keys: KeyRange, count: int) -> list[int]:
    if keys.shard is not None and keys.shard >= count:
        fail(f"there is no shard {keys.shard}: the last one is {count - 1}", EXIT_USAGE)
    return keys.shards(count)


def _read_backup(path: Path, keys: KeyRange, files: RowFiles) -> ClusterAt:
    file = files.of(0)  # a backup has no groups, so its copies have the gid 0
    try:
        with open_backup(path) as reader:
            found, wanted = ClusterAt(files, reader.header), set(_wanted_shards(keys, reader.header.shards))
            for head, page in reader.pages():
                if head.shard in wanted:
                    new = ShardAtTime(head.shard, time_ms=head.time_ms, wall_ms=head.wall_ms, start=file.tell())
                    write_rows(file, (row for row in zip(*page.rows, strict=True) if keys.has(row[0])))
                    found.copies[head.shard] = found.copies.get(head.shard, new)._replace(end=file.tell())
    except (BadFile, FormatMismatch) as error:
        fail(str(error), EXIT_UNREACHABLE)
    file.flush()
    if missing := wanted & found.header.missing:
        found.limits.append(f"the backup was made without {format_noun_with_numbers('shard', missing)}")
    if missing == wanted:
        fail(found.limits[0], EXIT_UNREACHABLE)
    return found


class _ClusterQuery:
    """One point-in-time query on the given directories of a cluster."""

    def __init__(self, paths: Sequence[Path], query: TimeQuery, without: set[int]) -> None:
        self._without = without
        self._unread: list[str] = []
        for path in paths:
            if is_address(path):
                fail(f"{path} is an address, but a point in time is read from peers' directories", EXIT_USAGE)
            if not exists(path):
                fail(f"{path} does not exist", EXIT_UNREACHABLE)
        self._available = AvailableDisks(discover_peers(paths))
        self._available.refuse_custom_machine()
        self._disks = self._read_disk_ends()
        self._group_0 = GroupStateReader(0, self._disks_of_group(0), query) if self._disks_of_group(0) else None
        self._controllers = self._read_controllers(query.at_ms)
        counts = [self._controllers.shard_count, *(disk.shard_count for disk in self._disks.values()), query.shards]
        if not any(counts):
            unknown = "no directory says how many shards the cluster has: add that of a controller"
            fail(self._why_no_configuration() or unknown, EXIT_UNREACHABLE)
        self._query = replace(query, shards=next(filter(None, counts)))
        gids = sorted({disk.gid for disk in self._disks.values()} - {0})
        self._groups = {gid: GroupStateReader(gid, self._disks_of_group(gid), self._query) for gid in gids}
        for gid in sorted(set(self._available.gids) - without):
            for pair in self._available.forks(gid):
                one, other = (self._available.group(gid).places[name] for name in pair)
                fail(
                    f"{one} and {other} have different committed entries: give the disks of one history",
                    EXIT_UNREACHABLE,
                )

    def _disks_of_group(self, gid: int) -> dict[Path, DiskEnd]:
        return {place: disk for place, disk in self._disks.items() if disk.gid == gid}

    def _read_disk_ends(self) -> dict[Path, DiskEnd]:
        """Return how far each readable directory reaches, and record the directories that were not read. Raise
        `Failure` if none can be read, or if they belong to several clusters."""
        scope = self._available.scope
        now_ms = time.time_ns() // 1_000_000
        disks: dict[Path, DiskEnd] = {}
        for place, row in ask_each("disk_end", scope.places).items():
            if isinstance(row, Unreadable):
                self._unread.append(row.message)
                continue
            disk = from_json(DiskEnd, row)
            if disk.shape.running:  # it is alive now, however long ago it last wrote
                disk = replace(disk, alive_ms=max(disk.alive_ms, now_ms))
            disks[place] = disk
            first = next(iter(disks))
            if disks[first].cluster != disk.cluster:
                fail(f"{first} and {place} belong to different clusters: give the peers of one", EXIT_USAGE)
        self._unread += [f"{path} is missing or empty" for path in scope.lost]
        # Old disks of replaced and removed peers, and further folders with peers.
        if others := [*scope.aside, *scope.beside]:
            self._unread.append(f"not read, unless you name them: {', '.join(map(str, others))}")
        if not disks:
            fail("; ".join(self._unread), EXIT_UNREACHABLE)
        return disks

    def _read_controllers(self, at_ms: int | None) -> ControllerStateAtTime:
        for place in self._group_0.disks if self._group_0 else ():
            try:
                (row,) = ask("controllers", place, at_ms=at_ms)
                return from_json(ControllerStateAtTime, row)
            except Unreadable as error:
                self._unread.append(error.message)
        return ControllerStateAtTime()

    def _why_no_configuration(self) -> str:
        """Return an explanation if controllers were read and have no configuration, and otherwise ""."""
        if self._group_0 is None or self._unread or self._controllers.shard_count:
            return ""
        return "the controllers' disks have no configuration yet: if the cluster is new, ask again when it has formed"

    def read(self) -> ClusterAt:
        """Read the wanted shards, and choose the copy of each that counts. Raise `Failure` if one is
        missing."""
        wanted = _wanted_shards(self._query.keys, self._query.shards)
        self._read_groups(wanted)
        chosen = {shard: authoritative_copy(shard, self._groups, self._controllers) for shard in wanted}
        missing = {shard: copy.gid for shard, copy in chosen.items() if isinstance(copy, MissingShard)}
        self._fail_for_missing_shards(missing)
        copies = {shard: copy for shard, copy in chosen.items() if isinstance(copy, ShardAtTime)}
        # `_fail_for_missing_shards` has passed, so every shard belongs to a group that the user has left out.
        if not copies:
            fail("--without: no shard is left to back up", EXIT_USAGE)

        at_ms = self._query.at_ms
        end_ms = max(disk.alive_ms for disk in self._disks.values())
        header = self._backup_header(frozenset(missing), end_ms)
        cluster = ClusterAt(self._query.files, header, copies, notes=self._unread)
        if at_ms is not None and at_ms > end_ms:
            cluster.limits.append(
                f"the disks end at {format_iso_time(end_ms)}, so they prove nothing about {format_iso_time(at_ms)}"
            )
        self._add_remarks_of_groups(cluster)
        # A chosen time, which is never 0, may cut a mass delete or load in two. None stands for the end of the disks.
        if at_ms:
            cluster.notes += self._mass_write_notes(at_ms)
        if self._is_for_backup:
            cluster.notes += self._token_notes(cluster.header)
        return cluster

    @property
    def _is_for_backup(self) -> bool:
        # Only a backup applies the entries that are not known to be committed.
        return self._query.with_undecided

    def _read_groups(self, shards: Sequence[int]) -> None:
        holders: list[GroupStateReader] = []
        for gid, group in self._groups.items():
            if gid in self._without:
                continue
            # `nums` has each shard that the disk's state or log mentions.
            if any(disk.nums.keys() & shards for disk in group.disks.values()):
                holders.append(group)
            else:  # it has never had these shards
                group.found = GroupStateAtTime()
        large = (group for group in holders if any(map(is_worth_own_reader, group.disks)))
        with read_ahead(group.first_question() for group in large if self._query.files.separate(group.gid)):
            for group in holders:
                group.read()

    def _add_remarks_of_groups(self, cluster: ClusterAt) -> None:
        """Add the problems of all groups, and the limits and notes of those on which the answer depends."""
        # A move's target counts too: only it shows that the frozen copy was still current.
        involved = {gid for copy in cluster.copies.values() for gid in (copy.gid, copy.target)}
        # An owner counts even without a copy: its disk may lag.
        involved |= {gid for shard, gid in enumerate(self._controllers.owners) if shard in cluster.copies}
        cluster.limits += open_doubts(self._available.old_controller_doubts())
        for gid, group in self._groups.items():
            cluster.notes += group.problems
            if gid in involved:
                has_stopped = self._available.has_stopped(gid)
                cluster.limits += group.limits(has_stopped=has_stopped)
                cluster.notes += group.notes(cluster.header.began_ms, has_stopped=has_stopped)
                if group.found is not None and gid in self._available.gids:
                    cluster.limits += open_doubts(self._available.faults(gid))

    def _mass_write_notes(self, at_ms: int) -> Iterator[str]:
        histories = {gid: group.history for gid, group in self._groups.items() if gid not in self._without}
        # An owner that was not read gets None: a write may have begun earlier there, so none counts as `whole`.
        # The owner 0 stands for no group.
        groups = {gid: histories.get(gid) for gid in (*histories, *self._controllers.owners) if gid}
        knows_all_groups = bool(self._controllers.owners)
        for write in mass_writes_in_progress_at(groups, self._query.shards, at_ms, self._query.keys):
            text = replace(write, whole=write.whole and knows_all_groups).text
            yield f"this time is in the middle of {text}. Only to undo that, use {write.before}{LOG_TIME_SUFFIX}"

    def _fail_for_missing_shards(self, missing: Mapping[int, int | None]) -> None:
        """Raise `Failure` for missing shards, unless the user has left out their group.

        `missing` has the group that should have each shard, or None if that is not known.
        """
        # `found` is None if no disk of the group could answer, or if it was left out.
        unread = {gid for gid, group in self._groups.items() if group.found is None} - self._without
        excused: set[int | None] = set(self._without)
        if self._without and not unread:
            # All other given groups were read and lack the shard, so it is taken to be in one that was left out.
            excused.add(None)
        unexcused = {shard: gid for shard, gid in missing.items() if gid not in excused}
        if unexcused:
            reasons = self._why_missing(unexcused, unread)
            when = f" as of {format_iso_time(self._query.at_ms)}" if self._query.at_ms else ""
            fail(
                f"{format_noun_with_numbers('shard', unexcused)} cannot be read{when}: {'; '.join(reasons)}",
                EXIT_UNREACHABLE,
            )

    def _why_missing(self, missing: Mapping[int, int | None], unread: set[int]) -> list[str]:
        """Say why shards are missing, and what to do. `unread` are the groups whose disks could not answer."""
        holders = {gid for gid in missing.values() if gid}
        if None in missing.values():  # any group that could not answer may have such a shard
            holders |= unread
        unread_holders = [self._groups[gid] for gid in sorted(holders & unread)]

        reasons = []
        if not_given := holders - self._groups.keys():
            reasons.append(f"no directory of {format_noun_with_numbers('group', not_given)} was read")
        if any(group.is_before_restore for group in unread_holders):
            reasons.append("the past begins with a restore from a backup")
        later_times = self._earliest_times(missing, unread_holders)
        if later_times:
            reasons.append(
                f"after that, the earliest time that these disks can show is {format_iso_time(max(later_times))}"
            )
        for group in unread_holders:
            reasons += group.problems
        # The given groups have answered, and none has the shards.
        if not reasons:
            no_copy = "none of these disks has a copy: give the directories of all groups"
            reasons.append(self._why_no_configuration() or no_copy)
        reasons += self._unread
        # If a later time can save all shards, do not advise giving some up.
        if self._is_for_backup and not later_times:
            options = " ".join(f"--without {gid}" for gid in sorted(holders)) or "--without GID"
            reasons.append(f"{options} saves the other shards")
        return reasons

    def _earliest_times(self, shards: Collection[int], unread: Sequence[GroupStateReader]) -> list[int]:
        """Return times such that `shards` can be read from the latest of them on. Return an empty list if no such time
        is known.

        The result can be too early if shards have moved since, because their new group may have a shorter past. A query
        for that time then names a later one.
        """
        # A group has `earliest_ms` only if the time lies before its window.
        window_starts = {group.gid: group.earliest_ms for group in unread if group.earliest_ms}
        # There are first owners only if the time lies before the oldest configuration. Their times are known only if
        # all of them were given.
        first_owners = {gid for shard, gid in enumerate(self._controllers.first_owners) if shard in shards}
        if first_owners and first_owners <= self._groups.keys():
            # A group that got the shards later does not limit a time before the first configuration.
            of_first_owners = [window_starts[gid] for gid in first_owners & window_starts.keys()]
            # If no window is in the way, the shards had not arrived yet. The other windows are the last resort.
            return of_first_owners or self._next_install_times(shards) or list(window_starts.values())
        return list(window_starts.values()) or self._next_install_times(shards)

    def _next_install_times(self, shards: Collection[int]) -> list[int]:
        """Return the time at which each of `shards` was next installed on one of the disks, after the requested time.
        Return an empty list unless all of them were."""
        if (at_ms := self._query.at_ms) is None:  # nothing comes after the end of the disks
            return []
        # The latest come first, so that each shard's earliest install stays in `times`.
        moves = sorted(
            (move for one in self._groups.values() for move in one.shard_handovers), key=lambda one: -one.time_ms
        )
        times = {move.shard: move.time_ms for move in moves if move.step == "install" and move.time_ms > at_ms}
        return [times[shard] for shard in shards] if times.keys() >= set(shards) else []

    def _backup_header(self, missing: frozenset[int], end_ms: int) -> Header:
        """Build a backup's header. Its tokens, and the number that gives a restore its floor, are as of the disks'
        end."""
        disks, controllers = list(self._disks.values()), self._controllers
        # Without controllers, only the given groups show the sizes.
        sizes = controllers.sizes or [len(group.voters) for group in self._groups.values()]
        carried = [spec for spec in carried_records("point_in_time") if spec.key in controllers.carried]
        return Header(
            bytes.fromhex(disks[0].cluster),
            self._query.shards,
            max(controllers.highest, *(disk.highest for disk in disks)),
            # A backup must not claim a time after the end of the disks.
            min(self._query.at_ms or max(disk.written_ms for disk in disks), end_ms),
            (len(self._group_0.voters) if self._group_0 else 0, len(sizes), max(sizes, default=0)),
            missing=missing,
            **{spec.kind: spec.unpack(bytes.fromhex(controllers.carried[spec.key])) for spec in carried},
        )

    def _token_notes(self, header: Header) -> Iterator[str]:
        # `shard_count` is None if controllers were given, but none had a readable configuration.
        if self._group_0 is None or not self._controllers.shard_count:
            yield "no controller was read, so the backup has no access tokens"
        elif header.tokens and not self._group_0.sees_every_commit:
            names = ", ".join(grant.name for grant in header.tokens)
            # The controllers that were not given are enough to commit a revocation alone.
            yield f"controllers that were not read may have revoked these tokens of the backup: {names}"
