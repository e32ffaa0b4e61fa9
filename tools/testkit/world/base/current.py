"""The state that says which world is running and which host the current code belongs to, and the simulator's
exceptions.

A task belongs to a host, and so do the tasks that it starts. The context variable `CURRENT_HOST` records which.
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

    from shardkv.tools.testkit.world.base.system import EventLoop, HostCoreState, Simulation

CURRENT_HOST: ContextVar[HostCoreState | None] = ContextVar("simulated_host", default=None)
DEBUGGER_MODULE_PREFIXES = ("pydevd", "_pydev", "debugpy")
"""The name prefixes of the modules of the debuggers of PyCharm and VS Code."""
ASYNCIO_EQUIVALENTS = {
    "trio.to_thread.run_sync": "asyncio.to_thread",
    "trio.sleep": "asyncio.sleep",
    "trio.move_on_after": "asyncio.timeout",
    "trio.lowlevel.wait_readable": "loop.add_reader",
    "trio.socket or a Trio stream": "asyncio's streams or an async library",
    "trio.SocketStream": "asyncio's streams",
    "Trio's events and channels": "asyncio's events and queues",
}
"""For each Trio feature that an error message may recommend, the asyncio equivalent to name on an asyncio host."""


class _ActiveWorld:
    """The process-wide state of the running world, such as the thread that runs it. `world` is None outside of a
    world."""

    world: Simulation | None = None
    thread = 0
    loop: EventLoop | None = None
    """The asyncio loop whose callbacks are currently running, if any."""
    hidden_task: trio.lowlevel.Task | None = None
    """The Trio task that is running the callbacks of an asyncio loop, and is hidden from Trio meanwhile."""
    dying = False
    """Whether the running code belongs to a crashed host, and is only executing its `finally` blocks."""
    unswept_worlds = 0
    """How many worlds with hosts have run outside of a sweep."""

    def __init__(self) -> None:
        self.summaries: deque[tuple[str, bool]] = deque(maxlen=100_000)
        """For each call of `check_crashes`: its summary, and whether it was exhaustive and passed. The pytest plugin
        consumes them."""


active = _ActiveWorld()
_current_thread_id = threading.get_ident


class NotSimulated(RuntimeError):
    """The program did something that a simulated world cannot contain. The message says what to do instead."""

    _is_doubt = False
    """Whether this error would be only a warning in a world that is not strict."""
    _is_about_memory = False
    """Whether this error is about state in the program's modules, which survives a simulated restart."""


class HostCrashed(Exception):
    """The host went down before what it was asked to run had ended."""


class HostDown(BaseException):
    """Raised at every await of a task whose host has crashed, to unwind it. It never propagates out of that host."""

    def __new__(cls) -> HostDown:
        return super().__new__(cls if active.loop is None else _AsyncioHostDown)


class _AsyncioHostDown(HostDown, SystemExit):
    """The `HostDown` for asyncio hosts.

    It is also a `SystemExit`, because asyncio's transports catch every other exception, and the line after a fatal
    `write` would then still run.
    """


def host_or_none() -> HostCoreState | None:
    """Return the host that the running code belongs to. Return None outside of a world, in another thread, or in a
    debugger."""
    world = active.world
    if world is None or _current_thread_id() != active.thread or ("pydevd" in sys.modules and _is_called_by_debugger()):
        return None
    return CURRENT_HOST.get() or (world.test_host if active.loop is None else active.loop.host)


def _is_called_by_debugger() -> bool:
    """Return whether a debugger's code is on the call stack.

    At a breakpoint, a debugger waits, reads clocks and starts threads on top of the program's stack, and needs the real
    functions for that.
    """
    frame: FrameType | None = sys._getframe(1)
    # Trio's loop; its callers are outside of the world.
    while frame is not None and frame.f_code.co_name != "unrolled_run":
        if str(frame.f_globals.get("__name__")).startswith(DEBUGGER_MODULE_PREFIXES):
            return True
        frame = frame.f_back
    return False


def require_live_host() -> HostCoreState:
    """Return the host that the running code belongs to. Raises `NotSimulated` outside of a world.

    Raises `HostDown` if the host has crashed, so that none of its `finally` blocks can reach the network.
    """
    if active.dying:
        raise HostDown
    host = host_or_none()
    if host is None:
        raise NotSimulated("a simulated socket was used outside of its world")
    return host


@contextmanager
def unpatched() -> Iterator[None]:
    """Suspend the simulation during the block, so that the patched functions call the real ones."""
    world, active.world = active.world, None
    try:
        yield
    finally:
        active.world = world


def refuse(what: str, instead: str) -> NotSimulated:
    """Return a `NotSimulated` error that says `what` is not possible, with the advice `instead`.

    This also fails the running world with that error, because the program might catch it.
    """
    if (host := host_or_none()) is not None and host.on_asyncio:
        for name, other in ASYNCIO_EQUIVALENTS.items():
            instead = instead.replace(name, other)
    error = NotSimulated(f"{what} is not possible in a simulated world: {instead}")
    if active.world is not None:
        active.world.fail(error)
    return error


def raise_os_error(code: int) -> NoReturn:
    """Raise the `OSError` that a system call raises for the errno `code`."""
    raise OSError(code, os.strerror(code))
