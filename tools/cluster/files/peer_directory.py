"""Checks on a peer's data directory, and moving its data aside. The directory may be a symlink or a mount point, and
may hold files that are not the peer's."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from shardkv.peer.first_format import refuse_old_peer
from shardkv.peer.settings import PeerSettings
from shardkv.places import PUT_BACK_MARKER_FILE, RESCUED_PREFIX, peer_name, read_remaining_keys_advice
from shardkv.raftlog.types import MAX_INCARNATION_DISTANCE
from shardkv.store.directory import (
    DATA_FILE,
    InUse,
    chown_new_paths_like_parent,
    end_ownership,
    has_owner,
    is_mount_point,
    list_non_ignored_names,
    sync_directory,
    take_ownership,
    try_hold_directory_exclusively,
)
from shardkv.store.engine import CannotOpen, StoreError
from shardkv.store.lmdb_engine import TEMPORARY_SUFFIX, LmdbEngine
from shardkv.store.presence import exists, is_dir, is_symlink, lexists
from shardkv.store.stamp import Stamp, read_stamp
from shardkv.tools.cluster.files.claim import REPLACED_DATA_SUBFOLDER, REPLACED_PEER_SUFFIX
from shardkv.tools.common.failure import warn

PEER_DIRECTORY_ENTRIES = (
    "log",
    "state",
    "ballast",
    "tokens",
    "addresses",
    "epoch",
    "retired",
    "forked",
    "exports",
    "past",
    "repair",
    PUT_BACK_MARKER_FILE,
    "cut-entries",
)
"""The names of the files and folders that a peer creates in its directory, without suffixes. The log comes first."""


def refuse_foreign_directory(settings: PeerSettings) -> None:
    """Raise `CannotOpen` if the peer's directory is a link to nothing, or has the data of a store or of another
    peer."""
    directory = settings.directory
    if is_symlink(directory) and not exists(directory):
        raise CannotOpen(f"{directory} is a link to {directory.readlink()}, which is not there: is its disk mounted?")
    if exists(directory) and not is_dir(directory):
        raise CannotOpen(f"{directory} is a file, not the directory of a peer")
    stamps = [stamp for kind in ("log", "state") if (stamp := _read_stamp(directory / kind)) is not None]
    own = (settings.cluster, settings.gid, settings.peer)
    if stamps and own not in [(stamp.cluster, stamp.gid, stamp.peer) for stamp in stamps]:
        whose = "a store" if not any(stamps[0].cluster) else "another cluster"
        if stamps[0].cluster == settings.cluster:
            whose = peer_name(stamps[0].gid, stamps[0].peer)
        raise CannotOpen(
            f"{directory} has the data of {whose}: move it away, or give {settings.name} another directory"
        )


def has_no_peer_data(directory: Path) -> bool:
    """Return whether `directory` holds no peer data: it is missing, or has only what a new file system has and an
    unfinished log/."""
    return not exists(directory) or set(list_non_ignored_names(directory)) <= {f"log{TEMPORARY_SUFFIX}"}


@contextmanager
def single_process_lock(directory: Path) -> Iterator[None]:
    """Keep other processes of this peer from starting during the block, whatever happens to the lock files of its
    databases. Raises `InUse` if one runs already."""
    with try_hold_directory_exclusively(directory) as is_held:
        if not is_held:
            for database in filter(has_owner, (directory / "log", directory / "state")):
                end_ownership(take_ownership(database))  # this refusal has the process's id
            raise InUse(f"{directory} is in use by another process: stop it first, unless it is rescuing its files")
        yield


def require_database(settings: PeerSettings) -> None:
    """Raise `CannotOpen`, listing the directory's contents, if the peer's database is missing. Call this only for a
    directory that is not empty."""
    directory, database = settings.directory, "state" if settings.is_kvsrv else "log"
    if not is_dir(directory / database):
        names = [
            "files in lost+found" if name == "lost+found" else repr(name) for name in list_non_ignored_names(directory)
        ]
        listed = ", ".join(names[:5]) + f" and {len(names) - 5} more" * (len(names) > 5)
        has_keys = settings.gid and exists(directory / "state" / DATA_FILE)
        keep = f"{read_remaining_keys_advice(directory)}. " if has_keys else ""
        raise CannotOpen(
            f"{directory / database}/ does not exist, but {directory} is not empty: it has {listed}. Put the peer's data "
            "back as it was. If the peer has never run, move these away and start it again. Otherwise its disk is lost. "
            f"{keep}{settings.lost_disk_advice()}"
        )


def read_disk_incarnation(settings: PeerSettings) -> int | None:
    """Return the incarnation stored in the peer's directory, or None if it holds no readable data of this peer."""
    stamp = _read_stamp(settings.directory / "log") or _read_stamp(settings.directory / "state")
    if stamp is None or (stamp.cluster, stamp.gid, stamp.peer) != (settings.cluster, settings.gid, settings.peer):
        return None
    return stamp.incarnation


