"""Notice that the files of open databases were deleted or replaced, and copy the databases before they are closed.

A deleted file lives on for as long as a process has it open. So the process can still read all of it, but nobody else can.

**The rule**: a copy that was interrupted never looks like a database. Each one is written under a temporary name, and
gets its real name only when all of them are durable.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

import lmdb

from shardkv.store.directory import (
    DATA_FILE,
    are_gone,
    identity_at,
    inheriting_owner,
    make_directory,
    places_of,
    sync_directory,
)
from shardkv.store.engine import EngineFenced, StoreError
from shardkv.store.lmdb_engine import TEMPORARY_SUFFIX, LmdbEngine
from shardkv.store.space import COPY_SPARE_BYTES, disk_free


class OpenPlaces:
    """This remembers the identity (device and inode) of the database directory `path` and of its files, so that their
    deletion or replacement can be noticed later. Create it right after opening the database."""

    def __init__(self, path: Path) -> None:
        self._places = places_of(path)
        self._identities = list(map(identity_at, self._places))

    def are_gone(self) -> bool:
        """Return whether the database's directory or one of its files was deleted, moved or replaced since this object was
        created. If they cannot be examined for another reason, such as a missing permission, the result is False."""
        return are_gone(self._places, self._identities)


def copy_databases(engines: Sequence[LmdbEngine], unfinished: Path, target: Path) -> None:
    """Copy the open databases `engines`, to which nobody writes any more, into the new folder `target`. Each keeps the name
    of its directory.

    The copy is written at the path `unfinished`, and renamed to `target` when it is complete and durable. Raises `OSError`
    or `StoreError`, and then leaves nothing of an incomplete copy. It does not begin a copy that would fill the disk.
    """
    needed = COPY_SPARE_BYTES + sum(map(_copy_bytes, engines))
    shutil.rmtree(unfinished, ignore_errors=True)
    if disk_free(target.parent) < needed:
        raise OSError(errno.ENOSPC, f"the copy needs {-(-needed >> 20)} MiB of free space on that disk")
    folders = [unfinished / (engine.path.name + TEMPORARY_SUFFIX) for engine in engines]
    try:
        for engine, folder in zip(engines, folders, strict=True):
            _copy(engine, folder)
        for folder in folders:
            folder.rename(folder.with_suffix(""))
        sync_directory(unfinished)
        unfinished.rename(target)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)
    sync_directory(target.parent)


def _copy_bytes(engine: LmdbEngine) -> int:
    try:
        info = engine.info()
    except EngineFenced:  # it no longer counts its free pages, but it can still be copied
        return engine.used_bytes()
    return info.used_bytes - info.free_pages * info.page_size_bytes


def _copy(engine: LmdbEngine, folder: Path) -> None:
    """Copy the open database `engine`, without its free pages, into `folder`, which this creates. The copy is durable on
    return."""
    make_directory(folder)
    with inheriting_owner(folder / DATA_FILE), (folder / DATA_FILE).open("xb") as file:
        try:
            engine._env.copyfd(file.fileno(), compact=True)
        except lmdb.Error as error:
            raise StoreError(str(error)) from error
        os.fsync(file.fileno())
    sync_directory(folder)
