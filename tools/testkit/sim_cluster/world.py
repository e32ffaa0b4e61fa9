"""A simulated world: its clock, network, disks, hosts and trace. `simulate` runs a function in one.

The same seed always gives the same run. Trio's scheduler has a seed, and each purpose has random numbers of its own,
so that one more draw does not change all others. Nothing that can reach a message depends on the order of a set.
"""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from random import Random
from typing import Any

import trio

from shardkv.errors import flatten_exception_group
from shardkv.peer.settings import DEFAULT_UNDO_LOG_BYTES
from shardkv.raftlog.types import Entry
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.store.segments import MemoryFiles
from shardkv.tools.cluster.errors import WrongCall
from shardkv.tools.common.cuts import Link
from shardkv.tools.common.scheduler import seeded_scheduler
from shardkv.tools.testkit.audit.results import OPEN_CHECKS_POLL_S, OPEN_CHECKS_TIMEOUT_S, AuditResults
from shardkv.tools.testkit.harness.crash_points import format_down_peers
from shardkv.tools.testkit.harness.fault_log import FaultLog
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions, SimWriter
from shardkv.tools.testkit.sim_cluster.invariants import InvariantMonitor
from shardkv.tools.testkit.sim_cluster.network import RELIABLE, NetConditions, SimHost, SimNetwork
from shardkv.tools.testkit.sim_cluster.tcp import TcpNetwork
from shardkv.tools.testkit.world import World
from shardkv.tools.testkit.world.base import hangs
from shardkv.tools.testkit.world.base.seeds import Trace as Trace
from shardkv.tools.testkit.world.base.seeds import sub_rng as sub_rng
from shardkv.tools.testkit.world.base.virtual_time import run_virtual
from shardkv.tools.testkit.world.faults import FaultPeriod, why_no_fault_was_tested

START_WALL_TIME_MS = 1_800_000_000_000
"""The wall time at virtual time 0, in ms."""

HANG_REPORT_AT_TIME_LIMIT_SHARE = 1 - 1e-9
"""The share of a test's time limit at which its waiting tasks are recorded for the report. At the limit itself they are
cancelled."""

MAX_NOTES_SHOWN = 20
"""How many notes the report of a failed test shows."""


class CrashedDuringStart(BaseException):
    """The exception that aborts a peer's startup code when the peer is crashed in the middle of it."""


