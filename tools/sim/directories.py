"""Simulated disks as real directories, which `shardkv inspect` and `shardkv.disks` can read."""

from __future__ import annotations

import shutil
import weakref
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import mkdtemp

from shardkv.peer.past_format import FOLDER as PAST_FOLDER
from shardkv.raftlog.storage import format_of
from shardkv.raftlog.types import LEVEL
from shardkv.store.engine import StoreError, WriteTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.memory_engine import MemoryDisk
from shardkv.store.records import open_record
from shardkv.store.segments import DiskFiles
from shardkv.store.stamp import KEY as STAMP_KEY
from shardkv.store.stamp import Stamp
from shardkv.tools.inspect.api import DiskError, Entry, Peer, State, open_peer
from shardkv.tools.sim.group import SimGroup
from shardkv.tools.sim.world import SimWorld
from shardkv.tools.simnet.base.current import for_real


def cluster_id(world: SimWorld) -> bytes:
    """The id of the cluster in the directories that are written from this world."""
    return world.rng("cluster id").randbytes(16)


def write_directories(groups: Iterable[SimGroup], folder: Path) -> list[Path]:
    """Write the directory of every peer below `folder`, as if all peers stopped now. Raises `CannotOpen` if one
    exists already, and `CorruptRecord` for a damaged disk."""
    made = set()
    for group in groups:
        world = group._world
        for peer, name in group.names.items():
            for kind in ("log", "state"):
                if (disk := world._disks.get((name, kind))) is not None:
                    stamp = Stamp(
                        kind, cluster_id(world), group._gid, peer, group._incarnations[peer], version=format_of(LEVEL)
                    )
                    LmdbEngine.create(folder / name / kind, tuple(disk.tables), stamp, partial(_fill, disk))
                    made.add(folder / name)
            if folder / name in made and (past := world._pasts.get(name)) is not None:
                for number in past.sizes():
                    DiskFiles(folder / name / PAST_FOLDER).append(number, past.read(number))
    return sorted(made)


def _fill(disk: MemoryDisk, txn: WriteTxn) -> None:
    for name, table in disk.tables.items():
        for key in table.keys:
            if (name, key) != ("meta", STAMP_KEY):
                txn.put(name, key, open_record(name, key, table.records[key]))


class Copies:
    """A temporary folder for the copies of one cluster's disks. It is removed when this object goes."""

    def __init__(self) -> None:
        with for_real():
            self._folder = mkdtemp(prefix="shardkv-disks-")
        weakref.finalize(self, _remove, self._folder)

    def of(self, name: str, groups: Iterable[SimGroup], *, running: bool) -> Peer:
        """A new copy of a peer's disk. The other peers lie beside it, for they know what is committed. Raises `DiskError`."""
        with for_real():
            folder = Path(mkdtemp(dir=self._folder))
            try:
                write_directories(groups, folder)
            except StoreError as error:
                raise DiskError(f"the simulated disks cannot be copied: {error}") from None
            return _Copy(**{**vars(open_peer(folder / name)), "running": running}, _home=self)


def _remove(folder: str) -> None:
    with for_real():
        shutil.rmtree(folder, ignore_errors=True)


@dataclass(frozen=True)
class _Copy(Peer):
    """It is read with real files and processes, also from inside a `World`."""

    _home: Copies | None = field(default=None, repr=False, compare=False)

    def entries(self, first: int = 0, last: int | None = None) -> Iterator[Entry]:
        """See `Peer.entries`. The world must not stay switched off while the caller goes through them."""
        found: list[Entry] = []
        try:
            with for_real():
                found.extend(super().entries(first, last))
        except DiskError:
            yield from found
            raise
        yield from found

    def state(self, index: int | None = None, *, prefix: str | bytes = b"") -> State:
        """See `Peer.state`."""
        with for_real():
            return super().state(index, prefix=prefix)
