"""The two kinds of TOML files of a cluster: one for each peer, and `cluster.toml`, the manifest, for the whole cluster.

docs/settings.md has all keys. The file of a peer contains nothing that the peer learns while it runs, so it can be copied
or written again at any time.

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
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from pathlib import Path

from shardkv.peer.first_format import WORK, is_old_peer, is_old_settings, way_on
from shardkv.peer.settings import PeerSettings
from shardkv.places import CA_FILE, MANIFEST_FILE, PEER_PATTERN, SECRET_FILE, TOKEN_FILE, peer_name, settings_file
from shardkv.raftlog.net.access import TOKEN_BYTES, Token
from shardkv.raftlog.net.address import Address, address_text, is_loopback, parse_address
from shardkv.raftlog.types import FIRST_LEVEL, LEVEL
from shardkv.tools.cluster.toml_file import (
    SettingsError,
    TomlTable,
    toml_text,
    write_durably,
)

FORMAT = 1
"""Of `cluster.toml`, and of a peer's file without a level."""
LEVEL_FORMAT = 2
"""Of a peer's file with a level."""
CLUSTER_ID_BYTES = 16
STORES = ("kvraft", "kvsrv")
MAX_SHARDS = 1 << 14
MAX_GROUP_PEERS = 9
MAX_EXPORTS = 10_000
MAX_PORT = 65_535
MAX_INCARNATION = (1 << 63) - 1
"""The largest integer of TOML."""


# --- the file of a peer ----------------------------------------------------------------------------------------------


def _read_file(path: Path, newest: int) -> TomlTable:
    """A file of either kind. Raises `SettingsError` if it has another format."""
    if (path.parent / WORK).exists():
        raise SettingsError(f"{path.parent}: its upgrade is not finished: run `shardkv upgrade --dir {path.parent}`")
    found = TomlTable.read(path)
    found.version("format", newest)
    if is_old_settings(found.values):
        raise SettingsError(way_on(path))
    return found


def read_settings(path: Path) -> PeerSettings:
    """Read the file of a peer. Raises `SettingsError`."""
    found = _read_file(path, LEVEL_FORMAT)
    cluster = found.hex("cluster", CLUSTER_ID_BYTES)
    gid = found.integer("gid", 0, (1 << 31) - 1)
    peers: dict[int, Address] = {}
    incarnations: dict[int, int] = {}
    for number, table in found.numbered("peers", MAX_GROUP_PEERS).items():
        peers[number] = table.address("address")
        incarnations[number] = table.integer("incarnation", 1, MAX_INCARNATION)
        table.end()
    peer = found.integer("peer", 0, (1 << 31) - 1)
    if peer not in peers:
        raise found.wrong("peer", f"peer {peer} is not in [peers], which has {', '.join(map(str, sorted(peers)))}")
    if len(set(peers.values())) != len(peers):
        raise found.wrong("peers", "two peers have the same address")
    settings = PeerSettings(
        cluster=cluster,
        gid=gid,
        peer=peer,
        directory=(path.parent / found.text("data")).resolve(),
        listen=found.address("listen") if "listen" in found else peers[peer],
        peers=peers,
        incarnations=incarnations,
        controllers=found.addresses("controllers"),
        store=found.choice("store", STORES, STORES[0]),
        shards=found.integer("shards", 1, MAX_SHARDS),
        metrics=found.address("metrics") if "metrics" in found else None,
        redis=found.address("redis") if "redis" in found else None,
        limits=_limits(found) if "limits" in found else {},
        cert=found.file("cert") or found.file("certificate"),  # its name in version 0.1.0
        key=found.file("key"),
        lease_reads=found.boolean("lease_reads", False),
        routes=found.routes("routes"),
        keep_exports=found.integer("keep_exports", 0, MAX_EXPORTS, 0),
        level=found.version("level", LEVEL, FIRST_LEVEL),
        secret=replace(found.token("secret"), ca=found.file("ca")),
        admin=found.hex("admin", TOKEN_BYTES),
    )
    found.end()
    _check(settings, found)
    return settings


def _limits(found: TomlTable) -> dict[str, int]:
    from shardkv.raftlog.net.tcp_server import ServerLimits

    table = found.table("limits")
    limits = {one.name: table.integer(one.name, 1, 1 << 40) for one in fields(ServerLimits) if one.name in table}
    table.end()
    try:
        ServerLimits(**limits)
    except ValueError as error:
        raise found.wrong("limits", str(error)) from error
    return limits


