"""What a world changes for asyncio programs outside of their loop: hashes, signals, logging, and a few libraries."""

from __future__ import annotations

import asyncio
import inspect
import logging
import signal
import traceback
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Any, NoReturn

import trio

from shardkv.tools.common.user_code import user_lines
from shardkv.tools.testkit.world.base.current import active, host_or_none, refuse
from shardkv.tools.testkit.world.base.import_hooks import AttributePatch, ModulePatches
from shardkv.tools.testkit.world.base.network_errors import leaf_errors
from shardkv.tools.testkit.world.base.patches import patch_class_attribute, patch_function, refusing_stub

USE_HOST_LOOP_HINT = 'give the async function to world.host(..., backend="asyncio"), which has its own loop'
NEEDS_ASYNCIO_HINT = (
    'This code ran on Trio. Run it on a host with an asyncio loop: world.host(name, ..., backend="asyncio").'
)
NO_EVENT_LOOP_MESSAGES = (
    "no running event loop",
    "There is no current event loop",
    "trio.run received unrecognized yield",
)
NEEDS_TRIO_HINT = (
    'This code needs Trio, but ran on a host with backend="asyncio". Call it from the test, or on a Trio host.'
)


def add_backend_hint(error: BaseException) -> None:
    """If an error that ends a world comes from using the wrong backend, add a note that says so."""
    for inner in error.exceptions if isinstance(error, BaseExceptionGroup) else ():
        add_backend_hint(inner)
    if type(error) not in (RuntimeError, OSError, TypeError):
        return
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(error.__traceback__)]
    if any(module.endswith("world.asyncio.process") for module in modules):
        if str(error).startswith(("must be called from async context", "Task got bad yield")):
            error.add_note(NEEDS_TRIO_HINT)
    elif str(error).startswith(NO_EVENT_LOOP_MESSAGES) or "asyncio.events" in modules:
        error.add_note(NEEDS_ASYNCIO_HINT)


_seeded_hashes_by_object_id: dict[int, tuple[int, object]] = {}
"""For the id of each object that has a seeded hash: that hash, and a weak reference whose callback removes the
entry."""


def seeded_hash(self: object) -> int:
    """Return a hash for an object that comes from the world's seed instead of its address.

    This is used as `__hash__`, so that sets of tasks and connections have the same order in every run. An object that
    is first hashed outside a host's loop, or that allows no weak references, keeps the hash of its address. But its
    hash changes once a host's loop hashes it too, so a set that was filled at import no longer finds it.
    """
    if (key := id(self)) not in _seeded_hashes_by_object_id:
        if host_or_none() is None or not type(self).__weakrefoffset__:
            return object.__hash__(self)
        loop: Any = self.get_loop() if isinstance(self, asyncio.Future) else active.loop
        number = object.__hash__(self) if loop is None else loop.hashes.getrandbits(60)
        _seeded_hashes_by_object_id[key] = number, weakref.ref(self, partial(_seeded_hashes_by_object_id.pop, key))
    return _seeded_hashes_by_object_id[key][0]


for _class_needing_seeded_hash in (
    asyncio.StreamWriter,
    asyncio.Queue,
    asyncio.Event,
    asyncio.BaseProtocol,
    asyncio.BaseTransport,
):
    patch_class_attribute(_class_needing_seeded_hash, "__hash__", seeded_hash)


