"""With `--durations N`, also list the N files whose tests took longest together."""

from collections import defaultdict

import pytest


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if (count := config.getoption("durations")) is None:
        return
    seconds: dict[str, float] = defaultdict(float)
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.fspath] += report.duration
    terminalreporter.write_sep("=", "slowest files")
    for file in sorted(seconds, key=seconds.__getitem__, reverse=True)[: count or None]:
        terminalreporter.write_line(f"{seconds[file]:.2f}s {file}")
