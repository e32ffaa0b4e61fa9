"""`cluster.toml`, the manifest: what a cluster consists of. `setting_table` has its keys.

**The rule about `created`**: a peer's directory is created once. A peer that starts again from an empty disk has
forgotten its votes, and could lose acknowledged writes. So:

* `created = false`: no peer of the group has ever run. After a crash in `up`, some directories may exist. They are
  kept, and the missing ones are created.
* `created = true`: if a directory is missing or empty, it has been lost. The peer is not started.

`cluster.toml` is written before anything that it names, and always replaced as a whole. So after a crash it exists in
its old or its new form, or nothing exists at all.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Container, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from shardkv.peer.first_format import MIGRATION_WORK_DIR_NAME, is_old_peer, upgrade_advice
from shardkv.peer.settings import PeerSettings, Tuning
from shardkv.places import (
    CA_FILE,
    MANIFEST_FILE,
    PEER_NAME_GLOB,
    SECRET_FILE,
    TOKEN_FILE,
    InitialDataSource,
    peer_name,
    settings_file,
)
from shardkv.raftlog.net.access import Token
from shardkv.raftlog.net.address import parse_address
from shardkv.raftlog.types import FIRST_LEVEL
from shardkv.store.directory import DATA_FILE
from shardkv.store.presence import exists
from shardkv.tools.cluster.files.peer_file import SETTINGS_FORMAT, read_versioned_toml, update_from_manifest
from shardkv.tools.cluster.files.setting_table import (
    CLUSTER_ID_BYTES,
    CONFIG_STORE_KINDS,
    MAX_GID,
    MAX_GROUP_PEERS,
    MAX_INCARNATION,
    MAX_JSON_INTEGER,
    MAX_PEER_NUMBER,
    MAX_PORT,
    SETTINGS_BY_FILE_KIND,
    FileKind,
    read_fields,
    setting_attributes_of,
    toml_values_to_write,
)
from shardkv.tools.cluster.files.token_files import (
    new_token,
    operator_token_for_new_cluster,
    path_if_exists,
    read_tokens,
    write_tokens,
)
from shardkv.tools.cluster.files.toml_edit import TomlEdit
from shardkv.tools.cluster.files.toml_file import SettingsError
from shardkv.user_files import MAX_TOML_FILE_BYTES


@dataclass(frozen=True)
class GroupSpec:
    """The peers of a group: their addresses and incarnations, in order of their numbers."""

    addresses: tuple[str, ...]
    incarnations: tuple[int, ...]
    created: bool = False
    active: bool = True
    numbers: tuple[int, ...] = ()
    """The peers' numbers, or an empty tuple if they are 0, 1 and so on."""

    def __post_init__(self) -> None:
        if self.numbers == tuple(range(len(self.addresses))):
            object.__setattr__(self, "numbers", ())

    @property
    def peers(self) -> tuple[int, ...]:
        """The numbers of the peers."""
        return self.numbers or tuple(range(len(self.addresses)))

    @property
    def address_by_peer(self) -> dict[int, str]:
        """Each peer's address, by peer number."""
        return dict(zip(self.peers, self.addresses, strict=True))

    @property
    def incarnation_by_peer(self) -> dict[int, int]:
        """Each peer's incarnation, by peer number."""
        return dict(zip(self.peers, self.incarnations, strict=True))

    def with_incarnation(self, peer: int, incarnation: int) -> GroupSpec:
        """Return a copy in which `peer`, if it is in the group, has this `incarnation`."""
        known = self.incarnation_by_peer
        return replace(self, incarnations=tuple(incarnation if one == peer else known[one] for one in self.peers))

    @classmethod
    def fresh(cls, addresses: tuple[str, ...]) -> GroupSpec:
        """Return the spec of a group that has not been created yet, with random incarnations."""
        # The rest of the range is for later disks, whose incarnations must be greater.
        return cls(addresses, tuple(1 + secrets.randbelow(MAX_JSON_INTEGER // 4) for _ in addresses))


@dataclass(frozen=True)
class Manifest(Tuning):
    """The contents of `cluster.toml`. `write_manifest` stores it."""

    cluster: bytes
    groups: Mapping[int, GroupSpec] = field(default_factory=dict)
    shards: int = 12
    store: str = CONFIG_STORE_KINDS[0]
    local: bool = True
    published: bool = False
    join: bool = True
    lease_reads: bool = False
    keep_exports: int = 0
    redis: int = 0
    """The local port on which peer 0 of group 1 serves Redis clients, or 0 for none. Further peers use the following
    ports, and each further group begins 10 ports later, so peers numbered 10 or higher get none."""
    source: str = ""
    """The identifier of the data that a new cluster is still being filled from (`shardkv.tools.cluster.old_keys`). It
    is "" if the cluster starts empty or already has all of that data."""
    secret: Token | None = field(default_factory=new_token)
    """The cluster's secret, with which peers authenticate to each other. It is None on a machine that only runs
    commands."""
    token: Token | None = field(default_factory=operator_token_for_new_cluster)
    """The operator's token."""
    token_is_own: bool = field(default=True, compare=False)
    """Whether `token` came from `admin.token`. If not, it is the one in SHARDKV_TOKEN, and may be used only for
    calls."""

    @property
    def origin(self) -> InitialDataSource:
        """The parsed form of `source`."""
        return InitialDataSource.parse(self.source)

    @property
    def controllers(self) -> tuple[str, ...]:
        """The addresses of the controllers."""
        return self.groups[0].addresses

    def names(self, gid: int | None = None) -> list[str]:
        """Return the names of the peers of group `gid` in order, or of all peers if it is None."""
        return list(self.addresses(gid))

    def addresses(self, gid: int | None = None) -> dict[str, str]:
        """Return the address of each peer of group `gid` by name, or of all peers if it is None. Raises `KeyError` if
        there is no such group."""
        if gid is not None and gid not in self.groups:
            raise KeyError(f"there is no group {gid!r}: the groups are {', '.join(map(str, sorted(self.groups)))}")
        gids = sorted(self.groups) if gid is None else [gid]
        return {peer_name(g, peer): address for g in gids for peer, address in self.groups[g].address_by_peer.items()}

    def with_group(self, gid: int, group: GroupSpec) -> Manifest:
        """Return a copy in which group `gid` is added or replaced."""
        return replace(self, groups=dict(sorted({**self.groups, gid: group}.items())))

    def settings(self, folder: Path, gid: int, peer: int) -> PeerSettings:
        """Return the settings of one peer, whose data is in `folder`. Raises `SettingsError` if a token is missing."""
        if self.secret is None or self.token is None or not self.token_is_own:
            missing = SECRET_FILE if self.secret is None else TOKEN_FILE
            why = "cannot be read: run this as its owner" if exists(folder / missing) else "is missing: put it back"
            raise SettingsError(f"{folder / missing} {why}, the peers can't do without")
        group = self.groups[gid]
        peers = {number: parse_address(text) for number, text in group.address_by_peer.items()}
        redis = self.redis + 10 * (gid - 1) + peer
        cert, key = (path_if_exists(folder, peer_name(gid, peer) + end) for end in (".crt", ".key"))
        return PeerSettings(
            cluster=self.cluster,
            gid=gid,
            peer=peer,
            directory=folder.resolve() / peer_name(gid, peer),
            listen=peers[peer],
            peers=peers,
            incarnations=group.incarnation_by_peer,
            controllers=self.controllers,
            cert=cert,
            key=key,
            redis=("127.0.0.1", redis) if self.redis and gid and peer < 10 and redis <= MAX_PORT else None,
            secret=replace(self.secret, ca=path_if_exists(folder, CA_FILE)),
            admin=self.token.verifier,
            **setting_attributes_of(self),
        )

    def write_settings(
        self,
        folder: Path,
        gid: int,
        routes: Mapping[str, Mapping[str, str]] | None = None,
        overrule: Container[str] = (),
    ) -> list[str]:
        """Write the files of a group's peers, or bring them up to date. `routes` is keyed by peer name.

        Comments are kept, and so are all keys that the manifest does not set. Values that the operator has set for
        `OVERRIDABLE_KEYS` are kept too, except for the keys in `overrule`. Returns a line for each value that was
        replaced, except for `format`, `routes` and the keys in `overrule`. Raises `SettingsError` for a file with a
        mistake, and leaves it as it is.

        `up` creates the directories itself, so its files name no level.
        """
        replaced = []
        for peer in self.groups[gid].peers:
            settings = self.settings(folder, gid, peer)
            settings = replace(settings, routes=(routes or {}).get(settings.name, {}))
            if self.local:
                settings = replace(settings, level=FIRST_LEVEL)
            replaced += update_from_manifest(settings_file(folder, settings.name), settings, overrule, local=self.local)
        return replaced


def new_cluster_id() -> bytes:
    """Generate a random cluster id."""
    return secrets.token_bytes(CLUSTER_ID_BYTES)


def read_manifest(folder: Path) -> Manifest | None:
    """Read the manifest of the cluster in `folder`, or return None if there is none. Raises `SettingsError`."""
    path = folder / MANIFEST_FILE
    if not exists(path) and not exists(folder / MIGRATION_WORK_DIR_NAME):
        peers = sorted(folder.glob(PEER_NAME_GLOB))  # tidy: only for advice; `up` lists the folder itself
        for directory in (folder.absolute(), *peers):
            if is_old_peer(directory):  # imported, or gathered without the settings
                raise SettingsError(upgrade_advice(directory))
        return None
    found = read_versioned_toml(path, SETTINGS_FORMAT)
    groups = {}
    for gid, table in found.numbered_tables("groups", 1 << 16).items():
        addresses = table.addresses("addresses")
        incarnations = table.integers("incarnations", 1, MAX_INCARNATION)
        if len(addresses) != len(incarnations) or len(addresses) > MAX_GROUP_PEERS:
            raise table.key_error("incarnations", f"{len(incarnations)} of them for {len(addresses)} addresses")
        numbers = table.integers("peers", 0, MAX_PEER_NUMBER) if "peers" in table else tuple(range(len(addresses)))
        if len(numbers) != len(addresses) or list(numbers) != sorted(set(numbers)):
            raise table.key_error("peers", f"must be {len(addresses)} rising numbers, one for each address")
        created, active = table.boolean("created", False), table.boolean("active", True)
        groups[gid] = GroupSpec(addresses, incarnations, created, active, numbers)
        table.end()
    if 0 not in groups:
        raise found.key_error("groups", "group 0, the controllers, is missing")
    secret, token, is_own = read_tokens(folder)
    manifest = Manifest(
        groups=groups, secret=secret, token=token, token_is_own=is_own, **read_fields(FileKind.MANIFEST, found)
    )
    found.end()
    return manifest


def need_manifest(folder: Path) -> Manifest:
    """Read the manifest of the cluster in `folder`. Raises `SettingsError` if there is none."""
    manifest = read_manifest(folder)
    if manifest is None:
        from shardkv.tools.cluster.files.claim import file_ownership_hint  # a get or a put starts faster without it

        advice = "start one with `shardkv up`, or name another --dir"
        if any(os.path.lexists(folder / part / DATA_FILE) for part in ("", "log", "state")):  # `up` would refuse it
            advice = "it holds an embedded store or one peer's data, and this command needs a cluster's directory"
        elif whose := file_ownership_hint(folder):
            advice = f"it may hold an embedded store{whose}"
        elif any(folder.glob(PEER_NAME_GLOB + ".toml")):  # tidy: only for advice; `up` would refuse these, too
            advice = "it has the files of peers, so put that file back, or name another --dir"
        raise SettingsError(f"{folder}: there is no cluster here ({MANIFEST_FILE} is missing): {advice}")
    return manifest


class ManifestCache:
    """A reader of one folder's manifest, which parses it again only after a change. Code that waits for a cluster asks
    for its manifest hundreds of times a second."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._paths = [
            folder / name for name in (MANIFEST_FILE, SECRET_FILE, TOKEN_FILE, CA_FILE, MIGRATION_WORK_DIR_NAME)
        ]
        self._last: tuple[list[object], Manifest] | None = None

    def read(self) -> Manifest:
        """Return the current manifest. Raises `SettingsError`."""
        inputs, last = self._cache_key(), self._last
        if last is not None and last[0] == inputs:
            return last[1]
        manifest = need_manifest(self._folder)
        # SHARDKV_CA can name any file, also relative to the working directory.
        if not os.environ.get("SHARDKV_CA") and self._cache_key() == inputs:
            self._last = inputs, manifest
        return manifest

    def _cache_key(self) -> list[object]:
        """Return what `read_manifest` depends on, except the contents of the file that SHARDKV_CA names. It uses the
        files' contents, because timestamps are too coarse to show every change."""
        return [os.environ.get("SHARDKV_TOKEN"), os.environ.get("SHARDKV_CA"), *map(_contents_or_errno, self._paths)]


def _contents_or_errno(path: Path) -> bytes | int | None:
    try:
        with open(path, "rb", buffering=0) as file:  # noqa: PTH123  # `Path.open` takes twice as long
            size = os.fstat(file.fileno()).st_size
            return file.read(min(size, MAX_TOML_FILE_BYTES) + 1)
    except OSError as error:
        return error.errno


def write_manifest(folder: Path, manifest: Manifest) -> None:
    """Store `manifest` as `cluster.toml`, durably, and its tokens if they are not there. Comments in the file stay.
    Raises `SettingsError` if the folder has other data."""
    from shardkv.tools.cluster.files.claim import ignore_in_git, refuse_store_or_peer_directory  # as in `need_manifest`

    values = {
        "format": SETTINGS_FORMAT,
        **toml_values_to_write(FileKind.MANIFEST, manifest, folder),
        "groups": {
            str(gid): {
                "created": group.created,
                "active": group.active,
                **({"peers": list(group.numbers)} if group.numbers else {}),
                "addresses": list(group.addresses),
                "incarnations": list(group.incarnations),
            }
            for gid, group in sorted(manifest.groups.items())
        },
    }
    if max(manifest.groups, default=0) > MAX_GID:
        raise SettingsError(f"group {max(manifest.groups)}: the number of a group is at most {MAX_GID}")
    is_new = not exists(folder / MANIFEST_FILE)
    if is_new:
        refuse_store_or_peer_directory(folder)
    file = TomlEdit(folder / MANIFEST_FILE, values)
    defaults = {row.key: row.default for row in SETTINGS_BY_FILE_KIND[FileKind.MANIFEST]}
    for key in {**file.values, **values}:
        if key in values or file.values[key] != defaults.get(key):  # a default that the operator has written stays
            file.set(key, values.get(key))
    if is_new:
        ignore_in_git(folder)
    write_tokens(folder, manifest.secret, manifest.token if manifest.token_is_own else None)
    file.save()
