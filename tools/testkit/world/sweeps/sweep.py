"""The scheduler of a sweep: a test runs once to find its points, and then again for each point and each disk state or
kind of fault.

The points are tried round-robin, each with its next state. So a limited number of runs is spread evenly over the
points. The test's own power cuts go first in each round, because a failure there needs no other fault.

The fine points (see `sweep_run`) get the runs that are left after that. Then come the kills and pauses at file calls,
and last the power cuts that follow a kill or a pause. There is one of those for each kill and pause, so each gets only
a few states.
"""

from __future__ import annotations

import traceback
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice, tee
from typing import NamedTuple

from shardkv.tools.common.user_code import user_lines
from shardkv.tools.common.words import pluralize
from shardkv.tools.testkit.powercut.rules import TOO_MANY_STATES_REMARK
from shardkv.tools.testkit.world.base.current import HostCrashed
from shardkv.tools.testkit.world.base.seeds import sub_rng
from shardkv.tools.testkit.world.disk.model import NAMED_CRASH_LOSSES
from shardkv.tools.testkit.world.disk.states import DiskCrashState, DiskCrashStates
from shardkv.tools.testkit.world.sweeps.sweep_run import (
    FILE_CALL_POINT_SERIES,
    FINE_POINT_SERIES,
    KILL_AND_PAUSE_KINDS,
    PAUSE_DURATION_S,
    POINT_AT_TESTS_OWN_CRASH,
    SWEEP_FAULT_KINDS,
    FaultPoint,
    PlannedFault,
    SweepRun,
    expand_fault_kinds,
)

DEFAULT_MAX_POINTS = 500
DEFAULT_MAX_FAILED_POINTS = 20
DEFAULT_RUN_BUDGET = 1000
RUN_BUDGET_PER_POINT = len(NAMED_CRASH_LOSSES)
RUNS_PER_POWER_CUT_AFTER_KILL = 20
"""The run budget for each power cut that follows a kill or a pause.

It is enough for the coarse states of a few unsynced files and names. Most such power cuts have three.
"""
STATES_TO_TRY_AFTER_FAILURE = 30
"""How many more states of a point are tried after one has failed, in search of a simpler failure."""
MAX_RETRIES_IN_PAUSE = 80
"""The number of connections to a paused host from relays (see `retry_limit`), after which further ones are held back.
One loop that retries once a second stays below it."""
MAX_RETRIES_IN_REPEATED_PAUSE = 4
"""The lower limit that replaces `MAX_RETRIES_IN_PAUSE` when a pause that has passed is repeated for each state of a
later power cut. It applies to all hosts."""
HELD_RETRIES_REMARK = "all retries during a pause (some clients were held back)"
UNTRIED_TORN_FILES_REMARK = "most torn files and combined losses after a kill or pause"
UNTRIED_TEST_CRASH_ALONE_REMARK = (
    'the test\'s own power cut without another fault, which may be enough (add "crash" to `kinds`)'
)
UNTRIED_TEST_CRASH_STATES_REMARK = (
    "further states of the test's own power cut, which may be enough without another fault"
)
UNCAUGHT_CRASH_HINT = (
    "The sweep crashes what `host.run` runs. Put the call inside `with contextlib.suppress(HostCrashed):`. "
    "If it is a check, call the function itself, inside `with contextlib.chdir(host.folder):`."
)
NONDETERMINISTIC_TEST_REMARK = (
    "some points at file calls or after a kill or pause, because the test differs from run to run"
)
NO_PAUSE_ENDED_MESSAGE = (
    f"No late reply was tested: the test has ended during each pause, which takes {PAUSE_DURATION_S:g} s. Retry for "
    f"longer, or put `await trio.sleep({PAUSE_DURATION_S + 5:g})` before its checks, or remove 'pause' from `kinds`."
)
NO_POINT_REASONS = {
    "crash": "no program sends anything, or changes a file in its folder",
    "cancel": "no call inside of `with world.cancellable():` ran",
    "dns-error": "no host looked up the name of another",
}
"""For each kind of fault, why a test may have no point for it. The kinds not listed need a TCP connection."""


def is_pytest_timeout(error: BaseException) -> bool:
    """Return whether pytest-timeout has raised `error`. That plugin has no exception class of its own, but calls
    `pytest.fail`."""
    innermost = list(traceback.walk_tb(error.__traceback__))[-2:]
    return any(frame.f_globals.get("__name__") == "pytest_timeout" for frame, _ in innermost)


