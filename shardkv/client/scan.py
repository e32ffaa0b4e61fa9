"""A scan: the pages of all shards, merged into one order."""

from __future__ import annotations

import heapq
from collections import deque
from typing import Any, Protocol

import trio

from shardkv.client.background import Runner
from shardkv.client.in_flight import call_each
from shardkv.errors import KvError
from shardkv.protocol import MAX_PAGE_ROWS
from shardkv.replies import Page, Row


class PageReader(Protocol):
    """What a scan uses of a `Client`."""

    _run: Runner

    async def _shards(self, deadline_s: Any) -> int: ...

    async def _page(self, shard: int, start: bytes, stop: bytes | None, limit: int, deadline_s: Any) -> Page: ...


class Scan:
    """The rows of a range of keys, in order. Reads one page per shard at a time, and keeps nothing open in between.
    After an error or a cancelled step, iterate again: it continues with the missing page.

    Invariant: each shard that may have more rows is in one of two places. If its page has rows left, it is in `_heap`
    with its next key. Otherwise it is in `_wanted` with the first key of its next page.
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
        self._start = start
        self._stop = stop
        self._left = limit
        self._page_rows = MAX_PAGE_ROWS
        """The most rows to ask for at a time."""
        self._deadline = deadline_s
        self._rows: deque[Row] = deque()
        """The next rows. They stay here if the step that read them is cancelled."""
        self._merging = trio.Lock()
        self._heap: list[tuple[bytes, int]] = []
        self._pages: dict[int, list[Row]] = {}
        self._after: dict[int, bytes | None] = {}
        """Where the next page of a shard begins; None after the last page."""
        self._wanted = None if shard is None else {shard: start}

    def __aiter__(self) -> Scan:
        return self

    async def __anext__(self) -> Row:
        if not self._rows:
            await self._client._run(self._merge)
        if not self._rows:
            raise StopAsyncIteration
        return self._rows.popleft()

    async def _merge(self) -> None:
        """Collect the next rows, until a shard needs its next page. The lock is for clients in the background: a
        cancelled step may still be running there when the next one begins."""
        async with self._merging:
            if self._rows or self._left == 0:
                return
            if self._wanted is None:
                self._wanted = dict.fromkeys(range(await self._client._shards(self._deadline)), self._start)
            if self._wanted:
                await self._fill(self._wanted)
            rows: list[Row] = []
            while self._heap and not self._wanted and len(rows) < self._page_rows and len(rows) != self._left:
                rows.append(self._pop(self._wanted))
            if self._left is not None:
                self._left -= len(rows)
            self._rows.extend(rows)

    def _pop(self, wanted: dict[int, bytes]) -> Row:
        """Take the next row. If it was the last one of its page and the shard has more, ask for the next page."""
        _, shard = heapq.heappop(self._heap)
        page = self._pages[shard]
        row = page.pop()
        if page:
            heapq.heappush(self._heap, (page[-1].key, shard))
        elif (after := self._after.pop(shard)) is not None:
            wanted[shard] = after
        return row

    async def _fill(self, wanted: dict[int, bytes]) -> None:
        """Read the pages that are wanted. If reading one fails, it stays wanted."""

        async def one(shard: int) -> None:
            limit = min(self._left or self._page_rows, self._page_rows)
            rows: list[Row] = []
            after: bytes | None = wanted[shard]
            while after is not None and not rows:  # all rows of a page may have expired
                rows, after = await self._client._page(shard, after, self._stop, limit, self._deadline)
            del wanted[shard]
            if rows:
                self._pages[shard] = rows[::-1]
                self._after[shard] = after
                heapq.heappush(self._heap, (rows[0].key, shard))

        for failed in (await call_each(list(wanted), one)).values():
            if isinstance(failed, KvError):
                raise failed
