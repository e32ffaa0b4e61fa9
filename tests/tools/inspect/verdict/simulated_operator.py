"""A simulated cluster whose operator changes members, makes backups, restores, rebuilds and recovers, and is killed.

Its directories are laid out as `up` does it, as `serve` does in one folder, or with a folder for each machine. What is
true of them is known to the script, or asked of the running cluster. Nothing here uses `inspect`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack, closing, suppress
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from io import BytesIO
from itertools import count
from pathlib import Path
from random import Random

import trio

from shardkv.client.api import Client
from shardkv.client.group_caller import GroupCaller
from shardkv.config import shard_of
from shardkv.ctrler import api
from shardkv.errors import NoKey
from shardkv.places import peer_name
from shardkv.raftlog.limits import NodeLimits
from shardkv.tools.backup.file import BackupReader, Header
from shardkv.tools.backup.floor import min_config_num_for_change_counter, version_floor_for_restore
from shardkv.tools.backup.restore import ShardInstaller, announce_restore, first_config, publish_config
from shardkv.tools.backup.source import FrozenGroupStandIn
from shardkv.tools.backup.spool import BackupSortedByShard
from shardkv.tools.backup.take import ClusterBackup
from shardkv.tools.cluster.files.settings import GroupSpec, Manifest, write_manifest
from shardkv.tools.cluster.procedures.renewal import INCARNATION_GAP
from shardkv.tools.recovery.copies import ClusterBeingRecovered, RecoverySource, open_sources
from shardkv.tools.recovery.recovery import Recovery
from shardkv.tools.simulate.phases.deployment import Deployment, recovery_source_from_peer_disk
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

LAYOUTS = ("up", "serve", "machines")
OPERATIONS = ("recover", "exchange", "rebuild", "replace", "restore", "accept_loss", "roll_back", "move")
KEYS = [b"key-%d" % number for number in range(10)]
SHORT_LOGS = NodeLimits(log_bytes=600, keep_bytes=200)
REST_S = 2.5
"""By then every peer has stored what is committed."""


@dataclass
class GroundTruth:
    """`writes` are those that were acknowledged, in their order; None is a deletion. `lost` are the numbers of those
    that the cluster no longer has, and `kept` those among them that a directory still holds, by accident."""

    told: list[str] = field(default_factory=list)
    writes: list[tuple[bytes, bytes | None]] = field(default_factory=list)
    lost: set[int] = field(default_factory=set)
    kept: list[set[int]] = field(default_factory=list)
    jumps: list[tuple[int, list[int]]] = field(default_factory=list)
    """For each recovery and accepted loss: how many writes came before it, and its shards."""
    shards: int = 0
    accepted: bool = False
    faults: set[str] = field(default_factory=set)
    """The kinds that the files prove."""
    gone: bool = False
    """Whether directories of members are missing. With several machines they are only not at hand."""
    waits: str = ""
    """The command that must be run again."""
    unserved: set[int] = field(default_factory=set)
    places: list[Path] = field(default_factory=list)

    async def write(self, kv: Client, rng: Random, keys: Iterable[bytes] = ()) -> None:
        for key in keys or rng.sample(KEYS, 5):
            value = None if self.state().get(key) and rng.random() < 0.25 else b"value %d" % len(self.writes)
            with suppress(NoKey):
                await (kv.delete(key) if value is None else kv.put(key, value))
            self.writes.append((key, value))

    async def write_rare(self, kv: Client, shards: Iterable[int], of: int) -> None:
        """A key of each shard that no backup or survivor has: the first time it is put, later it is put and deleted."""
        for shard in shards:
            key = next(key for n in count() if shard_of(key := b"rare-%d" % n, of) == shard)
            is_new = all(key != one for one, _ in self.writes)
            await kv.put(key, value := b"value %d" % len(self.writes))
            self.writes.append((key, value))
            if not is_new:
                await kv.delete(key)
                self.writes.append((key, None))

    def state(self) -> dict[bytes, bytes]:
        last = dict(write for number, write in enumerate(self.writes) if number not in self.lost)
        return {key: value for key, value in last.items() if value is not None}

    def since(self, first: int, shards: Iterable[int], of: int) -> set[int]:
        """The numbers of the writes to these shards, from `first` on."""
        return {n for n in range(first, len(self.writes)) if shard_of(self.writes[n][0], of) in shards} - self.lost

    def lose(self, numbers: set[int], *, kept: bool = True) -> None:
        self.lost |= numbers
        self.kept += [numbers] * kept

    def expected_lost_writes(self) -> dict[tuple[bytes, bytes | None], set[str]]:
        """For each key and each accident: its last lost state that a directory holds, and the right answers to whether
        it was written since. It is never "no" after a later write, lost or not, nor for one of several states of a key.
        A shard that nobody serves has nothing to compare with."""
        found = {
            self.writes[number]: number
            for numbers in self.kept
            for key, number in {self.writes[number][0]: number for number in sorted(numbers)}.items()
            if self.writes[number][1] is not None or key in self.state()
            if shard_of(key, self.shards) not in self.unserved
        }
        states, answers = Counter(key for key, _ in found), {}
        for (key, value), number in found.items():
            first = min(
                n for numbers in self.kept for n in numbers if self.writes[n] == (key, value) and self.is_last(n)
            )
            later = {n for n in range(first + 1, len(self.writes)) if self.writes[n][0] == key}
            again = sum(shard_of(key, self.shards) in shards for before, shards in self.jumps if before > number) > 1
            if later - self.lost:
                answers[key, value] = {"yes"}
            elif max(later, default=0) > number:
                answers[key, value] = {"yes", "unknown"}
            else:
                answers[key, value] = {"unknown"} if states[key] > 1 else {"no", "unknown"} if again else {"no"}
        return answers

    def is_last(self, number: int) -> bool:
        """Whether its accident took no later write of its key."""
        (numbers,) = (numbers for numbers in self.kept if number in numbers)
        return all(n <= number or self.writes[n][0] != self.writes[number][0] for n in numbers)


def run_operator_case(seed: int, folder: Path, script: Sequence[str] = (), *, compacted: bool = False) -> GroundTruth:
    """Play a case, and write its directories. Seeds that follow each other begin with different operations and layouts.
    With a `script`, these operations are made, and none is killed. With `compacted`, the logs of shard groups keep
    only a few entries."""

    async def body(world: SimWorld) -> GroundTruth:
        with ExitStack() as stack:
            operator = _Operator(world, Random(seed), folder, stack, compacted)
            await operator.run(OPERATIONS[seed % len(OPERATIONS)], script)
            operator.write_layout(LAYOUTS[seed % len(LAYOUTS)])
            return operator.truth

    return simulate(body, seed=seed, limit_s=600)


class _Operator:
    """Each operation returns whether the case can go on."""

    def __init__(self, world: SimWorld, rng: Random, folder: Path, stack: ExitStack, compacted: bool) -> None:
        self.world, self.rng, self.folder, self.stack = world, rng, folder, stack
        self.truth = GroundTruth()
        self.site = Deployment(SimCluster(world), rng)
        self.limits = self.site.cluster._limits = SHORT_LOGS if compacted else None
        self.cluster_id = world.rng("cluster id").randbytes(16)
        self.wall_ms = partial(world._wall_ms, "operator")
        self.old: list[tuple[Path, str, str]] = []
        """Directories of peers that have left, with their names and endings."""
        self.wiped: set[str] = set()
        self.changed: set[int] = set()
        self.copies = count()

    async def run(self, first: str, script: Sequence[str]) -> None:
        site = self.site
        site.cluster._replicas = 3
        gids = [site.add_group() for _ in range(2)]
        await site.controller_client().init({gid: site.cluster._servers(gid) for gid in gids}, deadline_s=None)
        await self.write(KEYS)
        for name in script or [first, *self.rng.choices(OPERATIONS, k=self.rng.randrange(3))]:
            killed = self.rng.random() < 0.35 and not script
            self.truth.told.append(name + " (killed)" * killed)
            if not await getattr(self, name)(killed):
                break
            await self.write()
        else:
            assert {row.key: row.value async for row in self.site.cluster.client().scan()} == self.truth.state()
            await trio.sleep(self.rng.choice((0, REST_S)))

    async def write(self, keys: Iterable[bytes] = ()) -> None:
        await self.truth.write(self.site.cluster.client(), self.rng, keys)

    async def until_killed(self, killed: bool, within_s: float, work: Callable[[], Awaitable[object]]) -> None:
        with trio.move_on_after(self.rng.uniform(0, within_s) if killed else float("inf")):
            await work()

    async def owner(self) -> tuple[SimGroup, list[int]]:
        """A group that has shards, and those."""
        config = await self.site.controller_client().query(deadline_s=None)
        gid = self.rng.choice(config.shards)
        return self.site.cluster.group(gid), list(config.shards_of(gid))

    def keep(self, group: SimGroup, peer: int, host: str) -> Path:
        """The directory of one peer, as it is now."""
        one = copy(group)
        one.names = {peer: host}
        (made,) = write_directories([one], self.folder.with_name(f"{self.folder.name}-{next(self.copies)}"))
        return made

    # --- members and moves -------------------------------------------------------------------------------------------

    def some_group(self) -> SimGroup:
        """One that keeps its first addresses for the most part: these peers do not report new ones."""
        gids = [gid for gid in (0, *self.site.live_gids()) if len(self.site.cluster.group(gid).names) > 1]
        return self.site.cluster.group(self.rng.choice([gid for gid in gids if gid not in self.changed] or gids))

    async def exchange_a_controller(self, killed: bool) -> bool:
        return await self.exchange(killed, self.site.controllers)

    async def exchange(self, killed: bool, group: SimGroup | None = None) -> bool:
        group = group or self.some_group()
        self.changed.add(group._gid)
        peer, host = min(group.names.items())
        await self.until_killed(killed, 0.15, partial(self.site.replace_oldest_peer, group, max(group.names)))
        if peer not in group.names:
            self.old.append((self.keep(group, peer, host), peer_name(group._gid, peer), ".removed"))
        return not killed

    async def replace(self, killed: bool) -> bool:
        group = self.some_group()
        peer, host = self.rng.choice(sorted(group.names.items()))
        group.crash(peer)
        self.old.append((self.keep(group, peer, host), peer_name(group._gid, peer), ".replaced"))
        assert await group._replace(peer)
        await trio.sleep(self.rng.uniform(0, 0.05) if killed else REST_S)
        return not killed

    async def move(self, killed: bool) -> bool:
        group, shards = await self.owner()
        others = [gid for gid in (await self.site.controller_client().query()).groups if gid != group._gid]
        if others:
            await self.until_killed(
                killed, 0.1, partial(self.site.controller_client().move, shards[0], others[0], deadline_s=None)
            )
        return not killed

    # --- disasters ---------------------------------------------------------------------------------------------------

    async def backup(self) -> bytes:
        stream, router = BytesIO(), self.site.cluster.client()._router
        config = (await router.refresh()).current
        header = Header(self.cluster_id, len(config.shards), config.num, self.wall_ms())
        await ClusterBackup(router, self.wall_ms).write(stream, header)
        return stream.getvalue()

    async def restore(self, killed: bool) -> bool:
        """Into a new cluster, which takes the place of the old one."""
        data, state = await self.backup(), self.truth.state()
        for group in self.site.cluster._raft_groups():
            group.crash()
        self.world._disks.clear()
        self.site = site = Deployment(self.site.cluster, self.rng)
        site.cluster._limits = self.limits
        self.truth = GroundTruth(self.truth.told, list(state.items()))
        self.old, self.wiped, self.changed, site.cluster._replicas = [], set(), set(), 3
        groups = {gid: site.cluster._servers(gid) for gid in [site.add_group() for _ in range(2)]}
        keys = self.stack.enter_context(
            closing(BackupSortedByShard(BackupReader(BytesIO(data), ""), site.cluster._shards, self.wall_ms))
        )
        floor = version_floor_for_restore(keys.totals.header.num, keys.totals.changes, self.wall_ms())
        config, controller = (
            first_config(keys.shards, groups, min_config_num_for_change_counter(floor)),
            site.cluster._controller().controller,
        )
        await announce_restore(controller, "the backup", groups)
        targets = {gid: GroupCaller(site._rpc, gid, at, rng=self.rng) for gid, at in groups.items()}
        await self.until_killed(
            killed, 0.1, partial(ShardInstaller(config).install_all, FrozenGroupStandIn(keys, floor), targets)
        )
        if killed:
            self.truth.waits, self.truth.faults = "restore", {"unfinished"}
            await trio.sleep(REST_S)
            return False
        await publish_config(controller, config, groups, self.wall_ms)
        return True

    async def rebuild(self, killed: bool) -> bool:
        site, truth = self.site, self.truth
        await trio.sleep(REST_S)
        site.controllers.crash()
        if self.rng.random() < 0.7:
            for peer, host in site.controllers.names.items():
                self.old.append((self.keep(site.controllers, peer, host), peer_name(0, peer), ".replaced"))
        # As the manual says: a rebuild forgets that groups were given up, and by what.
        self.wiped |= {host for gid in site.lost for host in site.cluster.group(gid).names.values()}
        self.old = [one for one in self.old if int(one[1].split("-")[1]) not in site.lost]
        truth.kept = [] if site.lost else truth.kept
        truth.accepted = False
        site.replace_controllers(
            kept=0, least=INCARNATION_GAP + max(site.controllers._incarnations[peer] for peer in site.controllers.names)
        )
        self.changed.discard(0)
        await site.controllers.wait_leader()
        rebuild = partial(api.rebuild, site.controller_client(), site.addresses(site.live_gids()), [], None)
        await self.until_killed(killed, 0.01, rebuild)
        await trio.sleep(REST_S)
        if not (await site.controller_client().query(deadline_s=None)).num:
            truth.waits, truth.faults = "ctrl rebuild", {"unfinished", "old-group"}
        return not truth.waits

    async def source(self, group: SimGroup) -> RecoverySource:
        """A backup, or a survivor that stops now."""
        if self.rng.random() < 0.3:
            file = self.folder.with_name(f"{self.folder.name}-{next(self.copies)}")
            file.write_bytes(await self.backup())
            await trio.sleep(1.5)  # the controllers keep its time in seconds
            cluster = ClusterBeingRecovered(self.cluster_id, self.site.cluster._shards, [group._gid])
            return open_sources(self.stack, [file], cluster, self.wall_ms)[0]
        await trio.sleep(REST_S)
        group.crash(peer := self.rng.choice(sorted(group.names)))
        return recovery_source_from_peer_disk(group, peer, self.site.cluster._shards, self.stack)

    async def recover(self, killed: bool) -> bool:
        site, truth = self.site, self.truth
        group, shards = await self.owner()
        source, first = await self.source(group), len(truth.writes)
        if self.rng.random() < 0.8:
            await self.write()
            await truth.write_rare(site.cluster.client(), shards, site.cluster._shards)
        await trio.sleep(REST_S)
        truth.jumps.append((len(truth.writes), shards))
        holders = [group.names[peer] for peer in group.peers]
        self.wiped |= set(self.rng.sample(holders, self.rng.choice((0, 0, 1, len(holders)))))
        group.crash()
        site.lost.add(group._gid)
        members = (await site.controller_client().query()).groups.keys() - site.lost
        to = [site.add_group()] if not members or self.rng.random() < 0.3 else []
        recovery = Recovery(
            site.controller_client(), [group._gid], [source], targets=to, silence_s=0.01, wall_ms=self.wall_ms
        )
        plan = await recovery.plan()
        await self.until_killed(killed, 0.25, partial(recovery.carry_out, plan, site.addresses(to)))
        await trio.sleep(REST_S * killed)
        config, retired = (
            await site.controller_client().query(),
            (await api.fetch_repairs(site.controller_client(), None))[1],
        )
        if group._gid not in config.groups:
            truth.lose(truth.since(first, shards, len(config.shards)), kept=bool(set(holders) - self.wiped))
            truth.accepted = True
            return True
        if group._gid in retired:
            truth.waits, truth.faults, truth.unserved = "recover", {"unfinished"}, set(shards)
        else:
            site.lost.remove(group._gid)
            truth.gone = bool(self.wiped & set(holders))
        return False

    async def accept_loss(self, killed: bool) -> bool:
        """A group gets a shard, is cut off before it can say so, and takes writes. If `killed`, it never comes back."""
        site, truth, world, control = self.site, self.truth, self.world, self.site.controller_client()
        source, (shard, *_) = await self.owner()
        others = [gid for gid in (await control.query()).groups if gid != source._gid]
        if not others:
            return True
        target, first = site.cluster.group(others[0]), len(truth.writes)
        links = [(one, other) for one in target.names.values() for other in site.controllers.names.values()]
        leader = target.peers[await target.wait_leader()]

        def state() -> str:
            return {row.shard: row.state for row in leader.machine.shard_table(leader.node.view)}.get(shard, "")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(control.move, shard, target._gid, deadline_s=None))
            while state() != "serving":
                await trio.sleep(0.0001)
            nursery.cancel_scope.cancel()
        with world.cut(links):
            await trio.sleep(0.5)
            if (await control.routing()).next is None:
                return True
            await self.write([key for key in KEYS if shard_of(key, site.cluster._shards) == shard] or [KEYS[0]])
            await control.cancel(accept_loss=True)
            while (await control.routing()).next is not None:
                await trio.sleep(0.5)
            await trio.sleep(REST_S)
            lost = truth.since(first, [shard], site.cluster._shards)
            truth.lose(lost)
            truth.jumps.append((len(truth.writes), [shard]))
            truth.accepted = bool(lost) or truth.accepted
            if killed:
                return False
        while state() == "serving":
            await trio.sleep(0.5)
        return True

    async def roll_back(self, killed: bool) -> bool:
        """Most peers of a group are put back. If `killed`, all of them, and only a removed peer's directory shows it.
        Or they go on from there, and copies of all their newer directories are kept."""
        truth, (group, shards) = self.truth, await self.owner()
        await trio.sleep(REST_S)
        first = len(truth.writes)
        hosts = self.rng.sample(sorted(group.names.values()), 2 + killed)
        disks = {place: disk.copy() for place, disk in self.world._disks.items() if place[0] in hosts}
        await self.write(KEYS)
        await trio.sleep(REST_S)
        if forks := killed and self.rng.random() < 0.5:
            for peer, host in group.names.items():
                self.old.append((self.keep(group, peer, host), peer_name(group._gid, peer), ".newer"))
        elif killed:
            peer, host = min(group.names.items())
            self.old.append((self.keep(group, peer, host), peer_name(group._gid, peer), ".removed"))
        group.crash()
        self.world._disks |= disks
        lost = truth.since(first, shards, self.site.cluster._shards)
        truth.lose(lost)
        truth.faults = {"rolled-back"} if lost else set()
        if forks:
            truth.told.append("fork")
            truth.faults |= {"copy", "forked", "rolled-back"}
            group.start()
            await group.wait_leader()
            await self.write()
            await trio.sleep(REST_S)
        return False

    # --- the directories ---------------------------------------------------------------------------------------------

    def write_layout(self, layout: str) -> None:
        site, folder, truth = self.site, self.folder, self.truth
        truth.told.append(f"as by {layout}")
        truth.shards = site.cluster._shards
        groups = site.cluster._raft_groups()
        specs = {group._gid: self.spec(group, layout) for group in groups}
        manifest = Manifest(self.cluster_id, specs, site.cluster._shards, local=layout == "up")
        office = folder / "office" if layout == "machines" else folder
        office.mkdir(parents=True)
        write_manifest(office, manifest)
        for group in groups:
            manifest.write_settings(office, group._gid) if layout != "up" else None
            for peer, host in group.names.items():
                name = peer_name(group._gid, peer)
                home = folder / f"machine-{peer}" if layout == "machines" else folder
                home.mkdir(exist_ok=True)
                if layout == "machines":
                    (office / f"{name}.toml").rename(home / f"{name}.toml")
                if host not in self.wiped and (host, "log") in self.world._disks:
                    truth.places.append(self.keep(group, peer, host).rename(home / name))
        for number, (directory, name, ending) in reversed(list(enumerate(self.old))):
            place = folder / (name + ending)
            if layout == "machines":  # its successor may be on a new machine
                is_twin = ending == ".removed" and any(one.name == name for one in truth.places)
                place = folder / f"old-machine-{number}" / (name + ending * (is_twin or self.rng.random() < 0.3))
                place.parent.mkdir()
            if not place.exists():
                truth.places.append(directory.rename(place))

    def spec(self, group: SimGroup, layout: str) -> GroupSpec:
        gid, peers = group._gid, tuple(sorted(group.names))
        addresses = tuple(f"127.0.0.{1 + peer * (layout == 'machines')}:{20000 + 10 * gid + peer}" for peer in peers)
        active = gid not in self.site.lost or self.truth.waits == "recover"
        return GroupSpec(addresses, tuple(group._incarnations[peer] for peer in peers), layout == "up", active, peers)
