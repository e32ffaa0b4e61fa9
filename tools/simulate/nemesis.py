"""When faults happen in a simulated world, whom they may hit, and what they must leave intact.

The faults themselves are in `faults.py`. Each kind of fault has its own pace and its own random numbers. So a new
kind does not change when the others happen, or whom they hit.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from random import Random

import trio

from shardkv.machine.kv_machine import VersionedMachine
from shardkv.machine.shards import State
from shardkv.raftlog.node import Node
from shardkv.store.engine import StoreError
from shardkv.tools.common.cuts import Link
from shardkv.tools.simulate.config_changes import RandomReconfigurer
from shardkv.tools.simulate.parameters import SimParameters
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.group import SimGroup, SimPeer
from shardkv.tools.testkit.sim_cluster.world import SimWorld

GroupAndPeer = tuple[SimGroup, int]
"""A peer as (group, peer number), whether it is running or not."""

MEAN_TOTAL_FAULT_WEIGHT = 23.0
"""Roughly the average sum of the weights of a seed's faults. With this sum, a fault happens every
`SimParameters.fault_every_s` seconds."""


@dataclass(frozen=True, slots=True)
class SimFault:
    """A kind of fault. `weight` says how often it happens, compared with others.

    `act(nemesis, rng, seconds)` causes the fault, lets it last for about `seconds`, ends it, and returns whether it
    happened at all. With `tcp`, it is enabled only in seeds that run over TCP.
    """

    name: str
    weight: float
    act: Callable[[Nemesis, Random, float], Awaitable[bool]]
    tcp: bool = False


@dataclass(frozen=True, slots=True)
class PeerFaultSpan:
    """The time during which a fault affected one peer, for the timeline. `kind` is "pause", "disk" or "cut"."""

    peer: str
    kind: str
    begin: float
    end: float
    text: str


class Nemesis:
    """The fault injector of one world. The fault functions use its public methods to choose victims and restart
    them."""

    def __init__(
        self,
        world: SimWorld,
        cluster: SimCluster,
        params: SimParameters,
        reconfigurers: list[RandomReconfigurer],
        faults: list[SimFault],
    ) -> None:
        self.world = world
        self.cluster = cluster
        self.params = params
        self.reconfigurers = reconfigurers
        self.faults = faults
        self.marks: dict[str, int] = {}
        """How often each fault happened, and other events that are worth counting."""
        self.lost: set[str] = set()
        """Peers that are lost for good. Without them and the damaged ones, each group not in `gone` has a majority."""
        self.damaged: set[str] = set()
        """Peers with damaged disks. They should repair themselves, and it is not yet known that they have."""
        self.away: set[str] = set()
        """The damaged peers that are waiting for a replacement disk, and must not be started yet."""
        self.gone: set[int] = set()
        """The gids of groups that are permanently lost. They owned no shards."""
        self.fault_spans: list[PeerFaultSpan] = []
        self.faults_ended = False
        """Whether the faults are over. From then on, only the last phase of the run starts peers."""
        self._compacting: dict[Node, int] = {}

    async def run(self) -> None:
        """Inject faults until cancelled. Several may happen at the same time. Peers that end because of their disks
        are started again."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._restart_failed_peers)
            for fault in self.faults:
                nursery.start_soon(self._inject_repeatedly, fault, nursery)

    async def _inject_repeatedly(self, fault: SimFault, nursery: trio.Nursery) -> None:
        rng = self.world.rng("fault", fault.name)
        rate = fault.weight / MEAN_TOTAL_FAULT_WEIGHT / self.params.fault_every_s
        number = 0
        while True:
            await trio.sleep(rng.expovariate(rate))
            number += 1
            # Each occurrence has its own generator, so that its draws do not shift the times of later ones.
            own = self.world.rng("fault", fault.name, number)
            nursery.start_soon(self._inject_once, fault, own, rng.expovariate(1 / self.params.fault_s))

    async def _inject_once(self, fault: SimFault, rng: Random, seconds: float) -> None:
        self.world._trace.add("fault", self.world.now(), fault.name, f"{seconds:.3f}")
        if await fault.act(self, rng, seconds):
            self.count_event(fault.name)

    async def _restart_failed_peers(self) -> None:
        """Start peers again that have ended because of their disks, unless they are lost."""
        rng = self.world.rng("supervisor")
        while True:
            await trio.sleep(0.5 + rng.random())
            for group in self.groups():
                for peer, _ in list(group._died):
                    if peer not in group.peers:
                        self.start(group, peer)
                group._died.clear()

    def count_event(self, name: str) -> None:
        """Count an event."""
        self.marks[name] = self.marks.get(name, 0) + 1

    def record_event(self, name: str) -> None:
        """Count an event that was not drawn as a fault, and add it to the trace so that it is shown among the
        faults."""
        self.world._trace.add("fault", self.world.now(), name, "0.000")
        self.count_event(name)

    @contextmanager
    def recording_fault(self, kind: str, peers: Iterable[tuple[str, str]]) -> Iterator[None]:
        """Record the block as a fault of `kind` for the timeline. `peers` has a (peer name, description) pair for each
        affected peer."""
        begin = self.world.now()
        try:
            yield
        finally:
            end = self.world.now()
            self.fault_spans += [PeerFaultSpan(peer, kind, begin, end, text) for peer, text in peers]

    # --- whom -----------------------------------------------------------------------------------------------------

    def groups(self) -> list[SimGroup]:
        """All Raft groups that are not lost, the controllers first."""
        return [group for group in self.cluster._raft_groups() if group._gid not in self.gone]

    def group(self, rng: Random) -> SimGroup:
        """A random group."""
        return rng.choice(self.groups())

    def random_peers(self, rng: Random, count: int = 1, group: SimGroup | None = None) -> list[GroupAndPeer]:
        """Up to `count` random peers of a group that are running."""
        group = group or self.group(rng)
        up = sorted(group.peers)
        return [(group, peer) for peer in rng.sample(up, min(count, len(up)))]

    def shard_states(self, peer: SimPeer) -> set[State]:
        """The states of the shards that a peer has."""
        machine = peer.machine
        assert isinstance(machine, VersionedMachine)
        return {machine.record(peer.node.view, shard).state for shard in range(machine.shard_count(peer.node.view))}

    def leader(self, rng: Random) -> list[GroupAndPeer]:
        """Return the leader of a random group as a list of one, or an empty list if that group has no leader."""
        group = self.group(rng)
        return [(group, peer) for peer in group.leaders()[:1]]

    def random_majority(self, rng: Random) -> list[GroupAndPeer]:
        """Return a majority of a random group, chosen from its running peers. If too few are running, return them
        all."""
        group = self.group(rng)
        return self.random_peers(rng, group._membership.quorum, group)

    def clients(self) -> list[str]:
        """The hosts that are not peers: those of clients and their controllers."""
        return [host for host in sorted(self.world.net.hosts) if not host.startswith("server")]

    # --- peers that are lost or damaged ---------------------------------------------------------------------------

    def is_lost_or_damaged(self, name: str) -> bool:
        """Whether a peer is lost, or damaged and not known to be repaired. Nothing may depend on it."""
        return name in self.lost or name in self.damaged

    def has_quorum_without(self, group: SimGroup, name: str) -> bool:
        """Return whether `group` still has a majority of peers that are neither lost nor damaged, not counting the peer
        `name`."""
        gone = {other for other in group.names.values() if self.is_lost_or_damaged(other)} | {name}
        return len(group.names) - len(gone) >= group._membership.quorum

    def start(self, group: SimGroup, peer: int, *, although_lost: bool = False) -> bool:
        """Start `peer` from its disk, and return True only if the disk was refused.

        Do nothing if the faults are over, or if the peer is running, lost or waiting for a disk. With `although_lost` a
        lost peer may try: it runs until its damaged record is read, but nothing may depend on it.
        """
        name = group.names[peer]
        away = name in self.away or (name in self.lost and not although_lost)
        if self.faults_ended or peer in group.peers or away:
            return False
        try:
            group.start(peer)
        except StoreError:
            assert name in self.lost, f"{name} refuses a disk that nobody damaged"
            return True
        return False

    # --- what several faults do -----------------------------------------------------------------------------------

    async def cut(self, seconds: float, links: set[Link], over: trio.Event | None = None) -> bool:
        """Cut these links for `seconds`, or until `over` is set. Afterwards `over` is always set."""
        over = trio.Event() if over is None else over
        with self.world.cut(links):
            with self.recording_fault("cut", describe_cuts(links)), trio.move_on_after(seconds):
                await over.wait()
            over.set()
        return bool(links)

    @contextmanager
    def compacting(self, node: Node) -> Iterator[None]:
        """While the block runs, the node compacts its log as far as possible. Blocks may overlap."""
        self._compacting[node] = self._compacting.get(node, 0) + 1
        node.limits = replace(node.limits, log_bytes=1, keep_bytes=0)
        try:
            yield
        finally:
            self._compacting[node] -= 1
            if not self._compacting[node]:
                node.limits = self.params.limits


def describe_cuts(cuts: set[Link]) -> list[tuple[str, str]]:
    """Return (peer name, description) for each peer in `cuts`, saying which hosts it cannot reach and which cannot
    reach it."""
    found = []
    for peer in sorted({name for cut in cuts for name in cut if name.startswith("server")}):
        to = sorted(target for source, target in cuts if source == peer)
        by = sorted(source for source, target in cuts if target == peer)
        text = f"cut off from {', '.join(to)}" if to else ""
        if by != to:
            text += f"{'; ' if text and by else ''}{'not reached by ' + ', '.join(by) if by else ''}"
        found.append((peer, text))
    return found
