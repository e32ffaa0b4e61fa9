"""A scan: the pages of all shards, merged into one order."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from operator import itemgetter
from typing import Any, NamedTuple, Protocol

from shardkv.client.background import resume_sent_call
from shardkv.client.first_attempt import ReadRequest
from shardkv.client.in_flight import MAX_REQUESTS_IN_FLIGHT, InFlightByteLimiter, call_each_concurrently
from shardkv.client.router import Router
from shardkv.client.runtime import Runtime
from shardkv.client.session import decode_read_reply
from shardkv.errors import KvError
from shardkv.wire.limits import MAX_PAGE_ROWS
from shardkv.wire.protocol import Method
from shardkv.wire.replies import Page, Reply, Row, page_of

MAX_ROWS_PER_MERGE, MIN_MERGE_ROWS_PER_SHARD = 16_384, 64
"""The most rows that one merge step sorts, which takes a few milliseconds, and the least share of each shard. With many
shards, the second limit takes precedence."""

_GET_ROW_KEY, _GET_ROW_VALUE = itemgetter(0), itemgetter(1)


class PageReader(Protocol):
    """The part of a `Client` that a scan uses."""

    _runtime: Runtime
    _router: Router
    _in_flight: defaultdict[int, InFlightByteLimiter]

    def _deadline(self, given: Any) -> float | None: ...

    async def _shards(self, deadline_s: Any) -> int: ...

    async def _page(self, shard: int, start: bytes, stop: bytes | None, limit: int, deadline_s: Any) -> Page: ...


def scan_request_args(
    shard: int, start: bytes, stop: bytes | None, limit: int, in_flight: InFlightByteLimiter
) -> list[Any]:
    """Return the arguments of a SCAN."""
    return [shard, start, stop, limit, in_flight.page.size_bytes]


def decode_scan_page(reply: Reply, in_flight: InFlightByteLimiter, seconds: float) -> Page:
    """Decode the reply to a SCAN that took `seconds`, and let `in_flight` estimate the next page from it."""
    page = decode_read_reply(reply, page_of)
    size = sum(map(len, map(_GET_ROW_KEY, page.rows))) + sum(map(len, map(_GET_ROW_VALUE, page.rows)))
    in_flight.learn_size(size)
    in_flight.page.record_round_trip(size, seconds)
    return page


class _ShardBuffer(NamedTuple):
    """A shard's rows that are not merged yet, and the first key of its next page (`after`; None at the end).

    When at most `low` rows are left, half of the last page is used up, and the next one may be prefetched.
    """

    rows: list[Row]
    after: bytes | None
    low: int


@dataclass(slots=True)
class _MergeState:
    """The progress of a scan at one merge step. After it is created, only `rows` (as they are consumed) and `arrived`
    change.

    Invariant: each shard that may have more rows is in `held` or in `wanted`, or in both.
    """

    wanted: dict[int, bytes]
    """The first key of each page that is read before the next step."""
    left: int | None
    """How many more rows the scan's limit allows after `rows`; None without a limit."""
    held: dict[int, _ShardBuffer] = field(default_factory=dict)
    rows: deque[Row] = field(default_factory=deque)
    arrived: dict[int, Page] = field(default_factory=dict)
    """The wanted pages that were read. They stay here if their step fails or is cancelled."""

    def next(self) -> _MergeState:
        """Merge the rows that no unread page can precede, and return the new state. All wanted pages must have
        arrived."""
        held = self.held.copy()
        for shard in self.wanted:
            page, after = self.arrived[shard]
            unmerged = held[shard].rows + page if shard in held else page
            # `_pages_to_read` reads ahead from half a page on. Earlier would keep more rows in memory; later, fewer
            # pages would be read together.
            held[shard] = _ShardBuffer(unmerged, after, len(page) // 2)
        end = _merge_bound(held)
        merged: list[Row] = []
        still_held: dict[int, _ShardBuffer] = {}
        for shard, (rows, after, low) in held.items():
            count = len(rows) if end is None else bisect_left(rows, end, key=_GET_ROW_KEY)
            merged += rows[:count]
            has_more = count < len(rows) or after is not None
            if has_more:
                still_held[shard] = _ShardBuffer(rows[count:] if count else rows, after, low)  # a slice would copy them
        merged.sort(key=_GET_ROW_KEY)
        left = None if self.left is None else max(self.left - len(merged), 0)
        return _MergeState(_pages_to_read(still_held, end, left), left, still_held, deque(merged[: self.left]))


def _merge_bound(held: dict[int, _ShardBuffer]) -> bytes | None:
    """Return the key before which a step may merge, or None if it may merge all rows.

    Each shard sets a bound: the end of its share of `MAX_ROWS_PER_MERGE`, or else the start of its next page."""
    share = max(MAX_ROWS_PER_MERGE // len(held), MIN_MERGE_ROWS_PER_SHARD)
    bounds = [rows[share].key if len(rows) > share else after for rows, after, _ in held.values()]
    return min((key for key in bounds if key is not None), default=None)


def _pages_to_read(held: dict[int, _ShardBuffer], end: bytes | None, left: int | None) -> dict[int, bytes]:
    """Choose the pages to read when all rows before `end` are merged.

    Returns each page's first key, by shard. If any shard needs a page, the shards that are running low are prefetched
    too, so that a peer builds one page while the client decodes another. A scan with a limit does not prefetch: it may
    never need those pages, and must not fail because of them.
    """
    needed = {shard: after for shard, (_, after, _) in held.items() if after is not None and after == end}
    if not needed or left is not None:
        return needed
    return {shard: after for shard, (rows, after, low) in held.items() if after is not None and len(rows) <= low}


class Scan:
    """The rows of a range of keys, in order. Reads one page per shard at a time, and keeps nothing open in between.
    After an error or a cancelled step, iterate again: it continues with the missing page.
    """

    def __init__(
        self,
        client: PageReader,
        start: bytes,
        stop: bytes | None,
        limit: int | None,
        deadline_s: Any,
        *,
        shard: int | None = None,
    ) -> None:
        """With a `shard`, only this one is read."""
        self._client = client
        self._start, self._stop, self._limit = start, stop, limit
        self._page_rows = MAX_PAGE_ROWS
        """The most rows to ask for at a time."""
        self._deadline = deadline_s
        self._rows: deque[Row] = deque()
        self._merges = {} if shard is None else {0: _MergeState({shard: start}, limit)}
        """The states of the scan, by step.

        The state with the highest number is the current one. The next is added atomically, so a caller that is paused
        or interrupted holds no lock, and leaves nothing half changed.
        """

    def __aiter__(self) -> Scan:
        return self

    async def __anext__(self) -> Row:
        while True:
            try:
                return self._rows.popleft()
            except IndexError:
                pass
            await self._step()

    async def _next_rows(self, most: int) -> list[Row]:
        """Return the next row, and those after it that are merged already, up to `most` in all; none at the end. No
        other caller may use this scan."""
        if (first := await anext(self, None)) is None:
            return []
        return [first, *(self._rows.popleft() for _ in range(min(most - 1, len(self._rows))))]

    async def _step(self) -> None:
        """Do one step towards the next rows: read the missing pages, or merge them. Raises `StopAsyncIteration` at the
        end."""
        client = self._client
        # Before the first step, so that such a scan asks nobody.
        if self._limit == 0:
            raise StopAsyncIteration
        if not self._merges:  # the first step wants a page of each shard
            count = client._router.shard_count or await client._runtime.run(partial(client._shards, self._deadline))
            self._merges.setdefault(0, _MergeState(dict.fromkeys(range(count), self._start), self._limit))
        number, merge = max(self._merges.copy().items())
        if merge.rows:
            self._rows = merge.rows
        elif merge.left == 0 or not (merge.wanted or merge.held):  # the limit is reached, or all shards are used up
            raise StopAsyncIteration
        elif missing := {shard: start for shard, start in merge.wanted.items() if shard not in merge.arrived}:
            # The loop decodes each page when it comes. For several full ones, that saves more than the handoff costs.
            # Rows are `held` only after the first pages, so they show that the scan is a long one.
            loop_is_faster = bool(merge.held) and len(missing) > 1
            if loop_is_faster or not await self._read_in_caller(merge, missing):
                await client._runtime.run(partial(self._read_in_loop, merge, missing))
        else:
            # Add before removing, so that Ctrl-C in between loses nothing. If another caller was faster, its state
            # counts.
            self._merges.setdefault(number + 1, merge.next())
            self._merges.pop(number, None)

    async def _read_in_caller(self, merge: _MergeState, wanted: dict[int, bytes]) -> bool:
        """Read these pages with first attempts. Return False, with nothing done, unless all requests can leave at
        once."""
        client = self._client
        first = client._runtime.first
        # Some clients make no first attempts, such as an embedded store's. `run_batch` would decline more than
        # `MAX_REQUESTS_IN_FLIGHT` requests, so they are not even made.
        if first is None or len(wanted) > MAX_REQUESTS_IN_FLIGHT:
            return False
        limit = client._deadline(self._deadline)
        in_flight = {shard: client._in_flight[client._router.owner(shard)] for shard in wanted}
        began = first.driver.now()
        requests: dict[int, ReadRequest] = {}
        for shard, start in wanted.items():
            args = scan_request_args(shard, start, self._stop, self._max_page_rows(merge), in_flight[shard])
            requests[shard] = ReadRequest(first, Method.SCAN, args, shard, limit)

        async def store_page(shard: int) -> None:
            reply = await requests[shard].complete()
            merge.arrived[shard] = decode_scan_page(reply, in_flight[shard], first.driver.now() - began)

        async def store_all() -> None:
            answered = [shard for shard, request in requests.items() if request.is_over]
            for shard in answered:  # they wait for nothing, so they need no loop
                await store_page(shard)
            if unanswered := [shard for shard, request in requests.items() if not request.is_over]:
                await resume_sent_call(client._runtime.run, partial(_read_each_shard, unanswered, store_page))

        unknown_sizes = [None] * len(requests)
        return await first.run_batch([*requests.values()], unknown_sizes, store_all)

    async def _read_in_loop(self, merge: _MergeState, wanted: dict[int, bytes]) -> None:
        """Read these pages. If reading a page fails, it stays wanted."""

        async def one(shard: int) -> None:
            most = self._max_page_rows(merge)
            merge.arrived[shard] = await self._read_page(shard, wanted[shard], most)

        await _read_each_shard(wanted, one)

    def _read_page(self, shard: int, start: bytes, most: int) -> Awaitable[Page]:
        return self._client._page(shard, start, self._stop, most, self._deadline)

    def _max_page_rows(self, merge: _MergeState) -> int:
        return min(merge.left or self._page_rows, self._page_rows)  # None without a limit; at 0 the scan has ended


async def _read_each_shard(shards: Iterable[int], read: Callable[[int], Awaitable[None]]) -> None:
    for failed in (await call_each_concurrently(shards, read)).values():
        if isinstance(failed, KvError):
            raise failed
