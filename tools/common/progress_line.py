"""One line on the terminal that counts the runs of a long test.

The line is drawn below the cursor, which stays where it was. So a test runner can continue its own line afterwards.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Self

SHOW_PROGRESS_AFTER_S = 3.0
"""How long the work must have run before the progress line appears."""
REDRAW_INTERVAL_S = 0.2
ANSI_ERASE_BELOW = "\x1b[J"
"""Clears the screen from the cursor on."""
_ANSI_SAVE_CURSOR_GO_BELOW = "\x1bD\x1b[A\x1b7\x1b[B\r"
"""Scrolls if the cursor is in the last row, then saves its position, and goes to the start of the next row."""
_ANSI_RESTORE_CURSOR = "\x1b8"


def _write_to_stderr(text: str) -> None:
    with suppress(AttributeError, OSError, ValueError):  # there is no stderr, or it is closed
        if sys.stderr.isatty():
            sys.stderr.write(text)
            sys.stderr.flush()


class ProgressLine:
    """A terminal line that shows the progress of the work called `title`. `total` is the number of runs, if known.
    Leaving its `with` block erases the line."""

    write: Callable[[str], None] = staticmethod(_write_to_stderr)
    """The output function, which by default writes to stderr only if that is a terminal. The pytest plugin replaces it,
    because pytest captures stderr."""

    def __init__(self, title: str, total: int | None = None) -> None:
        self._title = "".join(letter if letter.isascii() and letter.isprintable() else "?" for letter in title)
        self._total = total
        self._runs = self._failures = 0
        self._began_s = real_time_s()
        self._drawn_s: float | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.erase()

    def count_run(self, *, has_failed: bool) -> None:
        """Count a run that has ended, and update the line."""
        self._runs += 1
        self._failures += has_failed
        self.draw()

    def draw(self) -> None:
        """Show the line, unless the work has only just begun, the line on the screen is recent, or `TERM` is "dumb"."""
        now_s = real_time_s()
        is_recent = self._drawn_s is not None and now_s - self._drawn_s < REDRAW_INTERVAL_S
        if now_s - self._began_s < SHOW_PROGRESS_AFTER_S or is_recent or os.environ.get("TERM") == "dumb":
            return
        runs = "1 run" if self._runs == 1 else f"{self._runs} runs"
        if self._total is not None:
            runs = f"{self._runs} of {self._total} runs"
        failures = f", {self._failures} failed" if self._failures else ""
        text = f"{self._title}: {runs}{failures}, {now_s - self._began_s:.0f} s"
        # A line that wraps could scroll the screen, and then the cursor would return to the wrong row.
        text = text[-max(shutil.get_terminal_size().columns - 1, 1) :]
        self._drawn_s = now_s
        ProgressLine.write(f"{_ANSI_SAVE_CURSOR_GO_BELOW}{text}{ANSI_ERASE_BELOW}{_ANSI_RESTORE_CURSOR}")

    def erase(self) -> None:
        """Remove the line, if it is shown."""
        if self._drawn_s is not None:
            self._drawn_s = None
            ProgressLine.write(ANSI_ERASE_BELOW)


class InterruptedWorkNote(str):
    """A note on a `KeyboardInterrupt` or a timeout: what the interrupted work had found, and what it had not tried."""

    __slots__ = ()


def real_time_s() -> float:
    """Return a monotonic time in steps of 10 ms. It also runs while a test has frozen `time`."""
    return os.times().elapsed
