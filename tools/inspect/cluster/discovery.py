"""Expands the paths on a command line into the peers to read, and works out which expected peers are missing."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from shardkv.places import (
    MANIFEST_FILE,
    PUT_BACK_MARKER_FILE,
    RESCUED_PREFIX,
    parse_peer_name,
    peer_name,
    settings_file,
)
from shardkv.shell import command
from shardkv.store.directory import DATA_FILE, LOCK_FILE, OWNER_FILE, list_non_ignored_names
from shardkv.store.presence import children
from shardkv.tools.cluster.files.claim import (
    PRE_MIGRATION_DATA_FOLDER_NAME,
    REMOVED_PEER_SUFFIX,
    REPLACED_DATA_SUBFOLDER,
    REPLACED_PEER_SUFFIX,
)
from shardkv.user_files import read_toml, without_secrets

MAX_MACHINE_FOLDER_DEPTH = 2
"""How many levels below a given directory to search for folders that each hold one machine's peers."""
_unlisted_folders: ContextVar[dict[Path, str] | None] = ContextVar("unlisted folders", default=None)
"""The folders that the running `discover_peers` could not list."""


@dataclass(frozen=True)
class ClusterFolder:
    """A directory that contains peers' directories, and the contents of its `cluster.toml`.

    `whole` is true if all peers of the cluster belong here, and false for one machine's folder in a larger cluster.
    `incarnations` maps the name of each peer that must exist to its incarnation. `removed` has the groups that no
    longer run. `unreadable` says why the file cannot be used.
    """

    path: Path
    whole: bool
    cluster: str | None = None
    incarnations: Mapping[str, int] = field(default_factory=dict)
    removed: frozenset[int] = frozenset()
    unreadable: str = ""
    source: str = ""
    highest: int = 0
    controllers: Mapping[str, str] = field(default_factory=dict)
    unstarted: tuple[int, ...] = ()
    """See `shardkv.tools.cluster.remote.unfinished.ClusterSituation`."""
    unfilled: frozenset[int] = frozenset()
    """The shard groups whose directories are still being created and filled with the keys from `source`."""

    @property
    def local(self) -> bool:
        """Whether this is the directory of a local cluster, which `shardkv up` runs."""
        return self.whole and self.cluster is not None


@dataclass(frozen=True)
class InspectScope:
    """The peers and folders that were found under the `given` paths.

    * `places` are the peers to read.
    * `lost` are peer directories that are empty, or that `cluster.toml` names but that do not exist.
    * `aside` are the old disks of replaced and removed peers.
    * `beside` are subfolders of a cluster's directory that hold more peers, and are not read.
    * `expected` maps missing directories to (peer name, incarnation). It has those that a settings file outside a local
      cluster names, if the peer appears to run on this machine.
    * `unlisted` are the folders that could not be searched, each with the reason.
    """

    places: tuple[Path, ...]
    folders: tuple[ClusterFolder, ...]
    lost: tuple[Path, ...]
    aside: tuple[Path, ...]
    beside: tuple[Path, ...] = ()
    expected: Mapping[Path, tuple[str, int]] = field(default_factory=dict)
    given: tuple[Path, ...] = ()
    unlisted: Mapping[Path, str] = field(default_factory=dict)

    def fill_dir_in_advice(self, advice: str) -> str:
        """Return `advice` with the placeholder DIR at the end of each command replaced by the given paths. `--dir DIR`
        gets the folder that has a `cluster.toml`, and stays as it is if there is none."""
        home = command("", dir=next((folder.path for folder in self.folders if folder.cluster), "DIR"))
        paths = command("", *self.given)
        return re.sub(r"(--dir)? DIR`", lambda found: f"{home}`" if found[1] else f" {paths}`", advice)


def discover_peers(paths: Iterable[Path]) -> InspectScope:
    """Expand `paths` into the peers to read.

    A cluster's directory expands to its peers' directories, and so does a directory with one folder for each machine. A
    peer's settings file, which `server-*` matches too, becomes the directory beside it. Other paths stay as they are,
    so that the command complains about them.
    """
    given = tuple(dict.fromkeys(paths))
    search = _ScopeBuilder()
    unlisted: dict[Path, str] = {}
    with _unlisted_folders.set(unlisted):
        for path in given:
            search.add(path)
    return replace(search.scope(given), unlisted=unlisted)


