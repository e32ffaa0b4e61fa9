"""The value of the fixture `shardkv_both`: a factory with which a test starts its cluster, real or simulated.

**The rule**: the run on real peers does not import the simulator, which would cost as much as starting them.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, nullcontext
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING

import trio

from shardkv.config import NSHARDS
from shardkv.shell import command
from shardkv.tools.cluster.errors import WrongCall
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.peer_failures import failed_request_lines
from shardkv.tools.common.cleanup_steps import mark_step_count_on_active_error
from shardkv.tools.inspect.cluster.scenario_record import ScenarioRecord
from shardkv.tools.testkit.harness.cluster import Cluster
from shardkv.tools.testkit.harness.crash_points import format_down_peers
from shardkv.tools.testkit.harness.disk_verdict import unexpected_disk_findings
from shardkv.tools.testkit.harness.fault_log import FaultLog, now_ms
from shardkv.tools.testkit.harness.process_cluster import ProcessCluster
from shardkv.tools.testkit.harness.progress import PeerProgress, format_stored_progress
from shardkv.tools.testkit.harness.scenario import add_calls_and_exits_to_record
from shardkv.tools.testkit.harness.timeline import format_test_timeline

if TYPE_CHECKING:
    from shardkv.tools.testkit.sim_cluster.fixture_cluster import SimulatedFixtureCluster
    from shardkv.tools.testkit.world import World

SECOND_CLUSTER_MESSAGE = (
    "shardkv_both starts one cluster for each test, and this test has had its cluster. If an `autouse` fixture starts "
    "one, override it for this test: put the test into a class that defines an empty fixture of the same name."
)


class ClusterFactory:
    """The type of the fixture `shardkv_both`."""

    def __init__(self) -> None:
        self._folder, self._seed = Path(), 0
        self._world: World | None = None
        """The simulated world, or None in the run on real processes."""
        self._test_is_running = False
        """Whether the pytest plugin is currently running the test."""
        self._faults = FaultLog()
        self._cluster: Cluster | None = None
        self._down: dict[str, str] = {}
        self._peers: dict[str, PeerProgress | str] = {}
        """Each peer's progress at the end of the `async with` block. For a peer that did not answer, only its state,
        such as "down"."""
        self._ready_ms = 0
        """The wall time at which the cluster was ready and was given to the test, or 0 before that."""
        self._end_ms = 0
        """The wall time at which the test left its `async with` block, or 0 before that."""
        self._simulated_half: SimulatedFixtureCluster | None = None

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
        """`async with shardkv_both() as cluster` starts `ctrl_peers` controllers and `groups` groups of `replicas`
        peers, and waits until they have settled. With `join=False`, group 1 has all shards, and the other groups wait
        to be joined. The end of the block kills all peers. A test has one cluster. Raises `ClusterError`."""
        layout = Layout(ctrl_peers, groups, replicas, shards=shards, join=join, lease_reads=lease_reads)
        return self._faults.require_async_with("shardkv_both", partial(self._run_cluster, layout))

    @asynccontextmanager
    async def _run_cluster(self, layout: Layout) -> AsyncIterator[Cluster]:
        __tracebackhide__ = True
        if not self._test_is_running:
            raise WrongCall("shardkv_both works only in a test that pytest-trio runs, not anyio or pytest-asyncio")
        if self._cluster is not None:
            raise WrongCall(SECOND_CLUSTER_MESSAGE)
        async with (
            self._run_real_cluster(layout)
            if self._world is None
            else self._run_simulated_cluster(self._world, layout) as cluster
        ):
            self._faults.awaits.watch(cluster)
            self._ready_ms = now_ms()
            try:
                yield cluster
                await self._faults.wait_for_cancelled_workloads()
                if self._simulated_half is not None:  # a real cluster waits in its `end`
                    await self._simulated_half._world._wait_for_open_checks()
            finally:
                self._end_ms = now_ms()
                mark_step_count_on_active_error(self._faults.steps)
                cluster._has_ended, self._down = True, dict(cluster._down())
                with trio.CancelScope(shield=True):
                    progress = await cluster._progress(cluster._running())
                self._peers = {name: progress.get(name) or cluster._state(name) for name in cluster.addresses()}

    @asynccontextmanager
    async def _run_real_cluster(self, layout: Layout) -> AsyncIterator[Cluster]:
        __tracebackhide__ = True
        cluster = self._cluster = ProcessCluster(self._folder, cuts=True)
        cluster.layout, cluster._faults, cluster._seed = layout, self._faults, self._seed
        async with cluster:
            await cluster.settle()
            yield cluster

    @asynccontextmanager
    async def _run_simulated_cluster(self, world: World, layout: Layout) -> AsyncIterator[Cluster]:
        __tracebackhide__ = True
        from shardkv.tools.testkit.sim_cluster.fixture_cluster import SimulatedFixtureCluster

        cluster = self._cluster = self._simulated_half = SimulatedFixtureCluster(
            world, layout, self._faults, self._folder
        )
        async with cluster._started():
            yield cluster

    @cached_property
    def _faults_on_disks(self) -> list[str]:
        """The problems on the peers' final disks that the injected faults do not explain. Read this only after the
        test's event loop has ended, because the result is cached."""
        return unexpected_disk_findings(self._final_disks, self._faults) if self._ready_ms else []

    def _final_disks(self) -> AbstractContextManager[Path]:
        return nullcontext(self._folder) if self._simulated_half is None else self._simulated_half._final_disks()

    def _close(self) -> list[str]:
        """Kill any real peer processes that are left, and return the requests that hit a bug in them (none in a
        simulated run)."""
        if not isinstance(self._cluster, ProcessCluster):
            return []
        self._cluster.end()
        return failed_request_lines(self._cluster._local)

    @cached_property
    def _kept_disks(self) -> Path:
        """The directory with the peers' disks that is kept after a failed test. Simulated disks are copied there
        once."""
        assert self._cluster is not None
        return self._cluster._all_disks()

    def _disks_and_record(self) -> tuple[Path, ScenarioRecord, FaultLog] | None:
        return None if self._cluster is None else (self._kept_disks, self._record(), self._faults)

    def _interrupted_at(self) -> list[tuple[FrameType, int]]:
        """Return the frames in which the test waited when a simulated peer's bug ended it."""
        return [] if self._simulated_half is None else self._simulated_half._test_was_at

    def _record(self) -> ScenarioRecord:
        """Return a record of what the test did to its cluster. The test must have requested a cluster."""
        if isinstance(self._cluster, ProcessCluster):
            return replace(self._cluster._record(), ready_ms=self._ready_ms)
        assert self._simulated_half is not None and self._world is not None
        # `_end_ms` is unset if the cluster did not start, or if a timeout aborted the event loop.
        end_ms = self._end_ms or int(self._world.here._system.wall_s() * 1000)
        exits = [*self._simulated_half._peer_exits, *filter(None, [self._simulated_half._fatal_bug])]
        running = [name for name in self._simulated_half.addresses() if name not in self._down]
        record = ScenarioRecord(end_ms, self._ready_ms, running, is_virtual=True, run=f"simulated, seed {self._seed}")
        return add_calls_and_exits_to_record(record, self._faults, exits, self._simulated_half._world._audit)

    def _report(self) -> list[str]:
        """Return the lines about the cluster for the report of a failed test: timeline, peer states, and where the
        disks are."""
        lines = [*self._faults.take_unreported_mistakes(), *format_down_peers(self._down)]
        if self._cluster is None:
            return lines
        folder = self._kept_disks
        lines += format_test_timeline(folder, self._record())
        lines += [*self._format_peer_states(self._cluster, folder), *self._faults_on_disks]
        logs = self._cluster._log_lines() if isinstance(self._cluster, ProcessCluster) else []
        return [*lines, f"their disks: {command('shardkv inspect', folder)}", *logs]

    def _format_peer_states(self, cluster: Cluster, folder: Path) -> Iterator[str]:
        if not self._ready_ms:
            yield "the cluster did not start"
            return
        yield "the peers at the end:"
        # A timeout can abort the event loop before the end of the block has queried the peers.
        for name, state in (self._peers or dict.fromkeys(cluster.addresses(), "not asked")).items():
            yield f"  {name}: {format_stored_progress(state, folder / name) if isinstance(state, str) else state}"
