"""The classes of `shardkv.disks`. They ask the same questions as the commands, and turn the answers into values."""

from __future__ import annotations

import json
import logging
import operator
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, fields
from datetime import datetime
from pathlib import Path
from types import MappingProxyType
from typing import Literal

from shardkv.config import ShardConfig
from shardkv.ctrler.config_store import CURRENT_CONFIG_KEY, NEXT_CHANGE_KEY, unpack_change, unpack_config
from shardkv.places import peer_name
from shardkv.raftlog.codec import CodecError
from shardkv.tools.common.failure import Failure
from shardkv.tools.inspect.checks.doubts import AvailableDisks, format_doubts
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
from shardkv.tools.inspect.cluster.reader_client import ask, read_log_text_blocks
from shardkv.tools.inspect.cluster.sibling_peers import PeerWithSiblings, last_entry_time, read_peer_summary
from shardkv.tools.inspect.lost_writes.search import LostWrites, lost_writes
from shardkv.tools.inspect.messages.configs import shard_config_of
from shardkv.tools.inspect.messages.json_lines import from_json
from shardkv.tools.inspect.messages.peer_starts import Start
from shardkv.tools.inspect.messages.peer_summary import PeerSummary
from shardkv.tools.inspect.messages.time_query import KeyRange
from shardkv.tools.inspect.point_in_time.cluster_state import cluster_at
from shardkv.tools.inspect.text.formatting import Row
from shardkv.tools.inspect.text.time_parser import END_KEYWORD, parse_time
from shardkv.tools.inspect.timeline.clock_offsets import clock_warnings
from shardkv.tools.inspect.timeline.event import filter_events, last_event_time
from shardkv.tools.inspect.timeline.merge_events import configurations, timeline_events
from shardkv.tools.inspect.verdict.run_checks import judge


class DiskError(Exception):
    """Something cannot be read: it is missing, damaged or compacted. The text says what."""


@contextmanager
def _as_disk_errors() -> Iterator[None]:
    try:
        yield
    except (Failure, CodecError) as error:
        raise DiskError(str(error)) from None


@dataclass(frozen=True)
class Operation:
    """An operation in the log. That does not mean that it took effect: a conditional put may have been refused."""

    command: str
    """Its name, such as ``"put"``, ``"delete"``, ``"transact"`` or ``"freeze"``. Later releases may add names."""
    keys: tuple[bytes, ...]
    """The keys that it names, each once."""
    value: bytes | None
    """The value of a ``"put"``. A put with a ttl or a lock is a ``"transact"``, and has None here."""
    client: str | None
    """The client of its session, in hex. None if it has no session."""
    seq: int | None
    """Its number in that session."""
    token: str | None
    """Who sent the operation: the id of a token in hex,
    ``"admin"`` for the operator's token, ``"peer"`` for the cluster's secret, ``"self"`` for the leader itself, or ``""``
    in a cluster without tokens. None in entries below level 3."""
    text: str
    """The operation in words, for people. A later release may use other words."""


@dataclass(frozen=True)
class Entry:
    """An entry of a log."""

    index: int
    """Its place in the log, from 1."""
    term: int
    """The term of the leader that wrote it."""
    time_ms: int | None
    """The group's time, in ms since 1970. None if the entry has none."""
    kind: str
    """``"command"``, ``"noop"`` or ``"membership"``."""
    committed: bool | None
    """Whether the entry is committed, judging by all peers in the same directory. False means that it can never be
    committed, and None that the disks do not show it."""
    operations: tuple[Operation, ...]
    """The operations of a command entry, in order. Empty for other kinds."""
    text: str
    """The entry in words, one line for each operation."""


@dataclass(frozen=True)
class State:
    """What a peer holds at one index of its log."""

    index: int | None
    """The last entry that is applied. None for a folder or a kvsrv, which have no log."""
    values: Mapping[bytes, tuple[bytes, int]]
    """The value and the version of each key, sorted by key. Shards that are frozen or still arriving are included. A
    key whose ttl has run out is listed until a log entry expires it."""
    configuration: ShardConfig | None
    """For a controller, the current configuration. None before the first configuration, and for other peers."""
    next_configuration: ShardConfig | None
    """For a controller, the target of an unfinished change, even one that is being cancelled. None if there is no such
    change."""


