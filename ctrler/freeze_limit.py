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
    """This counts, for each group, the bytes of the frozen shards that it sends or receives during one change. Copies wait
    here before they freeze a shard, so that no shard stays frozen for long."""

    def __init__(self) -> None:
        self._bytes: Counter[int] = Counter()
        self._released = trio.lowlevel.ParkingLot()

    def has_room(self, gids: Sequence[int], size: int) -> bool:
        """Return whether a shard of `size` bytes may be frozen now, given the groups `gids` that send and receive it. Each
        group must stay within `FROZEN_BYTES`, unless it has no other frozen shard."""
        return not any(self._bytes[gid] and self._bytes[gid] + size > FROZEN_BYTES for gid in gids)

    async def wait_for_room(self, gids: Sequence[int], size: int) -> None:
        """Wait until a shard of `size` bytes may be frozen at the groups `gids`. Then call `reserve` before the next
        `await`, or another task may take the room."""
        while not self.has_room(gids, size):
            await self._released.park()

    @contextmanager
    def reserve(self, gids: Sequence[int], size: int) -> Iterator[None]:
        """Count `size` bytes as frozen at each of the groups `gids` during the `with` block. At its end, wake the copies
        that wait."""
        self._bytes.update(dict.fromkeys(gids, size))
        try:
            yield
        finally:
            self._bytes.subtract(dict.fromkeys(gids, size))
            self._released.unpark_all()

    async def give_way(self, gids: Sequence[int]) -> bool:
        """Wait until the groups `gids` have no frozen shard, for at most `GIVE_WAY_S`. Returns False if the wait timed out.
        Call this before sending a page of a shard that is still served, because the urgent calls for a frozen shard would
        queue behind that page."""
        with trio.move_on_after(GIVE_WAY_S) as waiting:
            while any(self._bytes[gid] for gid in gids):
                await self._released.park()
        return not waiting.cancelled_caught
