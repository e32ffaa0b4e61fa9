"""What all parts of the simulator know of a world and of a host."""

from __future__ import annotations

import contextvars
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING, Any, Protocol, TypeVar
from weakref import WeakKeyDictionary

import trio

from shardkv.tools.testkit.world.base.current import HOST
from shardkv.tools.testkit.world.base.fidelity_warnings import FidelityWarnings
from shardkv.tools.testkit.world.base.latency import HostLatency
from shardkv.tools.testkit.world.base.seeds import Trace
from shardkv.tools.testkit.world.base.virtual_time import VirtualClock

if TYPE_CHECKING:
    from shardkv.tools.testkit.world.base.clock_drift import DriftingClock

T = TypeVar("T")

WALL_S = 1_800_000_000.0
"""Wall time when a world begins: 15 January 2027, 08:00 UTC."""


@dataclass(eq=False, repr=False)
class Simulation:
    """What the hosts of a world share: time, chance, the report, and the end."""

    clock: VirtualClock
    trace: Trace
    rng: Callable[..., Random]
    note: Callable[[str], None]
    here: System = field(init=False)
    """The test's own host."""
    nursery: trio.Nursery | None = None
    errors: list[BaseException] = field(default_factory=list)
    threads: ThreadWatcher | None = None
    """Only in a sweep of pauses."""

    @property
    def is_ending(self) -> bool:
        """Whether all its tasks are cancelled."""
        return self.nursery is not None and self.nursery.cancel_scope.cancel_called

    def fail(self, error: BaseException) -> None:
        """End the world with an error, even if the program catches it where it is raised."""
        self.errors.append(error)
        if self.nursery is not None:
            self.nursery.cancel_scope.cancel()


class ThreadWatcher(Protocol):
    """What may pause a thread: `sweeps.thread_points.ThreadPoints`."""

    async def before_call(self, host: System, name: str, *, can_be_abandoned: bool) -> None:
        """Offer the point before a thread calls the function `name`. Wait only if the pause strikes there."""

    def after_call(self, host: System) -> None:
        """Note that this function has ended."""


class PowerSwitch(Protocol):
    """The switches of a host, as a test sees them."""

    up: bool
    paused: bool

    def crash(self) -> None:
        """Cut the power."""

    def kill(self) -> None:
        """End its programs."""

    def start(self) -> None:
        """Switch it on, and start its programs."""


class EventLoop(Protocol):
    """The asyncio loop of a host."""

    host: System

    def tasks(self) -> list[Any]:
        """Those that have not ended."""

    def unretrieved_errors(self) -> list[tuple[BaseException, float]]:
        """Return the errors of failed tasks that nobody has awaited so far, each with the time of the failure."""

    async def run_on_trio(self, work: Callable[[], Awaitable[Any]], /) -> Any:
        """Await a function of Trio in one of them."""


class System:
    """The tasks, clocks and chance of one host. Each task and each stand-in knows its host by this object."""

    def __init__(self, simulation: Simulation, name: str, number: int, power: PowerSwitch) -> None:
        self.simulation, self.name, self.number, self.power = simulation, name, number, power
        self.rng = simulation.rng("host", name)
        self.pace = HostLatency(simulation.clock, simulation.rng("moments", name))
        self.doubts = FidelityWarnings()
        self.speed: DriftingClock | None = None
        """Its clocks, if they do not run as fast as the world's."""
        self.wall_offset_s = 0.0
        self.root: trio.lowlevel.Task | None = None
        self.generators: WeakKeyDictionary[object, None] = WeakKeyDictionary()
        """The asynchronous ones that its programs have begun."""
        self.has_programs = False
        """Whether a start runs any."""
        self.current_folder = ""
        self.has_current_folder = True
        """Whether its programs may use relative paths. That costs a system call whenever it is their turn."""
        self.on_asyncio = False
        self.loop: EventLoop | None = None
        self.after_a_step: list[Callable[[], None]] = []
        """In a sweep, these are called after each turn of a Trio task, and after each callback of the asyncio loop."""
        self.parts: dict[type, Any] = {System: self}
        """What the folders above keep for this host, by its class."""

    def part(self, kind: type[T]) -> T:
        """One of its `parts`."""
        found: T = self.parts[kind]
        return found

    def in_context(self, act: Callable[..., None], *args: Any) -> None:
        """Start a task that belongs to this host, whoever calls."""
        context = contextvars.copy_context()
        context.run(HOST.set, self)
        context.run(act, *args)

    def monotonic_s(self) -> float:
        """What `time.monotonic` says there."""
        now = self.simulation.clock.now
        if self.pace.busy_until_s > now and HOST.get() is self:  # the program has just synced
            now = self.pace.busy_until_s
        return (now if self.speed is None else self.speed.to_host_time(now)) + self.pace.asleep_s

    def wall_s(self) -> float:
        """What `time.time` says there."""
        return WALL_S + self.wall_offset_s + self.monotonic_s()
