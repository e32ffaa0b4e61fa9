"""Interrupts at buffered writes, the exit after them, and what real signals say about the same programs."""

import atexit
import io
import os
import subprocess
import sys
import tempfile
import weakref
from functools import partial
from pathlib import Path

import pytest
import trio

from shardkv.tools.testkit.check_crashes import buffered, sweeps
from tests.tools.installed import CHECKOUT
from tests.tools.testkit.check_crashes.real_signals import HITS, SIGNALS
from tests.tools.testkit.check_crashes.savers import (
    MISSED,
    NEW,
    OLD,
    SAVERS,
    from_json,
    from_lines,
    rename,
    renamed_anyway,
)

pytestmark = pytest.mark.system


@pytest.fixture
def sweep(sweep):
    return partial(sweep, runs=100, kinds="interrupt")


def functions(name):
    return SAVERS[name].setup, SAVERS[name].action, SAVERS[name].check


@pytest.mark.long
@pytest.mark.parametrize("kind", SIGNALS)
@pytest.mark.parametrize("name", SAVERS)
def test_real_signals_break_exactly_the_wrong_programs(name, kind):
    said = subprocess.check_output(
        [sys.executable, "-m", "tests.tools.testkit.check_crashes.real_signals", name, kind], cwd=CHECKOUT
    )
    broken, hits = map(int, said.split(b" of "))
    print(f"{name}, {kind}: {broken} of {hits}")
    assert (broken > 0, hits) == (kind in SAVERS[name].broken_by, HITS)


@pytest.mark.parametrize("kind", SIGNALS)
@pytest.mark.parametrize("name", SAVERS)
def test_a_sweep_has_the_verdict_of_real_signals(sweep, name, kind):
    if kind in SAVERS[name].broken_by and (name, kind) not in MISSED:
        with pytest.raises(AssertionError, match="the check fails after"):
            sweep(*functions(name), kinds=kind)
    else:
        assert sweep(*functions(name), kinds=kind).startswith(f"{kind}: all ")


def test_the_interrupt_is_raised_by_the_line_that_writes_also_through_a_method_that_setup_has_bound(sweep):
    bound = []

    def action():
        bound[0]("a")
        try:
            bound[0]("b")
        except KeyboardInterrupt:
            Path("caught").touch()
        bound[0].__self__.close()

    line = action.__code__.co_firstlineno + 3
    with pytest.raises(
        AssertionError, match=rf"(?s)after buffered write 1 to f, at test_interrupts.py:{line} .*fails in 1"
    ):
        sweep(lambda: bound.append(Path("f").open("w").write), action, lambda: not Path("caught").exists())


def test_the_hooks_keep_no_file_open_that_the_program_has_dropped(sweep):
    def action():
        return open("f.new", "w").write("new"), os.replace("f.new", "f")

    def check():
        assert from_lines() in (OLD, ["new"])

    summary = sweep(lambda: Path("f").write_text("old"), action, check, kinds=["kill", "interrupt"])
    assert summary.endswith("interrupt: all 6 runs")


def test_a_write_is_reported_at_its_own_line_despite_the_hooks(sweep):
    def action():
        with open("f", "w") as file:
            print("a", "b", flush=True, file=file)

    line = action.__code__.co_firstlineno + 2
    with pytest.raises(AssertionError, match=rf"after a kill.*\n.*\n +write f .*test_interrupts.py:{line} "):
        sweep(
            None, action, lambda returned: returned or not os.listdir() or not from_lines(), kinds=["kill", "interrupt"]
        )


def test_the_buffered_writes_of_a_worker_thread_are_points(sweep):
    async def action():
        with open("f", "w") as file:
            await trio.wrap_file(file).write("a")

    assert " 5 runs" in sweep(None, action, lambda: from_lines() in ([], ["a"]))


def test_the_points_are_bounded_and_the_summary_says_so(sweep, monkeypatch):
    assert sweep(*functions("rename")) == "interrupt: all 10 runs; at most 5 buffered writes of each source line"
    monkeypatch.setattr(buffered, "MAX_HOOKED_WRITES", 2)
    assert sweep(*functions("rename")) == "interrupt: all 7 runs; no buffered write after the first 2"


def test_writes_to_other_files_are_no_points(sweep):
    def action():
        with tempfile.TemporaryFile("w") as outside, io.TextIOWrapper(io.BytesIO()) as memory:
            for file in (outside, memory, sys.stdout):
                print("a", file=file)
        os.mkdir("d")

    assert sweep(None, action, lambda: Path("d").is_dir()) == "interrupt: all 1 run"


def test_system_calls_get_the_runs_first(sweep):
    assert sweep(*functions("dump_json"), runs=4).startswith("interrupt: a sample of 4 runs")
    with pytest.raises(AssertionError, match="before buffered write 1"):
        sweep(*functions("dump_json"), runs=5)


def test_the_buffered_writes_of_a_recovery_are_points(sweep):
    def recover():
        words = from_lines()
        with renamed_anyway() as file:
            print(*words, file=file)

    with pytest.raises(AssertionError, match=r"(?s)in the recovery:.*buffered write"):
        sweep(lambda: Path("f").write_text("old"), Path("d").mkdir, lambda: from_lines() == OLD, recover=recover)


@pytest.mark.parametrize("kind", ["interrupt", "disk-full"])
@pytest.mark.parametrize("register", [atexit.register, partial(weakref.finalize, sys)])
def test_the_exit_handlers_of_the_program_run_and_those_of_the_test_do_not(sweep, tmp_path, register, kind):
    def action():
        register(Path("lock").unlink, missing_ok=True)
        Path("lock").write_bytes(b"1")
        Path("lock").unlink()

    def handler(_=None):
        (tmp_path / "ran").touch()

    held = set()
    finalizer = weakref.finalize(held, handler)
    atexit.register(handler, held)
    del held  # a fork that drops the test's handlers would now finalize it
    try:
        assert sweep(None, action, lambda: not os.listdir(), kinds=kind).startswith(f"{kind}: all")
    finally:
        finalizer.detach()
        atexit.unregister(handler)
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("register", [atexit.register, partial(weakref.finalize, sys)])
def test_a_cleanup_that_setup_has_registered_does_not_run_before_the_check(sweep, register):
    def setup():
        register(lambda: list(map(os.unlink, os.listdir())))
        rename(OLD)

    assert sweep(setup, lambda: rename(NEW), lambda: from_json() in (OLD, NEW)).startswith("interrupt: all")


def test_an_exit_handler_that_writes_elsewhere_gets_only_a_remark(sweep, tmp_path):
    def action():
        atexit.register((tmp_path / "history").write_text, "bye")
        rename(NEW)

    assert sweeps.ATEXIT_WROTE_OUTSIDE_FOLDER_REMARK in sweep(
        lambda: rename(OLD), action, lambda: from_json() in (OLD, NEW), runs=1
    )
