"""A plugin that keeps real time out of tests where it gets in unnoticed: Hypothesis, Trio's fixtures and timeouts."""

import inspect

import pytest

CLOCKS = {"autojump_clock", "mock_clock"}
LONG_TIMEOUT_S = 3600


def pytest_collection() -> None:
    """By default, Hypothesis fails a test if an example takes 200 ms, or if drawing examples is slow. This comes before
    the test files are imported, because `@settings` copies the profile that is loaded then."""
    from hypothesis import HealthCheck, settings

    settings.register_profile("any speed", settings(), deadline=None, suppress_health_check=[HealthCheck.too_slow])
    settings.load_profile("any speed")


def pytest_itemcollected(item: pytest.Item) -> None:
    """A campaign takes minutes of CPU time, so on a busy machine the usual timeout would end it without a hang."""
    if item.get_closest_marker("long") and not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """pytest-trio uses a virtual clock only if it is an argument of the test itself. If only a fixture asks for it, the
    test runs in real time, and passes until the machine is busy."""
    if not isinstance(item, pytest.Function):
        return
    clocks = CLOCKS.intersection(item.fixturenames)
    if clocks and clocks.isdisjoint(inspect.signature(item.function).parameters):
        pytest.fail(f"this test would run in real time: add {min(clocks)} to its own arguments", pytrace=False)
