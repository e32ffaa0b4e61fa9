"""Read the peers of the first release, and find the newest copy of each shard (steps 1 and 2 of the migration)."""

from __future__ import annotations

import json
import struct
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from shardkv.config import NO_OWNER_GID, ShardConfig
from shardkv.ctrler.api import PastConfig
from shardkv.ctrler.directory import server_names
from shardkv.peer.first_format import first_release_state_tables
from shardkv.places import MANIFEST_FILE, parse_peer_name, peer_name
from shardkv.raftlog import storage
from shardkv.raftlog.codec import CodecError, checked_array, loads, loads_stored, unpack_membership
from shardkv.raftlog.machine import decode_operations
from shardkv.raftlog.types import ZERO_LOG_ID, EntryKind, LogId, Member, Membership, VotingMode
from shardkv.store.engine import ReadTxn, StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.presence import exists
from shardkv.store.stamp import Stamp, read_stamp
from shardkv.tools.cluster.errors import ClusterError, ProgressCallback
from shardkv.tools.cluster.files.settings import Manifest
from shardkv.tools.inspect.cluster.reader_client import Unreadable, ask
from shardkv.tools.migration.old_rules import (
    SHARD_DELETED,
    SHARD_FROZEN,
    SHARD_SERVING,
    OldMachine,
    OldShard,
    RowCountAndHash,
    require_supported_shard_count,
)

_DAMAGE_ERRORS = (StoreError, CodecError, struct.error, OSError)


# --- the old peers ---------------------------------------------------------------------------------------------------


@dataclass
class _OldLog:
    """An old peer's undamaged log. `complete` says that it has every entry that the peer ever acknowledged."""

    txn: ReadTxn
    base: LogId
    last: LogId
    membership: Membership
    complete: bool

    def has_position(self, at: LogId) -> bool:
        """Return whether `at` is the log's base or one of its entries, so that the log can be replayed from there."""
        return at == self.base or any(one.id == at for one in storage.read_entries(self.txn, at.index, at.index))


@dataclass
class _OldPeer:
    """The readable parts of an old peer's directory. `trouble` describes what could not be read."""

    name: str
    stamp: Stamp | None = None
    log: _OldLog | None = None
    state: ReadTxn | None = None
    applied: LogId = ZERO_LOG_ID
    membership: Membership = storage.EMPTY_MEMBERSHIP
    """The group's membership as of `applied`. For a kvsrv, it is that server alone."""
    kvsrv: bool = False
    trouble: str = ""


def read_peer(stack: ExitStack, directory: Path, cluster: bytes | None) -> _OldPeer:
    """Open the readable parts of the old peer in `directory`. They stay open until `stack` is closed."""
    peer = _OldPeer(directory.name)
    gid, number = parse_peer_name(directory.name) or (0, 0)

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

    with suppress(*_DAMAGE_ERRORS):
        # Controllers whose store is a single server (kvsrv) have no log.
        if gid == 0 and not exists(directory / "log"):
            peer.state, peer.kvsrv = opened("state", first_release_state_tables(0, with_log=False)), True
            assert peer.stamp is not None
            peer.membership = Membership((Member(number, peer.stamp.incarnation),))
            return peer
    try:
        peer.log = _read_log(opened("log", storage.LOG_TABLES))
    except _DAMAGE_ERRORS as error:
        peer.trouble = str(error)
    try:
        tables = first_release_state_tables(gid, with_log=True)
        meta = opened("state", tables)
        peer.applied, peer.membership, _ = storage.read_applied(meta)
        slot = f"@{storage.read_live_slot(meta)}"
        peer.state = storage.SlotReadTxn(meta, {name.removesuffix(slot): name for name in tables})
    except _DAMAGE_ERRORS as error:
        peer.trouble = peer.trouble or str(error)
    return peer