def with_disk_incarnation(settings: PeerSettings) -> PeerSettings:
    """Return `settings` with the incarnation found in the peer's directory, since the settings file may be older than
    the disk.

    Raises `CannotOpen` if the file has the higher incarnation, which means that this disk was given up, or if the file
    belongs to another shard group with the same number. An incarnation that `settings.may_have` allows is accepted in
    any case.
    """
    own = read_disk_incarnation(settings)
    if own is None or own == settings.incarnation:
        return settings
    refuse_old_peer(settings.directory)  # its migration gives it the incarnation
    if not settings.may_have(own) and (settings.gid or own < settings.incarnation):
        raise CannotOpen(_incarnation_mismatch_text(settings, own))
    return replace(settings, incarnations={**settings.incarnations, settings.peer: own})


def refuse_new_peer_with_data(settings: PeerSettings) -> None:
    """Raise `CannotOpen` if a peer that is about to start for the first time already has a log/, or data of a distant
    incarnation. The data is not moved aside, because it may be the settings file that is outdated."""
    own = read_disk_incarnation(settings)
    if own is not None and abs(own - settings.incarnation) >= MAX_INCARNATION_DISTANCE:
        raise CannotOpen(_incarnation_mismatch_text(settings, own))
    if exists(settings.directory / "log"):
        raise CannotOpen(f"{settings.directory} exists already: start the peer without --new")


def _incarnation_mismatch_text(settings: PeerSettings, own: int) -> str:
    head = f"{settings.directory} has incarnation {own}, and the settings say {settings.incarnation}"
    if abs(own - settings.incarnation) < MAX_INCARNATION_DISTANCE:
        return f"{head}: this disk was replaced. Put the newer one back, if you have it. {settings.lost_disk_advice()}"
    if settings.gid:
        return f"{head}: they are of two groups with the number {settings.gid}. Use the file that has made this disk"
    return (
        f"{head}: `shardkv ctrl renew` lies between them. If the file is the new one, move the old data away, and use "
        f"`shardkv serve --new`. If the disk is, write its incarnation into [peers.{settings.peer}], and start without --new"
    )


def _read_stamp(database: Path) -> Stamp | None:
    """Return the stamp of `database`, or None if the database is missing or damaged."""
    with suppress(StoreError, OSError):
        if is_dir(database):
            with closing(LmdbEngine.open_readonly(database, ("meta",), lock=False)) as engine, engine.read() as txn:
                return read_stamp(txn, str(database))
    return None


def set_aside_path(directory: Path) -> Path:
    """Return where `set_aside` keeps the old data: next to `directory`, or inside it if the directory itself must stay.
    Raises `CannotOpen` if anything other than older peer data is already there."""
    stays = is_symlink(directory) or is_mount_point(directory) or not _has_only_peer_owned_paths(directory)
    stays = stays or not os.access(directory.parent, os.W_OK)
    if not stays and os.geteuid() == 0 and exists(directory):  # a new directory would have another owner
        stays = directory.stat().st_uid not in (0, directory.parent.stat().st_uid)
    place = directory / REPLACED_DATA_SUBFOLDER if stays else directory.with_name(directory.name + REPLACED_PEER_SUFFIX)
    if lexists(place) and (is_symlink(place) or not is_dir(place) or not _has_only_peer_owned_paths(place)):
        raise CannotOpen(f"{place} is not the old data of a peer: move it away")
    return place


def set_aside(directory: Path) -> None:
    """Take the peer's data out of use. Nothing is deleted. After a crash, call it again."""
    if not (entries := _peer_owned_paths(directory)):
        return
    place = set_aside_path(directory)
    # A move into the directory that was interrupted goes on, so that one disk stays in one place.
    is_begun = place.parent == directory and not any(lexists(place / entry.name) for entry in entries)
    if not is_begun or (entries[0].name == "log" and _peer_owned_paths(place)):
        rotate_old_copies(place)
    if place.parent != directory:
        directory.rename(place)
    else:
        with chown_new_paths_like_parent(place):
            place.mkdir(0o700, exist_ok=True)
        for entry in entries:
            entry.rename(place / entry.name)
        sync_directory(place)
    sync_directory(place.parent)


def rotate_old_copies(place: Path) -> None:
    """Free the path `place` for newer data by renaming NAME.replaced to NAME.1.replaced, NAME.2.replaced and so on.
    Then warn about each such copy."""
    if not exists(place):
        return
    name, dot, ending = place.name.rpartition(".")
    pattern = re.compile(rf"{re.escape(name + dot)}([0-9]+)\.{ending}")
    older = {int(found[1]): one for one in place.parent.iterdir() if (found := pattern.fullmatch(one.name))}
    number = max(older, default=0) + 1
    older[number] = place.rename(place.with_name(f"{name}{dot}{number}.{ending}"))
    sync_directory(place.parent)
    for _, one in sorted(older.items()):
        files = one.rglob("*")  # tidy: only for a size in a warning
        size = sum(file.lstat().st_blocks * 512 for file in files)
        warn(f"an older copy is kept until you delete it: {one} ({size / (1 << 20):,.1f} MiB)")


def _peer_owned_paths(directory: Path) -> list[Path]:
    entries = sorted(directory.iterdir()) if exists(directory) else []
    named = [
        entry
        for name in PEER_DIRECTORY_ENTRIES
        for entry in entries
        if entry.name.lstrip(".").partition(".")[0] == name
    ]
    return named + [entry for entry in entries if entry.name.startswith(RESCUED_PREFIX)]


def _has_only_peer_owned_paths(directory: Path) -> bool:
    return not exists(directory) or len(_peer_owned_paths(directory)) == len(list(directory.iterdir()))
