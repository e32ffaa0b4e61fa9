"""One run of a test in a sweep: it counts the points, causes a fault at the chosen ones, and keeps what happened.

A point is a crash point (`crash_points`), the arrival of a packet, a lookup, or a step during a marked call.
The same seed leads there again, so it needs no name but its number. `SweepRun` checks that it is the same way.
The recovery from a crash has points of its own, which are numbered anew.

*Fine* points lie between the others: inside a packet, before an accept, and between a task's wake-up and its step. They
are a *series* with numbers of its own, and so are the kills and pauses at file calls. Each series is tried after those
before it, so under a limit it displaces none of their points.

After a kill or a pause, the test's own power cuts are points, which are numbered anew like those of a recovery.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import trio

from shardkv.tools.common.fault_names import OF_CONNECTIONS, resolve_fault_kinds
from shardkv.tools.testkit.powercut.rules import ONE_SIDED
from shardkv.tools.testkit.world.base.current import HOST
from shardkv.tools.testkit.world.base.system import Simulation
from shardkv.tools.testkit.world.disk.call_log import CallLog
from shardkv.tools.testkit.world.disk.model import LOSSES
from shardkv.tools.testkit.world.disk.states import DiskState, DiskStates
from shardkv.tools.testkit.world.files.crash_points import AFTER_A_RUN, AFTER_A_SEND, AROUND_A_SYNC
from shardkv.tools.testkit.world.files.folder import HostFolder
from shardkv.tools.testkit.world.files.host_files import (
    HostFiles,
    RelativePaths,
    WorldDisks,
)

ALL = ("crash", *OF_CONNECTIONS, "cancel")
"""The kinds that "all" stands for. A further one would fail tests that never asked for it."""
ONLY_BY_NAME = ("kill", "pause")
KINDS = (*ALL, *ONLY_BY_NAME)
"""The kinds of fault that a sweep can try."""
PAUSE_S = 65.0
"""The length of a pause. It outlasts the usual timeouts, which go up to a minute."""
OTHER_CUTS = "all combinations with the test's own power cuts"
ONLY_OWN_CUTS = "power cuts at every point after a kill (only a `host.crash()` of the test is sure to be tried)"
OWN_CUT = " at the test's own power cut"
MOST_COPIES = 3
FINE, AT_FILES = "f", "k"
"""The letters before the numbers of a series of points. The ordinary points have none."""


def swept_kinds(named: Sequence[str]) -> tuple[str, ...]:
    """Expand the groups among the kinds that a test has named. Raises `ValueError` for an unknown name."""
    return tuple(kind for name in named for kind in (ALL if name == "all" else resolve_fault_kinds([name], KINDS)))


class FaultPoint(NamedTuple):
    """Where a program is, and all that tells how the world has come there."""

    host: str
    where: str
    time_s: float
    trace: str
    kinds: tuple[str, ...] = ()
    """The kinds of fault that can be injected at this point. Empty at a point for power cuts."""

    def __str__(self) -> str:
        return f"{self.host}{self.where}, after {self.time_s:.6f} s, trace {self.trace[:8]}"


class PlannedFault(NamedTuple):
    """A power cut at the point with this number, from 1. `loss` is one of `LOSSES`, or a name that `DiskStates` gives.
    For any other fault, it is the name of that kind."""

    number: int
    loss: str
    known: tuple[int, DiskState] | None = None
    """The shape of the disk there and the state of that name, if an earlier run has found them."""
    series: str = ""

    @classmethod
    def parse(cls, text: str) -> PlannedFault:
        """Read what `str` has written, such as "13:kept" or "f2:reset"."""
        point, loss = text.split(":")
        number = point.lstrip(FINE + AT_FILES)
        return cls(int(number), loss, series=point.removesuffix(number))

    @property
    def is_power_cut(self) -> bool:
        """Whether `loss` names a disk state, and not a kind of fault."""
        return self.loss not in KINDS

    @property
    def point(self) -> str:
        """The name of its point."""
        return f"{self.series}{self.number}"

    def __str__(self) -> str:
        return f"{self.point}:{self.loss}"


class CrashRecord(NamedTuple):
    """A power cut, for the report."""

    title: str
    calls: list[str]
    lost_calls: int
    result: list[str]
    copy: Path | None


class SweepRun(trio.abc.Instrument):
    """A second one of its `cuts` is a power cut: in the recovery from the first, or the test's own after it.

    `hosts` are those whose points count; if empty, all that the test makes. For each cut, `expected` has the points that an
    earlier run has found there.
    """

    def __init__(
        self,
        hosts: Sequence[str],
        cuts: Sequence[PlannedFault] = (),
        expected: Sequence[Sequence[FaultPoint]] = (),
        kinds: Sequence[str] = ("crash",),
    ) -> None:
        self.hosts, self.cuts, self.expected, self.kinds = hosts, cuts, expected, kinds
        self.copies = False
        """Copy the host's folder after each power cut, to a place beside it."""
        self.alone = False
        """No sweep follows. So the seed decides what the test's own power cuts leave."""
        self.owns_last_cut = False
        """The test makes the point after a program's last call itself."""
        self.most_retries: int | None = None
        """How many connections to a paused host it allows before it holds further ones back. See `retry_limit`."""
        self.series = cuts[0].series if cuts else ""
        """That of its first cut. Until then it counts no other points."""
        self.begin(0, [])

    def __str__(self) -> str:
        return ",".join(map(str, self.cuts))

    def attach(self, world: Simulation) -> None:
        """Take the time and the trace of each point from this world."""
        self._world = world

    def begin(self, seed: int, made: list[str]) -> None:
        """A world with this seed runs it. `made` gets the names of the hosts that the test makes."""
        self.seed, self.made = seed, made
        self.found: list[FaultPoint] = []
        """The points since the last cut. After a cut, only those of that host up to its first send."""
        self._in_series: dict[str, list[FaultPoint]] = {FINE: [], AT_FILES: []}
        """The points of each series, in a run without a cut."""
        self.replies: dict[int, trio.Event | None] = {}
        """For each point of a thread: the reply that was due if the thread has synced. It is tried only if that has come."""
        self.left_unsynced: HostFolder | None = None
        """The disk on which its kill has left unsynced changes, until it is seen without any."""
        self.struck: list[FaultPoint] = []
        self.states: DiskStates | None = None
        """All that its last cut could have left, if that is the one that loses everything."""
        self.crashes: list[CrashRecord] = []
        self.active: set[str] = set()
        """The swept hosts that have had a packet or a lookup. The point itself belongs to only one of two such hosts."""
        self.fault = ""
        """What has happened at its point, for people, unless that was a power cut."""
        self.advice: list[str] = []
        """What a reader should know about that fault, if the run fails."""
        self.hosts_are_reacting = False
        """The test has returned, and the hosts finish what the fault has begun."""
        self.late_remark = ""
        """Names the first exception of that time that did not fail the run."""
        self.gaps: set[str] = set()
        """What a sweep of this test does not try."""
        self.paused = False
        """There are no points for now."""
        self.before_checks = 0
        """How many points there were up to the test's own last power cut."""
        self.loses_later = False
        """After its last cut, another power cut has met unsynced changes."""
        self.folder = ""
        """Where the folders of the hosts were."""
        self.relative_paths = RelativePaths()
        self._due: PlannedFault | None = None
        self._difference = self._no_state = ""
        self._recovered = self.has_ended = False
        self.outlasts_pause = False
        """The test still ran when the sweep's pause ended."""
        self.retries = 0
        """How often its paused host was dialled."""
        self.unsynced_at: dict[int, tuple[set[str], set[str]]] = {}
        """What was unsynced at each of the test's own power cuts after such retries, by the number of its point."""
        self.has_held_retries = False
        """It has reached `most_retries`, so the names of its cuts do not repeat it."""
        self.has_unswept_own_cut = False
        """The test's own power cut has met unsynced changes, but is no point because "crash" is not among the kinds."""
        self.marked_lines: dict[str, bool] = {}
        """For each line that has begun a marked block: whether such a block has ever waited."""

    def points(self, series: str) -> list[FaultPoint]:
        """Return the points of a series that it has found."""
        return self._in_series[series] if series else self.found

    def targets_host(self, host: str) -> bool:
        """Return whether the sweep is about this host."""
        return host in self.made and (not self.hosts or host in self.hosts)

    def sweeps_later_crash(self, host: HostFiles) -> bool:
        """Return whether a kill or a pause has struck, so that the test's own power cut of this host is a point."""
        has_stopped = len(self.struck) == 1 and self.cuts[0].loss in ONLY_BY_NAME
        return has_stopped and not self._difference and self.targets_host(host.name)

    def decides_loss(self, host: HostFiles) -> bool:
        """Return whether a power cut of this host must go through `lose_files` now."""
        is_reported = len(self.struck) > 1 or (bool(self.struck) and self.series == AT_FILES)
        return self.crashes_host(host) or (is_reported and self.targets_host(host.name))

    def crashes_host(self, host: HostFiles) -> bool:
        """Whether this host is one of those that the sweep crashes."""
        return "crash" in self.kinds and self.targets_host(host.name)

    def has_points_now(self, host: HostFiles) -> bool:
        """Whether what this host does now has points."""
        if self._difference or self._recovered or self.paused:
            return False
        return self.crashes_host(host) and (not self.struck or host.name == self.struck[0].host)

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """See `trio.abc.Instrument`."""
        if not self.owns_last_cut and (host := task.context.get(HOST)) is not None:
            host.part(HostFiles).moments.after_task_step(task)
            for watcher in () if host.on_asyncio else list(host.after_a_step):
                watcher()

    def offer_crash(self, host: HostFiles, where: str, what: str = "") -> bool:
        """A host that it watches is at a point: `what` is its name, and `where` describes it for people.
        Returns whether it is to crash there."""
        if what not in AROUND_A_SYNC:
            self._check_renames(host)
        if self.series and not self.struck:  # it still watches them, since that decides where an asyncio loop yields
            return False
        if cut := self._record_point(host.name, where):
            self._due = cut
        elif self.struck and what == AFTER_A_SEND:
            self._recovered = True
        return cut is not None

    def _record_point(self, host: str, where: str, kinds: tuple[str, ...] = ()) -> PlannedFault | None:
        """Record that the run has reached a point on `host` at which these `kinds` of fault can be injected. Return the
        fault that this run is to inject there, or None."""
        stage = len(self.struck)
        self.found.append(point := self._point(host, where, kinds))
        number = len(self.found)
        if stage < len(self.expected) and point != (first := self.expected[stage][number - 1]):
            self._difference = f"At point {number} it was\n  first:  {first}\n  now:    {point}"
        elif stage < len(self.cuts) and number == self.cuts[stage].number:
            cut = self.cuts[stage]
            fits_point = (cut.loss in kinds) if kinds else cut.is_power_cut
            if not fits_point:
                self._no_state = f"Point {cut.point} has no {cut.loss}: it is for {', '.join(kinds) or 'crashes'}."
                return None
            self.struck.append(point)
            self.found = []
            self._world.note(f"the sweep is at {cut}")
            return cut
        return None

    def _point(self, host: str, where: str, kinds: tuple[str, ...]) -> FaultPoint:
        return FaultPoint(host, where, self._world.clock.now, self._world.trace.hexdigest(), kinds)

    # --- other faults than power cuts ----------------------------------------------------------------------------------

    def is_counting_points(self, *, series: str) -> bool:
        """Return whether this run still looks for such points."""
        if self.struck or self._difference or self.has_ended:
            return False
        return not self.cuts or series == self.series

    def offer_fault(self, host: str, where: str, kinds: tuple[str, ...], *, series: str = "") -> str:
        """Tell the sweep that one of these `kinds` of fault could be injected now, on `host` at the place `where`. Return
        the kind that the caller must inject, or ""."""
        if not self.is_counting_points(series=series):
            return ""
        if series and not self.cuts:
            self._in_series[series].append(self._point(host, where, kinds))
            return ""
        if (cut := self._record_point(host, where, kinds)) is None:
            return ""
        self._recovered = True
        return cut.loss

    def record_fault(self, fault: str) -> None:
        """Record the description of the fault that this run has injected, for the reports."""
        self.fault = fault
        self._world.note(fault)

    def watch_restart(self, disk: HostFolder) -> None:
        """Note that the kill leaves unsynced changes on this disk. The restart has crash points, as a recovery has."""
        self.left_unsynced, self._recovered = disk, False
        disk.log = disk.log or CallLog()
        disk.log.add("-- killed and restarted --", None)

    # --- power cuts ----------------------------------------------------------------------------------------------------

    def _check_renames(self, host: HostFiles) -> None:
        """The program goes on, and may rely on its renames."""
        if not self.cuts and host.disk is not None and host.disk.has_one_sided_rename:
            self.gaps.add(ONE_SIDED)

    def points_to_try(self, *, series: str = "") -> list[int]:
        """The points to try. A cut after `host.run` raises nothing, so it is only fair if the host does no more work."""
        if series:
            threads = self.replies if series == AT_FILES else {}
            idle = {at for at, reply in threads.items() if reply is None or not reply.is_set()}
            return [at for at in range(1, len(self.points(series)) + 1) if at not in idle]
        last = {point.host: point for point in self.found if not point.kinds}
        return [at for at, one in enumerate(self.found, 1) if one.where != AFTER_A_RUN or one is last[one.host]]

    def lose_files(self, host: HostFiles, disk: HostFolder, life: int) -> list[str]:
        """A host that it sweeps has lost power, at a cut or by the test's own doing. Returns what has changed, for people."""
        cut, self._due = self._due, None
        state, where, log = None, host.moments.where, disk.log or CallLog()
        loss = self._loss_of(host)
        self._check_renames(host)
        if cut is not None:
            state, where, self.loses_later = self._state_of(cut, host, disk), self.struck[-1].where, False
        elif not disk.is_synced():
            self.loses_later = True
            is_point = not where and self.sweeps_later_crash(host)  # other runs try its states
            if self.cuts and not is_point:
                self.gaps.add(OTHER_CUTS)
        if cut is None and not where:
            self.before_checks = len(self.found)
        rng = host.system.simulation.rng(
            "disk", host.system.number, life, loss, *(cut.number for cut in self.cuts[: len(self.struck)])
        )
        result = disk.crash(rng, loss if loss in LOSSES or not loss else rng.choice(list(LOSSES)[2:]), state)
        if cut is not None or result:
            copy = None
            if self.copies and (cut is not None or len(self.crashes) < MOST_COPIES):
                disk.copy_to(copy := disk.path.with_name(f"{host.name}.crash-{len(self.crashes) + 1}"))
            self.crashes.append(
                CrashRecord(f"{host.name} crashes{where or OWN_CUT}", log.lines(), log.lost, result, copy)
            )
        return result

    def _loss_of(self, host: HostFiles) -> str:
        """What a power cut leaves now. Empty if the seed decides."""
        if self.fault and len(self.struck) == 1:
            return ""
        if not self.struck:  # the test's own power cut is a point, so other runs try its other states
            return "" if host.moments.where or self.alone else "kept"
        loss = self.cuts[len(self.struck) - 1].loss
        return loss if loss == "lost" or host.name == self.struck[-1].host else ""

    def _state_of(self, cut: PlannedFault, host: HostFiles, disk: HostFolder) -> DiskState | None:
        """None if the name of the loss says it all."""
        rng = host.system.simulation.rng("states", cut.number)
        if cut.loss in LOSSES:
            self.states = DiskStates(disk.unsynced(), rng) if cut.loss == "lost" and cut is self.cuts[-1] else None
            return None
        unsynced = disk.unsynced()
        if cut.known is not None:
            if cut.known[0] == unsynced.shape():
                return cut.known[1]
            self.gaps.add("some states of files whose writes differ from run to run")
        found = next((state for name, state in DiskStates(unsynced, rng) if name == cut.loss), None)
        if found is None and cut.known is None:
            self._no_state = f"Point {cut.number} has no {cut.loss}."
        return found

    def end(self, disks: WorldDisks) -> None:
        """The test has ended."""
        self.folder, self.has_ended = str(disks.folder), True
        if self.left_unsynced is not None and not self.left_unsynced.is_synced():
            self.gaps.add(ONLY_OWN_CUTS)
        for line, has_waited in self.marked_lines.items():
            if not has_waited and not self.cuts:
                self.gaps.add(f"cancelling the work of the marked block at {line} (the block awaits nothing)")
        last = {point.host: point.where for point in self.found if not point.kinds}
        for host in filter(self.has_points_now, () if self.cuts else disks.hosts.values()):
            self._check_renames(host)
            if host.disk is not None and not host.disk.is_synced() and last.get(host.name) != AFTER_A_RUN:
                self.gaps.add(
                    f"whether the last changes of {host.name} are durable (they are not synced when the test ends: "
                    "add `host.crash()` before its checks)"
                )

    def miss_reason(self) -> str:
        """Why it has not crashed where it was to. Empty if it has."""
        if (stage := len(self.struck)) == len(self.cuts) or self._no_state:
            return self._no_state
        what = f"point {self.cuts[stage].point}{' of the recovery' if stage else ''}"
        if not self.expected:
            return f"There is no {what}: this run has {len(self.found)}."
        how = self._difference or f"It has ended after {len(self.found)} points."
        return (
            f"The run for {what} differs from the first one before that point. {how}\n"
            "Something outlives a run, or does not come from the seed: a variable of a module, a fixture with a wider "
            "scope, a real file, an `id()`."
        )

    @property
    def added_faults(self) -> int:
        """How many faults the sweep has added. Choosing what the test's own power cut loses adds none."""
        return sum(point.where != OWN_CUT for point in self.struck)

    def size(self) -> tuple[str | int, ...]:
        """Of two failures, the smaller one is easier to understand."""
        lost_calls = sum(crash.lost_calls for crash in self.crashes)
        numbers = (cut.number for cut in self.cuts)
        return self.has_held_retries, self.added_faults, self.series, len(self.crashes), lost_calls, *numbers

    def explanation(self) -> Iterator[str]:
        """Its fault, and its power cuts with the file calls before each."""
        if self.fault:
            yield self.fault
        yield from self.advice
        for crash in self.crashes:
            yield f"{crash.title}. Its file calls until then:{'' if crash.calls else ' none'}"
            yield from (f"  {line}" for line in crash.calls)
            yield f"after the crash: {', '.join(crash.result) or 'all that was written is there'}"
            if crash.copy is not None and crash.copy.exists():
                yield f"a copy of that folder: {crash.copy}"
