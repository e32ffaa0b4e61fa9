"""Opens, runs and closes a client for asyncio or plain threads, all in the shared background `loop`.

Only the first attempt of a request is made outside Trio (`first_attempt`). `BackgroundCallRunner` runs the rest of a
client's work in the loop, and returns the result or the exception to the caller's thread.

**The rule**: callers only post requests to the loop, and wait for answers. So a caller that is paused or interrupted
leaves nothing half done.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Protocol, cast

import trio

from shardkv.client.loop import PROCESS_EXITING_MESSAGE, LoopInbox, SimulatedLoopInbox, loop
from shardkv.errors import Maybe, flatten_exception_group
from shardkv.raftlog.net.base import log_background_error
from shardkv.raftlog.net.cancellation import is_trio_cancellation
from shardkv.store.process_local import ProcessLocal

if TYPE_CHECKING:
    import asyncio

_OutcomeQueue = SimpleQueue[tuple[Any, BaseException | None]]
"""The queue on which a thread receives a result or an error. It is not a `Future`, because Ctrl-C can leave a future's
lock held, which would block the loop."""
type _Waiter = _OutcomeQueue | asyncio.Future[Any]
_Work = Callable[[], Awaitable[Any]]


class ClientLoopRunner(Protocol):
    """A function that runs `work` in the client's Trio loop, and returns the result to the caller, on Trio, on asyncio
    or in a thread."""

    def __call__[T](self, work: Callable[[], Awaitable[T]], /) -> Awaitable[T]: ...


def run_in_current_loop[T](work: Callable[[], Awaitable[T]], /) -> Awaitable[T]:
    """Run `work` directly, as the `ClientLoopRunner` of callers that are in the client's loop."""
    return work()


async def resume_sent_call[T](run: ClientLoopRunner, work: Callable[[], Awaitable[T]]) -> T:
    """Finish a call whose request was already sent, by running `work` with `run`.

    If the client is closed before `work` starts, raises `Maybe` instead of `RuntimeError`.
    """
    has_started = False

    def start() -> Awaitable[T]:
        nonlocal has_started
        has_started = True
        return work()

    try:
        return await run(start)
    except RuntimeError as closed:
        if has_started:
            raise
        raise Maybe("the client was closed during the call") from closed


closing_clients: ProcessLocal[set[BackgroundCallRunner]] = ProcessLocal(set)
"""The clients whose closing was requested and has not finished. There may be no caller that waits for it."""


async def no_op() -> None:
    """Do nothing, for a caller that only wants the client to be open."""


