"""How the user's functions are called in a fork, and how their exceptions get back to the test."""

from __future__ import annotations

import asyncio
import inspect
import os
import signal
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import pairwise
from types import FrameType
from typing import Any, NamedTuple

import sniffio
import trio

from shardkv.tools.common.scheduler import require_trio_private_names
from shardkv.tools.common.user_code import parameters_of
from shardkv.tools.testkit.check_crashes.side_effects import explain_harness_caused_error
from shardkv.tools.testkit.world.base.current import NotSimulated
from shardkv.tools.testkit.world.in_process_check import as_clean_exit, is_check_failure
from shardkv.tools.testkit.world.sweeps.sweep import RunOutcome

UserFunction = Callable[..., object]
OWN_SOURCE_DIRECTORY = __file__.removesuffix("functions.py")
ASYNCIO_ON_TRIO_MESSAGES = ("no running event loop", "no current event loop", "trio.run received unrecognized yield")
"""Parts of the error messages that appear when Trio runs a coroutine that was written for asyncio."""
thread_and_subtest_errors: list[BaseException] = []
"""In a forked process, this collects the errors of threads and subtests. They make the run fail even if its function
returns, unless a fault was injected into the run."""


class NeedsAsyncio(BaseException):
    """Raised when a user's coroutine turns out to need asyncio, so that `check_crashes` starts over with it.

    There is no way to tell which library a coroutine needs before it runs, so Trio is tried first.
    """


class Misuse(TypeError):
    """Raised for a mistake in the user's test itself, as opposed to a bad state of the files."""


def refusal_error(text: str) -> NotSimulated:
    """Return the `NotSimulated` error for a test that `check_crashes` cannot judge. `text` gives the reason."""
    return NotSimulated(f"check_crashes: {text}")


def has_required_positional_at(function: UserFunction, position: int, name: str) -> bool:
    """Return whether `function` has a required positional parameter at index `position`.

    A decorator may supply arguments itself, so a parameter of a wrapped function counts only if it is called `name`.
    """
    for wrapped in (False, True):
        with suppress(ValueError, IndexError):
            one = list(parameters_of(function, follow_wrapped=wrapped).values())[position]
            if one.kind <= one.POSITIONAL_OR_KEYWORD and one.default is one.empty and (not wrapped or one.name == name):
                return True
    return False


def call_user_function(runner: asyncio.Runner | None, function: UserFunction, *args: object) -> object:
    """Call one of the user's functions. Without a runner, an async one runs on Trio. `sys.exit(0)` counts as a
    return."""
    pid = os.getpid()
    try:
        return _call_and_await(runner, function, *args)
    except SystemExit as error:
        if os.getpid() != pid:  # a fork of the program must really end
            raise
        return as_clean_exit(error)


def _call_and_await(runner: asyncio.Runner | None, function: UserFunction, *args: object) -> object:
    result = function(*args)
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise Misuse(f"check_crashes: {function!r} returns a generator, whose code would never run")
    if not inspect.isawaitable(result):
        return result

    async def awaited() -> object:
        return await result

    try:
        return runner.run(awaited()) if runner else trio.run(awaited)
    except (RuntimeError, TypeError) as error:
        if not runner and any(words in str(error) for words in ASYNCIO_ON_TRIO_MESSAGES):
            raise NeedsAsyncio from None
        raise


def has_busy_threads() -> bool:
    """Return whether any other thread is still working. Idle worker threads of executors and of Trio do not count."""
    busy = 0
    for top in sys._current_frames().values():
        files = {frame.f_code.co_qualname: frame.f_code.co_filename for frame, _ in traceback.walk_stack(top)}
        waits = files.get("_worker", "").endswith("futures/thread.py") and "_WorkItem.run" not in files
        # Trio's worker runs its job through `outcome.capture`. It is idle in the rest of `_handle_job`, which reports
        # the result, and may not have returned yet when the action does.
        waits |= "WorkerThread._work" in files and not _runs_a_job_of_trio(top)
        busy += not (waits or "Future.set_result" in files)
    return busy > 1


def _runs_a_job_of_trio(top: FrameType) -> bool:
    names = [frame.f_code.co_qualname for frame, _ in traceback.walk_stack(top)]
    return ("capture", "WorkerThread._handle_job") in pairwise(names)


def forget_event_loops() -> None:
    """Clear the asyncio and Trio state that a fork inherits from an async test, whose loop and threads do not run in
    the fork."""
    require_trio_private_names(
        "_run.GLOBAL_RUN_CONTEXT", "_thread_cache.THREAD_CACHE._idle_workers", "_thread_cache.WorkerThread._handle_job"
    )
    core: Any = sys.modules["trio._core"]
    vars(core._run.GLOBAL_RUN_CONTEXT).clear()
    core._thread_cache.THREAD_CACHE._idle_workers.clear()
    asyncio._set_running_loop(None)
    sniffio.thread_local.name = None
    sniffio.current_async_library_cvar.set(None)
    sys.set_asyncgen_hooks(None, None)
    signal.set_wakeup_fd(-1)


class ForkFailure(NamedTuple):
    """A description of how a forked process has failed, which can be sent to the test as JSON."""

    title: str
    cause: str
    stack: str
    message: str = ""
    classes: Sequence[str] = ()
    ends_test: bool = False
    """Whether the error ends the whole test and says nothing about the disk state: a skip, a refusal, a `Misuse`, or
    Hypothesis' `assume`."""
    side_effect: str = ""
    """An explanation of how `check_crashes` itself may have caused the failure, or ""."""
    raised_at: str = ""

    @classmethod
    def of(cls, error: BaseException) -> ForkFailure:
        """Build the description of the exception `error`. This is called in the fork."""
        ending, trace = RunOutcome.of(error), traceback.TracebackException.from_exception(error)
        trace.stack[:] = [frame for frame in trace.stack if not frame.filename.startswith(OWN_SOURCE_DIRECTORY)]
        classes = [_class_id(kind) for kind in type(error).__mro__]
        ends_test = isinstance(error, NotSimulated | Misuse) or not is_check_failure(error)
        stack = "".join(trace.format()).removesuffix(f"AssertionError: {error}\n")  # or pytest's details come twice
        side_effect = explain_harness_caused_error(error)
        return cls(ending.error, ending.cause, stack, str(error), classes, ends_test, side_effect, ending.raised_at)

    def error(self) -> BaseException:
        """Rebuild the exception in the test's process, with the fork's traceback as a note.

        It has the original class, or else the nearest base class that can be constructed from a message alone.
        `Misuse`, `SystemExit` and `BaseException` are passed over, and the last resort is `RuntimeError`.
        """
        kinds = [BaseException]
        for kind in kinds:
            kinds += type.__subclasses__(kind)
        known = {_class_id(kind): kind for kind in kinds if kind not in (Misuse, SystemExit, BaseException)}
        error: BaseException = RuntimeError(self.title)
        for label in self.classes:
            with suppress(Exception):  # tidy: only the fork has imported the class, or it takes other arguments
                error = known[label](self.message)
                break
        if self.stack:
            error.add_note(self.stack.rstrip())
        return error


def _class_id(kind: type) -> str:
    return f"{kind.__qualname__} {id(kind)}"  # a class has the same id in a fork
