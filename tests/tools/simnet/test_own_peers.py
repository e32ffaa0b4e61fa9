"""Our own peers and clients in a simulated network: all of their code, down to TCP. Only the disks are in memory: a commit
to a real one takes no virtual time, and needs a thread."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import shardkv
from shardkv.ctrler.api import ControllerClient
from shardkv.ctrler.service import run_controller
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import KvMachine
from shardkv.peer import host as peer_host
from shardkv.peer import raft_replica
from shardkv.peer.disk import PeerDisk
from shardkv.peer.host import run_peer
from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.machine import StateMachine
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.recovery import recover
from shardkv.raftlog.storage import LOG_TABLES, fill_log, fill_state, state_tables
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.store.stamp import Stamp
from shardkv.tools.cluster.settings import operators_token
from shardkv.tools.sim.disk import SimWriter
from shardkv.tools.simnet import Host, LinkConditions, World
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

    def make(self, spec: PeerSettings, machine: StateMachine) -> None:
        for kind, tables in (("log", LOG_TABLES), ("state", state_tables(machine.tables))):
            disk = self._disks[spec.name, kind] = MemoryDisk(tables)
            with MemoryEngine(disk).write() as txn:
                fill_log(txn, spec.membership) if kind == "log" else fill_state(txn)

    def open(self, directory: Path, stamp: Stamp, machine: StateMachine, time_ms: int, *others: Any) -> PeerDisk:
        log, state = (MemoryEngine(self._disks[directory.name, kind]) for kind in ("log", "state"))
        return PeerDisk(log, state, recover(log, state, time_ms))  # type: ignore[arg-type]


async def no_watch(*args: Any, **options: Any) -> None:
    await trio.sleep_forever()


def start_peers(world: World, gid: int, count: int, disks: Disks, certificate: Path) -> list[Host]:
    """A group of peers, each on a host of its own."""
    names = {peer: f"server-{gid}-{peer}" for peer in range(count)}
    hosts = []
    for peer, name in names.items():
        spec = PeerSettings(
            cluster=CLUSTER,
            gid=gid,
            peer=peer,
            directory=Path(name),
            listen=("0.0.0.0", PORT),
            peers={other: (host, PORT) for other, host in names.items()},
            incarnations={other: other + 1 for other in names},
            controllers=CONTROLLERS,
            secret=operators_token(),
            cert=certificate,
        )
        disks.make(spec, GroupMachine(spec.shards) if gid else KvMachine())
        run = run_peer if gid else run_controller
        hosts.append(
            world.host(name, lambda run=run, spec=spec: run(spec, on_event=lambda event: None, stop=trio.Event()))
        )
    return hosts


@pytest.fixture
def peers(world: World, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[Host]:
    """Three controllers and a group of three peers."""
    world.net.conditions = LinkConditions(loss=0.001)
    disks = Disks()
    monkeypatch.setattr(raft_replica, "open_disk", disks.open)
    monkeypatch.setattr(raft_replica, "ThreadWriter", partial(MemoryWriter, world))
    monkeypatch.setattr(raft_replica, "make_ballast", lambda directory: True)
    monkeypatch.setattr(peer_host, "watch_disk", no_watch)
    (tmp_path / "server.pem").write_text(certificate_text("server"))
    certificate = tmp_path / "server.pem"
    start_peers(world, 0, 3, disks, certificate)
    return start_peers(world, 1, 3, disks, certificate)


@pytest.mark.slow
async def test_a_cluster_survives_crashes_and_cuts(world: World, peers: list[Host]) -> None:
    async with TcpRpcClient(CLUSTER, token=operators_token()) as rpc:
        await ControllerClient(rpc, CONTROLLERS).init({1: [f"{host.name}:{PORT}" for host in peers]})
    async with shardkv.connect(CONTROLLERS) as kv:
        stored = 0

        async def count(seconds: float) -> None:
            nonlocal stored
            until = world.now() + seconds
            while world.now() < until:
                stored += 1
                await kv.put("count", str(stored).encode(), deadline_s=30)
                assert (await kv.get("count", deadline_s=30)).value == str(stored).encode()

        await count(0.2)
        for host in peers:
            host.crash()
            await count(0.8)
            host.start()
            await count(0.3)
            world.net.isolate(host.name)
            await count(0.8)
            world.net.heal()
        for host in peers:
            host.kill()
        for host in peers:
            host.start()
        await count(0.2)
    assert stored > 100
