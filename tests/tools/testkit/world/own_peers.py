"""Our own peers as programs of a simulated network, with TLS and any settings. Only the disks are in memory."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import trio

from shardkv.ctrler.process import run_controller
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.disk import PeerDisk
from shardkv.peer.hardware import Hardware
from shardkv.peer.host import run_peer
from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.machine import StateMachine
from shardkv.raftlog.recovery import ConfigNumsAfterReplayReader, recover
from shardkv.raftlog.storage import LOG_TABLES, init_log_of_new_voter, init_log_of_recovering_peer
from shardkv.raftlog.types import LogId
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.store.segments import MemoryFiles
from shardkv.tools.cluster.files.settings import operator_token_for_new_cluster
from shardkv.tools.testkit.sim_cluster.disk import SimWriter
from shardkv.tools.testkit.sim_cluster.hardware import new_empty_state_database
from shardkv.tools.testkit.world import Host, World
from tests.raftlog.net.worlds import certificate_text

CLUSTER = bytes(range(16))
PORT = 7000
CONTROLLERS = tuple(f"server-0-{peer}:{PORT}" for peer in range(3))


class InMemory(Hardware):
    """A peer's two databases, which outlive it. Its writers are added to `writers`."""

    def __init__(self, world: World, spec: PeerSettings, recover_to: LogId | None, writers: list[SimWriter]) -> None:
        super().__init__()
        self._world, self._writers = world, writers
        self._disks = (
            MemoryDisk(LOG_TABLES),
            new_empty_state_database(GroupMachine(spec.shards) if spec.gid else KvMachine()),
        )
        with MemoryEngine(self._disks[0]).write() as txn:
            init_log_of_new_voter(txn, spec.membership) if recover_to is None else init_log_of_recovering_peer(
                txn, recover_to
            )

    def open(
        self,
        settings: PeerSettings,
        machine: StateMachine,
        damage: str,
        config_after: ConfigNumsAfterReplayReader | None,
    ) -> PeerDisk:
        log, state = map(MemoryEngine, self._disks)
        return PeerDisk(log, state, recover(log, state, self.wall_ms(), "", config_after))

    def past_files(self, settings: PeerSettings) -> MemoryFiles:
        return MemoryFiles()

    def writer(self, engine: Any, name: str, fatal: Callable[[BaseException], Any], **options: float) -> SimWriter:
        world = self._world
        self._writers.append(SimWriter(engine, world._clock.later, world.rng("disk", world.now()), fatal))
        return self._writers[-1]


class OwnPeers:
    """Starts three controllers, and then other peers, each on a host of its own. `options` are more of their
    settings."""

    def __init__(self, world: World, folder: Path, **options: Any) -> None:
        self.world = world
        self.events: list[dict[str, Any]] = []
        self.writers: list[SimWriter] = []
        self._options = {"cert": folder / "server.pem", **options}
        (folder / "server.pem").write_text(certificate_text("server"))
        self.start_group(0)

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
            secret=operator_token_for_new_cluster(),
            added=recover_to is not None,
            **self._options,
        )
        hardware = InMemory(self.world, spec, recover_to, self.writers)
        run = run_peer if gid else run_controller

        def on_event(event: Any) -> None:
            self.events.append({**event, "name": name})

        return self.world.host(name, lambda: run(spec, on_event=on_event, stop=trio.Event(), hardware=hardware))
