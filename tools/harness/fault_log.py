"""The faults of a test, and those that had no effect."""

from __future__ import annotations

import inspect
import sys
import time
import warnings
import weakref
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import wraps
from typing import Any, TypeVar

from shardkv.tools.cluster.errors import WrongCall

T = TypeVar("T")


class TimedLines(list[str]):
    """Lines that remember when they were appended. A line that is replaced keeps its time."""

    def __init__(self) -> None:
        super().__init__()
        self.times_ms: list[int] = []

    def append(self, line: str) -> None:
        """Add a line at the present wall time, which is virtual in a `World`."""
        super().append(line)
        self.times_ms.append(int(time.time() * 1000))


class FaultLog:
    """A fault without effect is an error if the log is `strict`, as in `shardkv_both`. Otherwise it is a warning."""

    def __init__(self, *, strict: bool = False) -> None:
        self.strict = strict
        self.lines = TimedLines()
        """What the test has done to its peers, in order."""
        self.events: list[tuple[int, str, str]] = []
        """What else belongs into the story of a failure: the wall time in ms, the peer or client, and the text."""
        self.remarks: list[str] = []
        """What the summary says about the test, whether it passes or fails."""
        self.checks: list[Callable[[], Iterable[str]]] = []
        """They describe faults that had no effect, each fault once."""
        self.missed: list[str] = []
        """Mistakes that cannot be raised where they show."""
        self._blocks: dict[object, str] = {}
        self._calls: deque[tuple[Coroutine[Any, Any, Any], str]] = deque()

    def tell(self, mistakes: Iterable[str]) -> None:
        """Raise `WrongCall` or warn, if there are any."""
        __tracebackhide__ = True
        if (text := "\n".join(mistakes)) and self.strict:
            raise WrongCall(text)
        if text:
            warnings.warn(text, stacklevel=2)

    def at_end(self) -> list[str]:
        """The mistakes that the test was not told of. Only now is it certain that a call will never be awaited."""
        found, self.missed = [*self.missed, *self._blocks.values()], []
        for call, text in self._calls:
            if inspect.getcoroutinestate(call) == inspect.CORO_CREATED:
                call.close()
                found.append(text)
        self._blocks.clear()
        return found + [text for check in self.checks for text in check()]

    def must_enter(
        self, name: str, make: Callable[[], AbstractAsyncContextManager[T]]
    ) -> AbstractAsyncContextManager[T]:
        """`make()` for the function `name` to return. Not to enter it is a mistake."""
        blocks, key = self._blocks, object()
        blocks[key] = _forgotten(name, "async with", 3)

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

    def must_await(self, target: T) -> T:
        """Not to await a public async method of `target` is a mistake from now on. Python itself only warns. Returns it."""

        def watched(method: Callable[..., Any]) -> Callable[..., Any]:
            @wraps(method)
            def call(*args: Any, **options: Any) -> Any:
                coroutine = method(*args, **options)
                while self._calls and inspect.getcoroutinestate(self._calls[0][0]) != inspect.CORO_CREATED:
                    self._calls.popleft()
                self._calls.append((coroutine, _forgotten(method.__name__, "await", 2)))
                return coroutine

            return call

        for name, _ in inspect.getmembers(type(target), inspect.iscoroutinefunction):
            if not name.startswith("_"):
                setattr(target, name, watched(getattr(target, name)))
        return target


def _forgotten(name: str, keyword: str, depth: int) -> str:
    caller = sys._getframe(depth)
    return f"{name}() had no effect: it needs `{keyword}` ({caller.f_code.co_filename}:{caller.f_lineno})"
