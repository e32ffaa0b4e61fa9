"""The steps and the error of a failed test. Passing tests import this module too, so it must not import the pages."""

from __future__ import annotations

from dataclasses import dataclass

HEADLINE_MAX = 190
"""So many characters fill two lines of the header."""


@dataclass(frozen=True)
class Step:
    """One call of a test, at the time when it began. `source` is its place, such as "test_a.py:12", if that is known.

    `depth` is 0 for the test's own call, 1 for an episode of a churn, and 2 for a call that an episode makes. A fault of a
    link, a disk or a paused process has the time `until_ms` at which the test ended it, which may be after the test's end.
    With `is_swept`, it is the crash that a sweep has added to this run, and with `is_cleanup` the test took
    it after its error was raised.
    """

    time_ms: float
    text: str
    source: str = ""
    depth: int = 0
    is_fault: bool = False
    until_ms: float = 0
    is_swept: bool = False
    is_cleanup: bool = False

    def describe(self) -> str:
        """Return the call with its place."""
        return f"{self.text} ({self.source})" if self.source not in self.text else self.text


@dataclass(frozen=True)
class FailedTest:
    """What pytest knows about a failure.

    `name` is the test's id, and `error` the class of its exception. `source` is the test's line that has failed, and
    `excerpt` shows the code up to there; both are empty if the error did not pass through the test. `raised_at` is the
    line that has raised the error, if that is elsewhere. `command` runs the test again.
    """

    name: str
    error: str
    message: str
    command: str
    source: str = ""
    excerpt: str = ""
    raised_at: str = ""

    def headline(self) -> str:
        """Return the message's first line, with the error's class if that says more than that the test has failed."""
        first = self.message.strip().partition("\n")[0]
        first = first.removesuffix(":")
        if not first or self.error not in ("AssertionError", "Failed"):
            first = f"{self.error}: {first}".removesuffix(": ")
        return shortened(first)


def shortened(text: str, most: int = HEADLINE_MAX) -> str:
    """Cut a text to at most so many characters."""
    return text if len(text) <= most else f"{text[: most - 3]}..."
