"""What programs get inside of a world instead of the real clocks, chance, sockets, threads and processes.

Each stand-in looks who calls: programs on a simulated host get simulated things, everybody else (another thread, or code
that has kept a name after the world has ended) gets the real ones. While a world is played, the stand-ins replace the real
functions in all loaded modules, also where a module has imported one by name (`from time import monotonic`).
"""

from __future__ import annotations

import _thread
import contextvars
import datetime
import functools
import os
import platform
import random
import socket
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import TYPE_CHECKING, Any

import sniffio
import trio
import trio.testing

from shardkv.tools.simnet.current import host_or_none, refuse
from shardkv.tools.simnet.sockets import FIRST_FD, RealSocket, Socket, TrioSocket, socket_pair

if TYPE_CHECKING:
    from shardkv.tools.simnet.host import Host

OURS = __name__.rpartition(".")[0]
"""Modules of this package keep the real things."""

OnHost = Callable[..., Any]

REPLACED: dict[int, tuple[Any, Any]] = {}
"""By the real thing's id: the real thing, and its stand-in."""


def stands_for(real: Any) -> Callable[[OnHost], OnHost]:
    """The function below replaces `real` for programs on a host, which is its first argument."""

    def decorate(on_host: OnHost) -> OnHost:
        @functools.wraps(real)
        def stand_in(*args: Any, **kwargs: Any) -> Any:
            __tracebackhide__ = True  # an error in a program should be shown where the program is
            host = host_or_none()
            return real(*args, **kwargs) if host is None else on_host(host, *args, **kwargs)

        REPLACED[id(real)] = (real, stand_in)
        return on_host

    return decorate


# --- clocks --------------------------------------------------------------------------------------------------------------

_clock: Any
for _clock in (time.monotonic, time.perf_counter, time.process_time, time.thread_time):
    stands_for(_clock)(lambda host: host._monotonic_s())
for _clock in (time.monotonic_ns, time.perf_counter_ns, time.process_time_ns, time.thread_time_ns):
    stands_for(_clock)(lambda host: int(host._monotonic_s() * 1e9))
stands_for(time.time)(lambda host: host._wall_s())
stands_for(time.time_ns)(lambda host: int(host._wall_s() * 1e9))


def _gettime(host: Host, clock: int) -> float:
    return host._wall_s() if clock == time.CLOCK_REALTIME else host._monotonic_s()


stands_for(time.clock_gettime)(_gettime)
stands_for(time.clock_gettime_ns)(lambda host, clock: int(_gettime(host, clock) * 1e9))

_localtime, _strftime, _asctime = time.localtime, time.strftime, time.asctime
for _clock in (time.localtime, time.gmtime, time.ctime):
    stands_for(_clock)(lambda host, s=None, real=_clock: real(host._wall_s() if s is None else s))
stands_for(time.strftime)(lambda host, form, t=None: _strftime(form, t or _localtime(host._wall_s())))
stands_for(time.asctime)(lambda host, t=None: _asctime(t or _localtime(host._wall_s())))


@stands_for(time.sleep)
def _sleep(host: Host, seconds: float) -> None:
    """In a function that Trio runs in a thread, the thread takes longer. Elsewhere it would stop the whole host."""
    if not host._in_thread:
        raise refuse(f"time.sleep({seconds:g}) outside of a thread", "use trio.sleep")
    host._asleep_s += seconds


class _Facade(type):
    """The class of `_DateTime` and `_Date`: they create and recognize objects of the real classes only."""

    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        real = cls.__mro__[1]
        return real(*args, **kwargs) if cls in (_DateTime, _Date) else super().__call__(*args, **kwargs)

    def __instancecheck__(cls, instance: Any) -> bool:
        return (
            isinstance(instance, cls.__mro__[1]) if cls in (_DateTime, _Date) else super().__instancecheck__(instance)
        )

    def __subclasscheck__(cls, subclass: type) -> bool:
        return (
            issubclass(subclass, cls.__mro__[1]) if cls in (_DateTime, _Date) else super().__subclasscheck__(subclass)
        )


class _DateTime(datetime.datetime, metaclass=_Facade):
    """`datetime.datetime` with the host's wall clock."""

    @classmethod
    def now(cls, tz: datetime.tzinfo | None = None) -> Any:
        """See `datetime.datetime`."""
        host = host_or_none()
        return real_datetime.now(tz) if host is None else real_datetime.fromtimestamp(host._wall_s(), tz)

    @classmethod
    def utcnow(cls) -> Any:
        """See `datetime.datetime`."""
        return cls.now(datetime.UTC).replace(tzinfo=None)

    @classmethod
    def today(cls) -> Any:
        """See `datetime.datetime`."""
        return cls.now()


