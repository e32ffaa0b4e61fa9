"""The interface of a system under benchmark, the result of one measurement, and shardkv's implementation of that
interface.

`OurSystem` is a shardkv cluster of real processes in a temporary directory, with the default settings.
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
from shardkv.tools.bench.report import Histogram, Usage, cpu_between, read_process_usages
from shardkv.tools.bench.workload import GET_SHARE_BY_OPERATION, LoadGeneratorJob, Workload
from shardkv.tools.cluster.files.settings import set_token_env_for_new_clusters
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client, peer_statuses

LOAD_GENERATOR_NAME = "load"
"""The process name under which a `Sample` lists the CPU time of all load generators together."""


@dataclass
class Sample:
    """The measurements of one system under one load for `seconds`.

    `cpu_s` has the CPU seconds by process name, with all load generators together as `LOAD_GENERATOR_NAME`. `roles`
    says which processes lead and which follow. `requests` counts the requests between peers, `messages` also their
    answers, and `syncs` the fsyncs of all peers; each is None if the system does not report it. `repeated` counts
    requests that were resent or failed.
    """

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
        """The number of gets and puts that completed."""
        return self.gets.total + self.puts.total

    def figures(self) -> dict[str, float | None]:
        """Return this round's figures by name: throughput, latency quantiles, and CPU, messages and fsyncs per
        operation. A figure is None if the system does not report it. The docstring of `shardkv.tools.bench.kv` explains
        the names."""
        both = Histogram(dict(self.gets.counts))
        both.add(self.puts)
        operations = max(1, self.operations)
        cpu = dict.fromkeys(("leader", "follower", LOAD_GENERATOR_NAME), 0.0)
        for name, used in self.cpu_s.items():
            role = LOAD_GENERATOR_NAME if name == LOAD_GENERATOR_NAME else self.roles.get(name, "")
            if role in cpu:
                cpu[role] += used
        found: dict[str, float | None] = {
            "ops_per_s": self.operations / self.seconds,
            "p50_ms": 1000 * both.quantile(0.5),
            "p99_ms": 1000 * both.quantile(0.99),
            "p999_ms": 1000 * both.quantile(0.999),
            "leader_cpu_us": 1e6 * cpu["leader"] / operations,
            "follower_cpu_us": 1e6 * cpu["follower"] / operations,
            "load_cpu_us": 1e6 * cpu[LOAD_GENERATOR_NAME] / operations,
            "leader_busy": cpu["leader"] / self.seconds,
            "load_busy": cpu[LOAD_GENERATOR_NAME] / self.seconds,
            "rpcs_per_op": None if self.requests is None else self.requests / operations,
            "messages_per_op": None if self.messages is None else self.messages / operations,
            "syncs_per_op": None if self.syncs is None else self.syncs / operations,
            "repeated": float(self.repeated),
        }
        return found


class System(Protocol):
    """The interface of a key/value store under benchmark. An async context manager starts it; it is then filled, and
    measured, paused and resumed in turns. Its methods raise `BenchError`."""

    name: str
    promise: str
    """A sentence for the report that states the system's durability and consistency guarantees."""
    operations: Sequence[str]
    """The kinds of load that it can be put under, as in `workload.GET_SHARE_BY_OPERATION`."""
    key_distributions: Sequence[str]
    """The values of `Workload.choice` that its load generator can draw keys by."""

    @property
    def interface(self) -> str:
        """The name of the protocol or client through which the load generator talks to the system."""
        ...

    async def fill(self, workload: Workload) -> None:
        """Put every key of the workload once."""
        ...

    async def measure(self, workload: Workload, warm_up_s: float, measure_s: float, seed: int) -> Sample:
        """Run `workload` for `warm_up_s`, then measure it for `measure_s`, and return the sample. `seed` determines the
        random keys and operations."""
        ...

    def pause(self) -> None:
        """Suspend the system's processes, so that they use no CPU while another system is measured."""
        ...

    async def resume(self) -> None:
        """Resume the system's processes, and return when it serves requests again."""
        ...

    def about(self) -> Mapping[str, Any]:
        """Return facts about the system for the report: its version, number of peers and options."""
        ...


