"""Python's and Trio's calls that make sockets, look up names or take descriptors, as programs on simulated hosts see
them."""

from __future__ import annotations

import _socket
import os
import platform
import socket
from collections.abc import Callable
from typing import Any

import trio

from shardkv.tools.testkit.world.base.current import host_or_none
from shardkv.tools.testkit.world.base.patches import (
    OnHostReplacement,
    intercept,
    patch_class_attribute,
    patch_function,
    refusing_stub,
)
from shardkv.tools.testkit.world.base.system import HostCoreState
from shardkv.tools.testkit.world.net.dns import SimResolver
from shardkv.tools.testkit.world.net.ports import HostNetworkStack
from shardkv.tools.testkit.world.net.sockets import FIRST_SIMULATED_FD, RealSocket, Socket, TrioSocket, socket_pair


def _resolver(host: HostCoreState) -> SimResolver:
    return SimResolver(host.part(HostNetworkStack).net)


def _new_socket(cls: Any, *args: Any, **kwargs: Any) -> Any:
    """Replace `socket.socket.__new__`, so that `socket.socket()` creates a simulated `Socket` on a host."""
    return _socket.socket.__new__(Socket if cls is RealSocket and host_or_none() else cls)


def _host_by_name(host: HostCoreState, name: str) -> tuple[str, list[str], list[str]]:
    found = _resolver(host).resolve(name, 0, socket.AF_INET, socket.SOCK_STREAM)
    return name, [], [entry[4][0] for entry in found]


def _host_by_address(host: HostCoreState, name: str) -> tuple[str, list[str], list[str]]:
    try:
        ip = _resolver(host).resolve(name, 0)[0][4][0]
        return _resolver(host).reverse_lookup((ip, 0), socket.NI_NAMEREQD)[0], [], [ip]
    except socket.gaierror as error:
        raise socket.herror(1, f"Unknown host: {name}") from error


patch_class_attribute(RealSocket, "__new__", staticmethod(_new_socket))
patch_class_attribute(
    RealSocket,
    "__init__",
    refusing_stub(RealSocket.__init__, "a real socket", "use socket.socket() as it is in the world"),
)
patch_function(socket.socketpair)(lambda host, *args, **kwargs: socket_pair(*args, **kwargs))
intercept(_socket.getaddrinfo, lambda host, real, *args, **kwargs: _resolver(host).resolve(*args, **kwargs))
intercept(socket.getnameinfo, lambda host, real, address, flags: _resolver(host).reverse_lookup(address, flags))
intercept(socket.gethostname, lambda host, real: host.name)
intercept(socket.gethostbyname, lambda host, real, name: _host_by_name(host, name)[2][0])
intercept(socket.gethostbyname_ex, lambda host, real, name: _host_by_name(host, name))
intercept(socket.gethostbyaddr, lambda host, real, name: _host_by_address(host, name))
patch_function(platform.node)(lambda host: host.name)


@patch_function(trio.socket.from_stdlib_socket)
def _from_stdlib_socket(host: HostCoreState, sock: socket.socket) -> Any:
    return TrioSocket(sock) if isinstance(sock, Socket) else real_from_stdlib_socket(sock)


real_from_stdlib_socket = trio.socket.from_stdlib_socket


@patch_function(trio.socket.socketpair)
def _trio_socketpair(host: HostCoreState, *args: Any, **kwargs: Any) -> tuple[TrioSocket, TrioSocket]:
    one, two = socket_pair(*args, **kwargs)
    return TrioSocket(one), TrioSocket(two)


def _socket_of(host: HostCoreState, sock: Any) -> Socket | None:
    """Return the simulated socket for `sock`, which is a socket object or a descriptor, or None if it is not
    simulated."""
    return host.part(HostNetworkStack).net._sockets.get(sock if isinstance(sock, int) else sock.fileno())


def _patch_trio_socket_wait(real: Callable[..., Any], name: str) -> None:
    async def on_host(host: HostCoreState, sock: Any) -> None:
        found = _socket_of(host, sock)
        await (real(sock) if found is None else getattr(found.waits, name)())

    patch_function(real)(on_host)


_patch_trio_socket_wait(trio.lowlevel.wait_readable, "wait_readable")
_patch_trio_socket_wait(trio.lowlevel.wait_writable, "wait_writable")
_real_notify_closing = trio.lowlevel.notify_closing


@patch_function(trio.lowlevel.notify_closing)
def _notify_closing(host: HostCoreState, sock: Any) -> None:
    found = _socket_of(host, sock)
    _real_notify_closing(sock) if found is None else found.waits.wake_for_close()


def _patch_fd_call(real: Callable[..., Any], name: str) -> OnHostReplacement:
    """Patch `real`, such as `os.read`, to call the socket's method `name` if it is given the descriptor of a simulated
    socket."""

    def on_host(host: HostCoreState, fd: int, *args: Any) -> Any:
        if fd < FIRST_SIMULATED_FD:
            return real(fd, *args)
        found = host.part(HostNetworkStack).net._sockets.get(fd)
        return getattr(found, name)(*args) if found else real(-1, *args)  # which raises the right error

    return patch_function(real)(on_host)


_patch_fd_call(os.read, "recv")
write_to_socket = _patch_fd_call(os.write, "send")
_patch_fd_call(os.close, "close")
_patch_fd_call(os.readinto, "recv_into")


class SocketFactory(trio.abc.SocketFactory):
    """The factory through which `trio.socket.socket` creates simulated sockets in a world."""

    def socket(self, family: int = socket.AF_INET, type: int = socket.SOCK_STREAM, proto: int = 0) -> TrioSocket:
        """Return a new simulated Trio socket on the calling host."""
        return TrioSocket(Socket(family, type, proto))
