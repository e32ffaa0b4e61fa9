"""Migrate a stopped cluster of the first release: `shardkv upgrade --dir DIR`. Only that command imports this module.

That release put keys into other shards, so all groups are migrated together:

1. **Of each group, take the newest log**, as an election would: the highest last term, then the highest index. Among
   enough peers to meet every majority, it has all acknowledged writes. Apply all of it by the rules of that release.
   The stored commit index is no limit: it lags behind what was acknowledged.
2. **Of each shard, take the newest complete copy.** During a move that is the frozen one, until the target serves it.
3. **Write new peers**, with each key in its present shard. A change of the configuration that was running is finished.
   The peers get new incarnations, so no old directory fits their settings. Sessions end: old clients cannot connect.
4. **Verify** each new peer, and compare its counts and hashes with those that the old groups kept.

The rows are streamed. Only the sessions, and the effects of entries that the old state lacks, are in memory.

**The rule**: one rename decides. The result is built in WORK/new, and the old directories are then moved to WORK/old.
While WORK/old exists, the next run moves them back and starts again: the old release may have run meanwhile. When it
has been renamed to `before-upgrade`, the next run goes on moving the result into place. `cluster.toml` never goes
missing, so no `up` of any release takes DIR for empty.
"""

from __future__ import annotations

import fcntl
import heapq
import os
import shutil
import socket
import struct
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from shardkv.config import NOBODY, NSHARDS, ShardConfig, shard_of
from shardkv.ctrler import config_store
from shardkv.ctrler.api import PastConfig
from shardkv.ctrler.controller import server_names
from shardkv.ctrler.service import create_controller
from shardkv.first_format import WORK, is_old_peer, needs_migration, state_tables_of
from shardkv.group_machine import GroupMachine
from shardkv.host import create_peer
from shardkv.kv_machine import KvMachine, VersionedMachine, kvsrv_tables
from shardkv.protocol import EMPTY_SUMMARY, Code, Install
from shardkv.raftlog import storage
from shardkv.raftlog.codec import CodecError, array, loads, unpack_membership
from shardkv.raftlog.machine import Operation, decode_operations
from shardkv.raftlog.net.address import is_loopback, parse_address
from shardkv.raftlog.types import ZERO, EntryKind, LogId, Member, Membership, Mode
from shardkv.store.directory import OWNER_FILE, sync_directory, sync_file
from shardkv.store.engine import ReadTxn, StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.records import prefix_stop, u64
from shardkv.store.stamp import Stamp, read_stamp
from shardkv.tools.cluster import ClusterError, LocalCluster, Tell
from shardkv.tools.inspect.directory import open_peer, structure_findings
from shardkv.tools.inspect.reader import Unreadable, ask
from shardkv.tools.inspect.verify import verify_peer
from shardkv.tools.processes import free_ports, is_locked
from shardkv.tools.settings import (
    CLUSTER_ID_BYTES,
    FILE,
    FORMAT,
    MAX_EXPORTS,
    MAX_GROUP_PEERS,
    MAX_SHARDS,
    SECRET_FILE,
    STORES,
    TOKEN_FILE,
    GroupSpec,
    Manifest,
    PeerSettings,
    new_cluster_id,
    new_token,
    operators_token,
    peer_name,
    read_token,
    settings_text,
    split_name,
    write_manifest,
)
from shardkv.tools.toml_file import SettingsError, TomlTable, write_durably
from shardkv.versioned import HASH_MODULUS, Contents, encode_row, row_hash

KEPT = "before-upgrade"
"""Where the original stays, in the cluster's directory."""
BATCH_BYTES = 4 << 20
"""About so much is written to a peer in one transaction."""
TELL_S = 2.0
"""How often the copy says how far it is."""
ANSWER_S = 1.0
"""How long an address may take to show that a peer listens there."""

Row = tuple[bytes, bytes]
"""A key, and its version and value as they are stored. Both releases store them alike, and hash them alike."""

_DAMAGE = (StoreError, CodecError, struct.error, OSError)


class Totals(NamedTuple):
    """How many rows there are, and the sum of their hashes. It does not matter in which shards they are."""

    rows: int = 0
    hash: int = 0

    @classmethod
    def of(cls, parts: Iterable[tuple[int, int]]) -> Totals:
        """The sum of some totals."""
        rows = total = 0
        for more, its_hash in parts:
            rows, total = rows + more, (total + its_hash) % HASH_MODULUS
        return cls(rows, total)


# --- the rules of the first release ----------------------------------------------------------------------------------

_ABSENT, _STAGING, _SERVING, _FROZEN, _DELETED = range(5)
_PUT, _DELETE, _FREEZE, _CHUNK, _INSTALL, _DELETE_SHARD, _KEEP = 1, 2, 16, 17, 18, 19, 20
_SESSIONS_MAX, _WINDOW = 4096, 128
_KEY_BYTES, _VALUE_BYTES = 400, 1 << 20
_RECORD = struct.Struct(">BB6s8sQQ16s")
"""Of a shard: version, state, num, incarnation, rows, size, hash. Then the position, or where it went."""


def old_shard_of(key: bytes, shards: int) -> int:
    """The shard that a key had: FNV-1a with 32 bits."""
    found = 0x811C9DC5
    for byte in key:
        found = (found ^ byte) * 0x01000193 & 0xFFFFFFFF
    return found % shards


