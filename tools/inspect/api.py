"""The classes of `shardkv.disks` for several peers. They ask the same questions as the commands, and return values."""

from __future__ import annotations

import operator
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from datetime import datetime
from pathlib import Path
from types import MappingProxyType
from typing import Literal

from shardkv.config import ShardConfig
from shardkv.store.presence import is_dir
from shardkv.tools.inspect.api_peer import DiskError, Peer, as_disk_errors, is_controller_disk, make_peer
from shardkv.tools.inspect.checks.doubts import AvailableDisks, Doubt, open_doubts
from shardkv.tools.inspect.checks.findings import Finding
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.cluster.group_history import group_histories
from shardkv.tools.inspect.cluster.peer_cache import PeerCache
from shardkv.tools.inspect.cluster.peer_traces import (
    PeerTrace,
    check_same_cluster,
    describe_trimmed_traces,
    old_disk_traces,
    read_trace,
    readable_traces,
)
from shardkv.tools.inspect.cluster.sibling_peers import last_entry_time
from shardkv.tools.inspect.lost_writes.search import LostWrites, lost_writes
from shardkv.tools.inspect.messages.configs import ConfigChange
from shardkv.tools.inspect.messages.peer_starts import Start
from shardkv.tools.inspect.messages.time_query import KeyRange
from shardkv.tools.inspect.point_in_time.cluster_state import cluster_at
from shardkv.tools.inspect.text.time_parser import is_wall_time, parse_time
from shardkv.tools.inspect.timeline.clock_offsets import clock_warnings
from shardkv.tools.inspect.timeline.config_changes import config_changes
from shardkv.tools.inspect.timeline.config_history import configurations
from shardkv.tools.inspect.timeline.event import filter_events, last_event_time
from shardkv.tools.inspect.timeline.merge_events import timeline_events
from shardkv.tools.inspect.verdict.run_checks import judge


class Listing[T](tuple[T, ...]):  # a subclass of tuple cannot have slots
    """A tuple of results that also says what it may lack. Check `limits` before you rely on it."""

    limits: tuple[str, ...] = ()
    """Why the disks cannot vouch for the results: they are too few, damaged or old, or a group's clock was wrong at a
    given time. Empty if they can."""
    notes: tuple[str, ...] = ()
    """Remarks that do not put the results in doubt, such as the point at which a record begins."""


def _listing[T](
    items: Iterable[T], doubts: Sequence[Doubt], limits: Iterable[str] = (), notes: Iterable[str] = ()
) -> Listing[T]:
    """Return `items` with their `doubts`, and with the further `limits` and `notes` that the caller has found."""
    found = Listing(items)
    found.limits = (*open_doubts(doubts), *limits)
    found.notes = (*(doubt.text for doubt in doubts if doubt.is_remark), *notes)
    return found


def _damage_in(traces: Iterable[PeerTrace]) -> list[str]:
    return [f"{trace.place}: {gap['text']}" for trace in traces for gap in trace.gaps]


def _clock_doubts(
    paths: Sequence[Path], time: datetime | float | str | None, time_ms: int | None, gid: int | None = None
) -> list[str]:
    return clock_warnings(paths, time_ms, gid) if time is not None and time_ms and is_wall_time(time) else []


@dataclass(frozen=True)
class Verdict:
    """The result of checking all disks together, as `shardkv inspect DIR` prints it."""

    result: Literal["fine", "partial", "faulty"]
    """``"fine"`` if every peer's log and state was checked and no fault was found, ``"partial"`` if no fault was found
    but something could not be checked, and ``"faulty"`` otherwise."""
    findings: tuple[Finding, ...]
    """The faults come first, and the notes last."""
    suspects: tuple[str, ...]
    """The names of the directories that a fault points to."""
    notes: tuple[str, ...] = ()
    """Which entries could not be compared between the peers, for example because they are compacted."""


