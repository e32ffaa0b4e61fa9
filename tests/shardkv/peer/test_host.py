"""How a peer dies."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from shardkv.peer.replica import FATAL_EXIT_CODE

DIE = "import time; from shardkv.peer.replica import die; die('server-1-0', {on_event}, OSError('the disk hangs'))"


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("on_event", ["lambda event: None", "lambda event: time.sleep(60)", "lambda event: 1 / 0"])
def test_a_peer_dies_whether_it_can_say_why_or_not(on_event: str) -> None:
    """Its standard error is on a full disk, or whoever should hear of it does not listen."""
    with Path("/dev/full").open("w") as full:
        done = subprocess.run([sys.executable, "-c", DIE.format(on_event=on_event)], stderr=full, timeout=60)
    assert done.returncode == FATAL_EXIT_CODE


DIE_WITHOUT_DESCRIPTORS = """
import resource
from shardkv.peer.replica import die

def apply():
    raise ValueError("a bug") from KeyError("its cause")

try:
    apply()
except ValueError as error:
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
    die("server-1-0", lambda event: None, ExceptionGroup("in a nursery", [error]))
"""


@pytest.mark.medium
@pytest.mark.real_starts
def test_a_peer_without_a_free_descriptor_still_reports_its_bug() -> None:
    done = subprocess.run([sys.executable, "-c", DIE_WITHOUT_DESCRIPTORS], capture_output=True, text=True, timeout=60)
    assert done.returncode == FATAL_EXIT_CODE
    for part in ("line 6, in apply", "ValueError: a bug", "KeyError: 'its cause'", "server-1-0: fatal: in a nursery"):
        assert part in done.stderr
