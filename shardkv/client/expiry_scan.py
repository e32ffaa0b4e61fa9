"""A scan that also tells when each key expires, for `shardkv scan --json`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import trio

from shardkv.client.api import Client
from shardkv.client.in_flight import MAX_REQUESTS_IN_FLIGHT, call_each_concurrently
from shardkv.client.scan import Scan, _MergeState, decode_scan_page, scan_request_args
from shardkv.client.session import decode_read_reply
from shardkv.errors import KvError, NoKey
from shardkv.raftlog.codec import checked_array
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method
from shardkv.wire.replies import Page, Reply, Row, ttl_ms_of

CLOCK_TOLERANCE_MS = 1000
"""How close the group's clock must be to the local wall clock for its expiry times to be used unchanged. Two scans then
print the same times."""


class ExpiringRow(Row):
    """A row whose key expires at `expires_ms`, by the wall clock of this process."""

    expires_ms: int


class ExpiryScan(Scan):
    """A scan of the same rows as the unstarted scan `plain`. It yields an `ExpiringRow` for each key that expires."""

    def __init__(self, client: Client, plain: Scan, wall_ms: Callable[[], int]) -> None:
        super().__init__(client, plain._start, plain._stop, plain._limit, plain._deadline)
        self._read = partial(client._read, deadline_s=plain._deadline)
        self._wall_ms = wall_ms

    async def _read_in_caller(self, merge: _MergeState, wanted: dict[int, bytes]) -> bool:
        return False

    async def _read_page(self, shard: int, start: bytes, most: int) -> Page:
        in_flight = self._client._in_flight[self._client._router.owner(shard)]

        async def read() -> Page | None:
            began, asked_ms = trio.current_time(), self._wall_ms()
            reply = await self._read(
                Method.SCAN, [*scan_request_args(shard, start, self._stop, most, in_flight), True], shard
            )
            if reply.code is Code.BAD_REQUEST:
                return None
            times = decode_read_reply(reply, partial(_pop_expiry_times, asked_ms, self._wall_ms()))
            rows, after = decode_scan_page(reply, in_flight, trio.current_time() - began)
            return Page([_with_expiry(row, times.get(row.key)) for row in rows], after)

        page = await in_flight.use(None, read, self._client._deadline(self._deadline))
        return page or await self._fetch_each_expiry(await super()._read_page(shard, start, most))

    async def _fetch_each_expiry(self, page: Page) -> Page:
        """Ask for each row's expiry in a request of its own, as peers before 0.7.0 need.

        Leave out keys that are gone by then."""

        async def ask(row: Row) -> Row:
            left_ms = decode_read_reply(await self._read(Method.TTL, [row.key], row.key), ttl_ms_of)
            return _with_expiry(row, None if left_ms is None else self._wall_ms() + left_ms)

        rows = []
        # So that an unreachable group costs one deadline.
        for first in range(0, len(page.rows), MAX_REQUESTS_IN_FLIGHT):
            for found in (
                await call_each_concurrently(page.rows[first : first + MAX_REQUESTS_IN_FLIGHT], ask)
            ).values():
                if not isinstance(found, KvError):
                    rows.append(found)
                elif not isinstance(found, NoKey):
                    raise found
        return Page(rows, page.after)


def _pop_expiry_times(asked_ms: int, answered_ms: int, reply: Reply) -> dict[bytes, int]:
    """Remove the expiry from the rows of a reply, and return it as wall time. `decode_scan_page` checks the rest."""
    times = {}
    for row in checked_array(reply.fields[0]):
        match row:
            case list([bytes(key), _, _, int(left_ms), int(at_ms)]):
                agrees = asked_ms - CLOCK_TOLERANCE_MS <= at_ms - left_ms <= answered_ms + CLOCK_TOLERANCE_MS
                times[key] = at_ms if agrees else answered_ms + left_ms
                del row[3:]
    return times


def _with_expiry(row: Row, expires_ms: int | None) -> Row:
    if expires_ms is None:
        return row
    timed = ExpiringRow(*row)
    timed.expires_ms = expires_ms
    return timed
