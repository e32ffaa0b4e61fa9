"""A kvsrv whose database other processes write, too (`shared=True`, `shardkv.store.multi_process`).

The processes keep two things in the engine's scratch space, and change them only while they hold the write lock:

* **The clock.** Each commit stores its time together with the machine's boot clock, and all processes count on from
  there. So they agree on when a key expires, whenever they started and however the wall clock was set.
* **The keys of the last changes**, in a ring, for watches. A writer fills the slots before its commit, and a reader
  looks only at the slots of committed changes. If a writer dies in between, the next one fills the same slots.

Nobody is told of another process's commit. A server polls for it, and does so often only while a watch or a lock waits.

**The rule**: a process takes the write lock only for one of its own calls, to open or close the store, or to store the
time after the wall clock was set. In the background, its writer thread could hold the lock while it waits for the GIL,
and so stop all processes. So expired keys are removed just before a write, or when a read or a watch needs that.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from struct import Struct
from typing import Any

import trio

from shardkv.embedded.handoffs import HandedOffWrite, HandoffWriter
from shardkv.embedded.kvsrv_direct import _EXPIRE_COMMAND, DatabaseState, DirectKvServer
from shardkv.machine import reasons, versioned
from shardkv.machine.watches import MAX_RECENT_CHANGES, RecentlyChangedKeys, Watch
from shardkv.peer.kvsrv import CLIENT_WRITE_FAILPOINTS, QueuedOperation
from shardkv.raftlog.group_clock import STORE_TIME_IN_OWN_COMMIT, STORE_TIME_WITH_OTHER_COMMIT, GroupClock
from shardkv.raftlog.machine import Alarm, Applied, AppliedAt, NotLeader, Operation, OperationOutcome, Unknown, plain
from shardkv.raftlog.storage import write_group_and_wall_time
from shardkv.store.engine import CorruptRecord, ReadTxn, StoreError, WriteTxn
from shardkv.store.multi_process import MultiProcessEngine
from shardkv.store.records import RECORD_HEADER_BYTES, add_checksum_header, u16, u64, verify_and_unwrap_record
from shardkv.store.writer import _NoSpace
from shardkv.systems import boot_clock
from shardkv.wire.limits import MAX_KEY_BYTES
from shardkv.wire.protocol import KeyCommand, Transact

COMMIT_POLL_INTERVAL_S = 0.02
"""How often a server looks for commits of other processes while a watch or a lock waits."""
IDLE_COMMIT_POLL_INTERVAL_S = 1.0
"""How often a server looks for commits of other processes while nothing waits. Its next write may have to remove the
expired keys of another process."""
CLOSE_LOCK_WAIT_LIMIT_S = 0.5
"""A server that closes does not wait for a commit that has waited this long for the write lock."""

_CLOCK_STRUCT = Struct("=dd")
_CHANGED_KEYS_RING_OFFSET = 64
_CHANGED_KEYS_RING_SLOT_BYTES = 2 + RECORD_HEADER_BYTES + MAX_KEY_BYTES


class SharedClock(GroupClock):
    """The clock that all processes of a shared store have in common. Only `advance` moves it towards the wall clock."""

    def __init__(self, engine: MultiProcessEngine, wall_ms: Callable[[], int], own: GroupClock) -> None:
        """The caller holds the write lock. `own` runs on `boot_clock`, and has the first sharer's starting time."""
        self._engine, self._own = engine, own
        if not engine.read_scratch(0, 1):
            self._publish()
        super().__init__(boot_clock, wall_ms, own._stored)

    def _publish(self) -> bool:
        return self._engine.write_scratch(0, add_checksum_header("clock", b"", _CLOCK_STRUCT.pack(*self._own._known)))

    def _published(self) -> tuple[float, float]:
        for _ in range(1000):  # a concurrent write can tear a read
            try:
                return _CLOCK_STRUCT.unpack(
                    verify_and_unwrap_record(
                        "clock", b"", self._engine.read_scratch(0, RECORD_HEADER_BYTES + _CLOCK_STRUCT.size)
                    )
                )
            except CorruptRecord:
                time.sleep(0.001)
        raise StoreError(f"{self._engine.path} has an unreadable owner.lock: close the store in all processes first")

    def known_time_ms(self) -> int:
        """Return the current time. Any thread may ask. Raises `StoreError`."""
        self._known = self._published()
        return super().known_time_ms()

    time_ms = known_time_ms

    def advance(self) -> int:
        """Advance and publish the clock, and return the time of a commit. The caller holds the write lock."""
        self._own._known = self._published()
        time_ms = self._own.time_ms()
        # On a full disk the new time may not be published. Then use the one that the other processes see.
        return time_ms if self._publish() else self.known_time_ms()


