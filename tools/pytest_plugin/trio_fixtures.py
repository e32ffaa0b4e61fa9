"""The fixtures that pytest-trio leaves out.

For an async fixture, or a sync one that needs an async one, pytest gets only a placeholder. pytest-trio later runs
those placeholders that it reaches from the test's arguments, so it never runs one that comes from `autouse` or
`usefixtures`.

**The rule**: such a fixture runs if it depends on `shardkv_both`, because it was written for this test's cluster. Any
other gets only a remark: it may be meant for other tests, and running it could break a suite that passes.

A test with a special layout often stands in a file whose other tests get their cluster from such a fixture. If both are
certain to start one (`certain_starts`), the fixture is left out. Otherwise only a run can show it. That run is
discarded, and the test is repeated without the fixture.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from importlib import import_module
from typing import Any, NamedTuple

import pytest

from shardkv.tools.pytest_plugin.certain_starts import always_starts
from shardkv.tools.pytest_plugin.items import real_or_sim_case, state_of, uses_fixture
from shardkv.tools.pytest_plugin.private_names import using_private_names

REAL_AND_SIM_FIXTURE_NAME = "shardkv_both"
NOT_AN_ARGUMENT_REASON = (
    "pytest-trio runs it only if the test takes it as an argument, directly or through other fixtures"
)
SECOND_CLUSTER_REASON = (
    f"it would start a second cluster, and a test with {REAL_AND_SIM_FIXTURE_NAME} can have only one"
)
DISCARDED_RUN_MESSAGE = "the test is repeated without a fixture that starts another cluster"
DISCARDED_RUN_GRACE_S = 5.0
"""How long a discarded run may go on. Cancelling it at once would skip each teardown that has no `finally`."""


class FixtureSkippedByPytestTrio(NamedTuple):
    """A fixture that pytest-trio would not run. `obstacle` says why we do not run it either, and is empty if we do."""

    name: str
    placeholder: Any
    obstacle: str


@using_private_names()
def left_out_fixtures(item: Any) -> list[FixtureSkippedByPytestTrio]:
    """List the fixtures that pytest has set up for a cluster test, and that its arguments do not lead to. They are in
    pytest's order. A fixture that is there only because another one of them needs it is not listed. Raises
    `UnknownPytest`."""
    has_cluster = real_or_sim_case(item).kind or uses_fixture(item, "shardkv_cluster")
    if not has_cluster or uses_fixture(item, "world", by_name=True) or "pytest_trio.plugin" not in sys.modules:
        return []
    info = item._fixtureinfo
    # Unlike `funcargs`, this also has the fixtures that were requested with `getfixturevalue`.
    values = {name: one.cached_result[0] for name, one in item._request._fixture_defs.items() if one.cached_result}
    running = _own_placeholders(item)
    unreached = {
        name: value for name, value in values.items() if _is_trio_fixture_placeholder(value) and value not in running
    }
    needed = _with_dependencies(argument for value in unreached.values() for argument in value._pytest_kwargs.values())

    left_out = []
    for name, placeholder in unreached.items():
        if placeholder in needed and name not in info.initialnames:
            continue
        if (
            name not in item.funcargs
            or not real_or_sim_case(item).kind
            or REAL_AND_SIM_FIXTURE_NAME not in _dependency_names(item, name)
        ):
            obstacle = NOT_AN_ARGUMENT_REASON
        elif name in state_of(item).fixtures_with_second_cluster or _both_always_start(item, placeholder):
            obstacle = SECOND_CLUSTER_REASON
        else:
            obstacle = ""
            running |= _with_dependencies([placeholder])
        left_out.append(FixtureSkippedByPytestTrio(name, placeholder, obstacle))
    # One that we do not run for its own sake still runs if another one needs it.
    return [fixture for fixture in left_out if not fixture.obstacle or fixture.placeholder not in running]


def further_fixtures(item: Any) -> dict[str, Any]:
    """Return the placeholders of the left-out fixtures that we run, by name. Raises `UnknownPytest`."""
    if not real_or_sim_case(item).kind or _with_dependencies(item.funcargs.values()) == _own_placeholders(item):
        return {}  # such a test must not fail for a private name that only the list needs
    return {fixture.name: fixture.placeholder for fixture in left_out_fixtures(item) if not fixture.obstacle}


def _both_always_start(item: Any, placeholder: Any) -> bool:
    """Return whether the test and this further fixture are each certain to start a cluster, themselves or through
    their fixtures. A fixture that both need is the test's, so a workload on the test's cluster is never a second start.
    """
    factory, own = state_of(item).factory, _own_placeholders(item)

    def any_starts(fixtures: set[Any]) -> bool:
        return any(always_starts(fixture._func, fixture._pytest_kwargs, factory) for fixture in fixtures)

    test = getattr(item.parent.obj, item.originalname, None)  # pytest-trio has replaced `item.obj`
    test_starts = always_starts(test, item.funcargs, factory) or any_starts(own)
    return test_starts and any_starts(_with_dependencies([placeholder]) - own)


def _own_placeholders(item: Any) -> set[Any]:
    """Return the placeholders that the test's arguments lead to."""
    return _with_dependencies(item.funcargs.get(name) for name in item._fixtureinfo.argnames)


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
    for definition in reversed(item._request._arg2fixturedefs.get(name) or ()):  # pytest 7 may store None
        yield definition
        if name not in definition.argnames:
            return