@dataclass(frozen=True)
class Event:
    """An event of the timeline. The fields are keys of ``inspect timeline --json``. Times are in ms since 1970."""

    time_ms: int
    """When it happened, or 0 if that is unknown. Of a crash: the peer's last sign of life."""
    peer: str
    """The peer whose journal or log entry records the event, or ``"group-N"`` if that is unknown. An old disk is named
    after its directory."""
    gid: int
    """The peer's group."""
    kind: str
    """Such as ``"start"``, ``"stop"``, ``"crash"``, ``"vote"``, ``"leader"``, ``"follow"``, ``"truncation"``,
    ``"snapshot"``, ``"caught-up"``, ``"members"``, ``"config"`` or ``"in-force"``. Later releases may add kinds."""
    term: int
    """The term of the peer or the entry, or 0."""
    text: str
    """The event in words, for people. A later release may use other words."""
    other: int | None = None
    """The number of the peer that was voted for or followed."""
    index: int | None = None
    """The index of its entry, of the first dropped entry, or of the last entry of a snapshot or a log that has caught
    up."""
    last_index: int | None = None
    """Of a truncation: the last dropped entry."""
    until_ms: int | None = None
    """For a crash, the time of the next start on that disk. For a pause, its end. For a deposed leader, the time at
    which it learned that it was deposed."""
    likely_until_ms: int | None = None
    """For a crash, the time at which another peer first missed this one. That is only an estimate: this peer may have
    been paused or cut off at that time."""
    boot: int | None = None
    """The sequence number of the peer's start after which it recorded the event."""
    start: Start | None = None
    """Of a start: what the peer recovered."""
    cause: str | None = None
    """Of an election: ``"timeout"``, ``"dead-leader"``, ``"hand-over"`` or ``"start"``. Of a leader that steps down or
    is deposed: ``"paused"``, ``"no-majority"`` or ``"cut-off"``. None if the journal does not say."""
    num: int | None = None
    """Of a step in a change of the configuration, such as its post or a move: the number of that change."""


@dataclass(frozen=True)
class Disks:
    """The directory of a cluster, a peer or a folder. Nothing stays open, so there is nothing to close."""

    directory: Path
    """The directory that was opened."""
    peers: Mapping[str, Peer] = field(hash=False)
    """The peers that can be read, by name. If directories on several machines have one name, all but the last are under
    their relative paths."""
    unreadable: Mapping[str, str] = field(hash=False)
    """For each peer that cannot be read or whose directory is missing, the reason, by the peer's name."""
    set_aside: tuple[Path, ...] = ()
    """Further peer directories inside `directory` that are not in `peers`, such as the old disks of removed peers. Pass
    one to `open` to read it."""

    def configurations(self) -> Listing[ShardConfig]:
        """Return the configurations that have been in force, oldest first, as the controllers' disks show them.

        The result has `limits` if those disks are too few, old or forked. Raises `DiskError` if no controller can be
        read.
        """
        changes = self.changes()
        return _listing(
            (one.configuration for one in changes if one.status != "running"), (), changes.limits, changes.notes
        )

    def changes(self) -> Listing[ConfigChange]:
        """Return the changes of the configuration, oldest first, as ``inspect config-history`` shows them. The last one
        may still run.

        The result has `limits` if the controllers' disks are too few, old or forked. A majority of them is enough.
        Raises `DiskError` if no controller can be read.
        """
        places = [peer.directory for peer in self.peers.values() if peer.gid == 0]
        with as_disk_errors():
            traces = readable_traces(places) or [*map(read_trace, places)]  # which raises the reason
        if not any(is_controller_disk(trace.head) for trace in traces):
            raise DiskError(f"{self.directory} has no controller that can be read")
        groups = group_histories(traces)
        found = config_changes(groups[0], configurations(groups))
        return _listing(found, self._available().given_peer_doubts(0), _damage_in(traces))

    def _available(self) -> AvailableDisks:
        return AvailableDisks(discover_peers([self.directory]))

    def timeline(
        self,
        *,
        since: datetime | float | str | None = None,
        until: datetime | float | str | None = None,
        gid: int | None = None,
    ) -> Listing[Event]:
        """Return the events of ``inspect timeline`` in order: of all groups, or of group `gid`.

        `since` and `until` are times as for `cluster_state`. A crash is included if it may have happened between them.
        The result has `limits` if a voter's disk is missing, damaged or old, or if a group's clock differed from the
        wall clock at one of the two times. Raises `DiskError` if no peer (with `gid`, no peer of that group) can be
        read.
        """
        gid = None if gid is None else operator.index(gid)
        disks = self._available()
        with as_disk_errors():
            traces = readable_traces(disks.scope.places)
            old = old_disk_traces(readable_traces(disks.scope.aside), traces)
        if not any(gid in (None, trace.gid) for trace in (*traces, *old)):
            of_group = "" if gid is None else f" of group {gid}"
            raise DiskError(f"{self.directory} has no peer{of_group} that can be read")
        found = timeline_events(traces, old)
        since_ms, until_ms = (_time_bound_ms(time, last_event_time(found)) for time in (since, until))
        limits = _damage_in([trace for trace in traces if gid in (None, trace.gid)])
        for name, time, time_ms in (("since", since, since_ms), ("until", until, until_ms)):
            limits += (f"{name}: {text}" for text in _clock_doubts([self.directory], time, time_ms, gid))
        unread = {*disks.scope.places, *disks.scope.aside} - {trace.place for trace in (*traces, *old)}
        notes = [f"{place} cannot be read" for place in sorted(unread)]
        notes += (gap for group in group_histories(traces).values() for gap in group.gaps(damaged=False))
        notes += filter(None, [describe_trimmed_traces([*traces, *old], gid, since_ms)])
        found = filter_events(found, since_ms, until_ms, gid)
        events = (Event(*(getattr(event, key.name) for key in fields(Event))) for event in found)
        return _listing(events, disks.event_doubts(gid), limits, notes)

    def verdict(self) -> Verdict:
        """Check every record, and compare the peers. What cannot be read is a finding, not an error."""
        found = judge([self.directory])
        return Verdict(found.result, found.findings, found.suspects, found.gaps)

    def lost_writes(self, *others: str | os.PathLike[str]) -> LostWrites:
        """Find the committed writes that a disk holds and the cluster has lost.

        `others` are further directories of the cluster's peers. Whatever cannot be read is listed in the result's
        `limits`. Raises `DiskError` if nothing can be read, or if there is no space for temporary files.
        """
        with as_disk_errors():
            return lost_writes([self.directory, *map(Path, others)])


