"""`.ci/run` runs each test once, goes on after a failure, and leaves nothing running. `make` is a stand-in here, and
nothing waits."""

from __future__ import annotations

import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from _pytest.mark.expression import Expression

from shardkv.tools.cluster.processes import PACKAGE_IMPORT_ROOT, PEER_PORT_RANGE, PORT_SLICE_ENV_VAR, free_ports
from shardkv.tools.simulate.parameters import draw_parameters

MAKE = """#!/bin/sh
echo "$@" >>calls
echo "$1 $(nice) $(cat /proc/self/autogroup 2>/dev/null)" >>priorities
case " $FAILS " in *" $1 "*) exit 2 ;; esac
if [ "$1" = "$LEAVES" ]; then setsid /bin/sleep 250 & echo $! >>pids; fi
case " $HANGS " in *" $1 "*) echo $$ >>pids; echo >hangs; exec /bin/sleep 250 ;; esac
"""
PROGRAMS = {"make": MAKE, "sleep": "#!/bin/sh\n"}
STEPS = {"setup", "test-tools", "lint", "types", "docs", "simulate", "smoke", "test-forking", "test-macos"}
STEPS |= {"test", "test-medium", "test-processes", "test-virtual", "test-rest"}


def start(folder: Path, *steps: str, **what: str) -> subprocess.Popen[str]:
    shutil.copytree(PACKAGE_IMPORT_ROOT / ".ci", folder / ".ci")
    for name, text in PROGRAMS.items():
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    env = {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}", **what}
    return subprocess.Popen(["bash", folder / ".ci/run", *steps], env=env, stdout=subprocess.PIPE, text=True)


def run(folder: Path, *steps: str, **what: str) -> tuple[int, set[str], list[str]]:
    """The exit code, the failures that it names, and the words of each call of `make`."""
    with start(folder, *steps, **what) as ci:
        said = ci.communicate()[0]
    return ci.returncode, set(re.findall(r"FAILED: .*?make (\S+?):? ", said)), lines(folder / "calls")


def lines(file: Path) -> list[str]:
    return file.read_text().splitlines()


def still_running(folder: Path) -> list[str]:
    """A process that has ended has no command line."""
    return [pid for pid in lines(folder / "pids") if subprocess.getoutput(f"cat /proc/{pid}/cmdline 2>/dev/null")]


def test_each_test_that_is_not_long_runs_once_and_may_not_be_skipped(tmp_path: Path) -> None:
    code, failed, calls = run(tmp_path)
    assert (code, failed, sorted(call.split()[0] for call in calls)) == (0, set(), sorted(STEPS))
    selections = []
    for call in calls:
        words = ["make", "--dry-run", *call.split(" ", 1)]
        env = {"PATH": os.environ["PATH"]}
        said = subprocess.run(
            words, cwd=PACKAGE_IMPORT_ROOT, env=env, stdout=subprocess.PIPE, text=True, check=True
        ).stdout
        for selection, options in re.findall(r'-m pytest -m "(.*)"(.*)', said):
            assert re.fullmatch(
                r" -n \d+ --dist \w+ --no-skips( --(timeout|max-worker-restart|durations) \d+"
                r"| --(basetemp |cpu-times=|known-marks=)\S+)*",
                options,
            )
            assert " --timeout " in options  # the step's own limit would find a hanging test far too late
            selections.append(selection)
    marks = sorted(set(re.findall(r"\w+", " ".join(selections))) - {"and", "or", "not"})
    for values in itertools.product((False, True), repeat=len(marks)):
        has = dict(zip(marks, values, strict=True))
        assert sum(Expression.compile(one).evaluate(has.get) for one in selections) == (not has["long"]), has


def test_half_of_the_seeds_run_the_real_peer() -> None:
    first, count = map(
        int, re.findall(r"FIRST_SEED=(\d+) SEEDS=(\d+)", (PACKAGE_IMPORT_ROOT / ".ci/run").read_text())[0]
    )
    assert sorted(draw_parameters(seed).tcp for seed in range(first, first + count)) == [False] * 5 + [True] * 5


@pytest.mark.medium
def test_all_steps_run_and_each_failure_is_named(tmp_path: Path) -> None:
    code, failed, calls = run(tmp_path, FAILS="lint types test", LEAVES="smoke")
    assert (code, failed, len(calls)) == (1, {"lint", "types", "test", "smoke"}, len(STEPS))
    assert not still_running(tmp_path)


