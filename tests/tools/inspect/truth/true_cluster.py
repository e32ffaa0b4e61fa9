"""A simulated cluster with writes, moves, crashes, compactions and changed members, and the simulator's record of it.

Nothing here uses `inspect`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import NamedTuple

import trio

from shardkv.machine.group_machine import GroupMachine
from shardkv.raftlog.codec import loads
from shardkv.tools.demos.stories import STORY_NODE_LIMITS, isolate_peer
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import DiskCopies
from shardkv.tools.testkit.sim_cluster.invariants import InvariantMonitor
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Delete, Put
from tests.tools.inspect.verdict.recorded_cluster import StoredPeer, stored_peer

SHORT_LOGS = replace(STORY_NODE_LIMITS, log_bytes=900, keep_bytes=200, behind_bytes=0)
SHARDS = 4
KEYS = tuple(f"key-{number}" for number in range(8))
ENDINGS = ("crashed during a write", "stopped", "idle", "crashed during a move", "crashed while a peer is down")


class Write(NamedTuple):
    """A put or a delete that took effect. `result` is the value and the version, and None after a delete."""

    gid: int
    index: int
    time_ms: int
    key: str
    result: tuple[str, int] | None


class Change(NamedTuple):
    """A move. For each group that took part, also the controllers: its last committed index before and after."""

    before: dict[int, int]
    after: dict[int, int]


@dataclass(frozen=True)
class Moment:
    """The disks of all members as a power cut would leave them, and each group's last committed index."""

    folder: Path
    peers: dict[str, StoredPeer]
    committed: dict[int, int]


