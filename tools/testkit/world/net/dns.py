"""Name resolution in a simulated world: a host's name is its domain name."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterator
from typing import Any, NoReturn

import trio

from shardkv.tools.testkit.world.base.current import require_live_host
from shardkv.tools.testkit.world.net.links import Links
from shardkv.tools.testkit.world.net.ports import HostNetworkStack

ADDRINFO_SOCKET_KINDS = (
    (socket.SOCK_STREAM, socket.IPPROTO_TCP),
    (socket.SOCK_DGRAM, socket.IPPROTO_UDP),
    (socket.SOCK_RAW, 0),
)
"""The (socket type, protocol) pairs that `getaddrinfo` returns for each address."""


def _decode_name(name: str | bytes | None) -> str | None:
    return name.decode("ascii") if isinstance(name, bytes | bytearray) else name


def _raise_unknown_host(name: str, known: list[str]) -> NoReturn:
    text = f"Name or service not known: no simulated host is called {name!r}; there are {', '.join(known)}"
    raise socket.gaierror(socket.EAI_NONAME, text)


class SimResolver(trio.abc.HostnameResolver):
    """The DNS resolver of a world. It resolves the names of simulated hosts, for Trio and for the module `socket`."""

    def __init__(self, net: Links) -> None:
        self.net = net

    def resolve(
        self,
        host: str | bytes | None,
        port: str | bytes | int | None,
        family: int = 0,
        type: int = 0,
        proto: int = 0,
        flags: int = 0,
    ) -> list[tuple[Any, ...]]:
        """Look up a simulated host at once, with the arguments, results and errors of `socket.getaddrinfo`."""
        number = _port_number(_decode_name(port) if not isinstance(port, int) else port)
        found = []
        for ip in self._addresses(_decode_name(host), family, flags):
            kind_of_address = socket.AF_INET6 if ":" in ip else socket.AF_INET
            if family == socket.AF_INET6 and kind_of_address is socket.AF_INET and flags & socket.AI_V4MAPPED:
                ip, kind_of_address = f"::ffff:{ip}", socket.AF_INET6
            if family not in (0, kind_of_address):
                continue
            address: Any = (ip, number, 0, 0) if kind_of_address is socket.AF_INET6 else (ip, number)
            for kind, protocol in ADDRINFO_SOCKET_KINDS:
                if type in (0, kind) and proto in (0, protocol):
                    found.append((kind_of_address, kind, protocol, "", address))
        if not found:
            raise socket.gaierror(socket.EAI_ADDRFAMILY, "Address family for hostname not supported")
        return found

    def _addresses(self, name: str | None, family: int, flags: int) -> Iterator[str]:
        here = require_live_host().part(HostNetworkStack)
        if not name:
            has_ipv6 = family == socket.AF_INET6 or any(":" in address for address in here.addresses)
            anywhere = ("0.0.0.0", "::") if flags & socket.AI_PASSIVE else ("127.0.0.1", "::1")
            yield from anywhere[family == socket.AF_INET6 : 1 + has_ipv6]
            return
        try:
            yield str(ipaddress.ip_address(name.partition("%")[0]))
            return
        except ValueError:
            if flags & socket.AI_NUMERICHOST:
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known") from None
        name = name.rstrip(".").lower()
        if name == "localhost":
            yield "::1" if family == socket.AF_INET6 else "127.0.0.1"
            return
        host = next((host for host in self.net._ports.values() if host.name.lower() == name), None)
        if host and host is not here and (host.name in self.net._unresolvable or self.net._fails_lookup(here, host)):
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        yield from host.addresses if host else _raise_unknown_host(name, list(self.net._ports))

    def reverse_lookup(self, address: Any, flags: int = 0) -> tuple[str, str]:
        """Return the host name and the port of `address` at once, as `socket.getnameinfo` does. The port is always a
        number, never the name of a service."""
        ip = self.resolve(address[0], 0, flags=socket.AI_NUMERICHOST)[0][4][0]
        host = self.net._addresses.get(ip)
        name = None if host is None else host.name
        if ip in ("127.0.0.1", "::1"):
            name = "localhost"
        if flags & socket.NI_NAMEREQD and (name is None or flags & socket.NI_NUMERICHOST):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return (ip if name is None or flags & socket.NI_NUMERICHOST else name), str(address[1])

    async def getaddrinfo(
        self, host: Any, port: Any, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0
    ) -> Any:
        """Look up a simulated host for Trio. This takes the virtual time of a network round trip, or for "localhost"
        that of a loopback packet."""
        here = require_live_host().part(HostNetworkStack)
        await trio.sleep(self.net._delay(here, here) if host == b"localhost" else 2 * self.net.conditions.latency_s[0])
        return self.resolve(host, port, family, type, proto, flags)

    async def getnameinfo(self, sockaddr: Any, flags: int) -> tuple[str, str]:
        """Return the host name and the port of `sockaddr` for Trio. This takes the virtual time of a network round
        trip."""
        await trio.sleep(2 * self.net.conditions.latency_s[0])
        return self.reverse_lookup(sockaddr, flags)


def _port_number(port: str | int | None) -> int:
    if port is None or isinstance(port, int):
        return port or 0
    try:
        return int(port) if port.isdigit() else socket.getservbyname(port)
    except OSError:
        raise socket.gaierror(socket.EAI_SERVICE, "Servname not supported for ai_socktype") from None
