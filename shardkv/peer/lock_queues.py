"""The queues of clients that wait for locks, in the leader's memory (the method LOCK_TURN).

When a lock's key is missing or has expired, the first waiter gets an *offer*: it is told to write the key now. If it
has not done so after `OFFER_TIMEOUT_S`, all other waiters are told to ask again. After another `OFFER_TIMEOUT_S` the
offer goes to the first one that did. So any number of dead or paused waiters cost that time only once. A waiter whose
deadline would come before that may try out of turn, halfway to its deadline: it must not give up on a lock that nobody
holds.

**The rule**: a queue only says whose turn it is to try. The key alone grants the lock. So a queue may be lost at any
time, and it reads this peer's state without confirming that the peer still leads.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Any

import trio

from shardkv.config import shard_of
from shardkv.failures import FailureLogger, log_or_reraise
from shardkv.machine import versioned
from shardkv.machine.kv_machine import VersionedMachine, wrong_group_reply
from shardkv.machine.shards import State, shard_key_prefix
from shardkv.machine.watches import MAX_WAITING_REQUESTS, WaitingRequest, Watch, Watchers
from shardkv.peer.calls import Call
from shardkv.raftlog.group_clock import MAX_SLEW_RATE
from shardkv.raftlog.machine import ReplicatedStateMachine
from shardkv.wire.codes import Code, error
from shardkv.wire.limits import LOCK_LONG_POLL_S
from shardkv.wire.protocol import LockTurnAction

OFFER_TIMEOUT_S = 0.9
"""The time after a reply within which a waiter must ask again, or else be skipped."""
OUT_OF_TURN_AFTER_S = 0.02
"""How old an offer must be before any other waiter may try out of turn."""
DROP_SILENT_WAITER_S = 5.0
"""How long a waiter may stay silent before it loses its place."""
WAITER_SWEEP_INTERVAL_S = 2.0
"""How often a queue removes silent waiters, and answers the requests that have waited long enough."""
MAX_FINISHED_WAITERS = 1024
"""How many waiters that took their lock or left are remembered, so that a late duplicate request does not queue them
again."""

_OK = int(Code.OK)
_TOO_MANY_WAITERS_REPLY = error(Code.REFUSED, "too many requests wait at this peer")


@dataclass(slots=True)
class _LockWaiter:
    value: bytes
    """The value that the waiter will write into the lock's key. It identifies the waiter."""
    number: int
    token: bytes
    since: float = 0.0
    """When the waiter's open request arrived, or when its last one was answered. If its connection was gone by then,
    this is `OFFER_TIMEOUT_S` earlier."""
    call: Call | None = None
    deadline: float = inf

    def is_present(self, now: float) -> bool:
        return now < self.since + OFFER_TIMEOUT_S if self.call is None else not self.call.request.gone

    def reply(self, body: list[Any], now: float) -> None:
        if (call := self.call) is not None:
            self.call, self.since = None, now - OFFER_TIMEOUT_S if call.request.gone else now
            call.run(call.reply, body)


@dataclass(slots=True)
class _LockQueue:
    watch: Watch
    sweep_at: float
    waiters: OrderedDict[bytes, _LockWaiter] = field(default_factory=OrderedDict)
    arrivals: int = 0
    offered: _LockWaiter | None = None
    offered_at: float = 0.0
    offer_until: float = inf
    was_overtaken: bool = False
    """Whether somebody else took the key during this offer. The offer's timeout keeps running until its waiter shows
    that it is alive."""
    has_polled: bool = False
    """Whether the other waiters were told to ask again during this offer."""
    watching: int = 0
    """The queue's request number in `Watchers`, which wake it when the key changes, at its next timeout, and at an
    election."""

    def answer(self, waiter: _LockWaiter, now: float) -> None:
        """Tell a waiter roughly how many are ahead of it, the holder included. 0 is the offer."""
        place = min(waiter.number - next(iter(self.waiters.values())).number + 1, len(self.waiters))
        waiter.reply([_OK, 0 if waiter is self.offered else place], now)


