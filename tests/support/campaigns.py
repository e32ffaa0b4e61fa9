"""Many seeds of one test are a campaign. CI runs a sample, and `make test-release` runs the others."""

from collections import defaultdict

import pytest

CAMPAIGN = (pytest.mark.long, pytest.mark.system)
"""The marks of the cases outside the sample."""


def seed_ranges(quick: int, in_ci: int, total: int) -> list[object]:
    """Three parameters that share `range(total)`. `make test` gets the first `quick` seeds, and CI the first
    `in_ci`."""
    return [
        range(quick),
        pytest.param(range(quick, in_ci), marks=pytest.mark.slow),
        pytest.param(range(in_ci, total), marks=CAMPAIGN),
    ]


def beyond_the_sample(items: list[pytest.Item], most: int) -> list[pytest.Item]:
    """Return the `long` cases to leave out, so that each test keeps at most `most` of them. Those that stay are spread
    evenly, because the first cases of a grid all share a parameter."""
    cases_by_test = defaultdict(list)
    for item in items:
        if item.get_closest_marker("long"):
            cases_by_test[item.nodeid.partition("[")[0]].append(item)
    left_out = []
    for cases in cases_by_test.values():
        sample = {step * len(cases) // most for step in range(most)}
        left_out += [case for number, case in enumerate(cases) if number not in sample]
    return left_out


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Apply `--long-cases`."""
    if (most := config.getoption("--long-cases")) is not None:
        if most < 1:
            raise pytest.UsageError(f"--long-cases must be at least 1, not {most}")
        left_out = set(beyond_the_sample(items, most))
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]
