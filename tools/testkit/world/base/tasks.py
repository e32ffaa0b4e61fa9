"""Pausing, resuming and killing the tasks of a host from outside, as signals do to a process.

Trio cannot do that: a task can only be cancelled, and may then keep running for as long as it likes. So a proxy
replaces the task's coroutine. Trio keeps calling the proxy, which decides whether the program gets a *turn* (one step
of a task, up to its next await).
"""

from __future__ import annotations

import gc
import inspect
import sys
import traceback
import warnings
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from typing import Any, NoReturn

import trio
from outcome import Error, Value

from shardkv.tools.testkit.world.base.current import CURRENT_HOST, HostDown, active

MAX_AWAITS_WHILE_DYING = 1000
"""How many times a task that is being killed may await something in its `finally` blocks before the simulator gives
up."""
MAX_UNWIND_ROUNDS = 10_000
TRIO_ACQUIRE_CODE_OBJECTS = {
    acquire.__code__
    for acquire in (trio.Lock.acquire, trio.Semaphore.acquire, trio.CapacityLimiter.acquire_on_behalf_of)
}


class UnkillableTask(RuntimeError):
    """Raised if a task of a crashed host cannot be ended, because it catches every exception and keeps running."""


def task_tree(root: trio.lowlevel.Task) -> Iterator[trio.lowlevel.Task]:
    """Yield the Trio task `root` and all its descendants."""
    yield root
    for nursery in root.child_nurseries:
        for task in nursery.child_tasks:
            yield from task_tree(task)


@contextmanager
def hide_current_task() -> Iterator[None]:
    """Hide the running Trio task during the block, so that Trio's waits raise `RuntimeError` instead of corrupting that
    task."""
    state = trio._core._run.GLOBAL_RUN_CONTEXT
    task = active.hidden_task = state.task
    del state.task
    try:
        yield
    finally:
        state.task, active.hidden_task = task, None


def _current_task() -> trio.lowlevel.Task:
    return active.hidden_task or trio.lowlevel.current_task()


def is_running_under(root: trio.lowlevel.Task | None) -> bool:
    """Return whether the running task is `root` or one of its descendants."""
    task = _current_task()
    while task is not root and task.parent_nursery is not None:
        task = task.parent_nursery.parent_task
    return task is root


def _trio_suspend_message() -> Any:
    """Return the message that a coroutine yields to Trio in order to sleep until it is rescheduled, ignoring
    cancellation."""
    waits = trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)
    message = waits.send(None)
    waits.close()
    return message


def _replace_coroutine(task: trio.lowlevel.Task, coro: Any) -> None:
    """Make Trio drive `coro` instead of the coroutine of `task`, including for a step that is already scheduled."""
    due = task._next_send_fn is not None
    task.coro = coro
    if due:
        task._next_send_fn = coro.send


def sleep_instead_of_next_step(task: trio.lowlevel.Task, keep: Callable[[Any], None]) -> None:
    """Make the step of `task` that Trio is about to run put the task to sleep instead. A dying task is left alone.

    `keep` receives the outcome that Trio was about to send to the task, and must reschedule the task with it later.
    """

    def turn(next_send: Any) -> Any:
        keep(next_send)
        return _trio_suspend_message()

    if not isinstance(task.coro, _DyingCoroutine):
        task._next_send_fn = turn


class _CoroutineProxy:
    """The base class of the objects that replace a Trio task's coroutine. `coro` is the real coroutine."""

    coro: Any

    def __getattr__(self, name: str) -> Any:
        """Forward to the real coroutine, whose state Trio inspects, for example when it hands a lock to the task."""
        return getattr(self.coro, name)


class _PausedCoroutine(_CoroutineProxy):
    """The coroutine proxy of a paused task. It holds back the outcome that Trio sends, and delivers it when the task
    resumes."""

    def __init__(self, task: trio.lowlevel.Task, pauses_new_tasks: bool) -> None:
        self.task = task
        self.coro = task.coro
        self.pauses_new_tasks = pauses_new_tasks
        self.asleep = False
        self._missed: Any = None
        _replace_coroutine(task, self)

    def send(self, next_send: Any) -> Any:
        """Save the outcome `next_send` that Trio sends to the task, and put the task to sleep without running it."""
        self.asleep, self._missed = True, next_send
        return _trio_suspend_message()

    def release(self) -> None:
        """Resume the task: restore its real coroutine, and reschedule it if it has missed a step."""
        _replace_coroutine(self.task, self.coro)
        if self.asleep:
            self.wake()

    def wake(self) -> None:
        """Reschedule the task with the outcome that was held back while it was paused."""
        self.asleep = False
        trio.lowlevel.reschedule(self.task, self._missed)


