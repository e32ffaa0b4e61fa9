"""The replicated state machine: it applies committed entries to a peer's state, and then shortens the log.

`Rsm` applies committed entries in order and replies to the clients that wait for them. The effects of an entry stay
in memory at first (`shardkv.store.overlay`). They are written to state/ later, many at a time. A client does not wait
for that: a majority has the entry on disk.

`Backlog` has the committed entries that are not applied yet. One turn applies only some of them, so that the peer goes on
sending and answering heartbeats, however much work its clients have ordered.

`Maintenance` does a peer's slow work between turns. It decides when effects are written to state/ (a *flush*), and it
compacts the log.

**The rule of this module**: effects and the position that they belong to (`applied`) are written in one transaction,
and the log is compacted only up to a position that has been flushed. So after a crash the log still has every entry
that state/ lacks.

**Waiting clients.** A proposed operation knows its position, a term and an index. If the entry that is committed at
this index has the same term, the operation was applied. If it has another term, the operation was certainly not
applied. In all other cases its outcome is unknown: the entry was truncated, a snapshot replaced the log, or the peer
stops.

**Compaction has two steps.** First, the log begins later. This saves memory, and the next start reads less. Second,
the old entries are deleted from the disk. The second step waits while another peer still needs them: a live peer that
is behind, or one that is getting a snapshot. Otherwise a slow follower would need the next snapshot as soon as it had
installed the last one. Followers keep these entries too (`Heartbeat.keep_from`), so a new leader can go on without
sending a snapshot.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol

import trio

from shardkv.raftlog.codec import CodecError, dumps
from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.hooks import hooks_of
from shardkv.raftlog.journal_lines import COMPACTED
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.machine import (
    Applied,
    AppliedAt,
    NotTaken,
    Operation,
    OperationOutcome,
    StateMachine,
    Unknown,
    decode_operations,
)
from shardkv.raftlog.observer import Observer
from shardkv.raftlog.sessions import SESSIONS_MAX, Sessions
from shardkv.raftlog.storage import (
    JournalRecord,
    SlotEngine,
    check_level,
    read_applied,
    read_slot,
    read_time,
    write_applied,
    write_compaction,
    write_time,
)
from shardkv.raftlog.types import Entry, EntryKind, LogId, Membership
from shardkv.store.engine import CorruptRecord, ReadTxn, Writer, WriteTxn
from shardkv.store.failpoints import durable_step
from shardkv.store.overlay import Layers, Overlay

FLUSH = durable_step("flush", "applied entries are written to state/")

EVERY = 256
"""Peers compare the hashes of their states at each log index that is a multiple of this number."""
BACKGROUND_ROWS = 1024
"""One step of the state machine's background work, such as deleting garbage, changes at most this many rows."""

BAD_ENTRY = dumps([255, "undecodable entry"])
"""The reply to an entry that cannot be decoded. No version of this program proposes such an entry."""


@dataclass(frozen=True, slots=True)
class Waiter:
    """The operations of an entry that this peer has proposed in `term`, each with the callback for its outcome."""

    term: int
    operations: Sequence[Operation]
    done: Sequence[Callable[[OperationOutcome], Any]]


REPEATS_KEPT = 8
"""At most this many requests wait for the same operation. If another one comes, the oldest is told that the outcome is
unknown."""
REPEATS_BYTES = 8 << 20
"""All repeated requests that wait may hold this many bytes together; each has its own copy of the command. Beyond that, a
new repeat makes the oldest request for its operation end with an unknown outcome."""


def _retry_key(operation: Operation) -> tuple[str, bytes]:
    """Return a dictionary key that is equal for an operation and a client's retries of it. The client's id and sequence
    numbers go into the key as text. Python's hash of an integer is predictable, so a client could otherwise slow the
    dictionary down with many keys of one hash."""
    return f"{operation.client} {operation.seq} {operation.acked_below} {operation.as_of}", operation.command


