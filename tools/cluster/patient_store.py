"""`DiskSpaceWaitingStore`, through which a restore writes the controllers' records. It waits if they are short of disk
space."""

from __future__ import annotations

import trio

from shardkv.ctrler.config_store import RemoteStore
from shardkv.ctrler.move_calls import NO_SPACE_RETRY_S
from shardkv.errors import Unavailable
from shardkv.tools.common.failure import warn


class DiskSpaceWaitingStore(RemoteStore):
    """A `RemoteStore` whose puts also wait for disk space, as the copy of a shard does. The caller sets the
    deadline."""

    _has_warned = False

    async def put(self, key: str, value: bytes, version: int) -> int:
        """Write as `ConfigStore.put` does. Say once on standard error that the controllers are short of space."""
        while True:
            try:
                return await super().put(key, value, version)
            except Unavailable:  # without a deadline, a put raises it only for lack of space, and has had no effect
                if not self._has_warned:
                    warn("the controllers are short of disk space: waiting for more")
                    self._has_warned = True
                await trio.sleep(NO_SPACE_RETRY_S)
