"""Run a test again without reporting it. Sweeps do that once for each crash."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from shardkv.tools.pytest_plugin.items import state_of

if TYPE_CHECKING:
    from shardkv.tools.testkit.world.sweeps.sweep import RunOutcome


def replay(item: Any) -> tuple[RunOutcome, pytest.TestReport | None]:
    """Run a test with new fixtures; those of wider scopes stay. pytest has no public way to do that.

    Returns how it ended, and the report of the phase that failed or was skipped.
    """
    from _pytest.runner import CallInfo

    from shardkv.tools.testkit.world.sweeps.sweep import RunOutcome

    state, ending, properties = state_of(item), RunOutcome(), list(item.user_properties)
    failed, state.reported = None, False
    for when, more in (("setup", {}), ("call", {}), ("teardown", {"nextitem": item.parent})):
        if when == "call" and ending != RunOutcome():
            continue
        hook = partial(getattr(item.ihook, f"pytest_runtest_{when}"), item=item, **more)
        call = CallInfo.from_call(hook, when, (pytest.exit.Exception, KeyboardInterrupt))  # type: ignore[arg-type]
        report = item.ihook.pytest_runtest_makereport(item=item, call=call)
        if (call.excinfo is not None or is_soft_failure(report)) and not ending.error:
            failed, ending = report, _run_outcome(call.excinfo, report)
    state.reported = True
    item.user_properties[:] = properties
    item._report_sections.clear()
    if item.cls is not None:  # `self` is new, too
        vars(item).pop("_instance", None)
        item._obj = None
    item._initrequest()
    return ending, failed


def is_soft_failure(report: pytest.TestReport) -> bool:
    """Without an exception: plugins for checks that let a test go on do that."""
    return report.failed and not str(report.longrepr).startswith("[XPASS(strict)]")


def _run_outcome(raised: Any, report: pytest.TestReport) -> RunOutcome:
    from shardkv.tools.testkit.world.sweeps.sweep import RunOutcome, is_timeout

    if raised is not None and raised.errisinstance(pytest.skip.Exception):
        return RunOutcome(skipped=True)
    text = (str(report.longrepr) if raised is None else raised.exconly(tryshort=True)).strip() or "failed"
    if raised is None:
        return RunOutcome(text.splitlines()[0])
    stops = is_timeout(raised.value)  # pytest-timeout strikes only once
    return RunOutcome.of(raised.value)._replace(error=text.splitlines()[0], stops=stops)
