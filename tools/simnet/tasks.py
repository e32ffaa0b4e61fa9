"""Stop, continue and end the tasks of a host from outside, as signals do it to a process.

Trio has no such thing: a task can only be cancelled, and then it runs on as long as it likes. Here an object takes the
place of the task's coroutine. Trio goes on to call it, and it decides whether the program gets a turn.
"""

from __future__ import annotations

import gc
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

import trio
from outcome import Error

from shardkv.tools.simnet.current import HostDown, playing

MOST_AWAITS = 1000
"""How often a task that is ended may wait for something in its `finally` blocks before we give up on it."""
MOST_ROUNDS = 10_000


class Unending(RuntimeError):
    """A task of a dead host catches everything that is raised and goes on."""


def tree(root: trio.lowlevel.Task) -> Iterator[trio.lowlevel.Task]:
    """A task and all tasks below it."""
    yield root
    for nursery in root.child_nurseries:
        for task in nursery.child_tasks:
            yield from tree(task)


def runs_below(root: trio.lowlevel.Task | None) -> bool:
    """Whether the running task is below this one."""
    task = trio.lowlevel.current_task()
    while task is not root and task.parent_nursery is not None:
        task = task.parent_nursery.parent_task
    return task is root


def _sleep_message() -> Any:
    """What a coroutine says to Trio to sleep until somebody reschedules its task, whatever is cancelled meanwhile."""
    waits = trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)
    message = waits.send(None)
    waits.close()
    return message


def _replace(task: trio.lowlevel.Task, coro: Any) -> None:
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

    if not isinstance(task.coro, _Ending):
        task._next_send_fn = turn


class _Held:
    """A stopped task: it gets no turns. What it was to be told next is told when it continues."""

    def __init__(self, task: trio.lowlevel.Task) -> None:
        self.task = task
        self.coro = task.coro
        self.asleep = False
        self._missed: Any = None
        _replace(task, self)

    def send(self, told: Any) -> Any:
        """Trio gives the task a turn."""
        self.asleep, self._missed = True, told
        return _sleep_message()

    def release(self) -> None:
        """Let the task continue."""
        _replace(self.task, self.coro)
        if self.asleep:
            trio.lowlevel.reschedule(self.task, self._missed)


class _Ending:
    """A task that ends as soon as Trio gives it a turn: whatever it waits for raises `HostDown`. Only for tasks below it
    it has to wait, because Trio's nurseries do."""

    def __init__(self, task: trio.lowlevel.Task, remains: list[BaseException], *, is_root: bool) -> None:
        held = task.coro if isinstance(task.coro, _Held) else None
        self.task = task
        self.asleep = held is not None and held.asleep
        """It was stopped, and sleeps until somebody reschedules it."""
        self._coro = held.coro if held else task.coro
        self._is_root = is_root
        self._remains = remains
        _replace(task, self)

    def send(self, told: Any) -> Any:
        """Trio gives the task a turn."""
        if inspect.getcoroutinestate(self._coro) == inspect.CORO_CREATED:
            self._coro.close()
            self._end()
        if not self.task.child_nurseries:
            told = Error(HostDown())
        playing.dying = True
        try:
            for _ in range(MOST_AWAITS):
                try:
                    message = self._coro.send(told)
                except BaseException as error:  # noqa: BLE001  # tidy: however it ended, it is dead
                    self._remains.append(error)
                    break
                if any(nursery.child_tasks for nursery in self.task.child_nurseries):
                    return message
                told = Error(HostDown())
            else:
                raise Unending(f"{self.task.name} was to end with its host, but it catches BaseException and goes on")
        finally:
            playing.dying = False
        return self._end()

    def _end(self) -> NoReturn:
        if self._is_root:
            raise StopIteration
        raise HostDown


def hold(root: trio.lowlevel.Task) -> None:
    """Stop a task and all below it."""
    for task in list(tree(root)):
        _Held(task)


def release(root: trio.lowlevel.Task) -> None:
    """Let a task and all below it continue."""
    for task in list(tree(root)):
        if isinstance(task.coro, _Held):
            task.coro.release()


def seize(root: trio.lowlevel.Task, remains: list[BaseException]) -> None:
    """A task and all below it do nothing more for the program: their next turn is their end. `end` gives it to them.

    `remains` gets the exceptions that they end with, which hold the program's objects.
    """
    for task in list(tree(root)):
        if not isinstance(task.coro, _Ending):
            _Ending(task, remains, is_root=task is root)
        if task is trio.lowlevel.current_task():
            playing.dying = True  # for the rest of its turn


async def end(root: trio.lowlevel.Task, remains: list[BaseException], collect: bool) -> None:
    """End a seized task and all below it. In virtual time this takes no time. With `collect`, the objects that they leave
    in cycles go at once, too."""
    parent = root.parent_nursery
    assert parent is not None
    for _ in range(MOST_ROUNDS):
        if root not in parent.child_tasks:
            playing.dying = True  # so that no `__del__` changes anything
            remains.clear()
            if collect:
                gc.collect()
            playing.dying = False
            return
        seize(root, remains)  # what was started in a `finally` too
        for task in list(tree(root)):
            if isinstance(task.coro, _Ending) and task.coro.asleep:
                task.coro.asleep = False
                trio.lowlevel.reschedule(task, Error(HostDown()))
            elif task._abort_func is not None:
                task._attempt_abort(_raise_host_down)
        await trio.lowlevel.cancel_shielded_checkpoint()
    raise Unending(f"the tasks below {root.name} do not end")


@contextmanager
def dead_are_quiet() -> Iterator[None]:
    """Inside of the block, Python does not print what the `__del__` of a dead program raises."""
    hook = sys.unraisablehook
    sys.unraisablehook = lambda unraisable: None if playing.dying else hook(unraisable)
    try:
        yield
    finally:
        sys.unraisablehook, playing.dying = hook, False


def _raise_host_down() -> NoReturn:
    raise HostDown