class _DyingCoroutine(_CoroutineProxy):
    """The coroutine proxy of a task whose host has crashed. At its next step, every await in the task raises
    `HostDown`.

    The task still has to wait for its child tasks, because Trio's nurseries do.
    """

    def __init__(self, task: trio.lowlevel.Task, remains: list[object], *, is_root: bool) -> None:
        self.task = task
        self.held = task.coro if isinstance(task.coro, _PausedCoroutine) else None
        """The task's `_PausedCoroutine` if it was paused, in which case it may be asleep until it is rescheduled."""
        self.remains = remains
        self.coro = self.held.coro if self.held else task.coro
        self._is_root = is_root
        self._too_late: list[HostDown] = []
        """The `HostDown` exceptions that were raised in awaits which had already succeeded, and so may have acquired a
        lock."""
        _replace_coroutine(task, self)

    def send(self, next_send: Any) -> Any:
        """Unwind the task instead of running its next step. Return a message for Trio if it has to wait before it can
        end."""
        active.dying = True
        try:
            if inspect.getcoroutinestate(self.coro) == inspect.CORO_CREATED:
                self.coro.close()
            elif (message := self._unwind(succeeded=isinstance(next_send, Value))) is not None:
                return message
            while self._too_late:
                _release_interrupted_acquire(self._too_late.pop())
        finally:
            active.dying = False
        if self._is_root:
            raise StopIteration
        raise HostDown

    def _unwind(self, *, succeeded: bool) -> Any:
        """Raise `HostDown` at each await until the coroutine ends, and return None. If it has to wait, return the
        message for Trio.

        `succeeded` says that the await at which it is suspended had completed successfully.
        """
        for _ in range(MAX_AWAITS_WHILE_DYING):
            try:
                message = self.coro.send(self._host_down_outcome(succeeded))
            except BaseException as error:  # noqa: BLE001  # tidy: however it ended, it is dead
                self.remains.append(error)
                return None
            if any(nursery.child_tasks for nursery in self.task.child_nurseries):
                return message
            if not _abort_wait(message):
                return _trio_suspend_message()
            succeeded = not hasattr(message, "abort_func")
        raise UnkillableTask(f"{self.task.name} was to end with its host, but it catches BaseException and goes on")

    def _host_down_outcome(self, succeeded: bool) -> Value[None] | Error:
        down, nurseries = HostDown(), self.task.child_nurseries
        if nurseries and nurseries[-1]._closed:  # it waits at the end of that block, which has to raise by itself
            self.remains += nurseries[-1]._pending_excs
            nurseries[-1]._pending_excs[:] = [down]
            return Value(None)
        if succeeded:
            self._too_late.append(down)
        return Error(down)


def _abort_wait(message: Any) -> bool:
    """Abort the wait for which a coroutine has just yielded `message`. Return False if the task will still be woken for
    it."""
    return not hasattr(message, "abort_func") or message.abort_func(_raise_host_down) is trio.lowlevel.Abort.SUCCEEDED


def _release_interrupted_acquire(down: HostDown) -> None:
    """Release the Trio lock, semaphore or limiter whose successful `acquire` was interrupted by the exception `down`,
    if any.

    No `async with` releases it in that case, and the next program may need it: the test's objects outlive a crash, and
    all hosts share the thread limiter.
    """
    for (frame, _), (called, _) in pairwise(traceback.walk_tb(down.__traceback__)):
        if frame.f_code in TRIO_ACQUIRE_CODE_OBJECTS and called.f_code.co_name != "checkpoint_if_cancelled":
            names = frame.f_locals
            with suppress(RuntimeError, ValueError):  # a `finally` block has done it
                if "borrower" in names:
                    names["self"].release_on_behalf_of(names["borrower"])
                else:
                    names["self"].release()