class SimWorld:
    """A simulated world. `simulate` creates it. Tests use `now`, `rng`, `net` and `cut`."""

    def __init__(self, seed: int, nursery: trio.Nursery, net: SimNetwork, disk: DiskConditions) -> None:
        self.seed = seed
        self._nursery = nursery
        self._time_limit = trio.CancelScope()
        """The scope of the world's time limit, if `simulate` has set one."""
        self._trace = Trace()
        self.net = net
        self.net.on_event = self._trace.add
        self._disk_conditions = disk
        self._disks: dict[tuple[str, str], MemoryDisk] = {}
        self._cut_entries: dict[str, list[Sequence[Entry]]] = {}
        """For each host, the entries that each repair has cut from its log (`shardkv.peer.cut_entries`)."""
        self._pasts: dict[str, MemoryFiles] = {}
        self._past_bytes = DEFAULT_UNDO_LOG_BYTES
        self._clocks: dict[str, Callable[[], float]] = {}
        """The monotonic clocks of hosts whose clock runs too fast or too slow."""
        self.wall_offsets_s: dict[str, float] = {}
        """By how much the wall clocks of hosts are wrong, by their names. They also drift like the monotonic clocks."""
        self.now: Callable[[], float] = self.net.clock.current_time
        """The virtual time in seconds. This is the clock's own method, because it is called very often."""
        self._turns_at_once = False
        """Whether a peer processes each message as soon as it arrives, like a real peer. Otherwise it first collects
        all messages that arrive at the same time."""
        self._watch: InvariantMonitor | None = None
        """The monitor that checks each step of the peers that start after it is set, except those of copied groups
        (`SimGroup._start_copy`). None for no checks."""
        self._audit: AuditResults | None = None
        """The collector of audit results for peer restarts. If it is None, restarts are not audited."""
        self._story: list[tuple[float, str]] = []
        """The lines that `note` has added, each with its virtual time."""
        self._boots: dict[str, int] = {}
        self._starting: str | None = None
        """The name of the peer whose startup code is currently running, or None."""
        self._on_prepared: Callable[[], None] = lambda: None
        """See `SimCluster.sweep_from_here`."""
        self._on_bug: Callable[[str, Exception], None] = lambda host, error: None
        """A callback that gets the name of a `TcpHost` and an uncaught exception of a program on it, before that
        exception ends the world."""
        self._after_start: list[Callable[[], None]] = []
        self._down: dict[str, str] = {}
        """Why peers are down, by their names."""
        self._faults = FaultLog()
        self._fault_periods: list[FaultPeriod] = []
        self._changed_copies: Callable[[str], list[str]] = lambda name: []
        """A function that returns a sentence for each copy of the named peer's disk that the test has changed, once per
        copy. Starting that peer is then a mistake, because the change does not reach its simulated disk."""
        self._has_client_without_deadline = False
        nursery.start_soon(self.net.pump)

    def rng(self, *purpose: Any) -> Random:
        """A new generator for one purpose. Different names give independent numbers, and the same name the same
        again."""
        return sub_rng(self.seed, *purpose)

    def note(self, text: str) -> None:
        """Add a line to the report of the test, which is shown if the test fails."""
        self._story.append((self.now(), text))

    async def _until(self, holds: Callable[[], bool], every_s: float) -> None:
        """Wait until `holds()` is true, and check it every `every_s` seconds. This needs no task that runs each time,
        so it is faster than `trio.sleep` in a loop."""
        task, waits = trio.lowlevel.current_task(), True

        def look() -> None:
            nonlocal waits
            if waits and holds():
                waits = False
                trio.lowlevel.reschedule(task)
            elif waits:
                self.net.later(every_s, look)

        def give_up(_: object) -> trio.lowlevel.Abort:
            nonlocal waits
            waits = False
            return trio.lowlevel.Abort.SUCCEEDED

        self.net.later(0.0, look)
        await trio.lowlevel.wait_task_rescheduled(give_up)

    @contextmanager
    def cut(self, links: Iterable[Link]) -> Iterator[None]:
        """While the block runs, nothing arrives on these links. Afterwards they are open, even if another cut has
        them, too."""
        links = sorted(links)
        for source, target in links:
            self.net.block(source, target)
        try:
            yield
        finally:
            for source, target in links:
                self.net.unblock(source, target)

    def _clock(self, name: str) -> Callable[[], float]:
        """The monotonic clock of a host."""
        return self._clocks.get(name, self.now)

    def _wall_ms(self, name: str) -> int:
        """Wall time as a host sees it, which may be any time since 1970."""
        return max(0, START_WALL_TIME_MS + int((self._clock(name)() + self.wall_offsets_s.get(name, 0.0)) * 1000))

    def _host(self, name: str) -> SimHost:
        """Start a host with this name. An older host of the same name is gone."""
        self._boots[name] = self._boots.get(name, 0) + 1
        self._trace.add("start", self.now(), name, name)
        self._down.pop(name, None)
        return self.net.host(name)

    @contextmanager
    def _starting_peer(self, name: str) -> Iterator[None]:
        """Mark the block as the start of peer `name`. A crash at a named point ends the block early, without an
        exception (`shardkv.tools.testkit.sim_cluster.crash_points`)."""
        if changed := self._changed_copies(name):
            raise WrongCall("\n".join(changed))
        before, self._starting = self._starting, name
        try:
            yield
        except CrashedDuringStart:
            self.net.crash(name)
        finally:
            self._starting = before
        while self._after_start:
            self._after_start.pop()()

    @contextmanager
    def _reopening(self, name: str) -> Iterator[None]:
        """Mark the block as peer `name` reopening its disk inside its running process. A crash at a named point there
        raises `CrashedDuringStart`."""
        before, self._starting = self._starting, name
        try:
            yield
        finally:
            self._starting = before
            while self._after_start:  # not at once: the peer's own task is still on the stack
                self.net.later(0.0, self._after_start.pop())

    def _after_crash(self, delay_s: float, act: Callable[[], None]) -> None:
        """Call `act` after `delay_s`. With 0, call it as soon as the code of the crashing peer is off the stack."""
        if delay_s or self._starting is None:
            self.net.later(delay_s, act)
        else:
            self._after_start.append(act)

    def _has_had_random_faults(self) -> bool:
        return any(period.has_begun_a_fault for period in self._fault_periods)

    def _is_over(self) -> bool:
        """Return whether the test has ended, so that whatever still happens is the world's teardown."""
        return self._nursery.cancel_scope.cancel_called

    def _format_down_peers(self, limit_s: float) -> list[str]:
        """Return the first lines of a failed test's report: the peers that are down, and a hint if `limit_s` ran out
        and a client had no deadline."""
        hint = "cluster.client() has no deadline here, so its calls wait forever: give it `deadline_s`"
        return format_down_peers(self._down) + (
            [hint] if self._has_client_without_deadline and self.now() >= limit_s else []
        )

    async def _wait_for_open_checks(self) -> None:
        """Wait, at the end of a test, until the audit has judged the restart of each running peer. If it has, no time
        passes and no other task runs."""
        with trio.CancelScope(deadline=trio.current_time() + OPEN_CHECKS_TIMEOUT_S, shield=True):
            while self._has_open_checks():
                await trio.sleep(OPEN_CHECKS_POLL_S)

    def _has_open_checks(self) -> bool:
        names = [] if self._audit is None else self._audit.peers_with_open_checks()
        hosts = filter(None, map(self.net.hosts.get, names))
        return any(host.alive and not host.paused for host in hosts)

    def _check_faults(self) -> None:
        """Raise `AssertionError`, at the end of a test, for its misused faults and those that had no effect."""
        __tracebackhide__ = True
        self._faults.awaits.report_kept_calls()
        self._faults.check([*self.net._without_effect(), *filter(None, [why_no_fault_was_tested(self._fault_periods)])])

    def _disk(self, name: str, kind: str, tables: tuple[str, ...]) -> tuple[MemoryDisk, bool]:
        """Return the `kind` database of host `name`, and whether this call has created it. A disk outlives its host."""
        known = self._disks.get((name, kind))
        if known is not None:
            return known, False
        disk = self._disks[name, kind] = MemoryDisk(tables)
        return disk, True

    def _writer(
        self, host: SimHost, kind: str, disk: MemoryDisk | MemoryEngine, on_fatal: Callable[[BaseException], Any]
    ) -> SimWriter:
        """Create a writer for `disk`, for this boot of `host`."""
        rng = self.rng("disk", host.name, kind, self._boots[host.name])
        return SimWriter(
            disk if isinstance(disk, MemoryEngine) else MemoryEngine(disk),
            self.net.later,
            rng,
            on_fatal,
            self._disk_conditions,
            hold=host.hold,
            on_commit=lambda: self._trace.add("commit", self.now(), host.name, kind),
            is_at_point=lambda: host._is_muted,
        )


