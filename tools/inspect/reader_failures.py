"""Distinguishes failures of the reader process itself from damage on the disk that it reads.

**The rule**: if the reader lacks space, memory, open files, permission or a module, the disk is "not checked". Calling
it damaged would make an operator replace a healthy peer.
"""

from __future__ import annotations

import errno
import re
import signal

from shardkv.store.engine import CommitFailed
from shardkv.tools.common.failure import EXIT_NEGATIVE, EXIT_UNREACHABLE

_NO_SPACE_ERRNOS = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS}
_RESOURCE_ERRNOS = {*_NO_SPACE_ERRNOS, errno.ENOMEM, errno.EMFILE, errno.ENFILE, errno.EACCES, errno.EPERM}
_EXTERNAL_KILL_SIGNALS = {signal.SIGKILL, signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGXCPU, signal.SIGXFSZ}


def is_resource_error(error: BaseException | None) -> bool:
    """Return whether `error`, or any error that caused it, means that the reader lacks space, memory, file descriptors
    or permission, and not that the disk is damaged."""
    while error is not None:
        number = error.errno if isinstance(error, OSError) else getattr(error, "code", None)  # LMDB's have a code
        # A reader commits only to its copies.
        if isinstance(error, MemoryError | CommitFailed) or number in _RESOURCE_ERRNOS:
            return True
        error = error.__cause__
    return False


def explain_signal(number: int, reader: str = "the reader") -> tuple[str, int]:
    """Return the message and the exit code after this signal has ended a reader."""
    name = signal.Signals(number).name
    if number in _EXTERNAL_KILL_SIGNALS:
        hint = ", perhaps for lack of memory" if number == signal.SIGKILL else ""
        return f"something killed {reader} with {name}{hint}", EXIT_UNREACHABLE
    return f"reading it killed {reader} with {name}: it is damaged", EXIT_NEGATIVE


def explain_traceback(last_line: str) -> tuple[str, int]:
    """Return the message and the exit code for the last line of a reader's traceback.

    Peers of all releases send that line.
    """
    if last_line.startswith("FileNotFoundError: [Errno 2] No usable temporary directory"):  # tidy: Python's words
        return "the reader has no folder for temporary files: set TMPDIR where it runs", EXIT_UNREACHABLE
    if last_line.startswith(("ImportError", "ModuleNotFoundError")):
        advice = "If shardkv was upgraded under a running peer, restart that peer"
        return f"the reader cannot load its code: {last_line}. {advice}", EXIT_UNREACHABLE
    found = re.match(r"\w+Error: \[Errno (\d+)\]", last_line)
    if last_line.startswith("MemoryError") or (found and int(found[1]) in _RESOURCE_ERRNOS):
        return f"the reader lacks space, memory or permission: {last_line}", EXIT_UNREACHABLE
    return f"reading it failed: {last_line}", EXIT_NEGATIVE
