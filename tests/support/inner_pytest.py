"""Run pytest with our plugin on a user's test file."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from shardkv.testing import HostCrashed, NotSimulated, World
from shardkv.tools.testkit.world.sweeps.sweep import RunOutcome, Sweep
from tests.support.forks import PYTEST_VARIABLES
from tests.tools.installed import WITHOUT_HYPOTHESIS


def run_pytest(folder: Path, *options: str, others: bool = False) -> subprocess.CompletedProcess[str]:
    """pytest in a folder, as of somebody who has installed shardkv, and perhaps `others`."""
    less = () if others else WITHOUT_HYPOTHESIS
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *less, *options]
    env = {**os.environ, **PYTEST_VARIABLES}
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, env=env)


def run_test_file(folder: Path, text: str, *options: str, others: bool = False) -> str:
    """What pytest says about a file with these tests."""
    (folder / "test_suite.py").write_text(text)
    return run_pytest(folder, "-W", "error", *options, others=others).stdout


def failure_reports(said):
    """The reports in pytest's output, by the name of the test."""
    parts = re.split(r"^_+ (?:ERROR at \w+ of )?(test\S+) _+$", said.split("short test summary")[0], flags=re.MULTILINE)
    return dict(zip(parts[1::2], parts[2::2], strict=True))


def run_once(run, test, *args, seed=1):
    world = World(seed)
    world._attach(run)
    try:
        world.run(test, world, *args)
    except (AssertionError, NotSimulated) as error:
        return RunOutcome(str(error) or "fails")
    except HostCrashed as error:
        return RunOutcome.of(error)
    finally:
        world.close()
    return RunOutcome()


def run_sweep(test, *args, seed=1, **options):
    sweep = Sweep(**options)
    sweep.run(lambda run: run_once(run, test, *args, seed=seed))
    return sweep


def use_installed_tools(folder: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if not (path := Path(sys.prefix, folder)).exists():
        pytest.skip(f"{path} is missing: `make test-tools` makes it")
    monkeypatch.setenv("PYTHONPATH", str(path), prepend=os.pathsep)
