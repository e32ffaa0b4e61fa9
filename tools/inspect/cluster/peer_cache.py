"""The peers of one command, and what they have answered. `checks.doubts` adds what is in doubt about them."""

from __future__ import annotations

from functools import cached_property
from pathlib import Path

from shardkv.tools.inspect.cluster.collect_facts import read_disk_facts, short_labels
from shardkv.tools.inspect.cluster.discovery import InspectScope
from shardkv.tools.inspect.cluster.event_log import read_event_log
from shardkv.tools.inspect.cluster.group_history import GroupHistory, count_later_renewals
from shardkv.tools.inspect.cluster.reader_client import Unreadable, ask_each
from shardkv.tools.inspect.cluster.reading_order import ReplicaCoverage, reading_order
from shardkv.tools.inspect.cluster.sibling_peers import PeerWithSiblings, token_names_of
from shardkv.tools.inspect.messages.disk_facts import InspectedDisk
from shardkv.tools.inspect.messages.peer_summary import PeerSummary


class PeerCache:
    """The places of a scope. Each question is asked once, when it is first needed, and of all directories together.

    `heads` has the places that can be read, and `errors` the others. With `cluster`, peers of others are left out.
    """

    def __init__(self, scope: InspectScope, cluster: str | None = None) -> None:
        self.scope = scope
        # First, because a disk is never older than what its log of events says.
        self.words = {place: read_event_log(place) for place in scope.places}
        self.heads: dict[Path, PeerSummary] = {}
        self.errors: dict[Path, Unreadable] = {}
        for place, answer in ask_each("heading", scope.places).items():
            if isinstance(answer, Unreadable):
                self.errors[place] = answer
            elif cluster in (None, answer["cluster"]):
                self.heads[place] = PeerSummary.from_row(answer)
        self.gids = sorted({head.gid for head in self.heads.values()})
        self.agreeing: set[int] = set()
        """The groups of which a question has compared all entries that two disks share, and found them equal."""
        self._groups: dict[int, GroupHistory] = {}

    def places_of(self, gid: int) -> list[Path]:
        """Return the readable places of a group."""
        return [place for place, head in self.heads.items() if head.gid == gid]

    @cached_property
    def disks(self) -> dict[Path, InspectedDisk]:
        """The survey of each readable place."""
        return {disk.place: disk for disk in read_disk_facts(list(self.heads))}

    def group(self, gid: int) -> GroupHistory:
        """Return the history of one of `gids`, with the most up-to-date log first."""
        if gid not in self._groups:
            heads = {place: self.heads[place] for place in self.places_of(gid)}
            order = reading_order(
                {place: ReplicaCoverage(head.last.index, head.last.term) for place, head in heads.items()}
            )
            places = {label: place for place, label in short_labels(order).items()}
            facts = {label: self.disks[place].facts for label, place in places.items()}
            shapes = {label: one.shape for label, one in facts.items() if one and one.shape and not one.running}
            # A running peer is asked as late as possible, and one whose survey has failed may still tell its shape.
            known = shapes if len(shapes) == len(places) else None
            self._groups[gid] = GroupHistory(heads[order[0]].cluster, gid, places, known)
        return self._groups[gid]

    def is_renewed_since(self, place: Path) -> bool:
        """Return whether this is the disk of a controller whose successors have begun a new log."""
        return count_later_renewals(self.heads[place], self.heads.values()) > 0

    @cached_property
    def shards(self) -> int | None:
        """The cluster's number of shards, None if no peer at hand or beside them says it."""
        # A shard group stores the number with its first shard. A controller's heading has it only from a settings file.
        counts = (head.shard_count for head in self.heads.values() if head.gid)
        return next(filter(None, counts), None) or self._any_peer.shards

    @cached_property
    def token_names(self) -> dict[str, str]:
        """The names of tokens by id in hex, from the controllers at hand, or else from those beside the peers."""
        if controllers := self.places_of(0):
            return token_names_of(controllers, self.heads[controllers[0]].cluster)
        return self._any_peer.token_names

    @cached_property
    def _any_peer(self) -> PeerWithSiblings:
        # `max` makes the choice independent of the order of the arguments.
        return PeerWithSiblings(max(self.heads or self.errors))

    def peer(self, place: Path) -> PeerWithSiblings:
        """Return one of the readable peers, with the answers that are known already."""
        return _CachedPeer(place, self)


class _CachedPeer(PeerWithSiblings):
    """A peer that takes from `PeerCache` what it would otherwise ask those beside it."""

    def __init__(self, place: Path, peers: PeerCache) -> None:
        head = peers.heads[place]
        super().__init__(place, peers.group(head.gid))
        self._peers = peers
        if not head.running:
            self.summary = head

    @cached_property
    def shards(self) -> int | None:
        return self._peers.shards

    @cached_property
    def token_names(self) -> dict[str, str]:
        return self._peers.token_names