def is_interruption(error: BaseException) -> bool:
    """Return whether Ctrl-C or pytest-timeout has raised this error, or one in this group."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_interruption, error.exceptions))
    return isinstance(error, KeyboardInterrupt) or is_pytest_timeout(error)


class RunOutcome(NamedTuple):
    """How a run has ended. Without an `error` and not `skipped`, it has passed."""

    error: str = ""
    skipped: bool = False
    stops: bool = False
    """Whether the sweep must stop after this run, as after a timeout."""
    cause: str = ""
    """A key for grouping failures. It is equal for errors of the same class from the same line of the user's code."""
    is_uncaught_crash: bool = False
    """Whether the error is a `HostCrashed` that the test has not caught."""
    place: str = ""
    """The innermost line of the user's code in the error's traceback, as "file:line", or ""."""

    @classmethod
    def of(cls, error: BaseException) -> RunOutcome:
        """Return the outcome of a run that has raised `error`. Of an exception group, the first exception is used."""
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        name, lines = type(error).__name__, user_lines(traceback.walk_tb(error.__traceback__))
        place = f"{lines[-1].code.co_filename}:{lines[-1].number}" if lines else ""
        text = ": ".join([name, *str(error).strip().splitlines()[:1]])
        return cls(text, cause=f"{name} {place}", is_uncaught_crash=isinstance(error, HostCrashed), place=place)

    @property
    def raised_at(self) -> str:
        """The `place` for a report, such as "raised at bank.py:7", or "". Only one failure gets a traceback there."""
        return f"raised at {self.place.rpartition('/')[2]}" if self.place else ""


class FailureCause(NamedTuple):
    """One distinct way in which a swept test fails: the simplest such run, its error and where that was raised, the
    number of `others`, and `advice` for the user."""

    run: SweepRun
    error: str
    raised_at: str
    others: int
    advice: str

    def lines(self) -> Iterator[str]:
        """Yield the lines that report this failure: the error and its line, the fault that led to it, and how many
        other runs failed alike."""
        yield self.error
        yield from (f"  {line}" for line in (self.raised_at, *self.run.explanation(), self.advice) if line)
        if self.others:
            yield f"  the same failure in {pluralize(self.others, 'more run')}"


def format_further_failure(error: str, raised_at: str) -> str:
    """Return the single line that a failure gets in a report which has shown enough of them in full."""
    return f"also: {error} ({raised_at})" if raised_at else f"also: {error}"


@dataclass(eq=False)
class _PointProgress:
    """The progress at one point of a sweep: which faults or disk states have been tried, and which is `next`.

    The point is number `number` in `series` of the earlier run `before`.
    """

    before: SweepRun
    number: int
    series: str
    next: PlannedFault | None
    states: Iterator[PlannedFault] = field(default_factory=lambda: iter(()))
    ahead: Iterator[PlannedFault] = field(default_factory=lambda: iter(()))
    """The part of `states` that is known in advance. It is a `tee`, so that a copy can look ahead."""
    tried: list[str] = field(default_factory=list)
    repeats: bool = False
    """Whether all disk states of the point have been tried, so that further runs differ only in the test's own later
    power cuts."""
    loses_later: bool = False
    failed_at: int = 0
    skipped: bool = False
    limits_retries: bool = True
    """Whether runs at this point may hold back retries during a pause. It becomes False once that may have spoilt a
    run."""

    @property
    def is_own_cut(self) -> bool:
        """Whether this point is a power cut that the test makes itself, with no injected fault before it."""
        return (
            not self.before.cuts
            and not self.series
            and self.before.found[self.number - 1].where == POINT_AT_TESTS_OWN_CRASH
        )

    @classmethod
    def of(cls, before: SweepRun, number: int, series: str) -> _PointProgress:
        """Create the point numbered `number` of the run `before`, with the faults to try there. Neighbouring points
        begin with different kinds of fault, so that each kind is tried early."""
        kinds = deque(before.points(series)[number - 1].kinds)
        kinds.rotate(-number)
        (cuts,) = tee([PlannedFault(number, kind, series=series) for kind in kinds or ["lost"]], 1)
        return cls(before, number, series, next(cuts), cuts, cuts)

    def known_faults(self) -> Iterator[PlannedFault]:
        """Yield the faults that are sure to be tried next at this point, without using them up."""
        yield from filter(None, [self.next])
        yield from tee(self.ahead, 1)[0]


@dataclass
class _Stage:
    """One group of points that a sweep tries together: those of the test, of its recoveries, at file calls, or after
    kills and pauses."""

    title: str
    found: int = 0
    chosen: list[_PointProgress] = field(default_factory=list)
    waiting: deque[_PointProgress] = field(default_factory=deque)

    def add(self, runs: Sequence[SweepRun], most: int | None, *, series: str = "") -> None:
        self.choose([(run, number) for run in runs for number in run.points_to_try(series=series)], most, series)

    def choose(self, points: list[tuple[SweepRun, int]], most: int | None, series: str = "") -> None:
        self.found += len(points)
        if most is not None and len(points) > (room := most - len(self.chosen)):
            points = _sample(points, room, series)
        new = [_PointProgress.of(run, number, series) for run, number in points]
        new.sort(key=lambda point: not point.is_own_cut)
        self.chosen += new
        self.waiting.extendleft(reversed(new))

    def text(self) -> str:
        tried = sum(bool(point.tried) and not point.skipped for point in self.chosen)
        sample = f" (a sample of {len(self.chosen)}, by the seed)" if len(self.chosen) < self.found else ""
        return f"{tried} of {self.found} {self.title}{sample}"


