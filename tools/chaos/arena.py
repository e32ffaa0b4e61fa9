"""The running system, and what faults can do to its processes and its network.

The arena remembers which members a fault may have killed. If any other member exits, that is a *finding*: a problem
that fails the run. `Arena.is_finding` can make exceptions.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import trio

from shardkv.errors import flatten_exception_group
from shardkv.tools.chaos.places import Place, SmallDisk
from shardkv.tools.chaos.system import Member, Process, System, call_user_function
from shardkv.tools.cluster.processes import ProcessError
from shardkv.tools.common.words import pluralize
from shardkv.tools.proxy import Proxy

CLIENT_HOST = "client"
"""The name of the host on which all clients are."""
RECOVERY_LIMIT_S = 40.0
"""How long the system may take to recover after a fault."""
GRACEFUL_STOP_LIMIT_S = 15.0
"""How long a member may take to shut down gracefully before it is killed."""
POLL_INTERVAL_S = 0.05


class FaultSkipped(Exception):
    """The exception by which a fault reports that it could not be injected. Such an attempt is not counted as a
    fault."""


class NotConverged(Exception):
    """The system did not recover from a fault."""


def is_unexpected_exit(member: Member, expected: bool) -> bool:
    """Return whether the exit of `member` is a finding, which by default it is unless `expected` says that a fault may
    have killed it."""
    return not expected


@dataclass
class Arena:
    """The running system under test, with the methods by which faults kill, stop, start and query its members.

    `dead` names the members that a fault may have killed. `findings` collects the problems that fail the run. `tell` is
    called with a line of text for each event.
    """

    system: System
    folder: Path
    proxy: Proxy
    rng: Random
    places: Mapping[str, Place]
    is_finding: Callable[[Member, bool], bool] = is_unexpected_exit
    """A function that decides whether a member's exit is a finding, given the member and whether a fault may have
    killed it."""
    tell: Callable[[str], None] = lambda line: None
    findings: list[str] = field(default_factory=list)
    dead: set[str] = field(default_factory=set)
    metrics: dict[str, list[float]] = field(default_factory=dict)
    """What the faults have measured, by name."""
    _hit: set[str] = field(default_factory=set, init=False)
    """The members that were killed, stopped or sent a signal in this step."""
    _leader_searches: int = field(default=0, init=False)
    _failed_leader_searches: list[str] = field(default_factory=list, init=False)
    """For each time that `some_leader` found none, the last error of `System.leader` in that wait, or ""."""
    _leader_error: str = field(default="", init=False)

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
        """Return the member called `name`."""
        return next(member for member in self.system.members if member.name == name)

    def process(self, name: str) -> Process:
        """Return the process of the member called `name`."""
        return self.member(name).process

    def busy(self) -> list[str]:
        """Return the names of the running members that write often: those outside group 0, or all running members if
        there are no such ones."""
        running = [member for member in self.system.members if member.process.is_running()]
        return [member.name for member in running if member.group] or [member.name for member in running]

    def placed(self, kind: type[Place], gid: int | None = None) -> list[str]:
        """Return the names of the members, of group `gid` or of all groups, whose data is on a `Place` of type
        `kind`."""
        return [name for name in self.names(gid) if isinstance(self.places.get(name), kind)]

    def measured(self, what: str, value_s: float) -> None:
        """Append the measurement `value_s` to the metric named `what`."""
        self.metrics.setdefault(what, []).append(value_s)

    async def leader(self, gid: int, *, but: str = "") -> str | None:
        """Return the name of the leader of group `gid`, asking its running members except `but`. Return None if they
        report no leader among themselves, or if asking fails."""
        members = [member for member in self.members(gid) if member.name != but and member.process.is_running()]
        try:
            found = await call_user_function(self.system.leader, members)
        except Exception as error:  # noqa: BLE001  # tidy: a user's method may raise anything while members are down
            cause = flatten_exception_group(error)[0]
            self._leader_error = f"{type(cause).__name__}: {cause}"
            return None
        if found in members:
            return str(found.name)
        if found is not None:
            self._leader_error = f"it returned {found!r:.80}, which is none of the members that it was given"
        return None

    async def wait_for_leader(self, gid: int, limit_s: float = 5.0) -> str | None:
        """Return the name of the leader of group `gid`, or None if none appears within `limit_s`."""
        with trio.move_on_after(limit_s if self.has_leaders else 0):
            while (found := await self.leader(gid)) is None:
                await trio.sleep(POLL_INTERVAL_S)
            return found
        return None

    async def some_leader(self, gid: int, limit_s: float = 5.0) -> str:
        """Return the name of the leader of group `gid`. Fall back to a random member if no leader appears within
        `limit_s`, or if the system cannot report leaders."""
        if self.has_leaders:
            self._leader_searches += 1
            self._leader_error = ""  # an error from before, while members were down, would mislead
            if (found := await self.wait_for_leader(gid, limit_s)) is not None:
                return found
            self._failed_leader_searches.append(self._leader_error)
        return self.rng.choice(self.names(gid))

    def _format_missing_leaders(self) -> str:
        """Say in one line how often `some_leader` has found no leader, and why. Return "" if it always found one."""
        if not (failed := self._failed_leader_searches):
            return ""
        error = next(filter(None, reversed(failed)), "").partition("\n")[0]
        return (
            f"no leader was found in {len(failed)} of {pluralize(self._leader_searches, 'attempt')}, "
            "and a fault for the leader then strikes any member; "
            + (f"the last error of `leader`: {error}" if error else "`leader` returned None, or took too long")
        )

    @property
    def has_leaders(self) -> bool:
        """Whether the system can report its leaders, that is, whether it overrides `System.leader`."""
        return type(self.system).leader is not System.leader

    # --- processes ---------------------------------------------------------------------------------------------------

    async def kill(self, names: Iterable[str]) -> None:
        """Kill these members, and wait until they are gone."""
        members = [self.member(name) for name in names]
        self.dead.update(member.name for member in members)
        self._hit.update(member.name for member in members)
        for member in members:
            await call_user_function(self.system.kill, member)
        for member in members:
            if not await member.process.wait_ended(10.0):
                raise ProcessError(f"{member.name}: still there 10 s after kill -9")

    async def start(self, names: Iterable[str]) -> None:
        """Start those of these members that are down, and wait until they listen. Raises `ProcessError`, inside an
        exception group."""
        down = [member for name in names if not (member := self.member(name)).process.is_running()]
        async with trio.open_nursery() as nursery:
            for member in down:
                nursery.start_soon(call_user_function, self.system.start, member)
        self.dead.difference_update(member.name for member in down)

    async def stop(self, name: str) -> None:
        """Shut the member `name` down gracefully, and kill it if that takes longer than `GRACEFUL_STOP_LIMIT_S`. Raises
        `ProcessError` if it is not running."""
        member = self.member(name)
        if not member.process.is_running():
            raise ProcessError(f"{name} does not run")
        self.dead.add(name)
        self._hit.add(name)
        await call_user_function(self.system.stop, member)
        if not await member.process.wait_ended(GRACEFUL_STOP_LIMIT_S):
            await self.kill([name])

    async def start_dead(self) -> None:
        """Start all members that are down. Record a finding for each exit that `is_finding` counts as one."""
        down = [name for name in self.names() if not self.process(name).is_running()]
        self._report_unexpected_exits(down)
        for name in down:
            # Remove the filler first, because a member may be unable to start on a full disk.
            if isinstance(place := self.places.get(name), SmallDisk):
                place.empty()
        await self.start(down)

    def check_exit_codes(self) -> None:
        """Check the exit codes after the system has been shut down, and record a finding for each member that exited
        unexpectedly."""
        asked = (None, 0, -signal.SIGTERM, -signal.SIGKILL)
        self._report_unexpected_exits([name for name in self.names() if self.process(name).exit_code() not in asked])

    def _report_unexpected_exits(self, down: Sequence[str]) -> None:
        for name in down:
            process = self.process(name)
            if self.is_finding(self.member(name), name in self.dead):
                code, words = process.exit_code(), process.last_words()
                self.findings.append(f"{name} ended by itself, exit code {code}: {words}")

    def signal(self, name: str, number: signal.Signals) -> None:
        """Send the signal `number` to the member `name`."""
        self._hit.add(name)
        self.process(name).signal(number)

    async def wait_dead(self, name: str, limit_s: float) -> bool:
        """Mark the member `name` as expected to die, wait up to `limit_s` for its exit, and return whether it has
        exited."""
        self.dead.add(name)
        return await self.process(name).wait_ended(limit_s)

    async def converge(self, limit_s: float = RECOVERY_LIMIT_S) -> float:
        """Wait until the system has recovered: all members run, and it says that it is ready. Returns how long that
        took. Raises `NotConverged`."""
        begun = trio.current_time()
        waits_for = "it is not ready"
        with trio.move_on_after(limit_s):
            while True:
                # Do this in every round, because a member may die of a fault only some time later.
                await self.start_dead()
                waits_for = await self._why_not_ready()
                if not waits_for:
                    self.dead.clear()
                    return trio.current_time() - begun
                await trio.sleep(POLL_INTERVAL_S)
        raise NotConverged(f"not as it was {limit_s:.0f} s after the faults ended: {waits_for}")

    async def _why_not_ready(self) -> str:
        try:
            return "" if await call_user_function(self.system.ready) else "it is not ready"
        except Exception as error:  # noqa: BLE001  # tidy: a user's method may raise anything while members are down
            return str(flatten_exception_group(error)[0]) or repr(error)
