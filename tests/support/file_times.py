"""The CPU time of tests. `--durations N` lists the N files that used most, and `--cpu-times=FILE` writes a line per
test as soon as it has ended.

A test's time includes its fixtures, and all processes that descend from pytest's. Where the system has no
`tests.support.task_clock`, it includes only those that the test has waited for, and the summary says so.

A line has the test's own CPU seconds, those of all processes, its real seconds, and its name. It counts all that runs
while the test does, including what earlier tests have left running, and the start of a fork server if the test is the
first to need one.
"""

import os
import time
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.task_clock import TaskClock


class Times(NamedTuple):
    own_s: float
    descendants_s: float
    real_s: float


class CpuTimes:
    def __init__(self, config: pytest.Config) -> None:
        self._clock: TaskClock | None = None
        self._why_no_clock = ""
        try:
            self._clock = TaskClock()
        except OSError as error:
            self._why_no_clock = str(error)
        self._began = self._times_so_far()
        self._cpu_s_by_file: dict[str, float] = defaultdict(float)
        self._table: Path | None = None
        if (name := config.getoption("--cpu-times")) and not hasattr(config, "workerinput"):
            self._table = Path(name).absolute()
            if self._table.suffix == ".py" or self._table.is_dir():  # the option has taken the next word for its value
                raise pytest.UsageError(f"--cpu-times needs a file for its table, such as times.tsv, and not {name}")
            self._table.parent.mkdir(parents=True, exist_ok=True)
            self._table.write_text("", encoding="utf-8")

    def _times_so_far(self) -> Times:
        times, own_s = os.times(), time.process_time()
        waited_for_s = times.children_user + times.children_system
        return Times(own_s, self._clock.seconds() - own_s if self._clock else waited_for_s, times.elapsed)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self) -> Generator[None, object, object]:
        self._began = self._times_so_far()
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """The workers of pytest-xdist send a report's attributes along."""
        report = yield
        if report.when == "teardown":
            # The two clocks tick apart, so a test without children can come out a little below zero.
            pairs = zip(self._times_so_far(), self._began, strict=True)
            vars(report)["times_s"] = [max(0.0, now - before) for now, before in pairs]
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not hasattr(report, "times_s"):
            return
        used = Times(*report.times_s)
        self._cpu_s_by_file[report.fspath] += used.own_s + used.descendants_s
        if self._table:
            with self._table.open("a", encoding="utf-8") as table:
                table.write(f"{used.own_s:.2f}\t{used.descendants_s:.2f}\t{used.real_s:.2f}\t{report.nodeid}\n")

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
        if (count := config.getoption("durations")) is not None:
            cpu_s = self._cpu_s_by_file
            terminalreporter.write_sep("=", f"CPU time by file, of {sum(cpu_s.values()):.0f}s in all")
            for file in sorted(cpu_s, key=cpu_s.__getitem__, reverse=True)[: count or None]:
                terminalreporter.write_line(f"{cpu_s[file]:.2f}s {file}")
        if self._why_no_clock:
            terminalreporter.write_line(f"The CPU times lack processes that nobody waited for: {self._why_no_clock}")


def pytest_configure(config: pytest.Config) -> None:
    """This runs before the fork server starts, which then inherits the clock."""
    if config.getoption("--cpu-times") or config.getoption("durations") is not None:
        config.pluginmanager.register(CpuTimes(config))
