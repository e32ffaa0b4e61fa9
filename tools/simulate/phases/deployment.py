"""The machines of a cluster of real peers, as its operator has them: those in use, and old ones that may boot again.

Every peer gets a host that no other has had, except a new controller that takes the address of an old one.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, suppress
from itertools import count
from random import Random

import trio

from shardkv.client.group_caller import GroupCaller
from shardkv.ctrler.api import ControllerClient
from shardkv.ctrler.first_change import renewed_incarnation
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import KvMachine
from shardkv.places import peer_name
from shardkv.raftlog.codec import unpack_log_id
from shardkv.raftlog.refusals import NO_MAJORITY_TEXT
from shardkv.raftlog.storage import SlotReadTxn, read_live_slot
from shardkv.raftlog.types import HIGHEST_LEVEL, Member, Membership
from shardkv.store.engine import CannotOpen
from shardkv.store.memory_engine import MemoryEngine
from shardkv.tools.inspect.disk.peer_directory import PeerView
from shardkv.tools.recovery.copies import RecoverySource, source_from_surviving_peer
from shardkv.tools.simulate.phases.members import MembersBroken
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method
from shardkv.wire.replies import code_in, reason_in

POLL_S = 0.05


def recovery_source_from_peer_disk(group: SimGroup, peer: int, shards: int, stack: ExitStack) -> RecoverySource:
    """Return what `shardkv recover` would read from a copy of the current disk of `peer`. The result is valid until
    `stack` is closed."""
    world, machine, name = group._world, GroupMachine(shards), group.names[peer]
    log, meta = (stack.enter_context(MemoryEngine(world._disks[name, kind].copy()).read()) for kind in ("log", "state"))
    state = SlotReadTxn(
        meta, {"meta": "meta", **{table: f"{table}@{read_live_slot(meta)}" for table in machine.tables}}
    )
    return source_from_surviving_peer(
        stack, group._gid, peer, PeerView(log, meta, state, machine), lambda: world._wall_ms(name)
    )


class Deployment:
    """A cluster of real peers in the same world as `beside`, with the operator's record of its machines. `cluster` has
    the current controllers, and every shard group that has ever existed."""

    def __init__(
        self, beside: SimCluster, rng: Random, cluster: SimCluster | None = None, first_machine: int = 1
    ) -> None:
        self.world = beside._world
        self._rng = rng
        self._machines = count(first_machine)
        self.cluster = cluster or SimCluster(
            self.world, replicas=rng.choice((1, 3, 3)), shards=rng.choice((2, 4)), service=True
        )
        self.cluster._hosts = beside._hosts
        self.lost: set[int] = set()
        """The groups that have lost their majority for good."""
        self.old: list[tuple[SimGroup, list[int]]] = []
        """Groups that are no longer wanted, each with those of its peers that still have their machines."""
        self._rpc = self.world.net.rpc(self.cluster._client_host("operator"))
        self._assign_hosts(self.controllers).start()

    @property
    def controllers(self) -> SimGroup:
        """The current group of controllers."""
        return self.cluster.group(0)

    def live_gids(self) -> list[int]:
        """The shard groups that are not lost, members of the configuration or not."""
        return sorted(self.cluster._groups.keys() - self.lost)

    def controller_client(self) -> ControllerClient:
        """Return a new client of the current controllers, like the one that an operator's command would create."""
        return ControllerClient(self._rpc, self.controllers._addresses, self._rng)

    def addresses(self, gids: Sequence[int]) -> dict[int, dict[str, str]]:
        """Return the addresses of the groups `gids`, by gid and peer name, as `cluster.toml` lists them."""
        groups = map(self.cluster.group, gids)
        return {g._gid: dict(zip((peer_name(g._gid, n) for n in g.names), g._addresses, strict=True)) for g in groups}

    # --- groups ------------------------------------------------------------------------------------------------------

    def _new_host_name(self, gid: int, peer: int) -> str:
        return f"{peer_name(gid, peer)}-m{next(self._machines)}"

    def _assign_hosts(self, group: SimGroup) -> SimGroup:
        group.names = {peer: self._new_host_name(group._gid, peer) for peer in group.names}
        group._watched = False  # the world's first cluster used the same gids
        group._controllers = self.controllers._addresses
        return group

    def add_group(self) -> int:
        """Start a new group with the next free gid, and return that gid."""
        gid = len(self.cluster._groups) + 1
        self._assign_hosts(self.cluster.group(gid)).start()
        return gid

    def replace_controllers(self, kept: int, least: int = 0) -> None:
        """Crash the controllers, and start three new ones, of which `kept` reuse an old address. Their incarnations are
        `least` or greater. If the addresses have changed, restart the other groups with the new list."""
        cluster, old = self.cluster, self.controllers
        old.crash()
        new = cluster.store = self._assign_hosts(
            SimGroup(self.world, 0, 3, KvMachine, service=cluster._serve_controller, level=HIGHEST_LEVEL)
        )
        cluster._renewed = True
        emptied = self._rng.sample(sorted(old.names), min(kept, len(old.names)))
        for peer, before in zip(self._rng.sample(sorted(new.names), 3), emptied, strict=False):
            new.names[peer] = old.names[before]
            for kind in ("log", "state"):
                self.world._disks.pop((old.names[before], kind), None)
        self.old.append((old, sorted(old.names.keys() - emptied)))
        new._incarnations = {peer: renewed_incarnation(least + self._rng.getrandbits(60)) for peer in new.names}
        new._membership = Membership(tuple(Member(*one) for one in new._incarnations.items()), level=HIGHEST_LEVEL)
        new._controllers = new._addresses
        new.start()
        for group in map(cluster.group, self.live_gids()):
            if set(group._controllers) != set(new._addresses):
                group._controllers, up = new._addresses, sorted(group.peers)
                group.crash()
                group.start(*up)

    def boot(self, group: SimGroup, peers: Sequence[int]) -> None:
        """Start `peers` of an old `group` from their disks, as a service manager does when old machines are switched
        on. Ignore a peer that refuses to start."""
        for peer in peers:
            with suppress(CannotOpen):  # the peer knows that it was retired
                group.start(peer)

    # --- members -----------------------------------------------------------------------------------------------------

    async def _call_group(self, group: SimGroup, method: Method, *args: int) -> list[object]:
        while True:
            caller = GroupCaller(self._rpc, group._gid, group._addresses, rng=self._rng)
            reply = await caller.call(method, list(args), deadline_s=None, late_s=1.0)
            if code_in(reply) is Code.OK:
                return reply
            # Too few reachable peers is a passing state, so retry. Any other refusal is a bug.
            if NO_MAJORITY_TEXT not in reason_in(reply):
                raise MembersBroken(f"group {group._gid} refuses {method.name} {args}: {reason_in(reply)}")
            await trio.sleep(0.1)

    async def replace_oldest_peer(self, group: SimGroup, like: int | None = None) -> str:
        """Add a peer on a new machine to `group`, remove the oldest peer, and return the new address. The new peer gets
        the incarnation of the member `like`, or by default that of the oldest."""
        oldest, peer = min(group.names), max(group.names) + 1
        incarnation = group._incarnations[oldest if like is None else like]  # it must be close to a member's
        reply = await self._call_group(group, Method.PEER_ADD, peer, incarnation)
        group.names[peer], group._incarnations[peer] = self._new_host_name(group._gid, peer), incarnation
        group._controllers = group._controllers if group._gid else group._addresses
        group._start_replacement(peer, unpack_log_id(reply[1]))
        while not any(one.node.core.state.committed_membership.is_voter(peer) for one in group.peers.values()):
            await trio.sleep(POLL_S)
        await self._call_group(group, Method.PEER_REMOVE, oldest)
        group.crash(oldest)
        del group.names[oldest]
        return group._addresses[-1]
