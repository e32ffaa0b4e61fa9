"""What a command knows about a cluster before it contacts any peer. `get` and `put` need nothing more, so this module
has few imports."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from shardkv.places import Contacts
from shardkv.raftlog.net.access import Token
from shardkv.tools.cluster.files.manifest import Manifest


@dataclass(frozen=True)
class KnownPeers:
    """Where the search for a cluster's peers begins."""

    seeds: Sequence[str] = ()
    """Addresses of any peers, as in `--connect`."""
    listed: Mapping[int, Mapping[int, str]] = field(default_factory=dict)
    """The addresses in a file, as {gid: {peer: address}}."""
    cluster: bytes = b""
    """The cluster's id; empty if it is not known."""
    token: Token | None = None
    retired: frozenset[int] = frozenset()
    """The groups that were removed or given up."""
    local: bool = False
    """Whether `shardkv up` runs the cluster. Then the file is never out of date."""
    pids: Mapping[str, int | None] = field(default_factory=dict)
    """The process id of each peer that `shardkv up` runs here, by name. It is None for a peer that is not running."""
    paused: frozenset[str] = frozenset()
    """The addresses of paused processes. Asking them would only use up the timeout."""
    elsewhere: frozenset[str] = frozenset()
    """The addresses of peers that run from another copy of the directory. Those of this copy are dead."""

    @classmethod
    def of(cls, manifest: Manifest) -> KnownPeers:
        """Create the known peers from a manifest (`cluster.toml`), with the operator's token."""
        listed = {gid: group.address_by_peer for gid, group in sorted(manifest.groups.items())}
        retired = frozenset(gid for gid, group in manifest.groups.items() if not group.active)
        return cls((), listed, manifest.cluster, manifest.token, retired, manifest.local)

    @property
    def contacts(self) -> tuple[str, ...]:
        """The addresses from which a client finds the controllers. Retired groups are left out: they may point to old
        controllers."""
        contacts = Contacts(self.seeds or self.listed[0].values())
        gids = sorted(self.listed.keys() - self.retired - {0})
        contacts.others = [(gid, address) for gid in gids for address in self.listed[gid].values()]
        return tuple(contacts) if self.local else contacts
