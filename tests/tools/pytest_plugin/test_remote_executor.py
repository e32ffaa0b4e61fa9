"""The plugin's options reach the workers of `--sim-executor`, or the summary says that they do not."""

from __future__ import annotations

import pytest

from tests.support.inner_pytest import failure_reports, run_test_file

TESTS = """
import os

async def test_differs(world):
    world.host(f"process-{os.getpid()}")

async def test_fails(world):
    assert False
"""


@pytest.mark.slow
def test_workers_compare_and_shrink_and_the_summary_says_that_they_write_no_events(tmp_path):
    executor = ("--sim-executor", "concurrent.futures:ThreadPoolExecutor")
    output = run_test_file(tmp_path, TESTS, *executor, "--sim-twice", "--shrink", "--sim-events", "events")
    reports = failure_reports(output)
    assert "The same seed plays differently" in reports.get("test_differs", ""), output
    assert "pytest test_fails_seed_1.py\n" in reports["test_fails"]
    assert (tmp_path / "test_fails_seed_1.py").exists()
    assert "--sim-events was not applied" in output
    assert not (tmp_path / "events").exists()