def _check(settings: PeerSettings, found: TomlTable) -> None:
    """Raises `SettingsError` if the settings do not fit together."""
    host = settings.listen[0]
    if settings.cert is None and (settings.key or settings.ca):
        raise found.wrong("cert", "is missing: `key` and `ca` need it")
    if settings.cert is None and settings.encrypt is not False and not is_loopback(host):
        raise found.wrong("listen", f"other machines can reach {host}: this needs a certificate (`shardkv init`)")
    if settings.redis is not None:
        if settings.gid == 0:
            raise found.wrong(
                "redis", "the controllers do not answer Redis' clients, only the peers of shard groups do"
            )
        if settings.encrypt is not False and not is_loopback(settings.redis[0]):
            raise found.wrong("redis", f"other machines can reach {settings.redis[0]}, and this port is not encrypted")


def settings_text(settings: PeerSettings, base: Path) -> str:
    """The text of a peer's file that will be stored in the folder `base`."""
    assert settings.secret is not None, "a file always has a secret"
    own = settings.peers[settings.peer]
    tls = {"cert": settings.cert, "key": settings.key, "ca": settings.ca}
    return toml_text(
        {
            **(
                {"format": FORMAT}
                if settings.level == FIRST_LEVEL
                else {"format": LEVEL_FORMAT, "level": settings.level}
            ),
            "cluster": settings.cluster.hex(),
            "secret": settings.secret.text,
            "admin": settings.admin.hex(),
            "gid": settings.gid,
            "peer": settings.peer,
            "data": _under(settings.directory, base),
            **({} if settings.listen == own else {"listen": address_text(settings.listen)}),
            "controllers": list(settings.controllers),
            "store": settings.store,
            "shards": settings.shards,
            **{name: _under(file, base) for name, file in tls.items() if file is not None},
            **({"lease_reads": True} if settings.lease_reads else {}),
            **({"keep_exports": settings.keep_exports} if settings.keep_exports else {}),
            **({} if settings.metrics is None else {"metrics": address_text(settings.metrics)}),
            **({} if settings.redis is None else {"redis": address_text(settings.redis)}),
            **({"limits": dict(settings.limits)} if settings.limits else {}),
            **({"routes": dict(sorted(settings.routes.items()))} if settings.routes else {}),
            "peers": {
                str(number): {"address": address_text(address), "incarnation": settings.incarnations[number]}
                for number, address in sorted(settings.peers.items())
            },
        }
    )


def write_peer_settings(folder: Path, settings: PeerSettings, base: Path) -> None:
    """Write a peer's file into `folder`, durably, unless it is there as it should be. Only its owner may read it: it has
    the cluster's secret. `base` is the folder in which the file will be used."""
    path, text = settings_file(folder, settings.name), settings_text(settings, base)
    if not path.exists() or path.read_bytes() != text.encode():
        write_durably(path, text, secret=True)


def _under(path: Path, base: Path) -> str:
    """Relative to `base` if it is in there."""
    return str(path.relative_to(base) if path.is_relative_to(base) else path)


# --- cluster.toml ----------------------------------------------------------------------------------------------------


def new_token(encrypt: bool | None = None) -> Token:
    """A random one."""
    return Token(secrets.token_bytes(TOKEN_BYTES), encrypt)


def operators_token() -> Token:
    """For a new cluster: the one in SHARDKV_TOKEN, else a random one. Raises `SettingsError` for a text that is none."""
    try:
        return Token.parse(text) if (text := os.environ.get("SHARDKV_TOKEN")) else new_token()
    except ValueError as error:
        raise SettingsError(f"SHARDKV_TOKEN: {error}") from None


def share_token() -> None:
    """Give all clusters that this process and its children make from now on the same operator's token, so that a client of
    them need not be told which one it is."""
    os.environ.setdefault("SHARDKV_TOKEN", new_token().text)


@dataclass(frozen=True)
class GroupSpec:
    """The peers of a group: their addresses and incarnations, in order of their numbers."""

    addresses: tuple[str, ...]
    incarnations: tuple[int, ...]
    created: bool = False
    active: bool = True

    @classmethod
    def fresh(cls, addresses: tuple[str, ...]) -> GroupSpec:
        """A group that has not been created yet, with new incarnations."""
        return cls(addresses, tuple(1 + secrets.randbelow(MAX_INCARNATION) for _ in addresses))


