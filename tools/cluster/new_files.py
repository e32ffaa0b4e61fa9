"""The files of peers that come later to a cluster of `shardkv init`: their certificates, and the settings of a new group."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from shardkv.places import CA_FILE, peer_name, settings_file
from shardkv.raftlog.net.address import is_loopback, parse_address
from shardkv.raftlog.types import FIRST_LEVEL
from shardkv.tools.cluster.local import LocalCluster, WrongCall
from shardkv.tools.cluster.old_keys import refuse_half_restored
from shardkv.tools.cluster.peer_calls import controller_client, leader_among, network
from shardkv.tools.cluster.settings import (
    GroupSpec,
    Manifest,
    certificate_files,
    write_manifest,
    write_peer_settings,
)
from shardkv.tools.cluster.toml_file import write_durably

CA_KEY = "ca.key"


def check_free(manifest: Manifest, addresses: Sequence[str], others: Iterable[str] = ()) -> None:
    """Raises `WrongCall` if one of these addresses is there twice, or is another peer's."""
    used = [*others, *(address for group in manifest.groups.values() for address in group.addresses)]
    for address in addresses:
        if address in used:
            raise WrongCall(f"{address} would be the address of two peers")
        used.append(address)


def certificates_for(folder: Path, manifest: Manifest, addresses: Mapping[str, str]) -> dict[str, str]:
    """The certificates and keys that these new peers still need, by the names of their files. Nothing is written. Raises
    `WrongCall` if they cannot be made."""
    names = [name for name in addresses if not (folder / f"{name}.crt").exists()]
    if not (folder / CA_FILE).exists():
        encrypt = manifest.secret is not None and manifest.secret.encrypt
        for name in names:
            if encrypt or (encrypt is None and not is_loopback(parse_address(addresses[name])[0])):
                raise WrongCall(f"{name} at {addresses[name]} needs a certificate, but there is no {folder / CA_FILE}")
        return {}
    if not names:
        return {}
    try:
        return certificate_files(names, ((folder / CA_FILE).read_bytes(), (folder / CA_KEY).read_bytes()))
    except ImportError:
        raise WrongCall('to make the certificate of a new peer, first: pip install "shardkv[tls]"') from None
    except (OSError, ValueError, TypeError) as error:
        raise WrongCall(
            f"no certificate can be signed with {folder / CA_KEY} ({error}): put the authority's key there, or your own "
            f"{names[0]}.crt and {names[0]}.key"
        ) from error


def write_certificates(folder: Path, files: Mapping[str, str]) -> None:
    """Keys come first: a certificate that is there counts as done."""
    for name in sorted(files, key=lambda name: name.endswith(".crt")):
        write_durably(folder / name, files[name], secret=True)


async def add_group_elsewhere(cluster: LocalCluster, gid: int, addresses: Sequence[str]) -> bool:
    """Write the files of a new group, unless they are there. If its peers run, let it join. Returns whether it has joined.
    Raises `WrongCall`, `SettingsError` and the errors of the controllers' client."""
    with cluster.locked(there=True):
        refuse_half_restored(cluster.manifest)
        manifest = _write_group(cluster.folder, cluster.manifest, gid, tuple(addresses))
    async with network(manifest.cluster, manifest.token) as rpc:
        if await leader_among(rpc, cluster.addresses(gid)) is None:
            return False
        client = controller_client(rpc, manifest.controllers)
        config = await client.query()
        if gid not in config.groups:
            cluster.tell(f"group {gid} joins")
            await (client.join if config.num else client.init)({gid: manifest.groups[gid].addresses})
    return True


def _write_group(folder: Path, manifest: Manifest, gid: int, addresses: tuple[str, ...]) -> Manifest:
    """The manifest is written first: all files of a group must have the same incarnations, also after a second try. It
    begins at the first level, and the controllers raise it when it joins."""
    known = manifest.groups.get(gid)
    if known is None and not addresses:
        raise WrongCall(f"--address is missing: where will the peers of group {gid} listen?")
    if known is not None and addresses not in ((), known.addresses):
        raise WrongCall(f"there is a group {gid} already, at {', '.join(known.addresses)}")
    if known is None:
        check_free(manifest, addresses)
    group = known or replace(GroupSpec.fresh(addresses), active=False)
    manifest = manifest.with_group(gid, group)
    if group.active:
        return manifest
    manifest.settings(folder, gid, 0)  # raises if the secrets are not here
    named = {peer_name(gid, peer): address for peer, address in group.address_by_peer.items()}
    certificates = certificates_for(folder, manifest, named)
    write_manifest(folder, manifest)
    write_certificates(folder, certificates)
    for peer in group.peers:
        if not settings_file(folder, peer_name(gid, peer)).exists():
            write_peer_settings(folder, replace(manifest.settings(folder, gid, peer), level=FIRST_LEVEL), folder)
    manifest = manifest.with_group(gid, replace(group, active=True))
    write_manifest(folder, manifest)
    return manifest
