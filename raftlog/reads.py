"""How a node answers reads.

A read needs a state with everything that was committed when the read came in, and a majority that confirms the leader.
The leader's state is up to date as soon as it has applied what it knows to be committed. So a small read is executed
*early*, while the heartbeat round is under way, and answered when the round is confirmed. Each turn of the node
executes and answers only a few reads, within a limit of time (`READ_TIME_PER_TURN_S`, `LONG_READ_TIME_PER_TURN_S`) that
the last one may overrun. So heartbeats do not get later, however many long scans wait. The long reads of callers with
different tokens are served round-robin. While writes or small reads wait, a long read is followed by a short pause.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.machine import Caller, NotLeader, Unknown
from shardkv.raftlog.rsm import Rsm
from shardkv.raftlog.state import ReadDone
from shardkv.raftlog.types import PeerId
from shardkv.store.engine import ReadTxn

MAX_EARLY_READ_RESULTS = 512
"""The maximum number of reads that were executed early and still wait for their heartbeat round. Their results take
memory."""

MAX_EARLY_RESULT_BYTES = 32 << 10
"""The largest value that an early read keeps as its result. A larger one is read again when it can be sent."""

MAX_READS_PER_TURN = 32
"""The maximum number of reads that one turn of the node executes early, and that it answers from each queue. If
all were answered at once, the leader would be idle while the clients work, and they while it works."""

READ_TIME_PER_TURN_S = 0.004
"""The time after which a turn of the node answers no further small read. Long and early reads do not count toward
it."""

LONG_READ_TIME_PER_TURN_S = 0.001
"""The time after which a turn of the node starts no further long read. One page of a scan may take longer."""

PURGE_ABANDONED_ABOVE_READS, PURGE_ABANDONED_INTERVAL_S = 256, 0.1
"""While more than `PURGE_ABANDONED_ABOVE_READS` long reads wait, those whose callers have left are removed every
`PURGE_ABANDONED_INTERVAL_S` seconds. They count towards no limit, and their arguments take memory."""

_NOT_READ_YET: Any = object()


@dataclass(slots=True)
class _PendingRead:
    read: Callable[[ReadTxn], Any]
    done: Callable[[Any], Any]
    caller: Caller | None
    early: bool = False
    value: Any = _NOT_READ_YET
    unconfirmed: bool = True
    """Whether its heartbeat round is still under way."""


def _is_large_result(result: Any) -> bool:
    """Return whether this is a reply [code, value, ...] with a long value."""
    return (
        type(result) is list
        and len(result) > 1
        and type(result[1]) is bytes
        and len(result[1]) > MAX_EARLY_RESULT_BYTES
    )


class FairQueue:
    """The waiting long reads, in one queue for each caller's token. The queues are served round-robin."""

    def __init__(self) -> None:
        self._queues: OrderedDict[bytes, deque[_PendingRead]] = OrderedDict()
        self.count = 0

    def __len__(self) -> int:
        return self.count

    def append(self, read: _PendingRead) -> None:
        """Add a read at the end of its token's queue."""
        token = b"" if read.caller is None else read.caller.token
        queue = self._queues.get(token)
        if queue is None:
            queue = self._queues[token] = deque()
        queue.append(read)
        self.count += 1

    def popleft(self) -> _PendingRead:
        """Remove the first read of the token whose turn it is."""
        token, queue = self._queues.popitem(last=False)
        read = queue.popleft()
        self.count -= 1
        if queue:
            self._queues[token] = queue
        return read

    def drop_abandoned(self) -> None:
        """Remove the reads whose callers have left."""
        for token, queue in list(self._queues.items()):
            self._queues[token] = deque(read for read in queue if read.caller is None or not read.caller.gone)
            self.count -= len(queue) - len(self._queues[token])
            if not self._queues[token]:
                del self._queues[token]


class _ReadNode(Protocol):
    """What `NodeReads` uses of its node."""

    core: RaftCore
    rsm: Rsm
    clock: Callable[[], float]

    def leader(self) -> PeerId | None: ...
    def wake(self) -> None: ...


