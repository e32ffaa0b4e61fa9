"""Ctrl-C while the command or a peer is still loading ends it without a traceback."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from shardkv.tools.cluster.files.settings import write_peer_settings
from shardkv.tools.cluster.fork_server import PEER_MODULES, ForkServer, StartRequest
from shardkv.tools.cluster.layout import Layout

pytestmark = [pytest.mark.real_starts, pytest.mark.process, pytest.mark.slow]

SITECUSTOMIZE = """
import signal, sys

class Interrupt:
    def __del__(self):  # Python prints an exception from here, as from the import system's own callbacks
        signal.raise_signal(signal.SIGINT)

sys.addaudithook(lambda event, args: event == "import" and args[0] == {module!r} and Interrupt())
"""
SCRIPT = str(Path(sys.executable).with_name("shardkv"))


def interrupted_at(module: str, folder: Path, *words: str, **options: object) -> tuple[int, str]:
    """Run Python with these words, and press Ctrl-C when it imports `module`. Return its exit code and standard
    error."""
    (folder / "sitecustomize.py").write_text(SITECUSTOMIZE.format(module=module))
    env = os.environ | {"PYTHONPATH": str(folder)}
    done = subprocess.run(
        [sys.executable, "-P", *words], cwd=folder, env=env, capture_output=True, text=True, timeout=60, **options
    )
    return done.returncode, done.stderr


@pytest.mark.parametrize(
    ("words", "module"),
    [
        ((SCRIPT, "serve"), "typing"),
        ((SCRIPT, "serve"), "shardkv.tools.cluster.files.setting_table"),
        ((SCRIPT, "serve"), "shardkv.ctrler.process"),
        (("-m", "shardkv", "serve"), "typing"),
        (("-m", "shardkv.tools.cli.main", "serve"), "typing"),
        (("-m", "shardkv.tools.serve"), "typing"),
        (("-m", "shardkv.tools.serve"), "shardkv.ctrler.process"),
        (("-m", "shardkv.tools.chaos.clocked_peer", "clock", "shardkv.tools.serve"), "typing"),
        (("-m", "shardkv.tools.testkit.state_machines.machine_peer", "a:B"), "shardkv.wire.codes"),
    ],
)
def test_it_ends_silently_with_130(tmp_path: Path, words: tuple[str, ...], module: str) -> None:
    write_peer_settings(tmp_path, Layout(ctrl_peers=1).local_manifest().settings(tmp_path, 0, 0), tmp_path)
    assert interrupted_at(module, tmp_path, *words, "server-0-0.toml") == (130, "")


def test_a_command_that_was_started_with_sigint_ignored_goes_on(tmp_path: Path) -> None:
    def ignore() -> None:
        signal.signal(signal.SIGINT, signal.SIG_IGN)

    assert interrupted_at("click", tmp_path, SCRIPT, "--version", preexec_fn=ignore) == (0, "")


def test_the_fork_server_leaves_ctrl_c_to_its_programs(tmp_path: Path) -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    ours.close()
    with theirs:
        words = "-m", "shardkv.tools.cluster.fork_server", str(theirs.fileno())
        assert interrupted_at("subprocess", tmp_path, *words, pass_fds=[theirs.fileno()]) == (0, "")


def test_the_fork_server_survives_ctrl_c_while_its_interpreter_starts(tmp_path: Path, monkeypatch, capfd) -> None:
    (tmp_path / "sitecustomize.py").write_text("import signal; signal.raise_signal(signal.SIGINT)")
    (tmp_path / "program.py").write_text(
        "import signal\ndef main(words): return 7 + len(signal.pthread_sigmask(signal.SIG_BLOCK, []))"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    server = ForkServer()
    try:
        with server.start(StartRequest(["program"]), 1, 2) as exit_code:
            assert exit_code.read() == b"7"  # the program ran, and no signal is blocked in it
    finally:
        server.close()
    assert capfd.readouterr().err == ""
    assert signal.pthread_sigmask(signal.SIG_BLOCK, []) == set()


def test_the_fork_server_quietly_drops_the_start_of_a_caller_that_was_killed(capfd) -> None:
    server = ForkServer()
    try:
        output, for_program = os.pipe()
        # The answer is closed at once, long before the server has loaded the program.
        server.start(StartRequest(PEER_MODULES, ["--help"], name="peer"), for_program, for_program).close()
        os.close(for_program)
        with os.fdopen(output, "rb") as printed:
            assert printed.read() == b""
    finally:
        server.close()
    assert capfd.readouterr().err == ""


def test_the_fork_server_starts_a_program_for_a_caller_that_may_not_search_its_directory(tmp_path: Path) -> None:
    program = (
        "import os; from shardkv.tools.cluster.fork_server import *; os.chmod('.', 0); "
        "print('exit code', get_or_start_fork_server().start(StartRequest(PEER_MODULES), 1, 2).read().decode())"
    )
    unprivileged = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.geteuid() == 0 else []
    command = [*unprivileged, sys.executable, "-P", "-c", program]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    tmp_path.chmod(0o700)
    assert done.stdout == "exit code 2\n" and done.stderr.startswith("usage: "), done.stderr
