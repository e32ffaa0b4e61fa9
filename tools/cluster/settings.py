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

import json
import os
import secrets
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any

from shardkv.peer.first_format import WORK, is_old_peer, is_old_settings, way_on
from shardkv.peer.settings import PeerSettings
from shardkv.places import CA_FILE, MANIFEST_FILE, PEER_PATTERN, SECRET_FILE, TOKEN_FILE, peer_name, settings_file
from shardkv.raftlog import features
from shardkv.raftlog.net.access import TOKEN_BYTES, Token
from shardkv.raftlog.net.address import Address, address_text, is_loopback, parse_address
from shardkv.raftlog.types import FIRST_LEVEL, LEVEL
from shardkv.tools.cluster.claim import ignore_in_git, refuse_other_data
from shardkv.tools.cluster.toml_edit import TomlEdit
from shardkv.tools.cluster.toml_file import (
    SettingsError,
    TomlTable,
    reading,
    toml_text,
    write_durably,
)
from shardkv.tools.failure import warn
from shardkv.user_files import TOKEN_FILE_BYTES, read_text, read_toml, user_path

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
MAX_GID = (1 << 31) - 1
MAX_INCARNATION = (1 << 63) - 1
"""The largest integer of TOML."""

FOLLOWS = "kept up to date by shardkv; remove this comment to set your own"
"""The comment on those of `OPTIONAL_KEYS` that `up` has written."""
OPTIONAL_KEYS = ("cert", "key", "ca", "lease_reads", "keep_exports", "redis", "routes")
"""What `up` writes into a peer's file, unless the operator has written something else."""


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
    gid = found.integer("gid", 0, MAX_GID)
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
        directory=Path(os.path.realpath(found.place("data"))),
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
        map_bytes=_map_bytes(found) if "map_bytes" in found else None,
        level=found.version("level", LEVEL, FIRST_LEVEL),
        added=found.boolean("added", False),
        secret=replace(found.token("secret"), ca=found.file("ca")),
        admin=found.hex("admin", TOKEN_BYTES),
    )
    found.end()
    _check(settings, found)
    return settings


def refuse_other_shards(path: Path, settings: PeerSettings) -> None:
    """Raise `SettingsError` if the manifest of the same cluster is beside a peer's file, and has another number of shards."""
    try:
        found = read_toml(path.with_name(MANIFEST_FILE))
    except (OSError, ValueError):
        return  # a peer does not need it
    if found.get("cluster") == settings.cluster.hex() and found.get("shards", settings.shards) != settings.shards:
        raise SettingsError(f"{path}: shards: is {settings.shards}, but {MANIFEST_FILE} has {found['shards']!r:.20}")


def _map_bytes(found: TomlTable) -> int:
    from shardkv.store.map_size import LEAST_BYTES, MOST_BYTES

    return found.integer("map_bytes", LEAST_BYTES, MOST_BYTES)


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
    if "level" in found and found.values["format"] < LEVEL_FORMAT:
        raise found.wrong("level", f"a file with a level must have `format = {LEVEL_FORMAT}`")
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
    return toml_text(_values(settings, base))


def _values(settings: PeerSettings, base: Path) -> dict[str, Any]:
    assert settings.secret is not None, "a file always has a secret"
    own = settings.peers[settings.peer]
    tls = {"cert": settings.cert, "key": settings.key, "ca": settings.ca}
    return {
        **(
            {"format": LEVEL_FORMAT, "level": settings.level}
            if settings.level >= features.STORED_LEVELS
            else {"format": FORMAT}
        ),
        "cluster": settings.cluster.hex(),
        "secret": settings.secret.text,
        "admin": settings.admin.hex(),
        "gid": settings.gid,
        "peer": settings.peer,
        **({"added": True} if settings.added else {}),
        "data": _under(settings.directory, base),
        **({} if settings.listen == own else {"listen": address_text(settings.listen)}),
        "controllers": list(settings.controllers),
        "store": settings.store,
        "shards": settings.shards,
        **{name: _under(file, base) for name, file in tls.items() if file is not None},
        **({"lease_reads": True} if settings.lease_reads else {}),
        **({"keep_exports": settings.keep_exports} if settings.keep_exports else {}),
        **({} if settings.map_bytes is None else {"map_bytes": settings.map_bytes}),
        **({} if settings.metrics is None else {"metrics": address_text(settings.metrics)}),
        **({} if settings.redis is None else {"redis": address_text(settings.redis)}),
        **({"limits": dict(settings.limits)} if settings.limits else {}),
        **({"routes": dict(sorted(settings.routes.items()))} if settings.routes else {}),
        "peers": {
            str(number): {"address": address_text(address), "incarnation": settings.incarnations[number]}
            for number, address in sorted(settings.peers.items())
        },
    }


