"""The CPU time of a command with all its descendants.

`time` misses the processes that nobody waits for, such as the readers of `inspect`. So `cpu_seconds` runs the command
under this file, which adopts them.
"""

import ctypes
import os
import resource
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

PR_SET_CHILD_SUBREAPER = 36

# Linux discards the CPU time of a child whose parent ignores SIGCHLD, as our fork servers do. So they reap it instead.
SITECUSTOMIZE = """
import os, signal

def reap(*_):
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        pass

def set_handler(number, handler, real=signal.signal):
    return real(number, reap if (number, handler) == (signal.SIGCHLD, signal.SIG_IGN) else handler)

signal.signal = set_handler
"""


def cpu_seconds(command: Sequence[object], cwd: Path) -> float:
    """Run a command that must succeed, and return the CPU time of all its processes once they have ended."""
    line = [sys.executable, "-P", __file__, *map(str, command)]
    with TemporaryDirectory() as site:
        Path(site, "sitecustomize.py").write_text(SITECUSTOMIZE)
        environment = os.environ | {"PYTHONPATH": site}
        return float(subprocess.run(line, cwd=cwd, env=environment, stdout=subprocess.PIPE, check=True).stdout)


def main(command: list[str]) -> None:
    if ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        sys.exit("cannot adopt orphaned processes")
    done = subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    if done.returncode:
        sys.exit(f"{' '.join(command)} has ended with code {done.returncode}\n{done.stderr}")
    with suppress(ChildProcessError):
        while True:
            os.wait()
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(used.ru_utime + used.ru_stime)


if __name__ == "__main__":
    main(sys.argv[1:])
