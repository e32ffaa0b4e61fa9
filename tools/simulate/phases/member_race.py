"""A last phase of worlds with real peers: two operators add and remove the same member of a group, while its leaders
crash.

They overlap, interrupt and repeat the real procedures, with equal and with different addresses. The check: each success
has its effect unless a later one has undone it, no two disks get one incarnation, and no acknowledged write is lost.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random

import trio

from shardkv.client.api import make_group_client
from shardkv.errors import Refused, Unavailable
from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.members import GroupMembers
from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.address import parse_address
from shardkv.raftlog.types import HIGHEST_LEVEL, LogId, Membership
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.procedures.member_change import MemberChange
from shardkv.tools.cluster.remote.known_peers import KnownPeers
from shardkv.tools.cluster.remote.running import open_cluster
from shardkv.tools.simulate.phases.members import MembersBroken
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.tcp import SIM_CLUSTER_ID, TOKENS_BY_ROLE, TcpHost
from shardkv.tools.testkit.sim_cluster.world import SimWorld

PHASE_EVENT_NAME = "two operators add and remove one peer"
GID = 196

MemberCommand = Callable[[MemberChange, GroupMembers], Awaitable[object]]


class MemberRace:
    """The phase in which two operators race to add and remove the same peer, on a group of its own."""

    def __init__(self, world: SimWorld, rng: Random) -> None:
        self._world, self._rng = world, rng
        self._group = group = SimGroup(world, GID, rng.choice((2, 3)), KvMachine, level=HIGHEST_LEVEL)
        group._watched = False  # the invariant monitor assumes one disk per peer
        self._peer = len(group.names)
        self._known = KnownPeers(
            group._addresses, {GID: dict(enumerate(group._addresses))}, SIM_CLUSTER_ID, TOKENS_BY_ROLE[Role.ADMIN]
        )
        self._operator_hosts = [world._host(f"desk-{GID}-{number}") for number in range(2)]
        rpc = world.net.rpc(world._host(f"client-{GID}-0"))
        self._kv = make_group_client(rpc, group._addresses, rng, gid=GID, deadline_s=None)
        self._writes = 0
        self._added: set[str] = set()
        """The addresses for which `peer add` has succeeded."""
        self._disks: dict[int, LogId] = {}
        """For each admitted disk, by incarnation: the log position up to which it must recover."""

    def steps(self) -> Iterator[tuple[str, Callable[[], Awaitable[None]]]]:
        """Yield the phase's steps in order, each as (what is true when it ends, async function). A step may raise
        `MembersBroken`."""
        yield "two operators have added one peer", self._race_adds
        yield "two disks of one learner are admitted", self._race_first_starts
        if self._rng.random() < 0.7:
            yield "only the last disk of a learner votes", self._start_both_incarnations
        yield "two operators have removed one peer", self._race_removal

    async def _retry_command(self, operator_host: TcpHost, command: MemberCommand) -> None:
        """Run a command until it succeeds. The first runs may be interrupted."""

        async def run() -> None:
            async with open_cluster(self._known) as remote:
                change = MemberChange(remote, GID, self._peer, lambda line: None, lambda line: None)
                await command(change, await change.members())

        limits = [10 ** self._rng.uniform(-2, 0) for _ in range(self._rng.randrange(3))]
        while True:
            await trio.sleep(self._rng.choice((0.001, 0.001, 0.05, 0.5)))
            with trio.move_on_after(limits.pop() if limits else float("inf")), suppress(Refused, Unavailable):
                return await operator_host.machine.run(run)

    async def _race_commands(self, *commands: MemberCommand) -> Membership:
        """Run the two `commands` concurrently, together with a write and perhaps a crash of the leader. Return the
        committed membership afterwards."""
        group = self._group
        async with trio.open_nursery() as nursery:
            for operator_host, command in zip(self._operator_hosts, commands, strict=True):
                assert isinstance(operator_host, TcpHost)
                nursery.start_soon(self._retry_command, operator_host, command)
            nursery.start_soon(self._write)
            await trio.sleep(10 ** self._rng.uniform(-2, 0))
            for leader in group.leaders()[: self._rng.randrange(2)]:
                group.crash(leader)
                await trio.sleep(self._rng.uniform(0, 0.5))
                group.start(leader)
        return await self._write()

    async def _write(self) -> Membership:
        """Increment a counter, check that no earlier increment was lost, and return the committed membership."""
        self._writes += 1
        if (count := await self._kv.add("writes", 1)) != self._writes:
            raise MembersBroken(f"group {GID} has {count} of {self._writes} acknowledged writes")
        states = [peer.node.core.state for peer in self._group.peers.values()]
        return max(states, key=lambda state: state.commit).committed_membership

    async def _peer_add(self, machine: str, change: MemberChange, found: GroupMembers) -> None:
        address = self._world.net._address(f"server-{GID}-{self._peer}-{machine}")
        with suppress(Refused, ClusterError):
            await change.add(found, address)
            self._added.add(address)

    def _require_one_success(self) -> None:
        if len(self._added) != 1:
            raise MembersBroken(f"`peer add` of one member has succeeded for the addresses {sorted(self._added)}")

    async def _race_adds(self) -> None:
        self._group.start()
        await self._write()
        members = await self._race_commands(
            # The letter picks the address: the second operator usually asks for a different one.
            partial(self._peer_add, "a"),
            partial(self._peer_add, self._rng.choice("abb")),
        )
        self._require_one_success()
        if members.awaited != {self._peer: min(self._added)}:
            raise MembersBroken(f"`peer add` has succeeded for {min(self._added)}, but the group has {members}")

    async def _race_first_starts(self) -> None:
        """Let both operators do the new peer's first start from the same settings file. Check that the two disks get
        different incarnations, and that the group keeps the higher one."""
        peer, address, written = self._peer, parse_address(min(self._added)), dict((await self._write()).learners)
        settings = PeerSettings(SIM_CLUSTER_ID, GID, peer, Path(), address, {peer: address}, written)

        async def first_start(change: MemberChange, found: GroupMembers) -> None:
            made, at = await change.admit(found, settings)
            if made.incarnation in self._disks:
                raise MembersBroken(f"two disks of {change.name} have the incarnation {made.incarnation}")
            self._disks[made.incarnation] = at

        members = await self._race_commands(first_start, first_start)
        if members.incarnation_of(peer) != max(self._disks):
            raise MembersBroken(f"the disk with incarnation {max(self._disks)} is locked out of {members}")

    def _boot_incarnation(self, incarnation: int) -> None:
        group, peer = self._group, self._peer
        group.names[peer], group._incarnations[peer] = parse_address(min(self._added))[0], incarnation
        group._lose_disks(peer)
        group._start_replacement(peer, self._disks[incarnation])

    async def _start_both_incarnations(self) -> None:
        # Start the superseded disk first: it must never become a voter.
        self._boot_incarnation(min(self._disks))
        await trio.sleep(1.5)
        if (await self._write()).is_voter(self._peer):
            raise MembersBroken(f"peer {self._peer} has become a voter with a disk that was shut out")
        self._boot_incarnation(max(self._disks))

        async def wait(change: MemberChange, found: GroupMembers) -> None:
            await change.wait_until_voter(await change.add(found, min(self._added)))

        if not (await self._race_commands(wait, partial(self._peer_add, self._rng.choice("ab")))).is_voter(self._peer):
            raise MembersBroken(f"`peer add --wait` has succeeded, but peer {self._peer} is no voter")

    async def _race_removal(self) -> None:
        others: list[MemberCommand] = [MemberChange.remove, partial(self._peer_add, "a"), partial(self._peer_add, "b")]
        members = await self._race_commands(MemberChange.remove, self._rng.choice(others))
        self._require_one_success()
        if not members.has_removed(self._peer) or members.additions:
            raise MembersBroken(f"`peer remove` has succeeded for peer {self._peer}, but the group has {members}")
        self._group.crash()
