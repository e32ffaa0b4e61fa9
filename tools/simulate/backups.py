"""A simulated operator who takes backups during the faults, and restores one of them twice at the end.

A backup must hold each shard as of one moment after the backup started. Its keys also go into the history, as gets that
last as long as the backup.

A restored cluster has its own number of shards and peers, loses a peer while it is filled, and must end up with the
backup's keys. It must never issue a version that the original cluster or the first restore has issued. The first
restore goes through Raft; the second writes the peers' state to their disks before they start.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from io import BytesIO
from random import Random
from typing import NamedTuple

import trio

from shardkv.client.group_caller import GroupCaller
from shardkv.config import shard_of
from shardkv.errors import Maybe, Unavailable
from shardkv.machine.versioned import StoredRow, decode_row
from shardkv.raftlog.storage import LOG_TABLES
from shardkv.store.memory_engine import MemoryEngine
from shardkv.tools.backup.file import BackupReader, Header
from shardkv.tools.backup.first_state import RestoredGroupState, fill_restored_log
from shardkv.tools.backup.floor import FLOOR_EPOCH_MS, min_config_num_for_change_counter, version_floor_for_restore
from shardkv.tools.backup.frames import BadFile
from shardkv.tools.backup.restore import ShardInstaller, first_config, publish_config
from shardkv.tools.backup.source import FrozenGroupStandIn
from shardkv.tools.backup.spool import BackupSortedByShard
from shardkv.tools.backup.take import ClusterBackup
from shardkv.tools.simulate.clients import key_name
from shardkv.tools.simulate.ledger import Ledger
from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.testkit.history.history import History, Op
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.hardware import new_empty_state_database
from shardkv.tools.testkit.sim_cluster.world import sub_rng
from shardkv.wire.limits import MAX_PAGE_BYTES

BACKUP_SEED_SHARE = 0.2
"""The probability that a seed has backups."""
_BACKUP_RNG_SALT = 24476
"""A salt for the draw in `has_backups`. It is chosen so that seeds that tests or the table of planted bugs rely on get
no backups."""
MEAN_BACKUP_PAUSE_S = 2.0
"""The mean pause between two backups, in seconds."""


class BackupBroken(AssertionError):
    """The error for a backup, or a cluster restored from one, that breaks the guarantees of backups."""


def has_backups(seed: int) -> bool:
    """Return whether the run of `seed` takes backups."""
    return sub_rng(seed, "trait", "backups", _BACKUP_RNG_SALT).random() < BACKUP_SEED_SHARE


class CompletedBackup(NamedTuple):
    """A finished backup: the virtual time at which it began, the bytes of its file, and its rows by key."""

    began: float
    data: bytes
    rows: dict[bytes, StoredRow]


class BackupOperator:
    """The simulated operator who takes, checks and restores the backups of one world."""

    def __init__(self, nemesis: Nemesis, history: History, ledger: Ledger) -> None:
        self._nemesis = nemesis
        self._world = nemesis.world
        self._params = params = nemesis.params
        self._history = history
        self._ledger = ledger
        self._rng = nemesis.world.rng("backups")
        self._router = nemesis.cluster.client(own_controller=None if params.service else True)._router
        self._has_restored = False
        self._taken: list[CompletedBackup] = []
        self._chosen = CompletedBackup(0.0, b"", {})
        self._small_page = max(params.page_bytes, params.rows * (params.value_bytes + 50) // 4)
        self._highest_version = 0
        """The highest version that a restored cluster has issued so far."""

    def _wall_ms(self) -> int:
        return FLOOR_EPOCH_MS + int(self._world.now() * 1000)

    # --- backups -----------------------------------------------------------------------------------------------------

    async def run_during_faults(self) -> None:
        """Take backups at random intervals until cancelled. A backup that misses its deadline is abandoned."""
        while True:
            await trio.sleep(self._rng.expovariate(1 / MEAN_BACKUP_PAUSE_S))
            with suppress(Unavailable):
                await self.take_backup(self._rng.choice((1.0, 10.0)))
                self._nemesis.record_event("a backup during the faults")

    async def take_backup(self, deadline_s: float = 30.0) -> None:
        """Make a backup, and read it back. Raises `Unavailable` and `BackupBroken`."""
        stream, began = BytesIO(), trio.current_time()
        config = (await self._router.refresh()).current
        page_bytes = self._rng.choice((self._small_page, MAX_PAGE_BYTES))
        backup = ClusterBackup(self._router, self._wall_ms, deadline_s=deadline_s, page_bytes=page_bytes)
        try:
            await backup.write(stream, Header(b"simulated", len(config.shards), config.num, self._wall_ms()))
            pages = BackupReader(BytesIO(stream.getvalue()), "a backup").pages()
            rows = {key: decode_row(b"", key, row) for _, page in pages for key, row in zip(*page.rows, strict=True)}
        except BadFile as error:
            raise BackupBroken(str(error)) from error
        self._taken.append(CompletedBackup(began, stream.getvalue(), rows))
        if missing := [n for n in range(self._params.rows) if b"row%d" % n not in rows]:
            raise BackupBroken(f"a backup lacks {len(missing)} rows that were there from the beginning")
        for key in map(key_name, range(self._params.keys)):
            number, row = self._history.begin("backup", "get", key, began), rows.get(key)
            value, version = (None, None) if row is None else (row.value, row.version)
            self._history.end(number, trio.current_time(), "ok" if row else "no key", value=value, version=version)

    def check(self) -> None:
        """Raise `BackupBroken` unless each shard of each backup is as of one moment. Call this after the clients have
        finished."""
        for taken in self._taken:
            check_shards_are_snapshots(taken, self._history.ops, self._params.shards)

    # --- restores ----------------------------------------------------------------------------------------------------

    async def choose(self) -> None:
        """Choose a random backup to restore. If the faults let none finish, take one first."""
        while not self._taken:
            with suppress(Unavailable):
                await self.take_backup()
        self._chosen = self._rng.choice(self._taken)

    async def restore(self, name: str) -> None:
        """Restore the chosen backup into a new cluster, check its keys and versions, and shut it down. `name` is the
        suffix of its host names. Raises `BackupBroken`."""
        taken, cluster = self._chosen, self._new_cluster(name)
        with closing(
            BackupSortedByShard(BackupReader(BytesIO(taken.data), "a backup"), cluster._shards, self._wall_ms)
        ) as keys:
            floor = version_floor_for_restore(keys.totals.header.num, keys.totals.changes, self._wall_ms())
            # The second restore tests the other way in: the state is written to the disks before the peers start.
            if self._has_restored:
                self._write_disks(cluster, keys, floor)
            self._has_restored = True
            for group in cluster._raft_groups():
                group.start()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_crash_and_restart_one_peer, cluster, self._world.rng("restore", name))
                with trio.move_on_after(self._rng.expovariate(1 / (0.2 + 5 * self._params.disk.commit_s[1]))):
                    # Interrupted at a random time: a restore must be repeatable.
                    await self._install_backup(cluster, keys, floor)
                await self._install_backup(cluster, keys, floor)
        await self._check_restored_cluster(cluster, taken)
        for group in cluster._raft_groups():
            group.crash()
        self._nemesis.record_event("a backup is restored")

    def _new_cluster(self, name: str) -> SimCluster:
        rng, params = self._rng, self._params
        cluster = SimCluster(
            self._world,
            controllers=1,
            replicas=rng.choice((1, 1, 3)),
            shards=rng.choice((1, 2, 5)),
            service=True,
            config=params.raft,
        )
        # Share the counter, because a client host with a name that is in use would cut off the old one.
        cluster._hosts = self._nemesis.cluster._hosts
        for gid in range(1, rng.choice((2, 3))):
            cluster.group(gid)
        for group in cluster._raft_groups():
            group.names = {peer: f"{host}-{name}" for peer, host in group.names.items()}
            # The invariant monitor tells groups apart by gid, and the original cluster has the same gids.
            group._watched, group._controllers = False, cluster.store._addresses
        return cluster

    def _write_disks(self, cluster: SimCluster, keys: BackupSortedByShard, floor: int) -> None:
        config = first_config(
            keys.shards,
            {gid: cluster._servers(gid) for gid in cluster._groups},
            min_config_num_for_change_counter(floor),
        )
        for gid, group in cluster._groups.items():
            state = RestoredGroupState(keys, keys.shards, config.shards_of(gid), floor, self._wall_ms)
            for name in group.names.values():  # no simulated time passes, so their states are equal
                disk = self._world._disks[name, "state"] = new_empty_state_database(group._machine())
                with closing(MemoryEngine(disk)) as engine:
                    state.write(engine, group._membership)
                    state.verify(engine)
                with MemoryEngine(self._world._disk(name, "log", LOG_TABLES)[0]).write() as txn:
                    fill_restored_log(txn, group._membership)

    async def _install_backup(self, cluster: SimCluster, keys: BackupSortedByShard, floor: int) -> None:
        groups = {gid: cluster._servers(gid) for gid in cluster._groups}
        config = first_config(keys.shards, groups, min_config_num_for_change_counter(floor))
        operator = cluster._controller()
        rpc = self._world.net.rpc(cluster._client_host())
        targets = {gid: GroupCaller(rpc, gid, at, rng=self._rng) for gid, at in groups.items()}
        await ShardInstaller(config, page_bytes=self._small_page).install_all(FrozenGroupStandIn(keys, floor), targets)
        await publish_config(operator.controller, config, groups, self._wall_ms)

    async def _check_restored_cluster(self, cluster: SimCluster, taken: CompletedBackup) -> None:
        kv, control = cluster.client(), cluster.controller_client()
        if len(cluster._groups) > 1:  # the floor must move with its shards
            await control.leave([1], deadline_s=None)
        found = {row.key: (row.version, row.value) async for row in kv.scan()}
        for key in sorted(found.keys() | taken.rows.keys()):
            row = taken.rows.get(key)
            # A key with an expiry time may be missing, because it may have expired since the backup.
            if row is None or found.get(key, row[:2] if row.expires_ms else None) != row[:2]:
                raise BackupBroken(f"{key!r} is {found.get(key)!r:.60} after a restore, and {row!r:.60} in the backup")
        highest = max([self._highest_version, *self._ledger.effects.values()])
        for key in map(key_name, range(self._params.keys)):
            with suppress(Maybe):
                version = await kv.put(key, b"after a restore")
                if version <= highest:
                    raise BackupBroken(f"after a restore {key!r} gets version {version}; {highest} was given out")
                self._highest_version = max(self._highest_version, version)


async def _crash_and_restart_one_peer(cluster: SimCluster, rng: Random) -> None:
    await trio.sleep(rng.uniform(0, 1))
    group = rng.choice(cluster._raft_groups())
    peer = rng.choice(group.leaders() or sorted(group.peers))
    group.crash(peer)
    await trio.sleep(rng.uniform(0, 1))
    group.start(peer)


def check_shards_are_snapshots(taken: CompletedBackup, ops: Sequence[Op], shards: int) -> None:
    """Check that each shard in the backup `taken` is a snapshot of one moment, given the clients' operations `ops`.

    That moment must be after the backup began, after the start of each put that the backup contains, and before the end
    of each put that it lacks. Only acknowledged puts of keys that are in the backup count. Raises `BackupBroken` if
    there is no such moment.
    """
    puts = [op for op in ops if (op.op, op.result) == ("put", "ok") and op.now and op.key in taken.rows]
    after: dict[int, Op] = {}
    for op in sorted(puts, key=lambda op: op.start):
        if op.now == taken.rows[op.key].version:
            after[shard_of(op.key, shards)] = op
    for op in puts:
        if (op.now or 0) > taken.rows[op.key].version:
            shown = after.get(shard_of(op.key, shards))
            if op.end < taken.began:
                raise BackupBroken(f"a backup that began at {taken.began:.3f} lacks a write that had ended: {op}")
            if shown is not None and op.end < shown.start:
                raise BackupBroken(f"a shard of a backup has {shown}, and lacks the earlier {op}")
