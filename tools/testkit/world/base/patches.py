"""The patches that, inside of a world, replace the real clocks, randomness, sockets, threads and processes.

A *stand-in* is a function that replaces a real one. It checks its caller: programs on a simulated host get the
simulated behaviour, and all other code (another thread, or code that has kept a reference after the world has ended)
gets the real one. While a world runs, the stand-ins replace the real functions in all loaded modules but the
simulator's own, including where a module has imported one by name (`from os import read`). Clocks (`time_calls`), name
resolution and `os.urandom` are changed in place instead, and no class is replaced. A change in place alters the
function's hash, so a dictionary from before the world that has the function as a key does not find it.
"""

from __future__ import annotations

import _thread
import contextvars
import functools
import operator
import os
import pathlib._os  # type: ignore[import-not-found]
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import BuiltinFunctionType, LazyImportType, ModuleType
from typing import Any

import sniffio
import trio
import trio.testing

from shardkv.tools.common.user_code import SIMULATOR_PACKAGE
from shardkv.tools.testkit.world.base.cpython_patching import BuiltinRedirect, copy_builtin
from shardkv.tools.testkit.world.base.current import host_or_none, refuse
from shardkv.tools.testkit.world.base.latency import thread_function_name
from shardkv.tools.testkit.world.base.system import HostCoreState

OnHostReplacement = Callable[..., Any]

REPLACED_FUNCTIONS: dict[int, tuple[Any, Any]] = {}
"""The functions that a world replaces in all modules but the simulator's own. For the id of each real function: that
function, and its stand-in."""


def patch_function(real: Any, part: type = HostCoreState) -> Callable[[OnHostReplacement], OnHostReplacement]:
    """Return a decorator that registers a function as the replacement of `real` for programs on a simulated host.

    The replacement gets an extra first argument: the calling host's component of the class `part`.
    """

    def decorate(on_host: OnHostReplacement) -> OnHostReplacement:
        @functools.wraps(real)
        def stand_in(*args: Any, **kwargs: Any) -> Any:
            __tracebackhide__ = True  # an error in a program should be shown where the program is
            host = host_or_none()
            return real(*args, **kwargs) if host is None else on_host(host.parts[part], *args, **kwargs)

        REPLACED_FUNCTIONS[id(real)] = (real, stand_in)
        return on_host

    return decorate


BUILTIN_REDIRECTS: list[BuiltinRedirect] = []