@dataclass(frozen=True)
class Peer:
    """A peer's directory. The attributes are as of `open`; the methods read the disk when they are called."""

    name: str
    """The name of its directory, such as ``"server-1-0"``."""
    directory: Path
    """The path of its directory."""
    gid: int
    """Its group. The controllers are group 0, and a folder has 0 too."""
    running: bool
    """Whether a process uses the directory."""
    term: int
    """Its stored term, 0 if it has no log."""
    last: int
    """The last index of its log, 0 if it has none."""
    snapshot: int | None = None
    """The index of its snapshot: state/ has the effects of the entries up to there, and a start applies the later ones
    again. 0 if no entry is in state/ yet, or if the peer has no log. None if state/ cannot be read."""
    vote: str | None = None
    """The name of the peer that it has voted for in `term`, which may be its own. None if it has not voted in that
    term. A peer with a new or repaired disk stores its own name when it has caught up, so that it cannot vote twice in
    that term."""

    def entries(self, first: int = 0, last: int | None = None) -> Iterator[Entry]:
        """Yield the entries from `first` to `last`, in order: by default those of the log, and with a `first` of 1 or
        more also the compacted ones in the peer's recent past.

        If some of those are gone, the logger ``shardkv`` warns. If some are damaged, it yields all others and then
        raises `DiskError`.
        """
        first, last = operator.index(first), None if last is None else operator.index(last)
        with _as_disk_errors():
            peer = PeerWithSiblings(self.directory)
            known, gaps = peer.log_range_options(first) if first > 0 else ({}, [])
            known |= peer.query_options(None)
            for gap in gaps:
                logging.getLogger("shardkv").warning("shardkv: %s: %s", self.directory, gap)
            for block in read_log_text_blocks(
                self.directory, "jsonl", first=first, last=last, in_hex=True, exact=True, **known
            ):
                for line in block["text"].splitlines():
                    yield _parse_entry(json.loads(line), peer)

    def starts(self) -> tuple[Start, ...]:
        """Return what each start has recovered, oldest first, as far back as the peer's last 4,096 events.

        Raises `DiskError`, also for a folder or a kvsrv, which record no starts.
        """
        with _as_disk_errors():
            return tuple(from_json(Start, row) for row in ask("starts", self.directory))

    def state(self, index: int | None = None, *, prefix: str | bytes = b"") -> State:
        """Return the state after the entry at `index`, committed or not; by default after all that are certainly
        committed.

        Only keys that begin with `prefix` are in it, all of them in memory. Raises `DiskError`, also if the index is
        beyond the log, or compacted and in neither the recent past nor a kept export.
        """
        prefix = prefix.encode() if isinstance(prefix, str) else prefix
        if index is not None and (index := operator.index(index)) < 0:
            raise ValueError(f"an index is 0 or more, not {index}")
        with _as_disk_errors():
            head = read_peer_summary(self.directory)
            has_log = head.store != "kvsrv"
            is_controller = _is_controller(head)
            options = PeerWithSiblings(self.directory).query_options(None, through_log=has_log)
            # A controller is read whole: the records of its configurations are needed whatever the prefix. The limit
            # means all rows. The reader takes one more to see if any is left, and `islice` allows `sys.maxsize`.
            options |= {"prefix": "" if is_controller else prefix.hex(), "limit": sys.maxsize - 1, "in_hex": True}
            if index is None:
                # This needs only the stored state and the committed entries after it, so it also works without a log.
                heading, *rows, end = ask("scan", self.directory, through_log=has_log, **options)
            else:
                # The verb has no defaults for these. "uncommitted" allows an index after the commit index.
                options |= {"to": str(index), "export": None, "uncommitted": True, "key": None}
                heading, *rows, end = ask("replay", self.directory, **options)
            # The reader skips damaged rows, but a state without them must not look complete.
            for damage in end.get("unreadable", ()):
                raise DiskError(f"{self.directory}: {damage}")
            values = {bytes.fromhex(row["key"]): (bytes.fromhex(row["value"]), row["version"]) for row in rows}
            wanted = MappingProxyType({key: versioned for key, versioned in values.items() if key.startswith(prefix)})
            # `at` is [term, index], or None for a kvsrv.
            return State(
                heading["at"] and heading["at"][1], wanted, *_parse_configurations(values if is_controller else {})
            )


