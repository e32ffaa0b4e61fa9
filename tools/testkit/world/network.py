"""The network as a test sees it: hosts by their names, cuts between them, and faults of their connections."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random
from typing import Literal

from shardkv.tools.common.cuts import CutLinks, Link, describe, links_between, partition_links
from shardkv.tools.testkit.world.base.seeds import Trace
from shardkv.tools.testkit.world.base.virtual_time import VirtualClock
from shardkv.tools.testkit.world.host import Host
from shardkv.tools.testkit.world.net import connection_faults
from shardkv.tools.testkit.world.net.links import LinkConditions, Links
from shardkv.tools.testkit.world.net.ports import HostNetworkStack
from shardkv.tools.testkit.world.net.tcp import TcpEndpoint

CUT_ENDED_NOTE_PREFIX = "this cut ends: "


class Network(Links):
    """All links. Hosts are given by their names; a name that is no host raises `ValueError`.

    `conditions` hold for every pair of hosts that has none of its own in `links`, where a key is (source, target).
    """

    def __init__(
        self,
        rng: Random,
        clock: VirtualClock,
        trace: Trace,
        conditions: LinkConditions,
        note: Callable[[str], None] = lambda text: None,
    ) -> None:
        super().__init__(rng, clock, trace, conditions)
        self.hosts: dict[str, Host] = {}
        self._blocked = CutLinks()
        self._note = note
        self._has_broken = False
        """Whether a connection fault has actually hit a connection yet."""

    def cut(self, links: Iterable[Link]) -> set[Link]:
        """Let nothing pass on these links, each from one host to another. Returns those that were open, for `mend`."""
        new = self._blocked.cut(
            (self._check_host_name(source), self._check_host_name(target)) for source, target in links
        )
        if new:
            self._note(f"cut: {describe(new)}")
        return new

    def mend(self, links: Iterable[Link]) -> None:
        """Open these links again."""
        if closed := self._blocked.mend(
            (self._check_host_name(source), self._check_host_name(target)) for source, target in links
        ):
            self._note(f"{CUT_ENDED_NOTE_PREFIX}{describe(closed)}")

    def block(self, source: str, target: str) -> None:
        """Packets from one host to another disappear. The other direction stays as it is."""
        self.cut([(source, target)])

    def unblock(self, source: str, target: str) -> None:
        """Let packets from one host to another pass again."""
        self.mend([(source, target)])

    def isolate(self, name: str) -> None:
        """Cut a host off from all hosts that exist now, in both directions."""
        self.cut(links_between([self._check_host_name(name)], self.hosts))
        self._blocked.isolated[name] = frozenset(self.hosts)

    def rejoin(self, name: str) -> None:
        """Remove all cuts between a host and others, and end its `make_unreachable` and `fail_lookups`."""
        self.mend(self._blocked.of_host(self._check_host_name(name)))
        self._end_unreachable(name)
        self._end_failing_lookups(name)

    def partition(self, *sides: Iterable[str], others: Literal["connected", "cut"] = "connected") -> None:
        """Cut the links between hosts of different sides. Earlier cuts end.

        A host that is on no side, such as the test's own, still reaches all. With `others="cut"` it reaches nobody.
        """
        links = partition_links(map(self._check_host_names, sides), self.hosts, others)
        self._blocked.clear()
        self.cut(links)

    def heal(self) -> None:
        """Remove all cuts, and end each `make_unreachable` and `fail_lookups`."""
        self.mend(set(self._blocked))
        for name in self.hosts:
            self._end_unreachable(name)
            self._end_failing_lookups(name)

    def reset(self, name: str, other: str | None = None) -> int:
        """Reset the open TCP connections to and from a host, or only those with `other`. Returns how many there were.

        Both sides get an error, usually `ConnectionResetError`, and the data on its way is lost. A host's connections
        to itself are spared. An attempt to connect that is under way is refused.
        """
        return self._break_all("reset", name, other)

    def silence(self, name: str, other: str | None = None, *, full_buffers: bool = False) -> int:
        """Drop all further packets of the open TCP connections to and from a host, or only of those with `other`.
        Returns how many there were. New connections work.

        With `full_buffers`, neither side has room to write any more. In the end, TCP then times out even for a side
        that only reads.
        """
        return self._break_all("clogged-links" if full_buffers else "silent-links", name, other)

    def make_unreachable(self, name: str) -> None:
        """Fail the open and new TCP connections to and from a host with `EHOSTUNREACH`, and drop its datagrams, until
        `rejoin` or `heal`."""
        self._unreachable.add(self._check_host_name(name))
        self._note(f"{name} is unreachable")
        self._break_all("unreachable", name)

    def fail_lookups(self, name: str) -> None:
        """Raise `socket.gaierror` in other hosts that look up this host's name, until `rejoin` or `heal`."""
        self._unresolvable.add(self._check_host_name(name))
        self._note(f"lookups of {name} fail")

    def _end_unreachable(self, name: str) -> None:
        if name in self._unreachable:
            self._unreachable.remove(name)
            self._note(f"{name} is reachable again")

    def _end_failing_lookups(self, name: str) -> None:
        if name in self._unresolvable:
            self._unresolvable.remove(name)
            self._note(f"lookups of {name} work again")

    def _break_all(self, kind: str, name: str, other: str | None = None) -> int:
        """Apply the fault `kind` to each open connection of the host `name`, or only to those with `other`. Return how
        many there were.

        A connection counts even if only one side still has it.
        """
        names, found = set(self._check_host_names([name, other or name])), dict[TcpEndpoint, None]()
        for end in (end for host in self._ports.values() for end in host.ends):
            pair = {end.host.name, end.remote_host.name}
            is_chosen = name in pair if other is None else names == pair
            if is_chosen and connection_faults.can_break(end, kind) and end.peer not in found:
                found[end] = None
        for end in found:
            self._break(end, kind)
        return len(found)

    def _break(self, end: TcpEndpoint, kind: str) -> None:
        self._has_broken = True
        self._note(connection_faults.describe_break(end, kind))
        connection_faults.break_connection(end, kind)

    def reaches(self, source: Host, target: Host) -> bool:
        """Return whether packets from `source` to `target` are currently not blocked by a cut."""
        return not self._blocked or self._blocked.passes(source.name, target.name)

    def _reaches(self, source: HostNetworkStack, target: HostNetworkStack) -> bool:
        if self._unreachable and self._has_no_route(source, target):
            return False
        return self.reaches(self.hosts[source.name], self.hosts[target.name])  # a test may have replaced that method

    def _blackhole(self, source: str, target: str) -> None:
        """Make the open connections silently discard all data from the host `source` to `target`. New connections still
        work.

        Neither kernel notices, as behind a proxy that has lost its far side.
        """
        self._note(f"the connections from {source} to {target} swallow their bytes")
        for end in self.hosts[self._check_host_name(source)]._ports.ends:
            if end.peer is not None and end.peer.host.name == self._check_host_name(target):
                end.swallowed = True

    def _check_host_name(self, name: str) -> str:
        if name not in self.hosts:
            hint = "" if isinstance(name, str) else ". Give a host's name, not the host"
            raise ValueError(f"no host is called {name!r}; there are {', '.join(self.hosts)}{hint}")
        return name

    def _check_host_names(self, names: Iterable[str]) -> list[str]:
        return [self._check_host_name(name) for name in ([names] if isinstance(names, str) else names)]

    def _check_links(self) -> None:
        """Raise `ValueError` if `links` names a host that does not exist.

        This is called when the world ends, because `links` may be set before their hosts are created.
        """
        for link in self.links:
            self._check_host_names(link)
