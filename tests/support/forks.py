"""Saves the imports of the commands and peers that tests start: they are forks of one process, see `preloaded`.

Tests need not know this. They call `subprocess` or `trio.run_process`, and get a child with its own process id,
descriptors, environment and exit code. The start is a real one unless all of this holds:

* The command is `python [-P] -m MODULE ...` with a module of `OF_TESTS`, or the script `shardkv` beside this Python.
  Or it is `python -m pytest` with `PYTEST_VARIABLES`, as in `inner_pytest`, which has a preloaded process of its own.
* A new Python would begin as the preloaded one did: see `inherited_state`.
* The test is not marked `real_starts`, and pytest was not given `--real-starts`.

Mark a test whose subject is the start, the command line or the process itself. A fork differs from a new process:

* It has modules that the program never imports. So it needs more memory, and a missing import or a wrong order of
  imports may go unnoticed. The runs of `tests.surface` really start each command once, and `pytest --real-starts`
  starts everything so. A forked pytest has the simulator, which a user's test of real peers never imports.
* All forks have the same hash seed. To compare runs with different ones, set PYTHONHASHSEED, which makes the start
  real.
* At `sys.exit(0)`, and at pytest's exit code for failed tests, it joins its threads and calls its `atexit` functions,
  but does not finalize the objects that remain. With any other exit code, it ends as a new process does.
* Its `cmdline` and `environ` in /proc are those of the preloaded process.
"""

from __future__ import annotations

import atexit
import ctypes
import inspect
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = str(Path(sys.executable).with_name("shardkv"))
COMMANDS = (SCRIPT, "shardkv", "shardkv.tools.cli.main")
"""The ways to run the command `shardkv`."""
BUILDER = "tests.support.used_cluster"
OF_TESTS = (
    *COMMANDS,
    *("shardkv.tools.serve", "shardkv.tools.chaos.clocked_peer"),
    *("shardkv.tools.bench.generator", "tests.support.short_log_peer", BUILDER),
)
"""The programs that are forked for pytest. It starts its one fork server really, and so the peers of `LocalCluster.up`.
A program that plants bugs must not be listed, because it has to import the changed modules itself."""
OF_COMMANDS = (*OF_TESTS, "shardkv.tools.cluster.fork_server")
"""The programs that are forked for the forked `BUILDER`, and for a forked command of `STARTING_OTHERS`."""
PYTEST = "pytest"
PYTEST_VARIABLES = {"PYTHONHASHSEED": "0"}
STARTING_OTHERS = {"up", "peer", "group", "restore", "recover", "upgrade", "inspect", "story", "demo", "chaos"}

READ_AT_START = ("PYTHON", "LD_", "LC_", "LANG", "TZ", "MALLOC_", "GLIBC_", "OPENSSL_", "COVERAGE_")
"""The beginnings of the variables that Python or a library reads only once."""
INHERITED = ("Umask", "Uid", "Gid", "Groups", "Cap", "NoNewPrivs", "Seccomp", "Cpus_allowed", "Tracer")
"""The beginnings of the lines of /proc/PID/status that a child gets from its parent."""
MESSAGE_BYTES = 128 << 10
DESCRIPTORS_MAX = 32
USUAL = {"executable": None, "preexec_fn": None, "close_fds": True, "shell": False, "restore_signals": True}
USUAL |= {"gid": None, "gids": None, "uid": None, "umask": -1, "process_group": -1}
"""With other values of these arguments, `Popen` does something that a fork does not."""
PIPES = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
_PR_SET_CHILD_SUBREAPER = 36

_really_start = subprocess.Popen._execute_child


class ForkRequest(NamedTuple):
    """A program to start. Descriptors come with it: the pipe for its process id, its working directory, and one for
    each of `numbers`."""

    program: str
    """The name of a module, or the path of a script."""
    words: list[str]
    path: list[str]
    """What Python would put at the beginning of `sys.path`."""
    environment: dict[str, str]
    numbers: list[int]
    """The descriptors that the program has."""
    new_session: bool
    starts_others: bool
    blocked_signals: Sequence[int] = ()