@dataclass
class _ScopeBuilder:
    """The parts of an `InspectScope` while they are being collected. `places` is used as an ordered set."""

    places: dict[Path, None] = field(default_factory=dict)
    folders: list[ClusterFolder] = field(default_factory=list)
    lost: list[Path] = field(default_factory=list)
    aside: list[Path] = field(default_factory=list)
    beside: list[Path] = field(default_factory=list)

    def add(self, path: Path) -> None:
        """Add the peers and folders found at one command-line `path`."""
        peers = _peers_in(path)
        machines = [] if _is_peer_directory(path) else list(_find_machine_folders(path, MAX_MACHINE_FOLDER_DEPTH))
        # A `cluster.toml` alone is enough: all directories of its peers may be lost.
        is_cluster = peers or machines or (not _is_peer_directory(path) and os.access(path / MANIFEST_FILE, os.F_OK))
        if not is_cluster:
            data = path.with_suffix("") if path.suffix == ".toml" else path
            self.places[data if _is_peer_directory(data) else path] = None
            return

        folders = [_build_cluster_folder(path, peers)]
        if peers or folders[0].local:  # the peers belong right here, so those further down are not read
            # A folder with only settings has no disk that would be left unread. Nor has the original that a
            # migration keeps: all of its data is in the peers.
            kept = set(_children(path, f"{PRE_MIGRATION_DATA_FOLDER_NAME}*"))
            self.beside += [machine for machine in machines if machine not in kept and _peers_in(machine)]
        else:
            folders += [_build_machine_folder(machine) for machine in machines]
            peers = [peer for machine in machines for peer in _peers_in(machine)]
        self.folders += folders

        lost_before = len(self.lost)
        present = self._filter_old_and_lost(peers, folders)
        # A cluster with only lost disks is reported as that, and not as a wrong path.
        if present or len(self.lost) > lost_before:
            self.places |= dict.fromkeys(present)
        else:  # the command will complain about it
            self.places[path] = None

    def _filter_old_and_lost(self, peers: list[Path], folders: list[ClusterFolder]) -> list[Path]:
        """Record a cluster's old disks in `aside` and its lost disks in `lost`, and return the remaining `peers`."""
        peers = [peer for peer in peers if not any(_is_being_created(peer, folder) for folder in folders)]
        self.aside += [peer for peer in peers if peer.name.endswith((REPLACED_PEER_SUFFIX, REMOVED_PEER_SUFFIX))]
        lost = set(filter(is_empty_folder, peers))
        for folder in folders:
            lost.update(_absent_peer_directories(folder))
        self.lost += sorted(lost.difference(self.aside))
        present = [peer for peer in peers if peer not in self.aside and peer not in self.lost]
        for peer in present:  # an old disk may also be inside its successor's directory
            self.aside += filter(
                _is_peer_directory, (peer / REPLACED_DATA_SUBFOLDER, *_children(peer, f"*{REPLACED_PEER_SUFFIX}"))
            )
        return present

    def scope(self, given: tuple[Path, ...]) -> InspectScope:
        """Return the finished scope. A directory that one path put in `aside` or `beside` is dropped from there if
        another path causes it to be read."""
        read = {os.path.realpath(folder.path) for folder in self.folders}
        read |= {os.path.realpath(place.parent) for place in self.places}
        return InspectScope(
            places=_deduplicate(list(self.places)),
            folders=tuple(self.folders),
            lost=tuple(self.lost),
            aside=tuple(disk for disk in _deduplicate(self.aside) if disk not in self.places),
            beside=tuple(folder for folder in self.beside if os.path.realpath(folder) not in read),
            # The `cluster.toml` of a local cluster says who must be there. Elsewhere only the settings do.
            expected=dict(
                peer for folder in self.folders if not folder.local for peer in _missing_dirs_named_in_settings(folder)
            ),
            given=given,
        )


def _peers_in(path: Path) -> list[Path]:
    """List the peer directories in the folder `path`. Rescued copies are left out: they count only if their own path is
    given."""
    inside = [] if _is_peer_directory(path) else _children(path)
    # The name alone is enough, so that an emptied directory is found, and reported as lost.
    return [
        one
        for one in inside
        if (_is_peer_directory(one) or _has_peer_name(one)) and not one.name.startswith(RESCUED_PREFIX)
    ]


def _find_machine_folders(path: Path, depth: int) -> Iterator[Path]:
    """Yield the folders up to `depth` levels below `path` that contain peer directories, peers' settings files or a
    `cluster.toml`."""
    for folder in _children(path) if depth else ():
        if is_folder(folder) and not _is_peer_directory(folder) and not _has_peer_name(folder):
            is_one = (
                _peers_in(folder) or _peer_names_with_settings(folder) or os.access(folder / MANIFEST_FILE, os.F_OK)
            )
            yield from [folder] if is_one else _find_machine_folders(folder, depth - 1)


def _build_machine_folder(path: Path) -> ClusterFolder:
    """Describe one of several machines' folders. It is the whole cluster only if its `cluster.toml` says so."""
    folder = _build_cluster_folder(path, [])
    return folder if folder.local else replace(folder, whole=False)


def _peer_names_with_settings(folder: Path) -> list[str]:
    return [one.stem for one in _children(folder) if one.suffix == ".toml" and parse_peer_name(one.stem)]


