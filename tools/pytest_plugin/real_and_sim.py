"""Tests with the fixture `shardkv_both`. pytest-trio runs both halves, so users' fixtures behave alike in them. Its
marker takes the function to use for `trio.run`, and for the simulated half that is `World.run`."""

from __future__ import annotations

import inspect
import linecache
import re
import warnings
from collections.abc import Generator
from functools import partial
from typing import Any

import pytest

from shardkv.tools.pytest_plugin.items import (
    RealOrSimCase,
    format_seed_param_id,
    real_or_sim_case,
    state_if_any,
    state_of,
    uses_fixture,
    why_shardkv_both_is_unusable,
)
from shardkv.tools.pytest_plugin.options import seeds_to_parametrize
from shardkv.tools.pytest_plugin.private_names import UnknownPytest
from shardkv.tools.pytest_plugin.replay import holding_subtest_reports, repeat_discarded_call
from shardkv.tools.pytest_plugin.trio_fixtures import (
    ClusterStartWatcher,
    further_fixtures,
    left_out_fixtures,
    patch_pytest_trio,
    watch_pytest_trio_failures,
)

REMARKS_REPORT_ATTR = "shardkv_remarks"
"""The remarks about a test are stored in this attribute of its pytest report. Unlike the test's state, the report also
comes back from other processes, as with xdist."""
FIXTURE_REMARKS_REPORT_ATTR = "shardkv_fixture_remarks"
"""The report attribute for remarks about fixtures that were left out, as pairs of the fixture's source location and its
remark. An `autouse` fixture reaches many tests, so the summary prints each pair only once."""


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrize a `shardkv_both` test into one real case, and one simulated case for each seed."""
    if uses_fixture(metafunc.definition, "shardkv_both"):
        simulated = {
            f"sim-{format_seed_param_id(seed)}": RealOrSimCase("sim", seed) for seed in seeds_to_parametrize(metafunc)
        }
        halves = {"real": RealOrSimCase("real"), **(simulated or {"sim": RealOrSimCase("sim")})}
        metafunc.parametrize("shardkv_both", list(halves.values()), ids=list(halves), indirect=True)


def pytest_itemcollected(item: Any) -> None:
    """Give a `shardkv_both` test a `trio` marker with our run function. It goes first, because pytest-trio uses the
    first marker that has `run`."""
    if real_or_sim_case(item).kind and not why_shardkv_both_is_unusable(item):
        item.add_marker(pytest.mark.trio(run=partial(_run_real_or_simulated, item)), append=False)


@pytest.hookimpl(tryfirst=True)  # before the fixtures, which may fail for the same reason
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Prepare a note about the test's discarded run, since what that has left behind may be why the test fails."""
    if (state := state_if_any(item)) is not None and (names := "`, `".join(state.fixtures_with_second_cluster)):
        state.notes.append(lambda: [f"the test had a second run: the first was discarded for the cluster of `{names}`"])


@pytest.hookimpl(hookwrapper=True, tryfirst=True)  # outside of the other wrappers, so that the repeat has new ones
def pytest_runtest_call(item: pytest.Item) -> Generator[None, Any, None]:
    """Repeat a test whose run has been discarded because it asked for two clusters."""
    __tracebackhide__ = True
    properties = list(item.user_properties)
    with holding_subtest_reports(item) as raised:
        outcome = yield
    if (state := state_if_any(item)) is None or not state.is_discarded:
        return
    if outcome.excinfo is not None:
        raised.insert(0, outcome.excinfo[1])
    try:
        repeat_discarded_call(item, raised, properties)
    except BaseException as error:  # tidy: it becomes the outcome of the call
        if not hasattr(outcome, "force_exception"):  # before pluggy 1.1
            raise
        outcome.force_exception(error)
    else:
        outcome.force_result([])


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: Any) -> Generator[None, Any, None]:
    """Put the remarks about a test's cluster into its report."""
    outcome = yield
    if outcome.excinfo is not None:
        return
    report = outcome.get_result()
    if call.when == "call" and (fixture_remarks := _fixture_remarks(item)):
        setattr(report, FIXTURE_REMARKS_REPORT_ATTR, fixture_remarks)
    if (state := state_if_any(item)) is None:
        return
    if call.when == "teardown":
        state.remarks.clear()  # they keep whole worlds in memory
    elif call.when == "call" and not state.is_discarded:
        remarks = [remark for find in state.remarks for remark in find()]
        if not report.failed:  # the report of a failure has them already
            remarks += _problems_found_on_disks(item)
        if remarks:
            setattr(report, REMARKS_REPORT_ATTR, remarks)


