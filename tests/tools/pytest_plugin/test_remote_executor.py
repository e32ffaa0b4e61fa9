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
    assert "--sim-events is not passed on" in output
    assert not (tmp_path / "events").exists()


COUNTED = """
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

with Path("runs").open("a") as runs:
    runs.write("x")
assert len(Path("runs").read_text()) <= 3, "this ends an endless chain of processes"

async def test_passes(world):
    pass
"""


@pytest.mark.slow
def test_child_processes_start_no_further_ones_if_the_options_are_in_the_ini_file(tmp_path):
    (tmp_path / "pytest.ini").write_text(
        "[pytest]\naddopts = --sim-twice --sim-executor test_suite:ThreadPoolExecutor\n"
    )
    output = run_test_file(tmp_path, COUNTED, "--sim-reports", "reports")  # which does not make it a worker
    assert "1 passed" in output, output
    assert (tmp_path / "runs").read_text() == "xxx"  # pytest itself, the worker, and the worker's second run
