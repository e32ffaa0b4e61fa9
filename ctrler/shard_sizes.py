"""The sizes of a change's shards, which decide on live copies. One STATUS call gives all sizes of a group."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from math import inf

import trio

from shardkv.ctrler.fan_out import for_all_concurrently
from shardkv.ctrler.groups import GROUP_CALL_TIMEOUT_S, MAX_GROUP_CALL_TIMEOUT_S, ShardGroup, fetch_held_shards_reply
from shardkv.ctrler.move_types import ChangeOutdated, ChangeOver, Move, RunningChangeRecord
from shardkv.errors import KvError, Unavailable
from shardkv.raftlog.codec import CodecError
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method
from shardkv.wire.replies import ShardStatus, statuses_of

SIZE_CACHE_TTL_S = 10.0
"""The time for which a group's sizes are cached."""


class ShardSizes:
    """A cache of the shard sizes that the source groups report. A wrong size can slow a move down, but loses no
    data."""

    def __init__(self, stored: RunningChangeRecord) -> None:
        self._stored = stored
        self._known: dict[int, dict[int, ShardStatus]] = {}
        self._until: dict[int, float] = {}
        self._turns: defaultdict[int, trio.Lock] = defaultdict(trio.Lock)

    async def status_of(self, group: ShardGroup, shard: int) -> ShardStatus | None:
        """Return a shard's size and state, or None if the peer's reply does not show it, for example because it lags.

        Waits for an unreachable group, and meanwhile raises as `RunningChangeRecord.check` does.
        """
        async with self._turns[group.gid]:
            if trio.current_time() >= self._until.get(group.gid, -inf):
                rows = await self._fetch_statuses(group)
                self._known[group.gid] = {row.shard: row for row in rows if row.state in ("serving", "frozen")}
                self._until[group.gid] = trio.current_time() + SIZE_CACHE_TTL_S
        return self._known[group.gid].get(shard)

    async def frozen_first(self, moves: Sequence[Move]) -> list[Move]:
        """Sort the moves so that shards which are frozen already come first, because their clients are waiting.

        Among those the highest come first, since the lower ones are probably installed. Waits only briefly for a silent
        group.
        """

        async def ask(source: ShardGroup) -> None:
            with suppress(KvError, ChangeOver, ChangeOutdated):  # the moves from this group will raise the same error
                await self.status_of(source, 0)

        def place(move: Move) -> int:
            status = None if move.source is None else self._known.get(move.source.gid, {}).get(move.shard)
            return -1 - move.shard if status is not None and status.state == "frozen" else move.shard

        with trio.move_on_after(2 * GROUP_CALL_TIMEOUT_S):
            await for_all_concurrently(
                {move.source.gid: move.source for move in moves if move.source is not None}.values(), ask
            )
        return sorted(moves, key=place)

    async def _fetch_statuses(self, group: ShardGroup) -> list[ShardStatus]:
        timeout_s = GROUP_CALL_TIMEOUT_S
        while True:
            try:
                # Only the leader answers TICK, so STATUS goes there first. A lagging peer could call a large shard
                # small.
                await group.call(Method.TICK, [0], deadline_s=timeout_s, attempt_s=timeout_s)
                reply = await fetch_held_shards_reply(group, timeout_s, timeout_s)
                return statuses_of(reply) if reply.code is Code.OK else []
            except CodecError:
                return []  # the next step reports a group that replies in another format
            except Unavailable:
                timeout_s = min(2 * timeout_s, MAX_GROUP_CALL_TIMEOUT_S)
                await self._stored.check(group)