def _fixture_remarks(item: pytest.Item) -> list[list[str]]:
    """Return the place and the remark of each fixture that was left out. The place tells fixtures of one name apart."""
    try:
        left_out = left_out_fixtures(item)
    except UnknownPytest as error:  # a test that needs the list for more than a remark has failed already
        return [["", f"it was not checked that all fixtures have run: {error}"]]
    remarks = []
    for name, placeholder, obstacle in left_out:
        if obstacle:
            function = inspect.unwrap(placeholder._func)
            code = getattr(function, "__code__", None)
            place = name if code is None else f"{code.co_filename}:{code.co_firstlineno}"
            if state_of(item).fixtures_with_second_cluster:  # the discarded run may have had it, if only for another
                remarks.append([place, f"repeated without the fixture `{name}`: {obstacle}"])
            else:
                remarks.append([place, f"the fixture `{name}` has not run: {obstacle}"])
    return remarks


def _problems_found_on_disks(item: pytest.Item) -> list[str]:
    """Return the faults on the disks of this run, or else the first ones that the test's sweep has met."""
    state = state_of(item)
    faults = [] if state.factory is None else state.factory._faults_on_disks
    if state.reported:
        of_sweep, state.swept_faults = state.swept_faults, []
        return faults or of_sweep
    if not state.swept_faults and state.cluster_run is not None and (crash := state.cluster_run.crash) is not None:
        state.swept_faults = [f"after the sweep's crash {crash}, {fault}" for fault in faults]
    return faults


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Print the remarks about tests at the end of pytest's output, including those about tests that have passed."""
    reports = [report for found in terminalreporter.stats.values() for report in found]
    reports = [
        report
        for report in reports
        if hasattr(report, REMARKS_REPORT_ATTR) or hasattr(report, FIXTURE_REMARKS_REPORT_ATTR)
    ]
    if reports:
        terminalreporter.section("shardkv remarks")
    tests_by_fixture: dict[tuple[str, str], set[str]] = {}
    for report in sorted(reports, key=lambda report: report.nodeid):
        for remark in getattr(report, REMARKS_REPORT_ATTR, ()):
            terminalreporter.line(f"{report.nodeid}: {remark}")
        for place, remark in getattr(report, FIXTURE_REMARKS_REPORT_ATTR, ()):
            tests_by_fixture.setdefault((place, remark), set()).add(report.nodeid)  # subtests have their test's id
    for (_, remark), ids in tests_by_fixture.items():
        first, *others = sorted(ids)
        tests = f"{first} and {len(others)} more" if others else first
        terminalreporter.line(f"{tests}: {remark}")


def _run_real_or_simulated(item: Any, main: Any, *, clock: Any, instruments: Any) -> None:
    __tracebackhide__ = True
    import trio

    from shardkv.tools.common.cleanup_steps import mark_step_count_on_error
    from shardkv.tools.common.exception_groups import unwrap_single

    if clock is not None or instruments:
        pytest.fail("shardkv_both takes no clock or instrument: one half has real time, the other its world's", False)
    factory, error = state_of(item).factory, None
    assert factory is not None
    factory._test_is_running = True
    # pytest 7 takes `request.instance` from the test's method, which pytest-trio has replaced with a plain function.
    if item.instance is not state_of(item).instance:
        item.obj.__self__ = state_of(item).instance
    further = further_fixtures(item)
    if further:  # the test's own text does not show them, and they may be why it fails
        state_of(item).notes.insert(0, lambda: [f"fixtures from autouse or usefixtures: {', '.join(further)}"])
    try:
        with pytest.MonkeyPatch.context() as patch, factory._faults.awaits.watching():
            if further:
                patch.setattr(factory, "_before_start", ClusterStartWatcher(item, further, patch).before_start)
            patch_pytest_trio(patch, list(further.values()))
            watch_pytest_trio_failures(patch, partial(mark_step_count_on_error, factory._faults.steps))
            patch.setattr(
                warnings, "showwarning", partial(_record_missing_await, factory._faults.missed, warnings.showwarning)
            )
            (trio.run if factory._world is None else factory._world.run)(main)
    except BaseExceptionGroup as group:
        error = unwrap_single(group)
    if error is not None:
        raise error
    if mistakes := factory._faults.take_unreported_mistakes():
        pytest.fail("\n".join(mistakes), False)
    # Judge the disks as part of the test: a timeout that struck in the hook for its report would end all of pytest.
    _ = factory._faults_on_disks


def _record_missing_await(missed: list[str], show: Any, text: Any, kind: Any, file: str, line: int, *more: Any) -> None:
    """Show a warning, and add it to `missed` if it is about a never-awaited coroutine that was dropped on the line of
    its call. One that was dropped elsewhere may be another test's garbage."""
    call = re.match(r"coroutine '.*?(\w+)' was never awaited", str(text))  # tidy: Python's words
    if call and f"{call[1]}(" in linecache.getline(file, line):
        missed.append(f"{call[1]}() had no effect: it needs `await` ({file}:{line})")
    show(text, kind, file, line, *more)
