"""Many seeds of one test are a campaign. CI runs a sample, and `make test-release` runs the others."""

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
