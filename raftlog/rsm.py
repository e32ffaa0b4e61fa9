"""The replicated state machine: it applies committed entries to a peer's state, and stores their effects.

`Rsm` applies committed entries in order and replies to the clients that wait for them. The effects of an entry stay
in memory at first (`shardkv.store.overlay`). They are written to state/ later, many at a time. A client does not wait
for that: a majority has the entry on disk.

`shardkv.raftlog.backlog` queues the entries until they are applied, and `shardkv.raftlog.maintenance` decides when
their effects are written (a *flush*), and compacts the log.

**The rule of this module**: effects and the position that they belong to (`applied`) are written in one transaction,
and the log is compacted only up to a position that has been flushed. So after a crash the log still has every entry
that state/ lacks.

**Waiting clients.** A proposed operation knows its position, a term and an index. If the entry that is committed at
this index has the same term, the operation was applied. If it has another term, the operation was certainly not
applied. In all other cases its outcome is unknown: the entry was truncated, a snapshot replaced the log, or the peer
stops.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from shardkv.raftlog.codec import CodecError, dumps
from shardkv.raftlog.hooks import hooks_of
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
from shardkv.raftlog.sessions import MAX_SESSIONS_PER_SCOPE, Sessions
from shardkv.raftlog.storage import (
    SlotEngine,
    check_level,
    read_applied,
    read_last_applied_time,
    read_live_slot,
    write_applied,
    write_last_applied_time,
)
from shardkv.raftlog.types import Entry, EntryKind, LogId, Membership
from shardkv.store.engine import ReadTxn, Writer, WriteTxn
from shardkv.store.failpoints import durable_step_failpoints
from shardkv.store.overlay import Layers, Overlay

FLUSH_STATE_STEP = durable_step_failpoints("flush", "applied entries are written to state/")

STATE_HASH_INTERVAL_ENTRIES = 256
"""Peers compare the hashes of their states at each log index that is a multiple of this number."""
MAX_ROWS_PER_BACKGROUND_STEP = 1024
"""One step of the state machine's background work, such as deleting garbage, changes at most this many rows."""

UNDECODABLE_ENTRY_REPLY = dumps([255, "undecodable entry"])
"""The reply to an entry that cannot be decoded. No version of this program proposes such an entry."""


@dataclass(frozen=True, slots=True)
class ProposedEntryCallbacks:
    """The operations of an entry that this peer has proposed in `term`, each with the callback for its outcome."""

    term: int
    operations: Sequence[Operation]
    done: Sequence[Callable[[OperationOutcome], Any]]


MAX_REQUESTS_PER_OPERATION = 8
"""At most this many requests wait for the same operation. If another one comes, the oldest is told that the outcome is
unknown."""
MAX_WAITING_RETRY_BYTES = 8 << 20
"""All repeated requests that wait may hold this many bytes together; each has its own copy of the command. Beyond that,
a new repeat makes the oldest request for its operation end with an unknown outcome."""


def _retry_key(operation: Operation) -> tuple[str, bytes]:
    """Return a dictionary key that is equal for an operation and a client's retries of it. The client's id and sequence
    numbers go into the key as text. Python's hash of an integer is predictable, so a client could otherwise slow the
    dictionary down with many keys of one hash."""
    return f"{operation.client} {operation.seq} {operation.acked_below} {operation.as_of}", operation.command


class InFlightOperations:
    """The operations under way, for which a client's retry can wait instead of being added to the log again.

    Otherwise a group whose replies come after its clients' timeouts would stay that slow forever. It is used only for
    operations with a session, and for idempotent ones. Other operations are never joined, because two equal ones are
    two writes.
    """

    def __init__(self) -> None:
        self._waiting: dict[tuple[str, bytes], list[Callable[[OperationOutcome], Any]]] = {}
        self._bytes = 0

    def expect(
        self, operation: Operation, done: Callable[[OperationOutcome], Any]
    ) -> Callable[[OperationOutcome], Any]:
        """Register an operation that is about to be proposed, so that its retries can wait for it. Return the callback
        to use in place of `done`, which passes the outcome to `done` and to all retries."""
        key = _retry_key(operation)
        self._waiting[key] = [done]

        def tell_all(outcome: OperationOutcome) -> None:
            waiting = self._waiting.pop(key)
            self._bytes -= (len(waiting) - 1) * len(operation.command)
            for each in waiting:
                each(outcome)

        return tell_all

    def join(self, operation: Operation, done: Callable[[OperationOutcome], Any]) -> bool:
        """Return whether the same operation is already under way. If so, `done` will be called with its outcome, and
        the caller must not propose it again."""
        waiting = self._waiting.get(_retry_key(operation)) if self._waiting else None
        if waiting is None:
            return False
        waiting.append(done)
        if len(waiting) > MAX_REQUESTS_PER_OPERATION or self._bytes + len(operation.command) > MAX_WAITING_RETRY_BYTES:
            waiting.pop(0)(Unknown("the operation was sent again since"))
        else:
            self._bytes += len(operation.command)
        return True


