"""A simulated cluster among the hosts of a `World`, so that people can test their own service together with it.

Each peer has a machine of that world, and talks TCP there (`shardkv.tools.sim.tcp`). Cuts, conditions and clocks are the
world's. What happens to a machine happens to its peer, and the other way round.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from random import Random
from typing import Any, Literal

import trio

from shardkv.places import split_name
from shardkv.raftlog.net.access import Role
from shardkv.tools.cuts import between
from shardkv.tools.sim.disk import DiskConditions
from shardkv.tools.sim.network import RELIABLE, SimHost, SimNetwork
from shardkv.tools.sim.tcp import PORT, TOKENS, TcpCaller, TcpHost, TcpPeers
from shardkv.tools.sim.watch import Watch
from shardkv.tools.sim.world import SimWorld
from shardkv.tools.simnet import Host, LinkConditions, World
from shardkv.tools.simnet.current import host_or_none, this_host

LOSS = 0.1
"""The share of packets that the fault `loss` of a cluster loses, like that of a world."""


class PeerMachine(Host):
    """The machine of a peer. It tells the peer what happens to it, unless the peer is the cause."""

    peer: PeerHost | None = None
    _agreeing = False

    @contextmanager
    def agreeing(self) -> Iterator[bool]:
        """While one of the two follows the other. Gives False if that is under way already."""
        before, self._agreeing = self._agreeing, True
        try:
            yield not before
        finally:
            self._agreeing = before

    def _becomes(self, state: str, text: str) -> None:
        super()._becomes(state, text)
        with self.agreeing() as first:
            if first and self.peer is not None:
                self.peer.follow(state)


class PeerHost(TcpHost):
    """A peer from one start to its end."""

    machine: PeerMachine

    def follow(self, state: str) -> None:
        """Its machine is "up", "paused", "killed" or "off" now."""
        if state == "paused":
            SimHost.pause(self)
        elif state != "up":
            self._crash_peer()
        elif self.alive:
            SimHost.resume(self)
        else:
            self._start_peer()

    async def _run(self, program: Callable[[], Awaitable[Any]]) -> None:
        """The machine may have gone down and started again before the program's first turn."""

        async def unless_dead() -> None:
            if self.alive:
                await program()

        await super()._run(unless_dead)

    def died(self) -> None:
        """See `SimHost.died`."""
        with self.machine.agreeing() as first:
            if first:
                super().died()


class JoinedNetwork(SimNetwork):
    """See `SimNetwork`. Only peers have hosts of their own: a client is on the host that makes it."""

    def __init__(self, wire: World, rng: Random) -> None:
        super().__init__(rng)
        self.pump = trio.lowlevel.checkpoint  # the wire has one
        self.wire = wire
        self._token = TOKENS[Role.ADMIN].text
        self._usual = wire.net._between
        wire.net._between = self._between  # type: ignore[method-assign]

    def _between(self, source: Host, target: Host) -> LinkConditions:
        usual = self._usual(source, target)
        return usual if self.conditions is RELIABLE or source is target else replace(usual, loss=max(usual.loss, LOSS))

    def _address(self, name: str) -> str:
        return f"{name}:{PORT}"

    def _everybody(self) -> tuple[list[str], list[str]]:
        hosts = self.wire.net.hosts
        return sorted(hosts), sorted(name for name, host in hosts.items() if not isinstance(host, PeerMachine))

    def host(self, name: str) -> SimHost:
        """See `SimNetwork.host`."""
        if split_name(name) is None:
            self.hosts[name] = TcpHost(name, this_host(), self.rng)
            return self.hosts[name]
        machine = self.wire.net.hosts.get(name)
        if not isinstance(machine, PeerMachine):
            machine = self.wire._new_host(name, (), PeerMachine)
        self.crash(name)
        with machine.agreeing():
            machine.start()
        host = machine.peer = self.hosts[name] = PeerHost(name, machine, self.rng)
        if machine.paused:
            SimHost.pause(host)
        return host

    def transport(self, host: SimHost, gid: int, names: dict[int, str]) -> Any:
        """See `SimNetwork.transport`."""
        assert isinstance(host, TcpHost)
        return TcpPeers(host, gid, names, self.rng)

    def rpc(self, host: SimHost) -> Any:
        """See `SimNetwork.rpc`."""
        assert isinstance(host, TcpHost)
        return TcpCaller(host)

    # --- cuts --------------------------------------------------------------------------------------------------------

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
        self.wire.net.cut(between([name], self.wire.net.hosts if others is None else others))

    def rejoin(self, name: str) -> None:
        """See `SimNetwork.rejoin`."""
        self.wire.net.rejoin(name)

    def heal(self) -> None:
        """See `SimNetwork.heal`."""
        self.wire.net.heal()

    def reaches(self, source: str, target: str) -> bool:
        """See `SimNetwork.reaches`."""
        return (source, target) not in self.wire.net._blocked


class JoinedWorld(SimWorld):
    """What the groups of a cluster see of a `World`."""

    def __init__(self, wire: World) -> None:
        assert wire._nursery is not None
        super().__init__(wire.seed, wire._nursery, JoinedNetwork(wire, wire.rng("cluster")), DiskConditions())
        self._wire = wire
        self._watch = Watch()
        self.now = wire.now

    def note(self, text: str) -> None:
        """See `SimWorld.note`."""
        self._wire.note(text)

    @contextmanager
    def cut(self, links: Iterable[tuple[str, str]]) -> Iterator[None]:
        """See `SimWorld.cut`. The world's report has one line for all links."""
        new = self._wire.net.cut(links)
        try:
            yield
        finally:
            self._wire.net.mend(new)

    def _machine(self, name: str) -> Host:
        host = self.net.hosts[name]
        assert isinstance(host, TcpHost)
        return host.machine

    def _clock(self, name: str) -> Callable[[], float]:
        return self._machine(name)._monotonic_s

    def _wall_ms(self, name: str) -> int:
        return max(0, int(self._machine(name)._wall_s() * 1000))


def sim_world_of(world: SimWorld | World) -> SimWorld:
    """The world in which groups are started. Call it while it runs."""
    if not isinstance(world, World):
        return world
    if (host := host_or_none()) is None or host._world is not world:
        raise RuntimeError("this world does not run: start peers in the test, or in the function that `world.run` gets")
    if world._guest is None:
        world._guest = JoinedWorld(world)
    assert isinstance(world._guest, JoinedWorld)
    return world._guest
