"""The databases that a running peer has open: are they still those in its directory, and how are they saved if not?

`shardkv.peer.rescue` decides what the peer does then.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import trio

from shardkv.peer.disk import PeerEngine
from shardkv.peer.leftovers import leftover_bytes_by_name
from shardkv.peer.rescue_marker import file_fingerprint, write_marker
from shardkv.places import RESCUED_PREFIX, UNFINISHED_RESCUE_PREFIX
from shardkv.store.directory import device_and_inode_at, sync_directory
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.presence import lexists
from shardkv.store.rescue import check_copy_not_replaced, copy_databases


class DatabaseFileGuard:
    """The open databases of the peer in `directory`. Engines other than LMDB's are ignored."""

    def __init__(self, directory: Path, engines: Sequence[PeerEngine]) -> None:
        self.directory = directory
        self._engines = [engine for engine in engines if isinstance(engine, LmdbEngine)]
        self._own_copies: set[Path] = set()
        """The folders that `copy` has made, or has tried to make."""

    def gone(self) -> list[str]:
        """Name the databases, "log" or "state", whose data file was deleted, moved or replaced since they were
        opened."""
        return [engine.path.name for engine in self._engines if engine.files.has_lost_data()]

    def have_lost_locks(self) -> bool:
        """Return whether a lock file was deleted, moved or replaced. Opening the databases again repairs that."""
        return any(engine.files.has_lost_locks() for engine in self._engines)

    def leftovers(self) -> dict[str, int]:
        """See `leftover_bytes_by_name`."""
        return leftover_bytes_by_name(self.directory) if self._engines else {}

    async def copy(self) -> Path:
        """Copy the databases, even deleted ones, into a new folder in the peer's directory, and return that folder.

        The copy gets a marker if the next start may put it back. Nothing may write to the databases any more. After an
        `OSError` or a `StoreError`, call it again: the next copy replaces what is left of this one."""
        target = self.directory / f"{RESCUED_PREFIX}{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
        unfinished = self.directory / f"{UNFINISHED_RESCUE_PREFIX}{os.getpid()}"
        if not lexists(target):
            self._own_copies.add(target)
        # Before the copy, so that a source which changes in any way from now on no longer counts as its source.
        sources = {engine.path.name: file_fingerprint(os.fstat(engine.files.data)) for engine in self._engines}
        written = await trio.to_thread.run_sync(
            copy_databases, self._engines, unfinished, target, abandon_on_cancel=True
        )
        check_copy_not_replaced(written)
        # If a step in here fails, the data is safe, and trying again would make a second copy.
        with suppress(OSError):
            self._remove_copies_before(target)
            # If the whole directory was swapped or unmounted, the real one may return, and the peer would have two
            # disks.
            if all(engine.files.parent == device_and_inode_at(self.directory) for engine in self._engines):
                write_marker(target, sources)
        check_copy_not_replaced(written)  # the syncs have taken time, and the caller is about to close the originals
        return target

    def _remove_copies_before(self, target: Path) -> None:
        """Remove what is left of this process's earlier copies. A start would refuse to choose among several."""
        for earlier in filter(os.path.lexists, self._own_copies - {target}):
            shutil.rmtree(earlier, ignore_errors=True)
            sync_directory(self.directory)
        self._own_copies &= {target}
