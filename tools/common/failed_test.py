"""The steps and the error of a failed test. Passing tests import this module too, so it must not import the modules
that render HTML pages."""

from __future__ import annotations

from dataclasses import dataclass, field

MAX_HEADLINE_CHARS = 190
"""The maximum length of a failure page's headline, which fills two lines of the header."""


@dataclass(frozen=True)
class Step:
    """One call that a test made, with its start time. `source` is its location, such as "test_a.py:12", if known.

    `depth` is 0 for the test's own call, 1 for an episode of a churn, and 2 for a call that an episode makes. For a
    link fault, a disk fault or a paused process, `until_ms` is when the test ended the fault, which may be after the
    test's end. `is_swept` marks the crash that a sweep added to this run, and `is_cleanup` marks a step taken after the
    test's error was raised.

    `text` is only for people. `call` says what the step is, such as "kill", and `peers` whose process or disk it
    concerns. `end_ms` is when the call returned, or 0 if that is not known.
    """

    time_ms: float
    text: str
    source: str = ""
    depth: int = 0
    is_fault: bool = False
    until_ms: float = 0
    is_swept: bool = False
    is_cleanup: bool = False
    call: str = ""
    peers: list[str] = field(default_factory=list)
    end_ms: float = 0

    def describe(self) -> str:
        """Return the call's text with its source location."""
        return f"{self.text} ({self.source})" if self.source not in self.text else self.text


@dataclass(frozen=True)
class FailedTest:
    """What pytest knows about a failure.

    `name` is the test's id, and `error` the class of its exception. `source` is the innermost line of the user's code
    that has failed, and `excerpt` shows the code up to there; both are empty if the error did not pass through the
    user's code. `callers` has the code of the user's other frames by their places, outermost first. `command` runs the
    test again.
    """

    name: str
    error: str
    message: str
    command: str
    source: str = ""
    excerpt: str = ""
    callers: dict[str, str] = field(default_factory=dict)

    def headline(self) -> str:
        """Return the first line of the error message, shortened. The exception's class is prefixed unless it is a
        failed assertion or `pytest.fail` with a message."""
        first = self.message.strip().partition("\n")[0]
        first = first.removesuffix(":")
        if not first or self.error not in ("AssertionError", "Failed"):
            first = f"{self.error}: {first}".removesuffix(": ")
        return shortened(first)


def shortened(text: str, most: int = MAX_HEADLINE_CHARS) -> str:
    """Truncate `text` to at most `most` characters, ending with "..." if it was longer."""
    return text if len(text) <= most else f"{text[: most - 3]}..."