@dataclass
class Sweep:
    """The plan and the results of all runs of one swept test.

    `most` limits the number of points in each `_Stage`; None means no limit. `runs` limits the number of runs with a
    fault, not counting those that must be repeated with all retries; with None, `_run_budget` chooses that limit.
    """

    hosts: Sequence[str] = ()
    recovery: bool = False
    most: int | None = DEFAULT_MAX_POINTS
    runs: int | None = None
    kinds: Sequence[str] = ("crash",)
    """The kinds of fault as the test has named them. A kind that it names directly must have a point at which it can be
    injected; one that comes from a name like "connections" need not."""
    most_failures: int | None = DEFAULT_MAX_FAILED_POINTS
    """The number of failing points after which the sweep stops, or None for no limit."""
    takes_shortcuts: bool = True
    """Whether the sweep limits the retries during a pause, and the disk states that it tries after a kill or a
    pause."""
    failures: list[tuple[SweepRun, RunOutcome]] = field(default_factory=list)
    problem: str = ""
    """The reason why the sweep is invalid or was aborted, whether or not the test passes, or ""."""
    first: RunOutcome = field(default_factory=RunOutcome)
    """The outcome of the first run, which has no injected fault."""
    timed_out: tuple[SweepRun, RunOutcome] | None = None
    """The run with a fault in which a timeout has stopped the sweep."""
    remarks: list[str] = field(default_factory=list)
    """Additional remarks to include in the summary."""
    gaps: set[str] = field(default_factory=set)
    _stages: list[_Stage] = field(default_factory=list)
    _later_cuts: list[tuple[SweepRun, int]] = field(default_factory=list)
    """The points for a power cut in the runs that have passed with a kill or a pause."""
    _waiting: deque[_PointProgress] = field(default_factory=deque)
    """The points that are being tried in turn."""
    _least_bound: int = 0
    _runs: int = 0
    _runs_for_own_cuts: int = 0
    _states: int = 0
    _faults: Counter[str] = field(default_factory=Counter)
    """How often each kind of fault was tried, other than power cuts."""
    _failed_points: int = 0
    _stopped: bool = False
    _is_interrupted: bool = False
    _outlasts_a_pause: bool = False
    _has_late_remark: bool = False

    def run(self, run_test: Callable[[SweepRun], RunOutcome]) -> None:
        """Run the whole sweep. `run_test` must run the test once in a new world that is attached to the `SweepRun` it
        is given.

        If Ctrl-C or a timeout ends the sweep, `summary` and `causes` describe the runs until then.
        """
        __tracebackhide__ = True
        self.first = run_test(first := SweepRun(self.hosts, kinds=expand_fault_kinds(self.kinds)))
        if self.first.stops:
            self.problem = f"The sweep was stopped in its first run, which has no fault: {self.first.error}"
            self._is_interrupted = True
        if self.first != RunOutcome():
            return
        self.gaps |= first.gaps
        if any(reply is not None and not reply.is_set() for reply in first.replies.values()):
            self.gaps.add("pauses of a thread that syncs after a message that is never answered")
        self.problem = _explain_idle_blocks(first) or _explain_no_points(first) or self._kinds_without_points(first)
        if self.problem:
            return
        names = dict.fromkeys(self.hosts or [point.host for point in _points_without_fine_ones(first)])
        self._stages = [_Stage(f"points of {', '.join(names)}")]
        if self.recovery:
            self._stages.append(_Stage("points of the recoveries, each up to its first send"))
        most = self._most_points()
        steps = deque(
            [
                partial(self._try_series, first, series, most)
                for series in ("", FINE_POINT_SERIES, FILE_CALL_POINT_SERIES)
            ]
        )
        steps.append(partial(self._try_later_cuts, most))
        try:
            while steps:
                steps.popleft()(run_test)
            self._look_for_loss_of_one_file(run_test)
            self._look_for_smaller_losses(run_test)
            self._try_without_losses(run_test)
        except BaseException as error:  # tidy: it is raised again
            self._stopped, self._is_interrupted = True, is_interruption(error)
            for step in steps:  # now they only count their points, for the summary
                step(run_test)
            raise
        if self.failures and first.has_unswept_own_cut:
            self.gaps.add(UNTRIED_TEST_CRASH_ALONE_REMARK)
        if self._faults["pause"] and not self._outlasts_a_pause and not self.failures and not self._is_interrupted:
            self.gaps.add(f"late replies (the test never outlasts a pause, which takes {PAUSE_DURATION_S:g} s)")
            # A sample may have missed the pauses that the test does outlast.
            if not self._has_untried_points:
                self.problem = self.problem or NO_PAUSE_ENDED_MESSAGE

    def _try_series(
        self, first: SweepRun, series: str, most: int | None, run_test: Callable[[SweepRun], RunOutcome]
    ) -> None:
        """Try one series of the points that the `first` run has found."""
        __tracebackhide__ = True
        if series == FILE_CALL_POINT_SERIES:
            at_files = _Stage("kills or pauses at file calls")
            at_files.add([first], most, series=FILE_CALL_POINT_SERIES)
            self._try_final_stage(at_files, RUN_BUDGET_PER_POINT, run_test)
        else:
            self._stages[0].add([first], most, series=series)
            self._try_pending_points(most, run_test)

    def _try_later_cuts(self, most: int | None, run_test: Callable[[SweepRun], RunOutcome]) -> None:
        """Try the power cuts that follow the kills and pauses that have passed."""
        __tracebackhide__ = True
        later_cuts = _Stage("power cuts after a kill or pause")
        later_cuts.choose(self._later_cuts[::-1], most)  # those after a fault at a file call come first
        self._try_final_stage(
            later_cuts, RUNS_PER_POWER_CUT_AFTER_KILL if self.takes_shortcuts else RUN_BUDGET_PER_POINT, run_test
        )

    def _try_pending_points(self, most: int | None, run_test: Callable[[SweepRun], RunOutcome]) -> None:
        """Try the test's waiting points, and those of their recoveries, until the runs are used up."""
        __tracebackhide__ = True
        own, *recoveries = self._stages
        while own.waiting and not self._stopped and (left := self._run_budget() - self._runs) > 0:
            passed = self._run_round_robin(own, -(-left // len(self._stages)), run_test)
            for stage in recoveries:
                stage.add(passed, most)
                self._run_round_robin(stage, self._run_budget() - self._runs, run_test)

    def _try_final_stage(self, stage: _Stage, runs_per_point: int, run_test: Callable[[SweepRun], RunOutcome]) -> None:
        """Try a stage that comes after the test's points and their recoveries."""
        __tracebackhide__ = True
        if stage.found:
            self._stages.append(stage)
            # The states of one large write can use up all runs before this stage begins.
            self._least_bound = max(self._least_bound, self._runs + runs_per_point * len(stage.chosen))
            self._run_round_robin(stage, self._run_budget() - self._runs, run_test)

    def _look_for_simpler_failures(self, run_test: Callable[[SweepRun], RunOutcome]) -> None:
        """Try more states of the test's own power cuts while some failure is blamed on an injected fault, which may not
        be needed.

        This cannot wait for their regular turns, because a limit or an interruption may end the sweep in its first
        round.
        """
        __tracebackhide__ = True
        while self._runs < self._run_budget() and not self.problem and (point := self._suspected_own_cut()):
            self._runs_for_own_cuts += 1
            self._try_out_of_turn(point, run_test)

    def _try_out_of_turn(self, point: _PointProgress, run_test: Callable[[SweepRun], RunOutcome]) -> None:
        """Try the next state of a waiting `point` of the first stage now."""
        __tracebackhide__ = True
        waiting = self._stages[0].waiting
        waiting.remove(point)
        waiting.appendleft(point)
        if passed := self._try_next_fault(waiting, run_test):
            self._stages[1].add(passed, self._most_points())  # their recoveries

    def _suspected_own_cut(self) -> _PointProgress | None:
        """Return a power cut of the test itself whose next state may show that a reported fault is not needed to fail,
        or None."""
        if self._runs_for_own_cuts == STATES_TO_TRY_AFTER_FAILURE or not any(
            cause.run.added_faults for cause in self.causes()
        ):
            return None
        return next((point for point in self._stages[0].waiting if point.is_own_cut), None)

    def _look_for_loss_of_one_file(self, run_test: Callable[[SweepRun], RunOutcome]) -> None:
        """Try more states of the test's own power cut while its report would show losses in several files.

        The first state loses everything. If the sweep has stopped soon after it, the report could blame a log that has
        nothing to do with the failure.
        """
        __tracebackhide__ = True
        until = min(self._runs + STATES_TO_TRY_AFTER_FAILURE, self._run_budget())
        while self._runs < until and not self.problem and (point := self._own_cut_with_several_losses()):
            self._try_out_of_turn(point, run_test)

    def _own_cut_with_several_losses(self) -> _PointProgress | None:
        """Return a power cut of the test itself that has untried states and is reported with losses in several files,
        or None."""
        own_cuts = {point.number: point for point in self._stages[0].waiting if point.is_own_cut}
        for run in (cause.run for cause in self.causes()):
            has_several_losses = any(len(crash.result) > 1 and crash.lost_calls > 1 for crash in run.crashes)
            if has_several_losses and not run.added_faults and run.cuts[0].number in own_cuts:
                return own_cuts[run.cuts[0].number]
        return None

    def _look_for_smaller_losses(self, run_test: Callable[[SweepRun], RunOutcome]) -> None:
        """Try the states of the test's own power cut after each kill or pause that is to be reported.

        In that run the seed has chosen the loss, so its report could blame a log that has nothing to do with the
        failure.
        """
        __tracebackhide__ = True
        until = min(self._runs + STATES_TO_TRY_AFTER_FAILURE, self._run_budget())
        for run in (cause.run for cause in self.causes()):
            is_cheap_stop = (
                len(run.cuts) == 1
                and run.cuts[0].loss in KILL_AND_PAUSE_KINDS
                and run.relayed_retries <= MAX_RETRIES_IN_PAUSE
            )
            if not is_cheap_stop or not any(crash.lost_calls for crash in run.crashes):
                continue
            own_cuts = (number for number, point in enumerate(run.found, 1) if point.where == POINT_AT_TESTS_OWN_CRASH)
            waiting = deque(_PointProgress.of(run, number, "") for number in own_cuts)
            for point in waiting:
                point.limits_retries = False
            failed_points = self._failed_points
            while waiting and self._runs < until and not self.problem:
                self._try_next_fault(waiting, run_test)
            self._failed_points = failed_points  # these runs only explain a point that is counted already

    def _try_without_losses(self, run_test: Callable[[SweepRun], RunOutcome]) -> None:
        """Repeat each fault that is to be reported, with later power cuts that lose nothing.

        If the test then fails in the same way, the report leaves their losses out. A run's cuts cannot show that: they
        choose the state of only one host, and none after a fault of a connection."""
        __tracebackhide__ = True
        for run in (cause.run for cause in self.causes()):
            if self.problem or self._runs >= self._run_budget():
                return
            has_losses = any(crash.result for crash in run.crashes)
            if not run.fault or run.added_faults != 1 or not has_losses or run.relayed_retries > MAX_RETRIES_IN_PAUSE:
                continue
            lossless = SweepRun(self.hosts, run.cuts[:1], run.expected[:1], run.kinds)
            lossless.keeps_later_changes = True
            ending = run_test(lossless)
            self._runs += 1
            if ending.stops:  # a timeout strikes only once, and the failures are known already
                return
            is_same_failure = (run, _strip_folder_from_error(ending, lossless)) in self.failures
            run.needs_no_loss = is_same_failure and not lossless.crashes and not lossless.miss_reason()

    def _kinds_without_points(self, first: SweepRun) -> str:
        found = {kind for point in _points_without_fine_ones(first) for kind in point.kinds or ["crash"]}
        missing = [kind for kind in first.kinds if kind not in found]
        # All at once, since a server without TCP can lack several.
        named = " and ".join(repr(kind) for kind in dict.fromkeys(missing) if kind in self.kinds)
        advice = f" If that is as intended, remove {named} from `kinds`." if named else ""
        for kind in missing:
            why = NO_POINT_REASONS.get(kind, "no TCP connection between two hosts has a point for it")
            if kind == "cancel" or kind in self.kinds:
                return f"The sweep has no point for {kind!r}: {why}.{advice}"
            self.gaps.add(f"{kind} ({why})")
        return ""

    def _most_points(self) -> int | None:
        """Return how many points a stage may choose."""
        return min(filter(None, (self.most, self.runs)), default=None)

    def _run_budget(self) -> int:
        # Without `runs`, each point gets a run for each kind of loss. A test with few points gets more, unless `most`
        # asks for a short sweep.
        least = DEFAULT_RUN_BUDGET if self.most is None else min(DEFAULT_RUN_BUDGET, RUN_BUDGET_PER_POINT * self.most)
        shares = 1 + self.recovery
        points = max(len(stage.chosen) for stage in self._stages[:shares])
        bound = max(shares * least, shares * RUN_BUDGET_PER_POINT * points, self._least_bound)
        return self.runs or (bound if self.most is None else min(bound, shares * RUN_BUDGET_PER_POINT * self.most))

    def _run_round_robin(self, stage: _Stage, runs: int, run_test: Callable[[SweepRun], RunOutcome]) -> list[SweepRun]:
        """Spend up to `runs` runs on the waiting points of `stage`, in turn. Return the passed runs whose recoveries
        are to be swept.

        After a failure, the search for a simpler one may exceed `runs`.
        """
        __tracebackhide__ = True
        passed, until = [], self._runs + runs
        while stage.waiting and self._runs < until and not self._stopped:
            failures = len(self.failures)
            passed += self._try_next_fault(stage.waiting, run_test)
            if len(self.failures) > failures:
                self._look_for_simpler_failures(run_test)
        return passed

    def _try_next_fault(
        self, waiting: deque[_PointProgress], run_test: Callable[[SweepRun], RunOutcome]
    ) -> list[SweepRun]:
        """Run the next fault of the first waiting point, and move the point to the end if it has more.

        Returns that run if its recovery is to be swept."""
        __tracebackhide__ = True
        self._waiting, point = waiting, waiting[0]
        assert point.next is not None
        before, this = point.before, self._plan_run(point, point.next)
        ending = run_test(this)
        if ending.stops:
            self.problem = f"The sweep was stopped at {this}: {ending.error}"
            self.timed_out = this, ending
            self._is_interrupted = True
        elif this.has_held_retries and self._needs_all_retries(point, this, ending):
            point.limits_retries = False
            if before.cuts:  # with all retries the disk is another one, so its states begin again
                point.next, point.tried, point.repeats = PlannedFault(point.number, "lost"), [], False
            return []
        elif this.miss_reason() and not ending.error and (this.series == FILE_CALL_POINT_SERIES or before.fault):
            # A test of kills and pauses has to be deterministic only in its packets, and only up to its fault.
            self.gaps.add(NONDETERMINISTIC_TEST_REMARK)
            self._runs += 1
            waiting.popleft()
            return []
        elif missed := this.miss_reason():
            self.problem = f"{missed}\nThat run has failed: {ending.error}" if ending.error else missed
        if self.problem:
            self._stopped = True
            return []
        has_passed = ending == RunOutcome()
        has_recovery = self.recovery and not before.cuts and has_passed and not point.repeats and not this.fault
        if this.cuts[-1].loss in KILL_AND_PAUSE_KINDS and has_passed:
            # Without `recovery`, a test need not survive a second fault that it does not cause itself.
            found = enumerate(this.found, 1)
            self._later_cuts += [
                (this, at) for at, later in found if self.recovery or later.where == POINT_AT_TESTS_OWN_CRASH
            ]
        self._record_outcome(point, this, ending)
        waiting.popleft()
        if point.next is not None and not 0 < point.failed_at <= len(point.tried) - STATES_TO_TRY_AFTER_FAILURE:
            waiting.append(point)
        self._stopped |= self._failed_points == self.most_failures
        return [this] if has_recovery else []

    def upcoming(self) -> Iterator[SweepRun]:
        """Yield runs that are likely to be asked for soon, in their order. The first is normally the current one."""
        first_round = ((point, point.known_faults()) for point in self._waiting)
        later: deque[tuple[_PointProgress, Iterator[PlannedFault]]] = deque()
        for _ in range(self._run_budget() - self._runs if self._waiting else 0):
            while turn := next(first_round, None) or (later and later.popleft()):
                if (fault := next(turn[1], None)) is not None:
                    yield self._plan_run(turn[0], fault)
                    later.append(turn)
                    break
            else:
                return

    def _plan_run(self, point: _PointProgress, fault: PlannedFault) -> SweepRun:
        """Create the run for a `fault` at `point`."""
        before = point.before
        expected = [*before.expected, before.points(point.series)]
        # Another limit on the retries leads to other times and traces after the pause.
        if self.takes_shortcuts and before.retries > MAX_RETRIES_IN_REPEATED_PAUSE:
            expected.pop()
        run = SweepRun(self.hosts, (*before.cuts, fault), expected, before.kinds)
        if self.takes_shortcuts and point.limits_retries:
            run.most_retries = MAX_RETRIES_IN_REPEATED_PAUSE if before.cuts else MAX_RETRIES_IN_PAUSE
            run.limits_only_relays = not before.cuts
        return run

    def _needs_all_retries(self, point: _PointProgress, run: SweepRun, ending: RunOutcome) -> bool:
        """Return whether `run` must be repeated without the limit on retries, because holding them back may have
        changed its result.

        A failure with a known cause needs no such confirmation.
        """
        if run.miss_reason() or ending.skipped:
            return True
        # A server may sync less after a burst of requests. Then this run has not met the disk that it is meant to try.
        if run.unsynced_at.get(point.number) != point.before.unsynced_at.get(point.number) and point.before.cuts:
            return True
        known = {failure.cause or failure.error for _, failure in self.failures}
        return bool(ending.error) and (ending.cause or ending.error) not in known

    def _record_outcome(self, point: _PointProgress, this: SweepRun, ending: RunOutcome) -> None:
        """Record the outcome `ending` of the run `this` at `point`, and choose the point's next fault."""
        self._runs += 1
        self._outlasts_a_pause |= this.outlasts_pause
        is_in_checks = not this.series and len(this.cuts) == 1 and 0 < point.before.before_checks < point.number
        if ending.is_uncaught_crash and not self.recovery and is_in_checks:
            self.gaps.add("crashes in `host.run` after the test's last power cut (it does not catch `HostCrashed`)")
            point.next = None
            return
        if not this.cuts[-1].is_power_cut:
            self._faults[this.cuts[-1].loss] += not ending.skipped
        else:
            self._states += not point.repeats and not ending.skipped
        self.gaps |= this.gaps
        if this.has_held_retries:
            self.gaps.add(HELD_RETRIES_REMARK)
        if this.late_remark and not self._has_late_remark:
            self._has_late_remark = True
            self.remarks.append(this.late_remark)
        point.tried.append(this.cuts[-1].loss)
        point.skipped |= ending.skipped
        point.loses_later |= this.loses_later
        if ending.error:
            self.failures.append((this, _strip_folder_from_error(ending, this)))
            self._failed_points += not point.failed_at
            point.failed_at = point.failed_at or len(point.tried)
        if len(point.tried) == 1 and this.cuts[-1].is_power_cut:
            point.states = self._other_disk_states(point, this)
        point.next = next(point.states, None)

    def _other_disk_states(self, point: _PointProgress, first: SweepRun) -> Iterator[PlannedFault]:
        if (states := first.states) is None:
            self.gaps.add("the disk states of crashes that cannot be simulated")
            return
        is_bounded = self.takes_shortcuts and bool(point.before.fault)
        cuts = self._few_states(point, states) if is_bounded else _power_cuts_for_states(point, states, states)
        (point.ahead,) = tee(cuts, 1)
        yield from point.ahead
        if not states.exact:
            self.gaps.add(TOO_MANY_STATES_REMARK)
        point.repeats = True
        for loss in NAMED_CRASH_LOSSES if point.loses_later else ():
            if is_bounded and loss in ("torn2", "torn3"):
                continue
            if loss not in point.tried and (loss == "kept" or len(point.tried) < len(NAMED_CRASH_LOSSES)):
                yield PlannedFault(point.number, loss)

    def _few_states(self, point: _PointProgress, states: DiskCrashStates) -> list[PlannedFault]:
        """Return the power cuts to try at `point`: the coarse `states` and one torn state, or all states if there are
        no more than that."""
        coarse = list(states.coarse_states())
        first_states = list(islice(states, len(coarse) + 2))
        if len(first_states) <= len(coarse) + 1:
            return list(_power_cuts_for_states(point, states, first_states))
        self.gaps.add(UNTRIED_TORN_FILES_REMARK)
        # This loss tears every unsynced file, so a log cannot draw the only tear away from the file that matters.
        return [*_power_cuts_for_states(point, states, coarse), PlannedFault(point.number, "torn1")]

    def causes(self) -> list[FailureCause]:
        """Return one `FailureCause` for each distinct way in which the test has failed, the simplest first."""
        alike: dict[str, list[tuple[SweepRun, RunOutcome]]] = {}
        for run, ending in sorted(self.failures, key=lambda failure: failure[0].size()):
            alike.setdefault(ending.cause or ending.error, []).append((run, ending))
        return [
            FailureCause(
                run, ending.error, ending.raised_at, len(others), UNCAUGHT_CRASH_HINT * ending.is_uncaught_crash
            )
            for (run, ending), *others in alike.values()
        ]

    @property
    def is_sample(self) -> bool:
        """Whether the limit `most` has left some points out."""
        is_lower_limit = self.most is not None and self.most <= (self.runs or self.most)
        return is_lower_limit and any(len(stage.chosen) < stage.found for stage in self._stages)

    @property
    def _has_untried_points(self) -> bool:
        return any(stage.waiting or len(stage.chosen) < stage.found for stage in self._stages)

    @property
    def has_taken_shortcuts(self) -> bool:
        """Whether `takes_shortcuts` has left something out."""
        return not self.gaps.isdisjoint((HELD_RETRIES_REMARK, UNTRIED_TORN_FILES_REMARK))

    @property
    def is_exhaustive(self) -> bool:
        """Whether every fault and disk state at every point was tried, with no gaps and no interruption."""
        done = sum(point.next is None and not point.skipped for stage in self._stages for point in stage.chosen)
        return not self.gaps and not self._is_interrupted and 0 < done == sum(stage.found for stage in self._stages)

    def summary(self) -> str:
        """Say what was tried and what was not, in one line."""
        if not self._stages:  # `run` has ended after the run without a fault
            fault = "crash" if tuple(self.kinds) == ("crash",) else "fault"
            if self.first.error and not self._is_interrupted:
                return f"no point was tried: the test fails before any {fault} of the sweep"
            if self.first.skipped:
                return f"no point was tried: the test is skipped before any {fault} of the sweep"
            return "no point was tried"  # `problem` says why
        points = ", and ".join(stage.text() for stage in self._stages)
        # More runs help only if the bound was reached, and the last one did not happen to finish the sweep.
        is_out_of_runs = self._runs == self._run_budget() and self._has_untried_points
        # An earlier stage can use up its runs, although the last one has some left.
        is_out_of_runs |= not self._stopped and any(stage.waiting for stage in self._stages)
        extent = "all " if self.is_exhaustive else ""
        if is_out_of_runs:
            extent = "a sample of "
        parts = [f"{points}, {extent}{self._counts_text()}"]
        if is_out_of_runs:
            parts.append(f"for more, set `runs=` above {self._runs}")
        if self.failures:
            parts.append(f"the test fails at {pluralize(self._failed_points, 'point')}")
        if skipped := sum(point.skipped for stage in self._stages for point in stage.chosen):
            parts.append(f"it skips itself at {skipped}")
        # A problem or too many failures stop a sweep. That is not early if nothing was left to try.
        if self._stopped and any(stage.waiting for stage in self._stages):
            parts.append("stopped early")
        untried = [*self._unfinished_points(), *sorted(self.gaps)]
        if self._suspected_own_cut():
            untried.insert(0, UNTRIED_TEST_CRASH_STATES_REMARK)
        gaps = [f"not tried: {gap}" for gap in untried]
        return "; ".join([*parts, *self._kinds_left_out(), *self.remarks, *gaps])

    def _unfinished_points(self) -> list[str]:
        """Return a remark on how many points Ctrl-C or a timeout has left untried or unfinished, or an empty list."""
        waiting = [point for stage in self._stages for point in stage.waiting]
        begun = sum(bool(point.tried) for point in waiting)
        total = sum(stage.found for stage in self._stages)
        parts = [f"{len(waiting) - begun} of all {total} points"] if begun < len(waiting) else []
        parts += [f"further faults or disk states at {pluralize(begun, 'point')}"] if begun else []
        return [", and ".join(parts)] if parts and self._is_interrupted else []

    def _counts_text(self) -> str:
        """Say how many disk states and other faults were tried, and in how many runs if that number differs."""
        faults = self._faults.total()
        counts = []
        if self._states or not faults:  # "0 disk states" only if the text would be empty otherwise
            counts.append(pluralize(self._states, "disk state"))
        if faults:
            by_kind = ", ".join(f"{self._faults[kind]} {kind}" for kind in SWEEP_FAULT_KINDS if self._faults[kind])
            counts.append(f"{pluralize(faults, 'fault')} ({by_kind})")
        text = " and ".join(counts)
        # Not every run counts: for example, it may skip itself or repeat a state.
        if self._runs != self._states + faults:
            text += f", in {pluralize(self._runs, 'run')}"
        return text

    def _kinds_left_out(self) -> list[str]:
        """Return a remark that "kill" and "pause" were not tried, if the test has named a group such as "all" and not
        those kinds."""
        # No group includes these kinds, not even "all".
        left_out = [kind for kind in KILL_AND_PAUSE_KINDS if kind not in self.kinds]
        names_a_group = "all" in self.kinds or "connections" in self.kinds
        return [f"left out unless `kinds` names them: {', '.join(left_out)}"] if left_out and names_a_group else []


def _strip_folder_from_error(ending: RunOutcome, run: SweepRun) -> RunOutcome:
    """Remove the hosts' folder from the error's text, since each run has another one."""
    return ending._replace(error=ending.error.replace(f"{run.folder}/", ""))


def _power_cuts_for_states(
    point: _PointProgress, states: DiskCrashStates, chosen: Iterable[tuple[str, DiskCrashState]]
) -> Iterator[PlannedFault]:
    """Yield a power cut for each `chosen` one of the point's `states`, except for "lost", with which each point
    begins."""
    return (PlannedFault(point.number, name, (states.shape, state)) for name, state in chosen if name != "lost")


def _points_without_fine_ones(first: SweepRun) -> list[FaultPoint]:
    """Return the points of the first run without the fine ones, which add no host and no kind of fault."""
    return [*first.found, *first.points(FILE_CALL_POINT_SERIES)]


def _explain_idle_blocks(first: SweepRun) -> str:
    """Return an error message if the `first` run has marked blocks and none of them has waited, and otherwise ""."""
    if not first.marked_lines or any(first.marked_lines.values()):
        return ""
    return (
        f"No cancellation was tested: the marked block at {next(iter(first.marked_lines))} awaits nothing. "
        "Await the call inside of `with world.cancellable():`, instead of only starting it there."
    )


def _explain_no_points(first: SweepRun) -> str:
    """Return an error message if the `first` run has found no point for a host that the test has named, or none at all.
    Otherwise return ""."""
    for name in first.hosts:
        if name not in first.made and (name != "test" or "crash" in first.kinds):
            return f"The test makes no host {name!r} with `world.host`. It makes: {', '.join(first.made) or 'none'}."
    if tuple(first.kinds) != ("crash",):
        return _explain_no_traffic(first)
    busy = {point.host for point in first.found}
    idle = [name for name in first.hosts if name not in busy]
    if busy and not idle:
        return ""
    who = f"The host {idle[0]!r} has no" if idle else "No host has a"
    return f"{who} point: while the test runs, no program on it sends anything, or changes a file in its folder."


def _explain_no_traffic(first: SweepRun) -> str:
    """Return a complaint if a host has no point for the faults of connections in the test's `first` run, and otherwise
    "". A call that is marked for cancellation counts on any host."""
    if set(first.kinds) == {"cancel"}:
        return ""
    busy = first.active | {point.host for point in _points_without_fine_ones(first) if point.kinds != ("cancel",)}
    idle = [name for name in first.hosts if name not in busy]
    if busy and not idle:
        return ""
    who = f"The host {idle[0]!r} has no" if idle else "No host has a"
    kinds = ", ".join(kind for kind in first.kinds if kind != "cancel")
    return f"{who} point for {kinds}. Only TCP connections and lookups between two hosts count."


def _sample(points: list[tuple[SweepRun, int]], most: int, series: str) -> list[tuple[SweepRun, int]]:
    """Return a seeded sample of `most` of the `points`, in their original order.

    It is spread over the program's source lines, so that a line that is rarely reached is not left out.
    """
    order = list(range(len(points)))
    sub_rng(points[0][0].seed, "sweep").shuffle(order)
    seen: Counter[tuple[str, str]] = Counter()
    turn = {}
    for at in order:
        run, number = points[at]
        seen[place := run.points(series)[number - 1][:2]] += 1
        turn[at] = seen[place], place[1] != POINT_AT_TESTS_OWN_CRASH
    return [points[at] for at in sorted(sorted(order, key=turn.__getitem__)[:most])]
