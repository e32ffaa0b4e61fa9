"""The lost writes: keys whose committed state some disk holds, and the cluster has lost. `shardkv inspect lost` prints
them.

`precheck` finds the shards that may have lost anything. For those,
`queries.shard_history` replays each disk, `database` keeps the answers, and `lineage` compares them shard by shard.
This module decides which disks are the cluster, and puts the results together.

**The cluster's side** of a group, the log that represents it, is the least up-to-date log that its members could elect.
Raft says that this log has all that is committed, so a group without an accident has lost nothing, however far its
peers lag behind.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import groupby
from operator import attrgetter
from pathlib import Path

from shardkv.peer.cut_entries import format_omitted_note, list_cut_entry_files
from shardkv.places import peer_name
from shardkv.shell import command
from shardkv.tools.cluster.files.claim import REMOVED_PEER_SUFFIX, REPLACED_PEER_SUFFIX
from shardkv.tools.cluster.remote.unfinished import gid_from_peer_name
from shardkv.tools.common.failure import EXIT_UNREACHABLE, fail
from shardkv.tools.common.recovery_text import may_include_shard, parse_shard_origin
from shardkv.tools.common.words import join_words, pluralize
from shardkv.tools.inspect.checks.doubts import AvailableDisks, Doubt, mismatch_doubts, open_doubts
from shardkv.tools.inspect.checks.member_check import classify_disks
from shardkv.tools.inspect.checks.replica_check import have_forked
from shardkv.tools.inspect.checks.replica_group import PeerLog, ReplicaGroup
from shardkv.tools.inspect.checks.shard_check import committed_config
from shardkv.tools.inspect.cluster.collect_facts import read_disk_facts, refresh_facts
from shardkv.tools.inspect.cluster.discovery import InspectScope, discover_peers
from shardkv.tools.inspect.cluster.event_log import read_event_log
from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.cluster.reader_client import Unreadable, answer_to
from shardkv.tools.inspect.cluster.sibling_peers import PeerWithSiblings
from shardkv.tools.inspect.cluster.side_by_side import Question, read_ahead
from shardkv.tools.inspect.lost_writes.database import STEP_UPPER_BOUND, HistorySegment, KeyState, SegmentDatabase
from shardkv.tools.inspect.lost_writes.disk_outline import DiskOutline, outline_question, read_outline
from shardkv.tools.inspect.lost_writes.lineage import (
    LOSS_UNPROVEN,
    Branch,
    KeyRewrittenSinceLoss,
    Mainline,
    RecoverySource,
    has_expired,
    has_recovery_between,
)
from shardkv.tools.inspect.lost_writes.precheck import (
    OutlinedDisk,
    shards_in,
    shards_with_possible_loss,
    was_running_at,
)
from shardkv.tools.inspect.messages.commit_proof import CommitProof
from shardkv.tools.inspect.messages.disk_facts import InspectedDisk
from shardkv.tools.inspect.messages.progress import ProgressCallback, no_progress
from shardkv.tools.inspect.text.fixed_phrases import CUSTOM_STATE_MACHINE_NOTE
from shardkv.tools.inspect.text.formatting import format_noun_with_numbers, quote_bytes
from shardkv.wire.shard_copy import counter_base_of_config, is_without_counter_jump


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
    """When it was written, in ms since 1970. None if only a snapshot has the write."""
    written_since: KeyRewrittenSinceLoss
    """Whether the cluster has written or deleted the key since the histories parted:
    ``"yes"``, ``"no"`` or ``"unknown"``."""
    current_value: bytes | None
    """What the cluster has instead. None if the key is missing."""
    current_version: int
    """The key's current version in the cluster, or 0 if it is missing. Pass it as `version=` to a put or a delete, so
    as not to overwrite a later value."""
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
    """The lost writes, in key order. They are kept in a temporary file, not in memory."""
    kept: Collection[LostWrite]
    """While the members of a group are forked, the writes that only the cluster's side has. They would be lost if the
    other side took over."""
    limits: tuple[str, ...]
    """Warnings, as sentences, about what the search could not check or decide."""


def lost_writes(paths: Iterable[Path], progress: ProgressCallback = no_progress) -> LostWrites:
    """Find the lost writes in directories of clusters and peers. Whatever cannot be read is listed in the result's
    `limits`.

    Raises `Failure` if nothing can be read, or without temporary space.
    """
    try:
        return _LostWriteSearch(discover_peers(paths)).run(progress)
    except sqlite3.OperationalError as error:
        fail(f"the keys cannot be compared in a temporary file ({error}): set TMPDIR", EXIT_UNREACHABLE)


def _representative_log(group: ReplicaGroup) -> tuple[PeerLog | None, bool]:
    """Return the log that represents the current state of `group` (None if there is none), and whether a majority of
    the voters was read and agrees with it."""
    # No disk names the voters if there is none, or only replacements that are still empty.
    if not group.voters:
        return None, False
    # `shards` is None without a state that the log continues. A peer `counts` unless it is recovering or forming, and a
    # learner has no vote either.
    usable = [log for log in group.reread_logs if log.facts.shards is not None]
    voters = [log for log in usable if log.shape.counts and not group.is_non_voter(log.shape.peer)]
    majority = group.size // 2 + 1

    def opponents(log: PeerLog) -> int:
        return sum(have_forked(log, voter) for voter in voters)

    # After a fork, a log that a majority contradicts is not the cluster's. If no voter is left, all logs give a guess.
    not_outvoted = [log for log in voters if opponents(log) < majority]
    candidates = sorted(not_outvoted or usable, key=lambda log: log.shape.last)
    if not candidates:
        return None, False
    side = candidates[:majority][-1]  # the least log that is as up to date as a majority, or else the newest
    return side, len(voters) - opponents(side) >= majority


class _LostWriteSearch:
    """One search for lost writes. The constructor reads the disks' facts and chooses the log that represents each
    group, and `run` does the comparison."""

    def __init__(self, scope: InspectScope) -> None:
        self.database = SegmentDatabase()
        self.limits: list[str] = []
        self.event_logs = {place: read_event_log(place) for place in scope.places}
        disks = read_disk_facts([*scope.places, *scope.aside])
        # A disk has no owner if it cannot be read.
        if all(disk.owner is None for disk in disks):
            verdict = command("shardkv inspect verdict", scope.given[0])
            fail(f"{scope.given[0]}: no directory of a peer can be read, see `{verdict}`", EXIT_UNREACHABLE)

        # An old disk that is given by its own path is not `aside`, but is still not a member.
        in_use = [
            disk
            for disk in disks
            if disk.place not in scope.aside and disk.place.suffix not in (REPLACED_PEER_SUFFIX, REMOVED_PEER_SUFFIX)
        ]
        self.members = classify_disks(self._directories_in_use(in_use, scope), scope)
        if any(disk.facts and disk.facts.running for disk in in_use):
            refresh_facts(in_use)  # the cluster's side is chosen after all that counts as committed

        known = committed_config(self.members.groups.get(0))
        self.records = known and known.records
        self.retired = self.records.retired if self.records else frozenset()
        # `_choose_representatives` says what is missing of retired groups.
        gone = (path for path in scope.lost if gid_from_peer_name(path.name) not in self.retired)
        self.limits += [f"{path} is missing or empty" for path in gone]

        self.logs = {log.disk.place: log for log in self._logs(disks)}
        self.sides: dict[int, InspectedDisk] = {}
        self.sure: set[int] = set()
        """The groups whose representative log is confirmed by a majority."""
        if any(group.has_custom_machine for group in self.members.groups.values()):
            # Its commands name no keys, so a loss can only be told from the disks as a whole.
            self.limits += open_doubts(AvailableDisks(scope).cluster_doubts())
        else:
            self._choose_representatives()
        for disk in filter(self._may_miss_cut_entries, disks):
            self.limits += map(format_omitted_note, list_cut_entry_files(disk.place))

        self.outlines: dict[Path, DiskOutline] = {}
        self.past: set[Path] = set()
        """The disks whose history, except a member's uncommitted tail, is in their group's representative log."""
        self.twins: dict[Path, list[InspectedDisk]] = {}
        """For each disk that is replayed, the equivalent disks that therefore need no replay."""

    def _may_miss_cut_entries(self, disk: InspectedDisk) -> bool:
        """Return whether entries that a repair has cut off this disk's log may be committed, and yet be in no log that
        was read."""
        # An unreadable disk rules nothing out.
        if disk.owner is None or disk.facts is None:
            return True
        # Controllers store no keys. A refilled peer has all that was committed, and so has a majority of intact voters.
        return disk.owner.gid != 0 and disk.facts.mode == "recovering" and disk.owner.gid not in self.sure

    def _directories_in_use(self, disks: Sequence[InspectedDisk], scope: InspectScope) -> list[InspectedDisk]:
        """Return `disks`, keeping only one of several directories of the same peer: the first that has the peer's name.
        That one is in use, however old it is."""
        homes: dict[object, InspectedDisk] = {}  # by cluster, group and peer, whatever the incarnation
        for disk in disks:
            # Neither an unreadable disk nor one under another name is a home. They stay, unless their peer has one.
            if disk.owner is None or disk.place.name != disk.owner.name:
                continue
            home = homes.setdefault(disk.owner[:3], disk)
            # A directory that was given by its settings file lies below none of the paths.
            given = next((path for path in scope.given if home.place.is_relative_to(path)), home.place)
            # Equal owners have one incarnation too. Otherwise one disk has replaced the other.
            is_copy = home is not disk and home.owner == disk.owner
            if is_copy and disk.place.is_relative_to(given):  # one path has led to both, so the choice is a guess
                self.limits.append(
                    f"{home.place.parent} was taken for the cluster, and not {disk.place.parent}: give the cluster's "
                    "own directory first"
                )
        return [disk for disk in disks if disk.owner is None or homes.get(disk.owner[:3], disk) is disk]

    def _logs(self, disks: Sequence[InspectedDisk]) -> Iterator[PeerLog]:
        for disk in disks:
            if disk.owner is None or disk.facts is None:
                self.limits.append(
                    f"{disk.place} cannot be read: see `{command('shardkv inspect verdict', disk.place)}`"
                )
            elif disk.owner.cluster != self.members.cluster:
                self.limits.append(f"{disk.place} is of another cluster, and was not compared")
            elif disk.facts.shape is None:
                # Group 0 stores no keys of the cluster. But a folder or a kvsrv that is given alone must not pass as
                # compared.
                if len(disks) == 1 or disk.owner.gid > 0:
                    self.limits.append(f"{disk.place} has no log, and was not compared")
            elif disk.facts.own_machine:
                if not self._is_member(PeerLog(disk, disk.facts, disk.facts.shape)):
                    self.limits.append(f"{disk.place} was not compared: its {CUSTOM_STATE_MACHINE_NOTE}")
            elif disk.owner.gid:
                yield PeerLog(disk, disk.facts, disk.facts.shape)

    def _choose_representatives(self) -> None:
        """Choose the disk that represents each group (`sides`), and fill in `sure`. Add a warning for each group of
        which too few disks were read."""
        if self.records is None:
            self.limits.append("no controller can be read, so it is not known which groups there are")
        # `targets` are the groups of an unfinished change, which may already serve shards.
        expected = {*self.records.groups, *self.records.targets} if self.records else set()
        # Controllers (0) store no keys, and a retired group is no longer part of the cluster, so neither has a side.
        for gid in sorted({*self.members.groups, *expected} - {0, *self.retired}):
            log, sure = _representative_log(self.members.groups.get(gid, ReplicaGroup(gid, ())))
            if log is not None:
                self.sides[gid] = log.disk
            if sure:
                self.sure.add(gid)
            else:
                self.limits.append(
                    f"no majority of group {gid} is at hand and agrees, so its present state is not known"
                )
        for gid in sorted(self.retired):
            self.limits += _retired_group_caveats(self.members.groups.get(gid, ReplicaGroup(gid, ())))

    def _rollback_doubts(self, shown: Collection[int]) -> Iterator[Doubt]:
        """Yield a doubt for each group that may have lost writes which are on none of the disks that were read.

        `shown` are the groups for which lost writes are already listed.
        """
        named_groups: set[int | None] = {0}  # controllers store no keys
        # Listed writes already account for a mismatch between a group's disks.
        doubts = mismatch_doubts(self.members, self.event_logs, explained=shown)
        for doubt in sorted(doubts, key=lambda doubt: doubt.kind == "maybe-old"):  # a proof comes first
            # Peers that have diverged have the same entries and only different states, so no write is lost.
            if doubt.gid not in named_groups and doubt.kind != "diverged":
                named_groups.add(doubt.gid)
                yield doubt

    def run(self, progress: ProgressCallback) -> LostWrites:
        """Read the disks, and compare them shard by shard."""
        self._fill_database(progress)
        lost = _LostWriteCollection(self, "lost")
        kept = _LostWriteCollection(self, "kept")
        unserved = []
        by_shard = attrgetter("shard")
        for shard, segments in groupby(sorted(self.database.segments, key=by_shard), key=by_shard):
            if not self._compare_segments(list(segments), lost, kept):
                unserved.append(shard)
        if unserved:
            self.limits.append(
                f"no group at hand serves {format_noun_with_numbers('shard', unserved)}, so nothing there was compared"
            )
        self.limits += [*lost.doubts(), *self._unreplayed_caveats()]
        rollbacks = self._rollback_doubts({write.gid for write in lost})
        self.limits += (f"{doubt.text}. Give its newer directories, if you have them" for doubt in rollbacks)
        # Several shards of one disk can give the same limit.
        return LostWrites(lost, kept, tuple(dict.fromkeys(self.limits)))

    def _fill_database(self, progress: ProgressCallback) -> None:
        """Read a summary of each disk to find the shards that may have lost writes, and replay those shards into the
        search's database."""
        # The cluster's side is read last: running peers go on meanwhile.
        logs = sorted(self.logs.values(), key=lambda log: self._is_representative(log.disk))
        # Not every disk knows the cluster's number of shards. The sides are asked first.
        shards = next(filter(None, (PeerWithSiblings(log.disk.place).shards for log in reversed(logs))), None)
        for _, numbered in groupby(enumerate(logs), key=lambda pair: self._is_representative(pair[1].disk)):
            turn = list(numbered)
            with read_ahead(outline_question(log.disk, shards) for _, log in turn):
                for done, log in turn:
                    progress(done, 2 * len(logs))
                    if outline := read_outline(log.disk, shards):
                        self.outlines[log.disk.place] = outline
        self.past = {log.disk.place for log in logs if self._is_ancestor_log(log)}
        suspect = self._suspect_shards()
        only = None if suspect is None else sorted(suspect)
        needed = self._without_redundant_logs(logs)
        questions = {
            log.disk.place: Question.of("writes", log.disk.place, shards=shards, only=only)
            for log in needed
            if suspect is None or suspect & shards_in(self.outlines[log.disk.place])
        }
        with read_ahead(questions.values()):
            for done, log in enumerate(needed, len(logs)):
                progress(done, 2 * len(logs))
                if question := questions.get(log.disk.place):
                    self._replay_disk(log, question)

    def _is_representative(self, disk: InspectedDisk) -> bool:
        return any(disk is side for side in self.sides.values())

    def _is_member(self, one: HistorySegment | PeerLog) -> bool:
        group = None if _gid_of_disk(one.disk) in self.retired else self.members.groups.get(_gid_of_disk(one.disk))
        return group is not None and any(disk is one.disk for disk in group.disks)

    def _is_ancestor_log(self, log: PeerLog) -> bool:
        """Return whether the representative log of its group provably contains the history of `log`. A member's
        uncommitted tail does not count."""
        side = self.sides.get(_gid_of_disk(log.disk))
        # A disk has no outline if a part of it cannot be read, and then nothing is proved.
        if side is None or not {side.place, log.disk.place} <= self.outlines.keys():
            return False
        if side is log.disk:
            return True
        ours = self.outlines[log.disk.place]
        present = self.logs[side.place]
        if have_forked(log, present):
            return False
        # A member's uncommitted tail is not a loss. That of another disk may have been committed.
        through = min(self._commit_index(log), ours.last) if self._is_member(log) else ours.last
        if (proved := self._is_prefix_of(log.disk, side, through)) is not None:
            return proved

        # A peer that has left or lagged for long shares no entries. Its writes can be lost only if members were put
        # back to older disks. The journals of a majority can rule that out. One journal cannot: that member may have
        # been cut off, and never have had the writes.
        peer, incarnation = log.shape.peer, log.shape.incarnation
        has_left = present.facts.has_removed(peer) or dict(present.facts.members).get(peer, 0) > incarnation
        group = self.members.groups[_gid_of_disk(side)]
        # A witness is a voter on the cluster's side that ran at this log's last write, and has committed beyond it.
        witnesses = sum(
            was_running_at(other.facts.journal, ours.time_ms)
            for other in group.logs
            if other.shape.commit > ours.last
            and not have_forked(other, present)
            and not group.is_non_voter(other.shape.peer)
        )
        # If it is not a member and the group does not know that it left, the group may have gone back behind it.
        return (has_left or self._is_member(log)) and 2 * witnesses > group.size

    def _is_prefix_of(self, one: InspectedDisk, other: InspectedDisk, through: int) -> bool | None:
        """Return whether the history of the disk `one`, up to index `through`, is a prefix of the history of `other`.

        Return None if they share too few entries to tell: only commands are unique, because they have a time.
        """
        ours, theirs = self.outlines[one.place], self.outlines[other.place]
        # `differs` is the first index with different entries, and `equal` the last shared one before it. 0 means none.
        equal, differs = one.digests.compare(other.digests, through)
        # Logs that end at one index with different shards have forked, even if the differing entries are compacted.
        if differs or through > theirs.last or (through == ours.last == theirs.last and ours.copies != theirs.copies):
            return False
        # Equal entries prove it if they go back to the first one, or include a command.
        begins_later = max(ours, theirs, key=lambda outline: outline.first)
        return True if equal and (begins_later.first == 1 or 0 < begins_later.first_command <= equal) else None

    def _is_repaired(self, shard: int) -> bool:
        """Return whether `shard` may have continued from an older copy, after a recovery or a rebuild of the
        controllers."""
        # Without controllers, no repair can be ruled out. An `epoch` above 0 shows that they were rebuilt.
        return self.records is None or bool(self.records.epoch) or any(self._recovery_counts(shard))

    def _suspect_shards(self) -> set[int] | None:
        """Return the shards to replay, or None for all."""
        # A disk without an outline may have had any shard.
        if self.outlines.keys() != self.logs.keys():
            return None
        disks = [
            OutlinedDisk(
                _gid_of_disk(log.disk), self.outlines[place], self._is_representative(log.disk), place in self.past
            )
            for place, log in self.logs.items()
        ]
        return shards_with_possible_loss(disks).union(
            *(filter(self._is_repaired, shards_in(one.outline)) for one in disks)
        )

    def _without_redundant_logs(self, logs: list[PeerLog]) -> list[PeerLog]:
        """Return the logs that must be replayed, and note the others in `twins`.

        The peers of a group mostly end with the same entry. Then only the one that reaches back furthest needs a
        replay.
        """
        # A side gives the cluster's current state. A disk without an outline cannot be shown to equal another.
        needed = {
            log.disk.place: log
            for log in logs
            if self._is_representative(log.disk) or log.disk.place not in self.outlines
        }
        others = [log for log in logs if log.disk.place not in needed]
        for log in sorted(others, key=lambda log: self.outlines[log.disk.place].replays_from):
            if twin := next((other for other in needed.values() if self._subsumes(other, log)), None):
                self.twins.setdefault(twin.disk.place, []).append(log.disk)
            else:
                needed[log.disk.place] = log
        return [log for log in logs if log.disk.place in needed]

    def _subsumes(self, one: PeerLog, other: PeerLog) -> bool:
        ours, theirs = self.outlines.get(one.disk.place), self.outlines[other.disk.place]
        # These decide which writes count and how they are judged, so they must be equal for one replay to serve both.
        alike = {
            (_gid_of_disk(log.disk), log.shape.last, self._is_member(log), self._commit_index(log))
            for log in (one, other)
        }
        # Exports may reach further back than the outline shows.
        if ours is None or len(alike) > 1 or theirs.has_exports:
            return False
        reaches = ours.first <= theirs.first and ours.replays_from <= theirs.replays_from
        return reaches and bool(self._is_prefix_of(other.disk, one.disk, theirs.last))

    def holders(self, segment: HistorySegment) -> list[str]:
        """Return the labels of the disks that hold the history segment `segment`: its own disk, and equivalent disks
        that were not replayed."""
        # A twin may reach less far back, and so lack a segment that has ended before its first entry.
        end = STEP_UPPER_BOUND if segment.end.how == "held" else self.database.checkpoint(segment, STEP_UPPER_BOUND).at
        twins = (disk for disk in self.twins.get(segment.disk.place, ()) if self.outlines[disk.place].first <= end)
        return [disk.label for disk in (segment.disk, *twins)]

    def _unreplayed_caveats(self) -> Iterator[str]:
        """Yield a warning for each range of writes that no disk can replay, unless their shard has since left the group
        in an ordinary move."""
        for span in self.database.unreplayed:
            segments = [segment for segment in self.database.segments if segment.shard == span.shard]
            # Another disk of the group may have followed the same copy past these writes, up to the same move.
            is_replayed_elsewhere = any(
                (segment.gid, segment.end.num) == (span.gid, span.num)
                and segment.end.how != "gap"
                and self.database.checkpoint(segment, STEP_UPPER_BOUND).at >= span.last
                for segment in segments
            )
            if is_replayed_elsewhere:
                continue
            # The move has taken the writes along, unless the cluster has undone it or does not know of it.
            of_cluster = (segment for segment in segments if self._is_representative(segment.disk))
            # Spans are noted for all shards, also for those that are not suspect, and so have no segments to judge by.
            went_back = bool(segments) and all(segment.end.num < span.num for segment in of_cluster)
            recovered = any(count > counter_base_of_config(span.num) for count in self._recovery_counts(span.shard))
            # The move may be in a history that its group has lost. A retired group has no side, so it is never in
            # `past`.
            is_off = span.disk.place not in self.past and span.gid not in self.retired
            # A revoked copy was deleted without handing its writes on.
            if span.revoked or went_back or recovered or is_off:
                log = command("shardkv inspect log", span.disk.place, "--shard", str(span.shard))
                yield (
                    f"{span.disk.label} has writes to shard {span.shard} in entries {span.first}..{span.last} that may be "
                    f"lost. They cannot be replayed, because the state before them is gone: see `{log}`"
                )

    def _was_handed_on(self, segment: HistorySegment) -> bool:
        """Return whether the segment `segment` is an ordinary part of the shard's past: the controllers gave the shard
        to its group, the group's history includes its disk's, and no repair has taken the shard back."""
        controllers = self.members.groups.get(0, ReplicaGroup(0, ())).disks
        owned = {(num, shard, gid) for disk in controllers if disk.facts for num, shard, _, gid in disk.facts.changes}
        return (
            segment.disk.place in self.past
            and not self._is_repaired(segment.shard)
            and (segment.end.brought_by, segment.shard, segment.gid) in owned
        )

    def _commit_index(self, log: PeerLog) -> int:
        disk, committed = log.disk, self._commitment(_gid_of_disk(log.disk)).committed_through(log.shape)
        # `later` is the second reading of a running peer, which may have committed more by then.
        if self._is_representative(disk) and disk.later and disk.later.shape:
            committed = max(committed, disk.later.shape.commit)
        return committed

    def _replay_disk(self, log: PeerLog, question: Question) -> None:
        disk = log.disk
        try:
            rows = (row for some in answer_to(question) for row in some["batch"])
            damage = self.database.add(disk, _gid_of_disk(disk), self._commit_index(log), rows)
        except Unreadable as error:
            damage = [error.why]
        self.limits += [f"{disk.label}: {text}" for text in damage]
        # The unreadable part may have later writes, so "not written since" can no longer be proved.
        if damage and self._is_representative(disk):
            self.sure.discard(_gid_of_disk(disk))

    def _commitment(self, gid: int) -> CommitProof:
        return GroupHistory.of(
            gid, [log.disk for log in self.logs.values() if _gid_of_disk(log.disk) == gid]
        ).commitment()

    def _compare_segments(
        self, segments: list[HistorySegment], lost: _LostWriteCollection, kept: _LostWriteCollection
    ) -> bool:
        """Compare the history segments of one shard, and add the results to `lost` and `kept`. Return False if the
        comparison is impossible because no group that was read serves the shard."""
        # A segment is "held" if the group still has the shard at the end of that log.
        held = [segment for segment in segments if segment.end.how == "held" and self._is_representative(segment.disk)]
        owner = max(held, key=self._ownership_rank, default=None)
        if owner is None:
            return all(map(self._has_ended_empty, segments))  # then there was nothing to lose
        # These copies came by the move for which the owner froze the shard, or later. `committed` counts their
        # committed changes, and is -1 if not even their beginning is committed. Without any, they equal the frozen
        # copy.
        successors = (segment for segment in segments if segment.end.brought_by >= owner.end.num)
        if owner.end.frozen and any(segment.committed > 0 for segment in successors):
            return False  # it has gone on at a group that is lost, and a recovery may still take it from there

        line = Mainline(self.database, owner, segments)
        now = self.database.checkpoint(owner, STEP_UPPER_BOUND).changes
        # A segment of which nothing is committed has no acknowledged write to lose.
        others = (segment for segment in segments if segment is not owner and segment.committed >= 0)
        branches = [Branch(line, segment, self._recovery_source(segment)) for segment in others]
        starts = [
            *(self.database.checkpoint(segment, 0).changes for segment in segments),
            *self._recovery_counts(owner.shard),
        ]
        for branch in branches:
            # The count jumps at each recovery or cancelled move. A second one may have lost later writes of these keys.
            jumped_twice = any(
                has_recovery_between(branch.last.changes, count) and has_recovery_between(count, now)
                for count in starts
            )
            lost.add(branch, doubtful=self._is_doubtful(branch), again=jumped_twice)
            self._note_undecided_writes(branch)

        # While the owner's group is forked, compare the other way round too, with the member that has got furthest.
        # As above, that needs something committed to lose.
        off_the_line = (branch for branch in branches if branch.is_off and branch.segment.gid == owner.gid)
        rivals = [branch for branch in off_the_line if self._is_member(branch.segment)]
        if rivals and owner.committed >= 0:
            rival = max(rivals, key=lambda branch: branch.last.changes).segment
            kept.add(Branch(Mainline(self.database, rival, segments), owner), doubtful=False)
        return True

    def _has_ended_empty(self, segment: HistorySegment) -> bool:
        # The hash of a shard without keys is zero.
        return segment.end.how != "held" and self.database.checkpoint(segment, STEP_UPPER_BOUND).hash == "0" * 32

    def _is_doubtful(self, branch: Branch) -> bool:
        """Return whether there is any reason to doubt that `branch` is just an earlier part of the mainline."""
        segment = branch.segment
        # A former owner would have frozen the shard, an outside disk may be of another history, and a recovery or a
        # cancelled move (a jump) may have left writes behind.
        serves_beside_owner = (
            self._is_representative(segment.disk) and segment.end.how == "held" and not segment.end.frozen
        )
        is_stranger = not self._is_member(segment) and segment.disk.place not in self.past
        return serves_beside_owner or is_stranger or (branch.jumped and not self._was_handed_on(segment))

    def _note_undecided_writes(self, branch: Branch) -> None:
        """Add a warning if `branch` ends with writes that may have been committed, and that the cluster may lack."""
        segment = branch.segment
        may_be_lost = branch.is_off or segment.gid in self.retired or self._may_have_committed_tail(branch)
        first_undecided = max(segment.committed, branch.cut) + 1
        if may_be_lost and any(self.database.keys((segment, first_undecided, STEP_UPPER_BOUND))):
            self.limits.append(
                f"the log of {segment.disk.label} ends with writes that are not known to be committed, and are not "
                f"listed: see `{command('shardkv inspect log', segment.disk.place)}`"
            )

    def _recovery_counts(self, shard: int) -> Iterator[int]:
        """Yield the change count that `shard` would have started from after each recovery that may have included it."""
        for kind, num, text in self.records.repairs if self.records else ():
            if kind == "recovery" and may_include_shard(text, shard):
                yield counter_base_of_config(num)

    def _may_have_committed_tail(self, branch: Branch) -> bool:
        """Return whether `branch` is on a disk that is not a current member's, and whose last entry its group may have
        committed."""
        last = self.logs[branch.segment.disk.place].shape.last
        return not self._is_member(branch.segment) and self._commitment(branch.segment.gid).commit_status(last) != "no"

    def _ownership_rank(self, segment: HistorySegment) -> tuple[int, int, bool]:
        """Return a sort key for copies of a shard that is highest for the copy that the cluster uses. After
        `--accept-loss` two copies have the same change number, and the right one has the higher change count."""
        # During a move, the frozen source and the serving target can be equal in number and count.
        return segment.end.num, self.database.checkpoint(segment, STEP_UPPER_BOUND).changes, not segment.end.frozen

    def _recovery_source(self, segment: HistorySegment) -> RecoverySource | None:
        """Return the source of the first recovery of the shard after the segment `segment`, if the segment's group was
        given up. Otherwise return None."""
        # A frozen copy may have gone on at another group, so a later recovery does not show where it parted from the
        # mainline.
        if not self.records or segment.gid not in self.retired or segment.end.frozen:
            return None
        for _, num, text in self.records.repairs:
            # Skip repairs from before the segment's end, and those that did not recover this shard from a lost group.
            if num <= segment.end.num or (source := parse_shard_origin(text, segment.shard)) is None:
                continue
            if source.last is None or source.gid != segment.gid:  # the copy was not made from this group's log
                # An empty shard has none of this log's entries. Of a backup or another group's copy, that is unknown.
                return RecoverySource(num, last=0 if source.is_empty else None, backup_ms=source.backup_ms)
            # With the very log that was copied, a shared checkpoint shows the fork point, and `Branch` need not go by
            # the index.
            at_hand = any(
                self.logs[other.disk.place].shape.last == source.last
                for other in self.database.segments
                if (other.gid, other.shard) == (segment.gid, segment.shard)
            )
            return RecoverySource(num, last=source.last.index, at_hand=at_hand)
        return None


