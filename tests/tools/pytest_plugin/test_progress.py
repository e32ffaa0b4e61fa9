"""Long work: its line on a terminal, and its report after Ctrl-C or a timeout."""

import os
import pty
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import suppress

import pytest

from shardkv.tools.common import progress_line
from shardkv.tools.common.progress_line import ANSI_ERASE_BELOW, ProgressLine
from tests.support.inner_pytest import failure_reports, run_pytest, run_test_file
from tests.tools.installed import WITHOUT_HYPOTHESIS

NEEDS_STRACE = pytest.mark.skipif(not shutil.which("strace"), reason="strace is not installed")
AT_ONCE = (
    "from shardkv.tools.common import progress_line\n"
    "progress_line.SHOW_PROGRESS_AFTER_S = progress_line.REDRAW_INTERVAL_S = 0\n"
)
SUITE = """
import os, pathlib, pytest, signal, trio
from shardkv.testing import check_crashes

pytestmark = pytest.mark.timeout(600, method="signal")
test_process = os.getpid()

def stop_if(is_time):
    if is_time and "STOP" in os.environ:
        os.kill(test_process, getattr(signal, os.environ["STOP"]))

async def program():
    for _ in range(5):
        os.sync()

@pytest.mark.sim_sweep
async def test_sweep(world):
    world.host("a", program)
    await trio.sleep(1)
    stop_if(str(world._sweep) == "4:lost")
    assert str(world._sweep) != "2:lost", "the second point"

async def test_seeds(world):
    stop_if(world.seed == 3)
    assert world.seed != 2

@pytest.mark.parametrize("where", ["process", "folder"])
def test_check(where, tmp_path):
    def save():
        pathlib.Path("file").write_text("x")

    def check():
        text = pathlib.Path("file").read_text() if pathlib.Path("file").exists() else None
        stop_if(text == "\\0")
        assert text is not None, "no file"

    more = {"folder": tmp_path, "kinds": ["crash", "kill"]} if where == "folder" else {}
    check_crashes(save, check=check, **more)
"""


def test_the_line_waits_fits_the_terminal_and_is_erased(monkeypatch) -> None:
    written, now_s = [], [0]
    monkeypatch.setattr(progress_line, "real_time_s", lambda: now_s[0])
    monkeypatch.setattr(ProgressLine, "write", written.append)
    monkeypatch.setenv("COLUMNS", "30")
    monkeypatch.setenv("TERM", "xterm")
    with ProgressLine("a long name with \x1b[2J") as line:
        for now_s[0] in 1, 2, 4, 4.1:
            line.count_run(has_failed=now_s[0] == 2)
    drawn, erased = written
    assert "\rh ?[2J: 3 runs, 1 failed, 4 s\x1b" in drawn and erased == ANSI_ERASE_BELOW


def run_on_a_terminal(folder, *options):
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *WITHOUT_HYPOTHESIS, *options]
    screen, terminal = pty.openpty()
    env = {**os.environ, "TERM": "xterm", "COLUMNS": "100"}
    with (
        subprocess.Popen(command, cwd=folder, stdout=terminal, stderr=terminal, env=env),
        os.fdopen(screen, "rb", 0) as file,
    ):
        os.close(terminal)
        output = b""
        with suppress(OSError):  # Linux reports the end of a terminal as an error
            while more := file.read(4096):
                output += more
    return output.decode()


