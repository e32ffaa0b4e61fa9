"""What the paths on a command line stand for: which places to read, and which peers ought to be there."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path

from shardkv.places import MANIFEST_FILE, RESCUE_MARKER_FILE, RESCUED_PREFIX, peer_name, settings_file, split_name
from shardkv.shell import command
from shardkv.store.directory import names_in_use
from shardkv.tools.cluster.files.claim import INSIDE, REMOVED, REPLACED
from shardkv.user_files import read_toml, without_secrets

DEPTH = 2
"""How far below a directory the folders of machines are looked for."""


@dataclass(frozen=True)
class ClusterFolder:
    """A directory with those of peers in it, and what its `cluster.toml` says.

    `whole`: all peers of the cluster belong here; a machine of a larger cluster has only its own. `incarnations` has the
    peers that must exist, by name, and `removed` the groups that no longer run. `unreadable` says why the file cannot
    be used.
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
    """See `shardkv.tools.cluster.remote.unfinished.Situation`."""

    @property
    def local(self) -> bool:
        """Whether `shardkv up` runs it."""
        return self.whole and self.cluster is not None


@dataclass(frozen=True)
class Scope:
    """`places` are to be read. `lost` are directories of peers that are empty, or that `cluster.toml` names in vain.
    `aside` are old disks of replaced and removed peers. `beside` are folders with more peers in a cluster's directory, which
    are not read. `expected` are the directories that the settings on a machine name in vain, with the peer and incarnation
    that they are for."""

    places: tuple[Path, ...]
    folders: tuple[ClusterFolder, ...]
    lost: tuple[Path, ...]
    aside: tuple[Path, ...]
    beside: tuple[Path, ...] = ()
    expected: Mapping[Path, tuple[str, int]] = field(default_factory=dict)
    given: tuple[Path, ...] = ()

    def fill_in(self, advice: str) -> str:
        """With the paths for a DIR that ends a command. After `--dir` it stays if no `cluster.toml` is at hand."""
        home = command("", dir=next((folder.path for folder in self.folders if folder.cluster), "DIR"))
        paths = command("", *self.given)
        return re.sub(r"(--dir)? DIR`", lambda found: f"{home}`" if found[1] else f" {paths}`", advice)


def scope_of(paths: Iterable[Path]) -> Scope:
    """The directory of a cluster becomes those of its peers, and so does one with a folder for each machine. A peer's
    settings file, which `server-*` matches too, becomes the directory beside it. Other paths stay as they are, so that the
    command complains about them."""
    given = tuple(dict.fromkeys(paths))
    places: dict[Path, None] = {}
    folders, lost, aside, beside = [], [], [], []
    for path in given:
        inside = _peers_in(path)
        below = [] if _is_peer(path) else list(_machines(path, DEPTH))
        if not inside and not below and (_is_peer(path) or not os.access(path / MANIFEST_FILE, os.F_OK)):
            data = path.with_suffix("") if path.suffix == ".toml" else path
            places[data if _is_peer(data) else path] = None
            continue
        own = [_folder(path, inside)]
        if inside or own[0].local:
            beside += [folder for folder in below if _peers_in(folder)]
        else:
            own += [_machine(folder) for folder in below]
            inside = [one for folder in below for one in _peers_in(folder)]
        folders += own
        aside += [one for one in inside if one.name.endswith((REPLACED, REMOVED))]
        lost += sorted({*filter(_is_empty, inside), *(one for folder in own for one in _absent(folder))} - {*aside})
        found = [one for one in inside if one not in aside and one not in lost]
        aside += [old for one in found for old in (one / INSIDE, *sorted(one.glob(f"*{REPLACED}"))) if _is_peer(old)]
        places |= dict.fromkeys(found if found or lost else [path])
    read = {os.path.realpath(folder.path) for folder in folders} | {os.path.realpath(one.parent) for one in places}
    return Scope(
        _each_once(list(places)),
        tuple(folders),
        tuple(lost),
        tuple(one for one in _each_once(aside) if one not in places),
        tuple(one for one in beside if os.path.realpath(one) not in read),
        dict(one for folder in folders if not folder.local for one in _expected(folder)),
        given,
    )


def _peers_in(path: Path) -> list[Path]:
    """A copy that a peer has rescued counts only if it is given by its own path."""
    children = [] if _is_peer(path) else _children(path)
    return [one for one in children if (_is_peer(one) or _is_named(one)) and not one.name.startswith(RESCUED_PREFIX)]


def _machines(path: Path, depth: int) -> Iterator[Path]:
    """The folders below `path` that have directories or settings of peers, or the cluster's file."""
    for folder in _children(path) if depth else ():
        if is_folder(folder) and not _is_peer(folder) and not _is_named(folder):
            is_one = _peers_in(folder) or _settings_in(folder) or os.access(folder / MANIFEST_FILE, os.F_OK)
            yield from [folder] if is_one else _machines(folder, depth - 1)


def _machine(path: Path) -> ClusterFolder:
    """Without a file that says so, one of several folders is never the whole cluster."""
    folder = _folder(path, [])
    return folder if folder.local else replace(folder, whole=False)


def _settings_in(folder: Path) -> list[str]:
    return [one.stem for one in _children(folder) if one.suffix == ".toml" and split_name(one.stem)]