def _read_log(txn: ReadTxn) -> _OldLog:
    hard = storage.read_hard_state(txn)
    base, membership = storage.read_log_base(txn)
    last = base
    for entry in storage.read_entries(txn):
        if entry.id.index != last.index + 1 or entry.id.term < last.term:
            raise StoreError(f"entry {entry.id.index} of the log does not follow entry {last.index}")
        last = entry.id
        if entry.kind is EntryKind.MEMBERSHIP:
            membership = unpack_membership(loads(entry.data))
    if (reached := max(hard.log_end.index, hard.commit)) > last.index:
        raise StoreError(f"the log ends at entry {last.index}, but had reached {reached}")
    # A recovering peer has lost entries that it had acknowledged, until its log reaches `recover_to` again.
    return _OldLog(txn, base, last, membership, hard.mode is VotingMode.VOTER or last >= hard.recover_to)


class _OldGroup(NamedTuple):
    """An old group's state after its newest log has been applied. `doubt` says why acknowledged writes may be missing,
    and is "" if none can be."""

    shards: Mapping[int, OldShard]
    size: int
    doubt: str


def _read_group(gid: int, peers: list[_OldPeer], shards: int | None) -> _OldGroup:
    """Rebuild a group's state by replaying its newest usable log on a stored state. The two may come from different
    peers, because a state holds only committed entries, which are the same everywhere."""
    logs = [peer.log for peer in peers if peer.log is not None]
    states = [peer for peer in peers if peer.state is not None]
    ways: list[tuple[LogId, _OldPeer, _OldLog | None]] = [(peer.applied, peer, None) for peer in states]
    # The nameless peer is the empty state: a log that was never compacted is enough by itself.
    for peer in (*states, _OldPeer("")):
        ways += [(log.last, peer, log) for log in logs if log.has_position(peer.applied)]
    # The way that reaches farthest comes first, and among those the one with the least to replay.
    for end, peer, log in sorted(ways, key=lambda way: (way[0], way[1].applied), reverse=True):
        # An earlier turn of this loop has found its state damaged.
        if peer.name and peer.state is None:
            continue
        try:
            machine = OldMachine(peer.state, shards)
        except _DAMAGE_ERRORS as error:
            peer.state, peer.trouble = None, str(error)
            continue
        for entry in storage.read_entries(log.txn, peer.applied.index + 1) if log is not None else ():
            for op in decode_operations(entry.data) if entry.kind is EntryKind.COMMAND else ():
                machine.apply(op)
        voters = (peer.membership if log is None else log.membership).voters
        return _OldGroup(machine.shards, len(voters), _why_writes_may_be_lost(gid, peers, voters, end))
    return _OldGroup({}, 0, _why_writes_may_be_lost(gid, peers, (), ZERO_LOG_ID))


def _why_writes_may_be_lost(gid: int, peers: list[_OldPeer], voters: tuple[Member, ...], end: LogId) -> str:
    """Return why the group may lack acknowledged writes, or "" if it cannot. Every acknowledged write is in a majority
    of the logs, so the logs of half the voters are enough."""
    problems = {peer_name(gid, member.id): "it is missing" for member in voters}
    sound = 0
    for peer in peers:
        # A kvsrv has no log: its state has all that it acknowledged. The disk of a learner or of a replaced peer is no
        # voter's.
        counts = peer.kvsrv or (peer.log is not None and peer.log.complete)
        if counts and peer.stamp is not None and Member(peer.stamp.peer, peer.stamp.incarnation) in voters:
            sound += 1
            problems[peer.name] = peer.trouble
        else:
            problems[peer.name] = peer.trouble or "it does not have all that its peer has acknowledged"
    listed = "; ".join(f"{name}: {trouble}" for name, trouble in sorted(problems.items()) if trouble)
    if not peers:
        return f"group {gid} has no directory here"
    # Either nothing could be read, or a log has entries beyond `end` that no state leads up to.
    if not voters or any(peer.log is not None and peer.log.last > end for peer in peers):
        return f"group {gid} has no state that fits its newest log ({listed})"
    if 2 * sound < len(voters):
        return f"group {gid} needs the logs of {(len(voters) + 1) // 2} peers, and has {sound} ({listed})"
    return ""


# --- the old cluster -------------------------------------------------------------------------------------------------


@dataclass
class OldCluster:
    """The contents of the old cluster that will be migrated. `history` ends with the configuration that the new cluster
    starts with, and is empty if there is none. `doubts` say why acknowledged writes may be missing."""

    sizes: dict[int, int]
    store: str
    shards: int
    history: list[PastConfig]
    copies: list[OldShard]
    doubts: list[str]

    @property
    def totals(self) -> RowCountAndHash:
        """The row count and hash of all the cluster's keys."""
        return RowCountAndHash.of(copy.totals for copy in self.copies)


