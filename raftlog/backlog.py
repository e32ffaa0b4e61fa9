"""The queue of committed entries that are not applied yet.

One turn of the node applies only some of them, so that the peer goes on sending and answering heartbeats, however much
work its clients have requested.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.rsm import Rsm
from shardkv.raftlog.types import Entry

LONG_APPLY_BACKLOG_BYTES, LONG_APPLY_BACKLOG_AGE_S = 8 << 20, 1.0
"""A backlog is long if it has more than `LONG_APPLY_BACKLOG_BYTES` bytes, or has not been empty for more than
`LONG_APPLY_BACKLOG_AGE_S` seconds."""


class _BacklogNode(Protocol):
    """What `ApplyBacklog` uses of its node."""

    core: RaftCore
    rsm: Rsm
    limits: NodeLimits
    clock: Callable[[], float]


class ApplyBacklog:
    """The committed entries that are not applied yet. Each turn applies as many whole entries as it has time for."""

    def __init__(self, node: _BacklogNode) -> None:
        self._node = node
        self.entries: deque[Entry] = deque()
        self._since = 0.0
        """When the queue was last empty."""
        self._until: float | None = None
        """When the current turn stops applying entries. None until it has begun its first one."""

    def begin_turn(self) -> None:
        """Renew the allowance of time for applying entries."""
        self._until = None

    def is_full(self) -> bool:
        """Return whether the unflushed effects take more memory than `pending_bytes`."""
        return self._node.rsm.overlay.size_bytes > self._node.limits.pending_bytes

    @property
    def has_work(self) -> bool:
        """Whether an entry can be applied now: one is waiting, and it need not wait for a running flush to free
        memory."""
        return bool(self.entries) and not (self._node.rsm.flushing is not None and self.is_full())

    def add(self, committed: Sequence[Entry]) -> None:
        """Queue newly committed entries, to be applied in order."""
        if not self.entries:
            self._since = self._node.clock()
        self.entries += committed

    def is_long(self) -> bool:
        """Return whether so many entries wait to be applied, or have waited so long, that a follower must take no new
        ones.

        Otherwise its backlog could grow without end. Its log would also look complete, so it could become a leader that
        serves nothing for a long time.
        """
        node = self._node
        if not self.entries:
            return False
        size = node.core.state.log.bytes_between(node.rsm.applied.index, self.entries[-1].id.index)
        return size > LONG_APPLY_BACKLOG_BYTES or node.clock() - self._since > LONG_APPLY_BACKLOG_AGE_S

    def apply_some(self) -> bool:
        """Apply as many waiting entries as this turn has time for. Return True if any was applied."""
        node, before = self._node, len(self.entries)
        while self.has_work and (self._until is None or node.clock() < self._until):
            if self._until is None:
                self._until = node.clock() + node.limits.apply_s
            node.rsm.apply((self.entries.popleft(),), node.core.state.log.membership_at)
        return len(self.entries) < before
