"""One run of a test in a sweep: it counts the points, injects a fault at the chosen ones, and records what happened.

A *point* is a crash point (`crash_points`), the arrival of a packet, a DNS lookup, or a step during a marked call. The
same seed leads to the same points again, so a point is identified by its number alone. `SweepRun` checks that each run
really takes the same path. The recovery from a crash has points of its own, which are numbered from 1 again. A *cut* is
a planned fault at a point.

*Fine* points fall between the others: inside a packet, before an accept, and between a task's wake-up and its step.
They form a *series* with its own numbering, and so do the kills and pauses at file calls. Each series is tried after
those before it, so under a limit it displaces none of their points.

After a kill or a pause, the test's own power cuts are points, which are numbered from 1 again like those of a recovery.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import trio

from shardkv.tools.common.fault_names import CONNECTION_FAULTS, resolve_fault_kinds
from shardkv.tools.testkit.world.base.current import CURRENT_HOST
from shardkv.tools.testkit.world.base.system import Simulation
from shardkv.tools.testkit.world.disk.call_log import CallLog
from shardkv.tools.testkit.world.disk.model import NAMED_CRASH_LOSSES
from shardkv.tools.testkit.world.disk.states import DiskCrashState, DiskCrashStates
from shardkv.tools.testkit.world.files.crash_points import (
    POINT_AFTER_SEND,
    POINT_AFTER_UNSYNCED_HOST_RUN,
)
from shardkv.tools.testkit.world.files.folder import HostFolder
from shardkv.tools.testkit.world.files.host_files import (
    ChangedPaths,
    HostFiles,
    WorldDisks,
)

KINDS_IN_GROUP_ALL = ("crash", *CONNECTION_FAULTS, "cancel")
"""The kinds of fault that "all" stands for. Never add one, because it would fail existing tests that did not ask for
it."""
KILL_AND_PAUSE_KINDS = ("kill", "pause")
SWEEP_FAULT_KINDS = (*KINDS_IN_GROUP_ALL, *KILL_AND_PAUSE_KINDS)
"""The kinds of fault that a sweep can try."""
PAUSE_DURATION_S = 65.0
"""The length of a pause. It outlasts the usual timeouts, which go up to a minute."""
UNTRIED_COMBINATIONS_REMARK = "all combinations with the test's own power cuts"
UNTRIED_CUTS_AFTER_KILL_REMARK = (
    "power cuts at every point after a kill (only a `host.crash()` of the test is sure to be tried)"
)
POINT_AT_TESTS_OWN_CRASH = " at the test's own power cut"
FAILS_WITHOUT_DATA_LOSS_MESSAGE = "The test also fails in this way if its power cuts after that fault lose nothing."
MAX_CRASH_FOLDER_COPIES = 3
FINE_POINT_SERIES, FILE_CALL_POINT_SERIES = "f", "k"
"""The prefixes of the numbers of fine points and of points at file calls, as in "f2". Ordinary points have no
prefix."""


def expand_fault_kinds(named: Sequence[str]) -> tuple[str, ...]:
    """Expand the groups among the kinds that a test has named. Raises `ValueError` for an unknown name."""
    return tuple(
        kind
        for name in named
        for kind in (KINDS_IN_GROUP_ALL if name == "all" else resolve_fault_kinds([name], SWEEP_FAULT_KINDS))
    )


class FaultPoint(NamedTuple):
    """A point at which a sweep can inject a fault: the host, and a description of where its program is.

    The time and the trace hash show whether another run has reached the point in the same way.
    """

    host: str
    where: str
    time_s: float
    trace: str
    kinds: tuple[str, ...] = ()
    """The kinds of fault that can be injected at this point. Empty at a point for power cuts."""

    def __str__(self) -> str:
        return f"{self.host}{self.where}, after {self.time_s:.6f} s, trace {self.trace[:8]}"


class PlannedFault(NamedTuple):
    """A fault to inject at the point `number` (counted from 1) of `series`.

    For a power cut, `loss` names the disk state: a key of `NAMED_CRASH_LOSSES`, or a name from `DiskCrashStates`. For
    any other fault, it is the fault's kind.
    """

    number: int
    loss: str
    known: tuple[int, DiskCrashState] | None = None
    """The disk's `shape` at this point and the `DiskCrashState` that `loss` names, if an earlier run has found them."""
    series: str = ""

    @classmethod
    def parse(cls, text: str) -> PlannedFault:
        """Read what `str` has written, such as "13:kept" or "f2:reset"."""
        point, loss = text.split(":")
        number = point.lstrip(FINE_POINT_SERIES + FILE_CALL_POINT_SERIES)
        return cls(int(number), loss, series=point.removesuffix(number))

    @property
    def is_power_cut(self) -> bool:
        """Whether `loss` names a disk state, and not a kind of fault."""
        return self.loss not in SWEEP_FAULT_KINDS

    @property
    def point(self) -> str:
        """The name of the fault's point, such as "13" or "f2"."""
        return f"{self.series}{self.number}"

    def __str__(self) -> str:
        return f"{self.point}:{self.loss}"


