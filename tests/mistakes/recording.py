"""A plugin of pytest that runs coverage.py with a context for each test. `make coverage` loads it.

It starts when it is imported, which is before anything of shardkv is. Child processes are not measured.
"""

from collections.abc import Generator

import coverage
import pytest

_measure = coverage.Coverage(data_suffix=True)
_measure.set_option("run:core", "ctrace")  # the default one cannot record which test has reached a line
_measure.start()
_contexts = [""]


def _within(context: str) -> Generator[None, object, object]:
    _contexts.append(context)
    _measure.switch_context(context)
    try:
        return (yield)
    finally:
        _contexts.pop()
        _measure.switch_context(_contexts[-1])


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    return (yield from _within(item.nodeid))


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(request: pytest.FixtureRequest) -> Generator[None, object, object]:
    """A shared fixture runs once, but any test of the file may look at its result. So the file is its context."""
    if request.scope == "function":
        return (yield)
    return (yield from _within(_contexts[-1].partition("::")[0]))


def pytest_sessionfinish() -> None:
    _measure.stop()
    _measure.save()
