"""A block's own error outlives a cancellation that arrives while the block is being cleaned up.

Otherwise the cancellation would take the error's place, and the timeout that has caused it would swallow both.
"""

from __future__ import annotations

import sys
from typing import Any

import trio


def is_trio_cancellation(error: BaseException) -> bool:
    """Return whether `error` is `trio.Cancelled`, or a group of nothing else."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_trio_cancellation, error.exceptions))
    return isinstance(error, trio.Cancelled)


class KeepOwnError:
    """A context manager for the clean-up of a block that has raised an exception of the class `kind`; None if it has
    not raised.

    A cancellation ends the clean-up, but the block's exception goes on. The task is cancelled again at its next wait,
    unless it has left the cancelled scope by then. That holds on Trio and on asyncio.
    """

    def __init__(self, kind: type[BaseException] | None) -> None:
        self._kind = kind
        self._task: Any = None
        """The task of asyncio, if there is one and an exception to keep."""

    def __enter__(self) -> None:
        asyncio = sys.modules.get("asyncio")  # it is slow to load
        if self._kind is None or asyncio is None or issubclass(self._kind, asyncio.CancelledError):
            return
        if asyncio._get_running_loop() is not None and (task := asyncio.current_task()) is not None:
            self._task, self._requests_before = task, task.cancelling()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        if self._kind is None or error is None:
            return False
        if self._task is None or not isinstance(error, sys.modules["asyncio"].CancelledError):
            return is_trio_cancellation(error)  # Trio repeats it by itself
        # asyncio delivers a cancellation only once. Not `cancel` now: while an earlier request is still counted, that
        # would hit the task even after a timeout has withdrawn its own.
        earlier_requests = max(0, min(self._requests_before, self._task.cancelling() - 1))
        self._task.get_loop().call_soon(self._cancel_again, earlier_requests, error.args[:1])
        return True

    def _cancel_again(self, earlier_requests: int, message: tuple[object, ...]) -> None:
        if self._task.cancelling() > earlier_requests and self._task.cancel(*message):
            self._task.uncancel()  # it is the same request, and timeouts count them