@dataclass(frozen=True)
class Manifest:
    """The contents of `cluster.toml`. `write_manifest` stores it."""

    cluster: bytes
    groups: Mapping[int, GroupSpec] = field(default_factory=dict)
    shards: int = 12
    store: str = STORES[0]
    local: bool = True
    published: bool = False
    join: bool = True
    lease_reads: bool = False
    keep_exports: int = 0
    redis: int = 0
    """Where the first peer of group 1 answers Redis' clients on this machine; 0: nowhere. The next peers have the next ports,
    and the next groups begin 10 ports later."""
    source: str = ""
    """The hash of the keys that the cluster begins with (`shardkv.tools.cluster.folder_source`). "" if it begins
    empty, or has them all."""
    secret: Token | None = field(default_factory=new_token)
    """What the peers prove to each other; None where only commands are run."""
    token: Token | None = field(default_factory=operators_token)
    """The operator's."""

    @property
    def controllers(self) -> tuple[str, ...]:
        """The addresses of the controllers."""
        return self.groups[0].addresses

    def names(self, gid: int | None = None) -> list[str]:
        """The names of all peers, or of the peers of one group, in order."""
        gids = sorted(self.groups) if gid is None else [gid]
        return [peer_name(g, number) for g in gids for number in range(len(self.groups[g].addresses))]

    def with_group(self, gid: int, group: GroupSpec) -> Manifest:
        """A copy in which this group is added or replaced."""
        return replace(self, groups=dict(sorted({**self.groups, gid: group}.items())))

    def settings(self, folder: Path, gid: int, peer: int) -> PeerSettings:
        """The settings of one peer, whose data is in `folder`. Raises `SettingsError` if a token is missing."""
        if self.secret is None or self.token is None:
            missing = SECRET_FILE if self.secret is None else TOKEN_FILE
            raise SettingsError(f"{folder / missing} is missing: put it back, the peers can't do without")
        group = self.groups[gid]
        peers = {number: parse_address(text) for number, text in enumerate(group.addresses)}
        cert, key = (_if_there(folder, peer_name(gid, peer) + end) for end in (".crt", ".key"))
        return PeerSettings(
            cluster=self.cluster,
            gid=gid,
            peer=peer,
            directory=folder.resolve() / peer_name(gid, peer),
            listen=peers[peer],
            peers=peers,
            incarnations=dict(enumerate(group.incarnations)),
            controllers=self.controllers,
            store=self.store,
            shards=self.shards,
            cert=cert,
            key=key,
            lease_reads=self.lease_reads,
            keep_exports=self.keep_exports,
            redis=("127.0.0.1", self.redis + 10 * (gid - 1) + peer) if self.redis and gid else None,
            secret=replace(self.secret, ca=_if_there(folder, CA_FILE)),
            admin=self.token.verifier,
        )

    def write_settings(self, folder: Path, gid: int, routes: Mapping[str, Mapping[str, str]] | None = None) -> None:
        """Write the files of a group's peers. `routes` are by the peers' names. `metrics` and `limits` stay as
        the operator has written them. `up` creates the directories itself, so its files name no level, and version 0.1.0
        can still read them."""
        for peer in range(len(self.groups[gid].addresses)):
            settings = self.settings(folder, gid, peer)
            settings = replace(settings, routes=(routes or {}).get(settings.name, {}))
            if self.local:
                settings = replace(settings, level=FIRST_LEVEL)
            with suppress(SettingsError):  # there is no file yet, or it is damaged
                old = read_settings(settings_file(folder, settings.name))
                settings = replace(settings, metrics=old.metrics, limits=old.limits)
            write_peer_settings(folder, settings, folder.resolve())


def new_cluster_id() -> bytes:
    """A random cluster id."""
    return secrets.token_bytes(CLUSTER_ID_BYTES)


def certificate_files(names: Iterable[str]) -> dict[str, str]:
    """A new certificate authority, and a certificate for each of these peers. They never expire. Returns the texts of the
    files `ca.crt`, `ca.key`, `NAME.crt` and `NAME.key`. Raises `ImportError` without the package `cryptography`."""
    from datetime import datetime

    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    def named(name: str) -> x509.Name:
        return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])

    files = {}
    issuer, ca_key = named(f"shardkv authority {secrets.token_hex(8)}"), ec.generate_private_key(ec.SECP256R1())
    for name in ("ca", *names):
        subject, key = (
            (issuer, ca_key) if name == "ca" else (named("shardkv peer"), ec.generate_private_key(ec.SECP256R1()))
        )
        certificate = (
            x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number())
            .not_valid_before(datetime(1970, 1, 1))  # also on a machine whose clock was never set
            .not_valid_after(datetime(9999, 12, 31))
            .add_extension(x509.BasicConstraints(ca=key is ca_key, path_length=None), critical=True)
            .sign(ca_key, hashes.SHA256())
        )
        files[f"{name}.crt"] = certificate.public_bytes(Encoding.PEM).decode()
        files[f"{name}.key"] = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    return files


