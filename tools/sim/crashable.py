"""The methods that a simulated cluster shares with one of real processes."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from shardkv.config import ShardConfig
from shardkv.raftlog.node import Node
from shardkv.tools.cluster.errors import ClusterError, WrongCall
from shardkv.tools.cluster.local import USABLE_S
from shardkv.tools.harness.crash_points import KILLED, CrashableCluster, Trap
from shardkv.tools.harness.snapshots import snapshot_group
from shardkv.tools.harness.stored_config import read_stored_config
from shardkv.tools.inspect.api import DiskError, Peer
from shardkv.tools.sim.directories import Copies, cluster_id
from shardkv.tools.sim.group import SimGroup
from shardkv.tools.sim.points import SimTrap, kill, watching
from shardkv.tools.sim.world import SimWorld
from shardkv.tools.simnet.base.current import for_real


class CrashableGroups(CrashableCluster):
    """The base of `SimCluster`."""

    _world: SimWorld
    _shards: int
    _copies: Copies | None = None

    @abstractmethod
    def _raft_groups(self) -> list[SimGroup]:
        """All Raft groups."""

    def _find(self, name: str) -> tuple[SimGroup, int]:
        self._need_peer(name)
        return next((group, peer) for group in self._raft_groups() for peer, its in group.names.items() if its == name)

    def _group(self, gid: int) -> SimGroup:
        groups = {group._gid: group for group in self._raft_groups()}
        if gid not in groups:
            raise WrongCall(f"there is no group {gid!r}: the groups are {', '.join(map(str, groups))}")
        return groups[gid]

    def addresses(self, gid: int | None = None) -> dict[str, str]:
        """The addresses of the peers by name, of one group or of all."""
        groups = self._raft_groups() if gid is None else [self._group(gid)]
        return {name: at for group in groups for name, at in zip(group.names.values(), group._addresses, strict=True)}

    async def leader(self, gid: int, limit_s: float = 10.0) -> str:
        """The name of a group's leader. Waits until there is one. Raises `ClusterError`."""
        group = self._group(gid)
        try:
            return group.names[await group.wait_leader(limit_s)]
        except trio.TooSlowError:
            raise ClusterError(f"group {gid} has no leader after {limit_s:.0f} s") from None

    async def kill(self, name: str) -> None:
        """Crash one peer, as `kill -9` does. Raises `ClusterError` if it is down."""
        group, peer = self._find(name)
        if peer not in group.peers:
            raise ClusterError(f"{name} does not run")
        kill(group, peer, KILLED)
        await trio.lowlevel.checkpoint()

    async def start(self, name: str, limit_s: float = USABLE_S) -> None:
        """Start one peer from its disk. That takes no virtual time. Raises `ClusterError` if it runs already."""
        group, peer = self._find(name)
        if peer in group.peers:
            raise ClusterError(f"{name} runs already")
        group.start(peer)
        await trio.lowlevel.checkpoint()

    async def _disk(self, name: str) -> Peer:
        group, peer = self._find(name)
        await trio.lowlevel.checkpoint()
        self._copies = self._copies or Copies()
        return self._copies.of(
            name, [one for one in self._raft_groups() if one is group or not one._gid], running=peer in group.peers
        )

    async def _stored_config(self, name: str) -> ShardConfig:
        try:
            disk = await self._disk(name)
        except DiskError as error:
            raise ClusterError(f"{name} has no configuration that can be read: {error}") from error
        with for_real():
            return read_stored_config(disk.directory, cluster_id(self._world), self._shards)

    async def _snapshot(self, gid: int, limit_s: float) -> None:
        group = self._group(gid)

        def running() -> dict[str, Node]:
            return {alive.host.name: alive.node for _, alive in sorted(group.peers.items()) if not alive.host.paused}

        async def compact(name: str, index: int, prepare: bool) -> tuple[bool, int]:
            node = running().get(name)
            return (False, 0) if node is None else node.compact_to(index, prepare)

        await snapshot_group(gid, lambda: list(running()), compact, limit_s)

    @asynccontextmanager
    async def _trap(self, name: str, point: str, occurrence: int) -> AsyncIterator[Trap]:
        group, peer = self._find(name)
        trap = SimTrap(group, peer, point, occurrence)
        with watching(group, trap.seen):
            yield trap

    def _down(self) -> dict[str, str]:
        return self._world._down
