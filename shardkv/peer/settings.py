"""Everything that a peer must be told before it starts. `shardkv.tools.cluster.files.peer_file` reads and writes its
file.

Every command that finds a cluster imports this module, so it must stay cheap.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from shardkv.places import lost_disk_advice, lost_majority_advice, peer_name
from shardkv.raftlog.config import DEFAULT_ELECTION_TIMEOUT_MS, DEFAULT_HEARTBEAT_MS, RaftConfig
from shardkv.raftlog.net.access import Token
from shardkv.raftlog.net.address import Address, address_text, parse_address
from shardkv.raftlog.types import HIGHEST_LEVEL, MAX_INCARNATION_DISTANCE, Member, Membership

if TYPE_CHECKING:
    from shardkv.raftlog.limits import NodeLimits
    from shardkv.raftlog.net.tls import Certificate
    from shardkv.store.stamp import Stamp


DEFAULT_UNDO_LOG_BYTES = 128 << 20

BOOTSTRAP_MODES = ("cluster", "group")
"""The values of `PeerSettings.found`. With "cluster", a new shard group also makes the cluster's first
configuration."""


@dataclass(frozen=True, kw_only=True)
class Tuning:
    """Settings for a whole cluster. `Layout`, `Manifest` and `PeerSettings` inherit them, and each has a row in
    `shardkv.tools.cluster.files.setting_table`. Older ones are fields of these classes, because programs give them
    by position."""

    election_timeout_ms: int = DEFAULT_ELECTION_TIMEOUT_MS
    """The shortest election timeout. The longest is twice that."""
    heartbeat_ms: int = DEFAULT_HEARTBEAT_MS
    """The time between two heartbeats of a leader."""
    past_bytes: int = DEFAULT_UNDO_LOG_BYTES
    """How much of its recent past a peer keeps for `shardkv inspect`. With 0 it keeps none."""


@dataclass(frozen=True)
class PeerSettings(Tuning):
    """The settings of one peer."""

    cluster: bytes
    gid: int
    peer: int
    directory: Path
    listen: Address
    peers: Mapping[int, Address]
    """The addresses of its whole group, itself included. `incarnations` has the same keys."""
    incarnations: Mapping[int, int]
    controllers: tuple[str, ...] = ()
    """The addresses of the controllers."""
    _: KW_ONLY
    store: str = "kvraft"
    """Where the controllers keep the configuration: "kvraft" or "kvsrv". Other groups ignore it."""
    shards: int = 12
    secret: Token | None = None
    """The cluster's secret, with which the peers authenticate to each other. None means that everybody may do
    everything. A settings file always has one."""
    admin: bytes = field(default=b"", repr=False)
    """The verifier of the operator's token, if there is one."""
    cert: Path | None = None
    """The file of the peer's TLS certificate."""
    key: Path | None = None
    """The key of `cert`, if it is not in the same file."""
    metrics: Address | None = None
    """Where the peer answers monitors (`shardkv.peer.metrics`)."""
    redis: Address | None = None
    """Where the peer answers Redis' clients (`shardkv.redis.server`)."""
    limits: Mapping[str, int] = field(default_factory=dict)
    """The fields of `ServerLimits` that do not have their defaults."""
    lease_reads: bool = False
    routes: Mapping[str, str] = field(default_factory=dict)
    """Addresses to dial instead of others. The peer still tells others the original addresses."""
    keep_exports: int = 0
    """How many exports the peer keeps."""
    map_bytes: int | None = None
    """The size of the map of each database. None: see `shardkv.store.map_size`."""
    level: int = HIGHEST_LEVEL
    """The level that a new group begins with, the same on all its peers. After that, the level on the disk is used."""
    added: bool = False
    """Whether the peer was added to an existing group. Then it does not form a group, and the group must agree to its
    first disk."""
    found: str = ""
    """What a peer with an empty directory may bootstrap: one of `BOOTSTRAP_MODES`, or "" for nothing
    (`shardkv.tools.cluster.procedures.empty_peer`)."""
    heal: bool = False
    """Whether an empty peer may ask its group to replace it."""
    origins: tuple[int, ...] = ()
    """Only without a settings file: the incarnations with which the group may have begun. Such a peer does not know
    which members were added later, so `incarnations` is only a guess. Each real one is a little above one of these."""

    # These are in no file. They come from the program that runs the peer.
    config: RaftConfig = field(default_factory=RaftConfig)
    """The Raft configuration, before the file's timeouts are applied: see `shardkv.peer.raft_replica.raft_config`."""
    node_limits: NodeLimits | None = None
    """The limits of the Raft node. None: the defaults."""
    failpoints: bool = False
    """Whether a call may set failpoints."""
    view_command: tuple[str, ...] = ()
    """The command that shows the peer's directory to callers (`shardkv.peer.disk_views`). Empty: none."""
    export_command: tuple[str, ...] = ()
    """The command that writes an export (`shardkv.peer.exports`)."""
    settings_folder: Path | None = None
    """The folder of the peer's settings file, for the commands that the peer advises. None: the parent of
    `directory`."""
    has_file: bool = True
    """False if the peer got its settings as options."""

    def lost_disk_advice(self) -> str:
        """Say what the operator can do if this peer's log/ is lost, or the state/ of a kvsrv."""
        folder = (self.settings_folder or self.directory.parent) if self.has_file else None
        if self.is_kvsrv:
            return f"No other peer has the data of a kvsrv, so {lost_majority_advice(self.gid, folder)}"
        return lost_disk_advice(self.name, folder)

    @property
    def name(self) -> str:
        """The peer's name, `server-<gid>-<peer>`."""
        return peer_name(self.gid, self.peer)

    @property
    def incarnation(self) -> int:
        """The incarnation of the peer itself."""
        return self.incarnations[self.peer]

    @property
    def is_kvsrv(self) -> bool:
        """Whether the peer is a single server without Raft."""
        return (self.gid, self.store) == (0, "kvsrv")

    @property
    def membership(self) -> Membership:
        """The members that these settings name. A new group has them as entry 1 of its log."""
        return Membership(tuple(Member(p, self.incarnations[p]) for p in sorted(self.incarnations)), level=self.level)

    @property
    def ancestors(self) -> Membership:
        """The members by whose incarnations a peer without a log recognizes its group."""
        return Membership(tuple(Member(*one) for one in enumerate(self.origins))) if self.origins else self.membership

    def lowest_incarnation(self, peer: int) -> int:
        """Return the lowest incarnation that this member can have."""
        return min(self.origins, default=self.incarnations.get(peer, 0))

    def may_have(self, incarnation: int) -> bool:
        """Return whether the peer's first disk, or a replacement of it, can have this incarnation."""
        return any(0 <= incarnation - first < MAX_INCARNATION_DISTANCE for first in (self.incarnation, *self.origins))

    @property
    def encrypt(self) -> bool | None:
        """Whether callers must use TLS. None: only those on other machines."""
        return False if self.secret is None else self.secret.encrypt

    @property
    def ca(self) -> Path | None:
        """The authority that must have signed the certificates of all peers."""
        return None if self.secret is None else self.secret.ca

    @cached_property
    def certificate(self) -> Certificate | None:
        """`cert`, loaded at the first use. Raises `OSError` and `ValueError` then."""
        if self.cert is None:
            return None
        from shardkv.raftlog.net.tls import Certificate

        return Certificate(self.cert, self.key, self.ca)

    def stamp(self, kind: str) -> Stamp:
        """Return the stamp of one of the peer's databases."""
        from shardkv.store.stamp import Stamp

        return Stamp(kind, self.cluster, self.gid, self.peer, self.incarnation)

    def dialled(self) -> dict[int, Address]:
        """Return the address to dial for each peer of the group, after applying `routes`."""
        return {
            peer: parse_address(self.routes[text]) if (text := address_text(at)) in self.routes else at
            for peer, at in self.peers.items()
        }

    def address_of(self, peer: int) -> str | None:
        """Return the configured address of a peer of the group."""
        found = self.peers.get(peer)
        return None if found is None else address_text(found)
