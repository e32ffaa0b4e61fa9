"""Neither Hypothesis, a Trio fixture nor a timeout lets a test depend on the machine's speed."""

import hypothesis
import pytest

from tests.any_speed import LONG_TIMEOUT_S, pytest_itemcollected, pytest_runtest_setup

AT_IMPORT = hypothesis.settings(max_examples=1)


def test_hypothesis_has_no_limits_in_real_time() -> None:
    assert AT_IMPORT.deadline is None and hypothesis.HealthCheck.too_slow in AT_IMPORT.suppress_health_check


def test_a_virtual_clock_that_the_test_does_not_name_is_refused(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request.node, "fixturenames", [*request.node.fixturenames, "autojump_clock"])
    with pytest.raises(pytest.fail.Exception, match="add autojump_clock to its own arguments"):
        pytest_runtest_setup(request.node)


@pytest.mark.parametrize(
    ("marks", "timeout"),
    [([], None), ([pytest.mark.long], (LONG_TIMEOUT_S,)), ([pytest.mark.long, pytest.mark.timeout(400)], (400,))],
)
def test_a_long_test_gets_more_time_unless_it_has_its_own_timeout(request, marks, timeout) -> None:
    item = pytest.Function.from_parent(request.node.parent, name="test_any", callobj=lambda: None)
    for mark in marks:
        item.add_marker(mark)
    pytest_itemcollected(item)
    assert getattr(item.get_closest_marker("timeout"), "args", None) == timeout
