"""Decide where each run of a sweep happens: in pytest's own process, or in a fork."""

from __future__ import annotations

import gc
import os
import signal
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import closing
from copy import deepcopy
from functools import partial
from itertools import islice
from math import ceil
from statistics import fmean
from typing import TYPE_CHECKING, Any

import pytest

from shardkv.tools.common.progress_line import ProgressLine, real_time_s
from shardkv.tools.common.words import pluralize
from shardkv.tools.pytest_plugin.items import state_of
from shardkv.tools.pytest_plugin.options import is_worker, option_value
from shardkv.tools.pytest_plugin.parallel.shared_state import SharedState, foreign_thread, wider_fixtures
from shardkv.tools.pytest_plugin.replay import handling_sweep_interruption, rerun_unreported
from shardkv.tools.testkit.world.sweeps.sweep import RunOutcome, Sweep, is_pytest_timeout
from shardkv.tools.testkit.world.sweeps.sweep_run import PortableRun

if TYPE_CHECKING:
    from shardkv.tools.pytest_plugin.parallel.forks import Answer, SweepForks
    from shardkv.tools.pytest_plugin.parallel.variables import WatchedVariables
    from shardkv.tools.testkit.sim_cluster.point_sweep import PointSweep

WORTH_FORKING_S = 1.5
"""The expected time of the remaining runs from which forks save more than they cost."""
SHORTEST_RUN_S = 0.002
"""The least time that a run is assumed to take, if the clock has not ticked yet. Handing out a run and taking its answer
costs up to as much, so pytest's process cannot keep more forks busy than fit into the time of one run."""
LEAST_PATIENCE_S, PATIENCE_IN_RUNS = 10.0, 20
"""How long all forks may be silent. One may wait for a thread that only pytest's own process has."""
TIMEOUT_PATIENCE_S = 3.0
"""How long a fork may take to say where a timeout has met its run."""


class _ForksDiffer(Exception):
    """The forks have turned out to differ from pytest's own process, so the passes that they gave mean nothing."""