class LockQueues:
    """The queues of one peer. A lock has one only while somebody waits. `not_leader` makes the reply of a follower."""

    def __init__(
        self,
        group: ReplicatedStateMachine,
        machine: VersionedMachine,
        watchers: Watchers,
        not_leader: Callable[[int | None], list[Any]],
        log: FailureLogger | None,
    ) -> None:
        self._group = group
        self._machine = machine
        self._watchers = watchers
        self._not_leader = not_leader
        self._log = log
        self._queues: dict[bytes, _LockQueue] = {}
        self._counts: Counter[bytes] = Counter()
        """How many waiters each token has."""
        self._finished: OrderedDict[tuple[bytes, bytes], None] = OrderedDict()

    def serve(self, call: Call) -> None:
        """Answer a LOCK_TURN, or let it wait."""
        key, value, what, _ = call.args
        if not self._group.is_leader():
            call.reply(self._not_leader(self._group.leader()))
        elif not self._machine.shard_count(self._group.view):
            call.reply(error(Code.BAD_REQUEST, "this state machine has no keys"))
        elif what == LockTurnAction.LEAVE:
            self._finish(key, value)
            if key in self._queues:
                self._advance(self._queues[key])
            call.reply([_OK, 0])
        elif (key, value) in self._finished:
            call.reply(error(Code.REFUSED, "this waiter has left the queue"))
        elif not self._has_room(key, value, call.request.token):
            call.reply(_TOO_MANY_WAITERS_REPLY)
        else:
            self._join(call)

    def _has_room(self, key: bytes, value: bytes, token: bytes) -> bool:
        """Return whether this waiter has a place or can get one. As with watches, a token gets half of the places that
        others leave."""
        has_place = key in self._queues and value in self._queues[key].waiters
        return has_place or self._counts.total() + self._counts[token] < MAX_WAITING_REQUESTS

    def _join(self, call: Call) -> None:
        key, value, what, left_ms = call.args
        now = trio.current_time()
        if (queue := self._queues.get(key)) is None:
            shard = shard_of(key, self._machine.shard_count(self._group.view))
            queue = self._queues[key] = _LockQueue(Watch(shard, key, exact=True), now + WAITER_SWEEP_INTERVAL_S)
        if (waiter := queue.waiters.get(value)) is None:
            queue.arrivals += 1
            waiter = queue.waiters[value] = _LockWaiter(value, queue.arrivals, call.request.token)
            self._counts[waiter.token] += 1
        queue.answer(waiter, now)  # its earlier request, if that is still open
        waiter.call, waiter.since, waiter.deadline = call, now, now + left_ms / 1000
        self._advance(queue)
        if waiter.call is not None:
            if what == LockTurnAction.WAIT:
                call.rest(resting=True)
            else:
                queue.answer(waiter, now)

    def _advance(self, queue: _LockQueue, _position: int = 0) -> None:
        """Update `queue` from the key's current state and the time, and offer the lock if it is free. If the queue
        cannot continue, for example because this peer does not lead, all its waiters get that reply."""
        key = queue.watch.prefix
        if self._queues.get(key) is not queue:
            return
        self._watchers.remove(queue.watch, queue.watching)
        try:
            refusal = self._follow_key(queue) if self._group.is_leader() else self._not_leader(self._group.leader())
        except Exception as problem:  # noqa: BLE001  # tidy: `log_or_reraise` raises those that must end the peer
            refusal = error(Code.REFUSED, log_or_reraise(problem, "the queue of a lock", self._log))
        if refusal is not None:
            for waiter in list(queue.waiters.values()):
                self._remove(queue, waiter, refusal)
        if not queue.waiters:
            del self._queues[key]

    def _follow_key(self, queue: _LockQueue) -> list[Any] | None:
        shard, key, _ = queue.watch
        view, now = self._group.view, trio.current_time()
        record = self._machine.record(view, shard)
        if record.state is not State.SERVING:
            return wrong_group_reply(record)
        time_ms = max(record.time_ms, self._group.time_ms() + record.ahead_ms)
        row = versioned.live_row(view, shard_key_prefix(shard, record), key, time_ms)
        if now >= queue.sweep_at:
            self._expire_waiters(queue, now)
        if row is not None:
            queue.was_overtaken = True
            if row.value in queue.waiters:
                self._finish(key, row.value)
        self._check_offer(queue, now)
        if row is None:
            until = self._offer(queue, now)
        else:
            # A timer, because the row may be removed long after it has expired.
            until = now + (row.expires_ms - time_ms) / 1000 / (1 + MAX_SLEW_RATE) + 0.01 if row.expires_ms else inf
        if queue.offered is not None:
            until = min(until, queue.offer_until)
        if not queue.waiters:
            return None
        again, token = partial(self._advance, queue), next(iter(queue.waiters.values())).token
        waiting = WaitingRequest(token, min(until, queue.sweep_at), again, again)
        queue.watching = self._watchers.add(queue.watch, waiting, record.changes)
        return None if queue.watching else _TOO_MANY_WAITERS_REPLY

    def _check_offer(self, queue: _LockQueue, now: float) -> None:
        if queue.offered is None:
            return
        if queue.was_overtaken and queue.offered.call is not None:
            queue.offered = None
        elif now >= queue.offer_until and queue.has_polled:
            self._remove(queue, queue.offered, [_OK, len(queue.waiters)])
        elif now >= queue.offer_until:
            queue.has_polled, queue.offer_until = True, now + OFFER_TIMEOUT_S
            for waiter in queue.waiters.values():
                queue.answer(waiter, now)

    def _offer(self, queue: _LockQueue, now: float) -> float:
        """Offer the free lock to the first waiter that is present. Return when the next waiter may try out of turn, or
        earlier."""
        if queue.offered is None:
            queue.offered = next((waiter for waiter in queue.waiters.values() if waiter.is_present(now)), None)
            queue.has_polled = queue.was_overtaken = False
            queue.offered_at, queue.offer_until = now, now + OFFER_TIMEOUT_S
        if queue.offered is None:
            return inf
        queue.answer(queue.offered, now)
        if now < queue.offered_at + OUT_OF_TURN_AFTER_S:
            return queue.offered_at + OUT_OF_TURN_AFTER_S if len(queue.waiters) > 1 else inf
        until, too_late = inf, queue.offered_at + 2.5 * OFFER_TIMEOUT_S
        for waiter in queue.waiters.values():
            if waiter.deadline < too_late:
                if now >= (half_way := (queue.offered_at + waiter.deadline) / 2):
                    waiter.reply([_OK, 0], now)
                else:
                    until = min(until, half_way)
        return until

    def _expire_waiters(self, queue: _LockQueue, now: float) -> None:
        queue.sweep_at = now + WAITER_SWEEP_INTERVAL_S
        for waiter in list(queue.waiters.values()):
            if waiter.call is None:
                if now >= waiter.since + DROP_SILENT_WAITER_S:
                    self._remove(queue, waiter, [])
            elif queue.sweep_at >= waiter.since + LOCK_LONG_POLL_S:
                queue.answer(waiter, now)

    def _finish(self, key: bytes, value: bytes) -> None:
        self._finished[key, value] = None
        if len(self._finished) > MAX_FINISHED_WAITERS:
            self._finished.popitem(last=False)
        if (queue := self._queues.get(key)) is not None and value in queue.waiters:
            self._remove(queue, queue.waiters[value], [_OK, 0])

    def _remove(self, queue: _LockQueue, waiter: _LockWaiter, reply: list[Any]) -> None:
        """Remove a waiter, and answer its open request, if any, with `reply`."""
        del queue.waiters[waiter.value]
        self._counts[waiter.token] -= 1
        if queue.offered is waiter:
            queue.offered = None
        waiter.reply(reply, trio.current_time())
