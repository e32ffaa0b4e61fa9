"""The fixtures that pytest-trio leaves out.

For an async fixture, or a sync one that needs an async one, pytest gets only a placeholder. pytest-trio later runs
those placeholders that it reaches from the test's arguments, so it never runs one that comes from `autouse` or
`usefixtures`.

**The rule**: such a fixture runs if it depends on `shardkv_both`, because it was written for this test's cluster,
unless it would start a second cluster. Any other gets only a remark: it may be meant for other tests, and running it
could break a suite that passes.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from importlib import import_module
from typing import Any, NamedTuple

import pytest

from shardkv.tools.pytest_plugin.cluster_starts import REAL_AND_SIM_FIXTURE_NAME, cluster_starters
from shardkv.tools.pytest_plugin.items import real_or_sim_case, uses_fixture

TEST_PSEUDO_FIXTURE_NAME = "<the test>"
NOT_AN_ARGUMENT_REASON = (
    "pytest-trio runs it only if the test takes it as an argument, directly or through other fixtures"
)
SECOND_CLUSTER_REASON = (
    f"it would start a second cluster, and a test with {REAL_AND_SIM_FIXTURE_NAME} can have only one"
)


class FixtureSkippedByPytestTrio(NamedTuple):
    """A fixture that pytest-trio would not run. `obstacle` says why we do not run it either, and is empty if we do."""

    name: str
    placeholder: Any
    obstacle: str


def left_out_fixtures(item: Any) -> list[FixtureSkippedByPytestTrio]:
    """List the fixtures that pytest has set up for a cluster test, and that its arguments do not lead to. They are in
    pytest's order. A fixture that is there only because another one of them needs it is not listed."""
    has_cluster = real_or_sim_case(item).kind or uses_fixture(item, "shardkv_cluster")
    if not has_cluster or uses_fixture(item, "world", by_name=True) or "pytest_trio.plugin" not in sys.modules:
        return []
    info = item._fixtureinfo
    # Unlike `funcargs`, this also has the fixtures that were requested with `getfixturevalue`.
    values = {name: one.cached_result[0] for name, one in item._request._fixture_defs.items() if one.cached_result}
    running = _with_dependencies(item.funcargs.get(name) for name in info.argnames)
    unreached = {
        name: value for name, value in values.items() if _is_trio_fixture_placeholder(value) and value not in running
    }
    needed = _with_dependencies(argument for value in unreached.values() for argument in value._pytest_kwargs.values())

    left_out = []
    for name, placeholder in unreached.items():
        if placeholder in needed and name not in info.initialnames:
            continue
        added = _with_dependencies([placeholder]) - running
        if (
            name not in item.funcargs
            or not real_or_sim_case(item).kind
            or REAL_AND_SIM_FIXTURE_NAME not in _dependency_names(item, name)
        ):
            obstacle = NOT_AN_ARGUMENT_REASON
        elif _would_start_second_cluster(item, values, running, added):
            obstacle = SECOND_CLUSTER_REASON
        else:
            obstacle = ""
            running |= added
        left_out.append(FixtureSkippedByPytestTrio(name, placeholder, obstacle))
    # One that we do not run for its own sake still runs if another one needs it.
    return [fixture for fixture in left_out if not fixture.obstacle or fixture.placeholder not in running]


def _is_trio_fixture_placeholder(value: object) -> bool:
    return isinstance(value, sys.modules["pytest_trio.plugin"].TrioFixture)


def _with_dependencies(values: Iterable[Any]) -> set[Any]:
    """Return the placeholders among these values, and all placeholders that they need."""
    placeholders = set()
    for value in filter(_is_trio_fixture_placeholder, values):
        placeholders |= {value, *_with_dependencies(value._pytest_kwargs.values())}
    return placeholders


def _dependency_names(item: Any, name: str) -> set[str]:
    """Return the names of all fixtures that this one needs, directly or not, and its own."""
    names, pending = set(), [name]
    while pending:
        if (current := pending.pop()) in names:
            continue
        names.add(current)
        for definition in _fixture_and_overridden_defs(item, current):
            pending += definition.argnames
    return names


