"""The running system, and what faults can do to its processes and its network.

The arena remembers which members a fault may have killed. If any other member ends, that is a finding.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import trio

from shardkv.errors import leaves
from shardkv.tools.chaos.places import Place, SmallDisk
from shardkv.tools.chaos.system import Member, Process, System, call
from shardkv.tools.cluster.processes import ProcessError
from shardkv.tools.proxy import Proxy

CLIENT = "client"
"""The name of the host on which all clients are."""
CONVERGED_S = 40.0
"""How long the system may take to recover after a fault."""
STOPPED_S = 15.0
"""How long a member may take to end in good order. Then it is killed."""
ASK_S = 0.05


class FaultSkipped(Exception):
    """The fault could not happen. It does not count."""


class NotConverged(Exception):
    """The system did not recover from a fault."""


def is_unexpected_exit(member: Member, expected: bool) -> bool:
    """Whether it is a finding that a member has ended. `expected`: a fault may have killed it."""
    return not expected


@dataclass
class Arena:
    """A running system. `dead` are the members that a fault may have killed. `tell` gets a line for each event."""

    system: System
    folder: Path
    proxy: Proxy
    rng: Random
    places: Mapping[str, Place]
    is_finding: Callable[[Member, bool], bool] = is_unexpected_exit
    """See `is_unexpected_exit`."""
    tell: Callable[[str], None] = lambda line: None
    findings: list[str] = field(default_factory=list)
    dead: set[str] = field(default_factory=set)
    metrics: dict[str, list[float]] = field(default_factory=dict)
    """What the faults have measured, by name."""
    _hit: set[str] = field(default_factory=set, init=False)
    """The members that were killed, stopped or sent a signal in this step."""

    # --- who is there ------------------------------------------------------------------------------------------------

    @property
    def gids(self) -> list[int]:
        """The numbers of all groups."""
        return sorted({member.group for member in self.system.members})

    def members(self, gid: int | None = None) -> list[Member]:
        """The members of a group, or all members."""
        return [member for member in self.system.members if gid in (None, member.group)]

    def names(self, gid: int | None = None) -> list[str]:
        """The names of the members of a group, or of all members."""
        return [member.name for member in self.members(gid)]

    def member(self, name: str) -> Member:
        """The member of this name."""
        return next(member for member in self.system.members if member.name == name)

    def process(self, name: str) -> Process:
        """The process of a member."""
        return self.member(name).process

    def busy(self) -> list[str]:
        """Running members that write often: those of groups above 0, if there are any."""
        running = [member for member in self.system.members if member.process.is_running()]
        return [member.name for member in running if member.group] or [member.name for member in running]

    def placed(self, kind: type[Place], gid: int | None = None) -> list[str]:
        """The members whose data is in this kind of place."""
        return [name for name in self.names(gid) if isinstance(self.places.get(name), kind)]

    def measured(self, what: str, value_s: float) -> None:
        """Record a measurement."""
        self.metrics.setdefault(what, []).append(value_s)

    async def leader(self, gid: int, *, but: str = "") -> str | None:
        """The leader of a group. None if there is none, or if nobody says so. `but` is not asked."""
        members = [member for member in self.members(gid) if member.name != but and member.process.is_running()]
        try:
            found = await call(self.system.leader, members)
        except Exception:  # noqa: BLE001  # tidy: a user's method may raise anything while members are down
            return None
        return found.name if found in members else None

    async def some_leader(self, gid: int, limit_s: float = 5.0) -> str:
        """The leader of a group. If there is none after `limit_s`, or if the system has none, any of its members."""
        with trio.move_on_after(limit_s if self.has_leaders else 0):
            while (found := await self.leader(gid)) is None:
                await trio.sleep(ASK_S)
            return found
        return self.rng.choice(self.names(gid))

    @property
    def has_leaders(self) -> bool:
        """Whether the system can say who leads."""
        return type(self.system).leader is not System.leader

    # --- processes ---------------------------------------------------------------------------------------------------

    async def kill(self, names: Iterable[str]) -> None:
        """Kill these members, and wait until they are gone."""
        members = [self.member(name) for name in names]
        self.dead.update(member.name for member in members)
        self._hit.update(member.name for member in members)
        for member in members:
            await call(self.system.kill, member)
        for member in members:
            if not await member.process.wait_ended(10.0):
                raise ProcessError(f"{member.name}: still there 10 s after kill -9")

    async def start(self, names: Iterable[str]) -> None:
        """Start those of these members that are down, and wait until they listen. Raises `ProcessError`."""
        down = [member for name in names if not (member := self.member(name)).process.is_running()]
        async with trio.open_nursery() as nursery:
            for member in down:
                nursery.start_soon(call, self.system.start, member)
        self.dead.difference_update(member.name for member in down)

    async def stop(self, name: str) -> None:
        """Let a member end in good order. If it takes too long, it is killed. Raises `ProcessError` if it does not run."""
        member = self.member(name)
        if not member.process.is_running():
            raise ProcessError(f"{name} does not run")
        self.dead.add(name)
        self._hit.add(name)
        await call(self.system.stop, member)
        if not await member.process.wait_ended(STOPPED_S):
            await self.kill([name])

    async def start_dead(self) -> None:
        """Start all members that are down. If no fault has killed one, that is a finding."""
        down = [name for name in self.names() if not self.process(name).is_running()]
        self._report_unexpected_exits(down)
        for name in down:
            if isinstance(place := self.places.get(name), SmallDisk):
                place.empty()
        await self.start(down)

    def look_at_the_ended(self) -> None:
        """After the end of the system: record a finding for each member that ended in another way than it should."""
        asked = (None, 0, -signal.SIGTERM, -signal.SIGKILL)
        self._report_unexpected_exits([name for name in self.names() if self.process(name).exit_code() not in asked])

    def _report_unexpected_exits(self, down: Sequence[str]) -> None:
        for name in down:
            process = self.process(name)
            if self.is_finding(self.member(name), name in self.dead):
                code, words = process.exit_code(), process.last_words()
                self.findings.append(f"{name} ended by itself, exit code {code}: {words}")

    def signal(self, name: str, number: signal.Signals) -> None:
        """Send a signal."""
        self._hit.add(name)
        self.process(name).signal(number)

    async def wait_dead(self, name: str, limit_s: float) -> bool:
        """Wait until a member has ended, which is expected. Returns whether it has."""
        self.dead.add(name)
        return await self.process(name).wait_ended(limit_s)

    async def converge(self, limit_s: float = CONVERGED_S) -> float:
        """Wait until the system has recovered: all members run, and it says that it is ready. Returns how long that took.
        Raises `NotConverged`."""
        begun = trio.current_time()
        waits_for = "it is not ready"
        with trio.move_on_after(limit_s):
            while True:
                await self.start_dead()
                waits_for = await self._why_not_ready()
                if not waits_for:
                    self.dead.clear()
                    return trio.current_time() - begun
                await trio.sleep(ASK_S)
        raise NotConverged(f"not as it was {limit_s:.0f} s after the faults ended: {waits_for}")

    async def _why_not_ready(self) -> str:
        try:
            return "" if await call(self.system.ready) else "it is not ready"
        except Exception as error:  # noqa: BLE001  # tidy: a user's method may raise anything while members are down
            return str(leaves(error)[0]) or repr(error)
