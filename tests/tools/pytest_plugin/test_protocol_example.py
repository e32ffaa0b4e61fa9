"""The example that sweeps the controllers' whole protocol passes, and fails with a bug that only a pause shows."""

import re

import pytest

from tests.mutants.protocol_bugs import BUGS
from tests.mutants.recovery import example, failure_with
from tests.support.inner_pytest import run_test_file

pytestmark = [pytest.mark.slow, pytest.mark.virtual]

ONE_FAULT_IN_EACH_TEST = """
from itertools import cycle
from random import Random

from shardkv.tools.testkit.sim_cluster import point_sweep

def sample(crashes, most, seed, pauses=cycle([True, True, False]), random=Random(1)):
    is_pause = next(pauses)
    return [random.choice([crash for crash in crashes if crash.is_pause == is_pause])]

point_sweep._sample_crashes = sample
"""


def test_a_small_sample_passes_and_each_paused_leader_wakes_after_it_was_replaced(tmp_path):
    said = run_test_file(tmp_path, example("protocol").read_text() + ONE_FAULT_IN_EACH_TEST)
    assert "12 passed" in said and "shardkv remarks" not in said, said
    assert len(re.findall(r": 1 of \d+ crashes and pauses", said)) == 12, said
    assert said.count("in 1 of 1 pauses another peer took over") == 8, said


@pytest.mark.pure
def test_it_finds_a_late_freeze():
    (bug,) = (bug for bug in BUGS if bug.name == "stale_freeze")
    one_run = "--sim-crash=server-0-0:move.freeze.begin:1:pause", "-k", "undone and [move]"
    assert "shard 0 is moving" in failure_with(bug, example("protocol"), "sim", *one_run)