FILL_CLIENTS = 256
FILL_MIN_KEYS_PER_S = 200
"""The slowest acceptable rate of filling in keys, per second. The fill's time limit is derived from it."""
STATUS_TIMEOUT_S = 5.0
"""How long a peer under load may take to answer a status request."""
LEADER_WAIT_AFTER_RESUME_S = 15.0
FSYNCS_PER_COMMIT = 2
"""The number of fsyncs in one synced LMDB commit: one for its data pages, and one for its meta page."""


@dataclass
class UsageSnapshot:
    """The resource use and status counters of all peers at one moment, by peer name."""

    used: dict[str, Usage]
    statuses: dict[str, PeerStatus]

    def counter_total(self, key: Literal["requests_sent", "messages_sent", "commits"]) -> int:
        """The sum of a counter over all peers."""
        return sum(status[key] for status in self.statuses.values())


class OurSystem:
    """A running shardkv cluster, as a `System` to benchmark. `our_system` creates it."""

    operations: Sequence[str] = tuple(GET_SHARE_BY_OPERATION)
    key_distributions: Sequence[str] = ("uniform", "zipf")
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
        """Return each peer's current resource use and status counters."""
        processes = {name: self.cluster.process(name).pid() for name in self.cluster.addresses()}
        statuses = await peer_statuses(self._rpc, self.cluster.addresses(), STATUS_TIMEOUT_S)
        return UsageSnapshot(
            read_process_usages({name: pid for name, pid in processes.items() if pid is not None}), statuses
        )

    def _split_job(self, job: LoadGeneratorJob) -> list[LoadGeneratorJob]:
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
        """Put each key of `workload` with a number in `range(first, end)` once."""
        filling = replace(workload, operation="put", clients=FILL_CLIENTS, connections=1)
        limit_s = 60.0 + (end - first) / FILL_MIN_KEYS_PER_S
        await run_jobs(
            [LoadGeneratorJob(self.controllers, filling, 0.0, limit_s, 1, fill=(first, end))], trio.lowlevel.checkpoint
        )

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

        jobs = self._split_job(LoadGeneratorJob(self.controllers, workload, warm_up_s, measure_s, seed))
        combined = await run_jobs(jobs, on_measuring)
        return _sample_from_measurements(combined, before, await self.snapshot_usage())

    def pause(self) -> None:
        """See `System.pause`."""
        self._paused = self.cluster.running()
        for name in self._paused:
            self.cluster.pause(name)

    async def resume(self) -> None:
        """See `System.resume`. A leader that was paused steps down, so this waits for an election."""
        for name in self._paused:
            self.cluster.resume(name)
        self._paused = []
        with trio.move_on_after(LEADER_WAIT_AFTER_RESUME_S):
            gids = [gid for gid, group in self.cluster.manifest.groups.items() if group.active]
            await self.cluster.wait_leaders(self._rpc, gids)
            return
        raise BenchError(f"{self.name}: not every group has a leader {LEADER_WAIT_AFTER_RESUME_S:.0f} s after a pause")


def _sample_from_measurements(combined: CombinedResult, before: UsageSnapshot, after: UsageSnapshot) -> Sample:
    cpu_s = cpu_between(before.used, after.used)
    roles = {
        name: "leader" if status.get("role") == "leader" else "follower"
        for name, status in after.statuses.items()
        # The controllers (gid 0) get no role, so their CPU time counts for neither leaders nor followers.
        if status["gid"]
    }
    return Sample(
        combined.gets,
        combined.puts,
        combined.seconds,
        {**cpu_s, LOAD_GENERATOR_NAME: combined.cpu_s},
        roles,
        after.counter_total("requests_sent") - before.counter_total("requests_sent"),
        after.counter_total("messages_sent") - before.counter_total("messages_sent"),
        FSYNCS_PER_COMMIT * (after.counter_total("commits") - before.counter_total("commits")),
        combined.repeated,
    )


@asynccontextmanager
async def our_system(folder: Path, layout: Layout, name: str, generators: int = 1) -> AsyncIterator[OurSystem]:
    """Start a fresh shardkv cluster of real processes in `folder`, and kill them all at the end of the block.
    `generators` is the number of load generator processes to use."""
    set_token_env_for_new_clusters()
    cluster = LocalCluster(folder)
    try:
        await cluster.up(layout)
        async with open_rpc_client(cluster.manifest.cluster, cluster.manifest.token) as rpc:
            yield OurSystem(cluster, rpc, name, generators)
    finally:
        with trio.CancelScope(shield=True):
            await cluster.kill_all()