def _is_controller(head: PeerSummary) -> bool:
    """Return whether the peer is a controller. An embedded store is in group 0 too, but belongs to no cluster."""
    # The id of a folder's cluster is all zeros.
    return bool(head.gid == 0 and head.cluster.strip("0"))


def _parse_entry(row: Row, peer: PeerWithSiblings) -> Entry:
    operations = tuple(map(_parse_operation, row.get("operations", ())))
    committed = {"yes": True, "no": False, "unknown": None}[peer.commit_status(row["term"], row["index"])]
    text = row.get("text") or "\n".join(operation.text for operation in operations)
    return Entry(row["index"], row["term"], row["time_ms"] or None, row["kind"], committed, operations, text)


def _parse_operation(row: Row) -> Operation:
    keys = tuple(dict.fromkeys(_keys_in_txn_parts([row])))
    value = bytes.fromhex(row["value"]) if row["command"] == "put" else None
    return Operation(row["command"], keys, value, row.get("client"), row.get("seq"), row.get("token"), row["text"])


def _keys_in_txn_parts(parts: Iterable[Row]) -> Iterator[bytes]:
    for part in parts:
        if "key" in part:
            yield bytes.fromhex(part["key"])
        for name in ("checks", "steps", "otherwise"):
            yield from _keys_in_txn_parts(part.get(name, ()))


def _parse_configurations(records: Mapping[bytes, tuple[bytes, int]]) -> tuple[ShardConfig | None, ShardConfig | None]:
    current, change = records.get(CURRENT_CONFIG_KEY.encode()), records.get(NEXT_CHANGE_KEY.encode())
    config = None if current is None else unpack_config(current[0])
    goal = None if change is None else unpack_change(change[0]).config
    # The record `next` stays after its change has come into force.
    return config, goal if goal is not None and (config is None or goal.num > config.num) else None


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

    def configurations(self) -> tuple[ShardConfig, ...]:
        """Return the configurations that have been in force, oldest first, as the controllers' disks show them.

        The logger ``shardkv`` warns if those disks are too few, old or forked. Raises `DiskError` if no controller can
        be read.
        """
        places = [peer.directory for peer in self.peers.values() if peer.gid == 0]
        with _as_disk_errors():
            traces = readable_traces(places) or [*map(read_trace, places)]  # which raises the reason
        if not any(_is_controller(trace.head) for trace in traces):
            raise DiskError(f"{self.directory} has no controller that can be read")
        self._warn_of_doubts(0)
        return tuple(shard_config_of(one) for one in configurations(group_histories(traces)) if one.finished)

    def _warn_of_doubts(self, gid: int | None) -> None:
        for remark in format_doubts(AvailableDisks(discover_peers([self.directory])).given_peer_doubts(gid)):
            logging.getLogger("shardkv").warning("shardkv: %s: %s", self.directory, remark)

    def timeline(
        self,
        *,
        since: datetime | float | str | None = None,
        until: datetime | float | str | None = None,
        gid: int | None = None,
    ) -> tuple[Event, ...]:
        """Return the events of ``inspect timeline`` in order: of all groups, or of group `gid`.

        `since` and `until` are times as for `cluster_state`. A crash is included if it may have happened between them.
        The logger ``shardkv`` warns of disks and entries that cannot be read, of trimmed journals, and if a group's
        clock differed from the wall clock at one of the two times. Raises `DiskError` if no peer (with `gid`, no peer
        of that group) can be read.
        """
        gid = None if gid is None else operator.index(gid)
        with _as_disk_errors():
            traces, old = self._read_traces()
        if not any(gid in (None, trace.gid) for trace in (*traces, *old)):
            of_group = "" if gid is None else f" of group {gid}"
            raise DiskError(f"{self.directory} has no peer{of_group} that can be read")
        self._warn_of_doubts(gid)
        found = timeline_events(traces, old)
        since_ms, until_ms = (_time_bound_ms(time, last_event_time(found)) for time in (since, until))
        for name, time, time_ms in (("since", since, since_ms), ("until", until, until_ms)):
            if time_ms is not None and time != END_KEYWORD:
                for warning in clock_warnings([self.directory], time_ms, gid):
                    logging.getLogger("shardkv").warning("shardkv: %s: %s: %s", self.directory, name, warning)
        if trimmed := describe_trimmed_traces([*traces, *old], gid, since_ms):
            logging.getLogger("shardkv").warning("shardkv: %s: %s", self.directory, trimmed)
        found = filter_events(found, since_ms, until_ms, gid)
        return tuple(Event(*(getattr(event, key.name) for key in fields(Event))) for event in found)

    def _read_traces(self) -> tuple[list[PeerTrace], list[PeerTrace]]:
        """Return the traces of the current disks and those of the old disks. Log a warning for whatever cannot be
        read."""
        scope = discover_peers([self.directory])
        traces, old = readable_traces(scope.places), readable_traces(scope.aside)
        unread = {*scope.places, *scope.lost, *scope.aside} - {trace.place for trace in (*traces, *old)}
        gaps = [f"{place} cannot be read" for place in sorted(unread)]
        gaps += (gap for group in group_histories(traces).values() for gap in group.gaps(damaged=True))
        for gap in gaps:
            logging.getLogger("shardkv").warning("shardkv: %s: the timeline may be incomplete: %s", self.directory, gap)
        return traces, old_disk_traces(old, traces)

    def verdict(self) -> Verdict:
        """Check every record, and compare the peers. What cannot be read is a finding, not an error."""
        found = judge([self.directory])
        for gap in found.gaps:
            logging.getLogger("shardkv").warning("shardkv: %s: %s", self.directory, gap)
        return Verdict(found.result, found.findings, found.suspects)

    def lost_writes(self, *others: str | os.PathLike[str]) -> LostWrites:
        """Find the committed writes that a disk holds and the cluster has lost.

        `others` are further directories of the cluster's peers. Whatever cannot be read is listed in the result's
        `limits`. Raises `DiskError` if nothing can be read, or if there is no space for temporary files.
        """
        with _as_disk_errors():
            return lost_writes([self.directory, *map(Path, others)])


