"""The links between simulated hosts: how long a packet takes, whether it arrives at all, and which host has which
address."""

from __future__ import annotations

import errno
import ipaddress
import os
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING

from shardkv.tools.common.cuts import Link
from shardkv.tools.testkit.world.base.seeds import Trace
from shardkv.tools.testkit.world.base.virtual_time import VirtualClock

if TYPE_CHECKING:
    from shardkv.tools.testkit.world.net.ports import HostNetworkStack
    from shardkv.tools.testkit.world.net.sockets import Socket
    from shardkv.tools.testkit.world.net.tcp import TcpEndpoint

Address = tuple[str, int]
"""An IP address and a port. IPv4 addresses are never written as IPv6 ones here."""


@dataclass(frozen=True, slots=True)
class LinkConditions:
    """What a network does to packets that go from one host to another. Times in seconds, shares from 0 to 1.

    A lost TCP packet is sent again after 0.2 s, then after 0.4 s more and so on; the data behind it waits. A lost
    datagram is gone.
    """

    latency_s: tuple[float, float] = (0.0005, 0.002)
    """The shortest and the longest time that a packet takes. Each one has its own; TCP keeps them in order."""
    bytes_per_s: float = float("inf")
    """The bandwidth, which all connections in this direction share. Their data waits in one queue, in the order in
    which it was written, up to the size of each connection's buffers."""
    loss: float = 0.0
    """The share of packets that get lost."""
    duplicate: float = 0.0
    """The share of datagrams that arrive twice."""
    split: float = 0.1
    """The share of TCP writes that arrive in two pieces. A reader has to cope with that on any network. With 0, a sweep
    does not strike inside a write either."""


LOOPBACK_CONDITIONS = LinkConditions(latency_s=(0.00001, 0.00003), split=0.0)
"""The conditions for the packets that a host sends to itself."""


class Links:
    """The simulator's side of a network: the hosts' addresses, and the delay and loss of packets between them.

    The public `Network` inherits from this class, so the members that only the simulator uses have an underscore.
    """

    def __init__(self, rng: Random, clock: VirtualClock, trace: Trace, conditions: LinkConditions) -> None:
        self.conditions = conditions
        self.links: dict[Link, LinkConditions] = {}
        self._ports: dict[str, HostNetworkStack] = {}
        self._rng = rng
        self._clock = clock
        self._trace = trace
        self._sockets: dict[int, Socket] = {}
        """The open simulated sockets of all hosts, by file descriptor."""
        self._addresses: dict[str, HostNetworkStack] = {}
        self._busy_until: dict[Link, float] = {}
        self._carried: Counter[Link] = Counter()
        """The number of bytes that programs have written to TCP connections, by (source host, target host)."""
        self._failures_yield = True
        """Whether a call on a Trio socket that fails at once lets other tasks run first, as with a real socket."""
        self._adjust: Callable[[str, str, LinkConditions], LinkConditions] | None = None
        """A hook for a simulated cluster, which has faults of its own. It takes the names of the source and the target
        and their usual conditions, and returns the conditions to apply."""
        self._unreachable: set[str] = set()
        self._unresolvable: set[str] = set()
        """The names of the hosts for which DNS lookups currently fail."""
        self._packet_watchers: list[Callable[[TcpEndpoint, str, bool], None]] = []
        """Callbacks that run before and after each TCP packet arrives, and that may break the connection.

        Each gets the sending endpoint, a description of the moment, and whether a packet of an open connection is about
        to arrive.
        """
        self._fails_lookup: Callable[[HostNetworkStack, HostNetworkStack], bool] = lambda asker, target: False
        """A sweep sets this function, which decides whether one host's DNS lookup of another fails."""
        self._before_accept: Callable[[TcpEndpoint], None] = lambda client: None
        """Set by a sweep, which may break a connection that has just entered a listener's queue."""
        self._intercepts_data: Callable[[TcpEndpoint], bool] | None = None
        """A hook that a sweep sets. It gets the sender of data that is about to arrive, and returns whether it has
        stalled that data."""

    # --- packets -----------------------------------------------------------------------------------------------------

    def _reaches(self, source: HostNetworkStack, target: HostNetworkStack) -> bool:
        """Return whether no cut blocks packets from `source` to `target`. Here that is always true; only a `Network`
        has cuts."""
        return True

    def _has_no_route(self, source: HostNetworkStack, target: HostNetworkStack) -> bool:
        """Return whether packets between two different hosts have no route, because the test has made one of them
        unreachable."""
        return source is not target and not self._unreachable.isdisjoint((source.name, target.name))

    def _conditions_between(self, source: HostNetworkStack, target: HostNetworkStack) -> LinkConditions:
        """Return the current link conditions for packets from `source` to `target`."""
        if source is target:
            return LOOPBACK_CONDITIONS
        usual = self.links.get((source.name, target.name), self.conditions) if self.links else self.conditions
        return usual if self._adjust is None else self._adjust(source.name, target.name, usual)

    def _delay(self, source: HostNetworkStack, target: HostNetworkStack, size: int = 0) -> float:
        """Return the seconds until a packet of `size` bytes that is sent now arrives, and reserve its share of the
        link's bandwidth."""
        conditions = self._conditions_between(source, target)
        shortest, longest = conditions.latency_s
        taken = shortest + (longest - shortest) * self._rng.random()
        if source.latency.busy_until_s > self._clock.now:  # it is sent when the program's sync has ended
            taken += source.latency.busy_until_s - self._clock.now
        if conditions.bytes_per_s != float("inf"):
            key, now = (source.name, target.name), self._clock.now
            free = max(now, self._busy_until.get(key, 0.0)) + size / conditions.bytes_per_s
            self._busy_until[key] = free
            taken += free - now
        return taken

    def _drops_packet(self, source: HostNetworkStack, target: HostNetworkStack) -> bool:
        """Decide at random, by the link's loss rate, whether a packet from `source` to `target` is lost."""
        loss = self._conditions_between(source, target).loss
        return loss > 0.0 and self._rng.random() < loss

    # --- addresses ---------------------------------------------------------------------------------------------------

    def _add(self, host: HostNetworkStack) -> None:
        """Register a new host and its addresses. Raises `ValueError` if another host has one of them."""
        self._ports[host.name] = host
        for address in host.addresses:
            if address in self._addresses:
                raise ValueError(f"{self._addresses[address].name} has the address {address} already")
            self._addresses[address] = host

    def _next_address(self) -> str:
        """Return an unused IPv4 address for a new host."""
        number = len(self._ports) + 1
        while True:
            address = str(ipaddress.IPv4Address("10.0.0.0") + number)
            if address not in self._addresses:
                return address
            number += 1

    def _host_at(self, address: str, seen_from: HostNetworkStack) -> HostNetworkStack:
        """Return the host with the IP `address`, or `seen_from` for a loopback or wildcard address. Raises `OSError` if
        there is none."""
        if address in ("127.0.0.1", "::1", "0.0.0.0", "::") or address.startswith("127."):
            return seen_from
        host = self._addresses.get(address)
        if host is None:
            text = f"{os.strerror(errno.EHOSTUNREACH)}: no simulated host has the address {address}"
            raise OSError(errno.EHOSTUNREACH, text)
        return host
