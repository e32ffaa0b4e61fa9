"""Clean up before SIGTERM or SIGHUP ends the process."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

TERMINATION_SIGNALS = (signal.SIGTERM, signal.SIGHUP)


class Terminated(BaseException):
    """Raised on SIGTERM or SIGHUP, so that cleanup can run before the process ends."""


def _raise_terminated(number: int, _: object) -> None:
    raise Terminated(number)


def reset_termination_signals() -> None:
    """Give SIGTERM and SIGHUP their default action back, if `raise_on_termination` has replaced it. Each forked process calls
    this first."""
    for number in TERMINATION_SIGNALS:
        if signal.getsignal(number) is _raise_terminated:
            signal.signal(number, signal.SIG_DFL)


@contextmanager
def raise_on_termination() -> Iterator[None]:
    """While the block runs, turn a SIGTERM or SIGHUP that would end the process at once into an exception. The block's
    cleanup then runs before the process ends. This works only in the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    try:
        for number in TERMINATION_SIGNALS:
            if signal.getsignal(number) is signal.SIG_DFL:
                signal.signal(number, _raise_terminated)
        yield
    except Terminated as error:
        reset_termination_signals()
        signal.raise_signal(error.args[0])
        raise SystemExit(128 + error.args[0]) from None  # the first process of a container ignores the signal
    finally:
        reset_termination_signals()
