"""Bring the `cluster.toml` of a cluster of `shardkv init` up to date. The cluster may have been changed from another
copy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from shardkv.peer.members import GroupMembers, find_members
from shardkv.places import MANIFEST_FILE, PEER_NAME_PREFIX
from shardkv.store.presence import children, exists
from shardkv.tools.cluster.files.manifest import GroupSpec, Manifest, need_manifest, write_manifest
from shardkv.tools.cluster.files.toml_file import SettingsError
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client, running_peer_rows
from shardkv.tools.cluster.remote.running import open_cluster

if TYPE_CHECKING:
    from shardkv.client.router import Routing


async def fetch_group_addresses(manifest: Manifest, gid: int) -> tuple[str, ...]:
    """Return the current addresses of group `gid` for its join, by asking the peers listed in `manifest`. The
    controllers are not asked, because they may know another group with this number."""
    listed = manifest.groups[gid]
    async with open_rpc_client(manifest.cluster, manifest.token) as rpc:
        found = await find_members(rpc, gid, listed.addresses)
    return (listed if found is None else merge_members(found, listed.address_by_peer)).addresses


def merge_members(found: GroupMembers, listed: Mapping[int, str], own: Mapping[int, str] | None = None) -> GroupSpec:
    """Return a group spec with the members `found`. An address in `own` takes precedence over the group's, which takes
    precedence over one in `listed`. A member is left out if it has no address, or only one that another member now has.
    """
    members, own = found.membership, own or {}
    addresses = {**listed, **found.addresses, **own}
    best_last = sorted(addresses.keys() & members.peers, key=lambda peer: (peer in own, peer in found.reached))
    peers = tuple(sorted({addresses[peer]: peer for peer in best_last}.values()))
    incarnations = tuple(members.incarnation_of(peer) or 0 for peer in peers)
    return GroupSpec(tuple(addresses[peer] for peer in peers), incarnations, numbers=peers)


def refuse_files_of_unlisted_group(folder: Path, manifest: Manifest, gid: int) -> None:
    """Raise `SettingsError` if `folder` has files of a group `gid` that `cluster.toml` does not list. Call this before
    creating a group."""
    if gid not in manifest.groups:
        for path in children(folder, f"{PEER_NAME_PREFIX}{gid}-*"):
            if path.suffix == ".toml" or exists(path / "log"):
                raise SettingsError(
                    f"{path} exists, but {MANIFEST_FILE} has no group {gid}: put the newest {MANIFEST_FILE} back, or take "
                    "another number"
                )


async def refresh_manifest(folder: Path) -> Routing | None:
    """Update `cluster.toml` with the configuration's groups and their members, and return the controllers' routing.
    Return None if the controllers do not answer, or for a `shardkv up` cluster, whose only manifest is never stale. The
    caller must hold the directory's lock."""
    manifest = need_manifest(folder)
    if manifest.local:
        return None
    groups = dict(manifest.groups)

    async def ask(gid: int, there: Sequence[str]) -> None:
        if (found := await find_members(cluster.rpc, gid, there)) is not None:
            reported = merge_members(found, groups[gid].address_by_peer if gid in groups else {})
            groups[gid] = replace(reported, created=gid in groups and groups[gid].created)

    async with open_cluster(manifest) as cluster:
        if (search := await cluster.search(0)).view is None:
            return None
        routing, controllers = search.view.routing, [row["address"] for row in running_peer_rows(search.rows(0))]
        async with trio.open_nursery() as nursery:
            for gid, there in {**routing.addresses, 0: controllers}.items():
                nursery.start_soon(ask, gid, there)
    if groups != manifest.groups:
        write_manifest(folder, replace(manifest, groups=dict(sorted(groups.items()))))
    return routing