class SweepRunner[Run: PortableRun]:
    """The runner of one sweep of `item`. `attach` makes a run the one that the test's next start belongs to."""

    def __init__(self, item: pytest.Item, attach: Callable[[Run], None]) -> None:
        self._item, self._attach, self._state = item, attach, state_of(item)
        self.reports: dict[Run, pytest.TestReport] = {}
        """The report of each run that has failed or was skipped."""
        self.remark = ""
        """What the sweep's summary must add, or ""."""
        self._asked_jobs: int | None = option_value(item.config, "--sim-jobs")
        self._jobs = self._asked_jobs or os.process_cpu_count() or 1
        self._why_serial = self._why_never_parallel()
        self._forks: SweepForks[Run] | None = None
        self._times_s: list[float] = []
        """How long each run in this process has taken."""
        self._runs_in_forks, self._has_forked = 0, False

    def sweep[S: (Sweep, PointSweep)](self, plan: S, failures: Callable[[S], list[str]]) -> S:
        """Run a copy of the sweep `plan`, and return it. After Ctrl-C, pytest prints its `failures` so far."""
        restarts = self._state.restarts.copy()
        try:
            return self._sweep_once(deepcopy(plan), failures)
        except _ForksDiffer as error:
            self.remark = f"; repeated in one process, because {error}"
            self._state.restarts, self._runs_in_forks, self._has_forked = restarts, 0, False
            self._why_serial = "the forks have given another result"
            self.reports.clear()
            return self._sweep_once(deepcopy(plan), failures)

    def processes(self) -> str:
        """Say how many processes the sweep has used, and why not more."""
        parts = [f"{pluralize(self._runs_in_forks, 'run')} passed in up to {self._jobs} forks"] * self._has_forked
        if self._why_serial or not self._has_forked:
            parts.append(f"one process, because {self._why_serial or 'it has too little work for forks'}")
        return ", then ".join(parts)

    def _sweep_once[S: (Sweep, PointSweep)](self, sweep: S, failures: Callable[[S], list[str]]) -> S:
        progress = ProgressLine(self._item.name)

        def run_test(run: Any) -> RunOutcome:
            outcome = self._run(run, sweep.upcoming)
            progress.count_run(has_failed=bool(outcome.error))
            return outcome

        with (
            handling_sweep_interruption(self._item, sweep, lambda: failures(sweep)),
            progress,
            closing(self),
        ):
            sweep.run(run_test)
            if not sweep.problem:  # after a timeout, a fork may still be spinning
                self._check_garbage()
        return sweep

    def close(self) -> None:
        """End the forks."""
        forks, self._forks = self._forks, None
        if forks is not None:
            forks.close()

    def _run(self, run: Run, upcoming: Callable[[], Iterator[Any]]) -> RunOutcome:
        if self._forks is None and not self._why_serial and self._is_worth_forking(upcoming):
            self._prepare_forks()
        answer = self._ask_forks(run, upcoming)
        if answer is not None and answer.findings is not None:
            vars(run).update(answer.findings)
            self._take_over(answer)
            self._runs_in_forks += 1
            return answer.outcome
        began_s = real_time_s()
        outcome = self._run_here(run)
        self._times_s.append(real_time_s() - began_s)
        if answer is not None and outcome == RunOutcome() and not run.miss_reason():
            why = answer.outcome.error or ("it was skipped" if answer.outcome.skipped else "it missed its fault")
            raise _ForksDiffer(f"the run for {run} has passed there but not in a fork ({why})")
        return outcome

    def _run_here(self, run: Run) -> RunOutcome:
        self._attach(run)
        outcome, report = rerun_unreported(self._item)
        if report is not None:
            self.reports[run] = report
        return outcome

    def _ask_forks(self, run: Run, upcoming: Callable[[], Iterator[Run]]) -> Answer | None:
        """Return what a fork says about `run`, or None if the sweep is serial from now on."""
        if self._forks is None:
            return None
        patience_s = self._patience_s()
        try:
            answer = self._forks.answer(run, list(islice(upcoming(), self._forks.runs_ahead)), patience_s)
        except OSError as error:
            self._go_on_serially(f"no fork could be made: {error}")
            return None
        except pytest.fail.Exception as error:
            if not is_pytest_timeout(error):
                raise
            # The fork has inherited pytest-timeout's handler, and so learns where the run is. It may be spinning.
            answer = self._forks.interrupt(run, signal.SIGALRM, TIMEOUT_PATIENCE_S)
            if answer is None or not answer.outcome.stops:
                raise
            return answer
        if answer is not None and not answer.effect:
            # A timeout of the fork's own, with `func_only`, is a failure like any other.
            return answer._replace(findings=None) if answer.outcome.stops else answer
        if answer is not None:
            self._check_garbage()
        self._go_on_serially(f"a run {answer.effect}" if answer else f"the forks were silent for {patience_s:.0f} s")
        return None

    def _patience_s(self) -> float:
        return LEAST_PATIENCE_S + PATIENCE_IN_RUNS * max(self._times_s)

    def _check_garbage(self) -> None:
        """Raise `_ForksDiffer` if the garbage of the runs in forks has an effect. It is too late to tell whose it is,
        but a collection after each run would take longer than many a run."""
        for answer in self._forks.collect_garbage(self._patience_s()) if self._forks else ():
            if answer.effect:
                raise _ForksDiffer(f"the garbage of a run in a fork {answer.effect}")
            self._take_over(answer)

    def _take_over(self, answer: Answer) -> None:
        self._state.restarts.update(dict(answer.restarts))
        for warning in answer.warnings:
            warnings.showwarning(*warning)

    def _go_on_serially(self, why: str) -> None:
        self._why_serial = why
        self.close()

    # --- whether to fork ---------------------------------------------------------------------------------------------

    def _why_never_parallel(self) -> str:
        config = self._item.config
        if sys.platform != "linux":
            return "forks need Linux"
        if self._jobs == 1:
            return "that was asked for" if self._asked_jobs else "there is one core"
        if self._asked_jobs:
            return ""
        if is_worker(config):
            return "it is a worker among others"
        if config.getoption("capture", "no") in ("no", "tee-sys"):
            return "the output is not captured"
        has_monitor = any(map(sys.monitoring.get_tool, range(sys.monitoring.PROFILER_ID + 1)))
        is_debugged = config.getoption("usepdb", False) or config.getoption("trace", False) or "pydevd" in sys.modules
        if has_monitor or is_debugged or sys.gettrace() or sys.getprofile():
            return "a debugger, a profiler or coverage is watching"
        return ""

    def _is_worth_forking(self, upcoming: Callable[[], Iterator[Run]]) -> bool:
        runs = len(self._times_s)
        if self._asked_jobs:
            return runs > 0  # the first run finds the points
        # The first run's time includes the imports. Counting the upcoming runs takes time too, so it is done rarely.
        if runs < 2 or runs.bit_count() > 2:
            return False
        # A world's sweep learns of most runs only on its way, so one that has lasted long is likely to go on.
        is_long = sum(self._times_s[1:]) > WORTH_FORKING_S
        needed = 2 if is_long else max(2, ceil(WORTH_FORKING_S / self._usual_run_s()))
        return len(list(islice(upcoming(), needed))) == needed

    def _usual_run_s(self) -> float:
        return max(fmean(self._times_s[1:]), SHORTEST_RUN_S)

    def _prepare_forks(self) -> None:
        from shardkv.tools.pytest_plugin.parallel.forks import SweepForks
        from shardkv.tools.pytest_plugin.parallel.variables import TOO_LARGE_MESSAGE, CannotWatch, WatchedVariables

        try:
            if not self._asked_jobs:
                self._jobs = min(self._jobs, max(2, int(self._usual_run_s() / SHORTEST_RUN_S)))
                self._why_serial = self._why_runs_share_too_much()
            if self._why_serial:
                return
            gc.collect()  # or each fork would finalize the same garbage, with its temporary folders
            variables = WatchedVariables(getattr(self._item, "module", None), SharedState(self._item))
            if not self._asked_jobs and variables.check_s > self._usual_run_s() * (self._jobs - 1) / 2:
                raise CannotWatch(TOO_LARGE_MESSAGE)
            base = getattr(getattr(self._item.config, "_tmp_path_factory", None), "_basetemp", None)
        except CannotWatch as error:
            self._why_serial = str(error)
        except Exception as error:  # noqa: BLE001  # tidy: the user's objects can be as odd as they like
            self._why_serial = f"its variables cannot be watched ({error!r})"
        else:
            self._forks, self._has_forked = SweepForks(self._jobs, base, partial(self._serve, variables)), True

    def _why_runs_share_too_much(self) -> str:
        if wider := wider_fixtures(self._item):
            return f"the fixture `{min(wider)}` outlives a run"
        return f"a fork would lack the thread `{thread}`" if (thread := foreign_thread()) else ""

    # --- in a fork ---------------------------------------------------------------------------------------------------

    def _serve(self, variables: WatchedVariables, run: Run | None) -> Answer:
        """Carry out `run`. For None, collect the garbage of all runs, which pytest does at the end of its session."""
        from shardkv.tools.pytest_plugin.parallel.forks import Answer

        shown: list[tuple[str, type[Warning], str, int]] = []
        warnings.showwarning = lambda text, kind, file, line, *_: shown.append((str(text), kind, file, line))
        ProgressLine.write = staticmethod(lambda text: None)
        self._state.restarts.clear()
        wider = wider_fixtures(self._item)
        if run is None:
            gc.collect()
            changed = variables.changed()
            return Answer(RunOutcome(), warnings=shown, effect=changed and f"changes {changed}")
        outcome = self._run_here(run)
        self.reports.clear()
        if outcome.stops:
            return Answer(outcome, run.findings())
        if new := wider_fixtures(self._item).keys() - wider:
            return Answer(effect=f"sets up the fixture `{min(new)}`, which outlives it")
        if changed := variables.changed():
            return Answer(effect=f"changes {changed}")
        if outcome != RunOutcome() or run.miss_reason():
            return Answer(outcome)
        return Answer(outcome, run.findings(), list(self._state.restarts.items()), shown)
