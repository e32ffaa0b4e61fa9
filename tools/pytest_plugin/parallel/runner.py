"""Decide where each run of a sweep happens: in pytest's own process, or in a fork."""

from __future__ import annotations

import gc
import os
import signal
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from copy import deepcopy
from itertools import islice
from math import ceil
from statistics import fmean
from typing import TYPE_CHECKING, Any

import pytest

from shardkv.tools.common.progress_line import ProgressLine, real_time_s
from shardkv.tools.common.user_code import is_user_module
from shardkv.tools.pytest_plugin.items import is_plugin_fixture, state_of
from shardkv.tools.pytest_plugin.options import is_worker, option_value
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
"""The least time that a run is assumed to take. The clock may not have ticked during the first ones."""
LEAST_PATIENCE_S, PATIENCE_IN_RUNS = 10.0, 20
"""How long all forks may be silent. One may wait for a thread that only pytest's own process has."""
TIMEOUT_PATIENCE_S = 3.0
"""How long a fork may take to say where a timeout has met its run."""


class _OnlyFailsInFork(Exception):
    """A run has passed in pytest's own process, but not in a fork. So the passes of forks mean nothing either."""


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
        self._runs_in_forks = 0

    def sweep[S: (Sweep, PointSweep)](self, plan: S, failures: Callable[[S], list[str]]) -> S:
        """Run a copy of the sweep `plan`, and return it. After Ctrl-C, pytest prints its `failures` so far."""
        restarts = self._state.restarts.copy()
        try:
            return self._sweep_once(deepcopy(plan), failures)
        except _OnlyFailsInFork as error:
            self.remark = f"; repeated in one process, because {error}"
            self._state.restarts, self._runs_in_forks = restarts, 0
            self.reports.clear()
            return self._sweep_once(deepcopy(plan), failures)

    def processes(self) -> str:
        """Say how many processes the sweep has used, and why not more."""
        why = self._why_serial or ("" if self._runs_in_forks else "it is too short for forks")
        in_forks = f"{self._runs_in_forks} runs in up to {self._jobs} forks" if self._runs_in_forks else ""
        return ", then ".join(filter(None, [in_forks, why and f"one process, because {why}"]))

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
            self._state.restarts.update(dict(answer.restarts))
            for warning in answer.warnings:
                warnings.showwarning(*warning)
            self._runs_in_forks += 1
            return answer.outcome
        began_s = real_time_s()
        outcome = self._run_here(run)
        self._times_s.append(real_time_s() - began_s)
        if answer is not None and outcome == RunOutcome() and not run.miss_reason():
            self._go_on_serially("a run has passed only in that process")
            why = answer.outcome.error or ("it was skipped" if answer.outcome.skipped else "it missed its fault")
            raise _OnlyFailsInFork(f"the run for {run} has passed there but not in a fork ({why})")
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
        patience_s = LEAST_PATIENCE_S + PATIENCE_IN_RUNS * max(self._times_s)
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
            return answer
        self._go_on_serially(f"a run {answer.effect}" if answer else f"the forks were silent for {patience_s:.0f} s")
        return None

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
        from shardkv.tools.pytest_plugin.parallel.variables import TooManyObjects, WatchedVariables

        if not self._asked_jobs and (wider := self._wider_fixtures()):
            self._why_serial = f"the fixture `{min(wider)}` outlives a run"
            return
        gc.collect()  # or each fork would finalize the same garbage, with its temporary folders
        attributes = (*vars(self._item.config).items(), *vars(self._item.session).items())
        pytests_caches = [value for name, value in attributes if name.startswith("_") and name.endswith("cache")]
        with suppress(TooManyObjects):
            variables = WatchedVariables(getattr(self._item, "module", None), self._further_variables(), pytests_caches)
            if self._asked_jobs or variables.check_s < self._usual_run_s() * (self._jobs - 1) / 2:
                self._forks = SweepForks(self._jobs, lambda run: self._run_in_fork(run, variables))
                return
        self._why_serial = "the variables of its modules are too large to compare after each run"

    def _wider_fixtures(self) -> dict[str, Any]:
        """Return the user's fixtures of a wider scope than the function that the runs so far have used, by name."""
        return {
            fixture.argname: fixture
            for fixture in self._state.used_fixtures
            if fixture.scope != "function"
            and not is_plugin_fixture(fixture)
            and not str(getattr(fixture.func, "__module__", "")).startswith("_pytest.")
        }

    def _further_variables(self) -> Iterator[tuple[str, object]]:
        """Yield what the runs share besides modules and classes, by name."""
        item, config = self._item, self._item.config
        yield "a parameter of the test", getattr(getattr(item, "callspec", None), "params", None)
        yield "an argument of a marker", [(mark.args, mark.kwargs) for mark in item.iter_markers()]
        yield "an attribute of pytest's `config`", vars(config)
        yield "an attribute of pytest's `session`", vars(item.session)
        for name, fixture in self._wider_fixtures().items():
            yield f"the fixture `{name}`", fixture.cached_result
        for fixture in self._state.used_fixtures:  # its module has only pytest's wrapper
            yield f"the function of the fixture `{fixture.argname}`", fixture.func
        for name, plugin in config.pluginmanager.list_name_plugin():
            if is_user_module(sys.modules.get(type(plugin).__module__)):
                yield f"the plugin {name}", plugin

    # --- in a fork ---------------------------------------------------------------------------------------------------

    def _run_in_fork(self, run: Run, variables: WatchedVariables) -> Answer:
        from shardkv.tools.pytest_plugin.parallel.forks import Answer

        shown: list[tuple[str, type[Warning], str, int]] = []
        warnings.showwarning = lambda text, kind, file, line, *_: shown.append((str(text), kind, file, line))
        ProgressLine.write = staticmethod(lambda text: None)
        self._state.restarts.clear()
        wider = self._wider_fixtures()
        outcome = self._run_here(run)
        self.reports.clear()
        if outcome.stops:
            return Answer(outcome, run.findings())
        if new := self._wider_fixtures().keys() - wider:
            return Answer(effect=f"sets up the fixture `{min(new)}`, which outlives it")
        if changed := variables.changed():
            return Answer(effect=f"changes {changed}")
        if outcome != RunOutcome() or run.miss_reason():
            return Answer(outcome)
        return Answer(outcome, run.findings(), list(self._state.restarts.items()), shown)
