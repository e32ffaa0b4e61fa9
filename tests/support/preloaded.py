"""A process that imports shardkv once, and forks for each program that a test starts. `forks` has the other side.

    python -P -m tests.support.preloaded DESCRIPTOR [pytest]

It ends when the socket with this descriptor closes, and so with the process that it serves, however that one ends.

Each program is forked twice, and the process in between exits at once. The caller is a subreaper for that moment (see
PR_SET_CHILD_SUBREAPER in prctl(2)), so Linux makes the program the caller's own child. Its process id, its signals, its
exit code and its CPU time therefore need no forwarding.
"""

from __future__ import annotations

import atexit
import fcntl
import gc
import io
import json
import os
import runpy
import signal
import socket
import sys
import threading
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from tests.support import forks
from tests.support.forks import DESCRIPTORS_MAX, MESSAGE_BYTES, ForkRequest

MODULES = (
    *("rich.console", "rich.table", "tomlkit"),
    *("shardkv.ctrler.process", "shardkv.tools.serve", "shardkv.tools.cli.main"),
    *(f"shardkv.tools.cli.{name}" for name in ("backup", "cluster", "ctrl", "data", "load", "serve", "status")),
    *(f"shardkv.tools.cli.inspect.{name}" for name in ("commands", "peer_commands")),
    *(f"shardkv.tools.inspect.{name}" for name in ("verbs", "cluster.remote", "queries.peer_info", "disk.verify")),
)
"""What many programs need. A fork imports the rest itself."""
PYTEST_MODULES = (
    *("pytest", "_pytest.junitxml", "_pytest.logging", "_pytest.terminal", "execnet", "shardkv.testing"),
    *("pdb", "email.parser", "email.policy", "jinja2"),
)
"""The same for pytest. No plugin is among them, because pytest must import those itself to rewrite their assertions."""


def serve(caller: socket.socket) -> ForkRequest:
    """Fork for each request, and exit when the socket closes. Only the forks return, each with its request."""
    interrupt = signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the programs
    with caller:
        while True:
            message = b""
            with suppress(ConnectionResetError):  # the caller has ended before it read that this process is ready
                message, descriptors, _, _ = socket.recv_fds(caller, MESSAGE_BYTES, DESCRIPTORS_MAX)
            if not message:
                os._exit(0)
            adopted, tell_adopted = os.pipe()
            if (between := os.fork()) == 0:
                if os.fork():
                    os._exit(0)
                break
            os.waitpid(between, 0)
            for descriptor in (adopted, tell_adopted, *descriptors):
                os.close(descriptor)
    os.close(tell_adopted)
    os.read(adopted, 1)  # some programs ask for their parent, to end with it
    request = ForkRequest(*json.loads(message))
    signal.pthread_sigmask(signal.SIG_SETMASK, request.blocked_signals)
    signal.signal(signal.SIGINT, interrupt)
    set_up_fork(request, descriptors)
    return request


def set_up_fork(request: ForkRequest, descriptors: list[int]) -> None:
    """Give this fork what a new process would have got. Then tell the caller its process id."""
    top = max(request.numbers) + 1
    answer, folder, *given = (fcntl.fcntl(descriptor, fcntl.F_DUPFD, top) for descriptor in descriptors)
    os.fchdir(folder)
    if request.new_session:
        os.setsid()
    for number, descriptor in zip(request.numbers, given, strict=True):
        os.dup2(descriptor, number)
    os.write(answer, str(os.getpid()).encode())
    close_all_but(request.numbers)
    os.environ.clear()
    os.environ.update(request.environment)
    for number, name in enumerate(("stdin", "stdout", "stderr")):  # the old ones remember what kind of file they had
        old = getattr(sys, name)
        unbuffered = number > 0 and old.write_through
        file = io.FileIO(number, old.mode, closefd=False)
        file.name = old.name
        buffer = file if unbuffered else io.BufferedWriter(file) if number else io.BufferedReader(file)
        by_line = not unbuffered and (number == 2 or file.isatty())
        new = io.TextIOWrapper(buffer, old.encoding, old.errors, "\n", by_line, old.write_through)
        new.mode = old.mode
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def close_all_but(numbers: list[int]) -> None:
    for descriptor in {int(file.name) for file in Path("/proc/self/fd").iterdir()} - {*numbers}:
        with suppress(OSError):  # that of the listing itself
            os.close(descriptor)


def run(request: ForkRequest) -> None:
    """Run the program as `__main__`."""
    sys.path[:0] = request.path
    sys.argv = [request.program, *request.words]
    if os.sep in request.program:
        runpy.run_path(request.program, run_name="__main__")
    else:
        sys.modules.pop(request.program, None)  # a new Python would not have it under its own name either
        runpy.run_module(request.program, run_name="__main__", alter_sys=True)


def end_without_teardown(code: int) -> None:
    """Exit as Python does, but without clearing the modules, which would copy most of the shared pages."""
    threading._shutdown()
    atexit._run_exitfuncs()
    with suppress(OSError, ValueError, AttributeError):  # a stream is broken, closed or None
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)
    sys.exit(code)  # Python's own end deals with that stream


def main() -> None:
    """Load the modules and serve. Each fork runs its program."""
    gc.disable()  # loading makes hardly any garbage
    is_for_pytest = sys.argv[2:] == [forks.PYTEST]
    for module in PYTEST_MODULES if is_for_pytest else MODULES:
        import_module(module)
    if not is_for_pytest:
        sys.modules["shardkv.tools.serve"].prepare(())
    # Programs must find this checkout and its tests only if a new Python would.
    del sys.path[0]
    for name in [name for name in sys.modules if name.partition(".")[0] == "tests"]:
        del sys.modules[name]
    if is_for_pytest:
        gc.collect()  # Hypothesis asks the collector who refers to an object, and would not hear of frozen ones
    else:
        gc.freeze()  # the garbage collector leaves these objects alone, so all forks share their memory
    gc.enable()
    caller = socket.socket(fileno=int(sys.argv[1]))
    with suppress(BrokenPipeError):  # the caller has ended meanwhile
        caller.send(b"loaded")
    request = serve(caller)
    if request.starts_others:
        # Only a descendant of this program can give it children, so it needs a preloaded process of its own.
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if pid := os.fork():
            theirs.close()
            forks.PopenForker(forks.OF_COMMANDS, (ours, pid)).install()
        else:
            ours.close()
            for number in range(3):  # whoever reads the program's output must see its end
                os.dup2(os.open(os.devnull, os.O_RDWR), number)
            close_all_but([0, 1, 2, theirs.fileno()])
            request = serve(theirs)
    try:
        run(request)
    except SystemExit as end:
        # A program that fails or is interrupted may leave a thread behind, and only the teardown trips over that.
        # pytest's 1 only says that a test has failed.
        if end.code == 0 or (is_for_pytest and end.code == 1):
            end_without_teardown(end.code)
        raise


if __name__ == "__main__":
    main()
