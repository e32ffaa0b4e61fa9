"""Stop, continue and end the tasks of a host from outside, as signals do it to a process.

Trio has no such thing: a task can only be cancelled, and then it runs on as long as it likes. Here an object takes the
place of the task's coroutine. Trio goes on to call it, and it decides whether the program gets a turn.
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

from shardkv.tools.testkit.world.base.current import HOST, HostDown, active

MOST_AWAITS = 1000
"""How often a task that is ended may wait for something in its `finally` blocks before we give up on it."""
MOST_ROUNDS = 10_000
ACQUIRES = {
    acquire.__code__
    for acquire in (trio.Lock.acquire, trio.Semaphore.acquire, trio.CapacityLimiter.acquire_on_behalf_of)
}


class Unending(RuntimeError):
    """A task of a dead host catches everything that is raised and goes on."""


def task_tree(root: trio.lowlevel.Task) -> Iterator[trio.lowlevel.Task]:
    """A task and all tasks below it."""
    yield root
    for nursery in root.child_nurseries:
        for task in nursery.child_tasks:
            yield from task_tree(task)


@contextmanager
def hide_current_task() -> Iterator[None]:
    """In the block Trio knows of no running task, so its waits raise `RuntimeError`. They would corrupt the task."""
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
    """Whether the running task is below this one."""
    task = _current_task()
    while task is not root and task.parent_nursery is not None:
        task = task.parent_nursery.parent_task
    return task is root


def _sleep_message() -> Any:
    """What a coroutine says to Trio to sleep until somebody reschedules its task, whatever is cancelled meanwhile."""
    waits = trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)
    message = waits.send(None)
    waits.close()
    return message


def _replace_coroutine(task: trio.lowlevel.Task, coro: Any) -> None:
    """From now on Trio gives the task's turns to another object, also one that is due already."""
    due = task._next_send_fn is not None
    task.coro = coro
    if due:
        task._next_send_fn = coro.send


def skip_turn(task: trio.lowlevel.Task, keep: Callable[[Any], None]) -> None:
    """The turn that is about to begin does nothing. `keep` gets what the task was to be told, and has to reschedule it."""

    def turn(told: Any) -> Any:
        keep(told)
        return _sleep_message()

    if not isinstance(task.coro, _DyingCoroutine):
        task._next_send_fn = turn


class _CoroutineProxy:
    """Stands where a task has its coroutine."""

    coro: Any

    def __getattr__(self, name: str) -> Any:
        """Trio looks at the coroutine's state, as when it hands a lock to the task."""
        return getattr(self.coro, name)


class _PausedCoroutine(_CoroutineProxy):
    """A stopped task: it gets no turns. What it was to be told next is told when it continues."""

    def __init__(self, task: trio.lowlevel.Task) -> None:
        self.task = task
        self.coro = task.coro
        self.asleep = False
        self._missed: Any = None
        _replace_coroutine(task, self)

    def send(self, told: Any) -> Any:
        """Trio gives the task a turn."""
        self.asleep, self._missed = True, told
        return _sleep_message()

    def release(self) -> None:
        """Let the task continue."""
        _replace_coroutine(self.task, self.coro)
        if self.asleep:
            self.wake()

    def wake(self) -> None:
        """Give it the turn that it has missed."""
        self.asleep = False
        trio.lowlevel.reschedule(self.task, self._missed)


class _DyingCoroutine(_CoroutineProxy):
    """A task that ends as soon as Trio gives it a turn: whatever it waits for raises `HostDown`. Only for tasks below it
    it has to wait, because Trio's nurseries do."""

    def __init__(self, task: trio.lowlevel.Task, remains: list[object], *, is_root: bool) -> None:
        self.task = task
        self.held = task.coro if isinstance(task.coro, _PausedCoroutine) else None
        """If it was stopped, it may sleep until somebody reschedules it."""
        self.remains = remains
        self.coro = self.held.coro if self.held else task.coro
        self._is_root = is_root
        self._too_late: list[HostDown] = []
        """Raised in waits that had succeeded."""
        _replace_coroutine(task, self)

    def send(self, told: Any) -> Any:
        """Trio gives the task a turn."""
        active.dying = True
        try:
            if inspect.getcoroutinestate(self.coro) == inspect.CORO_CREATED:
                self.coro.close()
            elif (message := self._unwind(succeeded=isinstance(told, Value))) is not None:
                return message
            while self._too_late:
                _release_acquired(self._too_late.pop())
        finally:
            active.dying = False
        if self._is_root:
            raise StopIteration
        raise HostDown

    def _unwind(self, *, succeeded: bool) -> Any:
        """Returns what to say to Trio if the task has to wait, and None if it has ended."""
        for _ in range(MOST_AWAITS):
            try:
                message = self.coro.send(self._host_down_outcome(succeeded))
            except BaseException as error:  # noqa: BLE001  # tidy: however it ended, it is dead
                self.remains.append(error)
                return None
            if any(nursery.child_tasks for nursery in self.task.child_nurseries):
                return message
            if not _abort_wait(message):
                return _sleep_message()
            succeeded = not hasattr(message, "abort_func")
        raise Unending(f"{self.task.name} was to end with its host, but it catches BaseException and goes on")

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
    """End a wait that has just begun, so that nobody will wake the task for it. False if somebody still will."""
    return not hasattr(message, "abort_func") or message.abort_func(_raise_host_down) is trio.lowlevel.Abort.SUCCEEDED