def write_peer_settings(folder: Path, settings: PeerSettings, base: Path) -> None:
    """Write a peer's file into `folder`, durably. Of a file that is there, only the values that differ are changed. Only its
    owner may read it: it has the cluster's secret. `base` is the folder in which the file will be used. Raises
    `SettingsError` if the file that is there has a mistake."""
    path = settings_file(folder, settings.name)
    if not path.exists():
        write_durably(path, settings_text(settings, base), secret=True)
        return
    old = read_settings(path)
    if old.directory == settings.directory.resolve():  # by whatever link
        old = replace(old, directory=settings.directory)
    before, after = _values(old, base), _values(settings, base)
    file = TomlEdit(path)
    for key in {**before, **after}:
        if before.get(key) != after.get(key):
            file.set(key, after.get(key))
    file.save(secret=True)


def _follow_manifest(path: Path, settings: PeerSettings, overrule: Container[str], *, local: bool) -> list[str]:
    """Bring a peer's file up to date with `settings`, which come from the manifest. See `Manifest.write_settings`."""
    base = path.parent.resolve()
    wanted = _values(settings, base)
    is_new = not path.exists()
    before = wanted if is_new else _values(_same_peer(path, settings, local=local), base)
    file, replaced = TomlEdit(path, wanted), []
    for key in dict.fromkeys((*wanted, *OPTIONAL_KEYS)):
        there, value = file.values.get(key), wanted.get(key)
        if key in ("data", "level") or (key == "format" and file.values[key] >= wanted[key]) or there is value is None:
            continue
        differs = before.get(key) != value
        if key in OPTIONAL_KEYS:
            is_own = there is not None and key not in overrule and file.comment(key) != FOLLOWS
            if is_own and (differs or value is None or file.comment(key)):
                continue
            file.set(key, value, FOLLOWS if local else "")
        elif differs:
            file.set(key, value)
        if differs and there is not None and key not in overrule and key not in ("format", "routes"):
            was = "" if key in ("secret", "admin", "peers") else f" (it was {json.dumps(there)})"
            replaced.append(f"{path}: `{key}` is set from the cluster's files{was}: to change it, edit those")
    file.save(secret=True)
    return replaced


def _same_peer(path: Path, settings: PeerSettings, *, local: bool) -> PeerSettings:
    """What is in the file now. Raises `SettingsError` unless it is understood, and is that of this peer."""
    way_out = "correct the file, or remove it to get a new one"
    try:
        old = read_settings(path)
    except SettingsError as error:
        raise SettingsError(f"{error}; {way_out}") from error
    if (old.cluster, old.name) != (settings.cluster, settings.name):
        whose = old.name if old.cluster == settings.cluster else "another cluster"
        raise SettingsError(f"{path}: this is a file of {whose}; {way_out}")
    if local and old.directory != Path(os.path.realpath(settings.directory)):
        raise SettingsError(
            f'{path}: data: must be "{settings.name}" for `shardkv up`; make {settings.directory} a link to {old.directory}'
        )
    return old


def _under(path: Path, base: Path) -> str:
    """Relative to `base` if it is in there."""
    return str(path.relative_to(base) if path.is_relative_to(base) else path)


# --- cluster.toml ----------------------------------------------------------------------------------------------------


def new_token(encrypt: bool | None = None) -> Token:
    """A random one."""
    return Token(secrets.token_bytes(TOKEN_BYTES), encrypt)


def _variables_token() -> Token | None:
    try:
        return Token.parse(text) if (text := os.environ.get("SHARDKV_TOKEN")) else None
    except ValueError as error:
        raise SettingsError(f"SHARDKV_TOKEN: {error}") from None


def operators_token() -> Token:
    """For a new cluster: the one in SHARDKV_TOKEN, else a random one. Raises `SettingsError` for a text that is none.
    Whether there is TLS is the new cluster's matter."""
    return replace(_variables_token() or new_token(), encrypt=None)


_shared: set[bytes] = set()
"""The tokens that this process has put into SHARDKV_TOKEN itself."""


def share_token() -> None:
    """Give all clusters that this process and its children make from now on the same operator's token, so that a client of
    them need not be told which one it is."""
    if not os.environ.get("SHARDKV_TOKEN"):
        token = new_token()
        _shared.add(token.secret)
        os.environ["SHARDKV_TOKEN"] = token.text