class NodeReads:
    """The queues of a node's pending reads (see the module's docstring). All reads of a turn are passed to the core as
    one list, which is emptied when they are answered."""

    def __init__(self, node: _ReadNode) -> None:
        self._node = node
        self._new: list[_PendingRead] = []
        self._asked: deque[_PendingRead] = deque()
        """Reads that may be made before their heartbeat round is confirmed."""
        self._made = 0
        """The number of reads that were executed early and are not answered yet."""
        self._ready: deque[_PendingRead] = deque()
        """Small reads whose heartbeat round is confirmed."""
        self.long = FairQueue()
        """The other reads that are ready. Each may take milliseconds."""
        self.waiting = 0
        """How many small reads wait for an answer."""
        self._long_from = float("-inf")
        """The time at which long reads may resume: writes and small reads have then had as much time as the last long
        reads took, but at most `READ_TIME_PER_TURN_S`."""
        self._sweep_from = float("-inf")

    def __bool__(self) -> bool:
        """Return whether some reads wait for a turn."""
        return bool(self._new or self._ready or self._asked or self.long.count)

    def add(
        self, read: Callable[[ReadTxn], Any], done: Callable[[Any], Any], caller: Caller | None, *, early: bool
    ) -> None:
        """Queue a linearizable read: see `ReplicatedStateMachine.when_readable`."""
        self._new.append(_PendingRead(read, done, caller, early))
        self.waiting += early

    def add_ready(self, read: Callable[[ReadTxn], Any], done: Callable[[Any], Any], caller: Caller | None) -> None:
        """Queue a read of this peer's current state. It needs no heartbeat round."""
        self._add_answerable(_PendingRead(read, done, caller, unconfirmed=False))

    def submit_to_core(self) -> None:
        """Pass the new reads to the core."""
        if self._new:
            asked, self._new = self._new, []
            self._node.core.read(asked, self._node.clock())
            self._asked.extend(read for read in asked if read.early and read.unconfirmed)

    def answer(self, done: ReadDone) -> None:
        """Make the reads of an ended heartbeat round ready, or answer them with `NotLeader` if the core has refused
        them."""
        reads: list[_PendingRead] = done.token
        for read in reads:
            read.unconfirmed = False
            if done.ready:
                self._add_answerable(read)
            else:
                self._stop_counting(read)
                read.done(NotLeader(self._node.leader()))
        reads.clear()

    def _add_answerable(self, read: _PendingRead) -> None:
        if read.early:
            self._ready.append(read)
        else:
            self.long.append(read)

    def serve_some(self, *, long: bool = True) -> None:
        """Answer some ready reads, and execute some early ones, at the end of each turn.

        Turns that other tasks begin may follow each other closely. They come without `long`, and leave the long reads
        to the node's own turns.
        """
        if not self:
            return  # no read waits: this only saves time
        asked, view = self._asked, self._node.rsm.view
        if self._ready:
            self._answer_some(self._ready, view, READ_TIME_PER_TURN_S)
        if long and self.long:
            self._answer_long(view)
        if asked and not self._node.core.may_read_early():
            # The state may be behind; the core still has these reads, and they are made after their round.
            asked.clear()
        for _ in range(min(len(asked), MAX_READS_PER_TURN)):
            read = asked.popleft()
            # A read whose round has ended meanwhile is no longer early. Early results take memory until theirs ends, so
            # they are limited in number and size. The other reads are made after their round.
            if read.unconfirmed and self._made < MAX_EARLY_READ_RESULTS:
                value = read.read(view)
                if _is_large_result(value):
                    asked.clear()  # the next ones are probably large, too
                    break
                read.value = value
                self._made += 1

    def _answer_long(self, view: ReadTxn) -> None:
        """Answer long reads, with pauses: a write needs several turns, and must not wait for a page of a scan before
        each."""
        node = self._node
        began = node.clock()
        if len(self.long) > PURGE_ABANDONED_ABOVE_READS and began >= self._sweep_from:
            self._sweep_from = began + PURGE_ABANDONED_INTERVAL_S
            self.long.drop_abandoned()
        # The pause is only for small reads and writes (`rsm.waiters`), so without them there is none.
        if began >= self._long_from or not (self.waiting or node.rsm.waiters):
            self._answer_some(self.long, view, LONG_READ_TIME_PER_TURN_S)
            ended = node.clock()
            # They get as much time as the long reads took, but a very slow page earns them only one slice.
            self._long_from = ended + min(ended - began, READ_TIME_PER_TURN_S)

    def _answer_some(self, reads: deque[_PendingRead] | FairQueue, view: ReadTxn, seconds: float) -> None:
        clock = self._node.clock
        until = clock() + seconds
        for _ in range(min(len(reads), MAX_READS_PER_TURN)):
            read = reads.popleft()
            # A client with too many unread replies gets this one later. The peer's own reads have no `caller`.
            if read.caller is not None and read.caller.postpone(partial(self._requeue, read)):
                self._drop_result(read)
                continue
            self._stop_counting(read)
            if read.caller is None or not read.caller.gone:
                read.done(read.read(view) if read.value is _NOT_READ_YET else read.value)
                if clock() >= until:
                    return

    def _stop_counting(self, read: _PendingRead) -> None:
        self.waiting -= read.early
        self._made -= read.value is not _NOT_READ_YET

    def _drop_result(self, read: _PendingRead) -> None:
        """Drop the result until the caller can receive it, to save memory. It is read again then."""
        self._stop_counting(read)
        read.value = _NOT_READ_YET

    def _requeue(self, read: _PendingRead) -> None:
        """Queue a postponed read whose caller can receive it now, or refuse it if this peer has deleted its state
        since."""
        if self._node.core.state.needs_snapshot:
            read.done(NotLeader(self._node.leader()))
            return
        self._add_answerable(read)
        self.waiting += read.early
        self._node.wake()

    def close(self) -> None:
        """Answer all reads that are ready, and fail those that the core has not seen."""
        for reads in (self._ready, self.long):
            while reads:
                self._answer_some(reads, self._node.rsm.view, READ_TIME_PER_TURN_S)
        for read in self._new:
            read.done(Unknown("the peer stops"))
        self._new.clear()
