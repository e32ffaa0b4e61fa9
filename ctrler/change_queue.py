"""The leading controller's queue of requested changes, which run one at a time.

A client repeats its request until it gets a reply, so many calls can ask for one change. The queue keeps them together,
and all of them get the same reply. The queue exists only in memory: after a failover, the clients ask the new leader.

This module does no I/O and has no clock. `service` and `leader_loop` pass in the time, and send the replies.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from shardkv.client.group_caller import MAX_ATTEMPT_TIMEOUT_S
from shardkv.ctrler.request_types import ChangeRequest, Recover

MAX_WAITING_CHANGES = 256
"""The most changes that may wait. The client of a further one is told to ask again."""
MAX_CALLS_PER_CHANGE = 64
"""The most calls that may wait for one change. When another arrives, the oldest is told to ask again."""
ABANDONED_AFTER_S = 2 * MAX_ATTEMPT_TIMEOUT_S
"""The time without a repeat after which a waiting change counts as abandoned, and is dropped when its turn comes. A
client that still wants it repeats its request sooner."""


class QueueFull(Exception):
    """The queue cannot take a new change, because `MAX_WAITING_CHANGES` changes wait already."""


class _WaitingCall[CallT](NamedTuple):
    request: ChangeRequest
    call: CallT


class QueuedChange[CallT]:
    """A requested change, with all calls that wait for its reply."""

    def __init__(self, request: ChangeRequest, call: CallT, now: float) -> None:
        self._asked = [_WaitingCall(request, call)]
        self.last_asked_at = now
        """The arrival time of the latest call, in seconds."""

    @property
    def request(self) -> ChangeRequest:
        """The request of the oldest call that still waits."""
        return self._asked[0].request

    @property
    def calls(self) -> list[CallT]:
        """The waiting calls, the oldest first. There is always at least one."""
        return [asked.call for asked in self._asked]

    def is_repeated_by(self, request: ChangeRequest) -> bool:
        """Return whether `request` has the same kind, id and arguments. One with an empty id is never a repeat."""
        if not request.request_id or type(request) is not type(self.request):  # tuples of two types can be equal
            return False
        if isinstance(request, Recover):  # only the id counts, because the text of a rerun has a later time
            return request.request_id == self.request.request_id
        return request == self.request

    def add_repeat(self, request: ChangeRequest, call: CallT, now: float) -> CallT | None:
        """Add a call that repeats this change, so that it gets the same reply.

        If more than `MAX_CALLS_PER_CHANGE` calls then wait, the oldest is removed and returned, and the caller must
        reply to it. Otherwise the result is None.
        """
        self._asked.append(_WaitingCall(request, call))
        self.last_asked_at = now
        return self._asked.pop(0).call if len(self._asked) > MAX_CALLS_PER_CHANGE else None


class AddResult[CallT](NamedTuple):
    """The result of `ChangeQueue.add`."""

    is_new: bool
    """Whether the change is new to the queue. If so, the caller must wake the task that carries out changes."""
    displaced: CallT | None
    """The oldest call for the same change, if too many waited. The caller must tell its client to ask again."""


class ChangeQueue[CallT]:
    """The requested changes, each from its first call until its reply.

    A change *waits* at first. From there it either *runs* (`start_next`) or is *being cancelled* (`start_cancel`),
    until `finish` removes it. At most one change runs. `is_gone(call)` says whether the client of a call has
    disconnected. Each `now` is in seconds of the same clock.
    """

    def __init__(self, is_gone: Callable[[CallT], bool]) -> None:
        self._is_gone = is_gone
        self._waiting: list[QueuedChange[CallT]] = []
        self._running: QueuedChange[CallT] | None = None
        self._being_cancelled: list[QueuedChange[CallT]] = []

    # --- transitions -------------------------------------------------------------------------------------------------

    def add(self, request: ChangeRequest, call: CallT, now: float) -> AddResult[CallT]:
        """Queue a new change at the end, or add `call` to the change that it repeats.

        Raises `QueueFull` if there is no room for a new change. A repeat is always taken.
        """
        for change in self._unanswered():
            if change.is_repeated_by(request):
                return AddResult(is_new=False, displaced=change.add_repeat(request, call, now))
        if len(self._waiting) >= MAX_WAITING_CHANGES:
            raise QueueFull
        self._waiting.append(QueuedChange(request, call, now))
        return AddResult(is_new=True, displaced=None)

    def start_next(self) -> QueuedChange[CallT] | None:
        """Mark the change that has waited longest as running, and return it. Returns None if no change waits."""
        assert self._running is None, "the previous change is not finished"
        if self._waiting:
            self._running = self._waiting.pop(0)
        return self._running

    def start_cancel(self, change: QueuedChange[CallT]) -> None:
        """Begin to cancel a waiting change, so that it never runs.

        The queue remembers it until `finish`, while the caller stores the cancel. So a repeat waits for the same reply,
        and does not queue the change again.
        """
        self._waiting.remove(change)
        self._being_cancelled.append(change)

    def finish(self, change: QueuedChange[CallT]) -> None:
        """Forget a change that was running or being cancelled. The caller must then reply to `change.calls`."""
        if change is self._running:
            self._running = None
        else:
            self._being_cancelled.remove(change)

    def drop_waiting(self) -> list[QueuedChange[CallT]]:
        """Remove and return the waiting changes, so that a former leader can redirect their clients."""
        dropped, self._waiting = self._waiting, []
        return dropped

    # --- questions ---------------------------------------------------------------------------------------------------

    @property
    def has_waiting(self) -> bool:
        """Whether any change waits for its turn. The running one does not count."""
        return bool(self._waiting)

    def is_wanted(self, change: QueuedChange[CallT], now: float) -> bool:
        """Return whether the change was asked for within `ABANDONED_AFTER_S`, and one of its clients is still
        connected.

        Clients repeat their request until they get a reply, so a long silence means that they have given up.
        """
        return now - change.last_asked_at < ABANDONED_AFTER_S and not all(map(self._is_gone, change.calls))

    def find_waiting(self, request_id: bytes) -> QueuedChange[CallT] | None:
        """Return the change with this request id if it waits for its turn, and otherwise None."""
        return next((change for change in self._waiting if change.request.request_id == request_id), None)

    def waiting_ids(self, now: float) -> list[bytes]:
        """Return the request ids of the waiting changes that a client still wants, in the order in which they will
        run."""
        return [change.request.request_id for change in self._waiting if self.is_wanted(change, now)]

    def knows(self, request_id: bytes) -> bool:
        """Return whether a change with this request id waits, runs or is being cancelled."""
        return any(change.request.request_id == request_id for change in self._unanswered())

    def is_pending(self, request_id: bytes, now: float) -> bool:
        """Return whether an outcome can still be expected: the change runs, or is in the queue and still wanted."""
        return any(
            change.request.request_id == request_id and (change is self._running or self.is_wanted(change, now))
            for change in self._unanswered()
        )

    def _unanswered(self) -> list[QueuedChange[CallT]]:
        running = [] if self._running is None else [self._running]
        return [*running, *self._being_cancelled, *self._waiting]
