"""The disks and clocks of a simulated peer. In a world with TCP, the production peer runs on them too
(`shardkv.tools.testkit.sim_cluster.real_peer`)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from shardkv.peer import cut_entries
from shardkv.peer.disk import PeerDisk, PeerEngine, open_or_reset_state
from shardkv.peer.hardware import Hardware, NodeStartedCallback, no_audit
from shardkv.peer.open_databases import DatabaseFileGuard
from shardkv.peer.put_back import LogProgress
from shardkv.peer.replica import PeerLogEvent
from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.machine import StateMachine
from shardkv.raftlog.recovery import ConfigNumsAfterReplayReader, recover
from shardkv.raftlog.rsm import Rsm
from shardkv.raftlog.storage import init_empty_state, state_tables
from shardkv.raftlog.types import Entry, InitialState
from shardkv.store.engine import CannotOpen, Engine, StoreError, Writer
from shardkv.store.failpoints import FAILPOINT_OBSERVERS
from shardkv.store.memory_engine import MAP_SIZE_BYTES, MemoryDisk, MemoryEngine
from shardkv.store.segments import MemoryFiles
from shardkv.tools.testkit.audit.restart import begin_audit
from shardkv.tools.testkit.sim_cluster.disk import SimWriter
from shardkv.tools.testkit.sim_cluster.network import SimHost
from shardkv.tools.testkit.sim_cluster.world import SimWorld


def new_empty_state_database(machine: StateMachine) -> MemoryDisk:
    """Return a new, empty `state/` database with the tables of `machine`."""
    disk = MemoryDisk(state_tables(machine.tables))
    with MemoryEngine(disk).write() as txn:
        init_empty_state(txn)
    return disk


class _SimDatabaseFileGuard(DatabaseFileGuard):
    """`DatabaseFileGuard` on simulated disks.

    A database counts as deleted or replaced when its entry in the world's disks is. Its rescued copy is kept there too,
    as the kind `rescued/log` or `rescued/state`. Copying fails while the disk has no room for it.
    """

    def __init__(self, directory: Path, world: SimWorld, host: str, disk: PeerDisk) -> None:
        super().__init__(directory, ())
        self._disks, self._host = world._disks, host
        engines = {"log": disk.log, "state": disk.state}
        self._opened = {kind: engine.disk for kind, engine in engines.items() if isinstance(engine, MemoryEngine)}

    def gone(self) -> list[str]:
        """See `DatabaseFileGuard`."""
        return [kind for kind, disk in self._opened.items() if self._disks.get((self._host, kind)) is not disk]

    async def copy(self) -> Path:
        """See `DatabaseFileGuard`."""
        if any(2 * disk.used_bytes > disk.capacity_bytes for disk in self._opened.values()):
            raise StoreError("the disk has no space for the copy")
        self._disks.update({(self._host, f"rescued/{kind}"): disk.copy() for kind, disk in self._opened.items()})
        return self.directory / "rescued"


def restore_rescued_copy(world: SimWorld, host: str) -> None:
    """Put a host's rescued copy back, as a real start does (`shardkv.peer.put_back`). Raises `CannotOpen` if the log in
    its place is newer. Simulated disks have no files, so the marker and the single renames are left to the power cut
    tests."""
    disks = world._disks
    if (saved := disks.get((host, "rescued/log"))) is None:
        return
    if (present := disks.get((host, "log"))) is not None and not _read_log_progress(saved).is_at_or_after(
        _read_log_progress(present)
    ):
        raise CannotOpen(f"the log/ of {host} has a start, a vote or an entry that its rescued copy lacks")
    for kind in ("log", "state"):
        disks[host, kind] = disks.pop((host, f"rescued/{kind}"))


def _read_log_progress(log: MemoryDisk) -> LogProgress:
    with MemoryEngine(log.copy()).read() as txn:
        return LogProgress.read(txn)


def _copy_to_disk_with_free_space(engine: Engine) -> MemoryEngine:
    """Copy a database to a disk that is not full."""
    assert isinstance(engine, MemoryEngine)
    disk = engine.disk.copy()
    disk.capacity_bytes = MAP_SIZE_BYTES
    return MemoryEngine(disk)


class SimHardware(Hardware):
    """The simulated disks and clocks of one host, from its start until it crashes or stops.

    The world's invariant monitor checks its Raft core as a member of group `watched`, unless that is None. `died` is
    called to end the host because of an error.
    """

    def __init__(
        self,
        world: SimWorld,
        host: SimHost,
        watched: int | None,
        sessions_max: int,
        died: Callable[[BaseException], None],
    ) -> None:
        self.clock, self.wall_ms = world._clock(host.name), partial(world._wall_ms, host.name)
        self.writers: dict[str, SimWriter] = {}
        """The most recently created writers, by database name ("log" or "state")."""
        self._world = world
        self._host = host
        self._watched = watched
        self._sessions_max = sessions_max
        self._died = died

    def audit(self, settings: PeerSettings | None, machine: StateMachine) -> NodeStartedCallback:
        """See `Hardware`."""
        world, name = self._world, self._host.name
        if world._audit is None:
            return no_audit
        disks = (world._disks.get((name, kind)) for kind in ("log", "state"))
        log, state = (None if disk is None else MemoryEngine(disk) for disk in disks)
        return begin_audit(name, log, state, machine, world._audit.add, self._trial_start)

    def _trial_start(self, log: Engine, state: Engine) -> InitialState:
        """Run the real recovery on a copy of a running peer's disks."""
        # Remove the failpoint observers, or a trap or a sweep would mistake this trial for a real start of the peer.
        observers, FAILPOINT_OBSERVERS[:] = FAILPOINT_OBSERVERS[:], []
        try:
            return recover(_copy_to_disk_with_free_space(log), _copy_to_disk_with_free_space(state), self.wall_ms())
        finally:
            FAILPOINT_OBSERVERS[:] = observers

    def open(
        self,
        settings: PeerSettings,
        machine: StateMachine,
        damage: str,
        config_after: ConfigNumsAfterReplayReader | None,
    ) -> PeerDisk:
        """See `Hardware`."""
        return self.recover(machine, damage, settings.directory, config_after, len(settings.peers) == 1)

    def recover(
        self,
        machine: StateMachine,
        damage: str,
        directory: Path | None = None,
        config_after: ConfigNumsAfterReplayReader | None = None,
        alone: bool = False,
    ) -> PeerDisk:
        """Open and recover this host's simulated disks, as a peer does at startup. Without a `directory` the peer has
        no small files next to its databases."""
        disks, name = self._world._disks, self._host.name
        log = MemoryEngine(disks[name, "log"])

        def opened(renewed: str) -> tuple[MemoryEngine, InitialState]:
            state = MemoryEngine(disks[name, "state"])
            initial = recover(log, state, self.wall_ms(), renewed, config_after, alone, self._save_truncated_entries)
            if self._world._watch is not None:
                self._world._watch.check_log_repairs(name, log.disk, initial.repaired)
            return state, initial

        def renew() -> None:
            disks[name, "state"] = new_empty_state_database(machine)

        return PeerDisk(log, *open_or_reset_state(log, directory, damage, opened, renew))

    def _save_truncated_entries(self, entries: Sequence[Entry]) -> str:
        """Do in memory what `save_cut_entries` does."""
        saves = self._world._cut_entries.setdefault(self._host.name, [])
        if saves[-1:] != [entries]:
            saves.append(entries)
        return f"{cut_entries.CUT_FILE_STEM}.{len(saves)}"

    def databases(self, settings: PeerSettings, disk: PeerDisk) -> DatabaseFileGuard:
        """See `Hardware`."""
        return _SimDatabaseFileGuard(settings.directory, self._world, self._host.name, disk)

    def past_files(self, settings: PeerSettings | None = None) -> MemoryFiles:
        """See `Hardware`."""
        return self._world._pasts.setdefault(self._host.name, MemoryFiles())

    def writer(
        self, engine: PeerEngine, name: str, fatal: Callable[[BaseException], Any], **options: float
    ) -> SimWriter:
        """See `Hardware`."""
        assert isinstance(engine, MemoryEngine)
        writer = self.writers[name] = self._world._writer(self._host, name, engine, fatal)
        return writer

    def core(self, me: int, config: RaftConfig, initial: InitialState, rng: Random) -> RaftCore:
        """See `Hardware`."""
        watch = self._world._watch
        if watch is None or self._watched is None:
            return super().core(me, config, initial, rng)
        make = watch.core_factory(self._watched, self.writers["log"].engine.disk, self.clock)
        return make(me, config, initial, rng, self.clock())

    def rsm(self, machine: StateMachine, state: Writer) -> Rsm:
        """See `Hardware`."""
        return Rsm(machine, state, sessions_max=self._sessions_max)

    def die(self, name: str, on_event: Callable[[PeerLogEvent], None], error: BaseException) -> None:
        """See `Hardware`. It returns, but nothing that the peer does afterwards reaches its disks or the network."""
        self._died(error)