class _SpawnWatcher(trio.abc.Instrument):
    """A Trio instrument that stops new tasks before their first step: those that a crashed program starts in a
    `finally` block, and those that a program starts after it was paused in the middle of its turn."""

    def task_spawned(self, task: trio.lowlevel.Task) -> None:
        """Let the new `task` die or pause with its parent task."""
        parent = None if task.parent_nursery is None else task.parent_nursery.parent_task.coro
        if isinstance(parent, _DyingCoroutine):
            _DyingCoroutine(task, parent.remains, is_root=False)
        elif isinstance(parent, _PausedCoroutine) and parent.pauses_new_tasks:
            _PausedCoroutine(task, pauses_new_tasks=True)


def track_new_tasks_and_generators() -> None:
    """Track the tasks and asynchronous generators that programs start, for the rest of this Trio run, so that a crash
    can end them."""
    trio.lowlevel.add_instrument(_SpawnWatcher())
    tell_trio = sys.get_asyncgen_hooks().firstiter
    assert tell_trio is not None

    def begins(generator: AsyncGenerator[Any, Any]) -> None:
        tell_trio(generator)
        if (host := CURRENT_HOST.get()) is not None:
            host.generators[generator] = None

    sys.set_asyncgen_hooks(firstiter=begins)


def _close_generators(remains: list[object]) -> None:
    """Close the asynchronous generators in `remains`, which belong to a crashed host.

    Otherwise Trio would close them later, in a task that belongs to no host, where their `finally` blocks could have
    effects.
    """
    for generator in filter(inspect.isasyncgen, remains):
        closing: Any = generator.aclose()
        with suppress(BaseException):  # tidy: however it ended, it is dead
            message = closing.send(None)
            for _ in range(MAX_AWAITS_WHILE_DYING):
                _abort_wait(message)
                message = closing.send(Error(HostDown()))


def pause_tree(root: trio.lowlevel.Task, *, new_tasks: bool = False) -> None:
    """Pause the task `root` and all its descendants. With `new_tasks`, also those that are started during the pause."""
    for task in list(task_tree(root)):
        _PausedCoroutine(task, new_tasks)


def resume_tree(root: trio.lowlevel.Task) -> None:
    """Resume the paused task `root` and all its descendants."""
    for task in list(task_tree(root)):
        if isinstance(task.coro, _PausedCoroutine):
            task.coro.release()


def mark_tree_dead(root: trio.lowlevel.Task, remains: list[object]) -> None:
    """Mark `root` and its descendants as dying, so that their next step ends them. `unwind_tree` then makes them take
    that step.

    `remains` holds the program's asynchronous generators. The exceptions with which the tasks end are added to it,
    because they keep the program's objects alive.
    """
    for task in list(task_tree(root)):
        if not isinstance(task.coro, _DyingCoroutine):
            _DyingCoroutine(task, remains, is_root=task is root)
        if task is _current_task():
            active.dying = True  # for the rest of its turn


async def unwind_tree(root: trio.lowlevel.Task, remains: list[object], collect: bool) -> None:
    """End the dying task `root` and all its descendants. This takes no virtual time.

    With `collect`, the garbage collector also frees the reference cycles that they leave behind.
    """
    parent = root.parent_nursery
    assert parent is not None
    for _ in range(MAX_UNWIND_ROUNDS):
        if root not in parent.child_tasks:
            with as_dead_host():
                _close_generators(remains)
                remains.clear()
                if collect:
                    gc.collect()
            return
        mark_tree_dead(root, remains)  # also a task that `Nursery.start` has moved here
        for task in list(task_tree(root)):
            if isinstance(task.coro, _DyingCoroutine) and task.coro.held is not None and task.coro.held.asleep:
                task.coro.held.wake()
            elif task._abort_func is not None:
                task._attempt_abort(_raise_host_down)
        await trio.lowlevel.cancel_shielded_checkpoint()
    raise UnkillableTask(f"the tasks below {root.name} do not end")


@contextmanager
def as_dead_host() -> Iterator[None]:
    """Run the block as code of a crashed host.

    A `finally` block or `__del__` that runs in it gets `HostDown` if it tries to send or to change a file. All warnings
    are suppressed, such as those about unclosed resources.
    """
    dying, active.dying = active.dying, True
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        active.dying = dying


@contextmanager
def silence_dead_finalizers() -> Iterator[None]:
    """Suppress, during the block, Python's messages about exceptions in the `__del__` methods of crashed programs."""
    hook = sys.unraisablehook
    sys.unraisablehook = lambda unraisable: None if active.dying else hook(unraisable)
    try:
        yield
    finally:
        sys.unraisablehook, active.dying = hook, False


def _raise_host_down() -> NoReturn:
    raise HostDown
