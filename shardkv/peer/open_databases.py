"""The databases that a running peer has open: are they still those in its directory, and how are they saved if not?

`shardkv.peer.rescue` decides what the peer does then.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import trio

from shardkv.peer.disk import PeerEngine
from shardkv.peer.rescue_marker import write_marker
from shardkv.places import RESCUED_PREFIX, UNFINISHED_RESCUE_PREFIX
from shardkv.store.directory import identity_at
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.rescue import OpenPlaces, copy_databases


class OpenDatabases:
    """The open databases of the peer in `directory`. Engines other than LMDB's are ignored.

    Create it after the databases are opened, since opening may replace their files."""

    def __init__(self, directory: Path, engines: Sequence[PeerEngine]) -> None:
        self.directory = directory
        self._engines = [engine for engine in engines if isinstance(engine, LmdbEngine)]
        self._places = {engine.path.name: OpenPlaces(engine.path) for engine in self._engines}
        self._directory_identity = identity_at(directory) if self._engines else None

    def gone(self) -> list[str]:
        """Name the databases, "log" or "state", whose data file was deleted, moved or replaced since they were opened."""
        return [name for name, places in self._places.items() if places.has_lost_data()]

    def have_lost_locks(self) -> bool:
        """Return whether a lock file was deleted, moved or replaced. Opening the databases again repairs that."""
        return any(places.has_lost_locks() for places in self._places.values())

    def drop_foreign_lock_files(self) -> None:
        """See `OpenPlaces.drop_foreign_lock_file`."""
        for places in self._places.values():
            places.drop_foreign_lock_file()

    async def copy(self) -> Path:
        """Copy the databases, even deleted ones, into a new folder in the peer's directory, and return that folder.

        The copy gets a marker if the next start may put it back. Nothing may write to the databases any more. After an
        `OSError` or a `StoreError`, the call may be repeated."""
        target = self.directory / f"{RESCUED_PREFIX}{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
        unfinished = self.directory / f"{UNFINISHED_RESCUE_PREFIX}{os.getpid()}"
        await trio.to_thread.run_sync(copy_databases, self._engines, unfinished, target, abandon_on_cancel=True)
        with suppress(OSError):  # the data is safe, and trying again would make a second copy
            # If the whole directory was swapped or unmounted, the real one may return, and the peer would have two disks.
            if identity_at(self.directory) == self._directory_identity:
                write_marker(target)
        return target