def _fixture_and_overridden_defs(item: Any, name: str) -> Iterator[Any]:
    """Yield the definition of a fixture, and then those that it overrides and uses."""
    for definition in reversed(item._request._arg2fixturedefs.get(name, ())):
        yield definition
        if name not in definition.argnames:
            return


def _would_start_second_cluster(item: Any, values: dict[str, Any], running: set[Any], added: set[Any]) -> bool:
    """Return whether the test has a cluster of its own, while the `added` fixtures start another one. That is usual for
    a test with a special layout in a file whose other tests share a fixture, and it must not begin to fail."""
    functions = {
        name: [one.func for one in _fixture_and_overridden_defs(item, name)]
        for name in values
        if name != REAL_AND_SIM_FIXTURE_NAME
    }
    # Pytest-trio has replaced `item.obj`.
    functions[TEST_PSEUDO_FIXTURE_NAME] = [getattr(item.parent.obj, item.originalname, None)]
    placeholders = {name: value for name, value in values.items() if _is_trio_fixture_placeholder(value)}
    starters = cluster_starters(functions, {TEST_PSEUDO_FIXTURE_NAME, *placeholders})
    starting = {placeholders[name] for name in starters - {TEST_PSEUDO_FIXTURE_NAME}}
    return bool(starting & added) and (TEST_PSEUDO_FIXTURE_NAME in starters or bool(starting & running))


def patch_pytest_trio(patch: pytest.MonkeyPatch, further_fixtures: Sequence[Any] = ()) -> None:
    """Make pytest-trio also run these placeholders around the test, and start all fixtures in a fixed order.

    It keeps fixtures in sets, whose order depends on addresses, so a seed would not repeat its run.
    """
    kind = import_module("pytest_trio.plugin").TrioFixture
    collect = kind.register_and_collect_dependencies

    def in_order(fixture: Any) -> Any:
        if not fixture._is_test:
            return collect(fixture)
        _set_up_fixtures_first(patch, further_fixtures, fixture)
        # An override has the same name as the fixture that it uses, but more dependencies.
        ordered = sorted(collect(fixture), key=lambda other: (other.name, len(collect(other))))
        for used in ordered:
            used.user_done_events = [
                user._teardown_done for user in ordered if user._teardown_done in used.user_done_events
            ]
        return ordered

    patch.setattr(kind, "register_and_collect_dependencies", in_order)


def watch_pytest_trio_failures(patch: pytest.MonkeyPatch, on_failure: Callable[[BaseException], None]) -> None:
    """Call `on_failure` when pytest-trio catches an error of the test or a fixture, and hides it from the teardowns."""
    kind = import_module("pytest_trio.plugin").TrioTestContext
    crash = kind.crash

    def watched_crash(context: Any, fixture: Any, error: BaseException | None) -> None:
        if error is not None:
            on_failure(error)
        crash(context, fixture, error)

    patch.setattr(kind, "crash", watched_crash)


def _set_up_fixtures_first(patch: pytest.MonkeyPatch, placeholders: Sequence[Any], test: Any) -> None:
    """Set up each of these fixtures, in this order, before the test and all other fixtures that it does not need.

    That is pytest's order for `autouse`. pytest-trio would set them up concurrently, so a workload would race with a
    fixture that injects a fault.
    """
    later = _with_dependencies([test, *placeholders])
    for placeholder in placeholders:
        later -= _with_dependencies([placeholder])
        for user in later:
            _add_hidden_argument(patch, user, placeholder)


def _add_hidden_argument(patch: pytest.MonkeyPatch, user: Any, placeholder: Any) -> None:
    """Make a test or fixture depend on `placeholder` as if that were its argument, but do not pass it to its
    function."""
    function, arguments = user._func, user._pytest_kwargs

    def call(**values: Any) -> Any:
        __tracebackhide__ = True
        return function(**{name: values[name] for name in arguments})

    patch.setattr(user, "_func", call)
    patch.setattr(user, "_pytest_kwargs", arguments | {f"<hidden {len(arguments)}>": placeholder})
