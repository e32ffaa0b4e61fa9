"""The checks for features that need Linux.

The client and the folder store do not need it; docs/operating/systems.md has the list."""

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

        signal.signal(signal.SIGTERM, lambda number, frame: os._exit(128 + number))
