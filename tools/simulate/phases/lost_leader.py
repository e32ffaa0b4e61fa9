"""The last phase of some worlds: connections to a leader break, and finally the leader is lost
(`shardkv.raftlog.failover`).

A leader that answers new dials must stay, and so must one that only a minority cannot dial. A killed leader without a
lease must be replaced without waiting for an election timeout. `shardkv.tools.testkit.sim_cluster.invariants` checks
that nobody is elected during a lease.

The phase has a group of its own, in which only some peers use lease reads. The other groups have only a bare majority
left.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from random import Random

import trio

from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.tcp import TcpNetwork
from shardkv.tools.testkit.sim_cluster.world import SimWorld, sub_rng

PHASE_EVENT_NAME = "connections to a leader break, and then it is lost"
LOST_LEADER_SEED_SHARE = 0.5
"""The probability that a seed has this phase."""
GID = 99
LEADERS_TO_LOSE = 2
CONNECTION_BREAKS_PER_LEADER = 4
"""How many times the connections to each leader break before it is lost. `LEADERS_TO_LOSE` leaders are lost, one after
another."""


class FailoverBroken(AssertionError):
    """A leader was replaced without a reason, or too late."""


def has_lost_leader_phase(seed: int) -> bool:
    """Return whether the run of `seed` includes `LostLeaderPhase`."""
    return sub_rng(seed, "trait", "lost leader").random() < LOST_LEADER_SEED_SHARE


class LostLeaderPhase:
    """The phase that checks that a leader is replaced quickly when it is lost, but not when only connections break. The
    network must be reliable. Nobody writes, so slow disks cause no election."""

    def __init__(self, world: SimWorld, config: RaftConfig, rng: Random, mixes_timeouts: bool = False) -> None:
        self._world = world
        self._rng = rng
        self._group = group = SimGroup(
            world, GID, rng.choice((3, 3, 4, 5)), KvMachine, config=config, level=HIGHEST_LEVEL
        )
        group._other_lease = {peer for peer in group.names if rng.random() < 0.4}
        group._mixes_timeouts = mixes_timeouts
        self._config = group._slowest_config
        self._leader = 0
        # The simulated sockets have no firewall.
        self._can_reject = not isinstance(world.net, TcpNetwork)
        self._noticed_s = world.net.conditions.broken_s[1] + 10 * world.net.conditions.delay_s[1]
        """The time in which all peers notice a broken connection, redial, and tell each other."""

    def steps(self) -> Iterator[tuple[str, Callable[[], Awaitable[None]]]]:
        """Yield the phase's steps in order, each as (what is true when it ends, async function). A step may raise
        `FailoverBroken`."""
        for _ in range(LEADERS_TO_LOSE):
            yield "the last group has a leader", self._start
            for _ in range(CONNECTION_BREAKS_PER_LEADER):
                yield "connections to a leader have broken", self._break_connections
            if self._can_reject:
                yield "a minority has found its leader again", self._firewall_a_minority
            yield "a lost leader is replaced", self._lose_leader

    async def _start(self) -> None:
        self._group.start()
        self._leader = await self._wait_for_stable_leader()

    async def _wait_for_stable_leader(self) -> int:
        """Wait until one leader has led for so long that all have its log, have heard its heartbeats, and may vote."""
        group = self._group
        while True:
            leader = await group.wait_leader(float("inf"))
            term = self._term()
            await trio.sleep(self._config.election_max_s + self._config.heartbeat_s)
            states = [peer.node.core.state for peer in group.peers.values()]
            if all((s.term, s.leader, s.applied) == (term, leader, states[0].log.last.index) for s in states):
                return leader

    def _term(self) -> int:
        return max(peer.node.core.state.term for peer in self._group.peers.values())

    def _followers(self) -> list[str]:
        return [name for peer, name in self._group.names.items() if peer != self._leader]

    async def _wait_random_time(self) -> None:
        """Wait until a random moment between two heartbeats, with the group either busy or idle."""
        config = self._config
        if self._rng.random() < 0.3:
            await trio.sleep(config.idle_after_s + config.heartbeat_s)
        else:
            self._group.peers[self._leader].node.leader()
        await trio.sleep(config.heartbeat_s * self._rng.uniform(1, 2))

    async def _check_leader_stays(self, although: str) -> None:
        term = self._term()
        await trio.sleep(self._noticed_s + self._config.heartbeat_s)
        if self._term() != term or self._group.leaders() != [self._leader]:
            raise FailoverBroken(f"{self._group.names[self._leader]} was replaced in term {term}, although {although}")

    async def _break_connections(self) -> None:
        await self._wait_random_time()
        for name in self._followers():
            self._world.net._break(name, self._group.names[self._leader])
        await self._check_leader_stays("it answered every new dial")

    async def _firewall_a_minority(self) -> None:
        await self._wait_random_time()
        group = self._group
        some = self._rng.sample(self._followers(), len(group.names) - group._membership.quorum)
        with self._world.net._firewall_rejecting(some, group.names[self._leader]):
            await self._check_leader_stays("a majority could still dial it")
        if await self._wait_for_stable_leader() != self._leader:
            raise FailoverBroken(f"{self._group.names[self._leader]} was replaced after a minority had lost it")

    async def _lose_leader(self) -> None:
        """Kill the leader, or let a firewall reject all its followers while it stays up, and wait for a new leader.

        With the firewall the election may come late: each heartbeat shows the followers that the leader is alive, until
        it steps down for lack of replies.
        """
        await self._wait_random_time()
        group, term = self._group, self._term()
        name, peer = group.names[self._leader], group.peers[self._leader]
        rejected = self._followers() if self._can_reject and self._rng.random() < 0.5 else []
        with self._world.net._firewall_rejecting(rejected, name):
            if not rejected:
                # A kill, not a power cut: the followers must see their connections close.
                peer.host._powered = True
                group.crash(self._leader)
            within_s = self._noticed_s + self._config.heartbeat_s
            with trio.move_on_after(within_s):
                await self._world._until(lambda: self._term() > term, 0.005)
            # The followers of a leader with a lease must wait for their election timeout.
            if self._term() == term and not rejected and not peer.node.lease_reads:
                raise FailoverBroken(f"{name} uses no lease and was killed, but no election began in {within_s:.2f} s")
            while await group.wait_leader(float("inf")) == self._leader:
                await trio.sleep(self._config.heartbeat_s)