def _dispatch_by_backend(real: Callable[..., Any], stand_in: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that calls `stand_in` on asyncio hosts, and `real` everywhere else."""

    def either(*args: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        host = host_or_none()
        return (stand_in if host is not None and host.on_asyncio else real)(*args, **options)

    return either


def _patch_on_asyncio(real: Callable[..., Any], stand_in: Callable[..., Any]) -> None:
    patch_function(real)(lambda host, *args, **options: (stand_in if host.on_asyncio else real)(*args, **options))


def _refuse_other_loop(what: str, /, *args: object, **options: object) -> NoReturn:
    __tracebackhide__ = True
    for coroutine in filter(inspect.iscoroutine, args):
        coroutine.close()  # or Python would add a warning
    raise refuse(what, USE_HOST_LOOP_HINT)


def _init_real_loop(loop: Any, *args: Any, real: Any = asyncio.EventLoop.__init__, **options: Any) -> None:
    """Refuse one of asyncio's own loops on a host, because it could not wait for simulated sockets."""
    __tracebackhide__ = True
    if host_or_none() is not None:
        loop._closed = True  # its finalizer reads this
        _refuse_other_loop("a second event loop")
    real(loop, *args, **options)


def _as_completed(fs: Any, *, timeout: float | None = None, real: Any = asyncio.as_completed) -> Any:
    """Call `asyncio.as_completed`, but start the coroutines in an order chosen by the seed instead of by their
    addresses."""
    loop: Any = active.loop
    if loop is not None and not asyncio.isfuture(fs) and not asyncio.iscoroutine(fs):
        loop.rng.shuffle(awaitables := list(dict.fromkeys(fs)))
        fs = map(asyncio.ensure_future, awaitables)
    return real(fs, timeout=timeout)


def _record_logged_error(logger: logging.Logger, record: logging.LogRecord, real: Any = logging.Logger.handle) -> None:
    """Handle a log `record`, and keep its exception for the world's report if an asyncio host logs it at WARNING or
    above.

    Exceptions from the logger "asyncio" are not kept, because the loop has recorded them already. A record of an
    asyncio host is dropped entirely while the host is going down or the world is ending.
    """
    if (host := host_or_none()) is not None and host.on_asyncio:
        if active.dying or host.simulation.is_ending:
            return  # servers such as uvicorn also log the exceptions with which a world ends their tasks
        error = record.exc_info[1] if isinstance(record.exc_info, tuple) else None
        if error is not None and record.levelno >= logging.WARNING and logger.name != "asyncio":
            if any(map(_is_users_failed_assert, leaf_errors(error))):  # a web server logs it, and answers with 500
                host.fidelity_warnings.note_unhandled(error, host.simulation.clock.now)
            else:
                host.fidelity_warnings.note_error(error, host.simulation.clock.now, is_handled=True)
    real(logger, record)


def _is_users_failed_assert(error: BaseException) -> bool:
    return isinstance(error, AssertionError) and bool(user_lines(list(traceback.walk_tb(error.__traceback__))[-1:]))


all_host_loops: weakref.WeakKeyDictionary[Any, None] = weakref.WeakKeyDictionary()
"""The event loops of all asyncio hosts, oldest first, as a weak ordered set."""
_real_executor_shutdown = ThreadPoolExecutor.shutdown


def _shutdown_executor(executor: ThreadPoolExecutor, wait: bool = True, *, cancel_futures: bool = False) -> None:
    """Shut down `executor` and the `SimThreadPool` that holds its jobs. This replaces `ThreadPoolExecutor.shutdown`.

    A call from a host affects only that host's pool. A call from the test affects the pools of all hosts.
    """
    __tracebackhide__ = True
    _real_executor_shutdown(executor, wait, cancel_futures=cancel_futures)
    for loop in [] if active.dying else list(all_host_loops):
        host, pool = loop.host, loop.pools.get(executor)
        if pool is not None and host.loop is loop and host_or_none() in (host, host.simulation.test_host):
            if cancel_futures:
                pool.cancel_queued()
            if wait:
                pool.join(host)


patch_class_attribute(ThreadPoolExecutor, "shutdown", _shutdown_executor)
patch_function(asyncio.run)(partial(_refuse_other_loop, "asyncio.run()"))
patch_class_attribute(
    asyncio.Runner,
    "__init__",
    _dispatch_by_backend(asyncio.Runner.__init__, partial(_refuse_other_loop, "asyncio.run() or a Runner")),
)
patch_class_attribute(asyncio.EventLoop, "__init__", _init_real_loop)
patch_class_attribute(logging.Logger, "handle", _record_logged_error)
_patch_on_asyncio(asyncio.as_completed, _as_completed)
_patch_on_asyncio(asyncio.get_event_loop, asyncio.get_running_loop)  # a simulated thread is not the main one
# uvicorn would take Ctrl-C from pytest.
_patch_on_asyncio(signal.signal, lambda number, handler: signal.getsignal(number))
_patch_on_asyncio(trio.lowlevel.in_trio_run, lambda: active.loop is None)


# --- libraries
# -----------------------------------------------------------------------------------------------------------


def _anyio_patches(module: Any) -> Iterator[AttributePatch]:
    """Yield the patches that send anyio's thread calls to simulated threads.

    anyio has worker threads of its own, in which FastAPI runs handlers that are not `async`.
    """
    if (backend := getattr(module, "AsyncIOBackend", None)) is None:  # before anyio 4; its threads are refused
        return
    threads = ThreadPoolExecutor(1_000_000)  # only anyio's limiter counts

    def in_thread(loop: Any, function: Any, *args: Any) -> Any:
        __tracebackhide__ = True
        with module.claim_worker_thread(backend, loop):
            return function(*args)

    async def to_thread(func: Any, args: Any, abandon_on_cancel: bool = False, limiter: Any = None) -> Any:
        __tracebackhide__ = True
        await backend.checkpoint()
        async with limiter or backend.current_default_thread_limiter():
            with module.CancelScope(shield=not abandon_on_cancel):
                loop = asyncio.get_running_loop()
                return await loop.run_in_executor(threads, copy_context().run, in_thread, loop, func, *args)

    for name, stand_in in (("run_sync_in_worker_thread", to_thread), ("check_cancelled", lambda: None)):
        if hasattr(backend, name):
            yield backend, name, staticmethod(_dispatch_by_backend(getattr(backend, name), stand_in))
    yield module.CancelScope, "__hash__", seeded_hash


def _grpc_patches(module: Any) -> Iterator[AttributePatch]:
    instead = "its C code opens real sockets; use a transport in Python, such as asyncio's streams or HTTP"
    for cls in (*module.Channel.__subclasses__(), *module.Server.__subclasses__()):
        if cls.__module__.startswith("grpc."):
            yield cls, "__init__", refusing_stub(cls.__init__, "grpc.aio", instead)
    if hasattr(module, "init_grpc_aio"):
        yield module, "init_grpc_aio", refusing_stub(module.init_grpc_aio, "grpc.aio", instead)


def _uvloop_patches(module: Any) -> Iterator[AttributePatch]:
    refusal = partial(_refuse_other_loop, "uvloop")
    yield module.Loop, "__new__", staticmethod(_dispatch_by_backend(module.Loop.__new__, refusal))
    if hasattr(module, "run"):
        yield module, "run", _dispatch_by_backend(module.run, refusal)


LIBRARY_PATCHES: ModulePatches = {
    "anyio._backends._asyncio": _anyio_patches,
    "grpc.aio": _grpc_patches,
    "uvloop": _uvloop_patches,
}
