"""A system that is measured, and what one measurement of it gives.

Ours is a cluster of real processes in a temporary directory, with the default settings.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Any, Literal, Protocol

import trio

from shardkv.compiled import version_text
from shardkv.peer.status import PeerStatus
from shardkv.raftlog.net.base import RpcClient
from shardkv.tools.bench.generator import BenchError, CombinedResult, run_jobs
from shardkv.tools.bench.report import Histogram, Usage, cpu_between, usages
from shardkv.tools.bench.workload import OPERATIONS, Job, Workload
from shardkv.tools.cluster.files.settings import share_token
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.remote.peer_calls import network, peer_statuses

LOAD = "load"
"""The name of the load generators among the processes of a sample."""


@dataclass
class Sample:
    """One system under one load for `seconds`. `cpu_s` by process, the load generators together as `LOAD`; `roles` says
    which processes lead and which follow. `requests` are those between peers, `messages` the answers too, `syncs` the disk
    barriers of all peers; None where the system does not say."""

    gets: Histogram
    puts: Histogram
    seconds: float
    cpu_s: dict[str, float] = field(default_factory=dict)
    roles: dict[str, str] = field(default_factory=dict)
    requests: int | None = None
    messages: int | None = None
    syncs: int | None = None
    repeated: int = 0

    @property
    def operations(self) -> int:
        """How many requests ended."""
        return self.gets.total + self.puts.total

    def figures(self) -> dict[str, float | None]:
        """The figures of one round by name; `figure_names` says what they are."""
        both = Histogram(dict(self.gets.counts))
        both.add(self.puts)
        operations = max(1, self.operations)
        cpu = dict.fromkeys(("leader", "follower", LOAD), 0.0)
        for name, used in self.cpu_s.items():
            role = LOAD if name == LOAD else self.roles.get(name, "")
            if role in cpu:
                cpu[role] += used
        found: dict[str, float | None] = {
            "ops_per_s": self.operations / self.seconds,
            "p50_ms": 1000 * both.quantile(0.5),
            "p99_ms": 1000 * both.quantile(0.99),
            "p999_ms": 1000 * both.quantile(0.999),
            "leader_cpu_us": 1e6 * cpu["leader"] / operations,
            "follower_cpu_us": 1e6 * cpu["follower"] / operations,
            "load_cpu_us": 1e6 * cpu[LOAD] / operations,
            "leader_busy": cpu["leader"] / self.seconds,
            "load_busy": cpu[LOAD] / self.seconds,
            "rpcs_per_op": None if self.requests is None else self.requests / operations,
            "messages_per_op": None if self.messages is None else self.messages / operations,
            "syncs_per_op": None if self.syncs is None else self.syncs / operations,
            "repeated": float(self.repeated),
        }
        return found


class System(Protocol):
    """Started by an async context; then filled, measured, paused and resumed in turn. Raises `BenchError`."""

    name: str
    promise: str
    """What an acknowledged write and a get are worth."""
    operations: Sequence[str]
    """The kinds of load that it can be put under, as in `workload.OPERATIONS`."""

    @property
    def interface(self) -> str:
        """What the load generator speaks."""
        ...

    async def fill(self, workload: Workload) -> None:
        """Put every key of the workload once."""
        ...

    async def measure(self, workload: Workload, warm_up_s: float, measure_s: float, seed: int) -> Sample:
        """One round."""
        ...

    def pause(self) -> None:
        """Take it off the processor, for another one's turn."""
        ...

    async def resume(self) -> None:
        """Its turn: it serves on return."""
        ...

    def about(self) -> Mapping[str, Any]:
        """What it is: version, peers, options."""
        ...


FILL_CLIENTS = 256
FILL_LEAST_PER_S = 200
"""A filling that is slower has failed."""
STATUS_S = 5.0
"""How long a peer under load may take to say how it is."""
LEADERS_S = 15.0
BARRIERS = 2
"""Of a synced commit of LMDB: its pages, then its meta page."""


@dataclass
class UsageSnapshot:
    """What the processes have used and counted so far."""

    used: dict[str, Usage]
    statuses: dict[str, PeerStatus]

    def counter_total(self, key: Literal["requests_sent", "messages_sent", "commits"]) -> int:
        """The sum of a counter over all peers."""
        return sum(status[key] for status in self.statuses.values())


