"""Read the settings of the first release, and make those of the new cluster from them."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from shardkv.peer.settings import PeerSettings
from shardkv.places import (
    MANIFEST_FILE,
    PEER_NAME_GLOB,
    SECRET_FILE,
    TOKEN_FILE,
    parse_peer_name,
    peer_name,
    settings_file,
)
from shardkv.raftlog.net.address import Address, address_text, is_loopback, parse_address
from shardkv.store.presence import children, exists
from shardkv.tools.cluster.files.settings import (
    CLUSTER_ID_BYTES,
    CONFIG_STORE_KINDS,
    MAX_GROUP_PEERS,
    MAX_KEPT_EXPORTS,
    SETTINGS_FORMAT,
    GroupSpec,
    Manifest,
    new_cluster_id,
    new_token,
    operator_token_for_new_cluster,
    read_token,
)
from shardkv.tools.cluster.files.toml_file import SettingsError, TomlTable
from shardkv.tools.cluster.processes import free_ports
from shardkv.tools.migration.old_cluster import OldCluster
from shardkv.tools.migration.old_rules import (
    require_supported_shard_count,
)


def peer_paths(folder: Path, suffix: str = "") -> list[Path]:
    """Return the paths in `folder` that are named after peers: their directories, or their settings files if `suffix`
    is ".toml". Raises `OSError`."""
    return [path for path in children(folder, PEER_NAME_GLOB) if path.suffix == suffix and parse_peer_name(path.stem)]


def read_old_manifest(folder: Path) -> Manifest | None:
    """Read the old `cluster.toml` as a current `Manifest`, or return None if there is none. Raise `SettingsError` if it
    is missing although peers' settings files exist. If the settings were already upgraded before the data was gathered
    here, their tokens are kept."""
    files = peer_paths(folder, ".toml")
    if not exists(folder / MANIFEST_FILE):
        if files:
            raise SettingsError(
                f"{folder / MANIFEST_FILE} is missing: all peers are upgraded together, in the folder with it"
            )
        return None
    found = TomlTable.read(folder / MANIFEST_FILE)
    found.integer("format", SETTINGS_FORMAT, SETTINGS_FORMAT)
    local, groups = found.boolean("local", True), {}
    for gid, table in found.numbered_tables("groups", 1 << 16).items():
        fresh = GroupSpec.fresh(table.addresses("addresses"))
        groups[gid] = replace(fresh, created=table.boolean("created", False), active=table.boolean("active", True))
    if 0 not in groups:
        raise found.key_error("groups", "group 0, the controllers, is missing")
    for table in map(TomlTable.read, files):  # a group may have been added by hand
        addresses = tuple(peer.text("address") for peer in table.numbered_tables("peers", MAX_GROUP_PEERS).values())
        gid, peer = table.integer("gid", 0, (1 << 31) - 1), table.integer("peer", 0, (1 << 31) - 1)
        group = groups.setdefault(gid, GroupSpec.fresh(addresses))
        if not local and (own := _addresses_in(table).get(peer)):  # a peer has gone by its own file
            addresses = tuple(address_text(own) if n == peer else at for n, at in enumerate(group.addresses))
            groups[gid] = replace(group, addresses=addresses)
    far = not all(is_loopback(parse_address(at)[0]) for group in groups.values() for at in group.addresses)
    encrypt = False if found.boolean("insecure", False) or far else None
    return Manifest(
        found.hex("cluster", CLUSTER_ID_BYTES),
        dict(sorted(groups.items())),
        require_supported_shard_count(found.integer("shards", 1, 1 << 16)),
        found.choice("store", CONFIG_STORE_KINDS, CONFIG_STORE_KINDS[0]),
        local=local,
        published=found.boolean("published", False),
        join=found.boolean("join", True),
        lease_reads=found.boolean("lease_reads", False),
        keep_exports=_read_keep_exports_setting(found, 0),
        secret=read_token(folder / SECRET_FILE) or new_token(encrypt),
        token=read_token(folder / TOKEN_FILE) or replace(operator_token_for_new_cluster(), encrypt=encrypt),
    )


def _addresses_in(file: TomlTable) -> dict[int, Address]:
    return {
        number: table.address("address") for number, table in file.numbered_tables("peers", MAX_GROUP_PEERS).items()
    }


def known_addresses(folder: Path, manifest: Manifest) -> dict[Address, str]:
    """Return every address at which the settings say that a peer may listen, mapped to the peer's name."""
    found: dict[Address, str] = {}
    for path in () if manifest.local else peer_paths(folder, ".toml"):
        file = TomlTable.read(path)
        gid = file.integer("gid", 0, (1 << 31) - 1)
        found |= {address: peer_name(gid, peer) for peer, address in _addresses_in(file).items()}
        if "listen" in file:
            host, port = file.address("listen")
            found[{"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), port] = path.stem
    for gid, table in TomlTable.read(folder / MANIFEST_FILE).numbered_tables("groups", 1 << 16).items():
        for peer, text in enumerate(table.addresses("addresses")):
            found.setdefault(parse_address(text), peer_name(gid, peer))
    return found


def data_directories(folder: Path) -> dict[str, Path]:
    """Return the data directory that each peer's settings file names, by peer name."""
    return {path.stem: folder / TomlTable.read(path).text("data") for path in peer_paths(folder, ".toml")}


def _read_keep_exports_setting(found: TomlTable, default: int) -> int:
    return found.integer("retain_bases" if "retain_bases" in found else "keep_exports", 0, MAX_KEPT_EXPORTS, default)


def with_groups_from_data(manifest: Manifest | None, old: OldCluster) -> Manifest:
    """Return `manifest` extended with every group found in the old data. If `manifest` is None, as for imported peers,
    create one for a new local cluster. Raise `SettingsError` if a cluster that is not local lacks a group's settings.
    """
    manifest = manifest or Manifest(new_cluster_id(), store=old.store)
    used = {parse_address(at)[1] for group in manifest.groups.values() for at in group.addresses}
    for gid, size in old.sizes.items():
        if gid not in manifest.groups:
            if not manifest.local:
                raise SettingsError(f"the settings of group {gid} are missing: put {peer_name(gid, 0)}.toml there too")
            used.update(ports := free_ports(size, frozenset(used)))
            manifest = manifest.with_group(gid, GroupSpec.fresh(tuple(f"127.0.0.1:{port}" for port in ports)))
    members = old.history[-1].config.groups if old.history else {}
    groups = {
        gid: replace(group, created=True, active=group.active or gid in members)
        for gid, group in manifest.groups.items()
    }
    return replace(manifest, groups=groups, shards=old.shards, published=manifest.local and bool(old.history))


def migrated_peer_settings(manifest: Manifest, folder: Path, gid: int, peer: int) -> PeerSettings:
    """Return a peer's new settings, keeping what the operator wrote in its old file. A local cluster's old files are
    ignored, because `up` generates them."""
    settings = manifest.settings(folder, gid, peer)
    path = settings_file(folder, settings.name)
    if manifest.local or not exists(path):
        return settings
    old = TomlTable.read(path)
    peers = _addresses_in(old)
    if peers.keys() != settings.peers.keys():
        raise old.key_error("peers", f"group {gid} has other peers in {MANIFEST_FILE}")
    settings = replace(
        settings,
        directory=folder / old.text("data"),
        listen=old.address("listen") if "listen" in old else peers[peer],
        peers=peers,
        controllers=old.addresses("controllers"),
        routes=old.routes("routes"),
        lease_reads=old.boolean("lease_reads", False),
        keep_exports=_read_keep_exports_setting(old, 0),
    )
    if settings.cert is None and settings.secret is not None and not is_loopback(settings.listen[0]):
        return replace(settings, secret=replace(settings.secret, encrypt=False))
    return settings
