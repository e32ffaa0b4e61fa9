"""The simulated `select.select` and `select.poll`. They can report the state of simulated sockets, but cannot wait for
them."""

from __future__ import annotations

import errno
import select
from collections.abc import Callable, Iterable
from typing import Any

from shardkv.tools.testkit.world.base.current import host_or_none, raise_os_error, refuse
from shardkv.tools.testkit.world.base.patches import patch_function
from shardkv.tools.testkit.world.base.system import HostCoreState
from shardkv.tools.testkit.world.base.time_calls import sleep_in_simulated_thread
from shardkv.tools.testkit.world.net.ports import HostNetworkStack
from shardkv.tools.testkit.world.net.sockets import FIRST_SIMULATED_FD

WAIT_READABLE_HINT = "use trio.lowlevel.wait_readable"
ALWAYS_REPORTED_EVENTS = select.POLLERR | select.POLLHUP | select.POLLNVAL

_real_select, _real_poll = select.select, select.poll


def _fileno(file: Any) -> int:
    return file if isinstance(file, int) else int(file.fileno())


def _poll_events(host: HostCoreState, fd: int) -> int:
    """Return the `poll` event mask of the simulated socket `fd`, or POLLNVAL if it is not open."""
    sock = host.part(HostNetworkStack).net._sockets.get(fd)
    return select.POLLNVAL if sock is None else sock.events()


def _wait_or_refuse(
    host: HostCoreState, what: str, fds: list[int], seconds: float | None, really: Callable[[], Any]
) -> Any:
    """Handle a `select` or `poll` on `fds` that has found nothing ready and wants to wait for `seconds`.

    Waiting for a simulated socket, or forever for nothing, raises `NotSimulated`. Real descriptors are waited for by
    calling `really`, whose result is returned. A timeout counts as a sleep.
    """
    if any(fd >= FIRST_SIMULATED_FD for fd in fds) or (seconds is None and not fds):
        raise refuse(f"waiting in {what}", f"it would stop all hosts; {WAIT_READABLE_HINT}")
    found = really() if fds else None
    if seconds is not None and not any(found or ()):
        sleep_in_simulated_thread(host, f"waiting {seconds:g} s in {what}", seconds, WAIT_READABLE_HINT)
    return found


@patch_function(select.select)
def _select(
    host: HostCoreState, read: Iterable[Any], write: Iterable[Any], odd: Iterable[Any], timeout: Any = None
) -> Any:
    asked = list(read), list(write), list(odd)
    real = [[file for file in files if _fileno(file) < FIRST_SIMULATED_FD] for files in asked]
    ready = _real_select(real[0], real[1], real[2], 0)
    masks = select.POLLIN | select.POLLHUP | select.POLLERR, select.POLLOUT | select.POLLERR, 0
    fds = [_fileno(file) for files in asked for file in files]
    events = {fd: _poll_events(host, fd) for fd in fds if fd >= FIRST_SIMULATED_FD}
    if select.POLLNVAL in events.values():
        raise_os_error(errno.EBADF)
    found = tuple(
        [file for file in files if file in really or events.get(_fileno(file), 0) & mask]
        for files, really, mask in zip(asked, ready, masks, strict=True)
    )
    if any(found) or timeout == 0:
        return found
    return _wait_or_refuse(host, "select()", fds, timeout, lambda: _real_select(*asked, timeout)) or found


class _Poll:
    """The simulated object that `select.poll()` returns, which accepts both simulated sockets and real descriptors."""

    def __init__(self) -> None:
        self._masks: dict[int, int] = {}

    def register(self, fd: Any, eventmask: int = select.POLLIN | select.POLLPRI | select.POLLOUT) -> None:
        """Watch `fd` for the events in `eventmask`."""
        self._masks[_fileno(fd)] = eventmask

    def modify(self, fd: Any, eventmask: int) -> None:
        """Change the events for which the registered `fd` is watched."""
        if _fileno(fd) not in self._masks:
            raise_os_error(errno.ENOENT)
        self.register(fd, eventmask)

    def unregister(self, fd: Any) -> None:
        """Stop watching `fd`."""
        del self._masks[_fileno(fd)]

    def poll(self, timeout: float | None = None) -> list[tuple[int, int]]:
        """Return (descriptor, events) for each ready descriptor. `timeout` is in milliseconds; waiting for a simulated
        socket is refused."""
        host, real, found = host_or_none(), _real_poll(), []
        for fd, mask in self._masks.items():
            if host is None or fd < FIRST_SIMULATED_FD:
                real.register(fd, mask)
            elif events := _poll_events(host, fd) & (mask | ALWAYS_REPORTED_EVENTS):
                found.append((fd, events))
        if host is None:
            return real.poll(timeout)
        found += real.poll(0)
        if found or timeout == 0:
            return found
        seconds = None if timeout is None or timeout < 0 else timeout / 1000
        return _wait_or_refuse(host, "poll()", list(self._masks), seconds, lambda: real.poll(timeout)) or found


patch_function(select.poll)(lambda host: _Poll())
