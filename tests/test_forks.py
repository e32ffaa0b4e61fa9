"""A program that a test starts as a fork behaves like a new process, and nothing stays behind: see
`tests.support.forks`."""

import os
import re
import signal
import subprocess
import sys
import warnings
from pathlib import Path

import pytest
import trio

from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.processes import child_environment, open_pidfd
from tests.support.clusters import running_cluster
from tests.support.forks import ROOT, SCRIPT
from tests.support.inner_pytest import run_test_file
from tests.support.pages import Shell, argv_for

pytestmark = [pytest.mark.slow, pytest.mark.linux("/proc")]

SHARDKV = [sys.executable, "-m", "shardkv"]
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}


def is_fork(pid: int) -> bool:
    return b"tests.support.preloaded" in Path(f"/proc/{pid}/cmdline").read_bytes()


def loading(folder, command=SHARDKV, **options) -> subprocess.Popen[bytes]:
    """A command that runs until its input ends."""
    return subprocess.Popen([*command, "load", "-", "--dir", "store", "--create"], cwd=folder, **PIPES, **options)


@pytest.mark.parametrize("command", [SHARDKV, [SCRIPT]], ids=["module", "script"])
def test_a_fork_answers_as_a_real_start_does(command, tmp_path):
    def answers(folder, **options):
        folder.mkdir()
        with loading(folder, command, **options) as process:
            forked = is_fork(process.pid)
            said = [process.communicate(b'{"key": "k", "value": "v"}\n')[1], process.returncode]
        for words in (["get", "k"], ["get", "missing"], ["get"], ["--help"]):
            environment = {**os.environ, "SHARDKV_DIR": "store"}
            done = subprocess.run([*command, *words], cwd=folder, env=environment, capture_output=True, **options)
            said += [done.stdout, done.stderr, done.returncode]
        return forked, said

    forked, said = answers(tmp_path / "forked")
    assert forked and said[2] == b"v" and said[1::3] == [0, 0, 1, 2, 0]
    assert answers(tmp_path / "real", umask=0o022) == (False, said)


def test_a_fork_is_a_child_with_its_own_session_descriptors_and_signals(tmp_path):
    with (tmp_path / "kept").open("wb") as kept:
        number = kept.fileno()
        process = loading(tmp_path, pass_fds=[number], start_new_session=True)
    with process:
        assert is_fork(process.pid) and os.getsid(process.pid) == process.pid
        assert Path(f"/proc/{process.pid}/fd/{number}").readlink() == tmp_path / "kept"
        process.kill()
    assert process.returncode == -signal.SIGKILL


def test_a_fork_has_the_signal_mask_of_its_caller(tmp_path):
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    try:
        process = loading(tmp_path)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    with process:
        assert is_fork(process.pid)
        assert f"SigBlk:\t{1 << (signal.SIGUSR1 - 1):016x}" in Path(f"/proc/{process.pid}/status").read_text()


@pytest.mark.parametrize("what", ["variable", "umask", "signal", "module", "option"])
def test_a_start_that_would_be_different_is_real(what, tmp_path, request, monkeypatch):
    command = [sys.executable, "-B", "-m", "shardkv"] if what == "option" else SHARDKV
    if what == "variable":
        monkeypatch.setenv("PYTHONHASHSEED", "4711")
    elif what == "umask":
        before = os.umask(0o057)
        request.addfinalizer(lambda: os.umask(before))
    elif what == "signal":
        before = signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        request.addfinalizer(lambda: signal.signal(signal.SIGUSR1, before))
    elif what == "module":
        (tmp_path / "mine.py").touch()
    with loading(tmp_path, command) as process:
        assert not is_fork(process.pid)


SAYS_HOW_IT_BEGAN = """
def test_it():
    with open("/proc/self/cmdline") as file:
        assert ("preloaded" in file.read(), hash("seed")) == "shown"
"""


def test_an_inner_pytest_is_a_fork_unless_a_file_hides_a_module(tmp_path):
    def forked_and_hash():
        return re.search(
            r"assert \((\w+), (\S+)\) == 'shown'", run_test_file(tmp_path, SAYS_HOW_IT_BEGAN, "-vv")
        ).groups()

    forked, seed = forked_and_hash()
    (tmp_path / "wave.py").touch()
    assert (forked, forked_and_hash()) == ("True", ("False", seed))


@pytest.mark.real_starts
def test_a_marked_test_gets_real_starts(tmp_path):
    with loading(tmp_path) as process:
        assert not is_fork(process.pid)