class _PeerSettings(NamedTuple):
    """The parts of a peer's settings file that discovery needs.

    `is_alone` is true if the folder has no settings of the group's other peers (for a group of one, of any other peer).
    """

    name: str
    data: Path
    host: str
    incarnation: int
    is_alone: bool


def _read_settings(folder: Path) -> list[_PeerSettings]:
    """Read the peers' settings in a folder, and skip the files that cannot be used."""
    names = _peer_names_with_settings(folder)
    peers = []
    for name in names:
        with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
            file = read_toml(settings_file(folder, name))
            own = file["peers"][str(file["peer"])]
            others = {peer_name(file["gid"], int(peer)) for peer in file["peers"]} - {name}
            is_alone = others.isdisjoint(names) if others else len(names) == 1
            host = own["address"].rpartition(":")[0]
            peers.append(_PeerSettings(name, folder / file["data"], host, int(own["incarnation"]), is_alone))
    return peers


def _missing_dirs_named_in_settings(folder: ClusterFolder) -> Iterator[tuple[Path, tuple[str, int]]]:
    """Yield (directory, (peer name, incarnation)) for each data directory that is missing although a settings file in
    `folder` names it, and its peer appears to run on this machine."""
    peers = _read_settings(folder.path)
    # A machine may have the settings of all peers. So a file counts only if it is alone, or if several peers of one
    # group have their data here, and the same host.
    # Then the folder is taken to be that of the whole host. One replica does not show that: the others may have folders
    # of their own.
    by_group_and_host = Counter(
        (peer.name.rpartition("-")[0], peer.host) for peer in peers if _is_peer_directory(peer.data)
    )
    own_hosts = {host for (_, host), size in by_group_and_host.items() if size > 1}
    for peer in peers:
        runs_here = peer.is_alone or peer.host in own_hosts
        # Only this folder was searched, so data that belongs elsewhere is not known to be missing.
        if peer.data.parent == folder.path and not _is_peer_directory(peer.data) and runs_here:
            yield peer.data, (peer.name, peer.incarnation)


def has_settings(place: Path) -> bool:
    """Return whether the peer's settings file is next to its directory `place`, which shows that the directory is not
    just a copy."""
    place = canonical_peer_path(place)
    return os.access(settings_file(place.parent, place.name), os.F_OK)


def is_run_by_serve(place: Path) -> bool:
    """Return whether the peer at `place` is started with `shardkv serve`: its settings file is next to it, and
    `shardkv up` does not run its cluster."""
    return has_settings(place) and not _build_cluster_folder(canonical_peer_path(place).parent, []).local


def was_created(place: Path) -> bool:
    """Return whether the `cluster.toml` beside the peer's directory `place` records that the directory was made."""
    return place.name in _build_cluster_folder(place.parent, []).incarnations


def start_command(place: Path) -> str:
    """Return the command that starts the peer with this directory."""
    place = canonical_peer_path(place)
    if is_run_by_serve(place):
        return f"`{command('shardkv serve', settings_file(place.parent, place.name))}`"
    return f"`{command('shardkv peer start', place.name, dir=place.parent)}`"


def replace_disk_command_text(place: Path, name: str) -> str:
    """Return the command, or commands, that give the peer `name` a new disk in the directory `place`, as text for
    advice."""
    text = f"`{command('shardkv peer replace', name, dir=place.parent)}`"
    return text + (f", then {start_command(place)}" if is_run_by_serve(place) else "")


def _deduplicate(places: list[Path]) -> tuple[Path, ...]:
    """Return `places` without symlinks to, and other spellings of, a listed directory. If one directory appears under
    two peers' names, both stay, because that is a fault to report."""
    real = {place: os.path.realpath(place) for place in places}
    named = {real[place] for place in places if parse_peer_name(place.name)}
    found: dict[tuple[str, object], Path] = {}
    for place in places:
        # Of the spellings of one directory, that with a peer's name wins.
        if (name := parse_peer_name(place.name)) or real[place] not in named:
            found.setdefault((real[place], name), place)
    return tuple(found.values())


def canonical_peer_path(place: Path) -> Path:
    """Return the real path of `place` if only that ends in a peer's name, as for `.` or a symlink. Otherwise return
    `place`."""
    real = Path(os.path.realpath(place))
    return real if parse_peer_name(real.name) and not parse_peer_name(place.name) else place


def is_folder(path: Path) -> bool:
    """Return `path.is_dir()`, but return False instead of raising if this user lacks permission."""
    return os.access(f"{path}/", os.F_OK)


