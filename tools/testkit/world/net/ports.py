"""A host as the network sees it: its addresses, its ports and its connections."""

from __future__ import annotations

import errno
import socket
from dataclasses import dataclass
from typing import Protocol

from shardkv.tools.testkit.world.base.current import raise_os_error
from shardkv.tools.testkit.world.base.system import HostCoreState
from shardkv.tools.testkit.world.net.links import Address, Links
from shardkv.tools.testkit.world.net.tcp import Listener, SocketOptions, TcpEndpoint
from shardkv.tools.testkit.world.net.udp import UdpPort
from shardkv.tools.testkit.world.net.waiting import WILDCARD_ADDRESSES

FIRST_EPHEMERAL_PORT = 32768
"""The lowest ephemeral port, from which ports are assigned to sockets that do not choose one."""
TIME_WAIT_S = 60.0
"""How long a port stays busy after a connection that this side has ended, unless SO_REUSEADDR is set."""


@dataclass(eq=False, slots=True)
class PortBinding:
    """A socket's binding to an address and port. `is_dual_stack` is true for a dual-stack IPv6 socket, which also
    receives IPv4 traffic."""

    address: Address
    options: SocketOptions
    is_dual_stack: bool
    user: Listener | UdpPort | None = None

    def covers(self, address: str) -> bool:
        """Return whether this binding receives what is sent to the IP `address`."""
        own = self.address[0]
        if own not in WILDCARD_ADDRESSES:
            return own == address
        return self.is_dual_stack or (":" in own) == (":" in address)

    def overlaps(self, other: PortBinding) -> bool:
        """Return whether this binding and `other` cover a common IP address."""
        return self.covers(other.address[0]) or other.covers(self.address[0])

    def can_share_port(self, other: PortBinding) -> bool:
        """Return whether this binding and `other` may use the same port: both have SO_REUSEPORT, or both have
        SO_REUSEADDR and neither listens."""

        def both_set(name: int) -> bool:
            option = (socket.SOL_SOCKET, name)
            return bool(self.options.get(option) and other.options.get(option))

        listens = isinstance(self.user, Listener) or isinstance(other.user, Listener)
        return both_set(socket.SO_REUSEPORT) or (not listens and both_set(socket.SO_REUSEADDR))


class SendHook(Protocol):
    """A hook that is called around each send of a host's programs, and may crash the host there."""

    def before_send(self) -> None:
        """Handle the moment just before a program hands a packet to the network."""

    def after_send(self) -> None:
        """Handle the moment just after a program has handed a packet to the network."""