def _expected(folder: ClusterFolder) -> Iterator[tuple[Path, tuple[str, int]]]:
    """A machine may have the settings of all peers. So a file counts only if those of its group's other peers are not here,
    or if several peers of one group have their data here, and the same host."""
    names, peers = _settings_in(folder.path), []
    for name in names:
        with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
            file = read_toml(settings_file(folder.path, name))
            own = file["peers"][str(file["peer"])]
            others = {peer_name(file["gid"], int(peer)) for peer in file["peers"]} - {name}
            alone = others.isdisjoint(names) and bool(others or len(names) == 1)
            host = own["address"].rpartition(":")[0]
            peers.append((name, folder.path / file["data"], host, int(own["incarnation"]), alone))
    sizes = Counter((name.rpartition("-")[0], host) for name, data, host, _, _ in peers if _is_peer(data))
    here = {host for (_, host), size in sizes.items() if size > 1}
    for name, data, host, incarnation, alone in peers:
        if data.parent == folder.path and not _is_peer(data) and (alone or host in here):
            yield data, (name, incarnation)


def is_served(place: Path) -> bool:
    """Whether this peer's directory lies beside its settings, in a cluster that `shardkv up` does not run."""
    place = by_its_name(place)
    return os.access(settings_file(place.parent, place.name), os.F_OK) and not _folder(place.parent, []).local


def start_command(place: Path) -> str:
    """The command that starts the peer with this directory."""
    place = by_its_name(place)
    if is_served(place):
        return f"`{command('shardkv serve', settings_file(place.parent, place.name))}`"
    return f"`{command('shardkv peer start', place.name, dir=place.parent)}`"


def replace_command(place: Path, name: str) -> str:
    """The words for giving the peer `name` a new disk in this directory."""
    replace = f"`{command('shardkv peer replace', name, dir=place.parent)}`"
    return replace + (f", then {start_command(place)}" if is_served(place) else "")


def _each_once(places: list[Path]) -> tuple[Path, ...]:
    """A link or another spelling is no second disk. Two peers' names for one directory both stay: that is a fault."""
    real = {place: os.path.realpath(place) for place in places}
    named = {real[place] for place in places if split_name(place.name)}
    found: dict[tuple[str, object], Path] = {}
    for place in places:
        if (name := split_name(place.name)) or real[place] not in named:
            found.setdefault((real[place], name), place)
    return tuple(found.values())


def by_its_name(place: Path) -> Path:
    """The directory of a peer under the peer's name, if it was given as `.` or by a link."""
    real = Path(os.path.realpath(place))
    return real if split_name(real.name) and not split_name(place.name) else place


def is_folder(path: Path) -> bool:
    """As `Path.is_dir`, but false for what this user may not look at."""
    return os.access(f"{path}/", os.F_OK)


def _children(path: Path) -> list[Path]:
    try:
        return sorted(path.iterdir())
    except OSError:
        return []


def _is_peer(path: Path) -> bool:
    return is_folder(path / "log") or is_folder(path / "state") or os.access(path / RESCUE_MARKER_FILE, os.F_OK)


def _is_named(path: Path) -> bool:
    return split_name(path.name) is not None and is_folder(path)


def _is_empty(path: Path) -> bool:
    try:
        return not names_in_use(path)
    except OSError:
        return False


def _absent(folder: ClusterFolder) -> Iterator[Path]:
    return (folder.path / name for name in folder.incarnations if not is_folder(folder.path / name))


def _folder(path: Path, inside: list[Path]) -> ClusterFolder:
    """The file is read without the secrets beside it, which only the cluster's own user may read."""
    try:
        found = read_toml(path / MANIFEST_FILE)
        cluster, local = bytes.fromhex(found["cluster"]).hex(), found.get("local", True) is True
        groups = {int(gid): group for gid, group in found["groups"].items()}
        removed = frozenset(gid for gid, group in groups.items() if not group.get("active", True))
        incarnations = {
            peer_name(gid, peer): int(incarnation)
            for gid, group in groups.items()
            if local and group.get("created") and gid not in removed
            for peer, incarnation in zip(group.get("peers", count()), group["incarnations"], strict=False)
        }
        first = groups.get(0, {})
        controllers = {
            peer_name(0, peer): str(address)
            for peer, address in zip(first.get("peers", count()), first.get("addresses", ()), strict=False)
        }
        source, highest = str(found.get("source", "")), max(groups, default=0)
        unstarted = () if local or first.get("created") else tuple(map(int, first.get("incarnations", ())))
        return ClusterFolder(path, local, cluster, incarnations, removed, "", source, highest, controllers, unstarted)
    except FileNotFoundError:  # copies that somebody has gathered, or one machine's peers with their settings
        sizes = Counter(name[0] for one in inside if (name := split_name(one.name)))
        return ClusterFolder(path, max(sizes.values(), default=0) > 1 and not any(path.glob("*.toml")))
    except OSError as error:
        return ClusterFolder(path, False, unreadable=error.strerror or str(error))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        return ClusterFolder(
            path,
            False,
            unreadable=f"it is not the file of a cluster ({type(error).__name__}: {without_secrets(str(error))})",
        )