def _time_bound_ms(time: datetime | float | str | None, end_ms: int) -> int | None:
    """Convert `time` to ms since 1970, or return None for None. "end" means `end_ms`. Raises `ValueError` if `time` is
    not a plausible date, for example milliseconds in place of seconds."""
    return None if time is None else parse_time(time, lambda: end_ms) or end_ms


def open(directory: str | os.PathLike[str]) -> Disks:
    """Open the directory of a cluster, of one peer, or of `shardkv.open`. Raises `DiskError` if it is none of these, or
    has peers of several clusters. Peers that are damaged or missing are no error: they are in `Disks.unreadable`."""
    path = Path(directory).absolute()
    scope = discover_peers([path])
    found = [*scope.lost, *scope.places]
    last = {place.name: place for place in found}
    keys = {place: place.name if last[place.name] == place else str(place.relative_to(path)) for place in found}
    read = PeerCache(scope)
    if path in read.errors and not any(is_dir(path / part) for part in ("log", "state")):
        raise DiskError(read.errors[path].message)
    with as_disk_errors():
        check_same_cluster(list(read.heads.values()), 0)
    peers = {keys[place]: make_peer(place, head) for place, head in read.heads.items()}
    unreadable = {keys[lost]: f"{lost} is missing or empty" for lost in scope.lost}
    unreadable |= {keys[place]: error.message for place, error in read.errors.items()}
    return Disks(path, MappingProxyType(peers), MappingProxyType(unreadable), (*scope.aside, *scope.beside))


@dataclass(frozen=True)
class ClusterState:
    """The keys of a whole cluster at one time."""

    values: Mapping[bytes, tuple[bytes, int]]
    """The value and the version of each key that had not expired, in order of the keys."""
    expires_ms: Mapping[bytes, int]
    """For each key with a ttl: when it expires, in ms since 1970."""
    limits: tuple[str, ...]
    """Why acknowledged writes may be missing, or why the answer may be for another time: a group's clock differed from
    the wall clock. Empty if the disks prove the answer."""
    notes: tuple[str, ...]
    """Other warnings, such as directories that were not read."""
    at_ms: int | None = field(default=None, compare=False)
    """The time that `at` was interpreted as, in ms since 1970. None for the end of the disks, and for a backup."""


def cluster_state(
    *paths: str | os.PathLike[str], at: datetime | float | str = "end", prefix: str | bytes = b""
) -> ClusterState:
    """Read the committed keys that begin with `prefix`, all in memory.

    `paths` are directories of a cluster or of its peers, or one backup. `at` is a datetime (local time if it has no
    zone), seconds since 1970, or a text as for ``inspect scan --at`` (UTC if it has no zone). Raises `DiskError` if a
    shard cannot be read, for example because the time is no longer kept.
    """
    if not paths:
        raise TypeError("cluster_state() needs a directory or a backup")
    keys = KeyRange().within(prefix.encode() if isinstance(prefix, str) else prefix)
    values, expiries = {}, {}
    places = [Path(path).absolute() for path in paths]
    at_ms = parse_time(at, lambda: last_entry_time(places))
    with as_disk_errors(), cluster_at(places, at_ms, keys) as found:
        for row in found.rows():
            values[row.key] = row.value, row.version
            if row.expires_ms:
                expiries[row.key] = row.expires_ms
    limits = (*found.limits, *_clock_doubts(places, at, at_ms))
    return ClusterState(MappingProxyType(values), MappingProxyType(expiries), limits, tuple(found.notes), at_ms)
