"""While the shards of a change move, this module keeps track of that change in the store, in the record `next`.

It tells the moves whether the change has ended or was cancelled. It also stores for which shards an INSTALL may have been
sent, the command that lets the new group serve a shard.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

import trio

from shardkv.ctrler.config_store import NEXT, pack_change
from shardkv.ctrler.directory import GroupDirectory
from shardkv.ctrler.groups import RetiredGroup, ShardGroup
from shardkv.ctrler.move_types import ChangeOutdated, ChangeOver
from shardkv.ctrler.records import ConfigState, Records
from shardkv.errors import Refused


class RunningChange:
    """The code that moves shards uses this object to read and update the running change of the configuration in the
    controllers' store. So it learns when the change has ended or was cancelled. This implements `StoredChange`.

    `state` is what was read from the store (`records`), and must have a running change. `directory` has the groups'
    addresses. The function `cancel(reason)` must cancel the change, and may raise `Refused` if it has ended.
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
        self._turn = trio.Lock()

    def expect_installs(self, shards: Iterable[int]) -> None:
        """Announce that the new groups of these shards will soon be told to serve them. Each such shard must first be
        noted in the controllers' store, and the next `record_install` then notes them all in one write.

        Each new group must already have answered the first call of the shard's move. Otherwise a cancel might wait
        forever for a group that refuses the shard.
        """
        self._asked.update(shards)

    async def _read(self) -> None:
        """Read the running change of the configuration from the controllers' store again, and update this object's copy
        of it. Raises `ChangeOver` if it has ended, and `ChangeOutdated` if it was cancelled since the last read."""
        state = await self._records.read_state()
        change, num = state.running, self._change.config.num
        if change is None or change.config.num != num:
            raise ChangeOver(f"another controller has finished change {num}")
        if change.cancelled != self._change.cancelled:
            raise ChangeOutdated(f"change {num} was cancelled")
        self._change, self._state = change, state

    async def check(self, group: ShardGroup) -> None:
        """Check whether it is still worth waiting for a `group` that does not answer or refuses a step of a shard's move.
        Raises `ChangeOver` if the change of the configuration has ended, and `ChangeOutdated` if it was cancelled or the
        group has reported new addresses."""
        await self._read()
        if isinstance(group, RetiredGroup):
            return
        if not set((await self._directory.addresses(group.gid)).values()) <= set(group.addresses):
            raise ChangeOutdated(f"group {group.gid} has new addresses")

    async def target_is_silent(self, shard: int, why: str) -> None:
        """Cancel the running change of the configuration, because the new group of this moving shard has been unreachable
        or out of space for too long. `why` is the reason for the client.

        The call then raises `ChangeOutdated`, or `ChangeOver` if the change has ended, so that the move stops. But if
        that group may already have been told to serve the shard, nothing is cancelled, and the call returns normally.
        """
        await self._read()
        if shard not in self._change.installs:
            with suppress(Refused):
                await self._cancel(why)
            await self._read()

    async def record_install(self, shard: int) -> None:
        """Note in the controllers' store that this shard's new group may be told to serve it from now on. A later cancel
        then asks that group before it returns the shard to its old one. Calls that arrive during a write share the next
        write.

        Raises `ChangeOver` if the change of the configuration has ended, and `ChangeOutdated` if it was cancelled.
        """
        self._asked.add(shard)
        async with self._turn:
            while shard not in self._change.installs:
                change = self._change._replace(installs=self._change.installs | self._asked)
                if version := await self._records.try_put(NEXT, pack_change(change), self._state.next_version):
                    self._change, self._state = change, self._state._replace(next_version=version)
                else:
                    await self._read()
