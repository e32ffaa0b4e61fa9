"""Where `check_crashes` itself makes a program fail, it names the cause, and its advice works."""

import errno
import mmap
import os
import shutil
import signal
import subprocess
import tempfile
from functools import partial
from pathlib import Path

import pytest

from shardkv.testing import NotSimulated
from shardkv.tools.testkit.check_crashes import forks, seccomp
from tests.tools.testkit.check_crashes.corpus import OLD, put, save_and_load_case

pytestmark = pytest.mark.system


def from_the_temporary_directory(move, text):
    with tempfile.NamedTemporaryFile("w", delete=False) as file:
        file.write(text)
    move(file.name, "f")


def replace_or_explain(old, new):
    try:
        os.replace(old, new)
    except OSError:
        raise RuntimeError("cannot save") from None


@pytest.mark.parametrize("move", [os.replace, replace_or_explain])
def test_an_action_that_dies_of_the_false_exdev_is_refused_with_advice(sweep, move):
    def as_advised():
        os.environ["TMPDIR"] = tempfile.tempdir = str(Path.cwd())
        put("f", OLD)

    _, action, check = save_and_load_case(partial(from_the_temporary_directory, move))
    with pytest.raises(NotSimulated, match="TMPDIR"):
        sweep(None, action, check, kinds="kill")
    assert sweep(as_advised, action, check, kinds=["kill", "interrupt"], runs=20).count(": all ") == 2


@pytest.mark.parametrize("kind", ["kill", "interrupt"])
def test_a_move_that_became_a_copy_is_explained(sweep, kind):
    with pytest.raises(AssertionError, match="only between two file systems"):
        sweep(*save_and_load_case(partial(from_the_temporary_directory, shutil.move)), kinds=kind)


def test_a_move_of_a_missing_file_keeps_its_own_error(sweep, tmp_path):
    with pytest.raises(FileNotFoundError):
        sweep(None, lambda: shutil.move(tmp_path / "missing", "f"), lambda: True)


def test_a_command_that_the_action_kills_after_ctrl_c_is_explained(sweep):
    def save(text):
        script = f"trap '' INT; read go; exec 3> f; echo; read go; printf {text} >&3"
        with subprocess.Popen(["sh", "-c", script], bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
            try:
                child.stdin.write(b"\n")
                child.stdout.readline()
            except KeyboardInterrupt:  # as `subprocess.run`, but without its clock
                while Path("f").stat().st_size:  # the open is under way; `timeout_s` bounds this
                    os.sched_yield()
                child.kill()
                raise

    def as_advised(text):
        signal.signal(signal.SIGINT, lambda *_: None)
        save(text)

    with pytest.raises(AssertionError, match="killed a process with SIGKILL"):
        sweep(*save_and_load_case(save), kinds="interrupt", runs=1)
    assert sweep(*save_and_load_case(as_advised), kinds="interrupt", runs=20).startswith("interrupt: all")


def test_eintr_is_explained_only_where_calls_are_intercepted(sweep):
    def action():
        raise OSError(errno.EINTR, "Interrupted system call")

    for kind in ("disk-full", "kill"):
        with pytest.raises(InterruptedError) as raised:
            sweep(None, action, lambda: True, kinds=kind)
        assert ("siginterrupt" in raised.value.__notes__[-1]) == (kind == "disk-full")


def test_a_second_seccomp_listener_is_not_blamed_on_the_kernel(sweep):
    with pytest.raises(NotSimulated, match="Linux allows only one"):
        sweep(None, seccomp.install_filter, lambda: True, kinds="interrupt")


def test_anonymous_memory_counts_for_no_limit(sweep, monkeypatch):
    def save(text):
        for _ in range(2000):
            mmap.mmap(-1, 4096).close()
        put("f", text)

    monkeypatch.setattr(forks, "MAX_RECORDED_CALLS", 1000)
    monkeypatch.setattr(forks, "MAX_RECORDED_BYTES", 80_000)
    assert sweep(*save_and_load_case(save), kinds="kill") == "kill: all 5 disk states"