@pytest.mark.medium
@pytest.mark.parametrize("quick", ["lint", "types", "docs", "test", ""])
def test_the_quick_steps_have_their_verdict_before_a_slow_one_begins(quick: str, tmp_path: Path) -> None:
    with start(tmp_path, FAILS=f"{quick} smoke") as ci:
        early, verdict, _ = re.split(r"ci: the quick steps have (\w+)", ci.communicate()[0])
    assert re.findall(r"FAILED: make (\S+?):? ", early) == quick.split()
    assert verdict == ("failed" if quick else "passed")
    first = {"setup", "test-tools", "lint", "types", "docs", "test"}
    assert set(re.findall(r"ci: make (\S+) .*took", early)) == first
    assert {call.split()[0] for call in lines(tmp_path / "calls")[: len(first)]} == first


@pytest.mark.medium
def test_nothing_runs_without_the_set_up(tmp_path: Path) -> None:
    assert run(tmp_path, FAILS="setup") == (1, {"setup"}, ["setup"])


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("step", ["test", *sorted(STEPS - {"test"})])
def test_a_named_step_runs_alone_after_what_it_needs(step: str, tmp_path: Path) -> None:
    with start(tmp_path, step) as ci:
        last_line = ci.communicate()[0].splitlines()[-1]
    needs = (
        ["setup", "test-tools"] if step in ("test-processes", "test-rest", "test-forking", "test-macos") else ["setup"]
    )
    assert [call.split()[0] for call in lines(tmp_path / "calls")] == list(dict.fromkeys([*needs, step]))
    assert ci.returncode == 0 and last_line.endswith(f"only these steps were asked for: {step}")


@pytest.mark.medium
def test_named_steps_keep_their_options_and_their_failures_are_named(tmp_path: Path) -> None:
    code, failed, calls = run(tmp_path, "smoke", "test", "types", "test", FAILS="types", LEAVES="smoke")
    assert (code, failed, len(calls), still_running(tmp_path)) == (1, {"types", "smoke"}, 4, [])
    assert calls[2].startswith("test ARGS=--no-skips ")


