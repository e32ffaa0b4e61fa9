"""Watches: how a peer tells clients that keys have changed.

Each change in a shard has a number, `ShardRecord.changes`. A client that watches sends the number up to which it knows
everything, its *position*. The peer answers with the newest state of each key that changed later. If there is none, the
request waits.

`RecentlyChangedKeys` remembers which keys changed last. It is not a part of the state: each peer collects it while it
applies the log, so the next leader usually has it, too. A client whose position is older must read the keys again.

`Watchers` are the requests that wait. They cost nothing until one of their keys changes. Changes of other keys move
their position, so those never make a waiting request fall behind.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from heapq import heappop, heappush
from itertools import islice
from typing import NamedTuple

lazy import trio  # the readers of `inspect` use this module without it

from shardkv.raftlog.machine import ReplicatedStateMachine

MAX_RECENT_CHANGES = 2048
"""How many changes of a shard a peer remembers."""


class RecentlyChangedKeys:
    """The numbers and keys of the last changes in one incarnation of a shard. One thread may add while another one
    reads."""

    __slots__ = ("_begin", "_changes", "add", "add_all", "scope")

    def __init__(self, scope: bytes, begin: int) -> None:
        """Begin to collect after the change with the number `begin`."""
        self.scope = scope
        self._begin = begin
        self._changes: deque[tuple[int, bytes]] = deque(maxlen=MAX_RECENT_CHANGES)
        self.add = self._changes.append
        self.add_all = self._changes.extend

    @property
    def last(self) -> int:
        """The number of the last change."""
        return self._changes[-1][0] if self._changes else self._begin

    def forget_after(self, position: int) -> None:
        """Forget the changes after `position`, because they were not committed."""
        self._begin = position  # it counts only while there is no change
        while self._changes and self._changes[-1][0] > position:
            self._changes.pop()

    def newest(self, count: int) -> list[bytes]:
        """Return the keys of the last `count` changes, as far as they are known, in order."""
        return [key for _, key in islice(reversed(self._changes), count)][::-1]

    def between(self, position: int, upto: int) -> list[tuple[int, bytes]] | None:
        """Return the changes after `position` up to number `upto`, in order, or None if some are not known."""
        if position == upto:
            return []
        changes = tuple(self._changes)  # at once, because another thread may add
        first = changes[0][0] - 1 if changes else self._begin
        if not first <= position <= upto <= (changes[-1][0] if changes else self._begin):
            return None
        return [change for change in changes[position - first :] if change[0] <= upto]


class Watch(NamedTuple):
    """What a client watches: one key, or all keys that begin with `prefix`."""

    shard: int
    prefix: bytes
    exact: bool

    def covers(self, key: bytes) -> bool:
        """Return whether the client wants to know about this key."""
        return key == self.prefix if self.exact else key.startswith(self.prefix)


class WaitingRequest(NamedTuple):
    """A watch request that waits for a change until the time `until`.

    `again` is called when one of its keys may have changed, and `end` when it times out or this peer loses the
    leadership. Both get a position up to which none of its keys has changed. `token` is the id of its sender's token.
    """

    token: bytes
    until: float
    again: Callable[[int], None]
    end: Callable[[int], None]


MAX_WAITING_REQUESTS = 40_000
"""How many watch requests may wait at a peer. Each takes about a kilobyte. One token may use half of the slots that
other tokens leave free."""

MAX_DISTINCT_PREFIX_LENGTHS = 32
"""The number of distinct prefix lengths in a shard beyond which new ones are rounded.