class InFlightOperations:
    """The operations under way, for which a client's retry can wait instead of being added to the log again.

    Otherwise a group whose replies come after its clients' timeouts would stay that slow for ever. It is used only for
    operations with a session, and for idempotent ones. Other operations are never joined, because two equal ones are two
    writes.
    """

    def __init__(self) -> None:
        self._waiting: dict[tuple[str, bytes], list[Callable[[OperationOutcome], Any]]] = {}
        self._bytes = 0

    def expect(
        self, operation: Operation, done: Callable[[OperationOutcome], Any]
    ) -> Callable[[OperationOutcome], Any]:
        """Register an operation that is about to be proposed, so that its retries can wait for it. Return the callback to
        use in place of `done`, which passes the outcome to `done` and to all retries."""
        key = _retry_key(operation)
        self._waiting[key] = [done]

        def tell_all(outcome: OperationOutcome) -> None:
            waiting = self._waiting.pop(key)
            self._bytes -= (len(waiting) - 1) * len(operation.command)
            for each in waiting:
                each(outcome)

        return tell_all

    def join(self, operation: Operation, done: Callable[[OperationOutcome], Any]) -> bool:
        """Return whether the same operation is already under way. If so, `done` will be called with its outcome, and the
        caller must not propose it again."""
        waiting = self._waiting.get(_retry_key(operation)) if self._waiting else None
        if waiting is None:
            return False
        waiting.append(done)
        if len(waiting) > REPEATS_KEPT or self._bytes + len(operation.command) > REPEATS_BYTES:
            waiting.pop(0)(Unknown("the operation was sent again since"))
        else:
            self._bytes += len(operation.command)
        return True


