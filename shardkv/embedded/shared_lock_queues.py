"""Lock queues that yield to the waiters of other processes (`shared=True`).

Each process has its own queues. It learns at once that one of its own clients has released a lock, but others only when
they poll. So a busy process could keep a lock forever. To prevent that, each queue shows since when its first waiter
has been first, by locking one byte of owner.lock: its *ticket*. The kernel removes the tickets of a process that dies.

As in `LockQueues`, this only decides who tries. The key alone grants the lock.
"""

from __future__ import annotations

import fcntl
from contextlib import suppress
from typing import Any
from zlib import crc32

from shardkv.embedded.kvsrv_shared import COMMIT_POLL_INTERVAL_S
from shardkv.peer.lock_queues import LockQueues, _LockQueue, _LockWaiter
from shardkv.store.directory import has_foreign_byte_lock, lock_range
from shardkv.store.multi_process import MultiProcessEngine
from shardkv.systems import boot_clock

WAITER_STARVED_AFTER_S = 0.05
"""A queue gives way only to a waiter that has been first in its own queue for this long. Passing a lock to another
process takes a poll."""
YIELD_TO_OTHER_PROCESS_FOR_S = 0.1
"""The longest time that a queue leaves a free lock to another process's waiter. That process may be stopped."""

_TICKET_KEY_BITS, _TICKET_TIME_BITS = 22, 40


def _encode_ticket(key: bytes, arrived_s: float) -> int:
    return (1 + crc32(key) % (1 << _TICKET_KEY_BITS) << _TICKET_TIME_BITS) + int(arrived_s * 1000)


class SharedLockQueues(LockQueues):
    """Lock queues with tickets. See `LockQueues` for the other arguments."""

    def __init__(self, engine: MultiProcessEngine, *args: Any) -> None:
        super().__init__(*args)
        self._engine = engine
        self._tickets: dict[bytes, tuple[_LockWaiter, int]] = {}
        self._free_since: dict[bytes, float] = {}
        self._gave_way = False

    def _advance(self, queue: _LockQueue, _position: int = 0) -> None:
        key, self._gave_way = queue.watch.prefix, False
        if self._queues.get(key) is queue:
            super()._advance(queue)
            if not self._gave_way:
                self._free_since.pop(key, None)
            self._publish_ticket(key, _first_waiter(queue))

    def _offer(self, queue: _LockQueue, now: float) -> float:
        key, first = queue.watch.prefix, _first_waiter(queue)
        self._publish_ticket(key, first)
        if queue.offered is None and first is not None:
            since = self._free_since.setdefault(key, now)
            until = min(since + YIELD_TO_OTHER_PROCESS_FOR_S, (since + first.deadline) / 2)
            start, stop = (
                _encode_ticket(key, 0),
                min(self._tickets[key][1], _encode_ticket(key, boot_clock() - WAITER_STARVED_AFTER_S)),
            )
            if now < until and has_foreign_byte_lock(self._engine.owner, start, stop - start):
                self._gave_way = True
                return min(until, now + COMMIT_POLL_INTERVAL_S)
        return super()._offer(queue, now)

    def _publish_ticket(self, key: bytes, first: _LockWaiter | None) -> None:
        """Update the ticket of a key's queue. A ticket has the time at which its waiter became the first."""
        if key in self._tickets and self._tickets[key][0] is not first:
            self._set_ticket_lock(fcntl.F_UNLCK, self._tickets.pop(key)[1])
        if key not in self._tickets and first is not None:
            self._tickets[key] = first, _encode_ticket(key, boot_clock())
            self._set_ticket_lock(fcntl.F_RDLCK, self._tickets[key][1])

    def _set_ticket_lock(self, kind: int, ticket: int) -> None:
        if not self._engine._fence_reason:
            with suppress(OSError):  # the lock is then only less fair
                lock_range(self._engine.owner, kind, ticket, 1)

    def close(self) -> None:
        """Remove all tickets."""
        for key in list(self._tickets):
            self._publish_ticket(key, None)


def _first_waiter(queue: _LockQueue) -> _LockWaiter | None:
    return next(iter(queue.waiters.values()), None)
