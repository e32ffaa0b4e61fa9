"""`pytest --no-skips`: a program that is missing must not make a run shorter and leave it green."""

from __future__ import annotations

from collections.abc import Generator

import pytest


def _failed_if_skipped[Report: (pytest.TestReport, pytest.CollectReport)](report: Report) -> Report:
    if report.skipped and isinstance(report.longrepr, tuple):  # an expected failure counts as skipped, too
        report.outcome, report.longrepr = "failed", f"{report.longrepr[2]} (not allowed with --no-skips)"
    return report


class NoSkips:
    """The plugin."""

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        return _failed_if_skipped((yield))

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_make_collect_report(self) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
        return _failed_if_skipped((yield))
