"""The replica of a kvsrv: a disk and a `KvServer`. A cluster can use one kvsrv instead of a group of controllers to
keep its configuration (`--store kvsrv`)."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial

import trio

from shardkv.machine.kv_machine import VersionedMachine, kvsrv_tables
from shardkv.peer.disk import open_shrinking_if_needed
from shardkv.peer.kvsrv import KvServer
from shardkv.peer.open_databases import DatabaseFileGuard
from shardkv.peer.replica import PeerLogEvent, Replica, ShardConfigReader, wall_ms
from shardkv.peer.settings import PeerSettings
from shardkv.peer.small_files import SmallFiles
from shardkv.peer.status import ReplicaStatus
from shardkv.raftlog.storage import level_of_format_version, raise_format_version_to_level
from shardkv.store.engine import CorruptRecord, DamagedFile, ReadTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.reserve import Reserve
from shardkv.store.stamp import read_stamp
from shardkv.store.writer import ThreadWriter


def create_kvsrv(settings: PeerSettings, machine: VersionedMachine) -> None:
    """Create the directory of a kvsrv. Raises `CannotOpen` if it exists."""
    fill = partial(raise_format_version_to_level, level=settings.level)
    LmdbEngine.create(
        settings.directory / "state",
        kvsrv_tables(machine),
        settings.stamp("state"),
        fill,
        map_size_bytes=settings.map_bytes,
    )


class KvsrvReplica(Replica):
    """The replica of a kvsrv, which holds the only copy of its state. A write is answered only after its commit to
    state/, and no other peer can repair damage."""

    node: KvServer

    def __init__(
        self,
        settings: PeerSettings,
        machine: VersionedMachine,
        on_event: Callable[[PeerLogEvent], None],
        config_of: ShardConfigReader,
        *,
        shrink_from: float = 0.0,
        files: SmallFiles | None = None,
    ) -> None:
        """Open the disk. Raises `StoreError`. `shrink_from` and `files` are for `run_replica_with_restarts`; a kvsrv
        never restarts to shrink."""
        super().__init__(settings, machine, on_event, files)
        path = settings.directory / "state"
        tables, stamp = kvsrv_tables(machine), settings.stamp("state")
        try:
            self._engine = open_shrinking_if_needed(path, tables, stamp, map_bytes=settings.map_bytes)
        except (DamagedFile, CorruptRecord) as error:
            raise DamagedFile(f"{error}. If you have the file, put it back. {settings.lost_disk_advice()}") from error
        self.databases = DatabaseFileGuard(settings.directory, (self._engine,))
        self._writer = ThreadWriter(self._engine, self.fatal, name="state", reserve=Reserve(self._engine))
        self.engines, self.writers = (self._engine,), ((self._writer, settings.config.storage_stall_s),)
        with self.reading() as txn:
            level = level_of_format_version(read_stamp(txn, str(path)).version)
        self.node = self.level = KvServer(machine, self._writer, wall_ms, level)
        self._config_of = config_of

    def report_recovered(self) -> None:
        """See `Replica`."""
        with self.reading() as txn:
            config, state_hash = self._config_of(txn), self.state_hash(txn)
        self.on_event(
            {
                "event": "recovered",
                "boot": None,
                "term": 0,
                "last": [0, 0],
                "applied": [0, 0],
                "config": config,
                "state_hash": state_hash.hex(),
            }
        )

    def on_shortage(self, text: str) -> None:
        """See `Replica`."""
        self.shortage, self.node.no_space = text, bool(text)

    def reading(self) -> AbstractContextManager[ReadTxn]:
        """See `Replica`."""
        return self._engine.read()

    def state_hash(self, txn: ReadTxn) -> bytes:
        """See `Replica`."""
        return self.machine.state_hash(txn)

    def status(self) -> ReplicaStatus:
        """Return the status of a leader with an empty log."""
        return {
            "role": "leader",
            "mode": "voter",
            "term": 0,
            "vote": None,
            "leader": self.settings.peer,
            "commit": 0,
            "applied": [0, 0],
            "flushed": [0, 0],
            "last": [0, 0],
            "base": [0, 0],
            "log_from": 1,
            "snapshots": 0,
            "log_bytes": 0,
            "pending_bytes": 0,
            "requests_sent": self.rpc.requests_sent,
            "messages_sent": self.rpc.requests_sent,
            "health": self.shortage or "ok",
        }

    async def run(self, tasks: trio.Nursery) -> None:
        """See `Replica`."""
        self.on_event({"event": "leader", "term": 0, "leader": self.settings.peer})
        await self.node.run_alarms()

    async def stop(self) -> None:
        """See `Replica`."""
        self.node.close()
        await self._writer.drain()

    def close(self) -> None:
        """See `Replica`."""
        self._writer.close()
        self._engine.close()
