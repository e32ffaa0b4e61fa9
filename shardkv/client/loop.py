"""The Trio loop that the clients of a process share outside Trio, in a thread of its own.

**The rule**: a program's thread holds no lock here. It can be paused between any two lines, by a signal handler, a
debugger or a finalizer, and these may make calls themselves. `TrioToken.run_sync_soon` holds a lock, so such threads
use a `LoopInbox`.
"""

from __future__ import annotations

import atexit
import socket
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from threading import Thread, current_thread, get_ident
from time import perf_counter
from types import SimpleNamespace
from typing import Any, cast

import trio

from shardkv.errors import flatten_exception_group
from shardkv.store.process_local import ProcessLocal, file_identity

now = perf_counter
"""The loop's clock. Any thread may read it, also before the loop runs."""
PROCESS_EXITING_MESSAGE = "this process is exiting, so its clients are closed"


class _LoopClock(trio.abc.Clock):
    def start_clock(self) -> None:
        """Do nothing: the clock runs already."""

    current_time = staticmethod(now)  # a put reads it five times

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - now()


class LoopInbox:
    """The queue through which other threads schedule callbacks in the loop. Create it in the loop."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.thread = current_thread()
        self.closers: set[Callable[[], None]] = set()
        """For each task of the nursery, a function that makes it end."""
        self.is_ending = self._is_shut = False
        self._calls: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self._bell, self._button = socket.socketpair()
        self._bell.setblocking(False)
        self._button.setblocking(False)
        self._identities = {end: file_identity(end.fileno()) for end in (self._bell, self._button)}

    def soon(self, call: Callable[..., object], *args: Any) -> bool:
        """Schedule `call(*args)` in the loop, after all earlier callbacks. It must not raise. Returns False if the loop
        may end without running it."""
        if not self._is_shut:
            self._calls.append((call, args))
            try:
                self._button.send(b"\0")
            except OSError as error:  # so many bytes wait that the loop wakes anyway, or it has ended
                if error.errno is None:  # the `TimeoutError` of a signal handler
                    raise
        return not self._is_shut

    async def serve(self) -> None:
        """Run the scheduled callbacks, until `end` has been called and all tasks have ended."""
        try:
            while self.closers or not self.is_ending:
                await trio.lowlevel.wait_readable(self._bell)
                with suppress(BlockingIOError):
                    self._bell.recv(1 << 16)
                self._run_callbacks()
        finally:
            self.is_ending = self._is_shut = True
            self._run_callbacks()
            self._bell.detach()  # not closed: another thread may be about to send, and the number could be reused
            self._button.detach()

    def _run_callbacks(self) -> None:
        for _ in range(len(self._calls)):
            call, args = self._calls.popleft()
            call(*args)

    def end(self) -> None:
        """Let all tasks end, and then the loop. Call it in the loop."""
        self.is_ending = True
        for close in list(self.closers):
            close()

    def leave(self) -> None:
        """Close an inbox that no loop of this process serves."""
        self._is_shut = True
        for end, identity in self._identities.items():
            if file_identity(end.fileno()) == identity:
                end.close()
            end.detach()  # otherwise the number belongs to the program now


class SimulatedLoopInbox(LoopInbox):
    """The `LoopInbox` on a simulated asyncio host, whose Trio tasks stand for the loop's thread. `start` starts such a
    task."""

    def __init__(self, start: Callable[..., None]) -> None:
        self.nursery = cast("trio.Nursery", SimpleNamespace(start_soon=start))
        self.closers, self._calls, self.is_ending = set(), deque(), False

    def soon(self, call: Callable[..., object], *args: Any) -> bool:
        """See `LoopInbox.soon`."""
        self._calls.append((call, args))
        self.nursery.start_soon(self.serve)
        return True

    async def serve(self) -> None:
        """Run the callbacks that are queued."""
        self._run_callbacks()


class BackgroundLoop:
    """The background loop. It starts with the first call, in about a millisecond, and ends with the process."""

    def __init__(self) -> None:
        self._inbox = ProcessLocal(dict[None, LoopInbox], lambda inbox: inbox[None].leave() if inbox else None)
        """The running loop's inbox, under the key None. It is a dictionary because `setdefault` is atomic."""
        self._exiting = ProcessLocal(set[LoopInbox])

    def started(self) -> LoopInbox:
        """Start the loop unless it runs, and return its inbox.

        Raises `OSError` or `RuntimeError` if the loop cannot start; the next call tries again. Callers that come at the
        same time start a thread each, and all but one of these end at once. So none of them waits for another.
        """
        if not self._inbox():
            _refuse_if_exiting_or_gevent()
            failures: SimpleQueue[BaseException | None] = SimpleQueue()
            Thread(target=self._main, args=(failures,), name="shardkv", daemon=True).start()
            if isinstance(failure := failures.get(), OSError):
                raise failure
            if failure is not None:
                raise RuntimeError(f"the thread of shardkv cannot start: {failure!r}") from failure
        return self._inbox()[None]

    def is_loop_thread(self) -> bool:
        """Return whether this is the loop's thread."""
        return bool(inbox := self._inbox()) and inbox[None].thread.ident == get_ident()

    def end(self) -> None:
        """Close all clients, and end the loop. If a daemon thread still runs when the process exits, Python stops it
        anywhere, and could then wait forever for a lock that it held."""
        if (inbox := self._inbox().get(None)) is not None:
            self._exiting().add(inbox)
            inbox.soon(inbox.end)
            if not self.is_loop_thread():
                inbox.thread.join()

    def exit_daemon_thread(self) -> None:
        """End a daemon thread without a traceback if the exit has closed the clients. Call it where a call fails."""
        if self._exiting() and current_thread().daemon and not self.is_loop_thread():
            raise SystemExit

    def _main(self, failures: SimpleQueue[BaseException | None]) -> None:
        try:
            trio.run(self._run, failures, clock=_LoopClock())
        except BaseException as error:  # tidy: the thread that starts the loop gets it
            failures.put(flatten_exception_group(error)[0])
            if self.is_loop_thread():
                raise

    async def _run(self, failures: SimpleQueue[BaseException | None]) -> None:
        async with trio.open_nursery() as nursery:
            inbox = LoopInbox(nursery)
            is_first = self._inbox().setdefault(None, inbox) is inbox
            failures.put(None)
            if is_first:
                await inbox.serve()
            else:
                inbox.leave()


def _refuse_if_exiting_or_gevent() -> None:
    if sys.is_finalizing():
        raise RuntimeError(PROCESS_EXITING_MESSAGE)
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and (monkey.is_module_patched("threading") or monkey.is_object_patched("select", "epoll")):
        raise RuntimeError(
            "shardkv does not work after gevent's monkey patching: use threads, as in `gunicorn -k gthread`"
        )


def current_loop_scheduler() -> Callable[..., object]:
    """Return a function with which other threads can schedule a callback in the current Trio loop, unless it has
    ended."""
    if loop.is_loop_thread():
        return loop.started().soon
    token = trio.lowlevel.current_trio_token()

    def soon(call: Callable[..., object], *args: Any) -> None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(call, *args)

    return soon


class _LoopStopperAfterAtexit:
    """An object that ends the loop after all functions of `atexit`, whenever they were registered.

    Python drops their arguments when it has called the last one, and only then stops the daemon threads."""

    def __del__(self) -> None:
        if not sys.is_finalizing():
            loop.end()


loop = BackgroundLoop()
atexit.register(id, _LoopStopperAfterAtexit())
