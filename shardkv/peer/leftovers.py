"""The folders that rescues leave in a peer's directory.

A *leftover* is a database that was moved aside when a rescued copy was put back in its place, such as
`state.leftover-1`. Often it is the intact database from which the copy was made, so each rescue would add the size of
the data to the disk.

**The rule**: a leftover is deleted only if the marker proves it to be the source of the installed copy, and all records
of that copy are sound. All other leftovers are left for the operator.
"""

from __future__ import annotations

import os
import re
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

from shardkv.peer.rescue_marker import databases_already_put_back, is_source_of_rescued_copy
from shardkv.places import UNFINISHED_RESCUE_PREFIX
from shardkv.store.data_file import check_meta_and_pages_if_short, table_names
from shardkv.store.directory import DATA_FILE, LOCK_FILE, OWNER_FILE, has_writer, sync_directory
from shardkv.store.engine import StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.presence import children, descendants, is_symlink

_LEFTOVER_SUFFIX = ".leftover-"
_LEFTOVER_NAME_PATTERN = re.compile(
    rf"((log|state)\{_LEFTOVER_SUFFIX}|{UNFINISHED_RESCUE_PREFIX})[0-9]+|leftovers-\w+", re.ASCII
)


def rename_to_leftover(database: Path) -> Path:
    """Durably rename `database` to an unused leftover name, and return its new path."""
    places = (database.with_suffix(f"{_LEFTOVER_SUFFIX}{number}") for number in count(1))
    place = next(place for place in places if not os.path.lexists(place))
    database.rename(place)
    sync_directory(database.parent)
    return place


def delete_leftovers_already_copied(directory: Path) -> None:
    """Delete the leftovers from which the installed copy was made. Call it before the marker is consumed.

    It raises nothing. After a crash in it, do not call it again: it reads all the data, so a supervisor may have taken
    the start for a hang, and would do so each time.
    """
    installed = databases_already_put_back(directory)
    with suppress(OSError, StoreError):
        sources = [
            leftover
            for database in installed
            for leftover in children(directory, f"{database.name}{_LEFTOVER_SUFFIX}*")
            if not is_symlink(leftover)
            and is_source_of_rescued_copy(directory, database.name, leftover)
            and not has_writer(leftover)
        ]
        if sources and all(map(_has_intact_records, installed)):
            for source in sources:
                _delete(source)


def _has_intact_records(database: Path) -> bool:
    """Return whether an unused database has all its records, with right checksums. Raises `StoreError` or `OSError`."""
    tables = sorted(set[str]().union(*table_names(database)))
    if not tables or check_meta_and_pages_if_short(database) is not None:
        return False
    with closing(LmdbEngine.open_readonly(database, tables, lock=False, check=False)) as engine:
        return all(payload is not None for table in tables for _, payload in engine.salvage(table))


def _delete(leftover: Path) -> None:
    for name in (LOCK_FILE, OWNER_FILE, DATA_FILE):
        (leftover / name).unlink(missing_ok=True)
    with suppress(OSError):  # if it has other files, it stays
        leftover.rmdir()


def leftover_bytes_by_name(directory: Path) -> dict[str, int]:
    """Return the bytes that each leftover takes on the disk, by name.

    Unfinished copies of earlier rescues count too, and so do the folders that the documented manual recovery creates.
    """
    sizes = {}
    with suppress(OSError):  # somebody is deleting them
        for folder in sorted(path for path in directory.iterdir() if _LEFTOVER_NAME_PATTERN.fullmatch(path.name)):
            sizes[folder.name] = sum(path.lstat().st_blocks * 512 for path in (folder, *descendants(folder)))
    return sizes
