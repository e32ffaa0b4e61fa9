"""What all trials share: missing packages, progress, time limits and cleaning up.

A trial has its own mounts and its own network, which has no connection to the host's. A signal or a time limit raises
`Stopped`, so each `with` block releases what it has taken.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, NoReturn

import psutil

from shardkv.tools.common.failure import EXIT_NEGATIVE, EXIT_UNREACHABLE

LIMIT_S = 60
"""How long one command or one wait may take. It only ends a hang."""
PACKAGES = {"unshare": "util-linux", "mount": "mount", "ip": "iproute2"}
HOST_NETWORK = "SHARDKV_TRIAL_HOST_NETWORK"
"""In an isolated trial, this variable has the path of the network namespace that the trial was started in."""
PR_SET_CHILD_SUBREAPER = 36

_began = time.monotonic()
_stopped: Stopped | None = None
_is_undisturbed = False


class Failed(Exception):
    """A command, a wait or a check has failed."""


class Stopped(BaseException):
    """A signal or a time limit ends the trial. The arguments are the reason and the exit code."""


def progress(text: str) -> None:
    minutes, seconds = divmod(int(time.monotonic() - _began), 60)
    print(f"{minutes:3}:{seconds:02}  {text}", flush=True)


def _exit(text: str, code: int) -> NoReturn:
    print(text, file=sys.stderr)
    sys.exit(code)


def need(packages: Mapping[str, str], *devices: str, conda: Mapping[str, str] | None = None) -> None:
    """Exit with one line unless the trial can run here. The mappings give each program's package in Debian or conda-forge."""
    if sys.platform != "linux" or os.geteuid() != 0:
        _exit("this trial needs Linux, and must run as root", EXIT_UNREACHABLE)
    sources = {"apt-get install": {**PACKAGES, **packages}, "conda install -c conda-forge": conda or {}}
    commands = [
        f"{install} {' '.join(sorted(missing))}"
        for install, wanted in sources.items()
        if (missing := {package for program, package in wanted.items() if not shutil.which(program)})
    ]
    if commands:
        _exit(f"programs are missing from the PATH: {'; '.join(commands)}", EXIT_UNREACHABLE)
    if absent := [device for device in devices if not Path(device).exists()]:
        _exit(f"this trial needs {' and '.join(absent)}", EXIT_UNREACHABLE)


@contextmanager
def isolated(*wrapper: str) -> Iterator[Path]:
    """Start this program again in new namespaces, under the command `wrapper`. There, provide a folder in memory.

    At the end, kill all remaining descendants. If the block has failed or was stopped, exit with the reason.
    """
    if HOST_NETWORK not in os.environ:
        unshare = ["unshare", "--mount", "--net"]
        if (refusal := subprocess.run([*unshare, "true"], capture_output=True, text=True)).returncode:
            _exit(f"this trial needs its own namespaces: {refusal.stderr.strip()}", EXIT_UNREACHABLE)
        os.set_inheritable(network := os.open("/proc/self/ns/net", os.O_RDONLY), True)
        os.environ[HOST_NETWORK] = f"/proc/{os.getpid()}/fd/{network}"
        os.execvp("unshare", [*unshare, *wrapper, sys.executable, *sys.orig_argv[1:]])
    # The children of a killed shell then remain descendants, so that they are killed too.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
    for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: _stop(f"stopped by {signal.Signals(number).name}", 128 + number))
    try:
        with tempfile.TemporaryDirectory(prefix="shardkv-trial-") as folder:
            run("ip", "link", "set", "lo", "up")
            with mounted("tmpfs", Path(folder), "--types", "tmpfs", "--options", "mode=700"):
                tempfile.tempdir = os.environ["TMPDIR"] = folder  # a killed process leaves its temporary files
                try:
                    yield Path(folder)
                finally:
                    _kill_descendants()
                    attempt("umount", "--lazy", folder)  # after an oops, the kernel may still use a file in it
    except Stopped as stopped:
        _exit(*stopped.args)
    except Failed as failure:
        _exit(f"FAILED: {failure}", EXIT_NEGATIVE)


def _stop(reason: str, code: int) -> None:
    global _stopped
    if _stopped is None:  # a second Ctrl-C must not interrupt the clean-up
        _stopped = Stopped(reason, code)
        if not _is_undisturbed:
            raise _stopped


@contextmanager
def _undisturbed() -> Iterator[None]:
    """Postpone `Stopped` until the end of the block. Also raise an earlier one again: a library may have caught it."""
    global _is_undisturbed
    _is_undisturbed = True
    try:
        yield
    finally:
        _is_undisturbed = False
        if _stopped:
            raise _stopped


def _kill_descendants() -> None:
    with _undisturbed():
        descendants = psutil.Process().children(recursive=True)
        for process in descendants:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(descendants, timeout=LIMIT_S / 10)


@contextmanager
def time_limit(seconds: int, what: str) -> Iterator[None]:
    """Stop the trial if the block takes longer. Limits cannot be nested."""
    signal.signal(signal.SIGALRM, lambda *_: _stop(f"FAILED: {what} has taken over {seconds} s", EXIT_NEGATIVE))
    signal.alarm(seconds)
    try:
        yield
    finally:
        signal.alarm(0)


def wait_for(what: str, holds: Callable[[], object], limit_s: float = LIMIT_S, every_s: float = 0.1) -> None:
    end = time.monotonic() + limit_s
    while not holds():
        if time.monotonic() > end:
            raise Failed(f"waited {limit_s} s for {what}")
        threading.Event().wait(every_s)


def attempt(*words: object, limit_s: float = LIMIT_S) -> subprocess.CompletedProcess[str]:
    """Run a command, whatever its exit code. It has its own session, so that Ctrl-C reaches only the trial."""
    command = [str(word) for word in words]
    try:
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=limit_s, start_new_session=True
        )
    except subprocess.TimeoutExpired as error:
        raise Failed(str(error)) from None


def run(*words: object, limit_s: float = LIMIT_S) -> str:
    """Run a command that must succeed, and return its output."""
    if (done := attempt(*words, limit_s=limit_s)).returncode:
        raise Failed(f"`{' '.join(done.args)}` exits with {done.returncode}: {(done.stdout + done.stderr).strip()}")
    return done.stdout


@contextmanager
def running(*words: object, output: IO[bytes] | None = None) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program during the block. Then ask it to end, and kill it if it does not."""
    command = ["setpriv", "--pdeathsig=KILL", *map(str, words)]  # so that it ends even if the trial is killed
    process = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True)
    try:
        yield process
    finally:
        with _undisturbed():
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(LIMIT_S / 3)
            process.kill()
            process.wait()


@contextmanager
def mounted(source: object, folder: Path, *options: str) -> Iterator[None]:
    """Mount `source` during the block. If that takes a loop device, the kernel frees it with the mount."""
    folder.mkdir(exist_ok=True)
    try:
        with _undisturbed():
            done = attempt("mount", *options, source, folder)
        if done.returncode < 0:  # an oops kills the caller, and further mounts could do the kernel more harm
            raise Stopped("FAILED: a signal has killed `mount`. See `dmesg` for a bug in the kernel", EXIT_NEGATIVE)
        if done.returncode:
            raise Failed(f"{source} cannot be mounted: {done.stderr.strip()}")
        yield
    finally:
        with _undisturbed():
            # A process that is ending may still have a file open.
            wait_for(
                f"{folder} to be unmounted", lambda: not folder.is_mount() or not attempt("umount", folder).returncode
            )