def _retired_group_caveats(group: ReplicaGroup) -> Iterator[str]:
    """Yield warnings if a group that was given up may have committed more than its available disks show."""
    # A recovering or forming peer (not `counts`) may lack what it has acknowledged.
    at_hand = {log.shape.peer for log in group.logs if log.shape.counts}
    if not group.logs:
        yield f"group {group.gid} was given up, and none of its members' directories is at hand"
    # While the members change, there are two sets of voters. An absent majority of either may have committed alone.
    for voters in group.voter_sets:
        absent = voters - at_hand
        if 2 * len(absent) > len(voters):
            names = join_words(peer_name(group.gid, peer) for peer in sorted(absent))
            yield f"group {group.gid} was given up, and may have committed more on {names}: not at hand"


def _gid_of_disk(disk: InspectedDisk) -> int:
    assert disk.owner is not None
    return disk.owner.gid


class _LostWriteCollection(Collection[LostWrite]):
    """The lost writes of all branches as one collection, which is read from the temporary database in key order."""

    def __init__(self, search: _LostWriteSearch, name: str) -> None:
        self._search, self._database, self._name = search, search.database, name
        self._branches: dict[HistorySegment, Branch] = {}
        self._later: dict[HistorySegment, list[Branch]] = {}

    def add(self, branch: Branch, *, doubtful: bool, again: bool = False) -> None:
        """Add the keys that `branch` has lost.

        Undecided keys are added only if the branch is known to be off the mainline, or is `doubtful`. `again` says that
        the shard has had another loss since, which may have taken later writes with it.
        """
        self._branches[branch.segment] = branch
        for key, word in branch.lost_keys():
            if word != LOSS_UNPROVEN or branch.is_off or doubtful:
                self._database.add_result(
                    self._name, key, branch.segment, "unknown" if again and word == "no" else word
                )

    def __len__(self) -> int:
        return self._count

    @cached_property
    def _count(self) -> int:
        return sum(1 for _ in self)

    def __contains__(self, write: object) -> bool:
        return any(one == write for one in self)

    def __iter__(self) -> Iterator[LostWrite]:
        for key, results in self._by_key():
            yield from self._writes_of(key, results)

    def _writes_of(self, key: bytes, results: Sequence[tuple[Branch, str]]) -> Iterator[LostWrite]:
        """Yield one write for each different state of a key that is certainly lost."""
        by_state: dict[tuple[object, ...], list[tuple[Branch, str]]] = {}
        for branch, word in results:
            if word != LOSS_UNPROVEN:
                state_of_key = branch.key_state(key)
                # A `LostWrite` has no version of its own, so states that differ only in that are listed once.
                by_state.setdefault((state_of_key.value, state_of_key.expires_ms), []).append((branch, word))
        writes = {state: self._make_lost_write(key, holders) for state, holders in by_state.items()}
        for state, write in writes.items():
            if write is None:
                continue
            # Rivals hold another lost state of the key. One is harmless only if it lists no write, and was given up
            # before this branch began.
            ours = [branch for branch, _ in by_state[state]]
            rivals = [(branch, writes[other]) for other in by_state if other != state for branch, _ in by_state[other]]
            if any(_wrote_key_after_earlier_losses(key, rival, ours) for rival, _ in rivals):
                yield replace(write, written_since="yes")  # although the cluster has lost that later write too
            elif write.written_since == "no" and any(theirs or not rival.precedes(ours[0]) for rival, theirs in rivals):
                yield replace(write, written_since="unknown")  # of several states, none is the one to bring back
            else:
                yield write

    def doubts(self) -> Iterator[str]:
        """Yield a warning for each disk with keys that differ from the cluster's, where it is unknown whether a write
        was lost."""
        counts: Counter[str] = Counter()
        examples: dict[str, bytes] = {}
        for key, results in self._by_key():
            unsure = {branch.segment.disk.label for branch, word in results if word == LOSS_UNPROVEN}
            if unsure and not any(self._make_lost_write(key, [one]) for one in results if one[1] != LOSS_UNPROVEN):
                counts.update(unsure)
                examples = dict.fromkeys(unsure, key) | examples
        for label, count in sorted(counts.items()):
            yield (
                f"{label} differs from the cluster in {pluralize(count, 'more key' if self else 'key')}, such as "
                f"{quote_bytes(examples[label])}. The logs do not reach back far enough to tell whether its values "
                "were lost or overwritten later: compare them with `shardkv inspect get`"
            )

    def _by_key(self) -> Iterator[tuple[bytes, list[tuple[Branch, str]]]]:
        """Yield each key with the branches that name it, and the `KeyRewrittenSinceLoss` or `LOSS_UNPROVEN` of each.

        Leave out the states that a later part of the same lost history has overwritten, or only seen expire.
        """
        for key, rows in groupby(self._database.results(self._name), key=lambda row: row[0]):
            results = [(self._branches[segment], word) for _, segment, word in rows]
            last = [
                (branch, word)
                for branch, word in results
                if all(
                    _has_same_state(key, branch, later) or _expired_between(key, branch, later)
                    for later in self._continuing_branches(branch)
                )
                and not any(_expired_between(key, earlier, branch) for earlier, _ in results)
            ]
            if last:
                yield key, last

    def _continuing_branches(self, branch: Branch) -> list[Branch]:
        """Return the other branches that continue the history of `branch`, and are off the mainline too."""
        segment, end, logs = branch.segment, branch.last, self._search.logs

        def follows(other: Branch) -> bool:
            if point := self._database.last_checkpoint_with_hash(other.segment, end.hash, end.changes, end.changes):
                # It passes through this branch's end, and continues it only if it has committed more.
                return point.step < other.segment.committed
            # Without a shared checkpoint, a later segment of the same group follows unless their logs are forked.
            behind_a_gap = other.segment.gid == segment.gid and other.first.changes > end.changes
            # After a jump, it went on without this one.
            behind_a_gap &= is_without_counter_jump(end.changes, other.first.changes)
            return behind_a_gap and not have_forked(logs[segment.disk.place], logs[other.segment.disk.place])

        if segment not in self._later:
            of_shard = (other for other in self._branches.values() if other.segment.shard == segment.shard)
            self._later[segment] = [
                other for other in of_shard if other.is_off and other is not branch and follows(other)
            ]
        return self._later[segment]

    def _make_lost_write(self, key: bytes, results: Sequence[tuple[Branch, str]]) -> LostWrite | None:
        """Return the `LostWrite` for the state of `key` that the branches in `results` share. Return None if the key is
        missing or expired both there and in the cluster."""
        # Prefer a branch that knows when the key was written, and so by whom.
        branch = max((branch for branch, _ in results), key=lambda branch: branch.lost_key_state(key).time_ms or 0)
        segment = branch.segment
        state_of_key = branch.lost_key_state(key)
        now = branch.mainline.current_state(key)
        # A lost delete, or a lost value that has expired, would leave the key missing too.
        if now.value is None and (state_of_key.value is None or has_expired(state_of_key, segment)):
            return None
        # "yes" and "no" each rest on a proof, so one branch is enough. A proved write outweighs the rest.
        words = {word for _, word in results}
        since: KeyRewrittenSinceLoss = "unknown"
        if "yes" in words:
            since = "yes"
        elif (
            "no" in words and branch.mainline.owner.gid in self._search.sure
        ):  # else a later write may be on other disks
            since = "no"
        # The expiry is in the shard's own time, which is `ahead_ms` ahead of its group's. 0 means never.
        expires_ms = state_of_key.expires_ms - segment.end.ahead_ms if state_of_key.expires_ms else None
        peers = tuple(sorted({label for branch, _ in results for label in self._search.holders(branch.segment)}))
        written = state_of_key.value, expires_ms, state_of_key.author, state_of_key.time_ms, since
        return LostWrite(key, *written, now.value, now.version, segment.shard, segment.gid, peers)


def _wrote_key_after_earlier_losses(key: bytes, branch: Branch, earlier: Iterable[Branch]) -> bool:
    """Return whether a branch has written a key after the cluster had given up all the `earlier` ones."""
    return bool(branch.key_state(key).step) and all(other.precedes(branch) for other in earlier)


def _has_same_state(key: bytes, branch: Branch, later: Branch) -> bool:
    one, other = branch.key_state(key), later.key_state(key)
    return one.same(other) and one.expires_ms == other.expires_ms


def _expired_between(key: bytes, branch: Branch, later: Branch) -> bool:
    """Return whether `key` had expired by the end of `branch`, and the branch `later` begins after that, without the
    key."""
    return (
        is_without_counter_jump(branch.last.changes, later.first.changes)
        and later.key_state(key) == KeyState()
        and has_expired(branch.key_state(key), branch.segment)
    )