class SharedDatabaseState(DatabaseState):
    """The `DatabaseState` of a shared store, with the shared clock and the ring of changed keys. Create it while
    holding the write lock."""

    engine: MultiProcessEngine
    clock: SharedClock

    def __init__(self, engine: MultiProcessEngine, wall_ms: Callable[[], int]) -> None:
        super().__init__(engine, wall_ms, boot_clock)
        self.clock = SharedClock(engine, wall_ms, self.clock)
        self.writable = engine
        self._catching_up = threading.Lock()

    def publish(self, after: int) -> None:
        """Put the changes after number `after` into the ring. Call it before their commit."""
        recent = self.recent[0]
        # A process that joins later asks for no earlier change.
        if recent.last == after or not self.engine.has_other_sharers():
            return
        keys = recent.newest(recent.last - after)
        first = recent.last - len(keys) + 1
        slots = [
            (u16(len(key)) + add_checksum_header("ring", u64(n), key)).ljust(_CHANGED_KEYS_RING_SLOT_BYTES)
            for n, key in enumerate(keys, first)
        ]
        start = first % MAX_RECENT_CHANGES
        if not (
            self.engine.write_scratch(
                _CHANGED_KEYS_RING_OFFSET + start * _CHANGED_KEYS_RING_SLOT_BYTES,
                b"".join(slots[: MAX_RECENT_CHANGES - start]),
            )
            and self.engine.write_scratch(_CHANGED_KEYS_RING_OFFSET, b"".join(slots[MAX_RECENT_CHANGES - start :]))
        ):
            # A slot may have the key of a dead writer. Without the ring, watches read their keys again.
            self.engine.truncate_scratch(_CHANGED_KEYS_RING_OFFSET)

    def catch_up(self, upto: int) -> None:
        """Learn the keys of the committed changes up to number `upto`, as far as the ring still has them."""
        with self._catching_up:
            recent = self.recent[0]
            if recent.last < upto:
                found = self._read_ring(max(recent.last, upto - MAX_RECENT_CHANGES) + 1, upto)
                # The ring has lost some, and `RecentlyChangedKeys` can have no gap.
                if recent.last != upto - len(found):
                    recent = RecentlyChangedKeys(recent.scope, upto - len(found))
                recent.add_all(found)
                self.recent[0] = recent

    def _read_ring(self, first: int, last: int) -> list[tuple[int, bytes]]:
        """Read these changes, without the oldest ones if their slots were overwritten."""
        start, count = first % MAX_RECENT_CHANGES, last - first + 1
        data = self.engine.read_scratch(
            _CHANGED_KEYS_RING_OFFSET + start * _CHANGED_KEYS_RING_SLOT_BYTES, count * _CHANGED_KEYS_RING_SLOT_BYTES
        )
        if start + count > MAX_RECENT_CHANGES:
            data += self.engine.read_scratch(
                _CHANGED_KEYS_RING_OFFSET, (start + count - MAX_RECENT_CHANGES) * _CHANGED_KEYS_RING_SLOT_BYTES
            )
        found = []
        with suppress(CorruptRecord):
            for number in range(last, first - 1, -1):
                at = (number - first) * _CHANGED_KEYS_RING_SLOT_BYTES + 2
                length = RECORD_HEADER_BYTES + int.from_bytes(data[at - 2 : at])
                found.append((number, verify_and_unwrap_record("ring", u64(number), data[at : at + length])))
        return found[::-1]