def read_manifest(folder: Path) -> Manifest | None:
    """The manifest of the cluster in `folder`, None if there is none. Raises `SettingsError`."""
    path = folder / MANIFEST_FILE
    if not path.exists() and not (folder / WORK).exists():
        for directory in (folder.absolute(), *sorted(folder.glob(PEER_PATTERN))):
            if is_old_peer(directory):  # imported, or gathered without the settings
                raise SettingsError(way_on(directory))
        return None
    found = _read_file(path, FORMAT)
    groups = {}
    for gid, table in found.numbered("groups", 1 << 16).items():
        addresses = table.addresses("addresses")
        incarnations = table.integers("incarnations", 1, MAX_INCARNATION)
        if len(addresses) != len(incarnations) or len(addresses) > MAX_GROUP_PEERS:
            raise table.wrong("incarnations", f"{len(incarnations)} of them for {len(addresses)} addresses")
        groups[gid] = GroupSpec(addresses, incarnations, table.boolean("created", False), table.boolean("active", True))
        table.end()
    if 0 not in groups:
        raise found.wrong("groups", "group 0, the controllers, is missing")
    manifest = Manifest(
        cluster=found.hex("cluster", CLUSTER_ID_BYTES),
        groups=groups,
        shards=found.integer("shards", 1, MAX_SHARDS),
        store=found.choice("store", STORES, STORES[0]),
        local=found.boolean("local", True),
        published=found.boolean("published", False),
        join=found.boolean("join", True),
        lease_reads=found.boolean("lease_reads", False),
        keep_exports=found.integer("keep_exports", 0, MAX_EXPORTS, 0),
        redis=found.integer("redis", 0, MAX_PORT, 0),
        source=found.text("source") if "source" in found else "",
        secret=read_token(folder / SECRET_FILE),
        token=read_token(folder / TOKEN_FILE, os.environ.get("SHARDKV_CA")),
    )
    found.end()
    return manifest


def _if_there(folder: Path, name: str) -> Path | None:
    return folder.resolve() / name if (folder / name).exists() else None


def read_token(path: Path, ca: str | None = None) -> Token | None:
    """The token in a file of a cluster's directory, None if there is no such file. Raises `SettingsError`."""
    authority = Path(ca).absolute() if ca else _if_there(path.parent, CA_FILE)
    try:
        return replace(Token.parse(path.read_text(encoding="ascii")), ca=authority)
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise SettingsError(f"{path}: cannot be used: {error}") from error


def need_manifest(folder: Path) -> Manifest:
    """The manifest of the cluster in `folder`. Raises `SettingsError` if there is none."""
    manifest = read_manifest(folder)
    if manifest is None:
        raise SettingsError(
            f"{folder}: there is no cluster here ({MANIFEST_FILE} is missing): start one with `shardkv up`, "
            "or name another --dir"
        )
    return manifest


def write_manifest(folder: Path, manifest: Manifest) -> None:
    """Store `manifest` as `cluster.toml`, durably."""
    values = {
        "format": FORMAT,
        "cluster": manifest.cluster.hex(),
        "local": manifest.local,
        "published": manifest.published,
        "join": manifest.join,
        "shards": manifest.shards,
        "store": manifest.store,
        "lease_reads": manifest.lease_reads,
        "keep_exports": manifest.keep_exports,
        "redis": manifest.redis,
        **({"source": manifest.source} if manifest.source else {}),
        "groups": {
            str(gid): {
                "created": group.created,
                "active": group.active,
                "addresses": list(group.addresses),
                "incarnations": list(group.incarnations),
            }
            for gid, group in sorted(manifest.groups.items())
        },
    }
    for name, token in ((SECRET_FILE, manifest.secret), (TOKEN_FILE, manifest.token)):
        if token is not None and not (folder / name).exists():
            write_durably(folder / name, token.text + "\n", secret=True)
    write_durably(folder / MANIFEST_FILE, toml_text(values))
