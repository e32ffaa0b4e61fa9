"""A simulated cluster among the hosts of a `World`, so that people can test their own service together with it.

The peers are on its hosts as in any world with TCP (`shardkv.tools.testkit.sim_cluster.tcp`). But cuts, conditions and
clocks are the world's, and clients are on its hosts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from random import Random
from typing import Literal

from shardkv.places import parse_peer_name
from shardkv.raftlog.net.access import Role
from shardkv.tools.common.cuts import links_between
from shardkv.tools.testkit.audit.results import AuditResults
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.invariants import InvariantMonitor
from shardkv.tools.testkit.sim_cluster.network import RELIABLE
from shardkv.tools.testkit.sim_cluster.tcp import TOKENS_BY_ROLE, PeerWorldHost, TcpHost, TcpNetwork
from shardkv.tools.testkit.sim_cluster.world import SimWorld
from shardkv.tools.testkit.world import Host, LinkConditions, World
from shardkv.tools.testkit.world.base.current import host_or_none, require_live_host

PACKET_LOSS_SHARE = 0.1
"""The share of packets that a cluster's fault `loss` drops. It is the same as for a world's fault `loss`."""


class NetworkAdapter(TcpNetwork):
    """The `TcpNetwork` of a cluster inside a user's `World`. Only peers have hosts of their own: a client is on the
    host that creates it. Cuts go through the world, which reports them and knows all hosts."""

    def __init__(self, tcp_world: World, rng: Random) -> None:
        super().__init__(tcp_world, rng)
        self._token = TOKENS_BY_ROLE[Role.ADMIN].text

    def _conditions_for_link(self, source: str, target: str, usual: LinkConditions) -> LinkConditions:
        return usual if self.conditions is RELIABLE else replace(usual, loss=max(usual.loss, PACKET_LOSS_SHARE))

    def _host_and_client_names(self) -> tuple[list[str], list[str]]:
        hosts = self.wire.net.hosts
        return sorted(hosts), sorted(name for name, host in hosts.items() if not isinstance(host, PeerWorldHost))

    def host(self, name: str) -> TcpHost:
        """See `SimNetwork.host`."""
        if parse_peer_name(name) is not None:
            return super().host(name)
        host = self.hosts[name] = TcpHost(name, self.wire.net.hosts[require_live_host().name], self.rng)
        return host

    def block(self, source: str, target: str) -> None:
        """See `SimNetwork.block`."""
        self.wire.net.block(source, target)

    def unblock(self, source: str, target: str) -> None:
        """See `SimNetwork.unblock`."""
        self.wire.net.unblock(source, target)

    def partition(self, *sides: Iterable[str], others: Literal["connected", "cut"] = "cut") -> None:
        """See `SimNetwork.partition`."""
        self.wire.net.partition(*sides, others=others)

    def isolate(self, name: str, others: Iterable[str] | None = None) -> None:
        """See `SimNetwork.isolate`."""
        self.wire.net.cut(links_between([name], self.wire.net.hosts if others is None else others))

    def rejoin(self, name: str) -> None:
        """See `SimNetwork.rejoin`."""
        self.wire.net.rejoin(name)

    def heal(self) -> None:
        """See `SimNetwork.heal`."""
        self.wire.net.heal()


class WorldAdapter(SimWorld):
    """A `SimWorld` backed by a `World`, so that simulated groups can run among that world's hosts."""

    def __init__(self, tcp_world: World) -> None:
        assert tcp_world._simulation.nursery is not None
        super().__init__(
            tcp_world.seed,
            tcp_world._simulation.nursery,
            NetworkAdapter(tcp_world, tcp_world.rng("cluster")),
            DiskConditions(),
        )
        self._tcp_world, self._fault_periods = tcp_world, tcp_world._fault_periods
        self._watch, self._audit = InvariantMonitor(), AuditResults()
        self.now = tcp_world.now

    def _has_had_random_faults(self) -> bool:
        # A `World` records a period only when it has ended, but lists its faults ahead of time.
        return super()._has_had_random_faults() or any(fault.begin_s <= self.now() for fault in self._tcp_world.faults)

    def note(self, text: str) -> None:
        """See `SimWorld.note`."""
        self._tcp_world.note(text)

    @contextmanager
    def cut(self, links: Iterable[tuple[str, str]]) -> Iterator[None]:
        """Like `SimWorld.cut`, but links that were already cut stay cut afterwards. The world's report has one line for
        all links."""
        new = self._tcp_world.net.cut(links)
        try:
            yield
        finally:
            self._tcp_world.net.mend(new)

    def _is_over(self) -> bool:
        # A `World` resumes its hosts before it cancels them.
        return super()._is_over() or self._tcp_world._at_end is not None

    def _machine(self, name: str) -> Host:
        host = self.net.hosts[name]
        assert isinstance(host, TcpHost)
        return host.machine

    def _clock(self, name: str) -> Callable[[], float]:
        return self._machine(name)._system.monotonic_s

    def _wall_ms(self, name: str) -> int:
        return max(0, int(self._machine(name)._system.wall_s() * 1000))


def sim_world_of(world: SimWorld | World) -> SimWorld:
    """Return the `SimWorld` in which to start groups: `world` itself, or the adapter of a `World`. Raises
    `RuntimeError` if that `World` is not currently running."""
    if not isinstance(world, World):
        return world
    if (host := host_or_none()) is None or host.simulation is not world._simulation:
        raise RuntimeError(
            "this world does not run: start peers in the test, which must get `world` as its own or a fixture's argument, "
            "or in the function that `world.run` gets. For real and simulated peers in one test, use shardkv_both"
        )
    if world._cluster_state is None:
        world._cluster_state = WorldAdapter(world)
    assert isinstance(world._cluster_state, WorldAdapter)
    return world._cluster_state