@dataclass
class _Session:
    last_tick: int
    horizon: int
    acked_below: int = 0
    answered: set[int] = field(default_factory=set)

    @classmethod
    def decode(cls, payload: bytes) -> _Session:
        session, at = cls(*struct.unpack_from(">QQQ", payload)), 24
        while at < len(payload):
            seq, length = struct.unpack_from(">QI", payload, at)
            session.answered.add(seq)
            at += 12 + length
        return session


@dataclass
class OldShard:
    """A group's copy of a shard. Its rows are those under `scope` in `stored`, with `changed` on top (None: deleted).
    `target` is the group that it was frozen for."""

    state: int = _ABSENT
    num: int = 0
    totals: Totals = field(default_factory=Totals)
    stored: ReadTxn | None = None
    scope: bytes = b""
    position: bytes = b""
    target: int = NOBODY
    changed: dict[bytes, bytes | None] = field(default_factory=dict)
    tick: int = 0
    horizon: int = 0
    sessions: dict[int, _Session] = field(default_factory=dict)
    arrived: Totals = field(default_factory=Totals)
    """Of the sessions as they were added. An install checks it."""

    def rows(self) -> Iterator[Row]:
        """All rows, in the order of the keys."""
        found = () if self.stored is None else self.stored.scan("rows", self.scope, prefix_stop(self.scope))
        stored = ((key[len(self.scope) :], payload) for key, payload in found)
        written = sorted((key, payload) for key, payload in self.changed.items() if payload is not None)
        return heapq.merge((row for row in stored if row[0] not in self.changed), written)

    def get(self, key: bytes) -> bytes | None:
        """The row of a key."""
        if key in self.changed or self.stored is None:
            return self.changed.get(key)
        return self.stored.get("rows", self.scope + key)

    def set(self, key: bytes, new: bytes | None) -> None:
        """Store or delete a row."""
        rows = ((1, new), (-1, self.get(key)))
        self.totals = Totals.of([self.totals, *((n, n * row_hash(key, row)) for n, row in rows if row is not None)])
        self.changed[key] = new

    def add_session(self, client: bytes, payload: bytes) -> None:
        """Add a session as it was stored."""
        self.sessions[int.from_bytes(client)] = _Session.decode(payload)
        digest = blake2b(client + payload, digest_size=16).digest()
        self.arrived = Totals.of([self.arrived, (1, int.from_bytes(digest))])

    def admits(self, op: Operation) -> bool:
        """Whether an operation is new. If so, its session remembers it."""
        known = self.sessions.get(op.client)
        session = known or _Session(0, self.horizon)
        acked_below = max(session.acked_below, op.acked_below)
        if op.seq in session.answered or op.as_of < session.horizon or not 0 <= op.seq - acked_below < _WINDOW:
            return False
        while known is None and len(self.sessions) >= _SESSIONS_MAX:
            oldest = min(self.sessions, key=lambda client: self.sessions[client].last_tick)
            self.horizon = max(self.horizon, self.sessions.pop(oldest).last_tick)
        self.tick += 1
        answered = {seq for seq in session.answered if seq >= acked_below} | {op.seq}
        self.sessions[op.client] = _Session(self.tick, session.horizon, acked_below, answered)
        return True


class OldMachine:
    """The state of an old group, to which entries can be applied. `shards` is their number, None for the controllers:
    they have one, which never moves. Without `state`, it begins empty. Raises `StoreError` if the state is damaged."""

    def __init__(self, state: ReadTxn | None, shards: int | None) -> None:
        self._count = shards
        self.shards = {} if shards else {0: OldShard(_SERVING)}
        if state is not None:
            for key, payload in state.scan("shards"):
                self.shards[int.from_bytes(key)] = _stored_shard(state, key, payload)

    def apply(self, op: Operation) -> None:
        """Apply an operation. One that is no valid command has no effect."""
        try:
            command = loads(op.command)
        except CodecError:
            return
        match command:
            case [int(tag), bytes(key), bytes(value), None | int() as wanted] if tag == _PUT:
                self._write(op, key, value, wanted)
            case [int(tag), bytes(key), None | int() as wanted] if tag == _DELETE:
                self._write(op, key, None, wanted)
            case [int(tag), int(number), int(num), *rest] if 0 <= number < (self._count or 0) and num > 0:
                self._move(tag, number, num, rest)

    def _write(self, op: Operation, key: bytes, value: bytes | None, wanted: int | None) -> None:
        if len(key) > _KEY_BYTES or len(value or b"") > _VALUE_BYTES or not 0 <= (wanted or 0) < 1 << 64:
            return
        shard = self.shards.get(old_shard_of(key, self._count or 1))
        if shard is None or shard.state != _SERVING or (op.client and not shard.admits(op)):
            return
        version = int.from_bytes((shard.get(key) or b"")[:8])
        if wanted in (None, version):
            shard.set(key, None if value is None else u64(version + 1) + value)  # a deleted key began at 1 again

    def _move(self, tag: int, number: int, num: int, rest: list[Any]) -> None:
        shard = self.shards.setdefault(number, OldShard())
        items = array(loads(rest[1])) if tag == _CHUNK and len(rest) == 2 and rest[1] else []
        if num < shard.num or (items and items[0] <= rest[0]):
            return
        if tag in (_CHUNK, _INSTALL) and num > shard.num and shard.state != _SERVING:
            shard = self.shards[number] = OldShard(_STAGING, num)
        staging = (shard.state, shard.num) == (_STAGING, num)
        match rest:
            case [int(gid), list()] if tag == _FREEZE and shard.state == _SERVING and num > shard.num:
                if gid != NOBODY or not shard.totals.rows:
                    shard.state, shard.num, shard.target = _FROZEN, num, gid
            case [shard.position, bytes()] if tag == _CHUNK and staging:
                for shard.position, payload in zip(items[::2], items[1::2], strict=True):
                    if shard.position[0] == 0:
                        shard.set(shard.position[1:], payload)
                    else:
                        shard.add_session(shard.position[1:], payload)
            case [[rows, _, of_rows, sessions, of_sessions, tick, horizon, last]] if tag == _INSTALL and staging:
                wanted = (rows, int.from_bytes(of_rows)), (sessions, int.from_bytes(of_sessions)), last
                if (shard.totals, shard.arrived, shard.position) == wanted:
                    shard.state, shard.tick, shard.horizon = _SERVING, tick, horizon
                elif shard.position >= last:
                    self.shards[number] = OldShard(_STAGING, num)
            case [] if tag == _DELETE_SHARD and shard.state == _FROZEN:
                self.shards[number] = OldShard(_DELETED, num)
            case [] if tag == _KEEP:
                if shard.state == _SERVING or (shard.state, shard.num, shard.target) == (_FROZEN, num, NOBODY):
                    shard.state, shard.num = _SERVING, num


