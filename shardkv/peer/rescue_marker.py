"""The marker that lets the next start put a rescued copy back, once.

It is a file in the peer's directory, which names the copy and has the *fingerprints* of its folder and its data files.
No program can give a file a fingerprint of its choice. So the marker fits only the files that the peer wrote, and only
until somebody moves, unpacks or uses them. It also has the fingerprints of the copy's *sources*, the data files that it
was made from.

Nothing here opens a database, so a damaged one cannot kill the caller.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from shardkv.places import PUT_BACK_MARKER_FILE, rescued_copies
from shardkv.store.directory import DATA_FILE, OWNER_FILE, chown_new_paths_like_parent, sync_directory, sync_file
from shardkv.store.presence import exists, is_dir, is_file

DATABASE_KINDS = ("log", "state")
_MARKER_BYTES_MAX = 512


def file_fingerprint(status: os.stat_result) -> str:
    """Return a string that distinguishes a file from its copies and from its own later states: its inode and change
    time.

    An inode's number is soon given to another file, so its change time is added. The device's number may change at a
    reboot.
    """
    return f"{status.st_ino}:{status.st_ctime_ns}"


def _fingerprint_if_exists(path: Path) -> str | None:
    """Return the fingerprint of the file at this path, or None if it is missing."""
    try:
        return file_fingerprint(path.lstat())
    except FileNotFoundError, NotADirectoryError:
        return None


def write_marker(copy: Path, sources: Mapping[str, str] | None = None) -> None:
    """Mark the copy that this process has just made. `sources` has the fingerprints of its sources, by kind.

    The marker is durable on return. Raises `OSError`."""
    files = {kind: copy / kind / DATA_FILE for kind in DATABASE_KINDS if is_dir(copy / kind)}
    for path in (*files.values(), copy):
        sync_file(path)  # a change time must survive a power cut too
    fingerprints = {kind: _fingerprint_if_exists(file) for kind, file in files.items()}
    marker = copy.parent / PUT_BACK_MARKER_FILE
    marker.unlink(missing_ok=True)
    with chown_new_paths_like_parent(marker), marker.open("x", encoding="ascii") as stream:
        record = {
            "copy": copy.name,
            "folder": _fingerprint_if_exists(copy),
            "files": fingerprints,
            "sources": sources or {},
        }
        json.dump(record, stream)
    sync_file(marker)
    sync_directory(copy.parent)


def consume_marker(directory: Path) -> None:
    """Durably delete the marker that lets a start put the rescued copy of the databases back. The peer is about to
    write, which makes that copy stale. Raises `OSError`."""
    if exists(directory / PUT_BACK_MARKER_FILE):
        sync_directory(directory)  # a start that was killed may have left its last rename unsynced
        (directory / PUT_BACK_MARKER_FILE).unlink()
        sync_directory(directory)


def marked_databases(copy: Path) -> dict[str, Path]:
    """Return the current path of each database of the rescued `copy`, by kind; {} unless the marker vouches for all of
    them."""
    with suppress(OSError, ValueError):
        match _read_marker(copy.parent):
            case {"copy": copy.name, "folder": str(folder), "files": {"state": str()} as files}:
                databases = {
                    kind: _find_marked_database(copy, kind, files[kind]) for kind in DATABASE_KINDS if kind in files
                }
                # A peer of 0.9.0 ignores the marker, and may have run while the copy's folder was elsewhere. But taking
                # a database out changes that folder too. Then this database shows that no peer has run.
                is_half_back = any(path.parent != copy for path in databases.values())
                is_complete = all(kind in files for kind in DATABASE_KINDS if exists(copy / kind))
                if is_complete and (is_half_back or _fingerprint_if_exists(copy) == folder):
                    return databases
    return {}


def databases_already_put_back(directory: Path) -> list[Path]:
    """List the databases of the marked copy if all are in their places now, and no writer has opened them."""
    with suppress(OSError, ValueError):
        match _read_marker(directory):
            case {"copy": str(name)}:
                databases = list(marked_databases(directory / name).values())
                if all(path.parent == directory for path in databases):
                    return databases
    return []


def is_source_of_rescued_copy(directory: Path, kind: str, database: Path) -> bool:
    """Return whether the marked copy of this kind was made from the data file of `database`, as that file is now."""
    with suppress(OSError, ValueError):
        match _read_marker(directory):
            case {"sources": {**sources}} if kind in sources:
                return (found := _fingerprint_if_exists(database / DATA_FILE)) is not None and found == sources[kind]
    return False


def _read_marker(directory: Path) -> object:
    marker = directory / PUT_BACK_MARKER_FILE
    if not is_file(marker) or marker.stat().st_size > _MARKER_BYTES_MAX:
        return None
    return json.loads(marker.read_bytes())


def _find_marked_database(copy: Path, kind: str, marked: object) -> Path:
    """Find a marked database, which an interrupted start may have moved already. Raises `FileNotFoundError`."""
    path = copy / kind if exists(copy / kind) else copy.parent / kind
    was_opened = exists(path / OWNER_FILE)
    if was_opened or marked is None or _fingerprint_if_exists(path / DATA_FILE) != marked:
        raise FileNotFoundError(path)
    return path


def is_sole_copy_and_marked(copy: Path) -> bool:
    """Return whether this is the peer's only copy, and the marker vouches for it. False if that is unknown."""
    with suppress(OSError):  # the advice for a copy in doubt is the careful one
        return rescued_copies(copy.parent) == [copy] and bool(marked_databases(copy))
    return False


def put_back_advice(copy: Path) -> str:
    """Return the advice for the operator of a peer that has saved its deleted files in the folder `copy`."""
    if is_sole_copy_and_marked(copy):
        return f"The peer has saved its data in {copy}. Start the peer: it puts that copy back, or says why it may not"
    return manual_restore_advice(copy)


def manual_restore_advice(copy: Path) -> str:
    """Return instructions for restoring the rescued `copy` by hand, for when the next start will not do it."""
    return (
        f"The peer has saved its data in {copy}. Unless the peer has run or was replaced since, move each folder from there "
        f"into {copy.parent}, after renaming any that has its name. Otherwise move the copy out of that directory. Then "
        "start the peer"
    )