class CrashRecord(NamedTuple):
    """The description of one power cut for a report: the file calls before it, what it changed (`result`), and a `copy`
    of the folder."""

    title: str
    calls: list[str]
    lost_calls: int
    result: list[str]
    copy: Path | None


class PortableRun(Protocol):
    """A run of any kind of sweep. Before its start it can be sent to another process, which carries it out."""

    def plan(self) -> Hashable:
        """Return a value that is equal for two runs if they will do the same. It holds while both exist."""

    def findings(self) -> dict[str, Any]:
        """Return the attributes that the sweep needs of a run that has ended, without those that refer to its world."""

    def miss_reason(self) -> str:
        """Return why the run has not met its planned fault, or ""."""


class SweepRun(trio.abc.Instrument):
    """One run of a test in a sweep, which counts the points that it reaches and injects the planned faults `cuts`.

    A second item of `cuts` is a power cut, either in the recovery from the first or the test's own after it. `hosts`
    are the hosts whose points count; if it is empty, all that the test creates do. For each cut, `expected` has the
    points that an earlier run found on the way to it.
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
        """Whether to save a copy of the host's folder, next to it, after a power cut."""
        self.alone = False
        """Whether this is a single run that no sweep follows. The seed then decides what the test's own power cuts
        lose."""
        self.owns_last_cut = False
        """Whether the caller (`check_crashes`) adds the point after a program's last file call itself, so that none is
        added automatically."""
        self.most_retries: int | None = None
        """The number of connections to a paused host after which further ones are held back, or None for no limit. See
        `retry_limit`."""
        self.limits_only_relays = False
        """Whether `most_retries` leaves out the hosts that have accepted no connection during the pause."""
        self.keeps_later_changes = False
        """Whether the power cuts after its fault lose nothing. No command repeats such a run, so it is never
        reported."""
        self.needs_no_loss = False
        """Whether a run with the same fault and `keeps_later_changes` has failed in the same way."""
        self.series = cuts[0].series if cuts else ""
        """The series of the run's first fault. Until that fault is injected, the points of other series are not
        counted."""
        self.begin(0, [])

    def __str__(self) -> str:
        return ",".join(map(str, self.cuts))

    def plan(self) -> Hashable:
        """See `PortableRun.plan`."""
        sources = map(id, (*self.expected, *(cut.known for cut in self.cuts)))
        return str(self), self.most_retries, self.limits_only_relays, self.keeps_later_changes, *sources

    def findings(self) -> dict[str, Any]:
        """See `PortableRun.findings`. Only the first run's `replies` are needed, and the caller has `expected`."""
        left_out = ("_world", "left_unsynced", "changed_paths", "replies", "expected")
        return {name: value for name, value in vars(self).items() if name not in left_out}

    def attach(self, world: Simulation) -> None:
        """Connect this run to `world`, which provides the time and the trace hash of each point."""
        self._world = world

    def begin(self, seed: int, made: list[str]) -> None:
        """Reset the run's state for a new world with this `seed`. `made` is the world's live list of the hosts that the
        test creates."""
        self.seed, self.made = seed, made
        self.found: list[FaultPoint] = []
        """The points reached since the last injected fault. After a crash, only those of the crashed host count, up to
        its first send."""
        self._in_series: dict[str, list[FaultPoint]] = {FINE_POINT_SERIES: [], FILE_CALL_POINT_SERIES: []}
        """The fine points and the points at file calls, by series. They are collected only in a fault-free run."""
        self.replies: dict[int, trio.Event | None] = {}
        """For each point before a call in a thread, by number: the event of the reply that a client was waiting for, or
        None if the thread did not sync.

        The point is tried only if that reply has arrived.
        """
        self.left_unsynced: HostFolder | None = None
        """The disk on which this run's kill has left unsynced changes. It is reset to None once the disk is seen to be
        synced."""
        self.struck: list[FaultPoint] = []
        self.states: DiskCrashStates | None = None
        """All disk states that the run's last power cut could have left. It is set only in the run whose last cut loses
        everything."""
        self.crashes: list[CrashRecord] = []
        self.active: set[str] = set()
        """The swept hosts that have had a packet or a lookup. The point itself belongs to only one of two such
        hosts."""
        self.fault = ""
        """The description of the injected fault for reports, or "" if there was none or it was a power cut."""
        self.advice: list[str] = []
        """Hints about the injected fault, which the report shows if the run fails."""
        self.hosts_are_reacting = False
        """Whether the test has returned, and the hosts still run so that they can react to the injected fault."""
        self.late_remark = ""
        """A remark for the summary about the first excused exception that a host raised after the test returned."""
        self.gaps: set[str] = set()
        """Descriptions of the cases that a sweep of this test does not try, for the summary."""
        self.paused = False
        """Whether crash points are temporarily ignored, as during the setup and the check of `check_crashes`."""
        self.before_checks = 0
        """The number of points that were reached before the test's own last power cut."""
        self.loses_later = False
        """Whether another power cut, after this run's last injected one, has found unsynced changes."""
        self.folder = ""
        """The directory that contained the hosts' folders. It is set when the test ends."""
        self.changed_paths = ChangedPaths()
        self._due: PlannedFault | None = None
        self._difference = self._no_state = ""
        self._recovered = self.has_ended = False
        self.outlasts_pause = False
        """Whether the test was still running when the injected pause ended."""
        self.retries = self.relayed_retries = 0
        """The number of connection attempts to the paused host: from all hosts, and from relays (`retry_limit`)."""
        self.unsynced_at: dict[int, tuple[set[str], set[str]]] = {}
        """The unsynced files and names at each of the test's own power cuts that followed retries during a pause, by
        the point's number."""
        self.has_held_retries = False
        """Whether this run has exceeded `most_retries` and held clients back. It then cannot be reproduced from the
        names of its cuts alone."""
        self.has_unswept_own_cut = False
        """Whether the test's own power cut found unsynced changes, but was not a point because "crash" is not among the
        kinds."""
        self.marked_lines: dict[str, bool] = {}
        """For each line that has begun a marked block: whether such a block has ever waited."""

    def points(self, series: str) -> list[FaultPoint]:
        """Return the points of `series` that this run has found. The series "" has the ordinary points."""
        return self._in_series[series] if series else self.found

    def targets_host(self, host: str) -> bool:
        """Return whether the host named `host` is one into which the sweep injects faults."""
        return host in self.made and (not self.hosts or host in self.hosts)

    def sweeps_later_crash(self, host: HostFiles) -> bool:
        """Return whether the test's own power cut of `host` counts as a point now, because a kill or a pause has been
        injected before it."""
        has_stopped = len(self.struck) == 1 and self.cuts[0].loss in KILL_AND_PAUSE_KINDS
        return has_stopped and not self._difference and self.targets_host(host.name)

    def decides_loss(self, host: HostFiles) -> bool:
        """Return whether this run, through `lose_files`, must decide what a power cut of `host` loses now."""
        if self.keeps_later_changes and self.fault:
            return True
        is_reported = len(self.struck) > 1 or (bool(self.struck) and self.series == FILE_CALL_POINT_SERIES)
        return self.crashes_host(host) or (is_reported and self.targets_host(host.name))

    def crashes_host(self, host: HostFiles) -> bool:
        """Return whether `host` is one of the hosts that the sweep crashes."""
        return "crash" in self.kinds and self.targets_host(host.name)

    def has_points_now(self, host: HostFiles) -> bool:
        """Return whether the file calls and sends of `host` currently count as crash points."""
        if self._difference or self._recovered or self.paused:
            return False
        return self.crashes_host(host) and (not self.struck or host.name == self.struck[0].host)

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """Offer the crash and cancellation points that follow a step of `task`. Trio calls this after each step."""
        if not self.owns_last_cut and (host := task.context.get(CURRENT_HOST)) is not None:
            host.part(HostFiles).crash_points.after_task_step(task)
            for watcher in () if host.on_asyncio else list(host.after_a_step):
                watcher()

    def offer_crash(self, host: HostFiles, where: str, what: str = "") -> bool:
        """Register a crash point of `host`, and return whether this run crashes there. `what` names the point, and
        `where` describes it."""
        if self.series and not self.struck:  # it still watches them, since that decides where an asyncio loop yields
            return False
        if cut := self._record_point(host.name, where):
            self._due = cut
        elif self.struck and what == POINT_AFTER_SEND:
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

    # --- other faults than power cuts
    # ----------------------------------------------------------------------------------

    def is_counting_points(self, *, series: str) -> bool:
        """Return whether this run is still looking for points of `series` at which to inject its first fault."""
        if self.struck or self._difference or self.has_ended:
            return False
        return not self.cuts or series == self.series

    def offer_fault(self, host: str, where: str, kinds: tuple[str, ...], *, series: str = "") -> str:
        """Tell the sweep that one of these `kinds` of fault could be injected now, on `host` at the place `where`.
        Return the kind that the caller must inject, or ""."""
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
        """Record that the injected kill has left unsynced changes on `disk`, and count the restart's crash points as in
        a recovery."""
        self.left_unsynced, self._recovered = disk, False
        disk.log = disk.log or CallLog()
        disk.log.add("-- killed and restarted --", None)

    # --- power cuts
    # ----------------------------------------------------------------------------------------------------

    def points_to_try(self, *, series: str = "") -> list[int]:
        """Return the numbers of the points of `series` at which later runs should inject a fault.

        A power cut at the end of `host.run` raises nothing in the test, so it is tried only if it is that host's last
        point. A thread's point is tried only if the thread synced and the pending reply arrived.
        """
        if series:
            threads = self.replies if series == FILE_CALL_POINT_SERIES else {}
            idle = {at for at, reply in threads.items() if reply is None or not reply.is_set()}
            return [at for at in range(1, len(self.points(series)) + 1) if at not in idle]
        last = {point.host: point for point in self.found if not point.kinds}
        return [
            at
            for at, one in enumerate(self.found, 1)
            if one.where != POINT_AFTER_UNSYNCED_HOST_RUN or one is last[one.host]
        ]

    def lose_files(self, host: HostFiles, disk: HostFolder, life: int) -> list[str]:
        """Apply a power cut, injected or the test's own, to the `disk` of `host`, and record it for the report.

        Return lines that describe what has changed. `life` is the number of times that the host has started.
        """
        cut, self._due = self._due, None
        state, where, log = None, host.crash_points.where, disk.log or CallLog()
        loss = self._loss_of(host)
        if cut is not None:
            state, where, self.loses_later = self._state_of(cut, host, disk), self.struck[-1].where, False
        elif not disk.is_synced():
            self.loses_later = True
            is_point = not where and self.sweeps_later_crash(host)  # other runs try its states
            if self.cuts and not is_point:
                self.gaps.add(UNTRIED_COMBINATIONS_REMARK)
        if cut is None and not where:
            self.before_checks = len(self.found)
        rng = host.system.simulation.rng(
            "disk", host.system.number, life, loss, *(cut.number for cut in self.cuts[: len(self.struck)])
        )
        result = disk.crash(
            rng, loss if loss in NAMED_CRASH_LOSSES or not loss else rng.choice(list(NAMED_CRASH_LOSSES)[2:]), state
        )
        if cut is not None or result:
            copy = None
            if self.copies and (cut is not None or len(self.crashes) < MAX_CRASH_FOLDER_COPIES):
                disk.copy_to(copy := disk.path.with_name(f"{host.name}.crash-{len(self.crashes) + 1}"))
            self.crashes.append(
                CrashRecord(
                    f"{host.name} crashes{where or POINT_AT_TESTS_OWN_CRASH}", log.lines(), log.lost, result, copy
                )
            )
        return result

    def _loss_of(self, host: HostFiles) -> str:
        """Return the name of the disk state that a power cut of `host` must leave now, or "" if it is chosen at
        random."""
        if self.fault and len(self.struck) == 1:
            return "kept" if self.keeps_later_changes else ""
        if not self.struck:  # the test's own power cut is a point, so other runs try its other states
            return "" if host.crash_points.where or self.alone else "kept"
        loss = self.cuts[len(self.struck) - 1].loss
        return loss if loss == "lost" or host.name == self.struck[-1].host else ""

    def _state_of(self, cut: PlannedFault, host: HostFiles, disk: HostFolder) -> DiskCrashState | None:
        """Return the `DiskCrashState` that `cut` names. Return None if its loss is one of `NAMED_CRASH_LOSSES`, or if
        there is no such state."""
        rng = host.system.simulation.rng("states", cut.number)
        if cut.loss in NAMED_CRASH_LOSSES:
            self.states = DiskCrashStates(disk.unsynced(), rng) if cut.loss == "lost" and cut is self.cuts[-1] else None
            return None
        unsynced = disk.unsynced()
        if cut.known is not None:
            if cut.known[0] == unsynced.shape():
                return cut.known[1]
            self.gaps.add("some states of files whose writes differ from run to run")
        found = next((state for name, state in DiskCrashStates(unsynced, rng) if name == cut.loss), None)
        if found is None and cut.known is None:
            self._no_state = f"Point {cut.number} has no {cut.loss}."
        return found

    def end(self, disks: WorldDisks) -> None:
        """Finish the run when the test has ended, and record the gaps that only show then, such as changes that were
        never synced."""
        self.folder, self.has_ended = str(disks.folder), True
        if self.left_unsynced is not None and not self.left_unsynced.is_synced():
            self.gaps.add(UNTRIED_CUTS_AFTER_KILL_REMARK)
        for line, has_waited in self.marked_lines.items():
            if not has_waited and not self.cuts:
                self.gaps.add(f"cancelling the work of the marked block at {line} (the block awaits nothing)")
        last = {point.host: point.where for point in self.found if not point.kinds}
        for host in filter(self.has_points_now, () if self.cuts else disks.hosts.values()):
            if (
                host.disk is not None
                and host.crash_points.has_changed_in_a_run
                and not host.disk.is_synced()
                and last.get(host.name) != POINT_AFTER_UNSYNCED_HOST_RUN
            ):
                self.gaps.add(
                    f"whether the last changes of {host.name} are durable (they are not synced when the test ends: "
                    "add `host.crash()` before its checks)"
                )

    def miss_reason(self) -> str:
        """Return a message that explains why this run did not inject all its planned faults, or "" if it did."""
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
        return sum(point.where != POINT_AT_TESTS_OWN_CRASH for point in self.struck)

    def size(self) -> tuple[str | int, ...]:
        """Return a sort key for failed runs. A smaller key means a failure that is easier to understand."""
        lost_calls = sum(crash.lost_calls for crash in self.crashes)
        numbers = (cut.number for cut in self.cuts)
        return self.has_held_retries, self.added_faults, self.series, len(self.crashes), lost_calls, *numbers

    def explanation(self) -> Iterator[str]:
        """Yield the report's lines on the run's injected fault, and on each power cut with the file calls before it."""
        if self.fault:
            yield self.fault
        yield from self.advice
        if self.needs_no_loss:
            yield FAILS_WITHOUT_DATA_LOSS_MESSAGE
            return
        for crash in self.crashes:
            yield f"{crash.title}. Its file calls until then:{'' if crash.calls else ' none'}"
            yield from (f"  {line}" for line in crash.calls)
            yield f"after the crash: {', '.join(crash.result) or 'all that was written is there'}"
            if crash.copy is not None and crash.copy.exists():
                yield f"a copy of that folder: {crash.copy}"
        if any(point.where == POINT_AFTER_UNSYNCED_HOST_RUN for point in self.struck):
            yield "If these changes need not be durable, call `await host.run(os.sync)` before the test's checks."