def read_cluster(
    stack: ExitStack, directories: list[Path], manifest: Manifest | None, tell: ProgressCallback
) -> OldCluster:
    """Read the old peers in `directories`, and choose the newest copy of each shard. The rows can be read until `stack`
    is closed. Raises `ClusterError`."""
    peers = _read_peers(stack, directories, manifest, tell)
    tell("reading group 0")
    groups = {0: _read_group(0, peers[0], None)}
    history, running = _read_configurations(groups[0].shards.get(0, OldShard()))
    configs = [past.config for past in (*history[-1:], *running)]
    shards = _determine_shard_count(peers, configs, manifest)
    # No change has finished, but `_newest_shard_copy` needs a current configuration.
    if not history:
        configs = [ShardConfig.initial(shards), *configs]

    needed = {0}.union(*(config.groups for config in configs))
    if groups[0].doubt:  # without a configuration to go by, each group may have keys
        needed.update(peers)
    # A needed group without a directory must yield a doubt. One that is not needed may still have a shard's newest
    # copy.
    for gid in sorted((peers.keys() | needed) - {0}):
        tell(f"reading group {gid}")
        groups[gid] = _read_group(gid, peers.get(gid, []), shards)
        _refuse_extra_shards(gid, groups[gid], shards)

    # A group that has left the configuration may be incomplete without harm.
    doubts = [groups[gid].doubt for gid in sorted(needed) if groups[gid].doubt]
    chosen = [_newest_shard_copy(number, groups, configs) for number in range(shards)]
    if lost := [str(number) for number, (_, sure) in enumerate(chosen) if not sure]:
        doubts.append(f"the newest copy of these shards is not here: {', '.join(lost)}")
    # The controllers' store was either a single server or a Raft group.
    store = "kvsrv" if any(peer.kvsrv for peer in peers[0]) else "kvraft"
    cluster = OldCluster(_group_sizes(groups, configs), store, shards, history, [copy for copy, _ in chosen], doubts)
    _append_final_configuration(cluster, running)
    return cluster


def _read_peers(
    stack: ExitStack, directories: list[Path], manifest: Manifest | None, tell: ProgressCallback
) -> dict[int, list[_OldPeer]]:
    """Read the peers, and return them by group. Without a manifest, the first stamp decides which cluster is meant."""
    peers: dict[int, list[_OldPeer]] = {0: []}
    cluster_id = None if manifest is None else manifest.cluster
    for directory in directories:
        tell(f"checking {directory.name}")
        peer = read_peer(stack, directory, cluster_id)
        if peer.stamp is not None:
            cluster_id = peer.stamp.cluster
        gid, _ = parse_peer_name(peer.name) or (0, 0)
        peers.setdefault(gid, []).append(peer)
    return peers


def _refuse_extra_shards(gid: int, group: _OldGroup, shards: int) -> None:
    """Raise `ClusterError` if the group has a shard beyond the cluster's last, whose keys would be left behind."""
    if beyond := [number for number, copy in group.shards.items() if copy.state and number >= shards]:
        raise ClusterError(
            f"group {gid} has shard {max(beyond)}, but the cluster seems to have only {shards} shards, so nothing "
            f"was changed: put its own {MANIFEST_FILE} and its controllers there, and remove what belongs to another"
        )


def _group_sizes(groups: Mapping[int, _OldGroup], configs: list[ShardConfig]) -> dict[int, int]:
    """Count each group's peers: by its own disks, or else by the newest configuration that has it."""
    configured = {gid: len(names) for config in configs for gid, names in config.groups.items()}
    return configured | {gid: group.size or configured.get(gid, 1) for gid, group in groups.items()}


