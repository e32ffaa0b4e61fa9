"""Forks of a test's process that never return into the test, and that end with it. This needs Linux."""

from __future__ import annotations

import ctypes
import gc
import os
import signal
import sys
import warnings
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from shardkv.tools.common.termination import reset_termination_signals

_PR_SET_PDEATHSIG = 1
_prctl: Any = getattr(ctypes.CDLL(None), "prctl", None)  # macOS imports this module, but never forks with it


def run_in_fork(function: Callable[[], object]) -> int:
    """Run `function` in a child process, and return the child's pid.

    The child leads its own process group, dies with its parent, and never returns into the test.
    """
    flush_stdout_and_stderr()
    parent, code = os.getpid(), 1
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*multi-threaded.*fork", DeprecationWarning)
            pid = os.fork()
        if not pid:
            gc.freeze()  # or the test's garbage would be finalized here too
            reset_termination_signals()
            os.setpgid(0, 0)
            _prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
            if os.getppid() == parent:  # a parent that has died before that call sends no signal
                function()
                code = 0
        return pid
    finally:
        if os.getpid() != parent:
            os._exit(code)


def kill_and_reap(pid: int) -> None:
    """Kill the fork `pid` and its process group, and wait for the fork's end."""
    signal_if_alive(pid, signal.SIGKILL)
    signal_if_alive(-pid, signal.SIGKILL)
    with suppress(ChildProcessError):
        os.waitpid(pid, 0)


def signal_if_alive(pid: int, number: int) -> None:
    """Send the signal `number` to `pid`, unless there is no such process."""
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def flush_stdout_and_stderr() -> None:
    """Flush both streams, as far as they exist and are open."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()