class _Date(datetime.date, metaclass=_Facade):
    """`datetime.date` with the host's wall clock."""

    @classmethod
    def today(cls) -> Any:
        """See `datetime.date`."""
        return _DateTime.now().date()


real_datetime = datetime.datetime
REPLACED[id(datetime.datetime)] = (datetime.datetime, _DateTime)
REPLACED[id(datetime.date)] = (datetime.date, _Date)


# --- chance --------------------------------------------------------------------------------------------------------------

stands_for(os.urandom)(lambda host, size: host._rng.randbytes(size))
if hasattr(os, "getrandom"):  # not in a Python that was built for old systems
    stands_for(os.getrandom)(lambda host, size, flags=0: host._rng.randbytes(size))
stands_for(uuid.getnode)(lambda host: host._number | 0x0200_0000_0000)

_real_seed = random.Random.seed


@functools.wraps(_real_seed)
def _seed(self: random.Random, a: Any = None, version: int = 2) -> None:
    host = host_or_none()
    if a is None and host is not None:
        a = host._rng.getrandbits(256)
    _real_seed(self, a, version)


stands_for(random.seed)(lambda host, a=None, version=2: _seed(random._inst, a, version))


# --- the network ---------------------------------------------------------------------------------------------------------

REPLACED[id(socket.socket)] = (socket.socket, Socket)
stands_for(socket.socketpair)(lambda host, *args, **kwargs: socket_pair(*args, **kwargs))
stands_for(socket.getaddrinfo)(lambda host, *args, **kwargs: host._world._names.find(*args, **kwargs))
stands_for(socket.getnameinfo)(lambda host, address, flags: host._world._names.name_of(address, flags))
stands_for(socket.gethostname)(lambda host: host.name)
stands_for(platform.node)(lambda host: host.name)
stands_for(socket.gethostbyname)(lambda host, name: host._world._names.find(name, 0, socket.AF_INET)[0][4][0])
stands_for(socket.gethostbyaddr)(lambda host, ip: (host._world._names.name_of((ip, 0))[0], [], [ip]))


@stands_for(trio.socket.from_stdlib_socket)
def _from_stdlib_socket(host: Host, sock: socket.socket) -> Any:
    return TrioSocket(sock) if isinstance(sock, Socket) else real_from_stdlib_socket(sock)


real_from_stdlib_socket = trio.socket.from_stdlib_socket


@stands_for(trio.socket.socketpair)
def _trio_socketpair(host: Host, *args: Any, **kwargs: Any) -> tuple[TrioSocket, TrioSocket]:
    one, two = socket_pair(*args, **kwargs)
    return TrioSocket(one), TrioSocket(two)


def _socket_of(host: Host, sock: Any) -> Socket | None:
    """The simulated socket that is meant by itself or by its file descriptor."""
    return host._world._sockets.get(sock if isinstance(sock, int) else sock.fileno())


def _waiting(real: Callable[..., Any], name: str) -> None:
    async def on_host(host: Host, sock: Any) -> None:
        found = _socket_of(host, sock)
        await (real(sock) if found is None else getattr(found.waits, name)())

    stands_for(real)(on_host)


_waiting(trio.lowlevel.wait_readable, "wait_readable")
_waiting(trio.lowlevel.wait_writable, "wait_writable")


def of_descriptor(real: Callable[..., Any], name: str) -> OnHost:
    """`os.read` and the like on the descriptor of a simulated socket."""

    def on_host(host: Host, fd: int, *args: Any) -> Any:
        if fd < FIRST_FD:
            return real(fd, *args)
        found = host._world._sockets.get(fd)
        return getattr(found, name)(*args) if found else real(-1, *args)  # which raises the right error

    return stands_for(real)(on_host)


of_descriptor(os.read, "recv")
of_descriptor(os.close, "close")


class SocketFactory(trio.abc.SocketFactory):
    """What `trio.socket.socket` makes."""

    def socket(self, family: int = socket.AF_INET, type: int = socket.SOCK_STREAM, proto: int = 0) -> TrioSocket:
        """See `trio.abc.SocketFactory`."""
        return TrioSocket(Socket(family, type, proto))


# --- threads and processes -----------------------------------------------------------------------------------------------


