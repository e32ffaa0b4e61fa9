"""Write the new peers, and verify them (steps 3 and 4 of the migration)."""

from __future__ import annotations

import heapq
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, closing
from pathlib import Path

from shardkv.config import ShardConfig, shard_of
from shardkv.ctrler import config_store
from shardkv.ctrler.api import PastConfig
from shardkv.ctrler.process import create_controller_directory
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import KvMachine, VersionedMachine, kvsrv_tables
from shardkv.machine.versioned import PendingShardCounts, encode_row
from shardkv.peer.raft_replica import create_peer_directory
from shardkv.peer.settings import PeerSettings
from shardkv.raftlog import storage
from shardkv.raftlog.machine import AppliedAt
from shardkv.raftlog.types import ZERO_LOG_ID
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.cluster.errors import ClusterError, ProgressCallback
from shardkv.tools.cluster.files.settings import Manifest
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.disk.verify import verify_peer
from shardkv.tools.migration.old_cluster import OldCluster
from shardkv.tools.migration.old_rules import (
    Row,
    RowCountAndHash,
)
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Install
from shardkv.wire.shard_copy import EMPTY_SUMMARY

BATCH_BYTES = 4 << 20
"""The approximate amount of data written to a peer in one transaction."""
PROGRESS_INTERVAL_S = 2.0
"""The interval between progress messages while keys are copied."""


class _NewPeer:
    """A newly created peer whose state is filled directly, as if it had received a snapshot."""

    def __init__(self, stack: ExitStack, settings: PeerSettings) -> None:
        self._settings = settings
        (create_peer_directory if settings.gid else create_controller_directory)(settings)
        self._machine: VersionedMachine = GroupMachine(settings.shards) if settings.gid else KvMachine()
        self._kvsrv = settings.is_kvsrv
        tables = kvsrv_tables(self._machine) if self._kvsrv else storage.state_tables(self._machine.tables)
        engine = stack.enter_context(
            closing(LmdbEngine.open(settings.directory / "state", tables, settings.stamp("state")))
        )
        self._state = engine if self._kvsrv else storage.SlotEngine(engine, self._machine.tables, 0)

    def create_owned_shards(self, config: ShardConfig) -> None:
        """Install an empty copy of each shard that `config` assigns to this peer's group."""
        with self._state.write() as txn:
            for shard in config.shards_of(self._settings.gid):
                reply = self._machine.control(txn, Install(shard, config.num, EMPTY_SUMMARY), AppliedAt(ZERO_LOG_ID))
                assert reply == [Code.OK], reply

    def add(self, rows: Mapping[int, list[Row]]) -> None:
        """Store `rows`, which are grouped by shard. Raise each shard's change counter to its highest key version, so
        that no version is issued twice."""
        with self._state.write() as txn:
            for shard, some in rows.items():
                contents = PendingShardCounts(shard, self._machine.record(txn, shard))
                for key, payload in some:
                    contents.replace(txn, key, None, payload)
                    contents.changes = max(contents.changes, int.from_bytes(payload[:8]))
                self._machine.put_record(txn, shard, contents.record())

    def finish(self) -> None:
        """Compact the log and mark the state as applied up to its end. If the log began at entry 1, a peer that lost
        its state would rebuild an empty one from it. Do nothing for a kvsrv, which has no log."""
        if self._kvsrv:
            return
        settings = self._settings
        with closing(LmdbEngine.open(settings.directory / "log", storage.LOG_TABLES, settings.stamp("log"))) as log:
            with log.write() as txn:
                *_, last = storage.read_entries(txn)
                storage.write_log_reset_to_snapshot(txn, last.id, settings.membership)
        with self._state.write() as txn:
            storage.write_applied(txn, last.id, settings.membership, self._machine.state_hash(txn))


def _controller_rows(manifest: Manifest, history: list[PastConfig]) -> list[Row]:
    records = {config_store.config_key(past.config.num): config_store.pack_past_config(past) for past in history}
    if history:
        config, request, begun_ms, _ = history[-1]
        records[config_store.NEXT_CHANGE_KEY] = config_store.pack_change(
            config_store.Change(config, request, b"", begun_ms)
        )
        records[config_store.CURRENT_CONFIG_KEY] = config_store.pack_config(config)
        records[config_store.CLEANUP_KEY] = config_store.pack_cleanup(
            config_store.CleanupRecord(config.num, frozenset())
        )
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


def write_peers(new: Path, manifest: Manifest, old: OldCluster, tell: ProgressCallback) -> None:
    """Create all peers in the folder `new`, with the keys and configurations of the old cluster."""
    config = old.history[-1].config if old.history else ShardConfig.initial(old.shards)
    with ExitStack() as stack:
        groups = {
            gid: [_NewPeer(stack, manifest.settings(new, gid, peer)) for peer in range(len(group.addresses))]
            for gid, group in manifest.groups.items()
        }
        for peer in groups[0]:
            peer.add({0: _controller_rows(manifest, old.history)})
        for peer in (peer for gid in config.groups for peer in groups[gid]):
            peer.create_owned_shards(config)
        done, total, reported_at = 0, old.totals.rows, time.monotonic()
        for batch in _batches(heapq.merge(*(copy.rows() for copy in old.copies))):
            parts: dict[int, dict[int, list[Row]]] = {}
            for row in batch:
                shard = shard_of(row[0], old.shards)
                parts.setdefault(config.shards[shard], {}).setdefault(shard, []).append(row)
            for gid, rows in parts.items():
                for peer in groups[gid]:
                    peer.add(rows)
            done += len(batch)
            if done == total or time.monotonic() - reported_at > PROGRESS_INTERVAL_S:
                tell(f"copied {done} of {total} keys")
                reported_at = time.monotonic()
        for peers in groups.values():
            for peer in peers:
                peer.finish()


def verify_new_peers(new: Path, manifest: Manifest, wanted: RowCountAndHash, tell: ProgressCallback) -> None:
    """Read back the peers in the folder `new`. Raise `ClusterError` unless they are intact and their row count and hash
    equal `wanted`."""
    groups: dict[int, set[RowCountAndHash]] = {}
    for gid in manifest.groups:
        for name in manifest.names(gid):
            tell(f"verifying {name}")
            for finding in verify_peer(new / name).findings:
                raise ClusterError(f"the new {name} is damaged, so nothing was changed: {finding}")
            with open_peer(new / name) as peer, peer.view() as view:
                records = view.machine.records(view.state, slice(None))
            groups.setdefault(gid, set()).add(RowCountAndHash.of((record.rows, record.hash) for record in records))
    found = RowCountAndHash.of(totals for gid, each in groups.items() if gid for totals in each)
    if found != wanted or any(len(each) != 1 for each in groups.values()):
        raise ClusterError(f"the new peers do not have the {wanted.rows} keys of the old ones, so nothing was changed")