@pytest.mark.slow
@NEEDS_STRACE
def test_only_a_terminal_gets_the_line(tmp_path) -> None:
    (tmp_path / "conftest.py").write_text(AT_ONCE)
    piped = run_test_file(tmp_path, SUITE, "-s", "-k", "not folder")
    assert "2 failed, 1 passed" in piped and "\x1b" not in piped, piped
    shown = run_on_a_terminal(tmp_path, "--sim-seeds", "2", "--junitxml", "junit.xml")
    for line in r"test_sweep\[seed=1\]: 7 runs, 1 failed", "seeds: 4 of 4 runs, 3 failed", r"check_crashes: 2 runs":
        assert re.search(rf"\r{line}.*, \d+ s\x1b", shown), shown
    assert shown.count("\rcheck_crashes: 1 run") == 2
    assert not re.search(
        r" runs?(, \d+ failed)?, \d+ s\b", (tmp_path / "junit.xml").read_text() + shown.partition("FAILURES")[2]
    )
    shared = run_on_a_terminal(tmp_path, "-n", "1", "--sim-seeds", "2", "-k", "not check")
    assert "3 failed" in shared and "\x1b7" not in shared, shared


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["SIGINT", "SIGALRM"])
@pytest.mark.parametrize("test", ["sweep", "process", pytest.param("folder", marks=NEEDS_STRACE)])
def test_an_interruption_reports_the_failures_so_far_and_what_is_left(tmp_path, monkeypatch, stop, test) -> None:
    monkeypatch.setenv("STOP", stop)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    output = run_test_file(tmp_path, SUITE, "-k", f"test_{test}" if test == "sweep" else test)
    assert ("stopped by Ctrl-C" if stop == "SIGINT" else "1 failed") in output, output
    expected = {
        "sweep": [
            "3 of 6 points of a",
            "not tried: 3 of all 6 points",
            "AssertionError: the second point",
            "--sim-points 2:lost",
        ],
        "process": [
            "check_crashes was stopped: ",
            "not tried: further faults or disk states",
            "AssertionError: no file",
        ],
        "folder": ["not tried: the remaining disk states", "kill: not tried", "a power cut: AssertionError: no file"],
    }
    assert all(text in output for text in expected[test]), output
    if (test, stop) == ("sweep", "SIGALRM"):
        assert re.search(r"That run was at .*test_suite.py:\d+, .* --sim-points 4:lost\n", output), output
        assert "the sweep is at 2:lost" in output, "the events are those of the failure"


@pytest.mark.slow
def test_ctrl_c_names_the_seeds_that_are_left(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("STOP", "SIGINT")
    output = run_test_file(tmp_path, SUITE, "-k", "test_seeds", "--sim-seeds", "9")
    assert "1 failed, 1 passed" in output and "test_suite.py::test_seeds: seeds not finished: 3-9\n" in output


TIMEOUTS = """
import os, pytest, signal, trio

pytestmark = [pytest.mark.sim_sweep, pytest.mark.timeout(600, method="signal")]
runs = []

async def program():
    os.sync()

async def test_first_run(world):
    runs.append(world)
    assert len(runs) == 1, "it would hang now"
    signal.raise_signal(signal.SIGALRM)

async def test_report(world):
    world.host("a", program)
    await trio.sleep(1)
"""
IN_A_REPORT = """
import signal

def pytest_runtest_makereport(item, call):
    if call.when == "call" and str(item._shardkv_state.sweep_run) == "2:lost":
        signal.raise_signal(signal.SIGALRM)
"""


@pytest.mark.slow
def test_a_timeout_in_the_first_run_or_in_a_report_fails_only_its_test(tmp_path) -> None:
    (tmp_path / "conftest.py").write_text(IN_A_REPORT)
    reports = failure_reports(output := run_test_file(tmp_path, TIMEOUTS))
    assert "2 failed" in output and "AssertionError: it would hang" not in output, output
    assert "stopped in its first run" in reports["test_first_run"] and "SIGALRM" in reports["test_first_run"]
    assert "stopped at 2:lost: Failed: Timeout" in reports["test_report"]


SUBTESTS = """
import os, pytest, trio

async def program():
    for _ in range(5):
        os.sync()

@pytest.mark.sim_sweep
@pytest.mark.parametrize("is_right", [False, True])
async def test_swept(world, subtests, is_right):
    with subtests.test("before the crash"):
        world.host("a", program)
    await trio.sleep(1)
    with subtests.test("after it"):
        assert is_right or "crashes" not in str(world._story), "it has crashed"

async def test_plain(world, subtests):
    with subtests.test():
        assert False
"""


@pytest.mark.slow
def test_a_sweep_reports_a_failed_subtest_once(tmp_path) -> None:
    output = run_test_file(tmp_path, SUBTESTS)
    assert len(re.findall("^E +AssertionError: it has crashed", output, re.MULTILINE)) == 1, output
    assert "the test fails at 6 points" in output and output.count("test_swept[True]: 6 of 6 points") == 1, output
    assert "the world was not run" not in output and "seed 1: still running after 0.000 virtual s" in output, output
    (command,) = set(re.findall(r"pytest (.* --sim-points \S+)\n", output))
    assert "AssertionError: it has crashed" in run_pytest(tmp_path, *shlex.split(command)).stdout
