"""The cluster of the fixture `shardkv_both` for the run on simulated peers."""

from __future__ import annotations

import time
import traceback
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, asynccontextmanager
from functools import partial
from pathlib import Path
from types import FrameType

import trio

from shardkv.errors import flatten_exception_group
from shardkv.places import parse_peer_name
from shardkv.store.errors import StoreError
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.testkit.harness.call_log import records_calls
from shardkv.tools.testkit.harness.cluster import Cluster
from shardkv.tools.testkit.harness.crash_points import DOWN_REASON_KILLED, DOWN_REASON_POWER_CUT, DOWN_REASON_STOPPED
from shardkv.tools.testkit.harness.fault_log import FaultLog
from shardkv.tools.testkit.harness.peer_exits import PeerExit
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import DiskCopies
from shardkv.tools.testkit.sim_cluster.world_adapter import sim_world_of
from shardkv.tools.testkit.world import World


class SimulatedFixtureCluster(SimCluster):
    """The cluster of `shardkv_both` in its simulated run, on hosts of `world`. Copies of its disks go into `folder`."""

    # `SimCluster.client` takes other arguments than the client of real peers, and sets no deadline.
    client = Cluster.client  # type: ignore[assignment]
    controller_client = records_calls(SimCluster.controller_client)

    def __init__(self, world: World, layout: Layout, faults: FaultLog, folder: Path) -> None:
        inner = sim_world_of(world)
        inner._faults = faults
        super().__init__(
            inner,
            controllers=layout.ctrl_peers,
            replicas=layout.replicas,
            shards=layout.shards,
            service=True,
            lease_reads=layout.lease_reads,
        )
        self._copies = DiskCopies(inner, folder)
        # The same test runs on real peers, where a change of the files has an effect without a start.
        faults.checks.append(self._copies.changed)
        self._layout = layout
        self._peer_exits: list[PeerExit] = []
        """The exits for the report of a failed test. Their group has judged them already."""
        self._fatal_bug: PeerExit | None = None
        """The exception in a peer that ended the whole simulation, or None."""
        self._test_was_at: list[tuple[FrameType, int]] = []
        """The stack frames in which the test was waiting when `_fatal_bug` happened."""

    @asynccontextmanager
    async def _started(self) -> AsyncIterator[None]:
        """Run the peers for the duration of the block."""
        __tracebackhide__ = True
        self._world._trace.log = partial(self._record_peer_exit, set())
        self._world._on_bug = partial(self._record_fatal_bug, trio.lowlevel.current_task())
        try:
            await self._begin(self._layout.groups, join=self._layout.join, settles=True)
            yield
        finally:
            self._world._trace.log = None
            for group in self._raft_groups():
                for alive in group.peers.values():
                    alive.host._powered = True
                group.crash()

    def _record_peer_exit(self, seen: set[BaseException], kind: str, _: float, name: str, *rest: object) -> None:
        """Listen to the trace of the peers, and record each crash that the test has not ordered directly.

        Most bugs of a peer end the whole simulation at once, but a failed assertion in a commit only ends that peer.
        `seen` are the errors that were recorded before.
        """
        if kind != "crash" or (why := self._down().get(name)) in (
            None,
            DOWN_REASON_KILLED,
            DOWN_REASON_STOPPED,
            DOWN_REASON_POWER_CUT,
        ):
            return
        errors = ((group.names.get(peer), error) for group in self._raft_groups() for peer, error in group._died)
        died = [error for who, error in errors if who == name and error not in seen]
        seen.update(died)
        # The list also has the damage that a start has survived, which is not the cause of a later crash.
        died = [error for error in died if str(why).endswith(f"{type(error).__name__}: {error}")]
        bugs = (error for error in died if not isinstance(error, StoreError | OSError))
        text = "".join(line for error in bugs for line in traceback.format_exception(error)).rstrip()
        self._peer_exits.append(
            PeerExit(int(time.time() * 1000), name, str(why), text, is_planned=not died, is_error=bool(died))
        )

    def _record_fatal_bug(self, test: trio.lowlevel.Task, host: str, error: Exception) -> None:
        if self._fatal_bug is None and parse_peer_name(host):
            bug = flatten_exception_group(error)[0]
            why = f"it ended with {type(bug).__name__}: {bug}".partition("\n")[0]
            self._fatal_bug = PeerExit(int(time.time() * 1000), host, why, "".join(traceback.format_exception(bug)))
            self._test_was_at = list(test.iter_await_frames())

    def _final_disks(self) -> AbstractContextManager[Path]:
        """Copy the disks only for the duration of a block: a sweep would otherwise leave a copy for each of its
        runs."""
        return self._copies.temporary(self._raft_groups())