@dataclass(frozen=True)
class GroupSpec:
    """The peers of a group: their addresses and incarnations, in order of their numbers."""

    addresses: tuple[str, ...]
    incarnations: tuple[int, ...]
    created: bool = False
    active: bool = True
    numbers: tuple[int, ...] = ()
    """Their numbers. Empty means 0, 1 and so on."""

    def __post_init__(self) -> None:
        if self.numbers == tuple(range(len(self.addresses))):
            object.__setattr__(self, "numbers", ())

    @property
    def peers(self) -> tuple[int, ...]:
        """The numbers of the peers."""
        return self.numbers or tuple(range(len(self.addresses)))

    @property
    def address_by_peer(self) -> dict[int, str]:
        """The address of each."""
        return dict(zip(self.peers, self.addresses, strict=True))

    @property
    def incarnation_by_peer(self) -> dict[int, int]:
        """The incarnation of each."""
        return dict(zip(self.peers, self.incarnations, strict=True))

    def with_incarnation(self, peer: int, incarnation: int) -> GroupSpec:
        """A copy in which this peer, if it is there, has another disk."""
        known = self.incarnation_by_peer
        return replace(self, incarnations=tuple(incarnation if one == peer else known[one] for one in self.peers))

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
    and the next groups begin 10 ports later. So peers from number 10 on get none."""
    source: str = ""
    """Names the keys that the cluster begins with (`shardkv.tools.cluster.old_keys`). "" if it begins
    empty, or has them all."""
    secret: Token | None = field(default_factory=new_token)
    """What the peers prove to each other; None where only commands are run."""
    token: Token | None = field(default_factory=operators_token)
    """The operator's."""
    token_is_own: bool = field(default=True, compare=False)
    """False if this user has no `admin.token`. Then `token` is the one in SHARDKV_TOKEN, and is only for calls."""

    @property
    def controllers(self) -> tuple[str, ...]:
        """The addresses of the controllers."""
        return self.groups[0].addresses

    def names(self, gid: int | None = None) -> list[str]:
        """The names of all peers, or of the peers of one group, in order."""
        gids = sorted(self.groups) if gid is None else [gid]
        return [peer_name(g, number) for g in gids for number in self.groups[g].peers]

    def with_group(self, gid: int, group: GroupSpec) -> Manifest:
        """A copy in which this group is added or replaced."""
        return replace(self, groups=dict(sorted({**self.groups, gid: group}.items())))

    def settings(self, folder: Path, gid: int, peer: int) -> PeerSettings:
        """The settings of one peer, whose data is in `folder`. Raises `SettingsError` if a token is missing."""
        if self.secret is None or self.token is None or not self.token_is_own:
            missing = SECRET_FILE if self.secret is None else TOKEN_FILE
            why = "cannot be read: run this as its owner" if (folder / missing).exists() else "is missing: put it back"
            raise SettingsError(f"{folder / missing} {why}, the peers can't do without")
        group = self.groups[gid]
        peers = {number: parse_address(text) for number, text in group.address_by_peer.items()}
        redis = self.redis + 10 * (gid - 1) + peer
        cert, key = (_if_there(folder, peer_name(gid, peer) + end) for end in (".crt", ".key"))
        return PeerSettings(
            cluster=self.cluster,
            gid=gid,
            peer=peer,
            directory=folder.resolve() / peer_name(gid, peer),
            listen=peers[peer],
            peers=peers,
            incarnations=group.incarnation_by_peer,
            controllers=self.controllers,
            store=self.store,
            shards=self.shards,
            cert=cert,
            key=key,
            lease_reads=self.lease_reads,
            keep_exports=self.keep_exports,
            redis=("127.0.0.1", redis) if self.redis and gid and peer < 10 and redis <= MAX_PORT else None,
            secret=replace(self.secret, ca=_if_there(folder, CA_FILE)),
            admin=self.token.verifier,
        )

    def write_settings(
        self,
        folder: Path,
        gid: int,
        routes: Mapping[str, Mapping[str, str]] | None = None,
        overrule: Container[str] = (),
    ) -> list[str]:
        """Write the files of a group's peers, or bring them up to date. `routes` are by the peers' names.

        Comments stay, and so do all keys that the manifest does not give. Of `OPTIONAL_KEYS`, the operator's own values stay
        too, except those in `overrule`. Returns a line for each other value that was replaced. Raises `SettingsError` for a
        file with a mistake, and leaves it as it is.

        `up` creates the directories itself, so its files name no level, and version 0.1.0 can still read them."""
        replaced = []
        for peer in self.groups[gid].peers:
            settings = self.settings(folder, gid, peer)
            settings = replace(settings, routes=(routes or {}).get(settings.name, {}))
            if self.local:
                settings = replace(settings, level=FIRST_LEVEL)
            replaced += _follow_manifest(settings_file(folder, settings.name), settings, overrule, local=self.local)
        return replaced


def new_cluster_id() -> bytes:
    """A random cluster id."""
    return secrets.token_bytes(CLUSTER_ID_BYTES)


