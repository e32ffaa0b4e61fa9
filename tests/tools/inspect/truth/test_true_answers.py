"""Each answer with exit code 0 is true, however few and old the disks are, unless no disk can show the loss."""

from pathlib import Path

import pytest

from tests.support.campaigns import CAMPAIGN
from tests.tools.inspect.truth.answers import check_seed

pytestmark = [pytest.mark.virtual, pytest.mark.slow]

IN_CI = (3, 4)
"""Between them, they have a minority of a group, old controllers, an old shard group and a missed move."""


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=() if seed in IN_CI else CAMPAIGN) for seed in range(100)])
def test_an_answer_is_true_or_its_exit_code_says_that_it_may_not_be(tmp_path: Path, seed: int) -> None:
    counts, faults = check_seed(seed, tmp_path)
    assert not faults, "\n".join(faults)
    assert counts["history KEY", "right"]
