"""The report that a peer writes to standard error when it dies of a *fatal signal*, such as SIGSEGV, SIGBUS or SIGABRT.

That is how a wrong use of LMDB, or a truncated `data.mdb`, ends a process. No Python code runs then, so the report is
not an event. It is the plain text of `faulthandler`: the signal, and the stack of the thread that has got it.
"""

from __future__ import annotations

import faulthandler
import os
import re
import stat
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

FATAL_SIGNAL_HEADER = "Fatal Python error: "
"""What the report begins with. The name of the signal follows, such as "Segmentation fault"."""
_STANDARD_ERROR = 2


@contextmanager
def reporting_fatal_signals() -> Iterator[None]:
    """Write the report if this process dies of a fatal signal during the block. The signal still ends it."""
    with ExitStack() as undo:
        # A program that has enabled the handler keeps its own file. And without standard error, that descriptor may
        # later be a database's.
        if not faulthandler.is_enabled() and sys.stderr is not None:
            # The other threads run on, so reading their stacks could crash the handler.
            faulthandler.enable(_open_standard_error(undo), all_threads=False)
            undo.callback(faulthandler.disable)
        yield


def _open_standard_error(undo: ExitStack) -> int:
    """Return the descriptor for the report. A full pipe must not keep the dying peer alive with its locks, so a pipe
    gets a descriptor of its own that does not block, where the system can make one."""
    with suppress(OSError):
        if stat.S_ISFIFO(os.fstat(_STANDARD_ERROR).st_mode):
            handle = os.open(f"/proc/self/fd/{_STANDARD_ERROR}", os.O_WRONLY | os.O_NONBLOCK)
            undo.callback(os.close, handle)
            return handle
    return _STANDARD_ERROR


def describe_fatal_signal(text: str) -> str:
    """Return the signal and the innermost line of code as one line, if `text` has a report. Otherwise return ""."""
    _before, header, report = text.rpartition(FATAL_SIGNAL_HEADER)
    if not header:
        return ""
    name = report.partition("\n")[0]
    place = re.search(r'^  File "([^"]+)", line (\d+) in (\S+)', report, re.MULTILINE)  # tidy: Python's words
    where = f" ({place[1]}, line {place[2]}, in {place[3]})" if place else ""
    return f"a fatal signal: {name}{where}"
