"""The last step of a rolling upgrade: raise the level of a running cluster (`shardkv upgrade`).

This module makes sure that every member offers the level. The controllers do the rest (`shardkv.ctrler.upgrade`).

**The rule**: it keeps nothing of its own, so it can be killed and run again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import trio

from shardkv.ctrler.api import CHANGE_DEADLINE_S, upgrade
from shardkv.errors import Maybe, Refused
from shardkv.peer.first_format import old_data_elsewhere
from shardkv.places import peer_name, settings_file
from shardkv.raftlog.net.access import Token
from shardkv.raftlog.storage import read_base, read_entries, read_hard
from shardkv.raftlog.types import FIRST_LEVEL, LEVEL
from shardkv.store.engine import FormatMismatch
from shardkv.tools.cluster.peer_calls import cluster_status, controller_client, group_levels, network
from shardkv.tools.cluster.processes import has_data
from shardkv.tools.cluster.settings import Manifest, read_settings

LEARN_S = 5.0
"""How long to wait until the followers know the new level, too."""

Rows = list[dict[str, Any]]


class Upgraded(NamedTuple):
    """The cluster's level, and whether a group had a lower one before."""

    level: int
    raised: bool


class NotUpgraded(Exception):
    """The upgrade is not finished. The text is one line, and says what to do."""


async def raise_level(
    cluster: bytes, token: Token | None, seeds: Sequence[str], tell: Callable[[str], None]
) -> Upgraded:
    """Raise the cluster whose peers listen at `seeds` to the level of this program. Its members are the controllers and
    the groups of the configuration. Raises `NotUpgraded`, `Refused` if the controllers do not begin, and
    `Unavailable` if they do not answer."""
    rows = await cluster_status(cluster, token, seeds)
    levels = group_levels(rows)
    if levels.get(0, 0) >= LEVEL and (old := [row for row in rows if row.get("level_max", LEVEL) < LEVEL]):
        raise NotUpgraded(f"the cluster is at level {levels[0]}, but {_obstacles(old)}: restart it with the new one")
    if all(levels.get(row["gid"], 0) >= LEVEL for row in rows):
        return Upgraded(levels[0], raised=False)
    if obstacles := _obstacles(rows):
        raise NotUpgraded(f"level {LEVEL} needs every peer: {obstacles}. Nothing was changed")
    tell(f"all {len(rows)} peers offer level {LEVEL}: raising it")
    async with network(cluster, token) as rpc:
        try:
            await upgrade(controller_client(rpc, [row["address"] for row in rows if row["gid"] == 0]), LEVEL)
        except Maybe:
            waits = "It waits while the configuration changes (`shardkv ctrl status`)"
            raise NotUpgraded(f"no end after {CHANGE_DEADLINE_S:g} s. {waits}; run this again") from None
        except Refused as refused:
            if group_levels(await cluster_status(cluster, token, seeds)).get(0, LEVEL) < LEVEL:
                raise Refused(f"{refused}. Nothing was changed") from refused
            raise NotUpgraded(f"not finished: {refused}") from refused
    with trio.move_on_after(LEARN_S):
        while any(row.get("level", LEVEL) < LEVEL for row in await cluster_status(cluster, token, seeds)):
            await trio.sleep(0.05)
    return Upgraded(LEVEL, raised=True)


def _obstacles(rows: Rows) -> str:
    """The peers that are not known to offer the level, and why; "" if there are none."""
    names: dict[str, list[str]] = {}
    for row in rows:
        if row["state"] != "running":
            names.setdefault("no answer from", []).append(row["name"])
        elif row["level_max"] < LEVEL:
            names.setdefault(f"version {row['version']} still runs on", []).append(row["name"])
    return "; ".join(f"{why} {', '.join(peers)}" for why, peers in names.items())


def stored_level(folder: Path, manifest: Manifest) -> int:
    """The level that the files in this folder prove for all groups of a cluster. Raises `StoreError` and
    `SettingsError`."""
    return min(
        max(_level_of_peer(folder, manifest.cluster, name) for name in manifest.names(gid))
        for gid, group in manifest.groups.items()
        if group.active
    )


def _level_of_peer(folder: Path, cluster: bytes, name: str) -> int:
    from shardkv.raftlog.storage import level_of
    from shardkv.tools.inspect.directory import open_peer

    file, directory, level = settings_file(folder, name), folder / name, FIRST_LEVEL
    if file.exists():
        settings = read_settings(file)
        if old := old_data_elsewhere(file, name, settings.directory):
            raise FormatMismatch(old)
        directory, level = settings.directory if has_data(settings.directory) else directory, settings.level
    if not has_data(directory):
        return level
    with open_peer(directory) as peer, peer.view() as view:
        if (peer.stamp.cluster, peer_name(peer.stamp.gid, peer.stamp.peer)) != (cluster, name):
            return level  # the peers of several machines may use the same path
        if view.log is None:
            return level_of(peer.stamp.version)
        base, membership = read_base(view.log)
        committed = read_entries(view.log, base.index + 1, read_hard(view.log).commit)
        return max((entry.level for entry in committed), default=membership.level)