def _stored_shard(state: ReadTxn, key: bytes, payload: bytes) -> OldShard:
    """Reads all its rows and sessions, and raises `StoreError` unless they are what its record says."""
    _, kind, num, incarnation, rows, _, digest = _RECORD.unpack_from(payload)
    if kind == _DELETED:
        return OldShard(_DELETED, int.from_bytes(num))
    scope, tail = key + incarnation, payload[_RECORD.size :]
    shard = OldShard(kind, int.from_bytes(num), Totals(rows, int.from_bytes(digest)), state, scope)
    shard.position = tail if kind == _STAGING else b""
    shard.target = array(loads(tail), 2)[0] if kind == _FROZEN else NOBODY
    sessions = 0
    for name, record in state.scan("sessions", scope, prefix_stop(scope)):
        if name == scope:
            shard.tick, shard.horizon, sessions = struct.unpack_from(">QQQ", record)
        else:
            shard.add_session(name[len(scope) :], record)
    if Totals.of((1, row_hash(*row)) for row in shard.rows()) != shard.totals or len(shard.sessions) != sessions:
        raise StoreError(f"the rows or sessions of shard {int.from_bytes(key)} are not those that its record counts")
    return shard


# --- the old peers ---------------------------------------------------------------------------------------------------


@dataclass
class _OldLog:
    """A log without damage. `complete`: it has all that its peer has ever acknowledged."""

    txn: ReadTxn
    base: LogId
    last: LogId
    membership: Membership
    complete: bool

    def follows(self, at: LogId) -> bool:
        """Whether it has this position, and so all entries after it."""
        return at == self.base or any(one.id == at for one in storage.read_entries(self.txn, at.index, at.index))


@dataclass
class _OldPeer:
    """What can be read of a peer's directory. `trouble` says what cannot."""

    name: str
    stamp: Stamp | None = None
    log: _OldLog | None = None
    state: ReadTxn | None = None
    applied: LogId = ZERO
    membership: Membership = storage.EMPTY
    """As of `applied`. That of a kvsrv is the server alone."""
    kvsrv: bool = False
    trouble: str = ""


def _read_peer(stack: ExitStack, directory: Path, cluster: bytes | None) -> _OldPeer:
    peer = _OldPeer(directory.name)
    gid, number = split_name(directory.name) or (0, 0)

    def opened(kind: str, tables: tuple[str, ...]) -> ReadTxn:
        path = directory / kind
        try:
            list(ask("probe", path, tables=tables))  # damage can kill the process that reads it
        except Unreadable as error:
            raise StoreError(error.why) from error
        txn = stack.enter_context(stack.enter_context(closing(LmdbEngine.open_readonly(path, tables))).read())
        stamp = read_stamp(txn, str(path))
        own = peer.stamp or replace(stamp, cluster=cluster or stamp.cluster, gid=gid, peer=number)
        if any(getattr(stamp, name) != getattr(own, name) for name in ("cluster", "gid", "peer", "incarnation")):
            raise StoreError(f"{kind}/ belongs to another peer or cluster")
        peer.stamp = own
        return txn

    with suppress(*_DAMAGE):
        if gid == 0 and not (directory / "log").exists():
            peer.state, peer.kvsrv = opened("state", state_tables_of(0, with_log=False)), True
            assert peer.stamp is not None
            peer.membership = Membership((Member(number, peer.stamp.incarnation),))
            return peer
    try:
        peer.log = _read_log(opened("log", storage.LOG_TABLES))
    except _DAMAGE as error:
        peer.trouble = str(error)
    try:
        tables = state_tables_of(gid, with_log=True)
        meta = opened("state", tables)
        peer.applied, peer.membership, _ = storage.read_applied(meta)
        slot = f"@{storage.read_slot(meta)}"
        peer.state = storage.SlotReadTxn(meta, {name.removesuffix(slot): name for name in tables})
    except _DAMAGE as error:
        peer.trouble = peer.trouble or str(error)
    return peer


