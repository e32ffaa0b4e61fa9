"""The option `--shrink`: the smallest world in which a test still fails, as a test of its own.

A failing test is run again and again, each time with fewer random faults and hosts
(`shardkv.tools.testkit.world.faults`). What pytest then reports is the failure in the smallest world. That world is
written into a new file beside the test, with the marker `sim_world`.
"""

from __future__ import annotations

import ast
import os
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from shardkv.shell import command
from shardkv.tools.pytest_plugin.items import SweepVerdict, state_of, uses_fixture
from shardkv.tools.pytest_plugin.options import option_value
from shardkv.tools.pytest_plugin.private_names import UnknownPytest, using_private_names
from shardkv.tools.pytest_plugin.story import add_to_story
from shardkv.tools.pytest_plugin.world_fixture import runs_in_world

if TYPE_CHECKING:
    from shardkv.tools.testkit.world.faults import Plan

SHRINK_TIME_LIMIT_S = 60.0
"""The time after which the search for a smaller failing world starts no further run."""


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """With `--shrink`, run a test that uses `world`, and if it fails, search for the smallest world in which it still
    fails."""
    if not option_value(item.config, "--shrink") or not uses_fixture(item, "world"):
        return None
    try:
        with using_private_names():
            from _pytest.runner import runtestprotocol  # only `--shrink` may depend on it
    except UnknownPytest as error:
        state_of(item).verdict = SweepVerdict("not shrunk", str(error))
        return None
    run_unreported = partial(runtestprotocol, item, log=False, nextitem=nextitem)
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    reports = run_unreported()
    if (failure := _failure_location(reports)) is not None and isinstance(item, pytest.Function):
        reports = _shrink(item, run_unreported, reports, failure)
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def _failure_location(reports: list[pytest.TestReport]) -> tuple[Any, ...] | None:
    """Return where the test failed, or None if its call did not fail. Failures at the same location count as the same,
    whatever the values are."""
    for report in reports:
        if report.when == "call" and report.failed:
            crash = getattr(report.longrepr, "reprcrash", None)
            return (crash.path, crash.lineno) if crash else (str(report.longrepr).splitlines()[-1],)
    return None


def _shrink(
    item: pytest.Function,
    run_unreported: Callable[[], list[pytest.TestReport]],
    reports: list[pytest.TestReport],
    failure: tuple[Any, ...],
) -> list[pytest.TestReport]:
    """Search for the smallest world with the same `failure`, and return that run's reports with a note on where the new
    test was written. Return the original `reports` if the failure cannot be shrunk."""
    from shardkv.tools.testkit.world.faults import Plan, shrink_plan

    state = state_of(item)
    if (world := state.world) is None:
        return reports
    if state.verdict is not None and state.verdict.problem:
        return reports
    if (state.sweep_run is not None and state.sweep_run.cuts) or (
        state.cluster_run is not None and state.cluster_run.crash
    ):
        text = "A failure at a crash point is not shrunk: in a smaller world its number would mean another point."
        add_to_story(next(report for report in reports if report.failed), "shrunk", text)
        return reports
    until = time.monotonic() + SHRINK_TIME_LIMIT_S
    limit_s = world.limit_s if world._ended_s is None else min(world.limit_s, 2 * world._ended_s + 60)

    tried: dict[Plan, list[pytest.TestReport]] = {}
    is_cut_short = False

    def play(plan: Plan) -> bool:
        nonlocal is_cut_short
        if plan not in tried and time.monotonic() > until:
            is_cut_short = True
            return False
        if plan not in tried:
            state.plan = plan, limit_s
            tried[plan] = run_unreported()
        return _failure_location(tried[plan]) == failure

    drawn = Plan(tuple(world.faults))
    hosts = world._made
    plan = shrink_plan(drawn, hosts, play) if play(drawn) else None
    state.plan = None
    if plan is None:
        lines = ["The test does not fail in the same way when it is played again. `--sim-twice` may say why."]
    else:
        reports = tried[plan]
        what = f"{len(plan.faults)} of {len(drawn.faults)} random faults"
        what += f", without the hosts {', '.join(plan.off)}" if plan.off else ""
        finding = f"the smallest world that fails has {what}"
        if is_cut_short:
            finding = (
                f"the search ran out of time after {SHRINK_TIME_LIMIT_S:g} s; its smallest world so far has {what}"
            )
        lines = [finding, _write_shrunk_test(item, world.seed, plan, is_smallest=not is_cut_short)]
        if plan != drawn:
            lines.append("the report above shows that world, but its command with the seed repeats the original run")
    failed = next(report for report in reports if report.failed)
    add_to_story(failed, "shrunk", "\n".join(lines))
    return reports


