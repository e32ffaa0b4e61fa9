"""Our own peers in a simulated network: all of their code, down to TCP. Only the disks are in memory: a commit
to a real one takes no virtual time, and needs a thread."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from shardkv.ctrler.service import run_controller
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import KvMachine
from shardkv.peer import host as peer_host
from shardkv.peer import raft_replica
from shardkv.peer.disk import PeerDisk
from shardkv.peer.host import run_peer
from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.machine import StateMachine
from shardkv.raftlog.recovery import recover
from shardkv.raftlog.storage import LOG_TABLES, fill_log, fill_log_recovering, fill_state, state_tables
from shardkv.raftlog.types import LogId
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.store.stamp import Stamp
from shardkv.tools.cluster.settings import operators_token
from shardkv.tools.sim.disk import SimWriter
from shardkv.tools.simnet import Host, World
from tests.raftlog.net.worlds import certificate_text

CLUSTER = bytes(range(16))
PORT = 7000
CONTROLLERS = tuple(f"server-0-{peer}:{PORT}" for peer in range(3))


class MemoryWriter(SimWriter):
    """With the arguments of the real writer."""

    def __init__(self, world: World, engine: MemoryEngine, on_fatal: Callable[[BaseException], Any], **_: Any) -> None:
        super().__init__(engine, world._clock.later, world.rng("disk", world.now()), on_fatal)
        self.before_commit: Callable[[], Any] = lambda: None


class Disks:
    """Each peer's two databases. They outlive it."""

    def __init__(self) -> None:
        self._disks: dict[tuple[str, str], MemoryDisk] = {}

    def make(self, spec: PeerSettings, machine: StateMachine, recover_to: LogId | None) -> None:
        for kind, tables in (("log", LOG_TABLES), ("state", state_tables(machine.tables))):
            disk = self._disks[spec.name, kind] = MemoryDisk(tables)
            with MemoryEngine(disk).write() as txn:
                if kind == "state":
                    fill_state(txn)
                else:
                    fill_log(txn, spec.membership) if recover_to is None else fill_log_recovering(txn, recover_to)

    def open(self, directory: Path, stamp: Stamp, machine: StateMachine, time_ms: int, *others: Any) -> PeerDisk:
        log, state = (MemoryEngine(self._disks[directory.name, kind]) for kind in ("log", "state"))
        return PeerDisk(log, state, recover(log, state, time_ms))  # type: ignore[arg-type]


async def no_watch(*args: Any, **options: Any) -> None:
    await trio.sleep_forever()


class OwnPeers:
    """Starts three controllers, and then other peers, each on a host of its own. `options` are more of their settings."""

    def __init__(self, world: World, monkeypatch: pytest.MonkeyPatch, folder: Path, **options: Any) -> None:
        self.world = world
        self.events: list[dict[str, Any]] = []
        self.writers: list[MemoryWriter] = []
        self._disks = Disks()
        self._options = {"cert": folder / "server.pem", **options}
        monkeypatch.setattr(raft_replica, "open_disk", self._disks.open)
        monkeypatch.setattr(raft_replica, "ThreadWriter", self._writer)
        monkeypatch.setattr(raft_replica, "make_ballast", lambda directory: True)
        monkeypatch.setattr(peer_host, "watch_disk", no_watch)
        (folder / "server.pem").write_text(certificate_text("server"))
        self.start_group(0)

    def _writer(self, *args: Any, **options: Any) -> MemoryWriter:
        self.writers.append(MemoryWriter(self.world, *args, **options))
        return self.writers[-1]

    def start_group(self, gid: int) -> list[Host]:
        """One of three peers."""
        return [self.start(gid, peer, 3) for peer in range(3)]

    def start(self, gid: int, peer: int, count: int, recover_to: LogId | None = None) -> Host:
        """One of `count` peers. With `recover_to`, it was added to its group."""
        name = f"server-{gid}-{peer}"
        spec = PeerSettings(
            cluster=CLUSTER,
            gid=gid,
            peer=peer,
            directory=Path(name),
            listen=("0.0.0.0", PORT),
            peers={other: (f"server-{gid}-{other}", PORT) for other in range(count)},
            incarnations={other: other + 1 for other in range(count)},
            controllers=CONTROLLERS,
            secret=operators_token(),
            added=recover_to is not None,
            **self._options,
        )
        self._disks.make(spec, GroupMachine(spec.shards) if gid else KvMachine(), recover_to)
        run = run_peer if gid else run_controller

        def on_event(event: Any) -> None:
            self.events.append({**event, "name": name})

        return self.world.host(name, lambda: run(spec, on_event=on_event, stop=trio.Event()))