Each changed key is looked up once for each length that the watched prefixes have. Once a shard has this many lengths,
further prefixes of more than this many bytes are cut to a multiple of 16. Their requests are woken too often, find no
change, and wait again.
"""

WAKEUPS_PER_YIELD = 100
"""How many woken requests are answered before other tasks may run."""


class Watchers:
    """The requests of one peer that wait for a change. `run` must run beside the server."""

    def __init__(self, group: ReplicatedStateMachine) -> None:
        self._group = group
        self.waiting: dict[Watch, dict[int, WaitingRequest]] = {}
        """The requests for each watch, by number."""
        self._lengths: dict[int, Counter[int]] = {}
        """By shard: how many watches have a prefix of each length."""
        self._watches: Counter[int] = Counter()
        """By shard: how many watches there are."""
        self._notified_up_to: dict[int, int] = {}
        """For each shard that has watches, the change number up to which all affected requests have been woken."""
        self._queue: list[tuple[float, int, Watch]] = []
        """A heap of all requests, by when they end. Some of them are answered already."""
        self._woken: deque[tuple[WaitingRequest, int]] = deque()
        self._number = 0
        self._counts: Counter[bytes] = Counter()
        """How many requests wait, by token."""
        self._filled = trio.Event()
        self._has_woken = trio.Event()
        self._sleep = trio.CancelScope()

    def add(self, watch: Watch, request: WaitingRequest, position: int) -> int:
        """Register a `request` that has just read the shard up to `position` and must now wait. Returns its number, or
        0 if too many wait."""
        if self._counts.total() + self._counts[request.token] >= MAX_WAITING_REQUESTS:
            return 0
        if not watch.exact and len(watch.prefix) > MAX_DISTINCT_PREFIX_LENGTHS:
            lengths = self._lengths.get(watch.shard, ())
            if len(lengths) >= MAX_DISTINCT_PREFIX_LENGTHS and len(watch.prefix) not in lengths:
                watch = watch._replace(prefix=watch.prefix[: len(watch.prefix) // 16 * 16])
        self._number += 1
        self._counts[request.token] += 1
        self._notified_up_to[watch.shard] = min(self._notified_up_to.get(watch.shard, position), position)
        if watch not in self.waiting:
            self.waiting[watch] = {}
            self._watches[watch.shard] += 1
            if not watch.exact:
                self._lengths.setdefault(watch.shard, Counter())[len(watch.prefix)] += 1
        self.waiting[watch][self._number] = request
        heappush(self._queue, (request.until, self._number, watch))
        self._filled.set()
        if request.until < self._sleep.deadline:
            self._sleep.deadline = request.until
        return self._number

    def remove(self, watch: Watch, number: int) -> WaitingRequest | None:
        """Take a request out without calling it. None if it does not wait any more."""
        waiting = self.waiting.get(watch, {}).pop(number, None)
        if waiting is not None:
            self._counts[waiting.token] -= 1
            if not self.waiting[watch]:
                self._pop_requests(watch)
        return waiting

    def changed(self, shard: int, keys: Sequence[bytes], last: int) -> None:
        """Wake the requests that watch these keys, which changed in this order. `last` is the number of the last
        change."""
        notified_up_to = self._notified_up_to
        # A snapshot has brought the changes in between.
        if shard in notified_up_to and notified_up_to[shard] < last - len(keys):
            self.wake_all(shard)
        for number, key in enumerate(keys, last - len(keys) + 1):
            if shard not in notified_up_to:
                return
            self._wake(Watch(shard, key, exact=True))
            for length in tuple(self._lengths.get(shard, ())):
                if length <= len(key) and (shard, key[:length], False) in self.waiting:  # faster than a `Watch`
                    self._wake(Watch(shard, key[:length], exact=False))
            if shard in notified_up_to and notified_up_to[shard] < number:
                notified_up_to[shard] = number

    def wake_all(self, shard: int) -> None:
        """Wake all requests of a shard, for example because it was frozen, installed or removed."""
        for watch in [watch for watch in self.waiting if watch.shard == shard]:
            self._wake(watch)

    def _wake(self, watch: Watch) -> None:
        if watch in self.waiting:
            position = self._notified_up_to[watch.shard]
            self._woken.extend((request, position) for request in self._pop_requests(watch).values())
            self._has_woken.set()

    def _pop_requests(self, watch: Watch) -> dict[int, WaitingRequest]:
        requests = self.waiting.pop(watch)
        self._watches[watch.shard] -= 1
        if not self._watches[watch.shard]:
            del self._notified_up_to[watch.shard]
        self._counts.subtract(request.token for request in requests.values())
        if not watch.exact:
            lengths = self._lengths[watch.shard]
            lengths[len(watch.prefix)] -= 1
            if not lengths[len(watch.prefix)]:
                del lengths[len(watch.prefix)]
        return requests

    async def run(self) -> None:
        """Answer woken and overdue requests, forever."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._answer_woken)
            nursery.start_soon(self._end_overdue)

    async def _answer_woken(self) -> None:
        while True:
            await self._has_woken.wait()
            self._has_woken = trio.Event()
            while self._woken:
                for _ in range(min(WAKEUPS_PER_YIELD, len(self._woken))):
                    request, position = self._woken.popleft()
                    request.again(position)
                await trio.lowlevel.checkpoint()

    async def _end_overdue(self) -> None:
        """End the requests that have waited long enough, and all of them when this peer does not lead any more."""
        while True:
            if not self._queue:
                self._filled = trio.Event()
                await self._filled.wait()
            with trio.move_on_at(min(self._queue[0][0], trio.current_time() + 1)) as sleep:
                self._sleep = sleep
                await self._group.role_change()
            now = trio.current_time() if self._group.is_leader() else float("inf")
            while self._queue and self._queue[0][0] <= now:
                _, number, watch = heappop(self._queue)
                position = self._notified_up_to.get(watch.shard, 0)
                if (waiting := self.remove(watch, number)) is not None:
                    waiting.end(position)


class BufferedNotifications:
    """A stand-in for `Watchers` while another thread applies commands. It buffers the changes until `deliver_to` passes
    them on."""

    waiting = True

    def __init__(self) -> None:
        self._buffered: list[tuple[int, Sequence[bytes], int]] = []

    def changed(self, shard: int, keys: Sequence[bytes], last: int) -> None:
        """See `Watchers.changed`."""
        self._buffered.append((shard, keys, last))

    def wake_all(self, shard: int) -> None:
        """Do nothing: a kvsrv has no shards that move."""

    def deliver_to(self, watchers: Watchers) -> None:
        """Pass the collected changes to `watchers`."""
        for shard, keys, last in self._buffered:
            watchers.changed(shard, keys, last)
