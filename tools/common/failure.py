"""How a tool says that it cannot go on: one line and an exit code. The command line shows both."""

from __future__ import annotations

import sys
from typing import NoReturn

NEGATIVE, USAGE, UNREACHABLE, MAYBE = 1, 2, 3, 4
"""The exit codes that all commands share: a negative result; wrong options or a wrong file; it cannot be opened, reached
or done in time; the outcome of a write is unknown."""


class Failure(Exception):
    """Ends a command with one line on standard error and an exit code."""

    def __init__(self, text: str, code: int) -> None:
        self.message = " ".join(text.split())
        self.exit_code = code
        super().__init__(self.message)


def fail(text: str, code: int) -> NoReturn:
    """End the command with a line and an exit code."""
    raise Failure(text, code)


def warn(line: str) -> None:
    """One line on standard error."""
    print(f"shardkv: {line}", file=sys.stderr, flush=True)
