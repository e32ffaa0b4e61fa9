"""What a test can do with the peers of a cluster, whether they are real processes or simulated."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from difflib import get_close_matches
from importlib import import_module
from typing import Protocol

import trio

from shardkv.config import ShardConfig
from shardkv.store.failpoints import FAILPOINTS
from shardkv.tools.cluster.errors import ClusterError, WrongCall
from shardkv.tools.cluster.local import USABLE_S
from shardkv.tools.harness.snapshots import SNAPSHOT_S
from shardkv.tools.inspect.api import Peer

REACH_S = 10.0
"""How long a peer has to reach its point when the block of `crash_at` is over."""
LOOK_S = 0.01
OCCURRENCE_MAX = 999_999_999
"""The most that the text of a failpoint can say."""

KILLED = "the test killed it"


def points() -> dict[str, str]:
    """All named points in the order of their names, each with its description."""
    import_module("shardkv.ctrler.service")  # which loads all of a peer
    return {name: FAILPOINTS[name].what for name in sorted(FAILPOINTS)}


def crashed_at(point: str) -> str:
    """Why a peer is down that has reached its point."""
    return f"it crashed at {point}, as the test asked"


def down_lines(down: dict[str, str]) -> list[str]:
    """The first lines of the report of a failed test. `down` has the reason by the name of the peer."""
    return [f"{name} is down: {why}" for name, why in sorted(down.items())]


class Trap(Protocol):
    """Crashes one peer at one point, once."""

    def has_struck(self) -> bool:
        """Whether the peer has crashed there. It may run again by now."""
        ...


class CrashableCluster(ABC):
    """The methods that `ProcessCluster` and `SimCluster` share. Peers are named `server-GROUP-PEER`."""

    def __init__(self) -> None:
        self._awaited: set[tuple[str, str]] = set()
        """The peers and points of the open blocks of `crash_at`."""

    @abstractmethod
    def addresses(self, gid: int | None = None) -> dict[str, str]:
        """The addresses of the peers by name, of one group or of all."""

    @abstractmethod
    async def leader(self, gid: int, limit_s: float = 10.0) -> str:
        """The name of a group's leader. Waits until there is one. Raises `ClusterError`."""

    @abstractmethod
    async def kill(self, name: str) -> None:
        """`kill -9` one peer. Raises `ClusterError` if it is down."""

    @abstractmethod
    async def start(self, name: str, limit_s: float = USABLE_S) -> None:
        """Start one peer from its disk, and wait until it listens, or has crashed as `crash_at` asks. Raises `ClusterError`
        if it runs already."""

    @abstractmethod
    async def _disk(self, name: str) -> Peer:
        """See `disk`."""

    @abstractmethod
    async def _stored_config(self, name: str) -> ShardConfig:
        """See `stored_config`."""

    @abstractmethod
    async def _snapshot(self, gid: int, limit_s: float) -> None:
        """See `snapshot`."""

    @abstractmethod
    def _trap(self, name: str, point: str, occurrence: int) -> AbstractAsyncContextManager[Trap]:
        """Set a trap for as long as the block runs. If it has struck, its victim has ended when the block is left."""

    @abstractmethod
    def _down(self) -> dict[str, str]:
        """The peers that are down, each with the reason."""

    async def disk(self, name: str) -> Peer:
        """The disk of a peer, whether it runs or not, as a `shardkv.disks.Peer`. Call it again to see what has changed: of
        a simulated peer it is a copy. Raises `shardkv.disks.DiskError`."""
        self._need_peer(name)
        return await self._disk(name)

    async def stored_config(self, name: str) -> ShardConfig:
        """The configuration that one controller peer would recover from its own disk, whether it runs or is dead. No peer
        is asked. A running peer may take two seconds to store that a change is committed.

        Raises `ClusterError` if `name` is no controller, or its disk has no configuration that can be read. So it does if
        the disk is damaged, or is that of another peer.
        """
        if name not in (controllers := self.addresses(0)):
            raise WrongCall(f"{name!r} is no controller: the controllers are {', '.join(controllers)}")
        return await self._stored_config(name)

    async def snapshot(self, gid: int, limit_s: float = SNAPSHOT_S) -> None:
        """Make each running peer of a group write a snapshot and compact its log, and wait until that is durable.

        The group first commits an empty entry. So a peer that is down now has to install the snapshot after its next start.
        Peers that are paused, or crash during the call, are left out. Raises `ClusterError` if no peer is running, or after
        `limit_s`, for example because the group has no majority.
        """
        __tracebackhide__ = True
        if not limit_s >= 0:
            raise WrongCall(f"limit_s={limit_s!r}: it must be 0 or more")
        await self._snapshot(gid, limit_s)

    @asynccontextmanager
    async def crash_at(
        self, name: str, point: str, *, occurrence: int = 1, limit_s: float = REACH_S
    ) -> AsyncIterator[None]:
        """While the block runs, a peer dies as by `kill -9` when it reaches a named point;
        `docs/testing/crash-points.md` lists them.
        Leaving the block waits until that has happened, at most `limit_s`.

        The peer dies the `occurrence`-th time, counted from now or from its latest start. It may be down now: then `start` it
        in the block. Raises `ClusterError` if there is no such peer or point, or if the peer does not get there.
        """
        __tracebackhide__ = True
        self._need_peer(name)
        if point not in (known := points()):
            near = get_close_matches(str(point), known)
            hint = f"did you mean {' or '.join(near)}?" if near else "docs/testing/crash-points.md lists them"
            raise WrongCall(f"there is no point {point!r}: {hint}")
        if type(occurrence) is not int or not 1 <= occurrence <= OCCURRENCE_MAX:
            raise WrongCall(f"occurrence={occurrence!r}: it must be a whole number, 1..{OCCURRENCE_MAX}")
        if not limit_s >= 0:
            raise WrongCall(f"limit_s={limit_s!r}: it must be 0 or more")
        if (name, point) in self._awaited:
            raise WrongCall(f"another block of crash_at waits for {name} at {point}")
        self._awaited.add((name, point))
        try:
            async with self._trap(name, point, occurrence) as trap:
                yield
                with trio.move_on_after(limit_s):
                    while not trap.has_struck():
                        await trio.sleep(LOOK_S)
        finally:
            self._awaited.remove((name, point))
        if not trap.has_struck():
            often = f" {occurrence} times" if occurrence > 1 else ""
            state = f"it is down: {why}" if (why := self._down().get(name)) else "it still runs"
            raise ClusterError(f"{name} has not reached {point}{often} in the block or {limit_s:g} s after it; {state}")

    def _need_peer(self, name: str) -> None:
        if name not in (names := self.addresses()):
            raise WrongCall(f"there is no peer {name!r}: the peers are {', '.join(names)}")
