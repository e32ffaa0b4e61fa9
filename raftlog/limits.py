"""The limits of a node. Those of the Raft core are in `shardkv.raftlog.config`."""

from __future__ import annotations

from dataclasses import dataclass

FLUSH_THRESHOLD_BYTES = 4 << 20
"""A flush starts when the effects in memory take more than this."""


@dataclass(frozen=True, slots=True)
class NodeLimits:
    """When a node batches, flushes and compacts. Sizes in bytes, times in seconds."""

    batch_operations: int = 64
    """An entry ends when it has at least this many operations, each counted with its `StateMachine.weight`. With 1,
    each operation gets its own entry, as in the labs."""
    batch_bytes: int = 256 << 10
    """An entry ends before the operation that would take it above this many bytes. A single operation may exceed it."""
    inbox_slice: int = 512
    """The most messages that one turn processes before it does anything else."""
    queue_operations: int = 8192
    """The most submitted operations that may wait. Further ones are refused."""
    queue_bytes: int = 64 << 20
    """If the waiting operations have this many bytes, further ones are refused."""
    log_bytes: int = 16 << 20
    """The log is compacted when it is longer than this."""
    keep_bytes: int = 8 << 20
    """A compaction leaves at least this much, for followers that are a little behind."""
    behind_bytes: int = 8 << 30
    """Compacted entries stay on disk for followers that are further behind, up to this size, and up to the size of the
    state or four times `log_bytes`, whichever is larger. Beyond that a snapshot is cheaper. With 0, only entries that a
    snapshot needs are kept."""
    behind_entries: int = 512
    """The most entries that one turn reads from the disk for a follower."""
    behind_read_bytes: int = 256 << 10
    """A turn stops reading entries from the disk for a follower when it has read this many bytes."""
    flush_bytes: int = FLUSH_THRESHOLD_BYTES
    """A flush starts when the effects in memory take more than this."""
    pending_bytes: int = 32 << 20
    """While the unflushed effects in memory take more than this, nothing is proposed. If a flush is running, nothing is
    applied either. At least `flush_bytes`."""
    apply_s: float = 0.02
    """A turn applies no further entry after this time."""
    flush_idle_s: float = 2.0
    """A flush is due when effects have waited for this time. A key that changes often is written only once
    meanwhile."""
    snapshot_retry_s: float = 0.5
    """A chunk of a snapshot is sent again if there is no reply in this time, and no bytes move to the peer."""
    snapshot_patience_s: float = 10.0
    """A snapshot transfer fails if no reply arrives for this long. Time in which bytes are still flowing to the peer
    does not count."""
    snapshot_age_s: float = 120.0
    """A snapshot transfer that takes longer is reported to the operator, and reported again at this interval."""
    snapshot_reserve_bytes: int = 64 << 20
    """The space that must stay free, in the map and on the disk, while a snapshot is sent or received. The receiver of
    a small snapshot demands less."""
    snapshot_chunks: int = 1
    """A snapshot that would have fewer chunks is cut into about this many. Only tests raise it."""
