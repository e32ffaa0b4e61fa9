"""Watch keys from a client: first their present state, then every change.

The client keeps one request open for each shard. The peer answers it when something has changed (`shardkv.watches`). The
next request of a shard leaves when the caller has taken all changes, so a slow caller gets only the newest state of each
key, and nothing piles up.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Self

import trio

from shardkv.client_session import result_of
from shardkv.errors import KvError, NoKey, Refused
from shardkv.protocol import WATCH_S, Code, Method, rows_of
from shardkv.raftlog.codec import CodecError

if TYPE_CHECKING:
    from shardkv.client import Client, Scan

ASK_AGAIN_S = WATCH_S + 5.0
"""If there is no answer after this time, the peer is silent, and the next one is asked."""


class Change(NamedTuple):
    """The newest state of a key. A removed or missing key has the value None and the version 0.

    If `reset` is true, the other fields are empty: the client may have missed changes, for example because it was away
    for long. Forget all keys. Their present state follows.
    """

    key: bytes
    value: bytes | None
    version: int
    reset: bool = False


class _Ready(NamedTuple):
    """A change for the caller. When it is taken, the caller knows everything in the shard up to `position`; None if more
    changes follow."""

    change: Change
    shard: int
    position: int | None


class Watch:
    """The changes of one key, or of all keys with a prefix, without an end: `async for change in kv.watch(...)`.

    Each key arrives in its newest state; older states may be left out. After an error or a cancelled step, iterate again.
    """

    def __init__(self, client: Client, prefix: bytes, exact: bool, after: str) -> None:
        self._run = client._run
        self._client = client.here()
        self._prefix = prefix
        self._exact = exact
        self._ready: deque[_Ready] = deque()
        self._known = _positions(after)
        """Up to where the caller knows each shard. Empty while it gets the present state."""
        self._asked: dict[int, int] = {}
        """Where the next request of each shard begins. Empty until the requests begin."""
        self._polling: set[int] = set()
        self._round = 0
        """Counts how often the watch began anew. Answers of earlier rounds are dropped."""
        self._scan: Scan | None = None
        self._seen: dict[bytes, int] = {}
        """The versions of the keys in the present state. The first answer of a shard may repeat them."""
        self._repeating: set[int] = set()
        self._arrived = trio.Event()
        self._failure: KvError | None = None
        self._filling = trio.Lock()

    @property
    def position(self) -> str:
        """Where the caller is. Keep it, and give it to `watch(after=...)` to continue there, also in another process."""
        return "" if self._scan is not None else ",".join(f"{s}:{n}" for s, n in sorted(self._known.items()))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        if not self._ready:
            await self._run(self._fill)
        change, shard, position = self._ready.popleft()
        if position is not None:
            self._known[shard] = position
        return change

    async def _fill(self) -> None:
        """Wait until there is a change for the caller."""
        async with self._filling:
            while not self._ready:
                if self._failure is not None:
                    failure, self._failure = self._failure, None
                    raise failure
                if not self._asked:
                    await self._begin()
                elif self._scan is None or not await self._read_state(self._scan):
                    self._poll_all()
                    self._arrived = trio.Event()
                    await self._arrived.wait()

    async def _begin(self) -> None:
        """Find out where to begin. Without a position for each shard, the present state comes first."""
        client = self._client
        count = await client._shards(None)
        shards = [client._router.shard_of(self._prefix)] if self._exact else list(range(count))
        if set(self._known) == set(shards):
            self._asked = dict(self._known)
            return
        self._known, asked = {}, {}
        for shard in shards:
            reply = await client._read(Method.WATCH, [shard, self._prefix, self._exact, None], shard, None)
            asked[shard] = int(result_of(reply, uncertain=False))
        self._asked, self._repeating = asked, set(shards)
        self._scan = client.scan(prefix=self._prefix, deadline_s=None)

    async def _read_state(self, scan: Scan) -> bool:
        """Take the next key of the present state. False if there is none left."""
        if self._exact:
            try:
                value, version = await self._client.get(self._prefix, deadline_s=None)
                self._show(self._prefix, value, version)
            except NoKey:
                self._ready.append(_Ready(Change(self._prefix, None, 0), 0, None))
        else:
            async for row in scan:
                self._show(*row)
                return True
        self._scan = None
        self._known = dict(self._asked)
        return bool(self._ready)

    def _show(self, key: bytes, value: bytes, version: int) -> None:
        self._seen[key] = version
        self._ready.append(_Ready(Change(key, value, version), 0, None))

    # --- the requests that wait ---------------------------------------------------------------------------------------

    def _poll_all(self) -> None:
        for shard in self._asked:
            if shard not in self._polling:
                self._polling.add(shard)
                self._client._router.rpc.start_soon(partial(self._poll, shard, self._round))

    async def _poll(self, shard: int, begun: int) -> None:
        """One request. Its answer waits here for the caller."""
        args = [shard, self._prefix, self._exact, self._asked[shard]]
        try:
            reply = await self._client._read(Method.WATCH, args, shard, None, ask_again_s=ASK_AGAIN_S)
            if begun != self._round:
                return
            if reply.code is Code.BEHIND:
                self._begin_anew()
                return
            position = int(result_of(reply, uncertain=False))
            self._take(shard, position, list(rows_of(reply.fields[1])))
        except KvError as error:
            self._failure = error
        except CodecError as error:
            self._failure = Refused(f"the server replied in another format: {error}")
        finally:
            if begun == self._round:
                self._polling.discard(shard)
            self._arrived.set()

    def _take(self, shard: int, position: int, rows: list[tuple[bytes, bytes | None, int]]) -> None:
        if shard in self._repeating:
            rows = [row for row in rows if self._seen.get(row[0], 0) != row[2]]
            self._repeating.discard(shard)
            if not self._repeating:
                self._seen.clear()
        self._asked[shard] = position
        for row in rows:
            self._ready.append(_Ready(Change(*row), shard, None))
        if rows:
            self._ready[-1] = self._ready[-1]._replace(position=position)
        else:
            self._known[shard] = position

    def _begin_anew(self) -> None:
        self._round += 1
        self._polling, self._asked, self._known = set(), {}, {}
        self._ready.clear()
        self._ready.append(_Ready(Change(b"", None, 0, reset=True), 0, None))


def _positions(after: str) -> dict[int, int]:
    try:
        return {int(shard): int(number) for shard, number in (item.split(":") for item in after.split(",") if after)}
    except ValueError:
        raise ValueError(f"not the position of a watch: {after!r:.60}") from None
