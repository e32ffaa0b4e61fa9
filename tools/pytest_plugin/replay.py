"""Run a test again without reporting it. Sweeps do that once for each crash."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from shardkv.tools.pytest_plugin.items import state_of

if TYPE_CHECKING:
    from shardkv.tools.testkit.world.sweeps.sweep import Ending


def replay(item: Any) -> tuple[Ending, pytest.TestReport | None]:
    """Run a test with new fixtures; those of wider scopes stay. pytest has no public way to do that.

    Returns how it ended, and the report of the phase that failed or was skipped.
    """
    from _pytest.runner import CallInfo

    from shardkv.tools.testkit.world.sweeps.sweep import Ending

    state, ending, properties = state_of(item), Ending(), list(item.user_properties)
    failed, state.reported = None, False
    for when, more in (("setup", {}), ("call", {}), ("teardown", {"nextitem": item.parent})):
        if when == "call" and ending != Ending():
            continue
        hook = partial(getattr(item.ihook, f"pytest_runtest_{when}"), item=item, **more)
        call = CallInfo.from_call(hook, when, (pytest.exit.Exception, KeyboardInterrupt))  # type: ignore[arg-type]
        report = item.ihook.pytest_runtest_makereport(item=item, call=call)
        if (call.excinfo is not None or fails_softly(report)) and not ending.error:
            failed, ending = report, _ending(call.excinfo, report)
    state.reported = True
    item.user_properties[:] = properties
    item._report_sections.clear()
    if item.cls is not None:  # `self` is new, too
        vars(item).pop("_instance", None)
        item._obj = None
    item._initrequest()
    return ending, failed


def fails_softly(report: pytest.TestReport) -> bool:
    """Without an exception: plugins for checks that let a test go on do that."""
    return report.failed and not str(report.longrepr).startswith("[XPASS(strict)]")


def _ending(raised: Any, report: pytest.TestReport) -> Ending:
    from shardkv.tools.testkit.world.sweeps.sweep import Ending, is_timeout

    if raised is not None and raised.errisinstance(pytest.skip.Exception):
        return Ending(skipped=True)
    text = (str(report.longrepr) if raised is None else raised.exconly(tryshort=True)).strip() or "failed"
    if raised is None:
        return Ending(text.splitlines()[0])
    stops = is_timeout(raised.value)  # pytest-timeout strikes only once
    return Ending.of(raised.value)._replace(error=text.splitlines()[0], stops=stops)
