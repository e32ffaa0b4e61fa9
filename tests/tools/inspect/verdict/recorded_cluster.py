"""A simulated cluster with crashes, partitions, snapshots, moves and a replaced peer, and its directories at several
moments.

What is true of each moment is read from the simulated disks, or known to the script. Nothing here uses `inspect`.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from random import Random

import trio

from shardkv.errors import KvError
from shardkv.raftlog.codec import loads
from shardkv.raftlog.storage import read_applied, read_entries, read_hard_state, read_log_base
from shardkv.raftlog.types import EntryKind, VotingMode
from shardkv.store.memory_engine import MemoryEngine
from shardkv.tools.demos.stories import STORY_NODE_LIMITS, isolate_peer, put_keys
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

GROUPS = (0, 1, 2)


@dataclass(frozen=True)
class StoredPeer:
    """What a peer has on disk. `terms` has the term at each index from the base on, `led` who led which term."""

    incarnation: int
    term: int
    votes: bool
    commit: int
    base: int
    applied: int
    terms: dict[int, int]
    led: dict[int, int]


@dataclass(frozen=True)
class DiskSnapshot:
    """The directories, as a power cut would leave them. No change after number `begun` was asked for. Those up to
    `done` are over, and every peer has stored that. Each change has moved a shard between the groups 1 and 2."""

    folder: Path
    peers: dict[str, StoredPeer]
    begun: int
    done: int


@dataclass(frozen=True)
class Recording:
    """`cluster` is its id."""

    cluster: bytes
    moments: list[DiskSnapshot]


def record_cluster(seed: int, folder: Path, rounds: int) -> Recording:
    """Every third seed has groups of five, and every other one compacts its logs."""

    async def body(world: SimWorld) -> Recording:
        limits = (
            replace(STORY_NODE_LIMITS, log_bytes=900, keep_bytes=200, behind_bytes=0) if seed % 2 else STORY_NODE_LIMITS
        )
        cluster = SimCluster(world, replicas=5 if seed % 3 == 2 else 3, shards=4, service=True, limits=limits)
        script = _FaultScript(world, cluster, folder, Random(seed))
        await script.run(rounds)
        return Recording(world.rng("cluster id").randbytes(16), script.moments)

    return simulate(body, seed=seed)


class _FaultScript:
    def __init__(self, world: SimWorld, cluster: SimCluster, folder: Path, rng: Random) -> None:
        self.world, self.cluster, self.folder, self.rng = world, cluster, folder, rng
        self.moments: list[DiskSnapshot] = []
        self.begun = self.done = 0

    async def run(self, rounds: int) -> None:
        cluster = self.cluster
        for gid in GROUPS:
            cluster.group(gid).start()
        self.begun = 1
        await cluster.controller_client().init({gid: cluster._servers(gid) for gid in (1, 2)}, deadline_s=30.0)
        await put_keys(cluster, "first", 8)
        await self.rest()
        self.take_snapshot()
        events = [self.crash, self.move, self.partition, self.replace, self.power_cut, self.move]
        for number in range(rounds):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.write, number)
                await events[number % len(events)](self.cluster.group(self.rng.choice((0, 1, 1, 2, 2))))
                nursery.cancel_scope.cancel()
            await self.rest()
        self.take_snapshot()

    async def write(self, number: int) -> None:
        client = self.cluster.client(deadline_s=0.3)
        for key in count():
            with suppress(KvError):
                await client.put(f"key-{number}-{key % 9}", b"value")
            await trio.sleep(self.rng.uniform(0, 0.1))

    async def rest(self) -> None:
        await trio.sleep(2.5)
        self.done = self.begun

    async def snapshot_within(self, seconds: float) -> None:
        await trio.sleep(self.rng.uniform(0, seconds))
        self.take_snapshot()

    async def crash(self, group) -> None:
        peer = self.rng.choice(sorted(group.peers))
        group.crash(peer)
        await trio.sleep(0.8)
        await self.snapshot_within(1.0)
        group.start(peer)
        await self.snapshot_within(0.2)

    async def partition(self, group) -> None:
        leader = group.names[await group.wait_leader()]
        isolate_peer(self.world, leader)
        await self.snapshot_within(2.0)
        self.world.net.rejoin(leader)

    async def replace(self, group) -> None:
        assert await group._replace(self.rng.choice(sorted(group.peers)))
        await self.snapshot_within(0.05)

    async def power_cut(self, group) -> None:
        await trio.sleep(self.rng.uniform(0, 0.5))
        group.crash()
        group.start()
        await self.snapshot_within(1.5)

    async def move(self, group) -> None:
        controllers = self.cluster.controller_client()
        shard = self.rng.randrange(4)
        owner = (await controllers.query()).shards[shard]
        self.begun += 1
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.snapshot_within, 0.06)
            await controllers.move(shard, 3 - owner, deadline_s=30.0)

    def take_snapshot(self) -> None:
        folder = self.folder / str(len(self.moments))
        names = [directory.name for directory in write_directories(self.cluster._raft_groups(), folder)]
        peers = {name: stored_peer(self.cluster, name) for name in names}
        self.moments.append(DiskSnapshot(folder, peers, self.begun, self.done))


def stored_peer(cluster: SimCluster, name: str) -> StoredPeer:
    _, gid, peer = name.split("-")
    log, state = (MemoryEngine(cluster._world._disks[name, kind].copy()) for kind in ("log", "state"))
    with log.read() as txn, state.read() as meta:
        hard, base, entries, applied = (
            read_hard_state(txn),
            read_log_base(txn)[0],
            list(read_entries(txn)),
            read_applied(meta)[0],
        )
    terms = {at.index: at.term for at in (base, *(entry.id for entry in entries))}
    led = {entry.term: loads(entry.data)[0] for entry in entries if entry.kind is EntryKind.NOOP}
    incarnation = cluster.group(int(gid))._incarnations[int(peer)]
    return StoredPeer(
        incarnation, hard.term, hard.mode is VotingMode.VOTER, hard.commit, base.index, applied.index, terms, led
    )
