"""Known bugs in older releases of libraries are found again, and the releases of today pass. The old ones come from
the package registry."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.campaigns import CAMPAIGN
from tests.tools.installed import CHECKOUT, pip

BUGS = {
    "test_requests_after_cancelled_ones": "httpcore==0.17.3 httpx==0.24.1 h11==0.14.0",
    "test_a_server_outlives_its_clients": "hypercorn==0.15.0 wsproto==1.2.0 h11==0.14.0",
    "test_sending_while_the_other_side_closes": "trio-websocket==0.10.0 wsproto==1.2.0 h11==0.14.0 exceptiongroup==1.2.2",
}
SEEDS = {
    "test_requests_after_cancelled_ones": (1, 2, 3),  # all requests after cancelled ones fail with `PoolTimeout`
    "test_a_server_outlives_its_clients": (1, 2, 3),  # the server ends if a client closes its WebSocket during a send
    "test_sending_while_the_other_side_closes": (1, 12),  # `send_message` raises `LocalProtocolError`
}
"""Seeds that find each bug."""


def failing_seeds(test: str, count: int, libraries: Path | None = None) -> list[int]:
    """Which of the first `count` seeds find something."""
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "--sim-seeds", str(count), "--tb=no", "-rf"]
    done = subprocess.run(
        [*command, f"tests/tools/testkit/world/known_bugs.py::{test}"],
        cwd=CHECKOUT,
        env={**os.environ, "PYTHONPATH": str(libraries or "")},
        capture_output=True,
        text=True,
    )
    assert f"{count} passed" in done.stdout or "failed" in done.stdout, done.stdout + done.stderr
    return [int(seed) for seed in re.findall(r"^FAILED .*\[seed=(\d+)\]", done.stdout, re.MULTILINE)]


@pytest.mark.system
@pytest.mark.parametrize("test", BUGS)
def test_an_old_bug_is_found(test: str, tmp_path: Path) -> None:
    options = ("--disable-pip-version-check", "--no-input", "--quiet", "--no-deps", "--target", str(tmp_path))
    subprocess.run([*pip(), "install", *options, *BUGS[test].split()], check=True, capture_output=True)
    # The old httpcore renames the module of each public name. Python no longer allows that for a union of types.
    for file in tmp_path.glob("httpcore/__init__.py"):
        file.write_text(file.read_text().partition("__locals = locals()")[0])
    named = SEEDS[test]
    assert set(named) <= set(failing_seeds(test, max(named), tmp_path))


@pytest.mark.system
@pytest.mark.parametrize("test", BUGS)
@pytest.mark.parametrize("seeds", [3, pytest.param(20, marks=CAMPAIGN)])
def test_the_release_of_today_passes(test: str, seeds: int) -> None:
    """The sample also has each seed that finds the old bug."""
    assert failing_seeds(test, max(seeds, *SEEDS[test])) == []
