"""What a cluster of `shardkv init` consists of now. It may have been changed from another copy of `cluster.toml`.

**The rule**: the file only says where to begin. The controllers name the groups, and each group names its members. What the
file says stays only where nobody answers.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from shardkv.errors import Refused, Unavailable
from shardkv.peer.members import GroupMembers, find_members
from shardkv.places import MANIFEST_FILE, PEER_PREFIX, Contacts
from shardkv.raftlog.net.base import Denied, RpcClient
from shardkv.tools.cluster.files.manifest import GroupSpec, Manifest, need_manifest, write_manifest
from shardkv.tools.cluster.files.toml_file import SettingsError
from shardkv.tools.cluster.remote.peer_calls import (
    LOCATE_S,
    POLL_S,
    PROBE_S,
    controller_client,
    locate_group,
    network,
    peer_status,
    peer_statuses,
    peers_of,
)

if TYPE_CHECKING:
    from shardkv.client.router import Routing
    from shardkv.peer.status import PeerStatus


async def answering(rpc: RpcClient, manifest: Manifest, timeout_s: float = PROBE_S) -> list[PeerStatus]:
    """The state of each peer that answers at an address of the file. Raises `Denied` if all handshakes are refused."""
    listed = {address: address for group in manifest.groups.values() for address in group.addresses}
    return list((await peer_statuses(rpc, listed, timeout_s)).values())


async def find_controllers(rpc: RpcClient, manifest: Manifest, timeout_s: float = POLL_S) -> tuple[str, ...]:
    """Where to call the controllers. If none answers at the addresses of the file, those that other peers name come first.
    A peer that has just started may not know them yet, so clients that get the result go on asking."""

    async def ask(address: str) -> None:
        if (status := await peer_status(rpc, address, timeout_s)) is not None and not status["gid"]:
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for address in manifest.controllers:
            nursery.start_soon(ask, address)
    if nursery.cancel_scope.cancel_called:
        return manifest.controllers
    named: list[str] = []
    gone = {gid for gid, group in manifest.groups.items() if not group.active}  # they may name old ones
    with suppress(Denied):  # the caller finds that out, too
        found = await answering(rpc, manifest, timeout_s)
        named = [at for status in found if status["gid"] not in gone for at in status["controllers"]]
    contacts = Contacts(dict.fromkeys((*named, *manifest.controllers)))
    contacts.others = [
        (gid, at) for gid in manifest.groups.keys() - gone - {0} for at in manifest.groups[gid].addresses
    ]
    return contacts


async def find_routing(rpc: RpcClient, manifest: Manifest) -> tuple[tuple[str, ...], Routing | None]:
    """The controllers, and what they say. None if they have no majority."""
    controllers = await find_controllers(rpc, manifest, PROBE_S)
    with suppress(Denied, Refused, Unavailable):
        if await peer_statuses(rpc, {address: address for address in controllers}):
            return controllers, await controller_client(rpc, controllers).routing(deadline_s=2 * LOCATE_S)
    return controllers, None


async def present_peers(rpc: RpcClient, manifest: Manifest) -> dict[int, dict[int, str]]:
    """All peers, as {gid: {peer: address}}."""
    groups = {gid: group.address_by_peer for gid, group in manifest.groups.items()}
    if (routing := (await find_routing(rpc, manifest))[1]) is not None:
        for gid, there in routing.addresses.items():
            if there and not set(there) & set(groups.get(gid, {}).values()):
                groups[gid] = dict(enumerate(there))
    return await peers_of(rpc, groups)


async def present_group(manifest: Manifest, gid: int) -> tuple[str, ...]:
    """The addresses of a group of the file, which need not be in the configuration."""
    listed = manifest.groups[gid]
    async with network(manifest.cluster, manifest.token) as rpc:
        found = await locate_group(rpc, gid, listed.addresses)
    return (listed if found is None else as_told(found, listed.address_by_peer)).addresses


def as_told(found: GroupMembers, listed: Mapping[int, str], own: Mapping[int, str] | None = None) -> GroupSpec:
    """The group with these members. Addresses in `own` count before the group's, and those in `listed` after them. A member
    is left out if it has no address, or only one that is another's now."""
    members, own = found.membership, own or {}
    addresses = {**listed, **found.addresses, **own}
    best_last = sorted(addresses.keys() & members.peers, key=lambda peer: (peer in own, peer in found.reached))
    peers = tuple(sorted({addresses[peer]: peer for peer in best_last}.values()))
    incarnations = tuple(members.incarnation_of(peer) or 0 for peer in peers)
    return GroupSpec(tuple(addresses[peer] for peer in peers), incarnations, numbers=peers)


def refuse_unlisted(folder: Path, manifest: Manifest, gid: int) -> None:
    """Before a group is made: raise `SettingsError` if the folder shows that there is one which `cluster.toml` lacks."""
    if gid not in manifest.groups:
        for path in sorted(folder.glob(f"{PEER_PREFIX}{gid}-*")):
            if path.suffix == ".toml" or (path / "log").exists():
                raise SettingsError(
                    f"{path} exists, but {MANIFEST_FILE} has no group {gid}: put the newest {MANIFEST_FILE} back, or take "
                    "another number"
                )


async def catch_up(folder: Path) -> Routing | None:
    """Write the groups of the configuration and their members into `cluster.toml`. Returns what the controllers have said.
    None if they are silent, or if `shardkv up` runs the cluster: that has one file. The caller must hold the lock."""
    manifest = need_manifest(folder)
    if manifest.local:
        return None
    groups = dict(manifest.groups)

    async def ask(gid: int, there: tuple[str, ...]) -> None:
        if (found := await find_members(rpc, gid, there)) is not None:
            told = as_told(found, groups[gid].address_by_peer if gid in groups else {})
            groups[gid] = replace(told, created=gid in groups and groups[gid].created)

    async with network(manifest.cluster, manifest.token) as rpc:
        controllers, routing = await find_routing(rpc, manifest)
        if routing is not None:
            async with trio.open_nursery() as nursery:
                for gid, there in {**routing.addresses, 0: controllers}.items():
                    nursery.start_soon(ask, gid, there)
    if groups != manifest.groups:
        write_manifest(folder, replace(manifest, groups=dict(sorted(groups.items()))))
    return routing