def _read_log(txn: ReadTxn) -> _OldLog:
    hard = storage.read_hard(txn)
    base, membership = storage.read_base(txn)
    last = base
    for entry in storage.read_entries(txn):
        if entry.id.index != last.index + 1 or entry.id.term < last.term:
            raise StoreError(f"entry {entry.id.index} of the log does not follow entry {last.index}")
        last = entry.id
        if entry.kind is EntryKind.MEMBERSHIP:
            membership = unpack_membership(loads(entry.data))
    if (reached := max(hard.log_end.index, hard.commit)) > last.index:
        raise StoreError(f"the log ends at entry {last.index}, but had reached {reached}")
    return _OldLog(txn, base, last, membership, hard.mode is Mode.VOTER or last >= hard.recover_to)


class _OldGroup(NamedTuple):
    """A group at the end of its newest log. `doubt` says why acknowledged writes may be missing, "" if none can be."""

    shards: Mapping[int, OldShard]
    size: int
    doubt: str


def _read_group(gid: int, peers: list[_OldPeer], shards: int | None) -> _OldGroup:
    """The state may come from another peer than the log: it has only committed entries, and those are equal."""
    logs = [peer.log for peer in peers if peer.log is not None]
    states = [peer for peer in peers if peer.state is not None]
    ways: list[tuple[LogId, _OldPeer, _OldLog | None]] = [(peer.applied, peer, None) for peer in states]
    for peer in (*states, _OldPeer("")):
        ways += [(log.last, peer, log) for log in logs if log.follows(peer.applied)]
    for end, peer, log in sorted(ways, key=lambda way: (way[0], way[1].applied), reverse=True):
        if peer.name and peer.state is None:
            continue
        try:
            machine = OldMachine(peer.state, shards)
        except _DAMAGE as error:
            peer.state, peer.trouble = None, str(error)
            continue
        for entry in storage.read_entries(log.txn, peer.applied.index + 1) if log is not None else ():
            for op in decode_operations(entry.data) if entry.kind is EntryKind.COMMAND else ():
                machine.apply(op)
        voters = (peer.membership if log is None else log.membership).voters
        return _OldGroup(machine.shards, len(voters), _doubt(gid, peers, voters, end))
    return _OldGroup({}, 0, _doubt(gid, peers, (), ZERO))


def _doubt(gid: int, peers: list[_OldPeer], voters: tuple[Member, ...], end: LogId) -> str:
    """Each acknowledged write is in the logs of a majority. So the logs of half the voters are enough."""
    troubles = {peer_name(gid, member.id): "it is missing" for member in voters}
    sound = 0
    for peer in peers:
        counts = peer.kvsrv or (peer.log is not None and peer.log.complete)
        if counts and peer.stamp is not None and Member(peer.stamp.peer, peer.stamp.incarnation) in voters:
            sound += 1
            troubles[peer.name] = peer.trouble
        else:
            troubles[peer.name] = peer.trouble or "it does not have all that its peer has acknowledged"
    listed = "; ".join(f"{name}: {trouble}" for name, trouble in sorted(troubles.items()) if trouble)
    if not peers:
        return f"group {gid} has no directory here"
    if not voters or any(peer.log is not None and peer.log.last > end for peer in peers):
        return f"group {gid} has no state that fits its newest log ({listed})"
    if 2 * sound < len(voters):
        return f"group {gid} needs the logs of {(len(voters) + 1) // 2} peers, and has {sound} ({listed})"
    return ""


# --- the old cluster -------------------------------------------------------------------------------------------------


@dataclass
class _OldCluster:
    """What is to be migrated. `history` ends with the configuration that it gets, and is empty if it has none.
    `doubts` say why acknowledged writes may be missing."""

    sizes: dict[int, int]
    store: str
    shards: int
    history: list[PastConfig]
    copies: list[OldShard]
    doubts: list[str]

    @property
    def totals(self) -> Totals:
        return Totals.of(copy.totals for copy in self.copies)


