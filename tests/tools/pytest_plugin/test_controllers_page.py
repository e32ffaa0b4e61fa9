"""The failures that docs/testing/controllers.md shows are the reports of real simulated runs."""

import re

import pytest

from tests.mutants.planting import Edit, Mutant
from tests.mutants.protocol_bugs import BUGS
from tests.mutants.recovery import failure_with
from tests.support.inner_pytest import run_pytest
from tests.support.pages import ROOT, SAVED, code_blocks
from tests.support.samples import assert_is_excerpt

PAGE = (ROOT / "docs/testing/controllers.md").read_text(encoding="utf-8")


def without_trace(report):
    """The hash changes with any byte of a message, and explains nothing to the reader."""
    return re.sub(r"trace \w+", "trace", report).replace("PYTHONHASHSEED=0 ", "")


@pytest.mark.slow
@pytest.mark.real_starts
def test_the_sample_failures_are_real(tmp_path):
    files = "test_credit.py", "test_lost.py"
    for file in files:
        (tmp_path / file).write_text(dict(SAVED.findall(PAGE))[file])
    samples = [block for block in code_blocks(PAGE, "text") if "AssertionError" in block]
    assert len(samples) == len(files)
    done = run_pytest(tmp_path, *files, "-k", "[sim", "--tb=short", f"--basetemp={tmp_path / 'runs'}", others=True)
    for sample in samples:
        assert_is_excerpt(without_trace(sample), without_trace(done.stdout))


@pytest.mark.slow
@pytest.mark.virtual
@pytest.mark.pure
def test_the_short_sweep_finds_a_late_freeze(tmp_path):
    """Only the run that fails. tests/test_pages.py runs the whole sweep, without a bug."""
    (test := tmp_path / "test_pauses.py").write_text(dict(SAVED.findall(PAGE))["test_pauses.py"])
    (bug,) = (bug for bug in BUGS if bug.name == "stale_freeze")
    said = failure_with(bug, test, "sim", "--sim-crash=server-0-0:move.freeze.begin:1:pause")
    assert "shard 0 did not serve the clients" in said, said


@pytest.mark.slow
@pytest.mark.virtual
@pytest.mark.pure
def test_the_assertion_on_a_majority_finds_a_leader_that_answers_too_early(tmp_path):
    (test := tmp_path / "test_majority.py").write_text(dict(SAVED.findall(PAGE))["test_majority.py"])
    own_disk = "float(state.durability.stable)"
    majority = f"quorum_value(state.membership, [*counted, (state.me, {own_disk})])"
    # The simulator's own checks of Raft would find the bug first.
    unchecked = Edit(
        "shardkv.tools.testkit.sim_cluster.invariants", "self.invariants = invariants", "self.invariants = False"
    )
    edits = Edit("shardkv.raftlog.leadership", majority, own_disk), unchecked
    said = failure_with(Mutant("commit-alone", "a leader commits what only it has stored", edits), test, "sim")
    assert "test_an_acknowledged_join" in said and re.search(r"assert (\(\d, '\w+.*'in-force'\)|1 >= 2)", said), said
