"""A peer's slow work between turns: deciding when to write effects to state/ (a *flush*), and compacting the log.

**The rule of this module**: the log is compacted only up to a position that has been flushed. So after a crash the log
still has every entry that state/ lacks.

**Compaction has two steps.** First, the log's base moves forward. This saves memory, and the next start reads less.
Second, the old entries are deleted from the disk. The second step waits while another peer still needs them: a live
peer that is behind, or one that is getting a snapshot. Otherwise a slow follower would need the next snapshot as soon
as it had installed the last one. Followers keep these entries too (`Heartbeat.keep_from`), so a new leader can go on
without sending a snapshot.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, Protocol

import trio

from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.journal_lines import COMPACTED_LINE_PREFIX
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.observer import Observer
from shardkv.raftlog.rsm import FLUSH_STATE_STEP, Rsm
from shardkv.raftlog.storage import (
    JournalRecord,
    write_compaction,
)
from shardkv.store.engine import CorruptRecord, Writer
from shardkv.store.failpoints import durable_step_failpoints

COMPACT_LOG_STEP = durable_step_failpoints("compact", "old entries are removed from the log")

BACKGROUND_STEP_INTERVAL_S = 0.05
"""Two steps of the state machine's background work are this many seconds apart, because each step is a synced
commit."""


class _MaintenanceNode(Protocol):
    """What `Maintenance` uses of its node."""

    core: RaftCore
    rsm: Rsm
    log: Writer
    limits: NodeLimits
    clock: Callable[[], float]
    failure: Exception | None

    @property
    def no_space(self) -> bool: ...
    @property
    def snapshot_pin(self) -> int | None: ...
    def wake(self) -> None: ...
    def note(self, name: str) -> None: ...
    def journal_with(self, name: str) -> list[JournalRecord]: ...


class _RangeKeptForLaggingPeers(NamedTuple):
    """The compacted entries `first` to `last`, which stay on disk for peers that are behind."""

    first: int
    last: int
    size_bytes: int


class Maintenance:
    """A node's slow work on the disk: it decides when to flush, and compacts the log, never beyond the last flushed
    entry.

    The attribute `before_compaction` is a hook, called as `before_compaction(index, go)` before each compaction.
    `index` is that of the last flushed entry, and the hook must call `go()` to let the compaction start.
    """

    def __init__(self, node: _MaintenanceNode) -> None:
        self._node = node
        self.before_compaction: Callable[[int, Callable[[], Any]], Any] = lambda applied, go: go()
        self.observer: Observer | None = None
        self.compacting = False
        """Whether a compaction is being written."""
        self.due: float | None = None
        """When the next flush must begin, on the node's clock. None if there is nothing to write."""
        self._flush_began = 0.0
        self._first = self._find_first_stored()
        """The log on disk has no entry below this index."""
        self._kept: deque[_RangeKeptForLaggingPeers] = deque()
        """The compacted entries that are still on disk, oldest first: one range for each compaction."""

    def _find_first_stored(self) -> int:
        """Return the index of the first log entry on the disk. That may be an entry that is already compacted, which an
        earlier run of this peer kept for peers that were behind. The size of such entries is not known after a restart,
        so they will be deleted."""
        with self._node.log.engine.read() as txn:
            try:
                first_row = next(txn.scan("entries"), None)
            except CorruptRecord as error:
                return int.from_bytes(error.key, "big")
        return int.from_bytes(first_row[0], "big") if first_row else self._node.core.state.log.base.index + 1

    def flushing_s(self) -> float:
        """Return for how many seconds the current flush has been running, or 0 if there is none."""
        return 0.0 if self._node.rsm.flushing is None else self._node.clock() - self._flush_began

    def work(self) -> None:
        """Flush if enough effects or time have accumulated, and delete old entries that no peer needs. Each turn ends
        here."""
        node, rsm, limits = self._node, self._node.rsm, self._node.limits
        # Entries at or below the base are on the disk only for peers that were behind.
        if self._first <= node.core.state.log.base.index and not self.compacting:
            self._drop_unneeded_entries()
        # Background work writes without an entry, so the overlay may hold effects although no entry is pending.
        if not (rsm.pending or rsm.background_due or rsm.overlay.size_bytes):
            self.due = None
            return
        now = node.clock()
        if self.due is None:
            self.due = now + limits.flush_idle_s
        # Only flushed entries can be compacted, so a log over its limit calls for a flush too.
        over = node.core.state.log.bytes > limits.log_bytes
        if rsm.overlay.size_bytes > limits.flush_bytes or now >= self.due or (over and rsm.pending):
            # Background work is written with this flush. So it waits while none can begin, or the disk is full.
            if rsm.flushing is None and not rsm.writer.missing_bytes():
                rsm.background_step()
            self._flush()
            self.due = now + (BACKGROUND_STEP_INTERVAL_S if rsm.background_due else limits.flush_idle_s)

    def _flush(self, on_done: Callable[[], Any] = lambda: None) -> bool:
        """Start a flush, and return whether it has started. When it is done, compact the log and call `on_done`."""
        state = self._node.core.state
        # Nothing may be written to a state that is being replaced or is lost, or by a node that has failed.
        if state.installing is not None or state.needs_snapshot or self._node.failure is not None:
            return False

        def done() -> None:
            if self.observer is not None:
                self.observer.committed(FLUSH_STATE_STEP)
            self.compact()
            self._node.wake()
            on_done()

        if started := self._node.rsm.flush(done):
            self._flush_began = self._node.clock()
            if self.observer is not None:
                self.observer.flushing()
        return started

    async def wait_until_flushed(self) -> None:
        """Wait until all entries that are applied now are flushed."""
        rsm = self._node.rsm
        wanted = rsm.applied.index
        while rsm.flushed.index < wanted:
            event = trio.Event()
            if self._flush(event.set):
                await event.wait()
            else:
                await trio.sleep(0.01)

    # --- the log -------------------------------------------------------------------------------------------------

    def compact(self) -> None:
        """Start a compaction if the log is longer than its limit. Only flushed entries are removed."""
        node, limits = self._node, self._node.limits
        log = node.core.state.log
        if self.compacting or log.bytes <= limits.log_bytes or node.core.state.installing is not None:
            return
        index = node.rsm.flushed.index
        while index > log.base.index and log.bytes_between(index, log.last.index) < limits.keep_bytes:
            index -= max((index - log.base.index) // 2, 1)
        if index <= log.base.index:
            return
        self._kept.append(
            _RangeKeptForLaggingPeers(log.base.index + 1, index, log.bytes_between(log.base.index, index))
        )
        self.compacting = True
        self.before_compaction(node.rsm.flushed.index, partial(self._write, index))

    def compact_to(self, index: int) -> bool:
        """Take one step towards compacting the log up to and including the entry `index`, even if the log is below its
        size limit. The steps are to store the state machine's data as of that entry, and then to delete the entries.

        Return True if the entries are gone from the disk. Otherwise the caller must call again later. No entries are
        kept for peers that are behind.
        """
        node, state = self._node, self._node.core.state
        if self._first > index:
            return True
        base, pin = max(index, state.log.base.index), node.snapshot_pin
        if self.compacting or state.installing is not None or state.needs_snapshot or node.rsm.applied.index < base:
            return False
        if node.rsm.flushed.index < base:
            self._flush()
        elif pin is None or pin >= base:
            self._kept.clear()
            self.compacting = True
            self.before_compaction(node.rsm.flushed.index, partial(self._write, base))
        return False

    def _drop_unneeded_entries(self) -> None:
        """Delete compacted entries that were kept on disk for peers that were behind, if no peer needs them any more.
        Each call deletes a bounded number."""
        node, state = self._node, self._node.core.state
        base = state.log.base.index
        oldest = self._kept[0].last if self._kept else base
        # Entries below `first_stored` are given up already, but the last transaction may not have deleted them all.
        left = self._first < state.first_stored
        # Other entries go when no peer needs the oldest kept range. An installation deletes them all by itself.
        if state.installing is None and (left or node.core.keep_from(node.clock()) > oldest):
            self.compacting = True
            self._write(base)

    def _write(self, index: int) -> None:
        """Start the database transaction of a compaction: it lets the log begin after `index`, and deletes the earlier
        entries that no other peer still needs. Each transaction deletes a bounded number."""
        node = self._node
        log = node.core.state.log
        base, membership = log.id_at(index), log.membership_at(index)
        first = self._keep_from(index)
        node.core.deleting_below(first)
        while self._kept and self._kept[0].last < first:
            self._kept.popleft()

        def compacted(whole: bool) -> None:
            self.compacting = False
            if whole:
                self._first = first
            # The base stays if this has only deleted kept entries, or if a snapshot has moved it further.
            if node.core.state.log.base.index < base.index:
                node.core.compacted(base, first)
            if self.observer is not None:
                self.observer.committed(COMPACT_LOG_STEP)
            self.compact()  # a flush may have ended meanwhile, and an idle group has no later one
            node.wake()

        journal = self._journal_of_compaction(index) if index > log.base.index else []
        job = partial(write_compaction, base=base, membership=membership, first=first, journal=journal)
        node.log.submit(job, compacted, COMPACT_LOG_STEP)

    def _journal_of_compaction(self, index: int) -> list[JournalRecord]:
        """Return the journal lines that a compaction up to `index` writes: the waiting ones, and then its own.

        If the peer's term or vote is not durable yet, the unwritten lines might mention it too early. The result is
        then empty, and all lines are written later, with the term and vote.
        """
        if self._node.core.state.durability.hard_durable:
            return self._node.journal_with(f"{COMPACTED_LINE_PREFIX}{index}")
        self._node.note(f"{COMPACTED_LINE_PREFIX}{index}")
        return []

    def _keep_from(self, index: int) -> int:
        """Return the index of the first entry that stays on the disk, for peers that are behind, if the log is
        compacted up to `index`. Entries after a snapshot that is being sent always stay, because the snapshot would be
        useless without them."""
        node = self._node
        first, needed = index + 1, node.core.keep_from(node.clock())
        if needed > index:
            return first
        pin = node.snapshot_pin
        size, most = 0, self._max_kept_bytes()
        for part in reversed(self._kept):
            size += part.size_bytes
            if part.last < needed or (size > most and (pin is None or part.last < pin)):
                break
            first = part.first
        return first

    def _max_kept_bytes(self) -> int:
        """Return how many bytes of compacted entries may stay on the disk for peers that are behind. They never take
        more space than is left free."""
        node, limits = self._node, self._node.limits
        if node.no_space or not limits.behind_bytes:
            return 0
        kept = sum(part.size_bytes for part in self._kept)
        worth = max(4 * limits.log_bytes, node.rsm.writer.engine.info().used_bytes)
        return min(limits.behind_bytes, worth, (kept + node.log.engine.info().writable_bytes) // 2)

    def damaged(self, index: int) -> None:
        """Handle a compacted entry that was kept on disk but cannot be read: delete the entry `index` and all before
        it. A peer that needs them gets a snapshot."""
        core, base = self._node.core, self._node.core.state.log.base.index
        while self._kept and self._kept[0].first <= index:
            self._kept.popleft()
        core.deleting_below(self._kept[0].first if self._kept else base + 1)
        if not self.compacting and core.state.installing is None:
            self.compacting = True
            self._write(base)

    def forget(self) -> None:
        """Forget which compacted entries were kept on disk, because a snapshot has replaced the log."""
        self._kept.clear()
        self._first = self._node.core.state.log.base.index + 1
