"""`ProcessCluster`: a local cluster for a test, which ends with the test."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypeVar

import trio

import shardkv
from shardkv.config import ShardConfig
from shardkv.ctrler.api import ControllerClient
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.tools.cluster.errors import WrongCall
from shardkv.tools.cluster.files.settings import Manifest, share_token
from shardkv.tools.cluster.local import END_S, USABLE_S, Layout, LocalCluster, UpReport
from shardkv.tools.cluster.processes import PeerProcess, ProcessError
from shardkv.tools.cluster.remote.peer_calls import network
from shardkv.tools.cluster.traps import ProcessTrap, last_point, trap_set
from shardkv.tools.harness.crash_points import KILLED, CrashableCluster, Trap, crashed_at, down_lines
from shardkv.tools.harness.snapshots import snapshot_processes
from shardkv.tools.harness.stored_config import read_stored_config
from shardkv.tools.inspect.api import Peer, open_peer
from shardkv.tools.legacy.names import layout_fields, with_old_members

T = TypeVar("T")


class _ConnectsForEachCall(ControllerClient):
    """Holds no connection between its calls. So it needs no `async with`, and works in any event loop."""

    def __init__(self, manifest: Manifest) -> None:
        super().__init__(TcpRpcClient(), manifest.controllers)  # which is never opened
        self._manifest = manifest
        self._sent = 0

    @property
    def requests_sent(self) -> int:
        """See `ControllerClient`."""
        return self._sent

    async def _call(self, *args: Any, **options: Any) -> Any:
        async with network(self._manifest.cluster, self._manifest.token) as rpc:
            try:
                return await ControllerClient(rpc, self._manifest.controllers)._call(*args, **options)
            finally:
                self._sent += rpc.requests_sent


@LocalCluster.register  # it was one in the first release
@with_old_members
class ProcessCluster(CrashableCluster):
    """A cluster of real processes on this machine. It runs inside a `with` or `async with` block, and all its processes end
    with the block.

    Peers are named `server-GROUP-PEER`, and group 0 are the controllers. `kill`, `crash_at`, `stop`, `start`, `pause`,
    `resume` and `disk` take the name of a peer, and `leader` and `snapshot` the number of a group. `up(cluster.layout)`
    starts all peers that are down. Most of these are async: without `async`, use
    `cluster.run(cluster.kill, "server-1-0")`.
    """

    def __init__(self, folder: Path, **layout: Any) -> None:
        """`layout` are fields of `Layout`: `ctrl_peers`, `groups`, `replicas` and others."""
        super().__init__()
        share_token()
        self._local = LocalCluster(folder)
        self._local.failpoints = self._failpoints
        self._traps: list[ProcessTrap] = []
        self._ended_by_test: dict[tuple[str, int], str] = {}
        """How, by the name of the peer and the beginning of that start in its log."""
        self._down_at_end: dict[str, str] | None = None
        self.folder = self._local.folder
        """The cluster's directory, for `--dir`."""
        self.layout = Layout(**layout_fields(layout))
        """What the cluster was created with, for `up`."""

    @property
    def controllers(self) -> list[str]:
        """The addresses of the controllers, which clients need to connect."""
        return list(self.addresses(0).values())

    def client(self, **options: Any) -> AbstractAsyncContextManager[shardkv.Client]:
        """Connect a client: `async with cluster.client() as kv`. The options are those of `shardkv.connect`."""
        return shardkv.connect(self.controllers, **options)

    def controller_client(self) -> ControllerClient:
        """A client of the controller peers, which adds and removes groups and moves shards. It needs no closing."""
        return _ConnectsForEachCall(self._local.manifest)

    async def _stored_config(self, name: str) -> ShardConfig:
        manifest = self._local.manifest
        return await trio.to_thread.run_sync(read_stored_config, self.folder / name, manifest.cluster, manifest.shards)

    async def _snapshot(self, gid: int, limit_s: float) -> None:
        if gid not in (groups := self._local.manifest.groups):
            raise WrongCall(f"there is no group {gid!r}: the groups are {', '.join(map(str, groups))}")
        await snapshot_processes(self._local, gid, limit_s)

    def run(self, work: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Run `await work(*args)` in a test without `async`."""
        return trio.run(work, *args)

    def addresses(self, gid: int | None = None) -> dict[str, str]:
        """The addresses of the peers by name, of one group or of all."""
        return self._local.addresses(gid)

    async def up(self, layout: Layout, limit_s: float = USABLE_S) -> UpReport:
        """Start the peers that are down, and wait until each group has a leader."""
        return await self._local.up(layout, limit_s)

    async def leader(self, gid: int, limit_s: float = 10.0) -> str:
        """The name of a group's leader. Waits until there is one. Raises `ClusterError`."""
        return await self._local.leader(gid, limit_s)

    async def kill(self, name: str) -> None:
        """`kill -9` one peer. Raises `ClusterError` if it is down."""
        await self._local.kill(name)
        self._ended_by_test[name, self._local.process(name).log_start] = KILLED

    async def stop(self, name: str) -> None:
        """Let one peer hand over leadership and end."""
        await self._local.stop(name)
        self._ended_by_test[name, self._local.process(name).log_start] = "the test stopped it"

    async def start(self, name: str, limit_s: float = USABLE_S) -> None:
        """Start one peer from its disk, and wait until it listens, or has crashed as `crash_at` asks. Raises `ClusterError`
        if it runs already, and `ProcessError` if it does not start."""
        if self._traps and last_point(process := self._local.process(name)):
            await process.wait_ended(END_S)  # it has said its last words, but may still be dying
        waiting = self._waiting_traps(name)
        try:
            await self._local.start(name, limit_s)
        except ProcessError:
            if not any(trap.has_struck() for trap in waiting):
                raise

    async def _disk(self, name: str) -> Peer:
        return await trio.to_thread.run_sync(open_peer, self.folder / name)

    def _trap(self, name: str, point: str, occurrence: int) -> AbstractAsyncContextManager[Trap]:
        return trap_set(self._local, ProcessTrap(self._local.process(name), point, occurrence), self._traps)

    def _waiting_traps(self, name: str) -> list[ProcessTrap]:
        return [trap for trap in self._traps if trap.process.name == name and not trap.has_struck()]

    def _failpoints(self, name: str) -> list[str]:
        return [trap.setting for trap in self._waiting_traps(name)]

    def _down(self) -> dict[str, str]:
        def why(process: PeerProcess) -> str:
            if point := last_point(process):
                return crashed_at(point)
            return self._ended_by_test.get((process.name, process.log_start)) or process.last_words()

        started = (process for process in self._local.processes.values() if process.log_file.exists())
        return {process.name: why(process) for process in started if not process.is_running()}

    def _report(self) -> list[str]:
        """For the report of a failed test: who was down when it failed, the errors of all starts, and where the logs are."""
        down = self._down() if self._down_at_end is None else self._down_at_end
        return [*down_lines(down), *self._local.deaths(), f"logs of the processes: {self.folder / 'logs'}"]

    def pause(self, name: str) -> None:
        """Stop the process of a peer for a while (SIGSTOP)."""
        self._local.pause(name)

    def resume(self, name: str) -> None:
        """Continue the process of a peer (SIGCONT)."""
        self._local.resume(name)

    async def __aenter__(self) -> Self:
        await self._begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._end_all()

    def __enter__(self) -> Self:
        if trio.lowlevel.in_trio_run():
            raise RuntimeError("in an async test, write `async with`")
        trio.run(self._begin)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.end()

    def end(self) -> None:
        """End all processes with `kill -9`. Does nothing if there are none."""
        trio.run(self._end_all)

    async def _begin(self) -> None:
        self._down_at_end = None
        try:
            await self.up(self.layout)
        except BaseException:  # tidy: ends the processes, whatever went wrong, and raises it again
            await self._end_all()
            raise

    async def _end_all(self) -> None:
        try:
            if self._down_at_end is None:
                self._down_at_end = self._down()
        finally:
            with trio.CancelScope(shield=True):
                await self._local.kill_all()
        left = [name for name, process in self._local.processes.items() if process.is_running()]
        if left:
            raise ProcessError(f"still there {END_S:.0f} s after kill -9: {', '.join(sorted(left))}")