def _determine_shard_count(
    peers: Mapping[int, list[_OldPeer]], configs: list[ShardConfig], manifest: Manifest | None
) -> int:
    """Return the cluster's number of shards, preferring the stored data to the manifest. Raise `ClusterError` rather
    than guess, because a wrong number would leave keys out."""
    counts = {len(config.shards): "the configuration" for config in configs}
    for peer in (peer for gid, some in peers.items() if gid for peer in some):
        with suppress(*_DAMAGE_ERRORS):
            if peer.state is not None and (stored := peer.state.get("group", b"format")) is not None:
                counts.setdefault(checked_array(loads_stored(stored), 2)[1], peer.name)
    if len(counts) > 1:
        listed = ", ".join(f"{where} has {number}" for number, where in counts.items())
        raise ClusterError(f"the numbers of shards differ, so nothing was changed: {listed}")
    if counts:
        return require_supported_shard_count(*counts)
    if manifest is None:
        raise ClusterError(
            f"the number of shards is not known, so nothing was changed: put {MANIFEST_FILE}, the controllers, or a "
            f"state/ of a group that has had a shard there too"
        )
    return manifest.shards


def _parse_configuration(text: str | bytes) -> ShardConfig:
    require_supported_shard_count(len(json.loads(text)["Shards"]))
    return ShardConfig.from_json(text)


def _read_configurations(store: OldShard) -> tuple[list[PastConfig], list[PastConfig]]:
    """Return two lists from the controllers' `store`: the configurations that have taken effect, and the target of a
    running change, if any."""
    records = {key.decode(): checked_array(loads_stored(row[8:]))[1:] for key, row in store.rows()}
    current = _parse_configuration(records["current"][0]).num if "current" in records else 0
    pasts = [
        PastConfig(_parse_configuration(record[0]), *record[1:])
        for key, record in records.items()
        if key.startswith("config/")
    ]
    if "next" in records:
        text, request, _, begun_ms = records["next"]
        # Configurations count from 1, so a lower number is in `pasts` already.
        if (config := _parse_configuration(text)).num > len(pasts):
            pasts.append(PastConfig(config, request, begun_ms, time.time_ns() // 1_000_000))
    return pasts[:current], pasts[current:]


def _newest_shard_copy(
    number: int, groups: Mapping[int, _OldGroup], configs: list[ShardConfig]
) -> tuple[OldShard, bool]:
    """Return the copy of shard `number` to migrate, and whether it is certainly the newest, since exports may date from
    different times. `configs` holds the current configuration, and the next one if a change was running."""
    copies = {gid: group.shards[number] for gid, group in groups.items() if gid and number in group.shards}
    whole = [gid for gid, copy in copies.items() if copy.state in (SHARD_SERVING, SHARD_FROZEN)]
    owners = [config.shards[number] for config in configs]
    if not whole:
        # Nothing is missing only if the shard has no owner, and the controllers that say so are complete.
        return OldShard(), owners[0] == NO_OWNER_GID and not groups[0].doubt
    # Both ends of a move have the same number, and the one that serves may have later writes.
    gid = max(whole, key=lambda gid: (copies[gid].num, copies[gid].state == SHARD_SERVING))
    copy = copies[gid]
    # The target may have served the shard since, and its disks cannot rule that out.
    if (
        copy.state == SHARD_FROZEN
        and copy.target != NO_OWNER_GID
        and (copy.target not in groups or groups[copy.target].doubt)
    ):
        return copy, False
    # A copy is deleted only after its move, so a later deletion means that there was a newer copy.
    moved_on = any(other.state == SHARD_DELETED and other.num > copy.num for other in copies.values())
    # A shard with keys stays with its group even if a change gives it to nobody. A copy with a higher number is newer
    # than the controllers' disks.
    in_force = gid in owners or NO_OWNER_GID in owners or copy.num > configs[0].num
    return copy, in_force and not moved_on


def _append_final_configuration(old: OldCluster, running: list[PastConfig]) -> None:
    """End the history with a configuration in which every key has an owner."""
    keys = old.totals.rows
    # A running change counts as finished, unless it might leave keys without an owner.
    old.history += [past for past in running if not keys or NO_OWNER_GID not in past.config.shards]
    last = old.history[-1].config if old.history else ShardConfig.initial(old.shards)
    if keys and NO_OWNER_GID in last.shards:
        # A join hands out all shards. The groups that were found join only if the configuration has none.
        groups = {gid: server_names(gid, size) for gid, size in old.sizes.items() if gid and not last.groups}
        now_ms = time.time_ns() // 1_000_000
        old.history.append(PastConfig(last.join(groups), b"", now_ms, now_ms))
