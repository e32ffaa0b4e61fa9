"""The CPU time of tests. `--durations N` lists the N files that used most, and `--cpu-times=FILE` writes a line per
test.

A test's time includes its fixtures and the child processes that it has waited for, but not the peers of a detached
cluster.
"""

import os
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path

import pytest

BEGAN = pytest.StashKey[os.times_result]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    item.stash[BEGAN] = os.times()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """The workers of pytest-xdist send a report's attributes along."""
    report = yield
    if report.when == "teardown" and BEGAN in item.stash:
        used = os.times_result([now - before for now, before in zip(os.times(), item.stash[BEGAN], strict=True)])
        vars(report)["times_s"] = (used.user + used.system, used.children_user + used.children_system, used.elapsed)
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    cpu_s: dict[str, float] = defaultdict(float)
    rows = []
    for reports in terminalreporter.stats.values():
        for report in reports:
            if hasattr(report, "times_s"):
                own_s, children_s, real_s = report.times_s
                cpu_s[report.fspath] += own_s + children_s
                rows.append(f"{own_s:.2f}\t{children_s:.2f}\t{real_s:.2f}\t{report.nodeid}\n")
    if (name := config.getoption("--cpu-times")) and not hasattr(config, "workerinput"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text("".join(rows), encoding="utf-8")
    if (count := config.getoption("durations")) is not None:
        terminalreporter.write_sep("=", f"CPU time by file, of {sum(cpu_s.values()):.0f}s in all")
        for file in sorted(cpu_s, key=cpu_s.__getitem__, reverse=True)[: count or None]:
            terminalreporter.write_line(f"{cpu_s[file]:.2f}s {file}")