def _read_cluster(stack: ExitStack, directories: list[Path], manifest: Manifest | None, tell: Tell) -> _OldCluster:
    peers: dict[int, list[_OldPeer]] = {0: []}
    cluster = None if manifest is None else manifest.cluster
    for directory in directories:
        tell(f"checking {directory.name}")
        peer = _read_peer(stack, directory, cluster)
        cluster = cluster if peer.stamp is None else peer.stamp.cluster
        peers.setdefault((split_name(peer.name) or (0, 0))[0], []).append(peer)
    tell("reading group 0")
    groups = {0: _read_group(0, peers[0], None)}
    history, running = _read_configurations(groups[0].shards.get(0, OldShard()))
    configs = [past.config for past in (*history[-1:], *running)]
    shards = len(configs[0].shards) if configs else manifest.shards if manifest else NSHARDS
    configs = configs if history else [ShardConfig.initial(shards), *configs]
    # Without a configuration to go by, each group may have keys.
    needed = {0, *(gid for config in configs for gid in config.groups), *(peers if groups[0].doubt else ())}
    for gid in sorted((peers.keys() | needed) - {0}):
        tell(f"reading group {gid}")
        groups[gid] = _read_group(gid, peers.get(gid, []), shards)
    doubts = [groups[gid].doubt for gid in sorted(needed) if groups[gid].doubt]
    chosen = [_newest_copy(number, groups, configs) for number in range(shards)]
    if lost := [str(number) for number, (_, sure) in enumerate(chosen) if not sure]:
        doubts.append(f"the newest copy of these shards is not here: {', '.join(lost)}")
    sizes = {gid: len(names) for config in configs for gid, names in config.groups.items()}
    sizes |= {gid: group.size or sizes.get(gid, 1) for gid, group in groups.items()}
    store = "kvsrv" if any(peer.kvsrv for peer in peers[0]) else "kvraft"
    found = _OldCluster(sizes, store, shards, history, [copy for copy, _ in chosen], doubts)
    _finish_change(found, running)
    return found


