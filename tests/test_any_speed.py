"""Neither Hypothesis nor a Trio fixture lets a test depend on the machine's speed."""

import hypothesis
import pytest

from tests.any_speed import pytest_runtest_setup

AT_IMPORT = hypothesis.settings(max_examples=1)


def test_hypothesis_has_no_limits_in_real_time() -> None:
    assert AT_IMPORT.deadline is None and hypothesis.HealthCheck.too_slow in AT_IMPORT.suppress_health_check


def test_a_virtual_clock_that_the_test_does_not_name_is_refused(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request.node, "fixturenames", [*request.node.fixturenames, "autojump_clock"])
    with pytest.raises(pytest.fail.Exception, match="add autojump_clock to its own arguments"):
        pytest_runtest_setup(request.node)
