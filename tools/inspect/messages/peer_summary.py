"""The summary of a peer, with which the answers that compare peers begin."""

from __future__ import annotations

from dataclasses import dataclass, field

from shardkv.raftlog.types import ZERO_LOG_ID, LogId
from shardkv.tools.inspect.messages.commit_proof import LogShape
from shardkv.tools.inspect.messages.json_lines import from_json
from shardkv.tools.inspect.text.fixed_phrases import CUSTOM_STATE_MACHINE_NOTE
from shardkv.tools.inspect.text.formatting import Row


@dataclass(frozen=True, kw_only=True)
class PeerSummary:
    """A peer's identity, and the positions that its log and its state have reached. A kvsrv has no log, so its
    positions are zero.

    `without_state` says why state/ cannot be used; `applied` is zero then. `membership` are the voters as of `applied`,
    and `voters` those as of `base`, each as [peer, incarnation]. `intent` is a snapshot that is being installed. Only
    the verb "heading" gives `shard_count`, and only "trace" and "skim" give `shape` and `voters`.
    """

    name: str
    directory: str
    cluster: str
    gid: int
    peer: int
    incarnation: int = 0
    running: bool = False
    store: str = "kvraft"
    term: int = 0
    commit: int = 0
    base: LogId = ZERO_LOG_ID
    first: LogId | None = None
    last: LogId = ZERO_LOG_ID
    applied: LogId = ZERO_LOG_ID
    intent: LogId | None = None
    without_state: str = ""
    membership: list[list[int]] = field(default_factory=list)
    voters: list[list[int]] = field(default_factory=list)
    shard_count: int | None = None
    shape: LogShape | None = None
    vote: int | None = None

    @staticmethod
    def from_row(row: Row) -> PeerSummary:
        """Build a summary from the object of `peer_info.peer_summary`."""
        return from_json(PeerSummary, {key: value for key, value in row.items() if value is not None})

    @property
    def durable_commit(self) -> int:
        """The last index that the peer has stored as committed."""
        return max(self.commit, self.applied.index)

    @property
    def has_custom_machine(self) -> bool:
        """Whether the peer runs a user's own state machine."""
        return self.without_state == CUSTOM_STATE_MACHINE_NOTE

    @property
    def is_installing_snapshot(self) -> bool:
        """Whether the peer is halfway through installing a snapshot: it has the new state, but still the old log, whose
        entries may never have been committed."""
        return self.intent == self.applied
