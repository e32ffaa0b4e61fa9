"""Limits how many bytes a change freezes at the same time.

Shards that are copied together share the speed of their groups, so each stays frozen until nearly all are copied.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import trio

from shardkv.ctrler.copy_progress import FROZEN_BYTES

GIVE_WAY_S = 1.0
"""The longest wait of a live copy for frozen shards. Its own changes pile up meanwhile."""


class FreezeLimit:
    """The frozen bytes of one change, by group."""

    def __init__(self) -> None:
        self._bytes: Counter[int] = Counter()
        self._released = trio.lowlevel.ParkingLot()

    def has_room(self, gids: Sequence[int], size: int) -> bool:
        """Whether all these groups may freeze `size` more bytes."""
        return not any(self._bytes[gid] and self._bytes[gid] + size > FROZEN_BYTES for gid in gids)

    async def wait_for_room(self, gids: Sequence[int], size: int) -> None:
        """Until `has_room`. Call `reserve` before the next checkpoint."""
        while not self.has_room(gids, size):
            await self._released.park()

    @contextmanager
    def reserve(self, gids: Sequence[int], size: int) -> Iterator[None]:
        """Count `size` bytes as frozen in these groups."""
        self._bytes.update(dict.fromkeys(gids, size))
        try:
            yield
        finally:
            self._bytes.subtract(dict.fromkeys(gids, size))
            self._released.unpark_all()

    async def give_way(self, gids: Sequence[int]) -> bool:
        """Call this before a page of a shard that is still served. The steps of a frozen shard would queue behind it.
        False if one is still frozen."""
        with trio.move_on_after(GIVE_WAY_S) as waiting:
            while any(self._bytes[gid] for gid in gids):
                await self._released.park()
        return not waiting.cancelled_caught