def certificate_files(names: Iterable[str], authority: tuple[bytes, bytes] | None = None) -> dict[str, str]:
    """A new certificate authority, and a certificate for each of these peers. They never expire. Returns the texts of the
    files `ca.crt`, `ca.key`, `NAME.crt` and `NAME.key`. Raises `ImportError` without the package `cryptography`.

    An `authority` that exists is given as the texts of `ca.crt` and `ca.key`. Then only the peers' files are returned, and
    `ValueError` or `TypeError` is raised if it cannot be used."""
    from datetime import datetime

    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    def named(name: str) -> x509.Name:
        return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])

    files = {}
    issuer, ca_key = named(f"shardkv authority {secrets.token_hex(8)}"), ec.generate_private_key(ec.SECP256R1())
    if authority is not None:
        issuer, ca_key = _authority(*authority)
    for name in names if authority else ("ca", *names):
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


def _authority(certificates: bytes, key: bytes) -> tuple[Any, Any]:
    """The name and the key of an authority. While it is being changed, `ca.crt` has two."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    private = load_pem_private_key(key, None)
    for certificate in x509.load_pem_x509_certificates(certificates):
        if certificate.public_key() == private.public_key():
            return certificate.subject, private
    raise ValueError(f"it is not the key of {CA_FILE}")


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
        numbers = table.integers("peers", 0, (1 << 31) - 1) if "peers" in table else tuple(range(len(addresses)))
        if len(numbers) != len(addresses) or list(numbers) != sorted(set(numbers)):
            raise table.wrong("peers", f"must be {len(addresses)} rising numbers, one for each address")
        created, active = table.boolean("created", False), table.boolean("active", True)
        groups[gid] = GroupSpec(addresses, incarnations, created, active, numbers)
        table.end()
    if 0 not in groups:
        raise found.wrong("groups", "group 0, the controllers, is missing")
    own = _token_if_allowed(folder / TOKEN_FILE, os.environ.get("SHARDKV_CA"))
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
        secret=_token_if_allowed(folder / SECRET_FILE),
        token=own or _with_authority(_variables_token(), folder, os.environ.get("SHARDKV_CA")),
        token_is_own=own is not None,
    )
    found.end()
    return manifest


def _if_there(folder: Path, name: str) -> Path | None:
    return folder.resolve() / name if (folder / name).exists() else None


def read_token(path: Path, ca: str | None = None) -> Token | None:
    """The token in a file of a cluster's directory, None if there is no such file. Raises `SettingsError`."""
    if not path.exists():
        return None
    with reading(path):
        return _with_authority(Token.parse(read_text(path, TOKEN_FILE_BYTES)), path.parent, ca)


def _token_if_allowed(path: Path, ca: str | None = None) -> Token | None:
    """As `read_token`, but also None if the file is another user's. Who has a token needs no other secret."""
    try:
        return read_token(path, ca)
    except SettingsError as error:
        if isinstance(error.__cause__, PermissionError):
            return None
        raise


def _with_authority(token: Token | None, folder: Path, ca: str | None) -> Token | None:
    try:
        return token and replace(token, ca=user_path(ca).absolute() if ca else _if_there(folder, CA_FILE))
    except ValueError as error:
        raise SettingsError(f"SHARDKV_CA: {error}") from error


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
    """Store `manifest` as `cluster.toml`, durably, and its tokens if they are not there. Comments in the file stay. Raises
    `SettingsError` if the folder has other data."""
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
                **({"peers": list(group.numbers)} if group.numbers else {}),
                "addresses": list(group.addresses),
                "incarnations": list(group.incarnations),
            }
            for gid, group in sorted(manifest.groups.items())
        },
    }
    if max(manifest.groups, default=0) > MAX_GID:
        raise SettingsError(f"group {max(manifest.groups)}: the number of a group is at most {MAX_GID}")
    is_new = not (folder / MANIFEST_FILE).exists()
    if is_new:
        refuse_other_data(folder)
    file = TomlEdit(folder / MANIFEST_FILE, values)
    for key in {**file.values, **values}:
        file.set(key, values.get(key))
    if is_new:
        ignore_in_git(folder)
    _write_tokens(folder, manifest)
    file.save()


def _write_tokens(folder: Path, manifest: Manifest) -> None:
    if manifest.secret is not None and not (folder / SECRET_FILE).exists():
        write_durably(folder / SECRET_FILE, manifest.secret.text + "\n", secret=True)
    if (token := manifest.token) is not None and manifest.token_is_own and not (folder / TOKEN_FILE).exists():
        write_durably(folder / TOKEN_FILE, token.text + "\n", secret=True)
        if token.secret not in _shared and token.secret.hex() in os.environ.get("SHARDKV_TOKEN", "").lower():
            warn(
                "the token in SHARDKV_TOKEN is now the operator's token of this cluster, and may do everything. If that "
                "was not meant, make the cluster again without the variable"
            )