def _write_shrunk_test(item: pytest.Function, seed: int, plan: Plan, *, is_smallest: bool) -> str:
    """Write the shrunk test to a file of its own, and return a report line that says how to run it, or why it could not
    be written."""
    name = f"{item.originalname}_seed_{seed}"
    try:
        lines = _shrunk_test_source(item, name, seed, plan, is_smallest=is_smallest)
        source = "".join(f"{line}\n" for line in lines).encode()
        path = _write_without_replacing(item.path.parent, name, source)
    except (ValueError, OSError) as error:
        return f"it is not written as a test: {error}"
    return f"the same as a test: {command('pytest', Path(os.path.relpath(path, item.config.invocation_params.dir)))}"


def _write_without_replacing(folder: Path, name: str, source: bytes) -> Path:
    """Write `source` to NAME.py, or to NAME_2.py and so on if that file has other contents, and return its path.

    The existing file may be a test that the user has edited, or that of another parameter with the same seed.
    """
    path = folder / f"{name}.py"
    numbers = count(2)
    while True:
        try:
            with path.open("xb") as file:
                file.write(source)
            return path
        except FileExistsError:
            if path.is_file() and path.read_bytes() == source:
                return path
        path = folder / f"{name}_{next(numbers)}.py"


def _shrunk_test_source(item: pytest.Function, name: str, seed: int, plan: Plan, *, is_smallest: bool) -> Iterator[str]:
    """Yield the source lines of the shrunk test. It calls the original test, and imports the fixtures from that test's
    file."""
    module, info = item.module.__name__, item._fixtureinfo
    fixtures = [fixture for fixture, found in info.name2fixturedefs.items() if found[-1].func.__module__ == module]
    if in_class := [name for name in fixtures if "." in info.name2fixturedefs[name][-1].func.__qualname__]:
        raise ValueError(f"its fixture {in_class[0]} belongs to a class")
    test, call = item.originalname, "play"
    if item.cls is not None:
        test, call = item.cls.__name__, f"play().{test}"
    which = "The smallest" if is_smallest else "A"
    yield f'"""{which} world in which `{item.originalname}` fails. Written by `pytest --shrink`."""'
    yield from ("", "import pytest")
    yield f"from {module} import {test} as play"
    if fixtures:
        yield f"from {module} import {', '.join(sorted(fixtures))}  # noqa: F401"
    yield from ("", "", "@pytest.mark.sim_world(", f"    {seed},")
    for fault in plan.faults:
        yield f"    {tuple(fault)},".replace("'", '"')
    if plan.off:
        yield f"    off={list(plan.off)},".replace("'", '"')
    yield ")"
    if (limit := item.get_closest_marker("sim_limit")) is not None:
        yield f"@pytest.mark.sim_limit({limit.args[0]})"
    for parameter, value in (item.callspec.params if hasattr(item, "callspec") else {}).items():
        if parameter != "shardkv_seed":
            yield f'@pytest.mark.parametrize("{parameter}", [{_format_literal(parameter, value)}])'
    arguments = ", ".join(info.argnames)
    is_async = runs_in_world(item)
    yield f"{'async ' if is_async else ''}def {name}({arguments}):"
    yield f"    {'await ' if is_async else ''}{call}({arguments})"


def _format_literal(parameter: str, value: object) -> str:
    """Return `value` as a Python literal. Raises `ValueError`, which names the `parameter`, if it has no such form."""
    try:
        ast.literal_eval(text := repr(value))
    except ValueError, SyntaxError:
        raise ValueError(f"its parameter {parameter} cannot be written down") from None
    return text
