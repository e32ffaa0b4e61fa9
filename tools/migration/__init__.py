"""Migrate a stopped cluster of the first release: `shardkv upgrade --dir DIR`. Only that command imports this package.

That release put keys into other shards, so all groups are migrated together:

1. **Of each group, take the newest log**, as an election would: the highest last term, then the highest index. Among
   enough peers to meet every majority, it has all acknowledged writes. Apply all of it by the rules of that release.
   The stored commit index is no limit: it lags behind what was acknowledged.
2. **Of each shard, take the newest complete copy.** During a move that is the frozen one, until the target serves it.
3. **Write new peers**, with each key in the shard that it belongs to today. A change of the configuration that was
   running is finished. The peers get new incarnations, so no old directory fits their settings. Sessions end: old
   clients cannot connect.
4. **Verify** each new peer, and compare its counts and hashes with those that the old groups kept.

The old logs are not migrated, so what `shardkv inspect` can tell of the past begins here. Every peer gets a new
directory, even if its old one was missing. If the controllers' directories are missing, the shards are redistributed
over the remaining groups.

The rows are streamed. Only the sessions, and the effects of entries that the old state lacks, are in memory.

**The rule**: one rename decides. The result is built in WORK/new, and the old directories are then moved to WORK/old.
While WORK/old exists, the next run moves them back and starts again: the old release may have run meanwhile. When it
has been renamed to `before-upgrade`, the next run goes on moving the result into place. `cluster.toml` never goes
missing, so no `up` of any release takes DIR for empty. WORK/old is never deleted with anything in it that may be an
original.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path

from shardkv.peer.first_format import MIGRATION_WORK_DIR_NAME, is_old_peer, needs_migration
from shardkv.places import LOGS_FOLDER, MANIFEST_FILE, TOKEN_FILE, pid_file
from shardkv.raftlog.net.address import address_text
from shardkv.shell import command
from shardkv.store.directory import (
    OWNER_FILE,
    chown_new_paths_like_parent,
    list_non_ignored_names,
    sync_directory,
    sync_file,
)
from shardkv.store.presence import children, descendants, exists, is_dir, is_file, is_symlink, lexists
from shardkv.tools.cluster.errors import ClusterError, ProgressCallback
from shardkv.tools.cluster.files.claim import GITIGNORE_FILE, PRE_MIGRATION_DATA_FOLDER_NAME, ignore_in_git
from shardkv.tools.cluster.files.settings import Manifest, write_manifest, write_peer_settings
from shardkv.tools.cluster.files.toml_file import write_durably
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.processes import is_locked
from shardkv.tools.inspect.disk.peer_directory import lmdb_page_findings
from shardkv.tools.migration.new_peers import verify_new_peers, write_peers
from shardkv.tools.migration.old_cluster import read_cluster
from shardkv.tools.migration.old_settings import (
    data_directories,
    known_addresses,
    migrated_peer_settings,
    peer_paths,
    read_old_manifest,
    with_groups_from_data,
)

LISTEN_PROBE_TIMEOUT_S = 1.0
"""The connect timeout when probing whether an old peer still listens at an address."""


def migrate(folder: Path, tell: ProgressCallback, *, accept_loss: bool = False) -> list[str]:
    """Migrate the cluster in `folder`, or finish a migration that was interrupted. Returns the result, as lines for
    people. With `accept_loss`, it proceeds even if acknowledged writes may be missing. Raises `ClusterError`,
    `SettingsError`, `StoreError` and `OSError`; the original is never lost."""
    folder = folder.resolve()
    with LocalCluster(folder).locked(), ExitStack() as stack:
        _roll_back(folder)
        if _is_committed(folder):
            tell("finishing an upgrade that was interrupted")
        elif not needs_migration(folder):
            return [f"{folder}: its upgrade is finished"]
        else:
            _lock_peer_directories(stack, folder)
            stack.callback(_roll_back, folder)
            _build_new_data_in_work_dir(folder, tell, accept_loss)
            if (manifest := read_old_manifest(folder)) is not None:  # again, since reading may have taken hours
                _check_no_peer_listens(folder, manifest)
            _commit(folder)
        return _install_migrated_data(folder)


def _is_committed(folder: Path) -> bool:
    return exists(folder / MIGRATION_WORK_DIR_NAME / "result") and not exists(folder / MIGRATION_WORK_DIR_NAME / "old")


def _lock_peer_directories(stack: ExitStack, folder: Path) -> None:
    """Lock the peers' directories so that no peer can start until `stack` is closed. Raises `ClusterError` if one is
    running."""
    for directory in peer_paths(folder):
        running = is_locked(pid_file(folder, directory.name))
        for path in (directory / "log", directory / "state"):
            if is_dir(path):
                try:
                    fcntl.flock(stack.enter_context((path / OWNER_FILE).open("a+")), fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    running = True
        if running:
            raise ClusterError(f"{directory.name} is running: stop all peers first, with the release that started them")


def _check_no_peer_listens(folder: Path, manifest: Manifest) -> None:
    """Raise `ClusterError` if anything listens at a peer's address. The directories may be copies from other machines,
    where the peers are still accepting writes."""
    for address, name in known_addresses(folder, manifest).items():
        with suppress(OSError), socket.create_connection(address, LISTEN_PROBE_TIMEOUT_S):
            raise ClusterError(
                f"{name} is running at {address_text(address)}: stop all peers first. If {folder} has copies of their "
                f"directories, copy them again"
            )


def _refuse_data_elsewhere(folder: Path, directories: list[Path]) -> None:
    """Raise `ClusterError` if a peer's settings point to data outside `directories`. The migration would not read it,
    and it may have newer writes."""
    gathered = {directory.resolve() for directory in directories}  # several machines may use the same path
    for name, data in data_directories(folder).items():
        if data.resolve() not in gathered and any(exists(data / part) for part in ("log", "state")):
            raise ClusterError(
                f"{name}.toml has its data in {data.resolve()}, but the upgrade reads {folder / name}, so nothing was "
                f"changed: stop the peer, move any stale copy away, and move its directory there or link to it"
            )


def _build_new_data_in_work_dir(folder: Path, tell: ProgressCallback, accept_loss: bool) -> None:
    """Build WORK/new and WORK/result, and create an empty WORK/old. The old data is not changed."""
    manifest = read_old_manifest(folder)
    directories = [path for path in peer_paths(folder) if is_dir(path)]
    _check_can_migrate(folder, manifest, directories)
    work, new = folder / MIGRATION_WORK_DIR_NAME, folder / MIGRATION_WORK_DIR_NAME / "new"
    for path in (work, work / "old", new):
        with chown_new_paths_like_parent(path):
            path.mkdir(0o700)
        sync_directory(path.parent)
    if manifest is not None and not (manifest.groups[0].created if manifest.local else directories):
        lines = [f"{folder}: the settings are upgraded; there was no data here"]
    else:
        with ExitStack() as stack:
            old = read_cluster(stack, directories, manifest, tell)
            if old.doubts and not accept_loss:
                raise ClusterError(
                    f"acknowledged writes could be lost, so nothing was changed: {'; '.join(old.doubts)}. Put the "
                    f"directories into {folder}, or give --accept-loss to migrate what there is"
                )
            manifest = with_groups_from_data(manifest, old)
            write_peers(new, manifest, old, tell)
        verify_new_peers(new, manifest, old.totals, tell)
        lines = [f"{folder}: {old.totals.rows} keys and {len(old.history)} configurations are migrated and verified"]
        lines += [f"writes may be lost: {doubt}" for doubt in old.doubts]
    write_manifest(new, manifest)
    for gid, group in manifest.groups.items():
        for peer in range(len(group.addresses)):
            write_peer_settings(new, migrated_peer_settings(manifest, folder, gid, peer), folder)
    write_durably(work / "result", "\n".join([*lines, *_next_steps(folder, manifest)]))


def _check_can_migrate(folder: Path, manifest: Manifest | None, directories: list[Path]) -> None:
    """Raise `ClusterError` if a peer has the current format, is still listening, or has its data elsewhere, or if
    `folder` has only a copy of the manifest."""
    for directory in directories:
        state = directory / "state"
        if not is_old_peer(directory) and is_dir(state) and not lmdb_page_findings(state):
            raise ClusterError(
                f"{directory} has the current format, but other files in {folder} have that of the first release: "
                f"remove those that do not belong to this cluster"
            )
    if manifest is None:
        return
    if not (manifest.local or directories or peer_paths(folder, ".toml")):
        raise ClusterError(
            f"{folder} has only a copy of {MANIFEST_FILE}: upgrade the folder with the files of all peers, and copy "
            f"{MANIFEST_FILE} and {TOKEN_FILE} from there"
        )
    _check_no_peer_listens(folder, manifest)
    _refuse_data_elsewhere(folder, directories)
    for path in (*directories, folder / LOGS_FOLDER):
        if not is_symlink(path):
            descendants(path)  # the commit needs these listings, and would fail only after the whole build


def _next_steps(folder: Path, manifest: Manifest) -> Iterator[str]:
    yield f"clients need the token in {folder / TOKEN_FILE}"
    if manifest.secret is not None and manifest.secret.encrypt is False:
        yield "as before, nothing is encrypted"
    if manifest.local:
        yield f"`{command('shardkv up --detach', dir=folder)}` starts the cluster"
    elif manifest.groups[0].created:
        yield "copy each peer's file and directory to its machine, instead of the old ones, and run `shardkv serve FILE`"
        for name, data in data_directories(folder).items():
            if folder / name not in (Path(os.path.normpath(data)), data.resolve()):
                yield (
                    f"{name}.toml has its data in {os.path.normpath(data)}: before the peer starts, move the old "
                    f"directory away from there, and {folder / name} to its place"
                )
    else:
        yield "copy each peer's file to its machine. If the peers have data there, gather it here and upgrade again"


def _commit(folder: Path) -> None:
    """Take the old directories out of use, and copy the old files. Then commit the migration with a single rename."""
    work, old = folder / MIGRATION_WORK_DIR_NAME, folder / MIGRATION_WORK_DIR_NAME / "old"
    for path in (folder / MANIFEST_FILE, *peer_paths(folder, ".toml")):
        if exists(path):
            sync_file(Path(shutil.copy(path, old)))
    sync_directory(old)
    moved = [path for path in (*peer_paths(folder), folder / LOGS_FOLDER) if lexists(path)]
    links = _make_links_absolute(folder, moved)
    _move(moved, old)
    names = (
        PRE_MIGRATION_DATA_FOLDER_NAME if number == 1 else f"{PRE_MIGRATION_DATA_FOLDER_NAME}-{number}"
        for number in count(1)
    )
    kept = next(folder / name for name in names if not lexists(folder / name))
    result = "\n".join([(work / "result").read_text(encoding="utf-8"), *links])
    write_durably(work / "result", f"{result}\nthe original is in {kept}: delete it when you no longer need it")
    old.rename(kept)
    sync_directory(folder)
    sync_directory(work)


def _make_links_absolute(folder: Path, moved: list[Path]) -> list[str]:
    """Make the links that lead out of `moved` absolute, so that they stay valid. Returns a line about each."""
    real = [path for path in moved if not is_symlink(path)]
    lines = []
    for link in (*moved, *(inner for path in real for inner in descendants(path))):
        if is_symlink(link) and not any(map((target := link.resolve()).is_relative_to, real)):
            if not link.readlink().is_absolute():
                (new := folder / MIGRATION_WORK_DIR_NAME / "link").symlink_to(target)
                new.replace(link)
                sync_directory(link.parent)
            lines.append(
                f"{link} was a link to {target}, which keeps the original. The new one is no link: move it if it "
                f"belongs on that disk"
            )
    return lines


def _roll_back(folder: Path) -> None:
    """Undo a migration that was begun but not committed, if there is one."""
    work, old = folder / MIGRATION_WORK_DIR_NAME, folder / MIGRATION_WORK_DIR_NAME / "old"
    if not exists(work) or _is_committed(folder):
        return
    (work / "result").unlink(missing_ok=True)  # before WORK/old goes: a result alone means that it was decided
    sync_directory(work)
    _move([path for path in (*peer_paths(old), old / LOGS_FOLDER) if lexists(path)], folder)
    if exists(old):  # a run may have been killed before it made this folder, or after it removed it
        _remove_settings_copies(old)
        old.rmdir()  # unlike `rmtree`, it fails if an original is still there
    shutil.rmtree(work)
    sync_directory(folder)


def _remove_settings_copies(old: Path) -> None:
    """Delete the copies of settings in WORK/old, and files such as `.DS_Store`. Raises `ClusterError`, and deletes
    nothing, if anything else is there."""
    copies = {old / MANIFEST_FILE, *peer_paths(old, ".toml")}
    paths = children(old)
    significant = list_non_ignored_names(old)
    for path in paths:
        is_disposable = path in copies or path.name not in significant
        if not (is_disposable and is_file(path)):
            raise ClusterError(f"{path} is in the way, and may be an only copy: move it out of {old.parent}, and retry")
    for path in paths:
        path.unlink()


def _install_migrated_data(folder: Path) -> list[str]:
    work = folder / MIGRATION_WORK_DIR_NAME
    ignore_in_git(folder)
    (work / "new" / GITIGNORE_FILE).unlink(missing_ok=True)  # it would replace the user's
    migrated = children(work / "new")
    _move(sorted(migrated, key=lambda path: (path.name == MANIFEST_FILE, is_file(path))), folder)
    if exists(work / "new"):  # a run that was killed may have removed it
        (work / "new").rmdir()  # unlike `rmtree`, it fails if a new peer is still there
    lines = (work / "result").read_text(encoding="utf-8").splitlines()
    shutil.rmtree(work)
    sync_directory(folder)
    return lines


def _move(paths: list[Path], folder: Path) -> None:
    """Move `paths` into `folder` and fsync the directories. Existing files are replaced, but non-empty directories are
    not."""
    for path in paths:
        path.rename(folder / path.name)
        sync_directory(folder)
        sync_directory(path.parent)