class Rsm:
    """A peer's replicated state machine. It applies committed entries, answers the waiting clients, and flushes the
    effects. All calls come from the event loop's thread."""

    def __init__(self, machine: StateMachine, writer: Writer, *, sessions_max: int = SESSIONS_MAX) -> None:
        """Open the state of `machine` in the database of `writer`. `sessions_max` limits the number of client sessions; it
        must be the same on all peers for the whole life of the group, and only simulations change it."""
        self.sessions_max = sessions_max
        self.machine = machine
        self.writer = writer
        self.waiters: dict[int, Waiter] = {}
        self.repeats = InFlightOperations()
        self.flushing: LogId | None = None
        """The position that the running flush will make durable. None if there is no flush."""
        self.background_due = True
        """Whether the state machine may have background work, such as deleting garbage."""
        self.on_state_hash: Callable[[LogId, bytes], None] | None = None
        """Called with the position and the state's hash wherever peers compare them (`shardkv.raftlog.integrity`)."""
        self.on_applied: Callable[[], None] | None = None
        """Called after each entry. A test's audit of a restart waits with it for the end of the replay."""
        self.record_flush: Callable[[ReadTxn, Sequence[Entry], Layers, Callable[[], None]], None] | None = None
        """A hook that keeps a record of each flush, called inside its transaction on the writer's thread. It gets the state
        before the flush, the entries applied since, their effects, and the function that writes these, which it must
        call."""
        self.make_room: Callable[[int], None] = lambda size_bytes: None
        """Called with the size of an offered snapshot. It deletes the records of flushes if the disk cannot hold both."""
        self._open()

    def _open(self) -> None:
        with self.writer.engine.read() as txn:
            self.slot = read_slot(txn)
            self.applied, self.membership, _ = read_applied(txn)
            self.time_ms = read_time(txn)
            """The group's time at `applied`."""
        self.flushed = self.applied
        self._unrecorded: list[Entry] = []
        self.live = SlotEngine(self.writer.engine, self.machine.tables, self.slot)
        self.overlay = Overlay(self.live)
        self._sessions = Sessions(self.machine, self.overlay, sessions_max=self.sessions_max)

    @property
    def view(self) -> ReadTxn:
        """A read-only view of the state, including the effects that are not flushed yet."""
        return self._settled_overlay()

    def _settled_overlay(self) -> Overlay:
        self._sessions.settle()
        return self.overlay

    def state_hash(self) -> bytes:
        """Return the hash of the current state, by which peers check that their states are equal."""
        return self.machine.state_hash(self._settled_overlay())

    # --- applying ------------------------------------------------------------------------------------------------

    def add_waiter(
        self, at: LogId, operations: Sequence[Operation], done: Sequence[Callable[[OperationOutcome], Any]]
    ) -> None:
        """Remember the operations of the entry that was proposed at position `at`, and the callback of each, so that they
        get their outcome when an entry is applied there."""
        self.waiters[at.index] = Waiter(at.term, operations, done)

    def apply(self, entries: Sequence[Entry], membership_at: Callable[[int], Membership]) -> None:
        """Apply committed entries to the state machine in order, and call the callbacks that wait for them.
        `membership_at(index)` returns the membership at a log index. Raises `UnknownLevel` if an entry needs a newer
        program."""
        for entry in entries:
            assert entry.id.index == self.applied.index + 1, f"applying {entry.id} after {self.applied}"
            check_level(entry)
            # An entry of another term at this index is another leader's, and the waiting operations were not applied.
            waiter = self.waiters.pop(entry.id.index, None)
            ours = waiter if waiter is not None and waiter.term == entry.id.term else None
            if entry.kind is EntryKind.COMMAND:
                # The state machine's time never runs backwards, whatever time the entry has.
                self.time_ms = max(self.time_ms, entry.time_ms)
                # The record of a flush needs the values that commands have replaced.
                self.overlay.remembers_old = self.record_flush is not None
                replies = self._apply_command(entry, ours)
                self.overlay.remembers_old = False
            else:
                replies = []
            if entry.kind is EntryKind.MEMBERSHIP:
                self.membership = membership_at(entry.id.index)
            self.applied = entry.id
            if self.record_flush is not None:
                self._unrecorded.append(entry)
            if self.on_applied is not None:
                self.on_applied()
            # All peers hash at the same indexes, so that they can compare their states.
            if entry.id.index % EVERY == 0 and self.on_state_hash is not None:
                self.on_state_hash(entry.id, self.state_hash())
            if ours is not None:
                for done, reply in zip(ours.done, replies, strict=True):
                    done(Applied(reply, entry.id))
            elif waiter is not None:
                for done in waiter.done:
                    done(NotTaken(f"another entry, of term {entry.id.term}, is committed at {entry.id.index}"))

    def _apply_command(self, entry: Entry, ours: Waiter | None) -> list[bytes]:
        if ours is not None:
            operations = ours.operations  # this peer has encoded them, and saves the time to decode them
        else:
            try:
                operations = decode_operations(entry.data)
            except CodecError:
                return [BAD_ENTRY]  # an exception would end every peer, again at each start
        at = AppliedAt(entry.id, self.time_ms, entry.level)
        return [self._sessions.apply(operation, at) for operation in operations]

    def fail_waiters(self, first: int, why: str) -> None:
        """Give the outcome `Unknown(why)` to every operation that waits at the index `first` or later."""
        for index in sorted(i for i in self.waiters if i >= first):
            for done in self.waiters.pop(index).done:
                done(Unknown(why))

    # --- flushing ------------------------------------------------------------------------------------------------

    @property
    def pending(self) -> bool:
        """Whether applied entries wait for a flush, and none is under way."""
        return self.applied != self.flushed and self.flushing is None

    def background_step(self) -> bool:
        """Do one bounded step of the state machine's background work, such as deleting garbage. Return True if there is
        more to do."""
        self.background_due = self.machine.background(self._settled_overlay(), BACKGROUND_ROWS)
        return self.background_due

    def flush(self, on_done: Callable[[], Any]) -> bool:
        """Start a flush, which also stores the last applied position, and call `on_done` when it is durable.

        Return False if there is nothing to write, or if a flush is under way.
        """
        if self.flushing is not None or (self.applied == self.flushed and not self.overlay.size_bytes):
            return False
        write = self._settled_overlay().freeze()
        applied, membership, state_hash = self.applied, self.membership, self.state_hash()
        time_ms = self.time_ms
        live, overlay = self.live, self.overlay
        self.flushing = applied
        record, entries, changes = self.record_flush, self._unrecorded, overlay.frozen
        self._unrecorded = []

        def store(txn: WriteTxn) -> None:
            write(live.on(txn))
            write_applied(txn, applied, membership, state_hash)
            write_time(txn, time_ms)

        def job(txn: WriteTxn) -> None:
            if record is None:
                store(txn)
            else:
                record(live.on(txn), entries, changes, partial(store, txn))

        def done(_: None) -> None:
            if overlay is not self.overlay:
                return  # a snapshot has replaced this state
            self.overlay.flushed()
            self.flushing, self.flushed = None, applied
            if self.on_state_hash is not None:
                self.on_state_hash(applied, state_hash)
            on_done()

        self.writer.submit(job, done, FLUSH)
        return True

    # --- snapshots --------------------------------------------------------------------------------------------------

    def reopen(self) -> None:
        """Read state/ again after a snapshot has replaced it. Unflushed effects are dropped, and clients that wait for
        entries within the snapshot are told that the outcome is unknown."""
        self._settled_overlay().close()
        if (hooks := hooks_of(self.machine)) is not None:
            hooks._state_replaced()
        self.flushing = None
        self.background_due = True
        self._open()
        for index in sorted(i for i in self.waiters if i <= self.applied.index):
            for done in self.waiters.pop(index).done:
                done(Unknown("a snapshot replaced this part of the log"))

    def close(self) -> None:
        """Tell every client that waits for an entry that the outcome is unknown, and close the view of the state."""
        self.fail_waiters(0, "the peer stops")
        self.overlay.close()


