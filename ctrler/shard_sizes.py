"""How large the shards of a change are. One STATUS of a group answers this for all its shards."""

from __future__ import annotations

from collections import defaultdict
from math import inf

import trio

from shardkv.codes import Code
from shardkv.ctrler.first_change import held_shards
from shardkv.ctrler.moves import ANSWER_MAX_S, ANSWER_S, ShardGroup, StoredChange
from shardkv.errors import Unavailable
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

    async def _ask(self, group: ShardGroup) -> list[ShardStatus]:
        patience_s = ANSWER_S
        while True:
            try:
                # Only the leader answers TICK, so STATUS goes there first. A lagging peer could call a large shard small.
                await group.call(Method.TICK, [0], deadline_s=patience_s, attempt_s=patience_s)
                reply = await held_shards(group, patience_s, patience_s)
                return statuses_of(reply) if reply.code is Code.OK else []
            except CodecError:
                return []  # the next step reports a group that replies in another format
            except Unavailable:
                patience_s = min(2 * patience_s, ANSWER_MAX_S)
                await self._stored.check(group)
