"""The drills with two operators, without the rest of a seed."""

from __future__ import annotations

import subprocess
import sys

import pytest

from shardkv.tools.simulate.phases.two_operators import (
    GROUP_CHANGE_RACE_DRILL,
    RECOVERY_RACE_DRILL,
    choose_operator_drill,
)
from tests.mutants.operator_bugs import OPERATORS
from tests.support.campaigns import CAMPAIGN
from tests.tools.simulate.operator_drills import run_in_new_world

pytestmark = pytest.mark.virtual


@pytest.mark.slow
@pytest.mark.parametrize("seed", [pytest.param(seed, marks=() if seed < 4 else CAMPAIGN) for seed in range(100)])
@pytest.mark.parametrize("what", [RECOVERY_RACE_DRILL, GROUP_CHANGE_RACE_DRILL])
def test_each_success_has_its_effect(what, seed):
    run_in_new_world(what, seed, tcp=seed == 3)


@pytest.mark.slow
def test_a_request_that_begins_after_the_last_cancel_is_cancelled_too():
    run_in_new_world(RECOVERY_RACE_DRILL, 39)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "what", "words"),
    [
        (0, RECOVERY_RACE_DRILL, "after its question"),
        (1, RECOVERY_RACE_DRILL, "but the shards have"),
        (2, GROUP_CHANGE_RACE_DRILL, "undoes that"),
    ],
    ids=[bug.name for bug in OPERATORS],
)
def test_a_planted_bug_is_found_in_the_first_seeds(bug, what, words):
    program = f"""
from tests.mutants.operator_bugs import OPERATORS
from tests.mutants.planting import plant
plant(OPERATORS[{bug}])
from tests.tools.simulate.operator_drills import run_in_new_world
for seed in range(5):
    run_in_new_world({what!r}, seed)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert any("FalseReport: " in line and words in line for line in done.stderr.splitlines()), done.stderr


def test_the_first_seeds_have_both_drills():
    assert {RECOVERY_RACE_DRILL, GROUP_CHANGE_RACE_DRILL} <= set(map(choose_operator_drill, range(5)))