@pytest.mark.process
async def test_a_restarted_peer_is_a_fork_with_an_exit_code(tmp_path):
    async with running_cluster(tmp_path / "c", Layout(ctrl_peers=1, groups=1, replicas=1)) as cluster:
        await cluster.kill("server-1-0")
        await cluster.start("server-1-0")
        peer = cluster.process("server-1-0")
        assert is_fork(peer.pid())
        peer.signal(signal.SIGTERM)
        assert await peer.wait_ended(60) and peer.exit_code() == 0


@pytest.mark.process
def test_a_forked_command_forks_its_peers_and_they_outlive_it(tmp_path):
    shell = Shell(tmp_path)
    try:
        shell.run("shardkv up --detach --ctrl-peers 1 --groups 1 --replicas 1")
        pids = [int(file.read_text().split()[0]) for file in tmp_path.glob("*/run/server-*.pid")]
        assert list(map(is_fork, pids)) == [True, True]
        assert shell.run("shardkv put 'a key' \"a value\"") == "version 1\n"
        assert shell.run("shardkv get 'a key' | cat") == "a value"
    finally:
        shell.end()


@pytest.mark.parametrize("rest", ["$HOME", '"$HOME"', "*", "~", "a; b", "a > b", "a # b", "a\\ b", "{a,b}", "`a`"])
def test_a_line_that_needs_a_shell_gets_one(rest):
    assert argv_for(f"shardkv get {rest}")[0] == "bash"


INNER = """
import os, subprocess, sys

def test_it():
    subprocess.run([sys.executable, "-P", "-m", "shardkv", "--version"], check=True, stdout=subprocess.DEVNULL)
    children = open(f"/proc/self/task/{os.getpid()}/children").read()
    if os.fork() == 0:  # it has copies of all descriptors, and outlives pytest
        os.read(int(os.environ["HOLD"]), 1)
        os._exit(0)
    print(children, flush=True)
    sys.stdin.readline()
"""


@pytest.mark.parametrize("end", ["passes", "is killed"])
async def test_the_preloaded_process_ends_with_pytest(end, tmp_path):
    (tmp_path / "test_inner.py").write_text(INNER)
    held, holding = os.pipe()
    command = [sys.executable, "-m", "pytest", "-qs", "-p", "tests.conftest", "-p", "no:cacheprovider"]
    options = {"cwd": tmp_path, "env": {**child_environment(), "HOLD": str(held)}, "pass_fds": [held], **PIPES}
    with os.fdopen(held), os.fdopen(holding, "w"), subprocess.Popen(command, **options) as inner:
        preloaded = int(inner.stdout.readline())
        assert is_fork(preloaded)
        with os.fdopen(open_pidfd(preloaded)) as ended, trio.fail_after(120):
            if end == "passes":
                inner.stdin.close()
                assert inner.wait() == 0 and not Path(f"/proc/{preloaded}").exists()
            inner.kill()
            await trio.lowlevel.wait_readable(ended)


def test_no_module_of_a_peer_keeps_the_wall_clock_from_its_import():
    """`clocked_peer` replaces the functions of the wall clock. In a fork, that happens after the imports."""
    kept = re.compile(r"from time import .*\btime(_ns)?\b|\btime\.time(_ns)?\b(?![(`])")
    files = [file for name in ("store", "raftlog", "shardkv", "ctrler") for file in (ROOT / name).rglob("*.py")]
    own = [file for file in (*files, ROOT / "tools/serve.py") if file.resolve() == file]
    assert own and not [file for file in own if kept.search(file.read_text())]


def test_a_fork_of_the_tests_process_has_the_original_popen():
    assert subprocess.Popen._execute_child.__module__ != "subprocess"
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about threads
        if (pid := os.fork()) == 0:
            os._exit(subprocess.Popen._execute_child.__module__ != "subprocess")
    assert os.waitpid(pid, 0)[1] == 0


RUNNER = """
from tests.surface.runner import Runner
run = Runner()
for line in ("get k", "ctrl query", "ctrl join 1", "get k", "ctrl query"):
    process = run.start(line, PYTHONPROFILEIMPORTTIME="1")
    process.end()
    print("shardkv.tools.cli.main" in process.output(2), flush=True)
"""


def test_each_command_is_really_started_once_by_the_runs_of_the_surface(tmp_path):
    """`tests/surface/test_surface.py` holds that each command has a run there, and that CI plays all of them."""
    said = subprocess.check_output([sys.executable, "-c", RUNNER], cwd=tmp_path, env=child_environment(), text=True)
    assert said.split() == ["True", "True", "True", "False", "False"]