class OurSystem:
    """A cluster that runs. Made by `our_system`."""

    operations: Sequence[str] = tuple(OPERATIONS)
    promise = "a put is on the disks of a majority before it is acknowledged, and gets are linearizable"

    def __init__(self, cluster: LocalCluster, rpc: RpcClient, name: str, generators: int) -> None:
        self.name = name
        self.interface = "own protocol"
        self.cluster = cluster
        self._rpc = rpc
        self._generators = generators
        self._paused: list[str] = []

    @property
    def controllers(self) -> tuple[str, ...]:
        """Where the controllers listen."""
        return tuple(self.cluster.addresses(0).values())

    def about(self) -> Mapping[str, Any]:
        """See `System.about`."""
        manifest = self.cluster.manifest
        return {
            "version": version_text(),
            "groups": len([gid for gid in manifest.groups if gid]),
            "peers": {str(gid): len(group.addresses) for gid, group in manifest.groups.items()},
            "load_generators": self._generators,
        }

    async def snapshot_usage(self) -> UsageSnapshot:
        """What the peers have used and counted so far."""
        processes = {name: self.cluster.process(name).pid() for name in self.cluster.addresses()}
        statuses = await peer_statuses(self._rpc, self.cluster.addresses(), STATUS_S)
        return UsageSnapshot(usages({name: pid for name, pid in processes.items() if pid is not None}), statuses)

    def _split_job(self, job: Job) -> list[Job]:
        clients = job.workload.clients
        count = min(self._generators, clients)
        shares = [clients // count + (number < clients % count) for number in range(count)]
        rng = Random(job.seed)
        return [
            replace(
                job,
                seed=rng.getrandbits(32),
                workload=replace(job.workload, clients=share, rate_per_s=job.workload.rate_per_s / count),
            )
            for share in shares
        ]

    async def fill(self, workload: Workload) -> None:
        """See `System.fill`."""
        await self.fill_keys(workload, 0, workload.keys)

    async def fill_keys(self, workload: Workload, first: int, end: int) -> None:
        """Put the keys with these numbers once."""
        filling = replace(workload, operation="put", clients=FILL_CLIENTS, connections=1)
        limit_s = 60.0 + (end - first) / FILL_LEAST_PER_S
        await run_jobs([Job(self.controllers, filling, 0.0, limit_s, 1, fill=(first, end))], trio.lowlevel.checkpoint)

    async def measure(
        self,
        workload: Workload,
        warm_up_s: float,
        measure_s: float,
        seed: int,
        *,
        on_begin: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    ) -> Sample:
        """See `System.measure`. `on_begin` is awaited when the warm-up is over."""
        before = UsageSnapshot({}, {})

        async def on_measuring() -> None:
            nonlocal before
            before = await self.snapshot_usage()
            await on_begin()

        jobs = self._split_job(Job(self.controllers, workload, warm_up_s, measure_s, seed))
        played = await run_jobs(jobs, on_measuring)
        return _sample(played, before, await self.snapshot_usage())

    def pause(self) -> None:
        """See `System.pause`."""
        self._paused = self.cluster.running()
        for name in self._paused:
            self.cluster.pause(name)

    async def resume(self) -> None:
        """See `System.resume`. A leader that slept steps down, so it takes an election."""
        for name in self._paused:
            self.cluster.resume(name)
        self._paused = []
        with trio.move_on_after(LEADERS_S):
            gids = [gid for gid, group in self.cluster.manifest.groups.items() if group.active]
            await self.cluster.wait_leaders(self._rpc, gids)
            return
        raise BenchError(f"{self.name}: not every group has a leader {LEADERS_S:.0f} s after a pause")


def _sample(played: CombinedResult, before: UsageSnapshot, after: UsageSnapshot) -> Sample:
    cpu_s = cpu_between(before.used, after.used)
    roles = {
        name: "leader" if status.get("role") == "leader" else "follower"
        for name, status in after.statuses.items()
        if status["gid"]
    }
    return Sample(
        played.gets,
        played.puts,
        played.seconds,
        {**cpu_s, LOAD: played.cpu_s},
        roles,
        after.counter_total("requests_sent") - before.counter_total("requests_sent"),
        after.counter_total("messages_sent") - before.counter_total("messages_sent"),
        BARRIERS * (after.counter_total("commits") - before.counter_total("commits")),
        played.repeated,
    )


@asynccontextmanager
async def our_system(folder: Path, layout: Layout, name: str, generators: int = 1) -> AsyncIterator[OurSystem]:
    """A fresh cluster of real processes; every process is ended, whatever happens."""
    share_token()
    cluster = LocalCluster(folder)
    try:
        await cluster.up(layout)
        async with network(cluster.manifest.cluster, cluster.manifest.token) as rpc:
            yield OurSystem(cluster, rpc, name, generators)
    finally:
        with trio.CancelScope(shield=True):
            await cluster.kill_all()
