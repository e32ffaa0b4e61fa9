"""`Simulation` and `HostCoreState`: the core state of a world and of a host, which all parts of the simulator share."""

from __future__ import annotations

import contextvars
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakKeyDictionary

import trio

from shardkv.tools.testkit.world.base.current import CURRENT_HOST
from shardkv.tools.testkit.world.base.fidelity_warnings import FidelityWarnings
from shardkv.tools.testkit.world.base.latency import HostLatency
from shardkv.tools.testkit.world.base.seeds import Trace
from shardkv.tools.testkit.world.base.virtual_time import VirtualClock

if TYPE_CHECKING:
    from shardkv.tools.testkit.world.base.clock_drift import DriftingClock


START_WALL_TIME_S = 1_800_000_000.0
"""Wall time when a world begins: 15 January 2027, 08:00 UTC."""


@dataclass(eq=False, repr=False)
class Simulation:
    """The state that all hosts of a world share: the clock, the trace, random generators, notes for the report, and
    fatal errors."""

    clock: VirtualClock
    trace: Trace
    rng: Callable[..., Random]
    note: Callable[[str], None]
    test_host: HostCoreState = field(init=False)
    """The host on which the test function itself runs."""
    nursery: trio.Nursery | None = None
    errors: list[BaseException] = field(default_factory=list)
    threads: ThreadCallHook | None = None
    """The hook that can pause simulated threads. It is None except in a sweep of pauses."""

    @property
    def is_ending(self) -> bool:
        """Whether the world is shutting down, so that all its tasks have been cancelled."""
        return self.nursery is not None and self.nursery.cancel_scope.cancel_called

    def fail(self, error: BaseException) -> None:
        """End the world with an error, even if the program catches it where it is raised."""
        self.errors.append(error)
        if self.nursery is not None:
            self.nursery.cancel_scope.cancel()


class ThreadCallHook(Protocol):
    """A hook around the calls in simulated threads, which may pause one. `sweeps.thread_points.ThreadPoints` implements
    it."""

    async def before_call(self, host: HostCoreState, name: str, *, can_be_abandoned: bool) -> None:
        """Register a sweep point just before a thread of `host` calls the function `name`, and wait if this run pauses
        there."""

    def after_call(self, host: HostCoreState) -> None:
        """Record that the function which a thread of `host` was running has ended."""


class HostPowerControl(Protocol):
    """The interface for crashing, killing and starting a host, for the modules that cannot import `Host`."""

    up: bool
    paused: bool

    def crash(self) -> None:
        """Cut the host's power, which can lose unsynced writes."""

    def kill(self) -> None:
        """Kill the host's programs. Unsynced writes are kept."""

    def start(self) -> None:
        """Switch the host on, and start its programs."""


class EventLoop(Protocol):
    """The asyncio loop of a host."""

    host: HostCoreState

    def tasks(self) -> list[Any]:
        """Return the loop's unfinished asyncio tasks."""

    def unretrieved_errors(self) -> list[tuple[BaseException, float]]:
        """Return the errors of failed tasks that nobody has awaited so far, each with the time of the failure."""

    async def run_on_trio(self, work: Callable[[], Awaitable[Any]], /) -> Any:
        """Run the Trio function `work` and return its result. Await this from a task of this asyncio loop."""


class HostCoreState:
    """The core state of one host: its tasks, clocks and random generator. Tasks and patched functions identify their
    host by it."""

    def __init__(self, simulation: Simulation, name: str, number: int, power: HostPowerControl) -> None:
        self.simulation, self.name, self.number, self.power = simulation, name, number, power
        self.rng = simulation.rng("host", name)
        self.latency = HostLatency(simulation.clock, simulation.rng("moments", name))
        self.fidelity_warnings = FidelityWarnings()
        self.speed: DriftingClock | None = None
        """The host's own clock if its speed has been set, or None if it follows the world's clock."""
        self.wall_offset_s = 0.0
        self.root: trio.lowlevel.Task | None = None
        self.generators: WeakKeyDictionary[object, None] = WeakKeyDictionary()
        """The asynchronous generators that the host's programs have started, as a weak set."""
        self.has_programs = False
        """Whether the host has any program to run when it starts."""
        self.current_folder = ""
        self.has_current_folder = True
        """Whether the host's programs may use relative paths. That costs a change of directory whenever the host gets
        to run."""
        self.on_asyncio = False
        self.loop: EventLoop | None = None
        self.after_a_step: list[Callable[[], None]] = []
        """In a sweep, these are called after each turn of a Trio task, and after each callback of the asyncio loop."""
        self.parts: dict[type, Any] = {HostCoreState: self}
        """The host's components from the higher layers, such as its ports and its files, by their class."""

    def part[T](self, kind: type[T]) -> T:
        """Return the host's component of the class `kind`."""
        found: T = self.parts[kind]
        return found

    def in_context(self, act: Callable[..., None], *args: Any) -> None:
        """Call `act(*args)` in a copy of the current context in which this is the current host, so that new tasks
        belong to it."""
        context = contextvars.copy_context()
        context.run(CURRENT_HOST.set, self)
        context.run(act, *args)

    def monotonic_s(self) -> float:
        """Return the value of `time.monotonic` on this host."""
        now = self.simulation.clock.now
        if self.latency.busy_until_s > now and CURRENT_HOST.get() is self:  # the program has just synced
            now = self.latency.busy_until_s
        return (now if self.speed is None else self.speed.to_host_time(now)) + self.latency.asleep_s

    def wall_s(self) -> float:
        """Return the value of `time.time` on this host."""
        return START_WALL_TIME_S + self.wall_offset_s + self.monotonic_s()
