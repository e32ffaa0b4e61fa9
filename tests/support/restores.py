"""Create the directories of a restored cluster without starting it, and read them."""

from contextlib import closing
from pathlib import Path
from typing import Any

from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.shards import recorded_shards
from shardkv.machine.versioned import decode_row
from shardkv.peer.disk import open_disk
from shardkv.peer.replica import wall_ms
from shardkv.raftlog.storage import SlotEngine, read_log_base
from shardkv.raftlog.types import RESTORED_GROUP_BASE_LOG_ID, LogId
from shardkv.tools.backup.spool import BackupSortedByShard
from shardkv.tools.cluster.files.settings import read_manifest
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.procedures.backups import BackupKeySource
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.disk.stored_state import open_overlay_replayer
from tests.support.backups import ROWS, backup_bytes, reader


def prepare(
    folder: Path, data: bytes | None = None, replicas: int = 2, groups: int = 1, **options: Any
) -> LocalCluster:
    """What `shardkv restore` does before it starts the peers. It may be repeated."""
    cluster = LocalCluster(folder)
    with closing(BackupSortedByShard(reader(data or backup_bytes()), 3, wall_ms)) as keys, cluster.locked():
        source = BackupKeySource(keys, read_manifest(folder), **options)
        cluster.prepare(Layout(ctrl_peers=1, groups=groups, replicas=replicas, shards=3, source=source))
    return cluster


def started(cluster: LocalCluster, name: str) -> tuple[LogId, dict[str, dict[bytes, bytes]]]:
    """What a peer's start recovers: its log's base, and the records of its state by table, without the stamp."""
    settings = cluster.settings(name)
    machine = GroupMachine(settings.shards)
    disk = open_disk(settings.directory, settings.stamp("log"), machine, wall_ms())
    with closing(disk.log), closing(disk.state), SlotEngine(disk.state, machine.tables, 0).read() as txn:
        assert not disk.initial.repaired, "a state is lost"
        tables = {table: dict(txn.scan(table)) for table in ("meta", *machine.tables)}
    del tables["meta"][b"format"]
    return disk.initial.base, tables


def lasting_state(directory: Path, until_ms: int) -> tuple[LogId, dict[str, object]]:
    """A running peer's base, and its state without what may change by itself until this time, because keys expire."""
    with open_peer(directory) as peer, peer.view() as view, open_overlay_replayer(view, to_the_end=True) as player:
        assert view.log is not None
        txn = player.view
        records = {shard: view.machine.record(txn, shard) for shard in recorded_shards(txn)}
        return read_log_base(view.log)[0], {
            "shards": {shard: (one.state, one.num, one.incarnation, one.floor) for shard, one in records.items()},
            "rows": [row for row in txn.scan("rows") if not 0 < decode_row(b"", *row).expires_ms < until_ms],
            "expiry": [key for key, _ in txn.scan("expiry") if int.from_bytes(key[10:18]) >= until_ms],
            **{table: list(txn.scan(table)) for table in ("sessions", "session_order", "garbage")},
        }


def assert_is_restored(cluster: LocalCluster, rows: dict[bytes, bytes] = ROWS) -> None:
    found = []
    for gid in cluster.manifest.groups.keys() - {0}:
        (base, tables), *others = (started(cluster, name) for name in cluster.manifest.names(gid))
        assert base == RESTORED_GROUP_BASE_LOG_ID and all(other == (base, tables) for other in others)
        found += [(key[10:], row) for key, row in tables["rows"].items()]
    assert sorted(found) == sorted(rows.items())
    assert not list(cluster.folder.glob("*/*.restoring*"))
