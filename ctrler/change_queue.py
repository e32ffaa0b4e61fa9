"""The leading controller keeps the changes that it was asked for in a queue, and carries them out one at a time.

A client repeats its request until it gets a reply, so many calls can ask for one change. The queue keeps them together, and
all of them get the same reply. The queue exists only in memory: after a failover, the clients ask the new leader.

This module does no I/O and has no clock. `shardkv.ctrler.service` passes in the time, and sends the replies.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, NamedTuple, TypeVar

from shardkv.client.group_caller import ATTEMPT_MAX_S
from shardkv.ctrler.request_types import ChangeRequest, Recover

CallT = TypeVar("CallT")

QUEUE_MAX = 256
"""At most this many changes wait for their turn. The client of a further change is told to ask again."""
REPEATS_MAX = 64
"""At most this many calls wait for the reply to one change. When another call arrives, the oldest is told to ask again."""
WANTED_S = 2 * ATTEMPT_MAX_S
"""A waiting change is dropped if no client has asked for it for this many seconds. A client that still wants the change
repeats its request sooner."""


class QueueFull(Exception):
    """The queue cannot take a new change, because `QUEUE_MAX` changes wait already."""


class _Asked(NamedTuple, Generic[CallT]):
    request: ChangeRequest
    call: CallT


class QueuedChange(Generic[CallT]):
    """This holds one requested change of the configuration, with all calls that wait for its reply."""

    def __init__(self, request: ChangeRequest, call: CallT, now: float) -> None:
        self._asked = [_Asked(request, call)]
        self.last_asked_at = now
        """This is the time, in seconds, at which the latest call for this change arrived."""

    @property
    def request(self) -> ChangeRequest:
        """Return the request that says which change to make, such as a join. A client may have sent it several times;
        this is the copy from the oldest call that still waits for a reply."""
        return self._asked[0].request

    @property
    def calls(self) -> list[CallT]:
        """Return the calls that wait for the reply to this change, the oldest first. There is always at least one."""
        return [asked.call for asked in self._asked]

    def is_repeated_by(self, request: ChangeRequest) -> bool:
        """Return whether `request` asks for this change again: it has the same kind, request id and arguments. A request
        with an empty id is never a repeat."""
        if not request.request_id or type(request) is not type(self.request):  # tuples of two types can be equal
            return False
        if isinstance(request, Recover):  # only the id counts, because the text of a rerun has a later time
            return request.request_id == self.request.request_id
        return request == self.request

    def add_repeat(self, request: ChangeRequest, call: CallT, now: float) -> CallT | None:
        """Add a client's `call` that asks for this same change again, so that it gets the same reply as the earlier
        calls. `request` is what the call asks for, and `now` is its time of arrival in seconds.

        If more than `REPEATS_MAX` calls then wait, the oldest is removed and returned, and the caller must reply to it.
        Otherwise the result is None.
        """
        self._asked.append(_Asked(request, call))
        self.last_asked_at = now
        return self._asked.pop(0).call if len(self._asked) > REPEATS_MAX else None


class Added(NamedTuple, Generic[CallT]):
    """This tells the caller of `ChangeQueue.add` what happened when it queued a client's call for a change of the
    configuration.

    If `is_new` is true, the call asked for a change that the queue did not have yet, so the caller must wake the task
    that carries out changes. If `displaced` is not None, it is an older call for the same change that was pushed out
    because too many were waiting. The caller must tell that call's client to ask again.
    """

    is_new: bool
    """This is true if the call asked for a new change, and false if it repeated a change that the queue had already."""
    displaced: CallT | None
    """If too many calls waited for the same change, this is the oldest of them. It has left the queue, and needs a reply."""


class ChangeQueue(Generic[CallT]):
    """The queue tracks each requested change from its first call until its reply.

    A change *waits* at first. From there it either *runs* (`start_next`) or is *being cancelled* (`start_cancel`), until
    `finish` removes it. At most one change runs. `is_gone(call)` says whether the client of a call has disconnected. Each
    `now` is in seconds of the same clock.
    """

    def __init__(self, is_gone: Callable[[CallT], bool]) -> None:
        self._is_gone = is_gone
        self._waiting: list[QueuedChange[CallT]] = []
        self._running: QueuedChange[CallT] | None = None
        self._being_cancelled: list[QueuedChange[CallT]] = []

    # --- transitions -------------------------------------------------------------------------------------------------

    def add(self, request: ChangeRequest, call: CallT, now: float) -> Added[CallT]:
        """Queue a client's `call`, which asks for the change of the configuration in `request` and arrived at the time
        `now`. If the queue has that change already, the call waits for the same reply. Otherwise the change goes to the
        end of the queue.

        The result says whether the change is new, and names an older call that was pushed out and needs a reply, if there
        is one. Raises `QueueFull` if there is no room for a new change; a repeated request is always taken.
        """
        for change in self._unanswered():
            if change.is_repeated_by(request):
                return Added(is_new=False, displaced=change.add_repeat(request, call, now))
        if len(self._waiting) >= QUEUE_MAX:
            raise QueueFull
        self._waiting.append(QueuedChange(request, call, now))
        return Added(is_new=True, displaced=None)

    def start_next(self) -> QueuedChange[CallT] | None:
        """Mark the change that has waited longest as running, and return it. Returns None if no change waits."""
        assert self._running is None, "the previous change is not finished"
        if self._waiting:
            self._running = self._waiting.pop(0)
        return self._running

    def start_cancel(self, change: QueuedChange[CallT]) -> None:
        """Begin to cancel a change that has not started, so that it never runs. The queue remembers the change until
        `finish` is called, while the caller stores the cancellation. If a client repeats the request meanwhile, that call
        waits for the same reply and does not queue the change again."""
        self._waiting.remove(change)
        self._being_cancelled.append(change)

    def finish(self, change: QueuedChange[CallT]) -> None:
        """Forget a change that was running or being cancelled. The caller must then reply to each client's call that
        waits for this change (`change.calls`)."""
        if change is self._running:
            self._running = None
        else:
            self._being_cancelled.remove(change)

    def drop_waiting(self) -> list[QueuedChange[CallT]]:
        """Remove and return all queued changes that have not started. A controller does this when it is no longer the
        Raft leader, and then redirects their clients."""
        dropped, self._waiting = self._waiting, []
        return dropped

    # --- questions ---------------------------------------------------------------------------------------------------

    @property
    def has_waiting(self) -> bool:
        """Return whether any change waits for its turn. The running change does not count."""
        return bool(self._waiting)

    def is_wanted(self, change: QueuedChange[CallT], now: float) -> bool:
        """Return whether a client still wants this change: the last call for it arrived less than `WANTED_S` seconds
        before `now`, and at least one of its clients is still connected.

        Clients repeat their request until they get a reply, so a long silence means that they have given up.
        """
        return now - change.last_asked_at < WANTED_S and not all(map(self._is_gone, change.calls))

    def find_waiting(self, request_id: bytes) -> QueuedChange[CallT] | None:
        """Return the change with this request id if it waits for its turn, and otherwise None."""
        return next((change for change in self._waiting if change.request.request_id == request_id), None)

    def waiting_ids(self, now: float) -> list[bytes]:
        """Return the request ids of the waiting changes that a client still wants, in the order in which they will run."""
        return [change.request.request_id for change in self._waiting if self.is_wanted(change, now)]

    def knows(self, request_id: bytes) -> bool:
        """Return whether the queue has a change of the configuration with this request id, whether it waits to start,
        runs or is being cancelled."""
        return any(change.request.request_id == request_id for change in self._unanswered())

    def is_pending(self, request_id: bytes, now: float) -> bool:
        """Return whether an outcome can still be expected for this request id: its change runs, or it is in the queue and
        a connected client has asked for it shortly before the time `now`."""
        return any(
            change.request.request_id == request_id and (change is self._running or self.is_wanted(change, now))
            for change in self._unanswered()
        )

    def _unanswered(self) -> list[QueuedChange[CallT]]:
        running = [] if self._running is None else [self._running]
        return [*running, *self._being_cancelled, *self._waiting]