@pytest.mark.parametrize(("word", "code"), [("tests", 2), ("", 2), ("test smoke", 2), ("--help", 0)])
def test_an_unknown_step_starts_nothing_and_the_steps_are_listed(
    word: str, code: int, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with start(tmp_path, "lint", word) as ci:
        said = ci.communicate()[0] + capfd.readouterr().err
    assert (ci.returncode, set(said.partition("The steps are:")[2].split())) == (code, STEPS)
    assert not (tmp_path / "calls").exists()


@pytest.mark.medium
def test_a_run_that_is_ended_ends_its_steps(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "hangs")
    with (
        (tmp_path / "hangs").open("r+b", buffering=0) as hangs,
        start(tmp_path, HANGS="test-virtual test-medium") as ci,
    ):
        assert hangs.read(1) + hangs.read(1) == b"\n\n"
        ci.send_signal(signal.SIGTERM)
        ci.communicate()
    assert (ci.returncode, still_running(tmp_path), len(lines(tmp_path / "calls"))) == (143, [], 8)


@pytest.mark.medium
def test_a_second_signal_does_not_end_the_clean_up(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "hangs")
    with (
        (tmp_path / "hangs").open("r+b", buffering=0) as hangs,
        start(tmp_path, HANGS="test-virtual test-medium") as ci,
    ):
        assert hangs.read(1) + hangs.read(1) == b"\n\n"
        # The clean-up calls `env` whenever it looks for processes, so the second signal comes in the middle of it.
        (tmp_path / "env").write_text(f'#!/bin/sh\nkill {ci.pid}\nexec /usr/bin/env "$@"\n')
        (tmp_path / "env").chmod(0o755)
        ci.send_signal(signal.SIGTERM)
        ci.communicate()
    assert (ci.returncode, still_running(tmp_path)) == (143, [])


@pytest.mark.medium
@pytest.mark.linux("autogroups")
def test_the_simulations_give_way_to_other_sessions_too(tmp_path: Path) -> None:
    run(tmp_path)
    priorities = {step: rest for step, *rest in map(str.split, lines(tmp_path / "priorities"))}
    for step in ("test-virtual", "simulate"):
        niceness, *autogroup = priorities[step]
        assert niceness == "19"
        if Path("/proc/self/autogroup").exists():
            assert autogroup[1:] == ["nice", "19"] and autogroup[0] not in priorities["test-processes"]


@pytest.mark.medium
def test_each_step_has_its_cpu_time(tmp_path: Path) -> None:
    with start(tmp_path) as ci:
        said = ci.communicate()[0]
    assert set(re.findall(r"\d s of CPU in +\d+ s: .*make (\S+)", said)) == STEPS


def with_our_conftest(folder: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pytest", "-p", "shardkv", "-p", "tests.conftest", *options]
    env = {**os.environ, "PYTHONPATH": str(PACKAGE_IMPORT_ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True)


@pytest.mark.medium
def test_a_skip_can_be_made_a_failure(tmp_path: Path) -> None:
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('no_such_package')")
    (tmp_path / "test_functions.py").write_text(
        "import pytest\n"
        "def test_skips(): pytest.skip('no strace')\n"
        "@pytest.mark.skipif(True, reason='no etcd')\ndef test_is_marked(): pass\n"
        "@pytest.mark.xfail\ndef test_is_known_to_fail(): assert False\n"
    )
    done = with_our_conftest(tmp_path, "--no-skips", "--continue-on-collection-errors")
    assert "1 failed, 1 xfailed, 2 errors" in done.stdout, done.stdout + done.stderr
    assert all(reason in done.stdout for reason in ("no_such_package", "no strace", "no etcd"))


MARKED = {
    "plain": "def test_it(): pass",
    "edited": "def test_it(): pass",
    "case": "@pytest.mark.parametrize('n', [0, pytest.param(1, marks=pytest.mark.slow)])\ndef test_it(n): pass",
    "by_hook": "@pytest.mark.mostly_slow\n@pytest.mark.parametrize('n', [0, 1])\ndef test_it(n): pass",
    "both": "pytestmark = pytest.mark.long\n@pytest.mark.slow\ndef test_it(): pass",
    "each": "@pytest.mark.long\ndef test_long(): pass\n@pytest.mark.slow\ndef test_it(): pass",
}


@pytest.mark.slow
def test_known_marks_save_imports_and_lose_no_test(tmp_path: Path) -> None:
    def write(name: str, text: str) -> None:
        (tmp_path / f"test_{name}.py").write_text(f"import pytest\nopen('{name}.imported', 'w').close()\n{text}")

    def imported_and_passed(*options: str) -> tuple[set[str], set[str]]:
        for file in tmp_path.glob("*.imported"):
            file.unlink()
        done = with_our_conftest(tmp_path, "--known-marks=marks", "-rp", *options)
        assert done.returncode == 0, done.stdout + done.stderr
        return {file.stem for file in tmp_path.glob("*.imported")}, {*re.findall(r"PASSED test_(\w+)", done.stdout)}

    for name, text in MARKED.items():
        write(name, text)
    assert imported_and_passed("test_each.py::test_long") == ({"each"}, {"each"})  # it sees only a part of the file
    assert imported_and_passed("-m", "not slow") == ({*MARKED}, {*MARKED} - {"both"})
    write("unlisted", MARKED["case"])
    write("edited", MARKED["case"])
    wanted = {"case", "by_hook", "each", "unlisted", "edited"}
    assert imported_and_passed("-m", "slow and not long", "-p", "xdist", "-n", "1") == (wanted, wanted)


SUMMED_UP = """
import subprocess, sys, pytest

BUSY = "import time\\nwhile time.process_time() < 0.2: pass"

def test_child():
    subprocess.run([sys.executable, "-c", BUSY])

def test_orphan():
    subprocess.run(["sh", "-c", '"$0" -c "$1" &', sys.executable, BUSY], stdout=subprocess.PIPE)

@pytest.mark.sim_sweep
@pytest.mark.parametrize("passes", [True, False])
def test_sweep(passes):
    assert passes
"""


@pytest.mark.slow
def test_a_run_ends_with_cpu_times_and_only_the_sweeps_of_failed_tests(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(SUMMED_UP)
    said = with_our_conftest(tmp_path, "-p", "xdist", "-n", "1", "--durations=1", "--cpu-times=new/times").stdout
    assert re.findall(r"test_sweep\[(\w+)\]: no point was tried", said) == ["False"], said
    (file_s,) = re.findall(r"CPU time by file.*\n([\d.]+)s test_it.py\n", said)
    child, orphan, *others = (float(line.split("\t")[1]) for line in lines(tmp_path / "new/times"))
    assert float(file_s) >= child > 0.15 and len(others) == 2 and max(others) < 0.15
    assert (orphan > 0.15) != ("The CPU times lack processes that nobody waited for" in said)


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--cpu-times=test_it.py", "--cpu-times=.", "--long-cases=0"])
def test_a_mistaken_option_is_refused_and_overwrites_no_test(option: str, tmp_path: Path) -> None:
    (test := tmp_path / "test_it.py").write_text("def test_it(): pass")
    done = with_our_conftest(tmp_path, option)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR and option.partition("=")[0] in done.stderr
    assert test.read_text() == "def test_it(): pass"


@pytest.mark.parametrize(("worker", "third"), [(0, 0), (2, 2), (4, 1)])  # 4 took the place of one that crashed
def test_each_worker_has_ports_of_its_own(worker: int, third: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(PORT_SLICE_ENV_VAR, f"{worker}/3")
    assert {PEER_PORT_RANGE.index(port) * 3 // len(PEER_PORT_RANGE) for port in free_ports(30)} == {third}
