"""Which world is running, and on which of its hosts the running code is.

A task belongs to a host, and so do the tasks that it starts: a context variable says which.
"""

from __future__ import annotations

import os
import sys
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import FrameType
from typing import TYPE_CHECKING, NoReturn

if TYPE_CHECKING:
    import trio

    from shardkv.tools.testkit.world.base.system import EventLoop, Simulation, System

HOST: ContextVar[System | None] = ContextVar("simulated_host", default=None)
DEBUGGER = ("pydevd", "_pydev", "debugpy")
"""How the names of its modules begin."""
ON_ASYNCIO = {
    "trio.to_thread.run_sync": "asyncio.to_thread",
    "trio.sleep": "asyncio.sleep",
    "trio.move_on_after": "asyncio.timeout",
    "trio.lowlevel.wait_readable": "loop.add_reader",
    "trio.socket or a Trio stream": "asyncio's streams or an async library",
    "trio.SocketStream": "asyncio's streams",
    "Trio's events and channels": "asyncio's events and queues",
}
"""What a refusal recommends on an asyncio host."""


class _ActiveWorld:
    """The world of this process, while it runs, and the thread that runs it."""

    world: Simulation | None = None
    thread = 0
    loop: EventLoop | None = None
    """The asyncio loop whose callbacks run now."""
    hidden_task: trio.lowlevel.Task | None = None
    """The Trio task that runs them."""
    dying = False
    """The running task is one of a dead host, which Python still lets do its `finally` blocks."""
    unswept = 0
    """How many worlds with hosts have run outside of a sweep."""

    def __init__(self) -> None:
        self.summaries: deque[tuple[str, bool]] = deque(maxlen=100_000)
        """What each `check_crashes` has tried, and whether that was all and passed. The pytest plugin takes them out."""


active = _ActiveWorld()
_this_thread = threading.get_ident


class NotSimulated(RuntimeError):
    """The program did something that a simulated world cannot contain. The message says what to do instead."""

    _is_doubt = False
    """In a world that is not strict, it would be only a warning."""
    _is_about_memory = False
    """The doubt is about what a program keeps in its modules."""


class HostCrashed(Exception):
    """The host went down before what it was asked to run had ended."""


class HostDown(BaseException):
    """The host of this task is dead. Raised at whatever the task waits for; nobody outside of it ever sees this."""

    def __new__(cls) -> HostDown:
        return super().__new__(cls if active.loop is None else _LoopDown)


class _LoopDown(HostDown, SystemExit):
    """The same on asyncio, whose transports catch every other exception: the line after a fatal `write` would still run."""


def host_or_none() -> System | None:
    """The host that the running code is on. None outside of a world, in threads that have nothing to do with it, and for
    a debugger."""
    world = active.world
    if world is None or _this_thread() != active.thread or ("pydevd" in sys.modules and _is_called_by_debugger()):
        return None
    return HOST.get() or (world.here if active.loop is None else active.loop.host)


def _is_called_by_debugger() -> bool:
    """At a breakpoint it waits, reads clocks and starts threads, all on top of the program's stack."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_name != "unrolled_run":  # Trio's loop: above it is who runs the world
        if str(frame.f_globals.get("__name__")).startswith(DEBUGGER):
            return True
        frame = frame.f_back
    return False


def this_host() -> System:
    """The host that the running code is on. Raises `HostDown` for a dead one: no `finally` block reaches the network."""
    if active.dying:
        raise HostDown
    host = host_or_none()
    if host is None:
        raise NotSimulated("a simulated socket was used outside of its world")
    return host


@contextmanager
def unpatched() -> Iterator[None]:
    """Inside of the block the stand-ins do nothing of their own."""
    world, active.world = active.world, None
    try:
        yield
    finally:
        active.world = world


def refuse(what: str, instead: str) -> NotSimulated:
    """The error for something that cannot be simulated. It also ends the world, for the program may catch it."""
    if (host := host_or_none()) is not None and host.on_asyncio:
        for name, other in ON_ASYNCIO.items():
            instead = instead.replace(name, other)
    error = NotSimulated(f"{what} is not possible in a simulated world: {instead}")
    if active.world is not None:
        active.world.fail(error)
    return error


def raise_os_error(code: int) -> NoReturn:
    """Raise the `OSError` that a system call would raise with this number."""
    raise OSError(code, os.strerror(code))
