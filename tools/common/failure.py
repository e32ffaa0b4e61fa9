"""How a tool says that it cannot go on: one line and an exit code. The command line shows both."""

from __future__ import annotations

import sys
from typing import NoReturn

EXIT_NEGATIVE, EXIT_USAGE, EXIT_UNREACHABLE, EXIT_OUTCOME_UNKNOWN = 1, 2, 3, 4
"""The usual exit codes of the commands (`shardkv.tools.cli.common` names the exceptions): 1 for a negative result, 2
for bad options or a bad file, 3 if something could not be opened, reached or done in time, and 4 if the outcome of a
write is unknown."""


class Failure(Exception):
    """An error that ends a command with one line on standard error and an exit code."""

    def __init__(self, text: str, code: int) -> None:
        self.message = " ".join(text.split())
        self.exit_code = code
        super().__init__(self.message)


def fail(text: str, code: int) -> NoReturn:
    """End the command with the message `text` and the exit code `code`, by raising `Failure`."""
    raise Failure(text, code)


def warn(line: str) -> None:
    """Print `line` to standard error, prefixed with "shardkv: "."""
    print(f"shardkv: {line}", file=sys.stderr, flush=True)
