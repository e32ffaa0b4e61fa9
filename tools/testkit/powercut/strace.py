"""The run of a program under strace. The calls in `REFUSED_SYSCALLS` are made to fail with ENOSYS, so that the program
falls back to ordinary writes."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from shardkv.tools.testkit.powercut.syscalls import BadTrace

FILE_SYSCALLS = (
    *("open", "openat", "openat2", "creat", "close", "close_range", "dup", "dup2", "dup3", "fcntl", "ioctl"),
    *("lseek", "read", "readv", "write", "writev", "pwrite64", "pwritev", "pwritev2"),
    *("fsync", "fdatasync", "sync", "syncfs", "mmap", "splice", "bind"),
    *("truncate", "ftruncate", "fallocate"),
    *("mkdir", "mkdirat", "rename", "renameat", "renameat2", "unlink", "unlinkat", "rmdir"),
    *("link", "linkat", "symlink", "symlinkat", "chdir", "fchdir"),
)
PROCESS_SYSCALLS = ("clone", "clone3", "fork", "vfork", "execve", "execveat")
SOCKET_SYSCALLS = ("accept", "accept4", "connect", "sendto", "sendmsg", "recvfrom", "recvmsg", "socket")
REFUSED_SYSCALLS = ("sendfile", "copy_file_range", "io_uring_setup", "io_setup")
"""Calls that write to files in ways that a trace does not show. Programs must be able to do without them."""

STRACE_OPTIONS = (
    *("-f", "-xx", "-s", str(1 << 26), "-e", "signal=none"),
    *("-e", f"inject={','.join(REFUSED_SYSCALLS)}:error=ENOSYS"),
)


def strace_command(
    trace: Path, command: Sequence[str] | int, *, sockets: bool = False, extra_calls: Sequence[str] = ()
) -> list[str]:
    """Return the strace command line that runs `command`, or attaches to it if it is a pid, and writes to `trace`.

    `extra_calls` names additional system calls to trace. Raises `FileNotFoundError` if strace is not installed.
    """
    strace = shutil.which("strace")
    if strace is None:
        raise FileNotFoundError("strace is not installed: it records the system calls (Debian: apt-get install strace)")
    names = (*FILE_SYSCALLS, *PROCESS_SYSCALLS, *REFUSED_SYSCALLS, *extra_calls, *(SOCKET_SYSCALLS if sockets else ()))
    wanted = ",".join(
        name if name[0] == "%" else f"?{name}" for name in names
    )  # newer processors lack some, such as open
    without_data = "readv" if sockets else "read,readv"  # what comes from a file is not needed
    target = ["-p", str(command)] if isinstance(command, int) else ["-qq", "--seccomp-bpf", "--", *command]
    return [strace, *STRACE_OPTIONS, "-e", f"raw={without_data}", "-e", f"trace={wanted}", "-o", str(trace), *target]


def record(
    trace: Path,
    command: Sequence[str],
    timeout_s: float | None = None,
    cwd: Path | None = None,
    env: Mapping[str, str] | None = None,
) -> None:
    """Run `command` under strace until it exits, and write its system calls to `trace`.

    Raises `BadTrace` if it times out or fails (with the last line of its stderr), and `FileNotFoundError` without
    strace.
    """
    strace = strace_command(trace, command)
    try:
        ended = subprocess.run(
            strace, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout_s, cwd=cwd, env=env
        )
    except subprocess.TimeoutExpired:
        raise BadTrace(f"the recorded program did not end within {timeout_s:g} s") from None
    if ended.returncode:
        said = ended.stderr.strip().splitlines()
        raise BadTrace(f"the recorded program failed: {said[-1] if said else f'exit code {ended.returncode}'}")
