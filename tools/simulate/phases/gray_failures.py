"""The last phases of some worlds: drills with gray failures, in which links and disks work only in part.

Each has a group of its own, with fast disks and a reliable network. So nothing else explains an election, a copy or a
wait.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from itertools import permutations
from random import Random

import trio

from shardkv.client.api import make_group_client
from shardkv.errors import KvError, Unavailable
from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.member_changes import add_member
from shardkv.raftlog.state import Leader
from shardkv.raftlog.types import HIGHEST_LEVEL, LogId, Member
from shardkv.tools.simulate.parameters import SimParameters
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.tcp import TcpNetwork
from shardkv.tools.testkit.sim_cluster.world import SimWorld, sub_rng

FIRST_DRILL_GID = 90
MAX_TRAFFIC_OVERHEAD_FACTOR = 1.3
"""The most bytes that a slow link may carry, as a multiple of the payload."""
SHORT_LOG_LIMITS = NodeLimits(log_bytes=100_000, keep_bytes=0, behind_bytes=0, flush_idle_s=0.05)
SMALL_FLUSH_BACKLOG_LIMITS = NodeLimits(flush_bytes=20_000, pending_bytes=60_000)


class ProgressBroken(AssertionError):
    """The error for a group that mistook a slow peer for a dead one or a silent connection for a working one, or that
    made no progress with its healthy peers."""


class DrillGroup:
    """A new Raft group of three or five peers for one drill, with a client `kv`."""

    def __init__(self, world: SimWorld, gid: int, rng: Random, limits: NodeLimits) -> None:
        self.world, self.rng = world, rng
        leases = rng.random() < 0.4
        self.group = SimGroup(
            world, gid, rng.choice((3, 3, 5)), KvMachine, limits=limits, lease_reads=leases, level=HIGHEST_LEVEL
        )
        self.client = world._host(f"client-of-{gid}")
        self.kv = make_group_client(world.net.rpc(self.client), self.group._addresses, rng, gid=gid, deadline_s=None)

    async def leader_and_followers(self) -> tuple[int, list[int]]:
        """Write a key, wait until all running peers have applied it, and return the leader and the other running peers
        in random order."""
        await self.kv.put("small", b"")
        await self.wait_caught_up()
        leader = await self.group.wait_leader(float("inf"))
        others = sorted(self.group.peers.keys() - {leader})
        return leader, self.rng.sample(others, len(others))

    async def wait_caught_up(self) -> None:
        """Wait until all running peers have applied the log up to the same entry."""
        peers = self.group.peers
        await self.world._until(lambda: len({peer.node.rsm.applied for peer in peers.values()}) == 1, 0.05)

    def term(self) -> int:
        """Return the highest term of any running peer."""
        return max(peer.node.core.state.term for peer in self.group.peers.values())

    def links(self) -> list[tuple[str, str]]:
        """Return all (source, target) links among the peers and the client."""
        return list(permutations([*self.group.names.values(), self.client.name], 2))

    def tcp(self) -> TcpNetwork:
        """The network, for a drill that needs TCP."""
        assert isinstance(self.world.net, TcpNetwork)
        return self.world.net

    async def add_learner(self) -> int:
        """Start one more peer, and return its number."""
        new, leader = len(self.group.names), await self.group.wait_leader(float("inf"))
        at = await add_member(self.group.peers[leader].node, Member(new, 1))
        assert isinstance(at, LogId), at
        self.group._add(new, at)
        return new

    @asynccontextmanager
    async def time_limit(self, limit_s: float, what: str) -> AsyncIterator[None]:
        """Raise `ProgressBroken`, with `what` as its message, if the block takes longer than `limit_s` or a call in it
        fails."""
        try:
            with trio.fail_after(limit_s):
                yield
        except (trio.TooSlowError, KvError) as error:
            raise ProgressBroken(f"{what} in {limit_s:.0f} s: {error!r}") from None


async def _throttled_links_drill(drill_group: DrillGroup) -> None:
    """Check that writes, a scan and filling a new peer finish over narrow links, without an election and without much
    data being resent.

    Either one item takes longer than any timeout, or many small ones do together. The group is busy or idle beforehand.
    """
    rng, kv, group, net = drill_group.rng, drill_group.kv, drill_group.group, drill_group.tcp()
    bytes_per_s, count = rng.choice((125_000, 250_000)), rng.choice((1, 2, 4, 100))
    data = {f"k{number}": rng.randbytes(4 * bytes_per_s // count) for number in range(count)}

    async def write() -> None:
        # Many small items add up to a long transfer only if they are sent together.
        if count > 4 or rng.random() < 0.3:
            await kv.put_many(data, check=True)
        else:
            for key, value in data.items():
                await kv.put(key, value)
        await drill_group.wait_caught_up()

    async def scan() -> None:
        assert {row.key.decode(): row.value async for row in kv.scan(prefix="k")} == data

    async def fill() -> None:
        new = await drill_group.add_learner()
        net._bandwidths.update({link: bytes_per_s for link in drill_group.links() if group.names[new] in link})
        await drill_group.world._until(lambda: group.peers[new].node.core.state.membership.is_voter(new), 0.05)

    _, others = await drill_group.leader_and_followers()
    term, size = drill_group.term(), 4 * bytes_per_s
    # Sometimes the client or one follower keeps its full bandwidth. "" spares nobody.
    spared = rng.choice(("", "", drill_group.client.name, group.names[others[0]]))
    net._bandwidths.update({link: bytes_per_s for link in drill_group.links() if spared not in link})
    for what, work in (("writes", write), ("a scan", scan), ("a new peer", fill)):
        await trio.sleep(rng.choice((0.0, rng.uniform(1, 2))))
        before: Counter[tuple[str, str]] = net.wire.net._carried.copy()
        async with drill_group.time_limit(20, f"no end of {what} of {size} bytes at {bytes_per_s} bytes a second"):
            await work()
        await trio.sleep(1)
        if drill_group.term() != term:
            raise ProgressBroken(f"an election for {what} at {bytes_per_s} bytes a second, though nothing was lost")
        carried = net.wire.net._carried - before
        if (
            carried[link := max(drill_group.links(), key=lambda link: carried[link])]
            > MAX_TRAFFIC_OVERHEAD_FACTOR * size
        ):
            raise ProgressBroken(f"{carried[link]} bytes went from {link[0]} to {link[1]} for {what} of {size} bytes")


async def _blackholed_connections_drill(drill_group: DrillGroup) -> None:
    """Make connections silently drop all data, and check that a write still reaches all peers, exactly once. This hits
    all connections, or those to or from the leader, and no kernel notices."""
    leader, _ = await drill_group.leader_and_followers()
    version = (await drill_group.kv.get("small")).version
    end = drill_group.rng.choice((None, 0, 1))
    for link in drill_group.links():
        if end is None or link[end] == drill_group.group.names[leader]:
            drill_group.tcp().wire.net._blackhole(*link)
    async with drill_group.time_limit(25, "a write has not reached all peers after connections went silent"):
        written = await drill_group.kv.put("small", b"after")
        await drill_group.wait_caught_up()
    assert written == version + 1, f"a write on a silent connection made version {written} of version {version}"


async def _voter_and_learner_snapshot_drill(drill_group: DrillGroup) -> None:
    """Check that a voter gets a snapshot while a learner with a slow disk is still receiving one. Other peers crash, so
    that no write can commit without that voter."""
    group = drill_group.group
    leader, (away, *others) = await drill_group.leader_and_followers()
    group.crash(away)
    for number in range(4):
        # This exceeds `SHORT_LOG_LIMITS`, so the crashed voter and the learner will both need a snapshot.
        await drill_group.kv.put(f"k{number}", bytes(270_000))
    await trio.sleep(0.5)
    learner = await drill_group.add_learner()
    group.peers[learner].state.conditions = DiskConditions(commit_s=(3.0, 4.0))
    role = group.peers[leader].node.core.state.role
    assert isinstance(role, Leader)
    await drill_group.world._until(lambda: role.progress[learner].snapshot_at is not None, 0.05)
    group.start(away)
    await drill_group.world._until(lambda: group.peers[away].node.core.state.leader == leader, 0.01)
    group.crash(*others[: len(others) // 2 + 1])
    async with drill_group.time_limit(5, "a voter has got no snapshot beside that of a learner, so there was no write"):
        await drill_group.kv.put("small", b"after")


async def _short_of_space_drill(drill_group: DrillGroup) -> None:
    """Check a group in which one peer is short of disk space.

    It starts as the leader, and must hand over. Then others crash until every majority needs it, so that puts must be
    refused and deletes accepted. When one of them returns, puts must work again.
    """
    group, kv = drill_group.group, drill_group.kv
    short, _ = await drill_group.leader_and_followers()
    group.peers[short].node.no_space = True
    await trio.sleep(1)
    async with drill_group.time_limit(5, "a leader that is short of space has not handed over"):
        _, others = await drill_group.leader_and_followers()
    dead = [peer for peer in others if peer != short][: len(group.names) // 2]
    group.crash(*dead)
    await trio.sleep(2)
    with suppress(Unavailable):
        await kv.put("new", b"", deadline_s=2)
        raise ProgressBroken(f"a put was accepted, though peer {short} is short of space and {dead} are dead")
    async with drill_group.time_limit(5, "a group that is short of space has not deleted a key"):
        await kv.delete("small")
    group.start(dead[0])
    await trio.sleep(2)
    async with drill_group.time_limit(5, "a majority has room again, but there was no write"):
        await kv.put("new", b"")


async def _slow_state_commits_drill(drill_group: DrillGroup) -> None:
    """Check that writes go on when the leader's `state/` is very slow while its log is not: it must hand over. In a
    group of five, one follower is just as slow, so not every successor will do."""
    leader, others = await drill_group.leader_and_followers()
    for peer in [leader, *others][: len(drill_group.group.names) // 2]:
        drill_group.group.peers[peer].state.conditions = DiskConditions(commit_s=(20.0, 25.0))
    async with drill_group.time_limit(12, "a leader with a slow state/ has not handed over to a peer that can write"):
        for number in range(20):
            await drill_group.kv.put(f"k{number}", bytes(10_000))


Drill = Callable[[DrillGroup], Awaitable[None]]

DRILLS_FOR_ANY_NETWORK: dict[str, tuple[Drill, NodeLimits]] = {
    "a voter and a learner need snapshots": (_voter_and_learner_snapshot_drill, SHORT_LOG_LIMITS),
    "a peer is short of space beside a dead one": (_short_of_space_drill, NodeLimits()),
    "only the state/ of a leader is slow": (_slow_state_commits_drill, SMALL_FLUSH_BACKLOG_LIMITS),
}
TCP_ONLY_DRILLS: dict[str, tuple[Drill, NodeLimits]] = {
    "links have little bandwidth": (_throttled_links_drill, SHORT_LOG_LIMITS),
    "connections swallow their bytes": (_blackholed_connections_drill, NodeLimits()),
}
DRILL_SEED_SHARE, TCP_DRILL_SEED_SHARE = 0.3, 0.5
"""The probability that a world has a given drill: for those that run anywhere, and for those that need TCP."""


def choose_gray_failures(params: SimParameters) -> list[str]:
    """Return the names of the gray-failure drills that the world `params` runs."""
    shares = dict.fromkeys(DRILLS_FOR_ANY_NETWORK, DRILL_SEED_SHARE) | dict.fromkeys(
        TCP_ONLY_DRILLS if params.tcp else (), TCP_DRILL_SEED_SHARE
    )
    return [what for what, share in shares.items() if sub_rng(params.seed, "trait", what).random() < share]


async def run_gray_failure(world: SimWorld, what: str) -> None:
    """Run the drill named `what` on a new group. The network of `world` must be reliable. Raises `ProgressBroken`, or
    any error that ended a peer."""
    drills = DRILLS_FOR_ANY_NETWORK | TCP_ONLY_DRILLS
    drill, limits = drills[what]
    await run_on_new_group(world, FIRST_DRILL_GID + list(drills).index(what), what, drill, limits)


async def run_on_new_group(world: SimWorld, gid: int, what: str, drill: Drill, limits: NodeLimits) -> None:
    """Run one scripted fault scenario: start a new group `gid` with fast disks, run `drill` on it, and end the group.
    `what` is the drill's name, from which its random choices are seeded."""
    disks, world._disk_conditions = world._disk_conditions, DiskConditions()
    drill_group = DrillGroup(world, gid, world.rng(what), limits)
    drill_group.group.start()
    await drill(drill_group)
    for _, error in drill_group.group._died:
        raise error
    drill_group.group.crash()
    drill_group.client.alive = False
    world._disk_conditions = disks
