"""What needs Linux says so. The client and the folder store do not need it; docs/systems.md has the list."""

import sys


class WrongSystem(OSError):
    """This cannot work on this operating system. The text is one line."""


def need_linux(what: str) -> None:
    """Raise `WrongSystem` on another system. `what` is the subject of its sentence."""
    if (system := sys.platform) != "linux":
        raise WrongSystem(f"{what} needs Linux, and this system is {system}")
