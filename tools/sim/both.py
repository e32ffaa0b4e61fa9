"""What the fixture `shardkv_both` gives a test: the way to start its cluster, real or simulated."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from shardkv.config import NSHARDS
from shardkv.shell import command
from shardkv.tools.cluster.errors import WrongCall
from shardkv.tools.cluster.local import Layout
from shardkv.tools.harness.cluster import Cluster
from shardkv.tools.harness.crash_points import down_lines
from shardkv.tools.harness.fault_log import FaultLog
from shardkv.tools.harness.process_cluster import ProcessCluster
from shardkv.tools.harness.progress import Progress, stored_progress
from shardkv.tools.sim.cluster import SimCluster
from shardkv.tools.sim.directories import Copies
from shardkv.tools.sim.joined import sim_world_of
from shardkv.tools.simnet import World


class ClusterFactory:
    """The type of the fixture `shardkv_both`."""

    def __init__(self) -> None:
        self._folder = Path()
        self._world: World | None = None
        """None in the real half."""
        self._runs = False
        """Whether the plugin runs the test now."""
        self._faults = FaultLog(strict=True)
        self._cluster: Cluster | None = None
        self._down: dict[str, str] = {}
        self._peers: dict[str, Progress | str] = {}
        """At the end of the block. Of a peer that did not answer, only its state."""

    def __call__(
        self,
        *,
        ctrl_peers: int = 3,
        groups: int = 2,
        replicas: int = 3,
        shards: int = NSHARDS,
        join: bool = True,
        lease_reads: bool = False,
    ) -> AbstractAsyncContextManager[Cluster]:
        """`async with shardkv_both() as cluster` starts `ctrl_peers` controllers and `groups` groups of `replicas` peers,
        and waits until they have settled. With `join=False`, group 1 has all shards, and the other groups wait to be
        joined. The end of the block kills all peers. A test has one cluster. Raises `ClusterError`."""
        layout = Layout(ctrl_peers, groups, replicas, shards=shards, join=join, lease_reads=lease_reads)
        return self._faults.must_enter("shardkv_both", partial(self._running, layout))

    @asynccontextmanager
    async def _running(self, layout: Layout) -> AsyncIterator[Cluster]:
        __tracebackhide__ = True
        if not self._runs:
            raise WrongCall("shardkv_both works only in a test that pytest-trio runs, not anyio or pytest-asyncio")
        if self._cluster is not None:
            raise WrongCall("shardkv_both starts one cluster for each test, and this test has had its cluster")
        async with self._real(layout) if self._world is None else self._simulated(self._world, layout) as cluster:
            self._faults.must_await(cluster)
            try:
                yield cluster
            finally:
                cluster._has_ended, self._down = True, dict(cluster._down())
                with trio.CancelScope(shield=True):
                    found = await cluster._progress(cluster._running())
                self._peers = {name: found.get(name) or cluster._state(name) for name in cluster.addresses()}

    @asynccontextmanager
    async def _real(self, layout: Layout) -> AsyncIterator[Cluster]:
        __tracebackhide__ = True
        cluster = self._cluster = ProcessCluster(self._folder, cuts=True)
        cluster.layout, cluster._faults = layout, self._faults
        async with cluster:
            await cluster.settle()
            yield cluster

    @asynccontextmanager
    async def _simulated(self, world: World, layout: Layout) -> AsyncIterator[Cluster]:
        __tracebackhide__ = True
        inner = sim_world_of(world)
        inner._faults = self._faults
        cluster = self._cluster = SimCluster(
            inner,
            controllers=layout.ctrl_peers,
            replicas=layout.replicas,
            shards=layout.shards,
            service=True,
            lease_reads=layout.lease_reads,
        )
        cluster._copies = Copies(inner, self._folder)
        vars(cluster)["client"] = partial(Cluster.client, cluster)  # its own has other arguments, and no deadline
        try:
            await cluster._begin(layout.groups, join=layout.join)
            yield cluster
        finally:
            for group in cluster._raft_groups():
                for alive in group.peers.values():
                    alive.host._powered = True
                group.crash()

    def _close(self) -> list[str]:
        """End what is left of real processes. Returns the requests that have met a bug in them."""
        if not isinstance(self._cluster, ProcessCluster):
            return []
        self._cluster.end()
        return self._cluster._local._failed_requests()

    def _report(self) -> list[str]:
        """For the report of a failed test."""
        lines = [*self._faults.at_end(), *down_lines(self._down)]
        if self._cluster is None:
            return lines
        folder = self._cluster._all_disks()
        lines += ["the faults, in order:", *(f"  {line}" for line in self._faults.lines or ["none"])]
        lines.append("the peers at the end:" if self._peers else "the cluster did not start")
        for name, its in self._peers.items():
            lines.append(f"  {name}: {stored_progress(its, folder / name) if isinstance(its, str) else its}")
        logs = self._cluster._log_lines() if isinstance(self._cluster, ProcessCluster) else []
        return [*lines, f"their disks: {command('shardkv inspect', folder)}", *logs]
