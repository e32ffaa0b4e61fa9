"""Long work under pytest: its progress line, the count of a test's seeds, and the report after Ctrl-C.

The line goes straight to pytest's terminal. Without a terminal, and under xdist, there is none.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import groupby
from typing import Any

import pytest

from shardkv.tools.common.progress_line import InterruptedWorkNote, ProgressLine
from shardkv.tools.pytest_plugin.items import is_simulated, real_or_sim_case, strip_seed_from_test_name


@pytest.hookimpl(trylast=True)  # the terminal and xdist have registered their plugins by then
def pytest_configure(config: pytest.Config) -> None:
    """Send progress lines to pytest's terminal for as long as this session lasts."""
    config.add_cleanup(partial(setattr, ProgressLine, "write", ProgressLine.write))
    ProgressLine.write = partial(_write_to_terminal, config)
    config.pluginmanager.register(_SessionProgress(), f"{__name__}.session")


def _write_to_terminal(config: pytest.Config, text: str) -> None:
    plugins = config.pluginmanager
    terminal: Any = plugins.get_plugin("terminalreporter")
    capture: Any = plugins.get_plugin("capturemanager")
    uses_xdist = plugins.hasplugin("dsession") or hasattr(config, "workerinput")
    if terminal is None or not terminal.isatty or uses_xdist:
        return
    with nullcontext() if capture is None else capture.global_and_fixture_disabled():
        # The writer itself would count these characters as a part of its current line.
        terminal._tw._file.write(text)
        terminal._tw._file.flush()


def _seed_of(item: pytest.Item) -> int | None:
    """Return the seed of a simulated test that runs with several."""
    seed = getattr(getattr(item, "callspec", None), "params", {}).get("shardkv_seed", real_or_sim_case(item).seed)
    return seed if type(seed) is int and is_simulated(item) else None


def _format_seeds(seeds: list[int]) -> str:
    """Write seeds as ranges, such as "3, 7-20"."""
    ranges = []
    for _, neighbours in groupby(enumerate(sorted(seeds)), key=lambda pair: pair[1] - pair[0]):
        first, *others = (seed for _, seed in neighbours)
        ranges.append(f"{first}-{others[-1]}" if others else str(first))
    return ", ".join(ranges)


class _SessionProgress:
    """The hooks that need the state of one session."""

    def __init__(self) -> None:
        self._untried: dict[str, int] = {}
        """The seed of each unfinished test that runs with several seeds, by node id."""
        self._total = 0
        self._failed: set[str] = set()
        self._line = ProgressLine("seeds")
        self._is_counting = False
        self._stop_reports: list[str] = []

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtestloop(self, session: pytest.Session) -> Generator[None, Any]:
        """Find the tests with several seeds."""
        self._untried = {item.nodeid: seed for item in session.items if (seed := _seed_of(item)) is not None}
        self._total = len(self._untried)
        try:
            yield
        finally:
            self._line.erase()

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, Any]:
        """Count the seeds. Their line is shown only while such tests run."""
        self._is_counting = item.nodeid in self._untried
        if not self._is_counting:
            self._line.erase()
        elif len(self._untried) == self._total:  # the time of earlier tests does not count
            self._line = ProgressLine("seeds", self._total)
        outcome = yield
        if self._is_counting and outcome.excinfo is None:
            self._untried.pop(item.nodeid, None)
            self._line.count_run(has_failed=item.nodeid in self._failed)

    @contextmanager
    def _line_erased(self) -> Iterator[None]:
        """Keep the line out of the way while pytest writes."""
        self._line.erase()
        yield
        if self._is_counting:
            self._line.draw()

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_logstart(self) -> Generator[None, Any]:
        """Erase the progress line while pytest prints the test's name."""
        with self._line_erased():
            yield

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> Generator[None, Any]:
        """Erase the progress line while pytest prints the result, and record a failure."""
        if report.failed:
            self._failed.add(report.nodeid)
        with self._line_erased():
            yield

    @pytest.hookimpl(tryfirst=True)
    def pytest_exception_interact(self) -> None:
        """Erase the progress line before the debugger of `--pdb` starts."""
        self._line.erase()

    @pytest.hookimpl(tryfirst=True)
    def pytest_keyboard_interrupt(self, excinfo: Any) -> None:
        """Keep the reports of the interrupted work for the summary. As notes, pytest would print them inside a
        heading."""
        if not isinstance(error := excinfo.value, KeyboardInterrupt) or isinstance(error, pytest.Session.Interrupted):
            return
        if notes := getattr(error, "__notes__", None):
            self._stop_reports += [note for note in notes if isinstance(note, InterruptedWorkNote)]
            notes[:] = [note for note in notes if not isinstance(note, InterruptedWorkNote)]
        seeds: dict[str, list[int]] = defaultdict(list)
        for nodeid, seed in self._untried.items():
            seeds[strip_seed_from_test_name(nodeid, seed)].append(seed)
        self._stop_reports += [f"{test}: seeds not finished: {_format_seeds(seeds[test])}" for test in seeds]

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        """Print what Ctrl-C has interrupted."""
        if self._stop_reports:
            terminalreporter.section("stopped by Ctrl-C")
        for report in self._stop_reports:
            terminalreporter.line(report)