BACKLOG_BYTES, BACKLOG_S = 8 << 20, 1.0
"""A backlog is long if it has more bytes than this, or has not been empty for more seconds."""


class _RsmNode(Protocol):
    """What `Backlog` and `Maintenance` use of their node."""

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


class Backlog:
    """The committed entries that are not applied yet. Each turn applies as many whole entries as it has time for."""

    def __init__(self, node: _RsmNode) -> None:
        self._node = node
        self.entries: deque[Entry] = deque()
        self._since = 0.0
        """When the queue was last empty."""
        self._until: float | None = None
        """When the present turn stops applying entries. None until it has begun its first one."""

    def begin_turn(self) -> None:
        """Renew the allowance of time for applying entries."""
        self._until = None

    def is_full(self) -> bool:
        """Return whether the unflushed effects take more memory than `pending_bytes`."""
        return self._node.rsm.overlay.size_bytes > self._node.limits.pending_bytes

    @property
    def has_work(self) -> bool:
        """Whether an entry can be applied now: one is waiting, and it need not wait for a running flush to free memory."""
        return bool(self.entries) and not (self._node.rsm.flushing is not None and self.is_full())

    def add(self, committed: Sequence[Entry]) -> None:
        """Queue newly committed entries, to be applied in order."""
        if not self.entries:
            self._since = self._node.clock()
        self.entries += committed

    def is_long(self) -> bool:
        """Return whether so many entries wait to be applied, or have waited so long, that a follower must take no new ones.

        Otherwise its backlog could grow without end. Its log would also look complete, so it could become a leader that
        serves nothing for a long time.
        """
        node = self._node
        if not self.entries:
            return False
        size = node.core.state.log.bytes_between(node.rsm.applied.index, self.entries[-1].id.index)
        return size > BACKLOG_BYTES or node.clock() - self._since > BACKLOG_S

    def apply_some(self) -> bool:
        """Apply as many waiting entries as this turn has time for. Return True if any was applied."""
        node, before = self._node, len(self.entries)
        while self.has_work and (self._until is None or node.clock() < self._until):
            if self._until is None:
                self._until = node.clock() + node.limits.apply_s
            node.rsm.apply((self.entries.popleft(),), node.core.state.log.membership_at)
        return len(self.entries) < before


COMPACT = durable_step("compact", "old entries are removed from the log")

BACKGROUND_S = 0.05
"""Two steps of the state machine's background work are this many seconds apart, because each step is a synced commit."""


class _KeptRange(NamedTuple):
    """The compacted entries `first` to `last`, which stay on disk for peers that are behind."""

    first: int
    last: int
    size_bytes: int


