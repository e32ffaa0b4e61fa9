"""What a test can do with the peers of a cluster. Each call is checked here, for real and simulated peers alike."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from typing import Any, Literal

import trio

import shardkv
from shardkv.config import ShardConfig
from shardkv.ctrler.api import ControllerClient
from shardkv.peer.admin import STATUS_S
from shardkv.store.engine import CorruptRecord
from shardkv.store.records import open_record
from shardkv.tools.cluster.cut_file import Cuts
from shardkv.tools.cluster.errors import ClusterError, WrongCall
from shardkv.tools.cluster.local import USABLE_S
from shardkv.tools.cluster.procedures.replacement import REPLACE_S
from shardkv.tools.harness.crash_points import LOOK_S, OCCURRENCE_MAX, REACH_S, Trap, points
from shardkv.tools.harness.fault_log import FaultLog
from shardkv.tools.harness.progress import Progress, followed_leader
from shardkv.tools.harness.snapshots import SNAPSHOT_S
from shardkv.tools.inspect.api import Disks, Peer

State = Literal["running", "paused", "down"]


class Cluster(ABC):
    """The cluster of a test with `shardkv_both`, and the base class of `ProcessCluster` and `SimCluster`.

    Peers are named `server-GROUP-PEER`, and group 0 are the controllers. A call raises `ClusterError` if there is no such
    peer or group, if the peer is not in the state that the call needs, or after `limit_s` seconds.
    """

    def __init__(self) -> None:
        self._faults = FaultLog()
        self._cuts = Cuts()
        self._service = True
        """Whether group 0 are controllers."""
        self._has_ended = False
        self._awaited: set[tuple[str, str]] = set()
        """The peers and points of the open blocks of `crash_at`."""

    @abstractmethod
    def addresses(self, gid: int | None = None) -> dict[str, str]:
        """The addresses of the peers by name, of one group or of all."""

    @property
    @abstractmethod
    def controllers(self) -> Sequence[str]:
        """The addresses of the controllers, for `shardkv.connect`."""

    def client(self, **options: Any) -> AbstractAsyncContextManager[shardkv.Client]:
        """Connect a client: `async with cluster.client() as kv`. The options are those of `shardkv.connect`."""
        return shardkv.connect(list(self.controllers), **options)

    @abstractmethod
    def controller_client(self) -> ControllerClient:
        """A client of the controller peers, which adds and removes groups and moves shards. It needs no closing."""

    def sweep_from_here(self) -> None:  # noqa: B027
        """Tell `sim_cluster_sweep` that the test so far was preparation. Real peers are not swept, and ignore this."""

    # --- waiting -----------------------------------------------------------------------------------------------------

    async def leader(self, gid: int, limit_s: float = 10.0) -> str:
        """The name of a group's leader. Waits until there is one that is not paused, nor cut off from its majority by
        `isolate` or `partition`. With `shardkv_both` that majority must also be running."""
        __tracebackhide__ = True
        if not (self._faults.strict or any(self._cuts)):
            claimant = await self._leader(gid, limit_s)
            if self._state(claimant) != "paused":
                return claimant
        self._need_group(gid)
        with _limit(limit_s):
            while (found := followed_leader(await self._progress(self._running(gid)), self._reaches)) is None:
                await trio.sleep(STATUS_S)
            return found
        raise ClusterError(f"group {gid} has no leader after {limit_s:g} s")

    async def settle(self, *gids: int, limit_s: float = 30.0) -> None:
        """Wait until the running peers that reach their leader have stored its changes, in these groups or in all. This
        ends no fault, and fails if one of the groups has no leader.

        Without `gids`, it first waits for a running change of the configuration, unless the controllers' leader is cut off
        from another leader. Clients may go on writing: their later writes are not waited for.
        """
        __tracebackhide__ = True
        for gid in gids:
            self._need_group(gid)
        late = ["no peer has answered"]
        with _limit(limit_s):
            if not gids and self._service:
                control = self.controller_client()
                while True:
                    leaders = await self._stored(self._gids(), late, leaders_only=True)
                    late[:] = ["a change of the configuration has not ended"]
                    is_cut = not all(self._reaches(leaders[0], other) for other in leaders.values())
                    if is_cut or (await control.routing(deadline_s=None)).next is None:
                        break
            await self._stored(gids or self._gids(), late)
            return
        raise ClusterError(f"the cluster has not settled after {limit_s:g} s: {'; '.join(late)}")

    async def _stored(self, gids: Sequence[int], late: list[str], *, leaders_only: bool = False) -> dict[int, str]:
        """Wait until each leader's log is stored, and return the leaders. Meanwhile `late` says what is missing."""
        goals: dict[tuple[int, ...], int] = {}
        while True:
            await trio.sleep(STATUS_S)  # first, or a peer might repeat a status from before the call
            running = {gid: self._running(gid) for gid in sorted(gids)}
            found = await self._progress([name for names in running.values() for name in names])
            leaders, steps = {}, 0
            late.clear()
            for gid, names in running.items():
                leader = followed_leader({name: found[name] for name in names if name in found}, self._reaches)
                if leader is None:
                    late.append(f"group {gid} has no leader")
                    continue
                leaders[gid] = leader
                if gid == 0 and self._service:  # after a change the controllers clean up, which renews all goals
                    steps = found[leader].last
                goal = goals.setdefault((gid, found[leader].term, steps), found[leader].last)
                for name in () if leaders_only else filter(partial(self._reaches, leader), names):
                    if (its := found.get(name)) is None or its.recovering or its.snapshot < goal:
                        late.append(f"{name} has not stored entry {goal} ({its or 'it does not answer'})")
            if not late:
                return leaders

    # --- processes ---------------------------------------------------------------------------------------------------

    async def kill(self, name: str) -> None:
        """`kill -9` one peer. The other peers see its connections close."""
        __tracebackhide__ = True
        with self._fault("kill", name, is_up=True):
            await self._kill(name)

    async def stop(self, name: str) -> None:
        """Let one peer hand over leadership, store what it has applied, and end."""
        __tracebackhide__ = True
        with self._fault("stop", name, is_up=True):
            await self._stop(name)

    async def power_cut(self, name: str) -> None:
        """One peer dies, and the other peers hear only silence. No write to its log or state is torn or taken back."""
        __tracebackhide__ = True
        with self._fault("power_cut", name, is_up=True):
            await self._power_cut(name)

    async def start(self, name: str, limit_s: float = USABLE_S) -> None:
        """Start one peer from its disk. Returns when it runs, or has crashed as `crash_at` asks. Outside of `shardkv_both`,
        a process that does not start raises `ProcessError`."""
        __tracebackhide__ = True
        with self._fault("start", name):
            self._need_disk(name)
            await self._start(name, limit_s)

    def pause(self, name: str) -> None:
        """Stop the process of a peer for a while (SIGSTOP)."""
        __tracebackhide__ = True
        with self._fault("pause", name, is_up=True):
            self._pause(name)

    def resume(self, name: str) -> None:
        """Continue the process of a peer (SIGCONT)."""
        __tracebackhide__ = True
        with self._fault("resume", name, is_up=True):
            if self._faults.strict and f"pause {name}" not in self._faults.lines:  # a sweep may have ended the pause
                raise ClusterError(f"{name} runs: the test has not paused it")
            self._resume(name)

    def crash_at(
        self, name: str, point: str, *, occurrence: int = 1, limit_s: float = REACH_S
    ) -> AbstractAsyncContextManager[None]:
        """While the block runs, a peer dies as by `kill -9` when it reaches a named point;
        `docs/testing/crash-points.md` lists them.
        Leaving the block waits until that has happened, at most `limit_s`.

        The peer dies the `occurrence`-th time, counted from now or from its latest start. It may be down now: then `start` it
        in the block. Raises `ClusterError` if there is no such peer or point, or if the peer does not get there.
        """
        return self._faults.must_enter("crash_at", partial(self._crash_at, name, point, occurrence, limit_s))

    @asynccontextmanager
    async def _crash_at(self, name: str, point: str, occurrence: int, limit_s: float) -> AsyncIterator[None]:
        __tracebackhide__ = True
        self._need_peer(name)
        if point not in (known := points()):
            near = get_close_matches(str(point), known)
            hint = f"did you mean {' or '.join(near)}?" if near else "docs/testing/crash-points.md lists them"
            raise WrongCall(f"there is no point {point!r}: {hint}")
        if type(occurrence) is not int or not 1 <= occurrence <= OCCURRENCE_MAX:
            raise WrongCall(f"occurrence={occurrence!r}: it must be a whole number, 1..{OCCURRENCE_MAX}")
        _limit(limit_s)
        if self._faults.strict and self._state(name) == "paused":
            raise ClusterError(f"{name} cannot take a crash point: it is paused")
        if (name, point) in self._awaited:
            raise WrongCall(f"another block of crash_at waits for {name} at {point}")
        self._awaited.add((name, point))
        try:
            async with self._trap(name, point, occurrence) as trap:
                lines, place = self._faults.lines, len(self._faults.lines)
                lines.append(f"crash_at {name} {point}")
                try:
                    yield
                    with trio.move_on_after(limit_s):
                        while not trap.has_struck():
                            await trio.sleep(LOOK_S)
                except BaseException as error:  # tidy: raises it again; the test may catch it, or be cancelling a task
                    if self._faults.strict and not trap.has_struck():
                        how = f"{type(error).__name__} ended the block before {name} reached {point}"
                        self._faults.missed.append(f"crash_at() had no effect: {how}")
                    raise
                finally:
                    lines[place] += "" if trap.has_struck() else " (not reached)"
        finally:
            self._awaited.remove((name, point))
        if not trap.has_struck():
            often = f" {occurrence} times" if occurrence > 1 else ""
            state = f"it is down: {why}" if (why := self._down().get(name)) else "it still runs"
            raise ClusterError(f"{name} has not reached {point}{often} in the block or {limit_s:g} s after it; {state}")

    # --- cuts --------------------------------------------------------------------------------------------------------

    def isolate(self, name: str) -> None:
        """Cut a peer off from all other peers, also from later ones, until `heal`. Clients still reach it."""
        __tracebackhide__ = True
        with self._fault("isolate", name):
            self._cut(self._cuts._replace(isolated=(*self._cuts.isolated, name)))

    def partition(self, *sides: Iterable[str]) -> None:
        """Cut the links between peers of different sides, until `heal` or the next `partition`. A side is a name or
        several. Clients, and peers that are on no side, still reach all."""
        __tracebackhide__ = True
        parts = [list(side) if isinstance(side, Iterable) and not isinstance(side, str) else [side] for side in sides]
        for name in (names := [name for part in parts for name in part]):
            self._need_peer(name)
        if len(parts) < 2 or not all(parts) or len(set(names)) < len(names):
            raise WrongCall("a partition needs two or more sides, each with peers of its own")
        with self._fault(f"partition {' | '.join(map(', '.join, parts))}", names[0], named=False):
            self._cut(self._cuts._replace(sides=parts))

    def heal(self) -> None:
        """End the cuts of `isolate` and `partition`."""
        if any(self._cuts):
            self._cut(Cuts())
        self._faults.lines.append("heal")

    def _reaches(self, one: str, other: str) -> bool:
        return not self._cuts.separate(one, other)

    # --- disks -------------------------------------------------------------------------------------------------------

    async def wipe(self, name: str) -> None:
        """Erase the disk of a peer that is down. It cannot start until `replace`."""
        __tracebackhide__ = True
        with self._fault("wipe", name, is_up=False):
            self._need_disk(name)
            self._wipe(name)
        await trio.lowlevel.checkpoint()

    async def damage(self, name: str) -> None:
        """Flip a bit in the last log entry of a peer that is down, so that its checksum fails as after a torn write."""
        __tracebackhide__ = True

        def flipped(key: bytes, record: bytes) -> bytes:
            try:
                open_record("entries", key, record)
            except CorruptRecord:  # a second flip would repair it
                raise ClusterError(f"the last entry of {name} is damaged already") from None
            return record[:-1] + bytes([record[-1] ^ 1])

        with self._fault("damage", name, is_up=False):
            self._need_disk(name)
            if not self._change_last_entry(name, flipped):
                raise ClusterError(f"the log of {name} has no entry to damage: write something after the last snapshot")
        await trio.lowlevel.checkpoint()

    async def replace(self, name: str, limit_s: float = REPLACE_S) -> None:
        """Give a peer that is down an empty disk and start it, like `shardkv peer replace`. A majority of its group must
        agree without it; otherwise it keeps its old disk. Waits until the peer may vote, unless a fault holds that up."""
        __tracebackhide__ = True
        with self._fault("replace", name, is_up=False):
            await self._replace(name, limit_s)
            gid = next(gid for gid in self._gids() if name in self.addresses(gid))
            with _limit(limit_s) as limit:
                while name in (up := self._running(gid)) and 2 * (len(up) - 1) > len(self.addresses(gid)):
                    its = (await self._progress([name])).get(name)
                    if (its and not its.recovering) or not all(self._reaches(name, one) for one in up):
                        break
                    await trio.sleep(STATUS_S)
            if limit.cancelled_caught:
                raise ClusterError(f"the new disk of {name} is not filled after {limit_s:g} s")

    @abstractmethod
    async def disks(self) -> Disks:
        """The disks of all peers, as a `shardkv.disks.Disks`. Those of simulated peers are copies."""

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
        Peers that are paused, are cut off from the leader, or crash during the call, are left out. Raises `ClusterError`
        if no peer is running, or after `limit_s`, for example because the group has no majority.
        """
        __tracebackhide__ = True
        _limit(limit_s)
        self._need_group(gid)
        leader = await self.leader(gid, limit_s) if any(self._cuts) else ""
        self._faults.lines.append(f"snapshot of group {gid}")
        await self._snapshot(gid, limit_s, [one for one in self.addresses(gid) if self._cuts.separate(leader, one)])

    # --- checks ------------------------------------------------------------------------------------------------------

    def _need_peer(self, name: str) -> None:
        __tracebackhide__ = True
        if name not in (names := list(self.addresses())):
            raise WrongCall(f"there is no peer {name!r}: the peers are {', '.join(names)}")

    def _need_group(self, gid: int) -> None:
        __tracebackhide__ = True
        if gid not in (gids := self._gids()):
            raise WrongCall(f"there is no group {gid!r}: the groups are {', '.join(map(str, gids))}")

    def _need_disk(self, name: str) -> None:
        __tracebackhide__ = True
        if not self._has_disk(name):
            raise ClusterError(
                f"the disk of {name} is missing or empty: `await cluster.replace({name!r})` makes a new one"
            )

    @contextmanager
    def _fault(self, call: str, name: str, *, is_up: bool | None = None, named: bool = True) -> Iterator[None]:
        """Check that a peer exists and `is_up` or not, and put the call into the report."""
        __tracebackhide__ = True
        self._need_peer(name)
        if self._has_ended:
            raise WrongCall("the cluster has ended with its `async with` block")
        if is_up is (self._state(name) == "down"):
            raise ClusterError(f"{name} does not run" if is_up else f"{name} runs: kill or stop it before `{call}`")
        lines, place, line = self._faults.lines, len(self._faults.lines), f"{call} {name}" if named else call
        lines.append(f"{line} (not finished)")
        yield
        lines[place] = line

    def _running(self, gid: int | None = None) -> list[str]:
        return [name for name in self.addresses(gid) if self._state(name) == "running"]

    # --- what each kind of cluster does in its own way ---------------------------------------------------------------

    @abstractmethod
    def _gids(self) -> list[int]: ...

    @abstractmethod
    def _state(self, name: str) -> State: ...

    @abstractmethod
    def _down(self) -> dict[str, str]:
        """The peers that are down, each with the reason."""

    @abstractmethod
    async def _progress(self, names: Sequence[str]) -> dict[str, Progress]:
        """Of those of these running peers that answer."""

    @abstractmethod
    async def _leader(self, gid: int, limit_s: float) -> str:
        """The peer that claims to lead in the latest term."""

    @abstractmethod
    async def _kill(self, name: str) -> None: ...

    @abstractmethod
    async def _stop(self, name: str) -> None: ...

    @abstractmethod
    async def _power_cut(self, name: str) -> None: ...

    @abstractmethod
    async def _start(self, name: str, limit_s: float) -> None: ...

    @abstractmethod
    async def _replace(self, name: str, limit_s: float) -> None: ...

    @abstractmethod
    def _pause(self, name: str) -> None: ...

    @abstractmethod
    def _resume(self, name: str) -> None: ...

    @abstractmethod
    def _wipe(self, name: str) -> None: ...

    @abstractmethod
    def _trap(self, name: str, point: str, occurrence: int) -> AbstractAsyncContextManager[Trap]:
        """Set a trap for as long as the block runs. If it has struck, its victim has ended when the block is left."""

    @abstractmethod
    def _cut(self, cuts: Cuts) -> None:
        """Put these cuts into force, and into `_cuts`."""

    @abstractmethod
    def _has_disk(self, name: str) -> bool: ...

    @abstractmethod
    def _change_last_entry(self, name: str, change: Callable[[bytes, bytes], bytes]) -> bool:
        """Store `change(key, record)` in its place, with no new checksum. False if the log is empty."""

    @abstractmethod
    def _all_disks(self) -> Path:
        """A directory with the disks of all peers as they are now."""

    @abstractmethod
    async def _disk(self, name: str) -> Peer: ...

    @abstractmethod
    async def _stored_config(self, name: str) -> ShardConfig: ...

    @abstractmethod
    async def _snapshot(self, gid: int, limit_s: float, left_out: Sequence[str]) -> None: ...


def _limit(limit_s: float) -> trio.CancelScope:
    if not limit_s >= 0:
        raise WrongCall(f"limit_s={limit_s!r}: it must be 0 or more")
    return trio.move_on_after(limit_s)
