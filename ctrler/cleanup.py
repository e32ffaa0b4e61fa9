"""The cleanup, the last step of a change. A group that is unreachable gets its tasks later."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from itertools import groupby
from operator import itemgetter

import trio

from shardkv.config import NO_OWNER_GID, ShardConfig
from shardkv.ctrler.config_store import CLEANUP_KEY, CleanupRecord, CleanupTask, pack_cleanup, unpack_cleanup
from shardkv.ctrler.directory import GroupDirectory
from shardkv.ctrler.groups import ShardGroup, fetch_shard_statuses
from shardkv.ctrler.records import Records
from shardkv.ctrler.repairs import Repairs, try_skip_lost_versions
from shardkv.errors import Refused, Unavailable
from shardkv.raftlog.codec import CodecError
from shardkv.store.failpoints import remote_step_failpoints
from shardkv.wire.codes import Code
from shardkv.wire.protocol import DeleteShard, Keep, Revoke, encode_command
from shardkv.wire.replies import decode_reply

DELETE_SHARD_STEP = remote_step_failpoints("move.delete", "the source deletes a shard")
RECORD_CLEANUP_STEP = remote_step_failpoints("config.cleaned", "what was moved away is deleted everywhere")
MAX_CONCURRENT_DELETES = 16
"""The most shards that are cleaned up at the same time."""
CLEANUP_TASK_TIMEOUT_S = 1.0
"""How long to wait for a group to do a cleanup task, before the task is left for a later try."""


class Cleaner:
    """The worker of the cleanup. What it cannot do now stays in the record `cleaned`, for any controller to do
    later."""

    def __init__(self, records: Records, directory: GroupDirectory, repairs: Callable[[], Repairs]) -> None:
        self._records = records
        self._directory = directory
        self._repairs = repairs
        self.configs: dict[int, ShardConfig] = {}
        """A cache of the configurations before and after the last change, by number."""
        self.groups: dict[int, ShardGroup] = {}
        """The clients that the last change used, by gid, for the cleanup right after it."""
        self.unreachable: set[int] = set()
        """The groups that did not answer. They are skipped until a cleanup that does not directly follow a change."""

    async def read_cleanup(self) -> tuple[CleanupRecord, int]:
        """Return the record `cleaned` and its version."""
        value, version = await self._records.get(CLEANUP_KEY, newest=False)
        return (CleanupRecord(0, frozenset()) if value is None else unpack_cleanup(value)), version

    async def clean(self, current: int | None = None, *, after_change: bool = False) -> bool:
        """Clean up the changes up to `current`, and do the tasks that earlier cleanups left. Return whether all are
        done.

        None stands for the current configuration.

        A group that does not answer does not delay the others, and its tasks are stored for the next call. Pass
        `after_change` directly after a change: the cleaner then reuses that change's clients, and skips groups that
        were unreachable before.
        """
        if not after_change:
            self.unreachable.clear()
            self.groups = {}
        if current is None:
            current = (await self._records.current(newest=False))[0].num
        while True:
            cleanup, version = await self.read_cleanup()
            tasks = cleanup.tasks
            for num in self._repairs().config_numbers(cleanup.num + 1, current, current):
                # A repair takes shards only from groups that are not called.
                if self._repairs().repair_for_config(num) is None:
                    tasks |= await self._tasks_for_change(num)
            tasks -= await self._do_tasks(tasks)
            now = CleanupRecord(max(cleanup.num, current), tasks)
            if now == cleanup or await self._put_cleanup(now, version):
                return not tasks

    async def _put_cleanup(self, cleanup: CleanupRecord, version: int) -> bool:
        RECORD_CLEANUP_STEP.begin.reach()
        if not await self._records.try_put(CLEANUP_KEY, pack_cleanup(cleanup), version):
            return False
        RECORD_CLEANUP_STEP.done.reach()
        return True

    async def _tasks_for_change(self, num: int) -> set[CleanupTask]:
        """Return a task for each shard that change `num` took from a group, which tells that group to delete its
        copy."""
        old, new = await self._config(num - 1), await self._config(num)
        pairs = enumerate(zip(old.shards, new.shards, strict=True))
        return {
            CleanupTask(old_gid, shard, num)
            for shard, (old_gid, new_gid) in pairs
            if old_gid not in (new_gid, NO_OWNER_GID)
        }

    async def _config(self, num: int) -> ShardConfig:
        return self.configs.get(num) or (await self._records.past(num)).config

    async def add_unfreeze_tasks(self, current: ShardConfig, gids: Collection[int]) -> None:
        """Add a task for each shard that a cancelled change has left frozen at its owner, one of the groups `gids`.

        A group that does not answer is skipped. Controllers before 0.10.0 dropped that task if a group on empty disks
        refused it.
        """
        tasks = set()
        for gid in sorted(gids):
            try:
                statuses = await fetch_shard_statuses(await self._directory.group(gid))
            except Unavailable, CodecError:
                continue
            for status in statuses:
                # The peer may lag. That is harmless, because a group ignores a keep with an old number.
                if status.state == "frozen" and await self._shard_has_stayed(status.shard, gid, status.num, current):
                    tasks.add(CleanupTask(gid, status.shard, status.num, keep=True))
        await self.add_tasks(tasks)

    async def _shard_has_stayed(self, shard: int, gid: int, since: int, current: ShardConfig) -> bool:
        """Return whether change `since` and all later ones have left the shard with this group."""
        numbers = list(self._repairs().config_numbers(since, current.num, current.num))
        if not numbers or len(numbers) != current.num - since + 1:
            return False  # the change still runs, or the history has a gap and so proves nothing
        for num in reversed(numbers):
            if (await self._config(num)).shards[shard] != gid:
                return False
        return True

    async def add_tasks(self, tasks: set[CleanupTask]) -> None:
        """Store further tasks for the next `clean`."""
        if tasks:
            await self.change_tasks(lambda known: known | tasks)

    async def change_tasks(self, change: Callable[[frozenset[CleanupTask]], frozenset[CleanupTask]]) -> None:
        """Replace the stored tasks by `change(tasks)`. After a failed or unconfirmed write, `change` is called
        again."""
        while True:
            cleanup, version = await self.read_cleanup()
            now = cleanup._replace(tasks=change(cleanup.tasks))
            if now == cleanup or await self._put_cleanup(now, version):
                return

    async def _do_tasks(self, tasks: Collection[CleanupTask]) -> set[CleanupTask]:
        """Do these tasks, and return those that succeeded. Once a group has timed out, skip its remaining ones."""
        room = trio.CapacityLimiter(MAX_CONCURRENT_DELETES)
        done: set[CleanupTask] = set()
        # These records are older than the tasks, so they need no read that a majority confirms.
        cancelled = sorted({task.num for task in tasks if task.keep})
        given_up = {num: await self._records.given_up(num, newest=False) for num in cancelled}

        async def may_send(group: ShardGroup, task: CleanupTask) -> bool:
            needs_floor = task.keep and task.shard in given_up[task.num]
            return not needs_floor or await try_skip_lost_versions(group, task.shard, task.num, CLEANUP_TASK_TIMEOUT_S)

        async def clean_shard(group: ShardGroup, shard_tasks: Sequence[CleanupTask]) -> None:
            async with room:
                for task in shard_tasks:  # oldest change first: a revoke must name the change that installed the copy
                    if group.gid in self.unreachable:
                        return
                    try:
                        if await may_send(group, task) and await try_cleanup_task(group, task, CLEANUP_TASK_TIMEOUT_S):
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
        """Drop the tasks of a group that is gone forever. Raises `Refused` for a member, which may have to keep a
        shard."""
        if gid in (await self._records.read_state()).members:
            raise Refused(f"group {gid} is a member of the configuration: it must leave first")
        await self.change_tasks(lambda tasks: frozenset(task for task in tasks if task.gid != gid))


async def try_cleanup_task(group: ShardGroup, task: CleanupTask, deadline_s: float) -> bool:
    """Do one task. Return True if it is done or no longer needed, and False if the group refuses.

    Raises `Unavailable` if the group does not answer in time.
    """
    command = Keep(task.shard, task.num) if task.keep else DeleteShard(task.shard, task.num)
    DELETE_SHARD_STEP.begin.reach()
    body = await group.command(encode_command(command), deadline_s=deadline_s)
    if decode_reply(body, 0).code is Code.INSTALLED:
        # The group serves the shard, but the change was cancelled without its answer.
        body = await group.command(encode_command(Revoke(task.shard, task.num)), deadline_s=deadline_s)
    DELETE_SHARD_STEP.done.reach()
    # A refusal never ends a task. It may come from a stand-in on empty disks, while the real group still has the shard.
    return decode_reply(body, 0).code in (Code.OK, Code.GONE, Code.STALE)
