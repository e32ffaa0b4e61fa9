"""The classes of `shardkv.disks` for a single peer: its log and its state."""

from __future__ import annotations

import json
import operator
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import Any

from shardkv.config import ShardConfig
from shardkv.ctrler.config_store import CURRENT_CONFIG_KEY, NEXT_CHANGE_KEY, unpack_change, unpack_config
from shardkv.places import peer_name
from shardkv.raftlog.codec import CodecError
from shardkv.tools.common.failure import Failure
from shardkv.tools.inspect.cluster.reader_client import ALL_ROWS, ask, read_log_text_blocks
from shardkv.tools.inspect.cluster.sibling_peers import PeerWithSiblings, read_peer_summary
from shardkv.tools.inspect.messages.json_lines import from_json
from shardkv.tools.inspect.messages.peer_starts import Start
from shardkv.tools.inspect.messages.peer_summary import PeerSummary
from shardkv.tools.inspect.text.formatting import Row


class DiskError(Exception):
    """Something cannot be read: it is missing, damaged or compacted. The text says what."""


@contextmanager
def as_disk_errors() -> Iterator[None]:
    """Raise a failure to read or decode in the block as a `DiskError`."""
    try:
        yield
    except (Failure, CodecError) as error:
        raise DiskError(str(error)) from None


@dataclass(frozen=True)
class Operation:
    """An operation in the log. That does not mean that it took effect: a conditional put may have been refused."""

    command: str
    """Its name, such as ``"put"``, ``"delete"``, ``"transact"`` or ``"freeze"``. Every command of your own state machine
    is ``"custom"``. Later releases may add names."""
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
    data: bytes | None = None
    """The bytes of a ``"custom"`` command, as your client sent them, or of an ``"undecodable"`` one."""
    record: str | None = None
    """In a controller's log, the kind of record that it writes. ``"next"`` posts a change, and is written again as the
    change goes on or is cancelled. ``"current"`` puts its configuration into force. The others are ``"config"``,
    ``"request"``, ``"given-up"``, ``"cleaned"``, ``"addresses"``, ``"tokens"``, ``"repairs"`` and ``"restoring"``. Later
    releases may add kinds."""
    num: int | None = None
    """The number of the change that its `record` is about, or that it moves a shard for. None if there is no such
    change."""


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


class Entries(Iterator[Entry]):
    """An iterator over the entries of a log, which reads them as they are needed."""

    limits: tuple[str, ...]
    """Which of the entries that were asked for the peer no longer has, and why. Empty if it has them all."""

    def __init__(self, entries: Iterator[Entry], limits: Iterable[str]) -> None:
        self._entries, self.limits = entries, tuple(limits)

    def __next__(self) -> Entry:
        return next(self._entries)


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

    def entries(self, first: int = 0, last: int | None = None) -> Entries:
        """Iterate over the entries from `first` to `last`, in order: by default those of the log, and with a `first` of 1 or
        more also the compacted ones in the peer's recent past.

        If some of those are gone, the result's `limits` say so. If some are damaged, it yields all others and then
        raises `DiskError`.
        """
        first, last = operator.index(first), None if last is None else operator.index(last)
        with as_disk_errors():
            peer = PeerWithSiblings(self.directory)
            known, gaps = peer.log_range_options(first) if first > 0 else ({}, [])
            return Entries(_read_entries(peer, first=first, last=last, **known, **peer.query_options(None)), gaps)

    def starts(self) -> tuple[Start, ...]:
        """Return what each start has recovered, oldest first, as far back as the peer's last 4,096 events.

        Raises `DiskError`, also for a folder or a kvsrv, which record no starts.
        """
        with as_disk_errors():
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
        with as_disk_errors():
            head = read_peer_summary(self.directory)
            has_log = head.store != "kvsrv"
            is_controller = is_controller_disk(head)
            options = PeerWithSiblings(self.directory).query_options(None, through_log=has_log)
            # A controller is read whole: the records of its configurations are needed whatever the prefix.
            options |= {"prefix": "" if is_controller else prefix.hex(), "limit": ALL_ROWS, "in_hex": True}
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


def is_controller_disk(head: PeerSummary) -> bool:
    """Return whether the peer is a controller. An embedded store and a user's state machine are in group 0 too."""
    # The id of a folder's cluster is all zeros.
    return bool(head.gid == 0 and head.cluster.strip("0") and not head.has_custom_machine)


def _read_entries(peer: PeerWithSiblings, **options: Any) -> Iterator[Entry]:
    with as_disk_errors():
        for block in read_log_text_blocks(peer.place, "jsonl", in_hex=True, exact=True, **options):
            for line in block["text"].splitlines():
                yield _parse_entry(json.loads(line), peer)


def _parse_entry(row: Row, peer: PeerWithSiblings) -> Entry:
    operations = tuple(map(_parse_operation, row.get("operations", ())))
    committed = {"yes": True, "no": False, "unknown": None}[peer.commit_status(row["term"], row["index"])]
    text = row.get("text") or "\n".join(operation.text for operation in operations)
    return Entry(row["index"], row["term"], row["time_ms"] or None, row["kind"], committed, operations, text)


def _parse_operation(row: Row) -> Operation:
    keys = tuple(dict.fromkeys(_keys_in_txn_parts([row])))
    value = bytes.fromhex(row["value"]) if row["command"] == "put" else None
    data = bytes.fromhex(row["data"]) if "data" in row else None
    optional = {name: row.get(name) for name in ("client", "seq", "token", "record", "num")}
    return Operation(row["command"], keys, value, text=row["text"], data=data, **optional)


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


def make_peer(place: Path, head: PeerSummary) -> Peer:
    """Return the `Peer` in the directory `place`, whose summary is `head`."""
    snapshot = None if head.without_state else head.applied.index
    vote = None if head.vote is None else peer_name(head.gid, head.vote)
    return Peer(place.name, place, head.gid, head.running, head.term, head.last.index, snapshot, vote)


def open_peer(directory: Path) -> Peer:
    """Open the peer in this directory. Raises `DiskError`."""
    with as_disk_errors():
        return make_peer(directory, read_peer_summary(directory))