def _children(path: Path, pattern: str = "*") -> list[Path]:
    try:
        # An archive from macOS repeats the names of all its folders in this one, with only their attributes.
        return [child for child in children(path, pattern) if child.name != "__MACOSX"]
    except OSError as error:  # one folder, as on a failing disk, must not keep the others from being read
        if path.name != "lost+found" and (unlisted := _unlisted_folders.get()) is not None:
            unlisted[path] = error.strerror or str(error)
        return []


def _is_peer_directory(path: Path) -> bool:
    """Return whether `path` looks like a peer's directory, even like one that has lost its files."""
    databases = [folder for folder in (path / "log", path / "state") if is_folder(folder)]
    files = [folder / name for folder in databases for name in (DATA_FILE, LOCK_FILE, OWNER_FILE)]
    # With the marker, log/ and state/ may be gone: the next start puts a rescued copy of them back.
    if any(os.access(file, os.F_OK) for file in (*files, path / PUT_BACK_MARKER_FILE)):
        return True
    # Other programs have such folders too, as in a copy of /var, but they keep their own files in them.
    is_emptied = len(databases) == 2 and all(map(is_empty_folder, databases))
    return is_emptied or (bool(databases) and (parse_peer_name(path.stem) is not None or has_settings(path)))


def _has_peer_name(path: Path) -> bool:
    return parse_peer_name(path.name) is not None and is_folder(path)


def is_empty_folder(path: Path) -> bool:
    """Return whether `path` is a folder without any file that counts."""
    try:
        return not list_non_ignored_names(path)
    except OSError:  # what cannot be listed is not known to be lost
        return False


def _is_being_created(peer: Path, folder: ClusterFolder) -> bool:
    """Return whether the directory `peer` is still being created and has no log/ yet, so that it must not count as
    lost. A restore can take a long time to write the state."""
    numbers = parse_peer_name(peer.name)
    is_unfilled = peer.parent == folder.path and numbers is not None and numbers[0] in folder.unfilled
    return is_unfilled and not is_folder(peer / "log")


def _absent_peer_directories(folder: ClusterFolder) -> Iterator[Path]:
    return (folder.path / name for name in folder.incarnations if not is_folder(folder.path / name))


def _build_cluster_folder(path: Path, inside: list[Path]) -> ClusterFolder:
    """Build the `ClusterFolder` for `path` from its `cluster.toml`, or without that file from the peer directories
    `inside` it.

    The file is read without the secrets beside it, which only the cluster's own user may read.
    """
    try:
        return _cluster_folder_from_manifest(path, read_toml(path / MANIFEST_FILE))
    except FileNotFoundError:  # copies that somebody has gathered, or one machine's peers with their settings
        group_sizes = Counter(name[0] for peer in inside if (name := parse_peer_name(peer.name)))
        # A group's replicas run on different machines. So several in one folder, without settings, were gathered.
        are_gathered = max(group_sizes.values(), default=0) > 1 and not _children(path, "*.toml")
        return ClusterFolder(path, whole=are_gathered)
    except OSError as error:
        return ClusterFolder(path, whole=False, unreadable=error.strerror or str(error))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        # It is not TOML, or `_cluster_folder_from_manifest` has met a missing key or a value of the wrong type.
        why = f"it is not the file of a cluster ({type(error).__name__}: {without_secrets(str(error))})"
        return ClusterFolder(path, whole=False, unreadable=why)


def _cluster_folder_from_manifest(path: Path, manifest: Mapping[str, Any]) -> ClusterFolder:
    cluster = bytes.fromhex(manifest["cluster"]).hex()
    local = manifest.get("local", True) is True
    groups = {int(gid): group for gid, group in manifest["groups"].items()}
    removed = frozenset(gid for gid, group in groups.items() if not group.get("active", True))
    incarnations = {}
    for gid, group in groups.items():
        # A group is in the file before its directories are made. "created" is set after that.
        must_be_here = local and group.get("created") and gid not in removed
        if must_be_here:
            # Without "peers", they are numbered from 0.
            for peer, incarnation in zip(group.get("peers", count()), group["incarnations"], strict=False):
                name = peer_name(gid, peer)
                incarnations[name] = int(incarnation)
    uncreated = frozenset(gid for gid, group in groups.items() if gid and not group.get("created"))
    group_0 = groups.get(0, {})
    addresses = zip(group_0.get("peers", count()), group_0.get("addresses", ()), strict=False)
    return ClusterFolder(
        path,
        whole=local,
        cluster=cluster,
        incarnations=incarnations,
        removed=removed,
        controllers={peer_name(0, peer): str(address) for peer, address in addresses},
        source=str(manifest.get("source", "")),
        unfilled=uncreated if local and manifest.get("source") else frozenset(),
        highest=max(groups, default=0),
        # After `ctrl renew`, the operator starts the controllers on their machines. "created" shows that they have run.
        unstarted=() if local or group_0.get("created") else tuple(map(int, group_0.get("incarnations", ()))),
    )
