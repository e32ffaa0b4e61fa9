"""The process of a kvsrv: disk, socket and server around a `KvServer`. A cluster can use one kvsrv instead of a group
of controllers to keep its configuration (`--store kvsrv`)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import trio

from shardkv.machine.kv_machine import VersionedMachine, kvsrv_tables
from shardkv.machine.shards import ShardRecord
from shardkv.peer.admin import RecentStatus, levels_of, set_failpoints
from shardkv.peer.disk import open_shrunk, watch_disk
from shardkv.peer.disk_views import DiskViews
from shardkv.peer.host import Event, PeerSpec, Service, access_of, die, wall_ms, watch_tokens
from shardkv.peer.kvsrv import KvServer
from shardkv.peer.metrics import MetricsServer
from shardkv.peer.server import Gate, GroupServer
from shardkv.protocol import NEEDS, Code, Method, error
from shardkv.raftlog.net.address import address_text
from shardkv.raftlog.net.base import Request
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.net.tcp_server import TcpServer
from shardkv.raftlog.storage import level_of, mark_level
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.space import make_ballast
from shardkv.store.stamp import read_stamp
from shardkv.store.writer import ThreadWriter


def create_kvsrv(spec: PeerSpec, machine: VersionedMachine) -> None:
    """Create the directory of a kvsrv. Raises `CannotOpen` if it exists."""
    fill = partial(mark_level, level=spec.level)
    LmdbEngine.create(spec.directory / "state", kvsrv_tables(machine), spec.stamp("state"), fill)


class KvServerHost:
    """A kvsrv in this process. It is opened and run like a `PeerHost`; `node` is the `KvServer`."""

    def __init__(
        self,
        spec: PeerSpec,
        machine: VersionedMachine,
        on_event: Callable[[Event], None],
        *,
        config_of: Callable[[Any], Any] = lambda view: None,
    ) -> None:
        self.spec = spec
        self.machine = machine
        self.on_event = on_event
        self._config_of = config_of
        self._rpc: TcpRpcClient | None = None
        self.shortage = ""
        self.recent_status = RecentStatus(self.status)
        self._views = DiskViews(spec.view_command, spec.directory)

    def open(self) -> None:
        """Open the disk, and report what is on it. Raises `StoreError`."""
        spec = self.spec
        self.engine = open_shrunk(spec.directory / "state", kvsrv_tables(self.machine), spec.stamp("state"))
        make_ballast(spec.directory)
        self.writer = ThreadWriter(self.engine, self._fatal, name="state")
        with self.engine.read() as txn:
            level = level_of(read_stamp(txn, str(spec.directory / "state")).version)
        self.node = self.level = KvServer(self.machine, self.writer, wall_ms, level)
        with self.engine.read() as txn:
            self.on_event(
                {
                    "event": "recovered",
                    "boot": None,
                    "term": 0,
                    "last": [0, 0],
                    "applied": [0, 0],
                    "config": self._config_of(txn),
                    "state_hash": self.machine.state_hash(txn).hex(),
                }
            )

    async def run(
        self,
        stop: trio.Event,
        make_service: Callable[[KvServerHost, TcpRpcClient], Service] | None = None,
    ) -> None:
        """Run until `stop` is set. Raises `OSError` if the port cannot be opened."""
        self.open()
        spec = self.spec
        async with TcpRpcClient(spec.cluster, spec.routes, spec.secret) as rpc, trio.open_nursery() as nursery:
            self._rpc = rpc
            service: Service | None = None

            def unknown(request: Request) -> None:
                request.reply(error(Code.BAD_REQUEST, f"unknown method {request.method!r:.40}"))

            def extra(request: Request) -> None:
                if not self._admin(request, stop) and not (service is not None and service.on_request(request)):
                    unknown(request)

            def about_peer(requests: Sequence[Request]) -> None:
                for request in requests:
                    if not self._admin(request, stop):
                        unknown(request)

            self.server = GroupServer(self.node, self.machine, spec.address_of, extra)
            service = make_service(self, rpc) if make_service is not None else None
            access = access_of(spec)
            server = self.tcp = TcpServer(
                spec.cluster,
                spec.gid,
                spec.peer,
                Gate(self.server.on_requests, {**NEEDS, **(service.needs if service is not None else {})}),
                on_trouble=self._trouble,
                about_peer=Gate(about_peer, NEEDS),
                access=access,
                certificate=spec.certificate,
                encrypt=spec.encrypt,
                limits=spec.port,
            )
            if access is not None:
                nursery.start_soon(watch_tokens(spec, rpc, access, server).run)
            if spec.metrics is not None:
                await nursery.start(MetricsServer(self._brief_status, self._records).serve, spec.metrics)
            address = await nursery.start(server.serve, spec.listen)
            self.on_event({"event": "listening", "address": address_text(address)})
            self.on_event({"event": "leader", "term": 0, "leader": spec.peer})
            nursery.start_soon(self.server.watchers.run)
            nursery.start_soon(self.node.follow_alarms)
            nursery.start_soon(self._watch)
            nursery.start_soon(self._views.run)
            if service is not None:
                nursery.start_soon(service.run)
            await stop.wait()
            self.node.close()
            await self.writer.drain()
            nursery.cancel_scope.cancel()
        self.writer.close()
        self.engine.close()
        self.on_event({"event": "stopped"})

    def _trouble(self, text: str) -> None:
        self.on_event({"event": "trouble", "text": text})

    async def _watch(self) -> None:
        """See `watch_disk`. Here every reply waits for a commit."""

        def short(text: str) -> None:
            self.shortage = text
            self.node.no_space = bool(text)

        await watch_disk(
            self.spec.directory,
            (self.engine,),
            ((self.writer, self.spec.config.storage_stall_s),),
            on_shortage=short,
            trouble=self._trouble,
            fatal=self._fatal,
        )

    def _fatal(self, error: BaseException) -> None:
        die(self.spec.name, self.on_event, error)

    def _admin(self, request: Request, stop: trio.Event) -> bool:
        match request.method:
            case Method.PEER_INFO | Method.PEER_STATUS:
                request.reply([int(Code.OK), self.recent_status()])
            case Method.PEER_TRANSFER:
                request.reply([int(Code.OK), False])
            case Method.PEER_SHUTDOWN:
                request.reply([int(Code.OK), True])
                stop.set()
            case Method.PEER_FAILPOINTS:
                request.reply(set_failpoints(request.args, allowed=self.spec.failpoints))
            case Method.PEER_VIEW:
                self._views.on_request(request)
            case _:
                return False
        return True

    def status(self) -> dict[str, Any]:
        """The same keys as the status of a Raft peer (`shardkv.peer.admin`), if they mean something here."""
        with self.engine.read() as txn:
            shards = [list(row) for row in self.machine.shard_table(txn)]
            return {**self._brief_status(), "state_hash": self.machine.state_hash(txn).hex(), "shards": shards}

    def _records(self, shards: slice) -> list[ShardRecord]:
        with self.engine.read() as txn:
            return self.machine.records(txn, shards)

    def _brief_status(self) -> dict[str, Any]:
        spec = self.spec
        return {
            "name": spec.name,
            "cluster": spec.cluster.hex(),
            "gid": spec.gid,
            "peer": spec.peer,
            "incarnation": spec.incarnation,
            "controllers": list(spec.controllers),
            "boot": None,
            **levels_of(self.level),
            "role": "leader",
            "mode": "voter",
            "term": 0,
            "vote": None,
            "leader": spec.peer,
            "commit": 0,
            "applied": [0, 0],
            "flushed": [0, 0],
            "last": [0, 0],
            "base": [0, 0],
            "log_from": 1,
            "snapshots": 0,
            "log_bytes": 0,
            "pending_bytes": 0,
            "requests_sent": 0 if self._rpc is None else self._rpc.requests_sent,
            "messages_sent": 0 if self._rpc is None else self._rpc.requests_sent,
            "commits": self.engine.last_txnid(),
            "map_used_bytes": self.engine.info().used_bytes,
            "commit_s": self.writer.commit_s,
            "port": self.tcp.status(),
            "no_space": self.node.no_space,
            "health": self.shortage or "ok",
        }
