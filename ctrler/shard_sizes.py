"""This module finds out how large the shards of a change are, which decides how each is copied. One STATUS call to a group
gives the sizes of all its shards, so the answer is cached."""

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
"""The sizes of a group's shards are cached for this many seconds, before the group is asked again."""


class ShardSizes:
    """This asks groups how large the shards are that they must hand over, and caches the answers. A shard's size decides
    whether it is copied while clients use it, or simply taken out of service for its move. A wrong size can slow a move
    down, but loses no data.

    While a group is unreachable, `stored` is asked whether the change of the configuration that moves the shards still
    runs.
    """

    def __init__(self, stored: StoredChange) -> None:
        self._stored = stored
        self._known: dict[int, dict[int, ShardStatus]] = {}
        self._until: dict[int, float] = {}
        self._turns: defaultdict[int, trio.Lock] = defaultdict(trio.Lock)

    async def status_of(self, group: ShardGroup, shard: int) -> ShardStatus | None:
        """Return the size and the state of a shard at `group`, from the cache if that is fresh. Returns None if the peer
        that answered does not hold the shard, for example because it lags.

        This waits for an unreachable group. Meanwhile it raises `ChangeOver` if the change of the configuration that
        moves the shard ends, and `ChangeOutdated` if the change is cancelled or the group gets new addresses.
        """
        async with self._turns[group.gid]:
            if trio.current_time() >= self._until.get(group.gid, -inf):
                rows = await self._ask(group)
                self._known[group.gid] = {row.shard: row for row in rows if row.state in ("serving", "frozen")}
                self._until[group.gid] = trio.current_time() + FRESH_S
        return self._known[group.gid].get(shard)

    async def frozen_first(self, moves: Sequence[Move]) -> list[Move]:
        """Return the moves in the order in which they should run. Shards that an earlier controller has already frozen come
        first, because their clients are waiting. Among those, the highest shard numbers come first, since the lower ones
        are probably installed already. This waits only briefly for an unreachable group."""

        async def ask(source: ShardGroup) -> None:
            with suppress(KvError, ChangeOver, ChangeOutdated):  # the moves from this group will raise the same error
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