class Maintenance:
    """A node's slow work on the disk: it decides when to flush, and compacts the log, never beyond the last flushed entry.

    The attribute `before_compaction` is a hook, called as `before_compaction(index, go)` before each compaction. `index` is
    that of the last flushed entry, and the hook must call `go()` to let the compaction start.
    """

    def __init__(self, node: _RsmNode) -> None:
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
        self._kept: deque[_KeptRange] = deque()
        """The compacted entries that are still on disk, oldest first: one range for each compaction."""

    def _find_first_stored(self) -> int:
        """Return the index of the first log entry on the disk. That may be an entry that is already compacted, which an
        earlier run of this peer kept for peers that were behind. The size of such entries is not known after a restart, so
        they will be deleted."""
        with self._node.log.engine.read() as txn:
            try:
                first_row = next(txn.scan("entries"), None)
            except CorruptRecord as error:
                return int.from_bytes(error.key, "big")
        return int.from_bytes(first_row[0], "big") if first_row else self._node.core.state.log.base.index + 1

    def flushing_s(self) -> float:
        """Return for how many seconds the present flush has been running, or 0 if there is none."""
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
            self.due = now + (BACKGROUND_S if rsm.background_due else limits.flush_idle_s)

    def _flush(self, on_done: Callable[[], Any] = lambda: None) -> bool:
        """Start a flush, and return whether it has started. When it is done, compact the log and call `on_done`."""
        state = self._node.core.state
        # Nothing may be written to a state that is being replaced or is lost, or by a node that has failed.
        if state.installing is not None or state.needs_snapshot or self._node.failure is not None:
            return False

        def done() -> None:
            if self.observer is not None:
                self.observer.committed(FLUSH)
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
        self._kept.append(_KeptRange(log.base.index + 1, index, log.bytes_between(log.base.index, index)))
        self.compacting = True
        self.before_compaction(node.rsm.flushed.index, partial(self._write, index))

    def compact_to(self, index: int) -> bool:
        """Take one step towards compacting the log up to and including the entry `index`, even if the log is below its size
        limit. The steps are to store the state machine's data as of that entry, and then to delete the entries.

        Return True if the entries are gone from the disk. Otherwise the caller must call again later. No entries are kept
        for peers that are behind.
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
        """Delete compacted entries that were kept on disk for peers that were behind, if no peer needs them any more. Each
        call deletes a bounded number."""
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
                self.observer.committed(COMPACT)
            self.compact()  # a flush may have ended meanwhile, and an idle group has no later one
            node.wake()

        journal = self._journal_of_compaction(index) if index > log.base.index else []
        job = partial(write_compaction, base=base, membership=membership, first=first, journal=journal)
        node.log.submit(job, compacted, COMPACT)

    def _journal_of_compaction(self, index: int) -> list[JournalRecord]:
        """Return the journal lines that a compaction up to `index` writes: the waiting ones, and then its own.

        If the peer's term or vote is not durable yet, the unwritten lines might mention it too early. The result is then
        empty, and all lines are written later, with the term and vote.
        """
        if self._node.core.state.durability.hard_durable:
            return self._node.journal_with(f"{COMPACTED}{index}")
        self._node.note(f"{COMPACTED}{index}")
        return []

    def _keep_from(self, index: int) -> int:
        """Return the index of the first entry that stays on the disk, for peers that are behind, if the log is compacted up
        to `index`. Entries after a snapshot that is being sent always stay, because the snapshot would be useless without
        them."""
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
        """Return how many bytes of compacted entries may stay on the disk for peers that are behind. They never take more
        space than is left free."""
        node, limits = self._node, self._node.limits
        if node.no_space or not limits.behind_bytes:
            return 0
        kept = sum(part.size_bytes for part in self._kept)
        worth = max(4 * limits.log_bytes, node.rsm.writer.engine.info().used_bytes)
        return min(limits.behind_bytes, worth, (kept + node.log.engine.info().writable_bytes) // 2)

    def damaged(self, index: int) -> None:
        """Handle a compacted entry that was kept on disk but cannot be read: delete the entry `index` and all before it. A
        peer that needs them gets a snapshot."""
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