def inherited_state(environment: Mapping[str, str]) -> list[object]:
    """What a child of this thread would begin with, and a fork cannot be given afterwards."""
    me = Path("/proc/thread-self")
    variables = {name: value for name, value in environment.items() if name.startswith(READ_AT_START)}
    variables["PYTHONPATH"] = [path for path in python_path(environment) if path != str(ROOT)]
    return [
        variables,
        [line for line in (me / "status").read_text().splitlines() if line.startswith(INHERITED)],
        (me / "limits").read_text(),
        [(me / "ns" / kind).readlink() for kind in ("mnt", "net", "pid_for_children", "user", "uts")],
        [number for number in signal.Signals if signal.getsignal(number) is signal.SIG_IGN],
        os.getpriority(os.PRIO_PROCESS, 0),
        os.getpgrp(),
    ]


def python_path(environment: Mapping[str, str]) -> list[str]:
    return environment["PYTHONPATH"].split(os.pathsep) if environment.get("PYTHONPATH") else []


def program_of(words: list[str], environment: Mapping[str, str], folder: Path) -> tuple[str, list[str], list[str]]:
    """What these words run, its arguments, and what Python puts first on its path. The name is empty if it is not
    known."""
    match words:
        case [sys.executable, "-P", "-m", module, *rest]:
            return module, rest, []
        case [sys.executable, "-m", module, *rest]:
            names = {file.stem for file in folder.glob("*.py")} | {
                file.parent.name for file in folder.glob("*/__init__.py")
            }
            if module == PYTEST:  # its folder always has modules
                names &= {*sys.stdlib_module_names, *sys.modules}
            may_hide_modules = folder != ROOT and names
            return "" if may_hide_modules else module, rest, [str(folder)]
        case [name, *rest] if name == SCRIPT or (
            name == "shardkv" and shutil.which(name, path=environment.get("PATH", os.defpath)) == SCRIPT
        ):
            return SCRIPT, rest, [str(Path(SCRIPT).parent)]
    return "", [], []


@contextmanager
def adopting_orphans() -> Iterator[None]:
    """Only for a moment: nobody here would wait for other orphans, such as the peers of a detached cluster."""
    prctl = ctypes.CDLL(None).prctl
    assert prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1)) == 0
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(0))


def _restore_popen() -> None:
    """A fork starts every program really, so it needs no frame of ours inside `Popen`. `check_crashes` would take that
    for the program's own line, whenever a child makes a file call before `Popen` has returned."""
    subprocess.Popen._execute_child = _really_start