def _read_configurations(store: OldShard) -> tuple[list[PastConfig], list[PastConfig]]:
    """Those that have been in force, and the one that a running change leads to, if there is one."""
    records = {key.decode(): array(loads(row[8:]))[1:] for key, row in store.rows()}
    current = ShardConfig.from_json(records["current"][0]).num if "current" in records else 0
    pasts = [
        PastConfig(ShardConfig.from_json(record[0]), *record[1:])
        for key, record in records.items()
        if key.startswith("config/")
    ]
    if "next" in records:
        text, request, _, begun_ms = records["next"]
        if (config := ShardConfig.from_json(text)).num > len(pasts):
            pasts.append(PastConfig(config, request, begun_ms, time.time_ns() // 1_000_000))
    return pasts[:current], pasts[current:]


def _newest_copy(number: int, groups: Mapping[int, _OldGroup], configs: list[ShardConfig]) -> tuple[OldShard, bool]:
    """The copy of a shard to take, and whether it is surely the newest: exports may be from different times. `configs`
    are the current one, and the next one if a change was running."""
    copies = {gid: group.shards[number] for gid, group in groups.items() if gid and number in group.shards}
    whole = [gid for gid, copy in copies.items() if copy.state in (_SERVING, _FROZEN)]
    owners = [config.shards[number] for config in configs]
    if not whole:
        return OldShard(), owners[0] == NOBODY and not groups[0].doubt
    gid = max(whole, key=lambda gid: (copies[gid].num, copies[gid].state == _SERVING))
    copy = copies[gid]
    if copy.state == _FROZEN and copy.target != NOBODY and (copy.target not in groups or groups[copy.target].doubt):
        return copy, False
    moved_on = any(other.state == _DELETED and other.num > copy.num for other in copies.values())
    in_force = gid in owners or NOBODY in owners or copy.num > configs[0].num
    return copy, in_force and not moved_on


def _finish_change(old: _OldCluster, running: list[PastConfig]) -> None:
    """End the history with a configuration in which every key has an owner."""
    keys = old.totals.rows
    old.history += [past for past in running if not keys or NOBODY not in past.config.shards]
    last = old.history[-1].config if old.history else ShardConfig.initial(old.shards)
    if keys and NOBODY in last.shards:
        groups = {gid: server_names(gid, size) for gid, size in old.sizes.items() if gid and not last.groups}
        now_ms = time.time_ns() // 1_000_000
        old.history.append(PastConfig(last.join(groups), b"", now_ms, now_ms))


# --- the settings ----------------------------------------------------------------------------------------------------


def _read_manifest(folder: Path) -> Manifest | None:
    """The old `cluster.toml` as a new one, None if there is none. It may be a new one already, if the settings were
    upgraded before the data was here. Then its tokens stay."""
    files = _peer_paths(folder, ".toml")
    if not (folder / FILE).exists():
        if files:
            raise SettingsError(f"{folder / FILE} is missing: all peers are upgraded together, in the folder with it")
        return None
    found = TomlTable.read(folder / FILE)
    found.integer("format", FORMAT, FORMAT)
    local, groups = found.boolean("local", True), {}
    for gid, table in found.numbered("groups", 1 << 16).items():
        fresh = GroupSpec.fresh(table.addresses("addresses"))
        groups[gid] = replace(fresh, created=table.boolean("created", False), active=table.boolean("active", True))
    if 0 not in groups:
        raise found.wrong("groups", "group 0, the controllers, is missing")
    for table in map(TomlTable.read, files):  # a group that was added by hand
        addresses = tuple(peer.text("address") for peer in table.numbered("peers", MAX_GROUP_PEERS).values())
        groups.setdefault(table.integer("gid", 0, (1 << 31) - 1), GroupSpec.fresh(addresses))
    far = not all(is_loopback(parse_address(at)[0]) for group in groups.values() for at in group.addresses)
    encrypt = False if found.boolean("insecure", False) or far else None
    return Manifest(
        found.hex("cluster", CLUSTER_ID_BYTES),
        dict(sorted(groups.items())),
        found.integer("shards", 1, MAX_SHARDS),
        found.choice("store", STORES, STORES[0]),
        local=local,
        published=found.boolean("published", False),
        join=found.boolean("join", True),
        lease_reads=found.boolean("lease_reads", False),
        keep_exports=_keep_exports(found, 0),
        secret=read_token(folder / SECRET_FILE) or new_token(encrypt),
        token=read_token(folder / TOKEN_FILE) or replace(operators_token(), encrypt=encrypt),
    )


def _keep_exports(found: TomlTable, default: int) -> int:
    return found.integer("retain_bases" if "retain_bases" in found else "keep_exports", 0, MAX_EXPORTS, default)


def _with_data(manifest: Manifest | None, old: _OldCluster) -> Manifest:
    """The manifest with all groups of the data. Imported peers without settings become a new cluster on this machine."""
    manifest = manifest or Manifest(new_cluster_id(), store=old.store)
    used = {parse_address(at)[1] for group in manifest.groups.values() for at in group.addresses}
    for gid, size in old.sizes.items():
        if gid not in manifest.groups:
            if not manifest.local:
                raise SettingsError(f"the settings of group {gid} are missing: put {peer_name(gid, 0)}.toml there too")
            used.update(ports := free_ports(size, frozenset(used)))
            manifest = manifest.with_group(gid, GroupSpec.fresh(tuple(f"127.0.0.1:{port}" for port in ports)))
    members = old.history[-1].config.groups if old.history else {}
    groups = {
        gid: replace(group, created=True, active=group.active or gid in members)
        for gid, group in manifest.groups.items()
    }
    return replace(manifest, groups=groups, shards=old.shards, published=manifest.local and bool(old.history))


def _peer_settings(manifest: Manifest, folder: Path, gid: int, peer: int) -> PeerSettings:
    """With what the operator has written into the old file. `up` writes the files of its peers itself."""
    settings = manifest.settings(folder, gid, peer)
    path = folder / f"{settings.name}.toml"
    if manifest.local or not path.exists():
        return settings
    old = TomlTable.read(path)
    peers = {number: table.address("address") for number, table in old.numbered("peers", MAX_GROUP_PEERS).items()}
    if peers.keys() != settings.peers.keys():
        raise old.wrong("peers", f"group {gid} has other peers in {FILE}")
    settings = replace(
        settings,
        directory=folder / old.text("data"),
        listen=old.address("listen") if "listen" in old else peers[peer],
        peers=peers,
        controllers=old.addresses("controllers"),
        routes=old.routes("routes"),
        lease_reads=old.boolean("lease_reads", False),
        keep_exports=_keep_exports(old, 0),
    )
    if settings.cert is None and not is_loopback(settings.listen[0]):
        return replace(settings, secret=replace(settings.secret, encrypt=False))
    return settings


# --- the new peers ---------------------------------------------------------------------------------------------------


class _NewPeer:
    """Creates a peer, and fills its state as if a snapshot had brought it."""

    def __init__(self, stack: ExitStack, settings: PeerSettings) -> None:
        self._spec = spec = settings.spec()
        (create_peer if spec.gid else create_controller)(spec)
        self._machine: VersionedMachine = GroupMachine(spec.shards) if spec.gid else KvMachine()
        self._kvsrv = (spec.gid, spec.store) == (0, "kvsrv")
        tables = kvsrv_tables(self._machine) if self._kvsrv else storage.state_tables(self._machine.tables)
        engine = stack.enter_context(closing(LmdbEngine.open(spec.directory / "state", tables, spec.stamp("state"))))
        self._state = engine if self._kvsrv else storage.SlotEngine(engine, self._machine.tables, 0)

    def serve(self, config: ShardConfig) -> None:
        """Give it the shards that its group owns, empty."""
        with self._state.write() as txn:
            for shard in config.shards_of(self._spec.gid):
                reply = self._machine.control(txn, Install(shard, config.num, EMPTY_SUMMARY), 0)
                assert reply == [Code.OK], reply

    def add(self, rows: Mapping[int, list[Row]]) -> None:
        """Add rows, by shard. A shard's number of changes must reach its highest version, or a version would come twice."""
        with self._state.write() as txn:
            for shard, some in rows.items():
                contents = Contents(shard, self._machine.record(txn, shard))
                for key, payload in some:
                    contents.replace(txn, key, None, payload)
                    contents.changes = max(contents.changes, int.from_bytes(payload[:8]))
                self._machine.put_record(txn, shard, contents.record())

    def finish(self) -> None:
        """Compact the log. If it began at entry 1, a peer that loses its state would build an empty one from it."""
        if self._kvsrv:
            return
        spec = self._spec
        with closing(LmdbEngine.open(spec.directory / "log", storage.LOG_TABLES, spec.stamp("log"))) as log:
            with log.write() as txn:
                *_, last = storage.read_entries(txn)
                storage.write_reset(txn, last.id, spec.membership)
        with self._state.write() as txn:
            storage.write_applied(txn, last.id, spec.membership, self._machine.state_hash(txn))


def _controller_rows(manifest: Manifest, history: list[PastConfig]) -> list[Row]:
    records = {config_store.config_key(past.config.num): config_store.pack_past(past) for past in history}
    if history:
        config, request, begun_ms, _ = history[-1]
        records[config_store.NEXT] = config_store.pack_change(config_store.Change(config, request, b"", begun_ms))
        records[config_store.CURRENT] = config_store.pack_config(config)
        records[config_store.CLEANED] = config_store.pack_cleanup(config_store.Cleanup(config.num, frozenset()))
    for gid, group in manifest.groups.items():
        if gid:
            addresses = dict(zip(manifest.names(gid), group.addresses, strict=True))
            records[config_store.addresses_key(gid)] = config_store.pack_addresses(addresses, manifest.cluster)
    return [(key.encode(), encode_row(1, value)) for key, value in sorted(records.items())]


def _batches(rows: Iterable[Row]) -> Iterator[list[Row]]:
    batch, size = [], 0
    for row in rows:
        batch.append(row)
        size += len(row[0]) + len(row[1]) + 200  # Python's objects
        if size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
    yield batch


def _write_peers(new: Path, manifest: Manifest, old: _OldCluster, tell: Tell) -> None:
    config = old.history[-1].config if old.history else ShardConfig.initial(old.shards)
    with ExitStack() as stack:
        groups = {
            gid: [_NewPeer(stack, manifest.settings(new, gid, peer)) for peer in range(len(group.addresses))]
            for gid, group in manifest.groups.items()
        }
        for peer in groups[0]:
            peer.add({0: _controller_rows(manifest, old.history)})
        for peer in (peer for gid in config.groups for peer in groups[gid]):
            peer.serve(config)
        done, total, told = 0, old.totals.rows, time.monotonic()
        for batch in _batches(heapq.merge(*(copy.rows() for copy in old.copies))):
            parts: dict[int, dict[int, list[Row]]] = {}
            for row in batch:
                shard = shard_of(row[0], old.shards)
                parts.setdefault(config.shards[shard], {}).setdefault(shard, []).append(row)
            for gid, rows in parts.items():
                for peer in groups[gid]:
                    peer.add(rows)
            done += len(batch)
            if done == total or time.monotonic() - told > TELL_S:
                tell(f"copied {done} of {total} keys")
                told = time.monotonic()
        for peers in groups.values():
            for peer in peers:
                peer.finish()


def _verify(new: Path, manifest: Manifest, wanted: Totals, tell: Tell) -> None:
    """Read all that was written. Raises `ClusterError` unless it has exactly the rows that the old groups counted."""
    groups: dict[int, set[Totals]] = {}
    for gid in manifest.groups:
        for name in manifest.names(gid):
            tell(f"verifying {name}")
            for finding in verify_peer(new / name).findings:
                raise ClusterError(f"the new {name} is damaged, so nothing was changed: {finding}")
            with open_peer(new / name) as peer, peer.view() as view:
                records = view.machine.records(view.state, slice(None))
            groups.setdefault(gid, set()).add(Totals.of((record.rows, record.hash) for record in records))
    found = Totals.of(totals for gid, each in groups.items() if gid for totals in each)
    if found != wanted or any(len(each) != 1 for each in groups.values()):
        raise ClusterError(f"the new peers do not have the {wanted.rows} keys of the old ones, so nothing was changed")


# --- the cluster's directory -----------------------------------------------------------------------------------------


def migrate(folder: Path, tell: Tell, *, accept_loss: bool = False) -> list[str]:
    """Migrate the cluster in `folder`, or finish a migration that was interrupted. Returns the result, as lines for
    people. With `accept_loss`, it takes what there is when acknowledged writes may be missing. Raises `ClusterError`,
    `SettingsError`, `StoreError` and `OSError`; the original is never lost."""
    folder = folder.resolve()
    with LocalCluster(folder).locked(), ExitStack() as stack:
        _undo(folder)
        if _is_decided(folder):
            tell("finishing an upgrade that was interrupted")
        elif not needs_migration(folder):
            return [f"{folder}: its upgrade is finished"]
        else:
            _keep_stopped(stack, folder)
            stack.callback(_undo, folder)
            _prepare(folder, tell, accept_loss)
            _decide(folder)
        return _put_in_place(folder)


def _is_decided(folder: Path) -> bool:
    return (folder / WORK / "result").exists() and not (folder / WORK / "old").exists()


def _peer_paths(folder: Path, suffix: str = "") -> list[Path]:
    return sorted(path for path in folder.glob("server-*") if path.suffix == suffix and split_name(path.stem))


def _keep_stopped(stack: ExitStack, folder: Path) -> None:
    """Raises `ClusterError` if a peer runs. Otherwise none can start before `stack` ends."""
    for directory in _peer_paths(folder):
        running = is_locked(folder / "run" / f"{directory.name}.pid")
        for path in (directory / "log", directory / "state"):
            if path.is_dir():
                try:
                    fcntl.flock(stack.enter_context((path / OWNER_FILE).open("a+")), fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    running = True
        if running:
            raise ClusterError(f"{directory.name} is running: stop all peers first, with the release that started them")


def _refuse_listening(manifest: Manifest) -> None:
    """The directories may be copies from other machines, where the peers go on taking writes."""
    for gid, group in manifest.groups.items():
        for name, address in zip(manifest.names(gid), group.addresses, strict=True):
            with suppress(OSError), socket.create_connection(parse_address(address), ANSWER_S):
                raise ClusterError(f"{name} is running at {address}: stop all peers, then copy their directories again")


def _prepare(folder: Path, tell: Tell, accept_loss: bool) -> None:
    """Build WORK/new and WORK/result. Changes nothing else."""
    manifest = _read_manifest(folder)
    directories = [path for path in _peer_paths(folder) if path.is_dir()]
    _check_folder(folder, manifest, directories)
    work, new = folder / WORK, folder / WORK / "new"
    for path in (work, work / "old", new):
        path.mkdir(0o700)
        sync_directory(path.parent)
    if manifest is not None and not (manifest.groups[0].created if manifest.local else directories):
        lines = [f"{folder}: the settings are upgraded; there was no data"]
    else:
        with ExitStack() as stack:
            old = _read_cluster(stack, directories, manifest, tell)
            if old.doubts and not accept_loss:
                raise ClusterError(
                    f"acknowledged writes could be lost, so nothing was changed: {'; '.join(old.doubts)}. Put the "
                    f"directories into {folder}, or give --accept-loss to migrate what there is"
                )
            manifest = _with_data(manifest, old)
            _write_peers(new, manifest, old, tell)
        _verify(new, manifest, old.totals, tell)
        lines = [f"{folder}: {old.totals.rows} keys and {len(old.history)} configurations are migrated and verified"]
        lines += [f"writes may be lost: {doubt}" for doubt in old.doubts]
    write_manifest(new, manifest)
    for gid, group in manifest.groups.items():
        for peer in range(len(group.addresses)):
            settings = _peer_settings(manifest, folder, gid, peer)
            write_durably(new / f"{settings.name}.toml", settings_text(settings, folder), secret=True)
    write_durably(work / "result", "\n".join([*lines, *_next_steps(folder, manifest)]))


def _check_folder(folder: Path, manifest: Manifest | None, directories: list[Path]) -> None:
    """Raises `ClusterError` unless this is the one place for the whole cluster, and all its peers are old and stopped."""
    for directory in directories:
        state = directory / "state"
        if not is_old_peer(directory) and state.is_dir() and not structure_findings(state):
            raise ClusterError(
                f"{directory} has the present format, but other files in {folder} have that of the first release: "
                f"remove those that do not belong to this cluster"
            )
    if manifest is not None and not manifest.local:
        if directories:
            _refuse_listening(manifest)
        elif not _peer_paths(folder, ".toml"):
            raise ClusterError(
                f"{folder} has only a copy of {FILE}: upgrade the folder with the files of all peers, and copy "
                f"{FILE} and {TOKEN_FILE} from there"
            )


def _next_steps(folder: Path, manifest: Manifest) -> Iterator[str]:
    yield f"clients need the token in {folder / TOKEN_FILE}"
    if manifest.secret is not None and manifest.secret.encrypt is False:
        yield "as before, nothing is encrypted"
    if manifest.local:
        yield f"`shardkv up --detach --dir {folder}` starts the cluster"
    elif manifest.groups[0].created:
        yield "copy each peer's file and directory to its machine, instead of the old ones, and run `shardkv serve FILE`"
    else:
        yield "copy each peer's file to its machine. If the peers have data there, gather it here and upgrade again"


def _decide(folder: Path) -> None:
    """Take the old directories out of use, and copy the old files. Then make the one rename that decides."""
    work, old = folder / WORK, folder / WORK / "old"
    for path in (folder / FILE, *_peer_paths(folder, ".toml")):
        if path.exists():
            sync_file(Path(shutil.copy(path, old)))
    sync_directory(old)
    _move([path for path in (*_peer_paths(folder), folder / "logs") if os.path.lexists(path)], old)
    names = (KEPT if number == 1 else f"{KEPT}-{number}" for number in count(1))
    kept = next(folder / name for name in names if not os.path.lexists(folder / name))
    result = (work / "result").read_text(encoding="utf-8")
    write_durably(work / "result", f"{result}\nthe original is in {kept}: delete it when you no longer need it")
    old.rename(kept)
    sync_directory(folder)
    sync_directory(work)


def _undo(folder: Path) -> None:
    """Go back from a migration that was not decided."""
    work, old = folder / WORK, folder / WORK / "old"
    if not work.exists() or _is_decided(folder):
        return
    (work / "result").unlink(missing_ok=True)  # before WORK/old goes: a result alone means that it was decided
    sync_directory(work)
    _move([path for path in (*_peer_paths(old), old / "logs") if os.path.lexists(path)], folder)
    shutil.rmtree(work)
    sync_directory(folder)


def _put_in_place(folder: Path) -> list[str]:
    work = folder / WORK
    _move(sorted((work / "new").glob("*"), key=lambda path: (path.name == FILE, path.is_file())), folder)
    lines = (work / "result").read_text(encoding="utf-8").splitlines()
    shutil.rmtree(work)
    sync_directory(folder)
    return lines


def _move(paths: list[Path], folder: Path) -> None:
    """Move into a folder, durably. It replaces files, but no directory that has something in it."""
    for path in paths:
        path.rename(folder / path.name)
        sync_directory(folder)
        sync_directory(path.parent)
