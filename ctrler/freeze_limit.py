"""This module limits how many bytes of shards a change freezes at the same time. Clients of a frozen shard wait until it
has moved.

Shards that are copied together share the bandwidth of their groups. Without a limit, each would stay frozen until nearly
all of them were copied.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import trio

from shardkv.ctrler.copy_progress import FROZEN_BYTES

GIVE_WAY_S = 1.0
"""The copy of a shard that is still served pauses for at most this many seconds per page, to let frozen shards go first.
The pause is limited because the shard's own writes pile up meanwhile."""


class FreezeLimit:
    """This limits how many bytes of moving shards are frozen at each group at a time. To freeze a shard means that its
    old group stops serving it, so its clients wait until it has moved. Copies share their groups' bandwidth, so each
    waits here before it freezes its shard. Otherwise all shards would stay frozen until nearly all were copied."""

    def __init__(self) -> None:
        self._bytes: Counter[int] = Counter()
        self._released = trio.lowlevel.ParkingLot()

    def has_room(self, gids: Sequence[int], size: int) -> bool:
        """Return whether a shard of `size` bytes may be frozen (taken out of service for its move) now, given the groups
        `gids` that send and receive it. The frozen shards of each group may have `FROZEN_BYTES` together. A group without
        another frozen shard allows any size."""
        return not any(self._bytes[gid] and self._bytes[gid] + size > FROZEN_BYTES for gid in gids)

    async def wait_for_room(self, gids: Sequence[int], size: int) -> None:
        """Wait until a shard of `size` bytes may be frozen (taken out of service for its move), without exceeding the
        limit on frozen bytes at the groups `gids` that send and receive it. Then call `reserve` before the next `await`,
        or another task may use up the free bytes."""
        while not self.has_room(gids, size):
            await self._released.park()

    @contextmanager
    def reserve(self, gids: Sequence[int], size: int) -> Iterator[None]:
        """Count a moving shard of `size` bytes as frozen (out of service) during the `with` block, at each of the groups
        `gids` that send and receive it. At the end of the block, wake the copies of other shards that wait to stay within
        the limit on frozen bytes."""
        self._bytes.update(dict.fromkeys(gids, size))
        try:
            yield
        finally:
            self._bytes.subtract(dict.fromkeys(gids, size))
            self._released.unpark_all()

    async def give_way(self, gids: Sequence[int]) -> bool:
        """Let urgent copies go first: wait until the groups `gids` send or receive no frozen shard, one that is out of
        service until it has moved. Returns False if that has not happened after `GIVE_WAY_S` seconds.

        Call this before sending a part of a shard that clients can still use. Otherwise the calls for a frozen shard
        would queue behind that part.
        """
        with trio.move_on_after(GIVE_WAY_S) as waiting:
            while any(self._bytes[gid] for gid in gids):
                await self._released.park()
        return not waiting.cancelled_caught
