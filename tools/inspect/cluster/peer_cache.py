"""A cache of the peers' answers for the duration of one command. `checks.doubts` extends it with the reasons to doubt
those answers."""

from __future__ import annotations

from functools import cached_property
from pathlib import Path

from shardkv.tools.common.failure import EXIT_UNREACHABLE
from shardkv.tools.inspect.cluster.collect_facts import read_disk_facts, short_labels
from shardkv.tools.inspect.cluster.discovery import InspectScope
from shardkv.tools.inspect.cluster.event_log import read_event_log
from shardkv.tools.inspect.cluster.group_history import GroupHistory, count_later_controller_renewals
from shardkv.tools.inspect.cluster.reader_client import Unreadable, ask_each
from shardkv.tools.inspect.cluster.reading_order import ReplicaCoverage, reading_order
from shardkv.tools.inspect.cluster.sibling_peers import PeerWithSiblings, token_names_of
from shardkv.tools.inspect.messages.disk_facts import InspectedDisk
from shardkv.tools.inspect.messages.peer_summary import PeerSummary
from shardkv.tools.inspect.text.fixed_phrases import CUSTOM_STATE_MACHINE_NOTE


class PeerCache:
    """The cached answers of the peers in `scope`. Each query is sent once, when it is first needed, to all directories
    together.

    `heads` has the summary of each peer that can be read, and `errors` the error of each other peer. With `cluster`,
    peers of other clusters are left out.
    """

    def __init__(self, scope: InspectScope, cluster: str | None = None) -> None:
        self.scope = scope
        # First, because a disk is never older than what its log of events says.
        self.event_logs = {place: read_event_log(place) for place in scope.places}
        self.heads: dict[Path, PeerSummary] = {}
        self.errors: dict[Path, Unreadable] = {}
        for place, answer in ask_each("heading", scope.places).items():
            if isinstance(answer, Unreadable):
                self.errors[place] = answer
            elif cluster in (None, answer["cluster"]):
                self.heads[place] = PeerSummary.from_row(answer)
        self.gids = sorted({head.gid for head in self.heads.values()})
        self.agreeing: set[int] = set()
        """The groups whose disks a query has already compared in all shared entries, and found equal."""
        self._groups: dict[int, GroupHistory] = {}

    def refuse_custom_machine(self) -> None:
        """Raise `Unreadable` if a peer runs a user's own state machine, which has no keys to ask about."""
        for place, head in self.heads.items():
            if head.has_custom_machine:
                raise Unreadable(place, CUSTOM_STATE_MACHINE_NOTE, EXIT_UNREACHABLE)

    def places_of(self, gid: int) -> list[Path]:
        """Return the readable places of a group."""
        return [place for place, head in self.heads.items() if head.gid == gid]

    @cached_property
    def disks(self) -> dict[Path, InspectedDisk]:
        """The facts of each readable peer, by place. The disks are not verified."""
        return {disk.place: disk for disk in read_disk_facts(list(self.heads))}

    def group(self, gid: int) -> GroupHistory:
        """Return the history of group `gid`, which must be in `gids`. Its most up-to-date log comes first."""
        if gid not in self._groups:
            heads = {place: self.heads[place] for place in self.places_of(gid)}
            order = reading_order(
                {place: ReplicaCoverage(head.last.index, head.last.term) for place, head in heads.items()}
            )
            places = {label: place for place, label in short_labels(order).items()}
            facts = {label: self.disks[place].facts for label, place in places.items()}
            shapes = {label: one.shape for label, one in facts.items() if one and one.shape and not one.running}
            # A running peer is asked as late as possible, and one whose survey has failed may still report its shape.
            known = shapes if len(shapes) == len(places) else None
            self._groups[gid] = GroupHistory(heads[order[0]].cluster, gid, places, known)
        return self._groups[gid]

    def is_renewed_since(self, place: Path) -> bool:
        """Return whether `place` holds a controller's disk from before a renewal, after which the new controllers began
        a new log."""
        return count_later_controller_renewals(self.heads[place], self.heads.values()) > 0

    @cached_property
    def shards(self) -> int | None:
        """The cluster's number of shards, or None if neither the given peers nor their sibling directories record
        it."""
        # A shard group stores the number with its first shard. A controller's heading has it only from a settings file.
        counts = (head.shard_count for head in self.heads.values() if head.gid)
        return next(filter(None, counts), None) or self._any_peer.shards

    @cached_property
    def token_names(self) -> dict[str, str]:
        """The names of the tokens by id in hex, from the given controllers, or else from the controllers in sibling
        directories."""
        if controllers := self.places_of(0):
            return token_names_of(controllers, self.heads[controllers[0]].cluster)
        return self._any_peer.token_names

    @cached_property
    def _any_peer(self) -> PeerWithSiblings:
        # `max` makes the choice independent of the order of the arguments.
        return PeerWithSiblings(max(self.heads or self.errors))

    def peer(self, place: Path) -> PeerWithSiblings:
        """Return a `PeerWithSiblings` for the readable peer at `place` that reuses this cache's answers."""
        return _CacheBackedPeer(place, self)


class _CacheBackedPeer(PeerWithSiblings):
    """A `PeerWithSiblings` that takes its answers from a `PeerCache` instead of querying the sibling directories."""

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