class BackgroundCallRunner:
    """The runner of the calls of one client. The first call opens its network. If that fails, the calls that wait get
    the error, and the next one tries again.

    A task of the loop, or a function that is given to `soon`, never raises. An exception there would end the loop, and
    with it all clients of the process.
    """

    def __init__(self, network: AbstractAsyncContextManager[Any], before_close: _Work) -> None:
        """`before_close` runs in the loop, while the network is open."""
        self.network = network
        self._before_close = before_close
        self._process = os.getpid()
        self._inbox: LoopInbox | None = None
        self._is_closed = False
        self._failure: BaseException | None = None
        """The exception that brought the network down, if it failed instead of being closed."""
        self._stop: trio.Event | None = None
        """The signal to close. It exists from before the opening until after the closing."""
        self._nursery: trio.Nursery | None = None
        self._early: list[tuple[_Work, _Waiter, trio.CancelScope]] = []
        """The calls that wait for the opening."""
        self._closers: list[_Waiter] = []

    # --- where the caller is -----------------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """Whether the network has been opened."""
        return self._nursery is not None

    def soon(self, call: Callable[..., object], *args: Any) -> bool:
        """Schedule `call(*args)` in the loop. Returns False if the loop may have ended, before the client's first call,
        and in a forked process."""
        return self._inbox is not None and self._inbox.soon(call, *args)

    def close_soon(self, waiter: _Waiter | None = None) -> bool:
        """Start closing the network, without waiting. Returns whether `waiter` will be notified when it is closed."""
        self._is_closed = True
        if self._inbox is None or self._process != os.getpid():
            return False
        if not isinstance(self._inbox, SimulatedLoopInbox):  # its host may be dead
            closing_clients().add(self)
        return self.soon(self._close, waiter)

    def close(self) -> None:
        """Close the network. Calls that are still running raise `Maybe`. It may be called again."""
        closed: _OutcomeQueue = SimpleQueue()
        if self.close_soon(closed) and not loop.is_loop_thread() and not isinstance(self._inbox, SimulatedLoopInbox):
            closed.get()

    async def aclose(self) -> None:
        """Close the network, from asyncio. If the caller is cancelled, the closing goes on."""
        import asyncio  # slow to load, and not needed in threads

        if self._process == os.getpid() and (not self._is_closed or self._stop is not None):
            closed = asyncio.get_running_loop().create_future()
            if self.close_soon(closed):
                await closed

    async def run_from_asyncio[T](self, work: Callable[[], Awaitable[T]], /) -> T:
        """Run `work` in the loop, as the `ClientLoopRunner` of a client on asyncio.

        If the caller is cancelled, the work is cancelled too, but the caller does not wait for its end."""
        import asyncio

        self._check_process()
        # Not `wrap_future`: it keeps 20 more objects for each waiting call, and the garbage collector visits them all.
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        if self._inbox is None and (start := getattr(future.get_loop(), "start_simulated_thread", None)):
            self._inbox = SimulatedLoopInbox(start)
        scope = trio.CancelScope()
        try:
            self._start(work, future, scope)
            return await future
        except asyncio.CancelledError, KeyboardInterrupt:
            self.soon(scope.cancel)
            raise

    async def run_blocking[T](self, work: Callable[[], Awaitable[T]], /) -> T:
        """Run `work` in the loop, as the `ClientLoopRunner` of a client in a thread. It blocks the thread. Ctrl-C
        cancels the work."""
        self._check_process()
        if loop.is_loop_thread():
            raise RuntimeError("a finalizer or a log handler cannot wait for a call in the thread of shardkv")
        outcome: _OutcomeQueue = SimpleQueue()
        scope = trio.CancelScope()
        try:
            self._start(work, outcome, scope)
            result, error = outcome.get()
        except BaseException:  # tidy: it is raised again
            self.soon(scope.cancel)
            raise
        if error is None:
            return cast("T", result)
        loop.exit_daemon_thread()
        try:
            raise error
        finally:
            del error  # a cycle through this frame would keep a dropped client open

    def _check_process(self) -> None:
        if self._process != os.getpid():
            raise RuntimeError("this client was opened in the parent process, before a fork: connect again")

    def _start(self, work: _Work, waiter: _Waiter, scope: trio.CancelScope) -> None:
        """Schedule `work` in the loop under the cancel scope `scope`. Its result or error is delivered to `waiter`."""
        inbox = self._inbox = self._inbox or loop.started()
        if not inbox.soon(self._start_in_loop, inbox, work, waiter, scope):
            loop.exit_daemon_thread()
            raise RuntimeError(PROCESS_EXITING_MESSAGE)

    # --- in the loop -------------------------------------------------------------------------------------------------

    def _start_in_loop(self, inbox: LoopInbox, work: _Work, waiter: _Waiter, scope: trio.CancelScope) -> None:
        if self._is_closed or inbox.is_ending:
            closed = RuntimeError(PROCESS_EXITING_MESSAGE if inbox.is_ending else "this client is closed")
            closed.__cause__ = self._failure
            _deliver_outcome(waiter, None, closed)
        elif self._nursery is not None:
            self._nursery.start_soon(_run_call, work, waiter, scope, name="a call")
        else:
            self._early.append((work, waiter, scope))
            if self._stop is None:
                self._stop = trio.Event()
                inbox.closers.add(self._close)
                inbox.nursery.start_soon(self._keep_network_open, inbox, self._stop)

    def _close(self, waiter: _Waiter | None = None) -> None:
        if waiter is not None:
            self._closers.append(waiter)
        if self._stop is not None:
            self._stop.set()
            return
        closing_clients().discard(self)
        while self._closers:
            _deliver_outcome(self._closers.pop(), None, None)

    async def _keep_network_open(self, inbox: LoopInbox, stop: trio.Event) -> None:
        try:
            async with self.network, trio.open_nursery() as nursery:
                self._nursery = nursery
                try:
                    while self._early:
                        self._start_in_loop(inbox, *self._early.pop())
                    await stop.wait()
                    await self._before_close()
                finally:
                    self._is_closed = True  # the nursery takes no more tasks
                    nursery.cancel_scope.cancel()
        except BaseException as error:  # noqa: BLE001  # tidy: the opener or the next caller gets it
            if self._nursery is not None:
                self._failure = error
                log_background_error("a client has failed, and is closed", error)
            while self._early:
                _deliver_outcome(self._early.pop()[1], None, flatten_exception_group(error)[0])
        finally:
            self._stop = None
            self._close()
            inbox.closers.discard(self._close)
            inbox.soon(int)  # the loop may be waiting for this end


async def _run_call(work: _Work, waiter: _Waiter, scope: trio.CancelScope) -> None:
    with scope:
        try:
            result = await work()
        except BaseException as error:  # tidy: the caller gets it
            if is_trio_cancellation(error):
                # If the caller itself cancelled the work, it is not waiting for this outcome.
                _deliver_outcome(waiter, None, Maybe("the client was closed during the call"))
                raise
            _deliver_outcome(waiter, None, error)
        else:
            _deliver_outcome(waiter, result, None)


def _deliver_outcome(waiter: _Waiter, result: Any, error: BaseException | None) -> None:
    """Give the outcome of a call to the caller's thread."""
    if isinstance(waiter, SimpleQueue):
        waiter.put((result, error))
    else:
        with suppress(RuntimeError):  # the caller's loop is closed
            waiter.get_loop().call_soon_threadsafe(_resolve_future, waiter, result, error)


def _resolve_future[T](future: asyncio.Future[T], result: Any, error: BaseException | None) -> None:
    if future.cancelled():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