def intercept(function: Any, on_host: OnHostReplacement, part: type = HostCoreState) -> None:
    """Register `on_host` to handle calls of the built-in `function` from a simulated host, through whatever reference
    they are made.

    It is called as `on_host(host, real, ...)`, where `host` is the host's component of the class `part`, and `real` is
    the unpatched function.
    """
    if not isinstance(function, BuiltinFunctionType):  # somebody has replaced it before us
        patch_function(function, part)(lambda host, *args, **kwargs: on_host(host, function, *args, **kwargs))
        return
    real = copy_builtin(function)

    def stand_in(*args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        host = host_or_none()
        return real(*args, **kwargs) if host is None else on_host(host.parts[part], real, *args, **kwargs)

    BUILTIN_REDIRECTS.append(BuiltinRedirect(function, stand_in))


_REPLACED_IN_CLASSES: list[tuple[type, str, Any]] = []


def patch_class_attribute(cls: type, name: str, stand_in: Any) -> None:
    """Register `stand_in` as the attribute `name` of the Python class `cls` while a world runs. The class itself is not
    replaced."""
    _REPLACED_IN_CLASSES.append((cls, name, stand_in))


# --- randomness ------------------------------------------------------------------------------------------------------

intercept(os.urandom, lambda host, real, size: host.rng.randbytes(size))
if hasattr(os, "getrandom"):  # not in a Python that was built for old systems
    intercept(os.getrandom, lambda host, real, size, flags=0: host.rng.randbytes(size))
patch_function(uuid.getnode)(lambda host: host.number | 0x0200_0000_0000)

_real_seed = random.Random.seed


@functools.wraps(_real_seed)
def _patched_random_seed(self: random.Random, a: Any = None, version: int = 2) -> None:
    host = host_or_none()
    if a is None and host is not None:
        a = host.rng.getrandbits(256)
    _real_seed(self, a, version)


patch_function(random.seed)(lambda host, a=None, version=2: _patched_random_seed(random._inst, a, version))


# --- threads and processes
# -----------------------------------------------------------------------------------------------


@patch_function(trio.to_thread.run_sync)
async def _to_thread_run_sync(
    host: HostCoreState,
    sync_fn: Callable[..., Any],
    *args: Any,
    thread_name: str | None = None,
    abandon_on_cancel: bool = False,
    limiter: trio.CapacityLimiter | None = None,
) -> Any:
    """Simulate `trio.to_thread.run_sync`: call `sync_fn` without a real thread, and then wait for the virtual time that
    it blocked."""
    await trio.lowlevel.checkpoint_if_cancelled()
    limiter = limiter or trio.to_thread.current_default_thread_limiter()
    thread = object()
    await limiter.acquire_on_behalf_of(thread)
    try:
        if waits_s := host.latency.thread_start_delay_s(sync_fn):
            with trio.CancelScope(shield=True):
                await trio.sleep(waits_s)
        if (watcher := host.simulation.threads) is not None:
            await watcher.before_call(host, thread_function_name(sync_fn), can_be_abandoned=abandon_on_cancel)
        host.latency.on_thread_start(sync_fn)
        context = contextvars.copy_context()
        context.run(sniffio.current_async_library_cvar.set, None)
        library, sniffio.thread_local.name = sniffio.thread_local.name, None
        host.latency.in_thread = True
        try:
            return context.run(sync_fn, *args)
        finally:
            host.latency.in_thread = False
            if watcher is not None:
                watcher.after_call(host)
            sniffio.thread_local.name = library
            slept_s, host.latency.asleep_s = host.latency.asleep_s, 0.0
            with trio.CancelScope(shield=not abandon_on_cancel):
                await trio.sleep(slept_s)
    finally:
        limiter.release_on_behalf_of(thread)


@patch_function(trio.from_thread.run_sync)
def _from_thread_run_sync(host: HostCoreState, fn: Callable[..., Any], *args: Any, trio_token: Any = None) -> Any:
    return fn(*args)


@patch_function(trio.from_thread.run)
def _from_thread_run(host: HostCoreState, afn: Callable[..., Any], *args: Any, trio_token: Any = None) -> Any:
    raise refuse("trio.from_thread.run()", "threads do not run beside Trio here; call only functions without async")


patch_function(trio.from_thread.check_cancelled)(lambda host: None)


@patch_function(trio.testing.wait_all_tasks_blocked)
async def _wait_until_idle(host: HostCoreState, cushion: float = 0.0) -> None:
    await host.simulation.clock.wait_until_idle()
    if cushion:
        await trio.sleep(cushion)


def refusing_stub(real: Callable[..., Any], what: str, instead: str) -> Callable[..., Any]:
    """Return a wrapper of `real` that raises `NotSimulated` on a simulated host, and calls `real` elsewhere.

    The error says that `what` is not possible, and gives the advice `instead`.
    """

    @functools.wraps(real)
    def stand_in(*args: Any, **kwargs: Any) -> Any:
        if host_or_none() is not None:
            raise refuse(what, instead)
        return real(*args, **kwargs)

    return stand_in


_NO_THREADS_HINT = (
    "use trio.to_thread.run_sync for work that ends and needs no socket, and a task for a loop or a server. "
    "If a library starts the thread, use an async one instead. "
    "To test only the files of a threaded program, call check_crashes(..., folder=tmp_path) outside of a world"
)
NO_PROCESSES_HINT = "run the other program as a host of its own, or start it before the world"
_function_to_refuse: Any
_THREAD_STARTERS = (_thread.start_new_thread, _thread.start_joinable_thread)
for _function_to_refuse in (*_THREAD_STARTERS, os.fork, os.forkpty, os.posix_spawn, os.posix_spawnp, os.system):
    _refusal_hint = _NO_THREADS_HINT if _function_to_refuse in _THREAD_STARTERS else NO_PROCESSES_HINT
    REPLACED_FUNCTIONS[id(_function_to_refuse)] = (
        _function_to_refuse,
        refusing_stub(_function_to_refuse, f"{_function_to_refuse.__name__}()", _refusal_hint),
    )
_function_to_refuse = trio.lowlevel.start_thread_soon  # it may have an idle thread, and start none
REPLACED_FUNCTIONS[id(_function_to_refuse)] = (
    _function_to_refuse,
    refusing_stub(_function_to_refuse, "a real thread", "write trio.to_thread.run_sync where it is called"),
)

REPLACED_ATTRIBUTES: tuple[tuple[Any, str, Any], ...] = (
    (random.Random, "seed", _patched_random_seed),
    (threading.Thread, "start", refusing_stub(threading.Thread.start, "a real thread", _NO_THREADS_HINT)),
    (subprocess.Popen, "__init__", refusing_stub(subprocess.Popen.__init__, "a real process", NO_PROCESSES_HINT)),
    *((shutil, name, False) for name in vars(shutil) if name.startswith("_USE_CP_")),  # it hides errors of these
    (shutil, "_HAS_FCOPYFILE", False),  # macOS would copy in C, unseen
    (pathlib._os, "_fcopyfile", None),
    (tempfile, "_name_sequence", None),
)
"""The attributes that a world replaces only in their owner, and not in all modules, as (owner, name, replacement)."""


# --- replacing
# -----------------------------------------------------------------------------------------------------------

_replaced_globals_by_module: dict[str, tuple[ModuleType, list[str]]] = {}
"""A cache for each scanned module, by name: the module, and those of its globals that refer to a replaced function. A
lazy import counts, because it may become one later."""
_scanned_modules: list[object] = []
"""The contents of `sys.modules` when `_globals_to_swap` was last computed."""
_globals_to_swap: list[tuple[ModuleType, str]] = []
"""The (module, global name) pairs, in all of `_scanned_modules`, that refer to a replaced function."""


def _swap_module_globals(table: dict[int, Any]) -> None:
    """In all loaded modules but the simulator's own, replace each global whose id is a key of `table` by the value
    there.

    The locations are cached, because each world does this twice, and most modules have nothing to replace.
    """
    modules = list(sys.modules.values())
    # A sweep runs thousands of worlds with the same modules, and this comparison needs no loop in Python.
    if len(modules) != len(_scanned_modules) or any(map(operator.is_not, modules, _scanned_modules, strict=False)):
        _globals_to_swap[:] = _references_to_swap(table)
        _scanned_modules[:] = modules
    for module, key in _globals_to_swap:
        if (found := table.get(id(vars(module).get(key)))) is not None:
            vars(module)[key] = found


def _references_to_swap(table: dict[int, Any]) -> Iterator[tuple[ModuleType, str]]:
    for name, module in list(sys.modules.items()):
        known = _replaced_globals_by_module.get(name)
        if known is None or known[0] is not module:
            if not isinstance(module, ModuleType) or name.startswith(SIMULATOR_PACKAGE):  # it keeps the real functions
                continue
            known = _replaced_globals_by_module[name] = (
                module,
                [
                    key
                    for key, value in list(vars(module).items())
                    if id(value) in table or type(value) is LazyImportType
                ],
            )
        for key in known[1]:
            yield module, key


def _rehash_os_supports() -> None:
    """Rebuild `os.supports_fd` and the similar sets, so that they contain the functions as they are currently patched.

    A function that is changed in place has a different hash, and a stand-in is a different object. Programs look them
    up in these sets, and take other code paths if they are missing.
    """
    stand_ins = {id(stand_in) for _, stand_in in REPLACED_FUNCTIONS.values()}
    for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks, os.supports_effective_ids):
        real = [function for function in functions if id(function) not in stand_ins]
        functions.clear()
        functions.update(real, (vars(os)[function.__name__] for function in real if id(function) in REPLACED_FUNCTIONS))


