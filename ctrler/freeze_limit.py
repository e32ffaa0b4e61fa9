"""The limit on how many bytes of shards a change freezes at the same time.

Shards that are copied together share the bandwidth of their groups. Without a limit, each would stay frozen until
nearly all of them were copied.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import trio

from shardkv.ctrler.copy_progress import MAX_FROZEN_BYTES_PER_GROUP

MAX_YIELD_TO_FROZEN_S = 1.0
"""The longest pause per page with which a live copy lets frozen shards go first. Its own writes pile up meanwhile."""


class FrozenBytesLimit:
    """The frozen bytes at each group. In all methods, `gids` are a shard's source and target, and `size` its bytes."""

    def __init__(self) -> None:
        self._bytes: Counter[int] = Counter()
        self._released = trio.lowlevel.ParkingLot()

    def has_room(self, gids: Sequence[int], size: int) -> bool:
        """Return whether the shard fits into `MAX_FROZEN_BYTES_PER_GROUP` at each group. A group without a frozen shard
        allows any size."""
        return not any(self._bytes[gid] and self._bytes[gid] + size > MAX_FROZEN_BYTES_PER_GROUP for gid in gids)

    async def wait_for_room(self, gids: Sequence[int], size: int) -> None:
        """Wait until `has_room`. Then call `reserve` before the next `await`, or another task may take the room."""
        while not self.has_room(gids, size):
            await self._released.park()

    @contextmanager
    def reserve(self, gids: Sequence[int], size: int) -> Iterator[None]:
        """Count the shard as frozen during the block, and then wake the copies that wait."""
        self._bytes.update(dict.fromkeys(gids, size))
        try:
            yield
        finally:
            self._bytes.subtract(dict.fromkeys(gids, size))
            self._released.unpark_all()

    async def yield_to_frozen_shards(self, gids: Sequence[int]) -> bool:
        """Wait until the groups send or receive no frozen shard. Return False if they still do after
        `MAX_YIELD_TO_FROZEN_S`.

        Call this before each page of a live copy, or the calls for a frozen shard would queue behind it.
        """
        with trio.move_on_after(MAX_YIELD_TO_FROZEN_S) as waiting:
            while any(self._bytes[gid] for gid in gids):
                await self._released.park()
        return not waiting.cancelled_caught
