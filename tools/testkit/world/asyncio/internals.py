"""All of the simulator's uses of asyncio's private names. The first asyncio host imports this module, which checks that
they exist."""

from __future__ import annotations

import asyncio
import platform
import selectors
from asyncio.selector_events import BaseSelectorEventLoop
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import Context
from types import SimpleNamespace
from typing import Any

from shardkv.tools.testkit.world.base.current import NotSimulated

_CANCELLED_DUMMY_HANDLE = SimpleNamespace(_cancelled=True)


class _ReadyQueue(deque[Any]):
    """A replacement for the loop's queue of ready callbacks. When the loop pops one to run it, it is moved to
    `loop.due` instead."""

    def __init__(self, loop: SteppedLoop) -> None:
        self._loop = loop

    def append(self, handle: Any) -> None:
        if not self._loop.is_closed():
            super().append(handle)
            self._loop.on_scheduled(handle._callback, handle._context)

    def popleft(self) -> Any:
        self._loop.due.append(super().popleft())
        return _CANCELLED_DUMMY_HANDLE


class SteppedLoop(BaseSelectorEventLoop):
    """asyncio's selector loop, with the real transports and timers, changed so that its owner runs the callbacks one at
    a time."""

    def __init__(self, selector: selectors.BaseSelector) -> None:
        super().__init__(selector)
        self._ready = _ReadyQueue(self)
        self.due: deque[asyncio.Handle] = deque()
        """The callbacks of this iteration that have not run yet."""

    def _do_nothing(self) -> None:
        """Do nothing, in place of several private methods of asyncio's loop.

        No other thread has to wake the loop, so it needs no self-pipe, whose sends would be crash points. And a closed
        loop must ignore callbacks without raising, because the test may still set an event for which a dead task was
        waiting.
        """

    _make_self_pipe = _write_to_self = _check_closed = __del__ = _do_nothing

    def on_scheduled(self, callback: object, context: Context) -> None:
        """React to a `callback` that has become ready to run. This is a hook for subclasses."""

    def begin_iteration(self: Any) -> None:
        """Poll the selector and the timers once, and put the callbacks that are ready into `due` without running
        them."""
        self._run_once()

    def abandon(self: Any) -> None:
        """Close the loop as the end of a process does: without callbacks, and without a `ResourceWarning`."""
        for transport in list(self._transports.values()):
            if hasattr(tls := getattr(transport.get_protocol(), "_app_transport", None), "_closed"):
                vars(tls)["_closed"] = True
            transport._closing, transport._sock = True, None
        for callbacks in (self.due, self._ready, self._scheduled):
            callbacks.clear()
        self._closed = True


def unpack_handle(handle: Any) -> tuple[object, Context, Callable[[], None]]:
    """Return the callback of an `asyncio.Handle`, its context, and the function that runs it."""
    return handle._callback, handle._context, handle._run


def set_running_loop(loop: asyncio.AbstractEventLoop | None) -> None:
    """Set the loop that `asyncio.get_running_loop` returns. None means that no loop is running."""
    asyncio._set_running_loop(loop)


@contextmanager
def no_running_loop() -> Iterator[None]:
    """Hide the running asyncio loop during the block, as if the code ran in another thread."""
    loop = asyncio._get_running_loop()
    set_running_loop(None)
    try:
        yield
    finally:
        set_running_loop(loop)


@contextmanager
def as_current_task(task: asyncio.Task[Any]) -> Iterator[None]:
    """Make `asyncio.current_task` return `task` during the block."""
    asyncio._enter_task(task.get_loop(), task)
    try:
        yield
    finally:
        asyncio._leave_task(task.get_loop(), task)


def has_unretrieved_error(task: asyncio.Task[Any]) -> bool:
    """Return whether `task` has failed with an exception that has not been retrieved yet."""
    return bool(task._log_traceback)


def peek_exception(task: Any) -> BaseException:
    """Return the exception of a failed asyncio task. Unlike `Task.exception`, this does not mark the exception as
    retrieved."""
    error: BaseException = task._exception
    return error


def max_threads_and_initializer(executor: Any) -> tuple[int, Callable[[], object]]:
    """Return a `ThreadPoolExecutor`'s maximum number of threads, and a function that runs its initializer.

    Raises `RuntimeError` if the executor has been shut down.
    """
    if executor._shutdown:
        raise RuntimeError("cannot schedule new futures after shutdown")
    return executor._max_workers, executor._create_worker_context().initialize


def check_internals() -> None:
    """Raise `NotSimulated` if this Python's asyncio is not as this module expects."""
    try:
        for owner, names in (
            (BaseSelectorEventLoop, "_make_self_pipe _write_to_self _check_closed _run_once"),
            (asyncio, "_get_running_loop _set_running_loop _enter_task _leave_task"),
            (asyncio.Task, "_log_traceback _exception"),
        ):
            for name in names.split():
                getattr(owner, name)
        max_threads_and_initializer(ThreadPoolExecutor(1))
        loop = SteppedLoop(selectors.SelectSelector())
        unpack_handle(handle := loop.call_soon(int))
        loop.begin_iteration()
        due = list(loop.due)
        loop.abandon()
        if due != [handle] or not loop.is_closed():
            raise AttributeError("its loop does not use _ready and _closed")
    except AttributeError as error:
        raise NotSimulated(
            f"shardkv cannot simulate the asyncio of Python {platform.python_version()} ({error}): "
            "use an older Python or a newer shardkv"
        ) from None


check_internals()