def setattr_with_undo(undo: ExitStack, owner: Any, name: str, stand_in: Any) -> None:
    """Set an attribute of a class or module until `undo` is closed."""
    before = vars(owner).get(name)
    setattr(owner, name, stand_in)
    undo.callback(delattr, owner, name) if before is None else undo.callback(setattr, owner, name, before)


@contextmanager
def _patch_classes_and_builtins() -> Iterator[None]:
    with ExitStack() as undo:
        for cls, name, stand_in in _REPLACED_IN_CLASSES:
            setattr_with_undo(undo, cls, name, stand_in)
        for redirect in BUILTIN_REDIRECTS:
            undo.enter_context(redirect)
        yield


@contextmanager
def apply_patches() -> Iterator[None]:
    """Install all registered stand-ins for the duration of the block, and restore the real functions afterwards."""
    there = {key: stand_in for key, (_, stand_in) in REPLACED_FUNCTIONS.items()}
    back = {id(stand_in): real for real, stand_in in REPLACED_FUNCTIONS.values()}
    kept = [(owner, name, getattr(owner, name)) for owner, name, _ in REPLACED_ATTRIBUTES]
    _swap_module_globals(there)
    for owner, attribute, stand_in in REPLACED_ATTRIBUTES:
        setattr(owner, attribute, stand_in)
    try:
        with _patch_classes_and_builtins():
            _rehash_os_supports()
            yield
    finally:
        for owner, attribute, real in kept:
            setattr(owner, attribute, real)
        _swap_module_globals(back)  # also in those that were loaded meanwhile
        _rehash_os_supports()
