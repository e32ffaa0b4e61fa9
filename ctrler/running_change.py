"""The record `next` while the shards move: whether the change still runs, and which INSTALLs may have been sent."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

import trio

from shardkv.ctrler.config_store import NEXT_CHANGE_KEY, pack_change
from shardkv.ctrler.directory import GroupDirectory
from shardkv.ctrler.groups import RetiredGroup, ShardGroup
from shardkv.ctrler.move_types import ChangeOutdated, ChangeOver
from shardkv.ctrler.records import ConfigState, Records
from shardkv.errors import Refused


class RunningChange:
    """The `RunningChangeRecord` of the change that runs in `state`.

    `cancel(reason)` must cancel the change, and may raise `Refused` if it has ended.
    """

    def __init__(
        self,
        state: ConfigState,
        records: Records,
        directory: GroupDirectory,
        cancel: Callable[[str], Awaitable[object]],
    ) -> None:
        assert state.running is not None, "no change runs"
        self._records = records
        self._directory = directory
        self._cancel = cancel
        self._state = state
        self._change = state.running
        self._asked: set[int] = set()
        self._created: set[int] = set()
        """The shards of `expect_installs`. They have no source."""
        self._written: set[int] = set()
        """The shards whose INSTALL this object's own writes have recorded."""
        self._turn = trio.Lock()

    def expect_installs(self, shards: Iterable[int]) -> None:
        """Make the next `record_install` record these shards too, which are created empty, in the same write.

        Each must have been probed. Otherwise a cancel might wait forever for a group that refuses the shard.
        """
        self._created.update(shards)
        self._asked |= self._created

    async def given_up(self) -> frozenset[int]:
        """Read which shards any controller has given up at their targets in this change."""
        return await self._records.given_up(self._change.config.num)

    async def record_given_up(self, shards: set[int]) -> None:
        """Store that these shards return to their sources, although their targets may have accepted writes."""
        if shards:
            await self._records.add_given_up(self._change.config.num, shards)

    async def _read(self) -> None:
        """Read the change again. Raises `ChangeOver` if it has ended, and `ChangeOutdated` if it was cancelled
        since."""
        state = await self._records.read_state()
        change, num = state.running, self._change.config.num
        if change is None or change.config.num != num:
            raise ChangeOver(f"another controller has finished change {num}")
        if change.cancelled != self._change.cancelled:
            raise ChangeOutdated(f"change {num} was cancelled")
        self._change, self._state = change, state

    async def check(self, group: ShardGroup) -> None:
        """Raise `ChangeOver` if the change has ended, and `ChangeOutdated` after a cancel or new addresses of
        `group`."""
        await self._read()
        if isinstance(group, RetiredGroup):
            return
        if not set((await self._directory.addresses(group.gid)).values()) <= set(group.addresses):
            raise ChangeOutdated(f"group {group.gid} has new addresses")

    async def target_is_silent(self, shard: int, why: str) -> None:
        """Cancel the change and raise as `_read` does. But return if an INSTALL may have been sent for the shard."""
        await self._read()
        if shard not in self._change.installs:
            with suppress(Refused):
                await self._cancel(why)
            await self._read()

    async def record_install(self, shard: int) -> None:
        """Store that an INSTALL may be sent, or raise as `_read` does. Calls that arrive during a write share the next
        write."""
        self._asked.add(shard)
        is_repeat = shard in self._change.installs and shard not in self._created
        async with self._turn:
            # The change may have been cancelled since that was recorded. The summary may then have the floor that was
            # meant for the source alone, and both groups would give out the same versions.
            # The same holds if another task's read has brought the shard in while this call waited for its turn.
            if is_repeat or (
                shard in self._change.installs and shard not in self._created and shard not in self._written
            ):
                await self._read()
            while shard not in self._change.installs:
                change = self._change._replace(installs=self._change.installs | self._asked)
                if version := await self._records.try_put(
                    NEXT_CHANGE_KEY, pack_change(change), self._state.next_version
                ):
                    self._written |= change.installs - self._change.installs
                    self._change, self._state = change, self._state._replace(next_version=version)
                else:
                    await self._read()
