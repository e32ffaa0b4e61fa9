"""The checks for features that need Linux, and what signals do to a program that is starting.

The client and the folder store do not need Linux; docs/operating/systems.md has the list."""

import os
import sys


class WrongSystem(OSError):
    """A feature cannot work on this operating system. The text is one line."""


def need_linux(what: str) -> None:
    """Raise `WrongSystem` on another system. `what` is the subject of its sentence."""
    if (system := sys.platform) != "linux":
        raise WrongSystem(f"{what} needs Linux, and this system is {system}")


def end_on_sigterm() -> None:
    """Let SIGTERM end this program also as the first process of a container. Linux drops that process's signals unless it
    has a handler."""
    if os.getpid() == 1:
        import signal

        signal.signal(signal.SIGTERM, _end)


def end_on_sigint() -> bool:
    """Let Ctrl-C end this program at once, with code 130. Return False and do nothing if SIGINT is ignored, or has a handler
    other than Python's.

    This is for a program's start, which has nothing to clean up. To catch `KeyboardInterrupt` is not enough there: an import
    can turn it into another error, or print it and go on."""
    import signal

    if raises := signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, _end)
    return raises


def raise_on_sigint() -> None:
    """Undo `end_on_sigint`, if it is in force."""
    import signal

    if signal.getsignal(signal.SIGINT) is _end:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def _end(number: int, frame: object) -> None:
    os._exit(128 + number)
