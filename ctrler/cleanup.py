"""The last step of a change: delete the shards at their old groups. A group that is unreachable is told later."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from itertools import groupby
from operator import itemgetter

import trio

from shardkv.codes import Code
from shardkv.config import NOBODY, ShardConfig
from shardkv.ctrler.config_store import CLEANED, Cleanup, CleanupTask, pack_cleanup, unpack_cleanup
from shardkv.ctrler.directory import GroupDirectory
from shardkv.ctrler.groups import ShardGroup
from shardkv.ctrler.records import Records
from shardkv.ctrler.repairs import Repairs
from shardkv.errors import Refused, Unavailable
from shardkv.machine.move_refusals import has_lost_it
from shardkv.protocol import DeleteShard, Keep, Revoke, encode_command
from shardkv.replies import decode_reply
from shardkv.store.failpoints import remote_step

DELETE = remote_step("move.delete", "the source deletes a shard")
CLEAN = remote_step("config.cleaned", "what was moved away is deleted everywhere")
DELETES_AT_ONCE = 16
"""How many shards are deleted at the same time."""
DELETE_S = 1.0
"""How long a delete at an old group is tried. After this it is left for a later cleanup."""


class Cleaner:
    """Does the tasks of the record `cleaned`, and adds those of later changes."""

    def __init__(self, records: Records, directory: GroupDirectory, repairs: Callable[[], Repairs]) -> None:
        self._records = records
        self._directory = directory
        self._repairs = repairs
        self.configs: dict[int, ShardConfig] = {}  # by number: the ones that the next cleanup needs
        self.groups: dict[int, ShardGroup] = {}  # the groups of the last change
        self.unreachable: set[int] = set()  # the groups that did not answer the last cleanup

    async def read_cleanup(self) -> tuple[Cleanup, int]:
        """What is left to clean up, and the version of that record."""
        value, version = await self._records.get(CLEANED, newest=False)
        return (Cleanup(0, frozenset()) if value is None else unpack_cleanup(value)), version

    async def clean(self, current: int | None = None, *, after_change: bool = False) -> bool:
        """Delete old shards: tell the groups what the changes up to `current` took from them. (None: up to the
        current configuration.) Returns False if something is left.

        A group that does not answer does not delay the others. Its tasks are remembered for the next call.
        `after_change`: this is right after a change, so its records are still known, and groups that were silent
        before are skipped.
        """
        if not after_change:
            self.unreachable.clear()
            self.groups = {}
        if current is None:
            current = (await self._records.current(newest=False))[0].num
        while True:
            cleanup, version = await self.read_cleanup()
            tasks = cleanup.tasks
            for num in self._repairs().numbers(cleanup.num + 1, current, current):
                if self._repairs().of(num) is None:  # a repair takes shards only from groups that are not called
                    tasks |= await self._cleanup_of(num)
            tasks -= await self._do_tasks(tasks)
            now = Cleanup(max(cleanup.num, current), tasks)
            if now == cleanup or await self._put_cleanup(now, version):
                return not tasks

    async def _put_cleanup(self, cleanup: Cleanup, version: int) -> bool:
        CLEAN.begin.reach()
        if not await self._records.try_put(CLEANED, pack_cleanup(cleanup), version):
            return False
        CLEAN.done.reach()
        return True

    async def _cleanup_of(self, num: int) -> set[CleanupTask]:
        """What must be deleted after change `num`."""
        old, new = [self.configs.get(n) or (await self._records.past(n)).config for n in (num - 1, num)]
        pairs = enumerate(zip(old.shards, new.shards, strict=True))
        return {
            CleanupTask(old_gid, shard, num) for shard, (old_gid, new_gid) in pairs if old_gid not in (new_gid, NOBODY)
        }

    async def add_tasks(self, tasks: set[CleanupTask]) -> None:
        """Remember these tasks for the next cleanup."""
        if tasks:
            await self.change_tasks(lambda known: known | tasks)

    async def change_tasks(self, change: Callable[[frozenset[CleanupTask]], frozenset[CleanupTask]]) -> None:
        """Store what `change` makes of the tasks of the next cleanup."""
        while True:
            cleanup, version = await self.read_cleanup()
            now = cleanup._replace(tasks=change(cleanup.tasks))
            if now == cleanup or await self._put_cleanup(now, version):
                return

    async def _do_tasks(self, tasks: Collection[CleanupTask]) -> set[CleanupTask]:
        """Do the tasks. Returns those that are done. After one timeout a group is not asked again."""
        room = trio.CapacityLimiter(DELETES_AT_ONCE)
        done: set[CleanupTask] = set()

        async def clean_shard(group: ShardGroup, shard_tasks: Sequence[CleanupTask]) -> None:
            async with room:
                for (
                    task
                ) in shard_tasks:  # in the order of their numbers: a copy is revoked under the number that brought it
                    if group.gid in self.unreachable:
                        return
                    try:
                        if await finish_cleanup(group, task, DELETE_S):
                            done.add(task)
                    except Unavailable:
                        self.unreachable.add(group.gid)

        gids = sorted({task.gid for task in tasks})
        groups = {gid: self.groups.get(gid) or await self._directory.group(gid) for gid in gids}
        async with trio.open_nursery() as nursery:
            for (gid, _), shard_tasks in groupby(sorted(tasks), key=itemgetter(0, 1)):
                nursery.start_soon(clean_shard, groups[gid], list(shard_tasks))
        return done

    async def forget(self, gid: int) -> None:
        """A group is gone forever: forget what was to be cleaned up there. Raises `Refused` for a member, which may
        still have to hear that it keeps a shard."""
        if gid in (await self._records.read_state()).members:
            raise Refused(f"group {gid} is a member of the configuration: it must leave first")
        await self.change_tasks(lambda tasks: frozenset(task for task in tasks if task.gid != gid))


async def finish_cleanup(group: ShardGroup, task: CleanupTask, deadline_s: float) -> bool:
    """Tell a group to delete a shard, or to keep it. False if it refuses. Raises `Unavailable` if it does not answer
    in time."""
    command = Keep(task.shard, task.num) if task.keep else DeleteShard(task.shard, task.num)
    DELETE.begin.reach()
    body = await group.command(encode_command(command), deadline_s=deadline_s)
    if (
        decode_reply(body, 0).code is Code.INSTALLED
    ):  # the group serves the shard, but the change was cancelled without its answer
        body = await group.command(encode_command(Revoke(task.shard, task.num)), deadline_s=deadline_s)
    DELETE.done.reach()
    return decode_reply(body, 0).code in (Code.OK, Code.GONE, Code.STALE) or has_lost_it(decode_reply(body, 0))
