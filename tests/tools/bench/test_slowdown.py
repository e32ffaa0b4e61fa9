"""The comparison of CPU times with the last release."""

import re
import subprocess
import sys

import pytest

from tests.measure.cpu_time import cpu_seconds
from tests.measure.figures import ROOT
from tests.measure.slowdown import LAST_RELEASE, in_turns, report

BUSY_ORPHAN = """
import os, time
if not os.fork():
    while time.process_time() < 0.2:
        pass
"""
BUSY_IGNORED_CHILD = f"""
import contextlib, signal
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
{BUSY_ORPHAN}
with contextlib.suppress(ChildProcessError):
    os.wait()
"""


@pytest.mark.medium
@pytest.mark.parametrize("program", [BUSY_ORPHAN, BUSY_IGNORED_CHILD], ids=["orphan", "ignored"])
def test_a_process_that_nobody_waits_for_is_counted(tmp_path, program):
    assert cpu_seconds([sys.executable, "-c", program], tmp_path) >= 0.2


def test_a_command_that_fails_has_no_figure(tmp_path):
    with pytest.raises(subprocess.CalledProcessError):
        cpu_seconds(["false"], tmp_path)


def test_the_versions_take_turns_after_a_round_that_does_not_count():
    order = iter(range(6))
    assert in_turns(lambda _: next(order), "old", "new", 2) == [(2, 3), (5, 4)]


def test_a_slowdown_is_named_and_one_noisy_round_is_not():
    table, slower = report({"put": [(1, 1.2), (2, 2.4), (1, 1)], "get": [(1, 1), (1, 3), (2, 2)]}, 1.1)
    assert slower == ["put"] and "| put | 1.00 | 1.20 | 1.20 | 1.00 to 1.20 |" in table


def test_the_default_is_the_last_release():
    page = " ".join((ROOT / "docs/reference/older-versions.md").read_text().split())
    assert re.search(r"The releases so far.*?`(\w+)` \([\d.]+\)\. ", page)[1] == LAST_RELEASE
