"""How large the shards of a change are. One STATUS of a group answers this for all its shards."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from math import inf

import trio

from shardkv.codes import Code
from shardkv.ctrler.fan_out import for_all
from shardkv.ctrler.groups import ANSWER_MAX_S, ANSWER_S, ShardGroup, held_shards
from shardkv.ctrler.move_types import ChangeOutdated, ChangeOver, Move, StoredChange
from shardkv.errors import KvError, Unavailable
from shardkv.protocol import Method
from shardkv.raftlog.codec import CodecError
from shardkv.replies import ShardStatus, statuses_of

FRESH_S = 10.0
"""For how long a group's answer is used."""


class ShardSizes:
    """Asks the sources of one change. The sizes are estimates: no safety depends on them."""

    def __init__(self, stored: StoredChange) -> None:
        self._stored = stored
        self._known: dict[int, dict[int, ShardStatus]] = {}
        self._until: dict[int, float] = {}
        self._turns: defaultdict[int, trio.Lock] = defaultdict(trio.Lock)

    async def status_of(self, group: ShardGroup, shard: int) -> ShardStatus | None:
        """None if the peer that answers does not hold the shard, for example because it lags. Waits for an unreachable
        group. Raises as `StoredChange.check`."""
        async with self._turns[group.gid]:
            if trio.current_time() >= self._until.get(group.gid, -inf):
                rows = await self._ask(group)
                self._known[group.gid] = {row.shard: row for row in rows if row.state in ("serving", "frozen")}
                self._until[group.gid] = trio.current_time() + FRESH_S
        return self._known[group.gid].get(shard)

    async def frozen_first(self, moves: Sequence[Move]) -> list[Move]:
        """The moves, beginning with the shards that an earlier controller has frozen: their clients wait. Of those, the last
        ones come first, since the others are probably installed. This does not wait for an unreachable source."""

        async def ask(source: ShardGroup) -> None:
            with suppress(KvError, ChangeOver, ChangeOutdated):  # its moves will meet the same
                await self.status_of(source, 0)

        def place(move: Move) -> int:
            status = None if move.source is None else self._known.get(move.source.gid, {}).get(move.shard)
            return -1 - move.shard if status is not None and status.state == "frozen" else move.shard

        with trio.move_on_after(2 * ANSWER_S):
            await for_all({move.source.gid: move.source for move in moves if move.source is not None}.values(), ask)
        return sorted(moves, key=place)

    async def _ask(self, group: ShardGroup) -> list[ShardStatus]:
        timeout_s = ANSWER_S
        while True:
            try:
                # Only the leader answers TICK, so STATUS goes there first. A lagging peer could call a large shard small.
                await group.call(Method.TICK, [0], deadline_s=timeout_s, attempt_s=timeout_s)
                reply = await held_shards(group, timeout_s, timeout_s)
                return statuses_of(reply) if reply.code is Code.OK else []
            except CodecError:
                return []  # the next step reports a group that replies in another format
            except Unavailable:
                timeout_s = min(2 * timeout_s, ANSWER_MAX_S)
                await self._stored.check(group)
