"""Run a test again without reporting it. Sweeps do that once for each crash."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from shardkv.tools.common.progress_line import InterruptedWorkNote
from shardkv.tools.pytest_plugin.items import state_of
from shardkv.tools.pytest_plugin.private_names import UnknownPytest, using_private_names

if TYPE_CHECKING:
    from shardkv.tools.testkit.sim_cluster.point_sweep import PointSweep
    from shardkv.tools.testkit.world.sweeps.sweep import RunOutcome, Sweep


def rerun_unreported(item: Any) -> tuple[RunOutcome, pytest.TestReport | None]:
    """Rerun the test `item` without reporting it, with fresh function-scoped fixtures. pytest has no public way to do
    that.

    Returns how it ended, and the report of the phase that failed or was skipped.
    Raises `UnknownPytest` before the run.
    """
    with using_private_names():
        from _pytest.runner import CallInfo

        if not item._request:  # pytest has run this item before
            item._initrequest()
        # After the run, it would be too late for an ordinary one.
        _ = item._initrequest, item._report_sections, item._request._fixture_defs
    from shardkv.tools.testkit.world.sweeps.sweep import RunOutcome, is_pytest_timeout

    state, result, properties = state_of(item), RunOutcome(), list(item.user_properties)
    failed, state.reported = None, False
    for when, more in (("setup", {}), ("call", {}), ("teardown", {"nextitem": item.parent})):
        if when == "call" and result != RunOutcome():
            continue
        hook = partial(getattr(item.ihook, f"pytest_runtest_{when}"), item=item, **more)
        call = CallInfo.from_call(hook, when, (pytest.exit.Exception, KeyboardInterrupt))  # type: ignore[arg-type]
        try:
            report = item.ihook.pytest_runtest_makereport(item=item, call=call)
        except pytest.fail.Exception as error:
            if not is_pytest_timeout(error):
                raise
            result = RunOutcome.of(error)._replace(stops=True)  # the fixtures still need their teardown
            continue
        if call.excinfo is not None or is_soft_failure(report):
            outcome = _outcome_from_report(call.excinfo, report)
            if outcome.stops or not result.error:
                failed, result = report, outcome
    state.reported = True
    item.user_properties[:] = properties
    _reset_for_next_run(item)
    return result, failed


@using_private_names()
def _reset_for_next_run(item: Any) -> None:
    state_of(item).used_fixtures.update(item._request._fixture_defs.values())
    item._report_sections.clear()
    if item.cls is not None:  # `self` is new, too
        vars(item).pop("_instance", None)
        item.obj = None
    item._initrequest()


@contextmanager
def handling_sweep_interruption(
    item: pytest.Item, sweep: Sweep | PointSweep, failures: Callable[[], list[str]]
) -> Iterator[None]:
    """Run a sweep in this block. After Ctrl-C, pytest then prints its summary and its `failures`.

    A timeout between two runs becomes the sweep's `problem`, as one inside a run does. So does a missing private name.
    Otherwise they would abort all of pytest.
    """
    from shardkv.tools.testkit.world.sweeps.sweep import is_pytest_timeout

    try:
        yield
    except KeyboardInterrupt as error:
        error.add_note(InterruptedWorkNote("\n".join([f"{item.nodeid}: {sweep.summary()}", *failures()])))
        raise
    except pytest.fail.Exception as error:
        if not is_pytest_timeout(error):
            raise
        sweep.problem = f"The sweep was stopped: {error}"
    except UnknownPytest as error:
        sweep.problem = str(error)


def is_soft_failure(report: pytest.TestReport) -> bool:
    """Return whether `report` is a failure other than a strict XPASS. Callers use this to detect failures without an
    exception, which plugins for soft assertions produce."""
    return report.failed and not str(report.longrepr).startswith("[XPASS(strict)]")


def _outcome_from_report(raised: Any, report: pytest.TestReport) -> RunOutcome:
    from shardkv.tools.testkit.world.sweeps.sweep import RunOutcome, is_interruption

    if raised is not None and raised.errisinstance(pytest.skip.Exception):
        return RunOutcome(skipped=True)
    text = (str(report.longrepr) if raised is None else raised.exconly(tryshort=True)).strip() or "failed"
    if raised is None:
        return RunOutcome(text.splitlines()[0])
    if isinstance(raised.value, BaseExceptionGroup) and raised.value.subgroup(KeyboardInterrupt):
        raise KeyboardInterrupt from raised.value  # pytest takes a group for an ordinary failure
    stops = is_interruption(raised.value)  # pytest-timeout strikes only once
    return RunOutcome.of(raised.value)._replace(error=text.splitlines()[0], stops=stops)