class PopenForker:
    """Forks these `programs` for this process. The first one starts the preloaded process, unless its socket and its
    process id are given as `preloaded`. That process gets the `variables`, and so only a start with them is forked."""

    def __init__(
        self,
        programs: tuple[str, ...],
        preloaded: tuple[socket.socket, int] | None = None,
        variables: Mapping[str, str] = {},
    ) -> None:
        self.enabled = True
        self._programs = programs
        self._preloaded = preloaded
        self._owner = os.getpid()
        self._lock = threading.Lock()
        self._variables = variables
        self._environment = {**os.environ, **variables}
        self._circumstances = inherited_state(self._environment)

    def install(self) -> None:
        """Take over the step of `Popen` that creates the process. It has no public name."""
        signature = inspect.signature(_really_start)
        start_otherwise = subprocess.Popen._execute_child  # perhaps that of another `PopenForker`

        def execute_child(process: subprocess.Popen, *arguments: Any) -> None:
            given = signature.bind(process, *arguments).arguments
            if self.enabled and self._owner == os.getpid() and (pid := self._fork(given)):
                process.pid, process._child_created = pid, True
                process._close_pipe_fds(*(given[name] for name in PIPES))
            else:
                start_otherwise(process, *arguments)

        subprocess.Popen._execute_child = execute_child
        # A fork of this process must not keep the preloaded one alive.
        os.register_at_fork(after_in_child=self._drop_preloaded)
        os.register_at_fork(after_in_child=_restore_popen)
        atexit.register(self.close)

    def reset_baseline(self) -> None:
        """Take the present circumstances as the usual ones. For example, a peer inside a test raises a limit for
        good."""
        environment = {**os.environ, **self._variables}
        if (now := inherited_state(environment)) != self._circumstances:
            self.close()
            self._environment, self._circumstances = environment, now

    def close(self) -> None:
        """End the preloaded process, and wait for that."""
        if self._preloaded is not None:
            pid = self._preloaded[1]
            self._drop_preloaded()
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)

    def _drop_preloaded(self) -> None:
        if self._preloaded is not None:
            self._preloaded[0].close()
            self._preloaded = None

    def _fork(self, given: dict[str, Any]) -> int | None:
        """The process id of the fork for these arguments of `Popen`. None if the start must be a real one."""
        if any(given[name] != value for name, value in USUAL.items()) or not isinstance(given["args"], list | tuple):
            return None
        words = list(map(os.fsdecode, given["args"]))
        if not words or words[0] not in (sys.executable, SCRIPT, "shardkv") or "\0" in "".join(words):
            return None
        variables = os.environ if given["env"] is None else given["env"]
        environment = {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}
        streams = (given["p2cread"], given["c2pwrite"], given["errwrite"])
        descriptors = {number: number if stream == -1 else stream for number, stream in enumerate(streams)}
        descriptors |= {number: number for number in given["pass_fds"]}
        try:
            folder = Path(os.fsdecode(given["cwd"] or ".")).resolve(strict=True)
            program, words, path = program_of(words, environment, folder)
            if program not in self._programs or inherited_state(environment) != self._circumstances:
                return None
            for descriptor in descriptors.values():
                os.fstat(descriptor)
            place = os.open(folder, os.O_PATH | os.O_DIRECTORY)
        except OSError:  # a real start deals with it in the right way
            return None
        starts_others = program == BUILDER or (program in COMMANDS and not STARTING_OTHERS.isdisjoint(words[:1]))
        path += python_path(environment)
        blocked = sorted(signal.pthread_sigmask(signal.SIG_BLOCK, []))
        request = ForkRequest(
            program, words, path, environment, [*descriptors], given["start_new_session"], starts_others, blocked
        )
        try:
            return self._send(json.dumps(request).encode(), [place, *descriptors.values()])
        finally:
            os.close(place)

    def _send(self, message: bytes, descriptors: list[int]) -> int | None:
        if len(message) > MESSAGE_BYTES or len(descriptors) >= DESCRIPTORS_MAX:
            return None
        with self._lock:
            self._preloaded = self._preloaded or self._preload()
            source, target = os.pipe()
            with adopting_orphans(), os.fdopen(source, "rb") as answer:
                with os.fdopen(target, "wb"):
                    socket.send_fds(self._preloaded[0], [message], [target, *descriptors])
                pid = answer.read()  # the preloaded process closes its copy of the pipe when the fork is our child
        assert pid, "the preloaded process could not fork"
        return int(pid)

    def _preload(self) -> tuple[socket.socket, int]:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            theirs.set_inheritable(True)
            command = [sys.executable, "-P", "-m", "tests.support.preloaded", str(theirs.fileno())]
            command += [PYTEST] if PYTEST in self._programs else []
            path = os.pathsep.join([str(ROOT), *python_path(self._environment)])
            quiet = [(os.POSIX_SPAWN_OPEN, number, os.devnull, os.O_RDWR, 0) for number in (0, 1)]
            pid = os.posix_spawn(command[0], command, {**self._environment, "PYTHONPATH": path}, file_actions=quiet)
        self._preloaded = ours, pid
        if not ours.recv(100):
            self.close()
            raise ImportError("the preloaded process could not import shardkv: see its standard error")
        return ours, pid
