"""The comparison of CPU times with the last release."""

import re
import subprocess
import sys
import threading
from itertools import chain, cycle

import pytest

from tests.measure.cpu_time import cpu_seconds
from tests.measure.figures import ROOT
from tests.measure.slowdown import LAST_RELEASE, at_once, interval, report, until_precise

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


def pairs(*ratios):
    return [(2, 2 * ratio) for ratio in ratios]


def test_the_versions_work_at_the_same_time():
    both = threading.Barrier(2, timeout=60)

    def measure(seconds):
        both.wait()
        return seconds

    assert at_once(measure, (3, 4)) == (3, 4)


@pytest.mark.parametrize(("count", "ranks"), [(6, (1, 6)), (8, (1, 8)), (9, (2, 8)), (20, (6, 15)), (30, (10, 21))])
def test_the_interval_is_that_of_the_sign_test(count, ranks):
    assert interval(pairs(*range(count, 0, -1))) == ranks


@pytest.mark.parametrize(
    ("ratios", "rounds"),
    [([1, 1.02], 6), ([1.5, 1.52], 6), ([1, 1, 1, 1, 1, 1, 3], 6), ([3, 1, 1, 1, 1, 1, 1, 1, 1], 9), ([1, 1.05], 30)],
)
def test_noise_takes_more_rounds_and_the_first_round_does_not_count(ratios, rounds):
    measured = chain(pairs(100), cycle(pairs(*ratios)))
    assert len(until_precise(lambda: next(measured), 30)) == rounds


def test_a_few_percent_are_told_from_noise_and_a_doubt_does_not_pass():
    rows = {
        "put": pairs(*[1.19, 1.2, 1.21] * 2),
        "get": pairs(*[1.02, 1.03, 1.04] * 2),
        "log": pairs(*[0.99, 1, 1.01] * 3, 3),
        "info": pairs(*[0.8, 0.9] * 3),
        "test": pairs(*[0.8, 1, 1.2] * 2),
    }
    table, failures = report(rows, 1.1)
    assert "| get | slower | 2.00 | 2.06 | 1.030 | 1.020 to 1.040 | 6 |" in table
    verdicts = [line.split(" | ")[1] for line in table.splitlines()[2:]]
    assert verdicts == ["slower", "slower", "about the same", "faster", "too noisy to tell"]
    assert [line.partition(" 1.1 ")[0] for line in failures] == ["put: over", "test: may be over"]


def test_the_default_is_the_last_release():
    page = " ".join((ROOT / "docs/operating/upgrading.md").read_text().split())
    assert re.search(r"The releases so far.*?`(\w+)` \([\d.]+\)\. ", page)[1] == LAST_RELEASE