class ClusterStartWatcher:
    """The record of who asks for a cluster in one run of a test. `further` has the placeholders of the fixtures that we
    add to that run, by name. Create it before `patch_pytest_trio` gives the fixtures hidden arguments."""

    def __init__(self, item: Any, further: dict[str, Any], patch: pytest.MonkeyPatch) -> None:
        self._state = state_of(item)
        own = _own_placeholders(item)
        self._added = {name: _with_dependencies([placeholder]) - own for name, placeholder in further.items()}
        """For each further fixture, the placeholders that it needs and the test does not."""
        self._needs = {user: _with_dependencies([user]) for user in own.union(*self._added.values())}
        self._fixture_by_task: dict[object, Any] = {}
        self._scopes: list[Any] = []
        self._first: set[str] | None = None
        """The further fixtures behind the first cluster, or None before it. It is empty for the test's own cluster."""
        kind = import_module("pytest_trio.plugin").TrioFixture
        run = kind.run

        async def recorded_run(fixture: Any, *arguments: Any) -> None:
            __tracebackhide__ = True
            self._fixture_by_task[import_module("trio").lowlevel.current_task()] = fixture
            with import_module("trio").CancelScope() as scope:
                self._scopes.append(scope)
                await run(fixture, *arguments)

        patch.setattr(kind, "run", recorded_run)

    def before_start(self) -> None:
        """Record that the current task asks for a cluster. If that is the second one, and a further fixture is behind
        either of them, leave that fixture out from now on, and end this run as discarded."""
        askers, state = self._askers(), self._state
        fixtures = {name for name, added in self._added.items() if added & askers}
        if self._first is None:
            self._first = fixtures
        elif (self._first or fixtures) and not state.is_discarded:
            is_for_test = not (self._first and fixtures)
            known = state.fixtures_with_second_cluster
            # One that gave way to another fixture gets a new try, since it may only have started the test's cluster.
            kept = {name: is_final for name, is_final in known.items() if is_final or not is_for_test}
            state.fixtures_with_second_cluster = kept | dict.fromkeys(fixtures or self._first, is_for_test)
            state.is_discarded = True
            for scope in self._scopes:  # a fixture may wait for something that the test will now never do
                scope.deadline = import_module("trio").current_time() + DISCARDED_RUN_GRACE_S
        if state.is_discarded:
            pytest.skip(DISCARDED_RUN_MESSAGE)  # which a test's `except Exception` does not catch

    def _askers(self) -> set[Any]:
        """Return the placeholders for which the current task works."""
        task = import_module("trio").lowlevel.current_task()
        while task not in self._fixture_by_task and task.parent_nursery is not None:
            task = task.parent_nursery.parent_task
        owner = self._fixture_by_task.get(task)
        # A helper object may start the cluster in its own background task, for a fixture that is being set up.
        users = {user for user, needs in self._needs.items() if owner in needs and _is_being_set_up(user)}
        return users or {owner}


def _is_being_set_up(placeholder: Any) -> bool:
    return [one for one in _with_dependencies([placeholder]) if not one.setup_done.is_set()] == [placeholder]


def patch_pytest_trio(patch: pytest.MonkeyPatch, further: Sequence[Any] = ()) -> None:
    """Make pytest-trio also run these placeholders around the test, and start all fixtures in a fixed order.

    It keeps fixtures in sets, whose order depends on addresses, so a seed would not repeat its run.
    """
    kind = import_module("pytest_trio.plugin").TrioFixture
    collect = kind.register_and_collect_dependencies

    def in_order(fixture: Any) -> Any:
        if not fixture._is_test:
            return collect(fixture)
        _set_up_fixtures_first(patch, further, fixture)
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
