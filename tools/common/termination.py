"""Clean up before SIGTERM or SIGHUP ends the process."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import NoReturn

TERMINATION_SIGNALS = (signal.SIGTERM, signal.SIGHUP)


class _Terminated(BaseException):
    """Raised on SIGTERM or SIGHUP, so that cleanup can run before the process ends."""


@dataclass
class _Handler:
    """A signal handler of this module, which calls `act` with the signal's number."""

    act: Callable[[int], object]

    def __call__(self, number: int, _: object) -> None:
        self.act(number)


def reset_termination_signals() -> None:
    """Give SIGTERM and SIGHUP their default action back, if this module has replaced it. Each forked process calls this
    first."""
    for number in TERMINATION_SIGNALS:
        if isinstance(signal.getsignal(number), _Handler):
            signal.signal(number, signal.SIG_DFL)


@contextmanager
def raise_on_termination() -> Iterator[None]:
    """While the block runs, turn a SIGTERM or SIGHUP that would end the process at once into an exception. The block's
    cleanup then runs before the process ends. This works only in the main thread."""

    def interrupt(number: int) -> NoReturn:
        raise _Terminated(number)

    try:
        with _handling_termination(interrupt):
            yield
    except _Terminated as error:
        _end_by_signal(error.args[0])


def call_on_termination(cleanup: Callable[[], object]) -> AbstractContextManager[None]:
    """While the block runs, call `cleanup` before a SIGTERM or SIGHUP ends the process. The block is not unwound, so it
    cannot delay that end. This works only in the main thread."""

    def end(number: int) -> None:
        try:
            cleanup()
        finally:
            _end_by_signal(number)

    return _handling_termination(end)


@contextmanager
def _handling_termination(act: Callable[[int], object]) -> Iterator[None]:
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    try:
        for number in TERMINATION_SIGNALS:
            if signal.getsignal(number) is signal.SIG_DFL:
                signal.signal(number, _Handler(act))
        yield
    finally:
        reset_termination_signals()


def _end_by_signal(number: int) -> NoReturn:
    reset_termination_signals()
    signal.raise_signal(number)
    raise SystemExit(128 + number) from None  # the first process of a container ignores the signal