class TrueCluster:
    """The history of one seed. The last of `moments` is its end, and the others give old copies."""

    def __init__(self, seed: int, folder: Path) -> None:
        self.rng, self.folder = Random(seed), folder
        self.limits = SHORT_LOGS if seed % 2 else STORY_NODE_LIMITS
        self.gids = (0, 1, 2, 3) if seed % 3 == 2 else (0, 1, 2)
        self.ending = ENDINGS[seed % len(ENDINGS)]
        self.moments: list[Moment] = []
        self.writes: list[Write] = []
        self.changes: list[Change] = []
        self.owners: dict[int, list[int]] = {}
        """The group of each shard, by the number of the configuration."""
        self.in_force = 0
        """The last configuration that was acknowledged before the end."""
        self.terms: dict[int, dict[int, int]] = {}
        """For each group, the term of each committed entry. It goes on after the end, where the fate of the last
        entries is decided."""
        self.leaders: dict[int, dict[int, int]] = {}
        """For each group, who led each term."""
        self.left: set[int] = set()
        """The groups that have left the configuration."""
        self._applied: dict[tuple[int, int], Write] = {}
        simulate(self._play, seed=seed)

    @property
    def end(self) -> Moment:
        return self.moments[-1]

    async def _play(self, world: SimWorld) -> None:
        self._world, self._copies = world, DiskCopies(world, self.folder)
        world._watch = InvariantMonitor()
        self._cluster = cluster = SimCluster(
            world, shards=SHARDS, service=True, limits=self.limits, machine_of=self._watched_machine
        )
        for gid in self.gids:
            cluster.start_group(gid)
        self._kv, self._control = cluster.client(), cluster.controller_client()
        await self._control.init({gid: cluster._servers(gid) for gid in self.gids[1:]}, deadline_s=30.0)
        self.owners[1] = list((await self._control.query()).shards)
        await self._write(8)
        events = [self._move, self._move, self._crash, self._cut_off, self._power_cut, self._replace, self._exchange]
        events = self.rng.sample([*events, self._leave], 5)
        copied_in = self.rng.sample(range(len(events)), 3)
        for number, event in enumerate(events):
            gid = self.rng.choice(self.gids)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write, self.rng.randint(1, 6))
                await event(cluster.group(gid))
            await trio.sleep(self.rng.choice((0, 0.3, 1.5)))
            if number in copied_in:
                self._copy_disks()
        await self._end()
        for gid in self.gids:
            cluster.start_group(gid)
        await trio.sleep(2)
        for gid, witness in world._watch.groups.items():
            self.terms[gid] = {index: entry.term for index, entry in witness.committed.items()}
            self.leaders[gid] = witness.leaders

    async def _end(self) -> None:
        cluster = self._cluster
        if self.ending == "crashed while a peer is down":
            for group in cluster._raft_groups():
                group.crash(self.rng.choice(sorted(group.names)))
            await self._move()
        await self._write(self.rng.randint(1, 5))
        if self.ending == "idle":
            await trio.sleep(12)
        if self.ending == "stopped":
            for name in self.rng.sample(sorted(cluster.addresses()), len(cluster.addresses())):
                await cluster._stop(name)
        self.in_force = max(self.owners)
        async with trio.open_nursery() as nursery:
            if self.ending == "crashed during a move":
                nursery.start_soon(self._move)
                await trio.sleep(self.rng.uniform(0, 0.1))
            if self.ending == "crashed during a write":
                nursery.start_soon(self._write, 1)
                await trio.sleep(self.rng.uniform(0, 0.012))
            self._copy_disks()

    # --- the record ----------------------------------------------------------------------------------------------

    def _watched_machine(self, shards: int, gid: int) -> GroupMachine:
        applied = self._applied

        class WatchedMachine(GroupMachine):
            def apply(self, txn, command, at, tick):
                reply, found = super().apply(txn, command, at, tick), self._decode(txn, command)[1]
                if isinstance(found, Put | Delete) and (fields := loads(reply))[0] == Code.OK:
                    result = (found.value.decode(), fields[1]) if isinstance(found, Put) else None
                    index = at.position.index
                    applied[gid, index] = Write(gid, index, at.time_ms, found.key.decode(), result)
                return reply

        return WatchedMachine(shards)

    def _committed(self) -> dict[int, int]:
        return {gid: max(witness.committed) for gid, witness in self._world._watch.groups.items()}

    def _copy_disks(self) -> None:
        groups = self._cluster._raft_groups()
        peers = {name: stored_peer(self._cluster, name) for group in groups for name in group.names.values()}
        self.moments.append(Moment(self._copies.write(groups, whole=True), peers, self._committed()))

    # --- what happens --------------------------------------------------------------------------------------------

    async def _write(self, count: int) -> None:
        for _ in range(count):
            key, value = self.rng.choice(KEYS), f"value {len(self.writes)}"
            exists = next((write.result for write in reversed(self.writes) if write.key == key), None)
            if exists and self.rng.random() < 0.3:
                await self._kv.delete(key)
                result = None
            else:
                result = value, await self._kv.put(key, value.encode())
            (write,) = list(self._applied.values())[len(self.writes) :]
            assert (write.key, write.result) == (key, result), "the client and the machines disagree"
            self.writes.append(write)
            await trio.sleep(self.rng.choice((0, 0.02, 0.2)))

    async def _change(self, call) -> None:
        before, old = self._committed(), self.owners[max(self.owners)]
        await call()
        config, after = await self._control.query(), self._committed()
        self.owners[config.num] = list(config.shards)
        gids = {0}.union(*(pair for pair in zip(old, config.shards, strict=True) if pair[0] != pair[1]))
        self.changes.append(Change({gid: before[gid] for gid in gids}, {gid: after[gid] for gid in gids}))

    async def _move(self, _group=None) -> None:
        shard, config = self.rng.randrange(SHARDS), await self._control.query()
        if targets := sorted(set(config.groups) - {config.shards[shard]}):
            await self._change(lambda: self._control.move(shard, self.rng.choice(targets), deadline_s=60.0))

    async def _leave(self, group) -> None:
        """The group goes on running, without shards."""
        if group._gid:
            await self._change(lambda: self._control.leave([group._gid], deadline_s=60.0))
            self.left.add(group._gid)

    async def _crash(self, group) -> None:
        group.crash(peer := self.rng.choice(sorted(group.names)))
        await trio.sleep(1.5)
        group.start(peer)

    async def _cut_off(self, group) -> None:
        """The old leader may get writes that are never committed."""
        isolate_peer(self._world, leader := group.names[await group.wait_leader()])
        await trio.sleep(1.5)
        self._world.net.rejoin(leader)

    async def _power_cut(self, group) -> None:
        group.crash()
        group.start()
        await group.wait_leader()

    async def _replace(self, group) -> None:
        assert await group._replace(self.rng.choice(sorted(group.names)))
        await self._cluster.settle(group._gid)

    async def _exchange(self, group) -> None:
        old = self.rng.choice(sorted(group.names.values()))
        await self._cluster.add_peer(group._gid)
        await self._cluster.remove_peer(old)