class Rsm:
    """A peer's replicated state machine. It applies committed entries, answers the waiting clients, and flushes the
    effects. All calls come from the event loop's thread."""

    def __init__(self, machine: StateMachine, writer: Writer, *, sessions_max: int = MAX_SESSIONS_PER_SCOPE) -> None:
        """Open the state of `machine` in the database of `writer`. `sessions_max` limits the number of client sessions;
        it must be the same on all peers for the whole life of the group, and only simulations change it."""
        self.sessions_max = sessions_max
        self.machine = machine
        self.writer = writer
        self.waiters: dict[int, ProposedEntryCallbacks] = {}
        self.repeats = InFlightOperations()
        self.flushing: LogId | None = None
        """The position that the running flush will make durable. None if there is no flush."""
        self.background_due = True
        """Whether the state machine may have background work, such as deleting garbage."""
        self.on_state_hash: Callable[[LogId, bytes], None] | None = None
        """Called with the position and the state's hash wherever peers compare them (`shardkv.raftlog.integrity`)."""
        self.on_applied: Callable[[], None] | None = None
        """Called after each entry is applied, and after `reopen`. A test's audit of a restart uses it to wait for the
        end of the replay."""
        self.record_flush: Callable[[ReadTxn, Sequence[Entry], Layers, Callable[[], None]], None] | None = None
        """A hook that keeps a record of each flush, called inside its transaction on the writer's thread. It gets the
        state before the flush, the entries applied since, their effects, and the function that writes these, which it
        must call."""
        self.make_room: Callable[[int], None] = lambda size_bytes: None
        """Called with the size of an offered snapshot. It deletes the records of flushes if the disk cannot hold
        both."""
        self._open()

    def _open(self) -> None:
        with self.writer.engine.read() as txn:
            self.slot = read_live_slot(txn)
            self.applied, self.membership, _ = read_applied(txn)
            self.time_ms = read_last_applied_time(txn)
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
        """Remember the operations of the entry that was proposed at position `at`, and the callback of each, so that
        they get their outcome when an entry is applied there."""
        self.waiters[at.index] = ProposedEntryCallbacks(at.term, operations, done)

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
            if entry.id.index % STATE_HASH_INTERVAL_ENTRIES == 0 and self.on_state_hash is not None:
                self.on_state_hash(entry.id, self.state_hash())
            if ours is not None:
                for done, reply in zip(ours.done, replies, strict=True):
                    done(Applied(reply, entry.id))
            elif waiter is not None:
                for done in waiter.done:
                    done(NotTaken(f"another entry, of term {entry.id.term}, is committed at {entry.id.index}"))

    def _apply_command(self, entry: Entry, ours: ProposedEntryCallbacks | None) -> list[bytes]:
        if ours is not None:
            operations = ours.operations  # this peer has encoded them, and saves the time to decode them
        else:
            try:
                operations = decode_operations(entry.data)
            except CodecError:
                return [UNDECODABLE_ENTRY_REPLY]  # an exception would end every peer, again at each start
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
        self.background_due = self.machine.background(self._settled_overlay(), MAX_ROWS_PER_BACKGROUND_STEP)
        return self.background_due

    def flush(self, on_done: Callable[[], Any]) -> bool:
        """Start a flush, which also stores the last applied position, and call `on_done` when it is durable, unless a
        snapshot has replaced the state by then.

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
            write_last_applied_time(txn, time_ms)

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

        self.writer.submit(job, done, FLUSH_STATE_STEP)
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
        if self.on_applied is not None:
            self.on_applied()
        for index in sorted(i for i in self.waiters if i <= self.applied.index):
            for done in self.waiters.pop(index).done:
                done(Unknown("a snapshot replaced this part of the log"))

    def close(self) -> None:
        """Tell every client that waits for an entry that the outcome is unknown, and close the view of the state."""
        self.fail_waiters(0, "the peer stops")
        self.overlay.close()
