"""The record of a test's faults and mistakes."""

from __future__ import annotations

import sys
import time
import warnings
import weakref
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import PurePath
from types import FrameType
from typing import TypeVar

from shardkv.tools.cluster.errors import WrongCall
from shardkv.tools.common.cleanup_steps import mark_step_count_on_active_error
from shardkv.tools.inspect.cluster.scenario_record import EXIT_BY_TEST_STEP, KnownExit
from shardkv.tools.testkit.harness.awaits import MissingAwaitDetector

T = TypeVar("T")

_SKIPPED_FRAME_PACKAGES = (__name__.partition(".")[0], "contextlib", "trio", "outcome")
"""The packages whose frames can lie between a test and the record of its call."""
_TEST_RUNNER_PACKAGES = ("pytest_trio", "_pytest", "pluggy", "threading", "concurrent", "asyncio")
"""The packages that run tests and tasks. If the search for the test's line reaches one of their frames, it has
failed."""


def now_ms() -> int:
    """Return the wall time in ms. In a simulation (`World`), that time is virtual."""
    return int(time.time() * 1000)


def calling_test_location() -> str:
    """Return the place in the test that has led to this call, such as "test_a.py:12", or "" in a task of our own."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in _SKIPPED_FRAME_PACKAGES:
            return (
                ""
                if package in _TEST_RUNNER_PACKAGES
                else f"{PurePath(frame.f_code.co_filename).name}:{frame.f_lineno}"
            )
        frame = frame.f_back
    return ""


class TimedLines(list[str]):
    """A list of lines that keeps when each was appended, in `times_ms`, and from which place in the test, in `sources`.
    A line that is replaced keeps both."""

    def __init__(self) -> None:
        super().__init__()
        self.times_ms: list[int] = []
        self.sources: list[str] = []

    def append(self, line: str) -> None:
        """Add a line, with the current time and the test's place."""
        mark_step_count_on_active_error(self)
        super().append(line)
        self.times_ms.append(now_ms())
        self.sources.append(calling_test_location())


class FaultLog:
    """A fault log records what one test has done to its cluster, and the test's mistakes, such as a fault that had no
    effect.

    A mistake is an error if the log is `strict`, as it is with the fixture `shardkv_both`. Otherwise it is a warning.
    """

    def __init__(self, *, strict: bool = False) -> None:
        self.strict = strict
        self.lines = TimedLines()
        """What the test has done to its peers, in order."""
        self.ended = 0
        """How often the test has ended a fault, for example with `start` or `heal`."""
        self.events: list[tuple[int, str, str]] = []
        """The offending operations of a workload: the wall time in ms, the client, and the text."""
        self.kills: list[KnownExit] = []
        """The peers that the test has killed, or whose power it has cut."""
        self.remarks: list[str] = []
        """Sentences for the summary of the test, whether it passes or fails."""
        self.checks: list[Callable[[], Iterable[str]]] = []
        """Functions to call at the end of the test. Each returns a sentence for every fault that had no effect, and
        reports a fault only once."""
        self.missed: list[str] = []
        """Mistakes that could not be raised where they were noticed. `take_unreported_mistakes` reports them."""
        self._blocks: dict[object, str] = {}
        self.awaits = MissingAwaitDetector(self.missed.append)

    def record_kill(self, peers: Iterable[str], why: str) -> None:
        """Record that the fault in the log's latest line takes `peers` down, for the reason `why`."""
        self.kills += (
            KnownExit(self.lines.times_ms[-1], peer, why, EXIT_BY_TEST_STEP, self.lines.sources[-1]) for peer in peers
        )

    def report_mistakes(self, mistakes: Iterable[str]) -> None:
        """Report the mistakes, if any, one sentence each: raise `WrongCall` if the log is strict, and warn
        otherwise."""
        __tracebackhide__ = True
        if (text := "\n".join(mistakes)) and self.strict:
            raise WrongCall(text)
        if text:
            warnings.warn(text, stacklevel=2)

    def take_unreported_mistakes(self) -> list[str]:
        """Return the mistakes that have not been reported yet, one sentence each.

        Call it when the test has ended: only then is it certain that a call will never be awaited or a block never
        entered.
        """
        mistakes = [*self.missed, *self._blocks.values()]
        self.missed.clear()
        self._blocks.clear()
        return mistakes + [text for check in self.checks for text in check()]

    def require_async_with(
        self, name: str, make: Callable[[], AbstractAsyncContextManager[T]]
    ) -> AbstractAsyncContextManager[T]:
        """Wrap the context manager that `make()` builds, so that it counts as a mistake if the test never enters it
        with `async with`. `name` is the function that the test has called, for the message."""
        blocks, key = self._blocks, object()
        caller = sys._getframe(2)
        blocks[key] = f"{name}() had no effect: it needs `async with` ({caller.f_code.co_filename}:{caller.f_lineno})"

        @asynccontextmanager
        async def block() -> AsyncIterator[T]:
            __tracebackhide__ = True
            blocks.pop(key, None)
            async with make() as value:
                yield value

        def dropped() -> None:
            if key in blocks:
                warnings.warn(blocks.pop(key), stacklevel=3)

        made = block()
        if not self.strict:  # it may have no fixture that sees the end of the test
            weakref.finalize(made, dropped)
        return made
