"""The last step of a rolling upgrade: raise the level of a running cluster (`shardkv upgrade`).

This module makes sure that every member offers the level. The controllers do the rest (`shardkv.ctrler.upgrade`).

**The rule**: it keeps no state of its own, so it can be killed and run again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import trio

from shardkv.ctrler.api import CHANGE_DEADLINE_S, fetch_overview, upgrade_cluster_level
from shardkv.errors import Maybe, Refused
from shardkv.peer.first_format import old_directory_advice
from shardkv.places import settings_file
from shardkv.raftlog.types import FIRST_LEVEL, HIGHEST_LEVEL
from shardkv.store.engine import FormatMismatch
from shardkv.store.presence import exists
from shardkv.tools.cluster.files.settings import Manifest, read_settings
from shardkv.tools.cluster.files.stored_level import committed_level
from shardkv.tools.cluster.processes import has_data
from shardkv.tools.cluster.remote.peer_calls import PeerRow, group_feature_levels, running_peer_rows
from shardkv.tools.cluster.remote.running import RunningCluster

FOLLOWER_LEVEL_TIMEOUT_S = 5.0
"""How long to wait until the followers know the new level, too."""


class UpgradeResult(NamedTuple):
    """The cluster's level, and whether a group had a lower one, or no identity, before. `unchecked` names the peers
    whose version is not known, and why."""

    level: int
    raised: bool
    unchecked: str = ""


class NotUpgraded(Exception):
    """The upgrade is not finished. The text is one line, and says what to do."""


async def raise_level(cluster: RunningCluster, tell: Callable[[str], None]) -> UpgradeResult:
    """Raise the controllers and all groups of the configuration to this program's feature level. Raises `NotUpgraded`,
    `Refused` if the controllers do not begin, and `Unavailable` if they do not answer."""
    rows = await cluster.serving_peers()
    levels = group_feature_levels(rows)
    if levels.get(0, 0) >= HIGHEST_LEVEL and (
        old := [row for row in running_peer_rows(rows) if row["level_max"] < HIGHEST_LEVEL]
    ):
        raise NotUpgraded(
            f"the cluster is at level {levels[0]}, but {_blocking_peers_text(old)}: restart it with the new one"
        )
    if (
        all(levels.get(row["gid"], 0) >= HIGHEST_LEVEL for row in rows)
        and not (await fetch_overview(cluster.controllers)).groups_without_identity
    ):
        return UpgradeResult(levels[0], raised=False, unchecked=_blocking_peers_text(rows))
    if obstacles := _blocking_peers_text(rows):
        raise NotUpgraded(f"level {HIGHEST_LEVEL} needs every peer: {obstacles}. Nothing was changed")
    tell(f"all {len(rows)} peers offer level {HIGHEST_LEVEL}: raising it")
    try:
        await upgrade_cluster_level(cluster.controllers, HIGHEST_LEVEL)
    except Maybe:
        raise NotUpgraded(
            f"no end after {CHANGE_DEADLINE_S:g} s. If it was waiting for a change (`shardkv ctrl status`), it is dropped. "
            "Otherwise it may continue: `shardkv status` shows the level, and a rerun finishes it"
        ) from None
    except Refused as refused:
        if group_feature_levels(await cluster.serving_peers()).get(0, HIGHEST_LEVEL) < HIGHEST_LEVEL:
            raise Refused(f"{refused}. Nothing was changed") from refused
        raise NotUpgraded(f"not finished: {refused}") from refused
    with trio.move_on_after(FOLLOWER_LEVEL_TIMEOUT_S):
        while any(row["level"] < HIGHEST_LEVEL for row in running_peer_rows(await cluster.serving_peers())):
            await trio.sleep(0.05)
    return UpgradeResult(HIGHEST_LEVEL, raised=True)


def _blocking_peers_text(rows: Sequence[PeerRow]) -> str:
    """Describe the peers in `rows` that are not known to support this program's feature level, with the reasons. Return
    "" if there are none."""
    names: dict[str, list[str]] = {}
    for row in rows:
        if row["denied"]:
            names.setdefault(f"no access ({row['denied']}) to", []).append(row["name"])
        elif "role" not in row:
            names.setdefault("no answer from", []).append(row["name"])
        elif row["level_max"] < HIGHEST_LEVEL:
            names.setdefault(f"version {row['version']} still runs on", []).append(row["name"])
    return "; ".join(f"{why} {', '.join(peers)}" for why, peers in names.items())


class StoredLevel(NamedTuple):
    """The level that the files in a folder show for all groups of a cluster."""

    level: int
    by_settings: tuple[int, ...]
    """The groups whose level is known only from their settings, not from data. Settings say only which level a group
    was meant to start with."""


def stored_level(folder: Path, manifest: Manifest) -> StoredLevel:
    """Read the cluster's feature level from the files in `folder`, without asking a peer. Raises `StoreError` and
    `SettingsError`."""
    groups = {
        gid: [_level_of_peer(folder, manifest.cluster, name) for name in manifest.names(gid)]
        for gid, group in manifest.groups.items()
        if group.active
    }
    level = min(max(peer.level for peer in peers) for peers in groups.values())
    shown = {gid for gid, peers in groups.items() for peer in peers if peer.from_data and peer.level >= level}
    return StoredLevel(level, tuple(sorted(groups.keys() - shown)))


class _PeerLevel(NamedTuple):
    level: int
    from_data: bool


def _level_of_peer(folder: Path, cluster: bytes, name: str) -> _PeerLevel:
    """Return the feature level of the peer `name` from its data, which is looked for where its settings point and then
    in `folder`. If there is no data, use the level in its settings."""
    file, directories, level = settings_file(folder, name), [folder / name], FIRST_LEVEL
    if exists(file):
        settings = read_settings(file)
        if old := old_directory_advice(file, name, settings.directory):
            raise FormatMismatch(old)
        directories, level = [settings.directory, *directories], settings.level
    for directory in filter(has_data, directories):
        if (committed := committed_level(directory, cluster, name)) is not None:
            return _PeerLevel(committed, from_data=True)
    return _PeerLevel(level, from_data=False)
