"""Fail a test in which a peer has recovered wrongly, and count the audited restarts (`shardkv.tools.testkit.audit`)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator
from typing import TYPE_CHECKING, Any

import pytest

from shardkv.tools.pytest_plugin.items import state_if_any, state_of
from shardkv.tools.pytest_plugin.story import add_to_story

if TYPE_CHECKING:
    from shardkv.tools.testkit.audit.results import AuditResults

RESTART_COUNTS_REPORT_ATTR = "shardkv_restarts"
"""The attribute of a test's last report that holds its counts of audited restarts. Unlike the test's state, a report
comes back from xdist workers."""


def _audit_results(item: pytest.Item) -> list[AuditResults]:
    """Return the results of each cluster that the test has started."""
    state = state_if_any(item)
    return [] if state is None else [found for find in state.audits if (found := find()) is not None]


@pytest.hookimpl(trylast=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """Check the restarts, and that each call has had its effect. pytest gets here only if the test itself has passed."""
    __tracebackhide__ = True
    for results in _audit_results(item):
        results.check()
    if (state := state_if_any(item)) is not None and (text := "\n".join(state.missing_awaits)):
        state.missing_awaits.clear()
        pytest.fail(text, False)


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any]:
    """Add wrong restarts to the report of any other failure, which they may explain, and count all at the end."""
    outcome = yield
    if outcome.excinfo is not None or state_if_any(item) is None:
        return
    report, state = outcome.get_result(), state_of(item)
    if report.failed and (lines := [line for results in _audit_results(item) for line in results.take_failure()]):
        add_to_story(report, "shardkv restarts", "\n".join(lines))
    if report.when != "teardown":
        return
    state.restarts.update((one.extent, one.gap) for results in _audit_results(item) for one in results.restarts)
    for results in _audit_results(item):
        state.restarts.update(results.checks)
    state.audits.clear()  # they keep whole worlds in memory
    if state.reported and state.restarts:  # the runs of a sweep add up until its last one
        setattr(report, RESTART_COUNTS_REPORT_ATTR, [[*kind, count] for kind, count in state.restarts.items()])
        state.restarts.clear()


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Say how many checks of running peers and audits of restarts there were, and why others were left out."""
    gaps: dict[str, Counter[str]] = {kind: Counter() for kind in ("checked", "skipped", "fully", "partly", "not")}
    for reports in terminalreporter.stats.values():
        for extent, gap, count in (
            row for report in reports for row in getattr(report, RESTART_COUNTS_REPORT_ATTR, ())
        ):
            gaps[extent][gap] += count
    checked, skipped = gaps.pop("checked"), gaps.pop("skipped")
    if checked or skipped:
        counted = f"{checked['promises']} promises, {checked['logs']} logs and {checked['states']} states"
        terminalreporter.write_line(f"shardkv: {counted} of running peers checked against their disks")
        for reason, count in sorted(skipped.items()):
            terminalreporter.write_line(f"  {count} skipped: {reason}")
    if total := sum(counts.total() for counts in gaps.values()):
        terminalreporter.write_line(f"shardkv: {gaps.pop('fully').total()} of {total} restarts fully audited")
        for extent, counts in gaps.items():
            for gap, count in sorted(counts.items()):
                terminalreporter.write_line(f"  {count} {extent} audited: {gap}")