class HostNetworkStack:
    """The network stack of one host: its IP addresses, its bound ports and its TCP connections."""

    def __init__(self, system: HostCoreState, net: Links, addresses: tuple[str, ...], watcher: SendHook) -> None:
        self.name, self.power, self.latency, self._rng = system.name, system.power, system.latency, system.rng
        self.net, self.addresses, self.watcher = net, addresses, watcher
        self.ends: dict[TcpEndpoint, None] = {}
        self.is_muted = False
        """Whether each TCP send would block, because the host was paused in the middle of a turn."""
        self.has_connected = self.has_listened = False
        """Whether the host has ever listened on a TCP port, or bound a fixed UDP port. With `has_connected` (it has
        addressed another host), this tells servers from clients."""
        self.last_accept_s = float("-inf")
        """The world time at which a program of the host last accepted a TCP connection."""
        self._bindings: dict[tuple[str, int], list[PortBinding]] = {}
        self._busy_ports: dict[int, float] = {}
        self._next_port = FIRST_EPHEMERAL_PORT

    def release_all(self) -> list[PortBinding]:
        """Unbind all ports because the host's programs are ending. Return the bindings, for `close` or
        `on_power_loss`."""
        bindings = [binding for bindings in self._bindings.values() for binding in bindings]
        self._bindings.clear()
        return bindings

    def close(self, bindings: list[PortBinding]) -> None:
        """Close all TCP connections and the sockets of `bindings`, as the kernel does for killed programs."""
        for end in list(self.ends):
            end.close()
        for binding in bindings:
            if binding.user is not None:
                binding.user.close()

    def on_power_loss(self, bindings: list[PortBinding], *, sent_arrives: bool) -> None:
        """Drop all connections and UDP ports without telling the other sides, because the host has lost power.

        `sent_arrives` says whether packets that were already sent still arrive. See `TcpEndpoint.on_power_loss`.
        """
        for end in self.ends:
            end.on_power_loss(sent_arrives=sent_arrives)
        for binding in bindings:
            if isinstance(binding.user, UdpPort):
                binding.user.close()
        self.ends.clear()
        self._busy_ports.clear()

    def bind_port(self, protocol: str, address: Address, options: SocketOptions, *, both: bool = False) -> PortBinding:
        """Bind a port; port 0 stands for any that is free. Raises `OSError`."""
        ip, port = address
        if ip not in WILDCARD_ADDRESSES and ip not in self.addresses and ip != "::1" and not ip.startswith("127."):
            raise_os_error(errno.EADDRNOTAVAIL)
        self.has_listened |= protocol == "udp" and port != 0
        port = port or self._free_port(protocol)
        binding = PortBinding((ip, port), options, both)
        self.check_port_free(protocol, binding)
        if protocol == "tcp" and not options.get((socket.SOL_SOCKET, socket.SO_REUSEADDR)) and self._is_busy(port):
            raise_os_error(errno.EADDRINUSE)
        self._bindings.setdefault((protocol, port), []).append(binding)
        return binding

    def check_port_free(self, protocol: str, binding: PortBinding) -> None:
        """Raise EADDRINUSE if the binding `binding` conflicts with that of another socket."""
        for other in self._bindings.get((protocol, binding.address[1]), ()):
            if other is not binding and other.overlaps(binding) and not other.can_share_port(binding):
                raise_os_error(errno.EADDRINUSE)

    def release(self, protocol: str, binding: PortBinding) -> None:
        """Unbind the port of `binding`, whose socket was closed."""
        bindings = self._bindings.get((protocol, binding.address[1]), [])
        if binding in bindings:
            bindings.remove(binding)

    def _free_port(self, protocol: str) -> int:
        while True:
            port = self._next_port
            self._next_port = port + 1 if port < 60999 else FIRST_EPHEMERAL_PORT
            if not self._bindings.get((protocol, port)):
                return port

    def free_tcp_port(self) -> int:
        """Return an unused ephemeral port for the local end of an outgoing TCP connection."""
        return self._free_port("tcp")

    def keep_port_busy(self, port: int) -> None:
        """Put a port into TIME_WAIT, after this side has ended a connection."""
        self._busy_ports[port] = self.net._clock.now + TIME_WAIT_S

    def _is_busy(self, port: int) -> bool:
        if self._busy_ports.get(port, 0.0) > self.net._clock.now:
            return True
        return any(end.local[1] == port for end in self.ends)

    def _bindings_at(self, protocol: str, address: Address) -> list[PortBinding]:
        bindings = [binding for binding in self._bindings.get((protocol, address[1]), ()) if binding.covers(address[0])]
        exact = [binding for binding in bindings if binding.address[0] == address[0]]
        return exact or bindings

    def listener_at(self, address: Address) -> Listener | None:
        """Return the listener that gets a connection to `address`, or None. If several share it (SO_REUSEPORT), one is
        chosen at random."""
        listeners = [
            binding.user for binding in self._bindings_at("tcp", address) if isinstance(binding.user, Listener)
        ]
        if not listeners:
            return None
        return listeners[0] if len(listeners) == 1 else self._rng.choice(listeners)

    def udp_port_at(self, address: Address) -> UdpPort | None:
        """Return the UDP socket that receives a datagram sent to `address`, or None."""
        found = [binding.user for binding in self._bindings_at("udp", address) if isinstance(binding.user, UdpPort)]
        return found[-1] if found else None

    def source_address_for(self, target: str) -> str:
        """Return the source IP address of this host's packets to the IP address `target`. Raises ENETUNREACH if it has
        none of that family."""
        if target.startswith("127.") or target in ("::1", *WILDCARD_ADDRESSES):
            return "::1" if ":" in target else "127.0.0.1"
        if target in self.addresses:
            return target
        same_kind = [address for address in self.addresses if (":" in address) == (":" in target)]
        return same_kind[0] if same_kind else raise_os_error(errno.ENETUNREACH)