@stands_for(trio.to_thread.run_sync)
async def _run_sync(
    host: Host,
    sync_fn: Callable[..., Any],
    *args: Any,
    thread_name: str | None = None,
    abandon_on_cancel: bool = False,
    limiter: trio.CapacityLimiter | None = None,
) -> Any:
    """Run the function at once. It takes the time that it sleeps."""
    await trio.lowlevel.checkpoint_if_cancelled()
    limiter = limiter or trio.to_thread.current_default_thread_limiter()
    thread = object()
    await limiter.acquire_on_behalf_of(thread)
    try:
        context = contextvars.copy_context()
        context.run(sniffio.current_async_library_cvar.set, None)
        library, sniffio.thread_local.name = sniffio.thread_local.name, None
        host._in_thread = True
        try:
            return context.run(sync_fn, *args)
        finally:
            host._in_thread = False
            sniffio.thread_local.name = library
            slept_s, host._asleep_s = host._asleep_s, 0.0
            with trio.CancelScope(shield=not abandon_on_cancel):
                await trio.sleep(slept_s)
    finally:
        limiter.release_on_behalf_of(thread)


@stands_for(trio.from_thread.run_sync)
def _back_in_trio(host: Host, fn: Callable[..., Any], *args: Any, trio_token: Any = None) -> Any:
    return fn(*args)


@stands_for(trio.from_thread.run)
def _await_from_thread(host: Host, afn: Callable[..., Any], *args: Any, trio_token: Any = None) -> Any:
    raise refuse("trio.from_thread.run()", "threads do not run beside Trio here; call only functions without async")


stands_for(trio.from_thread.check_cancelled)(lambda host: None)


@stands_for(trio.testing.wait_all_tasks_blocked)
async def _rest(host: Host, cushion: float = 0.0) -> None:
    await host._world._clock.rest()
    if cushion:
        await trio.sleep(cushion)


def _refused(real: Callable[..., Any], what: str, instead: str) -> Callable[..., Any]:
    @functools.wraps(real)
    def stand_in(*args: Any, **kwargs: Any) -> Any:
        if host_or_none() is not None:
            raise refuse(what, instead)
        return real(*args, **kwargs)

    return stand_in


_NO_THREADS = "use trio.to_thread.run_sync, or start the thread before the world"
_NO_PROCESSES = "run the other program as a host of its own, or start it before the world"
_start: Any
for _start in (_thread.start_new_thread, os.fork, os.forkpty, os.posix_spawn, os.posix_spawnp, os.system):
    _instead = _NO_THREADS if _start is _thread.start_new_thread else _NO_PROCESSES
    REPLACED[id(_start)] = (_start, _refused(_start, f"{_start.__name__}()", _instead))

ATTRIBUTES: tuple[tuple[Any, str, Any], ...] = (
    (random.Random, "seed", _seed),
    (threading.Thread, "start", _refused(threading.Thread.start, "a real thread", _NO_THREADS)),
    (subprocess.Popen, "__init__", _refused(subprocess.Popen.__init__, "a real process", _NO_PROCESSES)),
    (
        RealSocket,
        "__init__",
        _refused(RealSocket.__init__, "a real socket", "use socket.socket() as it is in the world"),
    ),
    (tempfile, "_name_sequence", None),
    (uuid, "_generate_time_safe", None),
    *((uuid, name, None) for name in vars(uuid) if name.startswith("_last_")),
)
"""What is replaced in one place: the owner, the attribute's name, the stand-in."""


# --- replacing -----------------------------------------------------------------------------------------------------------

_names: dict[str, tuple[ModuleType, list[str]]] = {}
"""For each module that was looked at: which of its names mean something that is replaced."""


def _modules() -> Iterator[tuple[str, ModuleType]]:
    for name, module in list(sys.modules.items()):
        if isinstance(module, ModuleType) and not name.startswith(OURS):
            yield name, module


def _exchange(module: ModuleType, names: list[str], table: dict[int, Any]) -> None:
    space = vars(module)
    for name in names:
        if (found := table.get(id(space.get(name)))) is not None:
            space[name] = found


@contextmanager
def in_place() -> Iterator[None]:
    """All stand-ins are in place, until the block ends."""
    there = {key: stand_in for key, (_, stand_in) in REPLACED.items()}
    back = {id(stand_in): real for real, stand_in in REPLACED.values()}
    kept = [(owner, name, getattr(owner, name)) for owner, name, _ in ATTRIBUTES]
    for name, module in _modules():
        if name not in _names or _names[name][0] is not module:
            _names[name] = (module, [key for key, value in list(vars(module).items()) if id(value) in there])
        _exchange(module, _names[name][1], there)
    for owner, attribute, stand_in in ATTRIBUTES:
        setattr(owner, attribute, stand_in)
    try:
        yield
    finally:
        for owner, attribute, real in kept:
            setattr(owner, attribute, real)
        for name, module in _modules():
            if name not in _names or _names[name][0] is not module:  # loaded meanwhile
                _names[name] = (module, [key for key, value in list(vars(module).items()) if id(value) in back])
            _exchange(module, _names[name][1], back)