def _release_acquired(down: HostDown) -> None:
    """If this came out of an `acquire` of Trio that had succeeded, no `async with` has released what it took. The next
    program may need it: the test's objects outlive a crash, and all hosts share the limiter of threads."""
    for (frame, _), (called, _) in pairwise(traceback.walk_tb(down.__traceback__)):
        if frame.f_code in ACQUIRES and called.f_code.co_name != "checkpoint_if_cancelled":
            names = frame.f_locals
            with suppress(RuntimeError, ValueError):  # a `finally` block has done it
                if "borrower" in names:
                    names["self"].release_on_behalf_of(names["borrower"])
                else:
                    names["self"].release()


class _SpawnWatcher(trio.abc.Instrument):
    """What a dead program starts in a `finally` block is dead before its first turn."""

    def task_spawned(self, task: trio.lowlevel.Task) -> None:
        """See `trio.abc.Instrument`."""
        if task.parent_nursery is not None and isinstance(
            parent := task.parent_nursery.parent_task.coro, _DyingCoroutine
        ):
            _DyingCoroutine(task, parent.remains, is_root=False)


def watch_spawns() -> None:
    """For the rest of this run of Trio, notice the tasks and the asynchronous generators that programs start."""
    trio.lowlevel.add_instrument(_SpawnWatcher())
    tell_trio = sys.get_asyncgen_hooks().firstiter
    assert tell_trio is not None

    def begins(generator: AsyncGenerator[Any, Any]) -> None:
        tell_trio(generator)
        if (host := HOST.get()) is not None:
            host.generators[generator] = None

    sys.set_asyncgen_hooks(firstiter=begins)


def _close_generators(remains: list[object]) -> None:
    """Otherwise Trio would do it later, in a task that belongs to no host and so is not dead."""
    for generator in filter(inspect.isasyncgen, remains):
        closing: Any = generator.aclose()
        with suppress(BaseException):  # tidy: however it ended, it is dead
            message = closing.send(None)
            for _ in range(MOST_AWAITS):
                _abort_wait(message)
                message = closing.send(Error(HostDown()))


def pause_tree(root: trio.lowlevel.Task) -> None:
    """Stop a task and all below it."""
    for task in list(task_tree(root)):
        _PausedCoroutine(task)


def resume_tree(root: trio.lowlevel.Task) -> None:
    """Let a task and all below it continue."""
    for task in list(task_tree(root)):
        if isinstance(task.coro, _PausedCoroutine):
            task.coro.release()


def mark_tree_dead(root: trio.lowlevel.Task, remains: list[object]) -> None:
    """A task and all below it do nothing more for the program: their next turn is their end. `unwind_tree` gives it to them.

    `remains` has the program's asynchronous generators, and gets the exceptions that the tasks end with, which hold the
    program's objects.
    """
    for task in list(task_tree(root)):
        if not isinstance(task.coro, _DyingCoroutine):
            _DyingCoroutine(task, remains, is_root=task is root)
        if task is _current_task():
            active.dying = True  # for the rest of its turn


async def unwind_tree(root: trio.lowlevel.Task, remains: list[object], collect: bool) -> None:
    """End a dead task and all below it. In virtual time this takes no time. With `collect`, the objects that they leave
    in cycles go at once, too."""
    parent = root.parent_nursery
    assert parent is not None
    for _ in range(MOST_ROUNDS):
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
    raise Unending(f"the tasks below {root.name} do not end")


@contextmanager
def as_dead_host() -> Iterator[None]:
    """No `finally` block or `__del__` that runs in the block changes anything, or warns of what a crash has left open."""
    dying, active.dying = active.dying, True
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        active.dying = dying


@contextmanager
def silence_dead_finalizers() -> Iterator[None]:
    """Inside of the block, Python does not print what the `__del__` of a dead program raises."""
    hook = sys.unraisablehook
    sys.unraisablehook = lambda unraisable: None if active.dying else hook(unraisable)
    try:
        yield
    finally:
        sys.unraisablehook, active.dying = hook, False


def _raise_host_down() -> NoReturn:
    raise HostDown