def simulate[T](
    body: Callable[[SimWorld], Awaitable[T]],
    *,
    seed: int = 1,
    net: NetConditions = RELIABLE,
    disk: DiskConditions | None = None,
    limit_s: float = 3600.0,
    tcp: bool = False,
) -> T:
    """Run `body(world)` in virtual time and return its result. Raises `trio.TooSlowError` after `limit_s` virtual
    seconds. With `tcp` the peers are the real ones, on simulated sockets, which takes longer."""
    tcp_world = World(seed, limit_s=2 * limit_s) if tcp else None

    async def main() -> T:
        __tracebackhide__ = True
        scheduler.seed(seed)  # again, so that the order does not depend on how many steps Trio took to start
        found: list[T] = []
        with trio.fail_after(limit_s) as time_limit:
            async with trio.open_nursery() as nursery:
                rng = sub_rng(seed, "net")
                network = SimNetwork(rng, net) if tcp_world is None else TcpNetwork(tcp_world, rng, net)
                world = SimWorld(seed, nursery, network, disk or DiskConditions())
                world._time_limit = time_limit
                if tcp_world is not None:
                    tcp_world._trace.log = lambda *event: network.on_event(*event)
                found.append(await body(world))
                nursery.cancel_scope.cancel()
        return found[0]

    with seeded_scheduler(seed) as scheduler:
        if tcp_world is None:
            return run_virtual(main)
        tcp_world.net._failures_yield = False  # it only takes time
        try:
            return tcp_world.run(main)
        finally:
            tcp_world.close()


