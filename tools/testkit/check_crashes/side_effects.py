"""Explain the failures that `check_crashes` itself can cause, so that the program is not blamed for them."""

from __future__ import annotations

INJECTED_EXDEV_MESSAGE = "check_crashes treats the folder as a file system of its own"
"""The message of the `EXDEV` error that `check_crashes` injects for a rename into or out of the folder."""
CROSS_FOLDER_RENAME_HINT = (
    "A rename into or out of the folder failed with EXDEV, as it does only between two file systems. Create temporary "
    "files beside their target. If the program always has one file system, let `setup` point TMPDIR and "
    "`tempfile.tempdir` into the folder"
)
CHILD_KILLED_HINT = (
    "The program killed a process with SIGKILL. `subprocess.run` does that 0.25 s after Ctrl-C, but a terminal does not. "
    "To test only the command, begin the action with `signal.signal(signal.SIGINT, lambda *_: None)`"
)
EINTR_HINT = (
    'The kinds "interrupt" and "disk-full" make each file call wait. A signal that the program handles, such as a '
    "timer's, can end that wait with EINTR, which a real disk does not do. Stop the timer, or call "
    "`signal.siginterrupt(number, False)` after installing its handler"
)


def explain_harness_caused_error(error: BaseException) -> str:
    """Return an explanation if `check_crashes` itself may have caused `error` or an exception that led to it, or else
    ""."""
    errors = [error]
    for one in errors:
        if isinstance(one, OSError) and one.strerror is INJECTED_EXDEV_MESSAGE:
            return CROSS_FOLDER_RENAME_HINT
        if isinstance(one, InterruptedError):
            return EINTR_HINT
        causes = one.exceptions if isinstance(one, BaseExceptionGroup) else [one.__cause__, _error_context(one)]
        errors += [cause for cause in causes if cause is not None and cause not in errors]
    return ""


def _error_context(error: BaseException) -> BaseException | None:
    # `shutil.move` copies in its handler of EXDEV. An OSError there, such as a missing source, is the program's own.
    return None if isinstance(error, OSError) else error.__context__
