"""Distinguishes failures of the reader process itself from damage on the disk that it reads.

**The rule**: if the reader lacks space, memory, open files, permission, a module or a process id of its own, the disk
is "not checked". Calling it damaged would make an operator replace a healthy peer.
"""

from __future__ import annotations

import errno
import re
import signal
from collections.abc import Iterator
from pathlib import Path

from shardkv.store.engine import CommitFailed
from shardkv.tools.common.failure import EXIT_NEGATIVE, EXIT_UNREACHABLE, Failure

_NO_SPACE_ERRNOS = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS}
_RESOURCE_ERRNOS = {
    *_NO_SPACE_ERRNOS,
    errno.ENOMEM,
    errno.EMFILE,
    errno.ENFILE,
    errno.EAGAIN,
    errno.EACCES,
    errno.EPERM,
}
_EXTERNAL_KILL_SIGNALS = {signal.SIGKILL, signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGXCPU, signal.SIGXFSZ}


class ProcessIdTaken(Failure):
    """LMDB has refused the reader, because a process in another container uses the database and has the same id. A new
    reader may succeed. It is not a `StoreError`, so that nobody takes it for damage."""

    def __init__(self, directory: Path) -> None:
        super().__init__(
            f"{directory} could not be read: a process in another container uses it and has the reader's process id, "
            "which LMDB does not allow. Run the command again, or in the peer's container",
            EXIT_UNREACHABLE,
        )
        self.resume: dict[str, object] = {}
        """The options with which a new reader continues an answer that has begun, if the query has such options."""


def _with_causes(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__


def is_process_id_taken(error: BaseException) -> bool:
    """Return whether `error`, or any error that caused it, is LMDB's failure to lock the byte of this process's id."""
    return any(getattr(cause, "code", None) == errno.EAGAIN for cause in _with_causes(error))


def is_resource_error(failure: BaseException | None) -> bool:
    """Return whether `failure`, or any error that caused it, means that the reader lacks space, memory, file
    descriptors, permission or a process id of its own, and not that the disk is damaged."""
    for error in _with_causes(failure):
        number = error.errno if isinstance(error, OSError) else getattr(error, "code", None)  # LMDB's have a code
        # A reader commits only to its copies.
        if isinstance(error, MemoryError | CommitFailed) or number in _RESOURCE_ERRNOS:
            return True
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