class Simulation:
    """Runs worlds from one seed, for a test. The fixture `shardkv_sim` is one. A run fails after `limit_s` virtual
    seconds."""

    def __init__(self, seed: int, limit_s: float) -> None:
        self.seed = seed
        self.limit_s = limit_s
        self._world: SimWorld | None = None
        self._ended_s = 0.0
        self._audit = AuditResults()

    def __call__[T](
        self,
        body: Callable[[SimWorld], Awaitable[T]],
        *,
        net: NetConditions = RELIABLE,
        disk: DiskConditions | None = None,
    ) -> T:
        """Run `await body(world)` in virtual time. Returns what it returns, and raises what it raises.

        `net` and `disk` say how slow and unreliable the network and the disks are. The rules of Raft are checked after
        each step of each peer: if one is broken, the test fails at once.
        """
        __tracebackhide__ = True
        if trio.lowlevel.in_trio_run():
            raise RuntimeError(
                "shardkv_sim has an event loop of its own: write `def test_...`, not `async def test_...`"
            )

        places: list[str] = []

        async def watched(world: SimWorld) -> T:
            __tracebackhide__ = True
            self._world = world
            world._watch, world._audit = InvariantMonitor(), self._audit
            root = trio.lowlevel.current_task()
            world.net.later(
                self.limit_s * HANG_REPORT_AT_TIME_LIMIT_SHARE, lambda: places.extend(hangs.format_waiting_tasks(root))
            )
            try:
                result = await body(world)
                if inspect.iscoroutine(result):
                    result.close()
                    raise AssertionError(f"{result.__name__}() had no effect: the body returns it without `await`")
                await world._wait_for_open_checks()
                self._audit.check()
                world._check_faults()
                for text in world.net._blocked.leaks.values():  # no error, because the seed decides who calls whom
                    warnings.warn(text, stacklevel=1)
                return result
            finally:
                self._ended_s = world.now()

        error: BaseException
        try:
            return simulate(watched, seed=self.seed, net=net, disk=disk, limit_s=self.limit_s)
        except trio.TooSlowError:  # the world's own limit: the test's would arrive in an exception group
            error = hangs.time_limit_error(self.limit_s, places)
        except BaseExceptionGroup as group:
            errors = flatten_exception_group(group)
            error = errors[0] if len(errors) == 1 else group
        raise error

    def _story(self) -> list[str]:
        """Return report lines about the last run: peers that are down, the last notes, the time reached and the trace
        hash. Equal traces mean equal runs."""
        if self._world is None:
            return [f"seed {self.seed}: no simulation was run"]
        trace, notes = self._world._trace, self._world._story
        left_out = [f"... {len(notes) - MAX_NOTES_SHOWN} lines before"] if len(notes) > MAX_NOTES_SHOWN else []
        return [
            *self._world._format_down_peers(self.limit_s),
            *left_out,
            *(f"{at:9.3f} s  {text}" for at, text in notes[-MAX_NOTES_SHOWN:]),
            f"seed {self.seed}: at {self._ended_s:.3f} virtual s, {trace.count} events, trace {trace.hexdigest()}",
        ]