def _time_bound_ms(time: datetime | float | str | None, end_ms: int) -> int | None:
    """Convert `time` to ms since 1970, or return None for None. "end" means `end_ms`. Raises `ValueError` if `time` is
    not a plausible date, for example milliseconds in place of seconds."""
    return None if time is None else parse_time(time, lambda: end_ms) or end_ms


def _make_peer(place: Path, head: PeerSummary) -> Peer:
    snapshot = None if head.without_state else head.applied.index
    vote = None if head.vote is None else peer_name(head.gid, head.vote)
    return Peer(place.name, place, head.gid, head.running, head.term, head.last.index, snapshot, vote)


def open_peer(directory: Path) -> Peer:
    """Open the peer in this directory. Raises `DiskError`."""
    with _as_disk_errors():
        return _make_peer(directory, read_peer_summary(directory))


def open(directory: str | os.PathLike[str]) -> Disks:
    """Open the directory of a cluster, of one peer, or of `shardkv.open`. Raises `DiskError` if it is none of these, or
    has peers of several clusters. Peers that are damaged or missing are no error: they are in `Disks.unreadable`."""
    path = Path(directory).absolute()
    scope = discover_peers([path])
    found = [*scope.lost, *scope.places]
    last = {place.name: place for place in found}
    keys = {place: place.name if last[place.name] == place else str(place.relative_to(path)) for place in found}
    read = PeerCache(scope)
    if path in read.errors and not any((path / part).is_dir() for part in ("log", "state")):
        raise DiskError(read.errors[path].message)
    with _as_disk_errors():
        check_same_cluster(list(read.heads.values()), 0)
    peers = {keys[place]: _make_peer(place, head) for place, head in read.heads.items()}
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
    """Why acknowledged writes may be missing. Empty if the disks prove the answer."""
    notes: tuple[str, ...]
    """Other warnings, such as directories that were not read, or a group's clock that differed from the wall clock."""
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
    with _as_disk_errors(), cluster_at(places, at_ms, keys) as found:
        for row in found.rows():
            values[row.key] = row.value, row.version
            if row.expires_ms:
                expiries[row.key] = row.expires_ms
    notes = (*found.notes, *(clock_warnings(places, at_ms) if at_ms else ()))
    return ClusterState(MappingProxyType(values), MappingProxyType(expiries), tuple(found.limits), notes, at_ms)