class SharedKvServer(DirectKvServer):
    """The server of a shared store.

    All its writes go through the writer thread, so a caller never waits for the write lock itself."""

    _common: SharedDatabaseState
    _thread_writer: HandoffWriter
    _writer_kind = HandoffWriter

    def __init__(self, *args: Any) -> None:
        """See `DirectKvServer`."""
        self._was_read = trio.Event()
        """The event that ends an idle poll. A request reads before it begins to wait."""
        self._has_left = self._has_written = self._is_cleaning = False
        self._unwatched: tuple[frozenset[Watch], int, int, int] = frozenset(), 0, 0, 0
        """The last check that found no watched key expired: the watches that it covered, the id of the commit that it
        read, the time up to which the result holds for that commit, and the time up to which it holds for any later
        commit."""
        super().__init__(*args)
        self._needs_cleanup = self._is_due()
        self._thread_writer.commit_handoffs = self._commit_handoffs

    def write(self, command: KeyCommand) -> None:
        """Decline: the caller must use `hand_off`, or send a request."""

    def hand_off(self, handoff: HandedOffWrite) -> bool:
        """Queue a write, from any thread. False if the caller must send a request, as after `DirectKvServer.write`."""
        command = handoff.command
        if type(command) is Transact and (self.machine._debt.has_backlog or not self._accepts_transaction(command)):
            return False
        if self._queue or self._committing or self._closed or self.no_space or self._needs_cleanup:
            return False
        self._has_written = True
        self._thread_writer.inbox.put(handoff)
        return True

    def submit(self, operation: Operation, done: Callable[[OperationOutcome], Any], idempotent: bool = False) -> None:
        """Submit as `KvServer.submit` does, after a removal of expired keys if one is due. That happens even if the
        write is then refused for lack of space."""
        if operation.command != _EXPIRE_COMMAND:
            self._has_written = True
            if self._needs_cleanup:
                self.clean_up()
        super().submit(operation, done)

    def clean_up(self) -> None:
        """Submit EXPIREs until all expired keys are removed, unless that is in progress already."""

        def done(outcome: OperationOutcome) -> None:
            self._is_cleaning = False
            if isinstance(outcome, Applied) and self.machine._debt.has_backlog:
                self.clean_up()

        self._needs_cleanup = False
        if not self._is_cleaning:
            self._is_cleaning = True
            self.submit(plain(_EXPIRE_COMMAND), done)

    def _is_expiry_watched(self) -> bool:
        """Return whether a watch or a lock is waiting on a key that has expired.

        Expired keys that nobody watches may stay for long, so the check remembers how far it has read.
        """
        if not (self.watchers and (watches := frozenset(self.watchers.waiting))):  # None until the server sets them
            return False
        keys = {watch.prefix for watch in watches if watch.exact}
        prefixes = tuple(watch.prefix for watch in watches if not watch.exact)
        with self._engine.read() as txn:
            record = self.machine.record(txn, 0)
            now_ms = self.time_ms() + record.ahead_ms
            checked_watches, checked_txnid, checked_ms, sure_ms = self._unwatched
            if not watches <= checked_watches:  # a new watch may wait for a key that was passed over
                start_ms = 0
            elif checked_txnid == txn.txnid:
                start_ms = checked_ms
            else:  # a commit since then may have added a key that expires before `checked_ms`
                start_ms = sure_ms
            for name, _ in txn.scan(versioned.EXPIRY_TABLE, self._scope + u64(start_ms), self._scope + u64(now_ms + 1)):
                key = name[versioned.SHARD_KEY_PREFIX_BYTES + 8 :]  # after the scope and the time
                if key in keys or key.startswith(prefixes):
                    return True
            # No later commit can give a key an expiry before the shard's stored time, so up to that the result stays
            # true. But nothing after `now_ms` was looked at.
            self._unwatched = watches, txn.txnid, now_ms, min(now_ms, record.time_ms)
        return False

    def close(self) -> None:
        """Close as `DirectKvServer.close` does, except that a server that has never written commits no EXPIREs."""
        if not self._has_written:
            self._alarm = None
        super().close()

    def _commit_handoffs(self, waiting: list[HandedOffWrite]) -> None:
        """Commit, on the writer thread, the handoffs that were not withdrawn, and give each its outcome."""
        claimed: list[HandedOffWrite] = []
        try:
            with self._engine.write() as txn:
                # Claim only now, so that callers can withdraw while another process has the write lock. After this
                # server has left, they may have made later writes through another client.
                claimed = [handoff for handoff in waiting if not self._has_left and handoff.claim()]
                if not claimed:
                    return
                CLIENT_WRITE_FAILPOINTS.begin.reach()
                record = self.machine.record(txn, 0)
                self._common.catch_up(record.changes)
                contents = versioned.PendingShardCounts(0, record, self._common.recent[0])
                now_ms = self._common.clock.advance() + record.ahead_ms
                replies = [
                    versioned.APPLY_BY_COMMAND_TYPE[type(handoff.command)](txn, contents, handoff.command, now_ms)
                    for handoff in claimed
                ]
                self.machine.put_record(txn, 0, contents.record())
                write_group_and_wall_time(txn, self._clock.take_time_to_store(STORE_TIME_WITH_OTHER_COMMIT))
                # The disk lacks space, if all these writes count as growing. Raising aborts the transaction.
                if self._common.missing_bytes(txn, True):
                    contents.recent.forget_after(record.changes)  # they are in memory, so the abort does not undo them
                    raise _NoSpace
                self._common.publish(record.changes)
                keys = contents.recent.newest(contents.changes - record.changes)
                CLIENT_WRITE_FAILPOINTS.commit.reach()
            CLIENT_WRITE_FAILPOINTS.done.reach()
            self._notify_loop(list(enumerate(keys, contents.changes - len(keys) + 1)), contents)
        except _NoSpace:
            for handoff in claimed:
                handoff.outcome.put([])  # its caller then sends a request, which may still delete
        except Exception as failure:  # noqa: BLE001  # tidy: whatever stops a commit is fatal to the store
            # Allow no further commit. Callers whose handoffs were not claimed notice that the server has ended.
            self._engine.fence()
            self._soon(self._on_fatal, failure)
            for handoff in claimed:
                handoff.outcome.put(failure)
        else:
            for handoff, reply in zip(claimed, replies, strict=True):
                handoff.outcome.put(reasons.with_reason_text(reply))

    def _apply(self, txn: WriteTxn, batch: list[QueuedOperation], at: AppliedAt) -> tuple[list[bytes], Alarm | None]:
        if self._has_left:  # its callers may have made later writes through another client
            return [], None
        before = self._last_change(txn)
        found = super()._apply(txn, batch, AppliedAt(at.position, self._common.clock.advance(), at.level))
        self._common.publish(before)
        return found

    def _last_change(self, txn: ReadTxn) -> int:
        self._common.catch_up(last := super()._last_change(txn))
        return last

    @property
    def view(self) -> ReadTxn:
        """See `KvServer.view`."""
        self._was_read.set()
        return super().view

    def when_readable[T](
        self, read: Callable[[ReadTxn], T], done: Callable[[T | NotLeader | Unknown], Any], **options: Any
    ) -> None:
        """See `KvServer.when_readable`."""

        def caught_up(txn: ReadTxn) -> T:
            self._last_change(txn)
            return read(txn)

        self._was_read.set()
        super().when_readable(caught_up, done, **options)

    async def run_alarms(self) -> None:
        """Poll forever for the commits of other processes, and for expired keys."""
        seen = 0
        while True:
            if not (self.watchers and self.watchers.waiting):
                self._was_read = trio.Event()
                with trio.move_on_after(IDLE_COMMIT_POLL_INTERVAL_S):
                    await self._was_read.wait()
            await trio.sleep(COMMIT_POLL_INTERVAL_S)
            if (last := self._engine.last_txnid()) != seen:
                seen = last
                self.refresh()
            if self._has_written and not self._committing:
                self._store_time(STORE_TIME_IN_OWN_COMMIT)
            self._needs_cleanup = not self._is_cleaning and self._is_due()
            if self._needs_cleanup and self._is_expiry_watched():
                self.clean_up()

    def waited_s(self) -> float:
        """See `MultiProcessEngine.waited_s`."""
        return self._common.engine.waited_s()

    @property
    def busy_since(self) -> float | None:
        """As `Writer.busy_since`, but a wait for the write lock does not count: that is no hanging disk."""
        return None if self.waited_s() else self.writer.busy_since

    @property
    def finished(self) -> int:
        """See `Writer.finished`."""
        return self.writer.finished

    async def drain(self) -> None:
        """See `DirectKvServer.drain`. It gives up if another process keeps the write lock."""
        while self.writer.busy_since is not None and self.waited_s() < CLOSE_LOCK_WAIT_LIMIT_S:
            with trio.move_on_after(COMMIT_POLL_INTERVAL_S):
                await self.writer.drain()

    def close_writer(self) -> None:
        """End the writer without waiting, because its thread may be waiting for the write lock.

        The engine's `close` waits for a commit that has begun."""
        self._has_left = True
        self._thread_writer.close(0)
