"""This module makes one attempt to move all shards of a change of the configuration. `Attempt` has a method for each kind
of change, beginning with the usual one.

An attempt stores no result. If the change is cancelled or a group gets new addresses, the attempt raises `ChangeOutdated`.
The controller then reads the store again, and makes a new attempt.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import trio

from shardkv.config import ShardConfig
from shardkv.ctrler.cleanup import DELETE_S
from shardkv.ctrler.config_store import Cancel, Change, CleanupTask
from shardkv.ctrler.copy_progress import CopyProgress
from shardkv.ctrler.directory import GroupDirectory
from shardkv.ctrler.fan_out import until_error
from shardkv.ctrler.first_change import wait_for_groups
from shardkv.ctrler.groups import RetiredGroup, shards_in_state
from shardkv.ctrler.move_types import MOVE_ERRORS, ChangeOutdated, Move, MoveStep, UnexpectedReply
from shardkv.ctrler.moves import Mover
from shardkv.ctrler.repairs import Repairs, skip_versions
from shardkv.ctrler.running_change import RunningChange
from shardkv.ctrler.shard_sizes import ShardSizes
from shardkv.errors import Refused, Unavailable

MOVES_AT_ONCE = 16
"""A change of the configuration moves at most this many shards between groups at the same time."""
SERVED_POLL_S = 0.2
"""During a recovery, the controller asks the new groups this often, in seconds, whether they serve the recovered shards
yet."""


class ChangeProgress:
    """This collects how far the shard moves of a controller are, so that `shardkv ctrl status` can show it. It exists
    only in memory. `warn` is called with a line for the log when a large shard must be taken out of service for its copy."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self.steps: dict[int, MoveStep] = {}
        """This maps each moving shard to the step of its move that it waits for."""
        self.trouble = ""
        """This describes the unexpected reply of a group that ended the last attempt at a change. It is empty if there was
        none."""
        self.fallbacks = 0
        """This counts how often a large shard had to be frozen for its copy, instead of being copied while clients could
        use it."""
        self.copies: dict[int, Mapping[int, CopyProgress]] = {}
        """This has the progress of each shard's copy, as {number of the change: {shard: progress}}. Only the latest change
        is kept."""

    def note_step(self, step: MoveStep | None, shard: int) -> None:
        """Remember which step of its move `shard` waits for, so that the status can show it. None means that it waits for
        no group."""
        if step is None:
            self.steps.pop(shard, None)
        else:
            self.steps[shard] = step

    def fell_back(self, num: int, shard: int, why: str) -> None:
        """Count and log that a large shard could not be copied to its new group while clients kept using it. The shard is
        instead frozen (not served) for the rest of the copy, so its clients wait longer than usual. `num` is the number
        of the configuration that moves the shard, and `why` is the reason for the log."""
        self.fallbacks += 1
        self._warn(f"change {num}: shard {shard} is frozen for the rest of its copy, because {why}")


class Attempt:
    """This is one attempt to move all shards of a change of the configuration from their old groups to their new ones.

    First call the method that fits the change: `usual` for a join, leave or move, `first` for the cluster's first
    configuration, `repair` after a disaster, or `cancelled`. It returns the shards that stay at their old groups. Then
    store the resulting configuration in the controllers' history, and call `give_back`, which lets the old groups serve
    those shards again.

    All methods may raise `MOVE_ERRORS`, for example if the change is cancelled meanwhile. `now` is a clock in seconds,
    `page_bytes` says about how much is copied in one call, and `level` is the cluster's feature level. The feature level
    is the version of the rules by which peers apply their Raft logs.
    """

    def __init__(
        self,
        change: Change,
        moves: list[Move],
        stored: RunningChange,
        progress: ChangeProgress,
        now: Callable[[], float],
        page_bytes: int,
        level: int,
    ) -> None:
        self._change = change
        self._num = change.config.num
        self._moves = moves
        self._stored = stored
        self._progress = progress
        self._now = now
        self._sizes = ShardSizes(stored)
        fell_back = partial(progress.fell_back, self._num)
        self._mover = Mover(
            change, stored, progress.note_step, now, page_bytes, level, self._sizes.status_of, fell_back
        )
        progress.copies = {self._num: self._mover.progress}

    # --- the usual change --------------------------------------------------------------------------------------------

    async def usual(self) -> set[int]:
        """Move the shards of an ordinary join, leave or move. Returns the shards that stay at their old groups, usually
        none.

        Shards stay only when the last group leaves: if any shard that would have no owner still holds keys, all such shards
        stay.
        """
        if len(self._moves) > MOVES_AT_ONCE:
            await self._prepare_many()
        stay = await self._for_each(self._moves, self._mover.move)
        return {move.shard for move in self._moves if move.target is None} if stay else set()

    async def _prepare_many(self) -> None:
        """Prepare a change of the configuration that has more shards than can move at the same time.

        Shards that an earlier attempt has already frozen (taken out of service) are put first, because their clients are
        waiting. If instead all shards are created empty, their groups are contacted now. The controller must store that
        it may have installed a shard before it does so, and can then store that for all shards in one write.
        """
        if any(move.source is not None for move in self._moves):
            self._moves = await self._sizes.frozen_first(self._moves)
            return
        # Each write of the record `next` has the whole configuration, so these shards share one write. Probe them first:
        # a target that refuses the probe of a recorded shard would also refuse to withdraw it, and the change could not be
        # cancelled. This is not done if other shards are copied, because a frozen shard would wait for these probes.
        await self._for_each(self._moves, self._mover.probe)
        self._stored.expect_installs(move.shard for move in self._moves)

    async def give_back(self, old: ShardConfig, decided: ShardConfig) -> set[CleanupTask]:
        """Tell the old groups to serve again the shards that did not move after all. These are the shards that have the
        same owner in `old` and in `decided`, the configuration that the change ended with.

        Returns the tasks that are left for the cleanup: to delete partial copies at the new groups, and to tell the old
        groups that did not answer now.
        """
        back = [move for move in self._moves if decided.shards[move.shard] == old.shards[move.shard]]
        if not back:
            return set()
        unreached = await self._for_each(back, self._mover.keep)
        given = {CleanupTask(move.target.gid, move.shard, self._num) for move in back if move.target is not None}
        return given | {CleanupTask(old.shards[shard], shard, self._num, keep=True) for shard in unreached}

    async def _for_each(self, moves: Sequence[Move], do: Callable[[Move], Awaitable[bool]]) -> set[int]:
        """Call `do` for each move, in order and several at a time. Returns the shards for which `do` returned False. The
        first error stops all other calls, and is raised."""
        room = trio.CapacityLimiter(_at_once(moves))
        stay: set[int] = set()
        in_order = iter(moves)

        async def do_next_move() -> None:
            await room.acquire()
            move = next(in_order)  # chosen only now, because Trio starts the tasks in any order
            if not await do(move):
                stay.add(move.shard)
            room.release()  # an error skips this, so that no further move begins

        self._progress.trouble = ""
        try:
            await until_error([do_next_move] * len(moves), MOVE_ERRORS)
        except UnexpectedReply as error:
            self._progress.trouble = str(error)
            raise
        finally:
            self._progress.steps.clear()
        return stay

    # --- the other kinds ---------------------------------------------------------------------------------------------

    async def first(self, directory: GroupDirectory) -> set[int]:
        """Create the shards of the cluster's first configuration, empty, at their groups. Before that, wait until each
        group has shown that it holds no shards of an earlier configuration (`shardkv.ctrler.first_change`). Returns an
        empty set, since no shard has an old group at which it could stay."""
        try:
            groups = await directory.groups(self._change.config)
            await wait_for_groups(self._change.config, groups, self._progress.note_step)
        except Unavailable as silence:
            raise ChangeOutdated("it may be cancelled by now, or have new addresses") from silence
        except UnexpectedReply as error:
            self._progress.trouble = str(error)
            raise
        return await self.usual()

    async def repair(self) -> set[int]:
        """Wait until the shards of lost groups are served by their new groups, in a change that repairs the cluster after
        a disaster. The controller copies nothing here, because the operator's command `shardkv recover` sends the shards.
        A repair that only rebuilds the controllers' lost configuration has no such shards, and does not wait.

        Returns the shards that stay at their old groups, which is always an empty set. Raises `CodecError` if a group's
        reply is malformed.
        """
        began, trouble = trio.current_time(), "`shardkv recover` copies the shards: if it has ended, run it again"
        waiting = {move.shard: move.target for move in self._copied_by_repair() if move.target is not None}
        try:
            for shard, target in waiting.items():
                self._progress.note_step(MoveStep(shard, "recover", target.gid, began, trouble), shard)
            while waiting:
                for target in {group.gid: group for group in waiting.values()}.values():
                    await self._stored.check(target)
                    with suppress(Unavailable):
                        for shard in await shards_in_state(target, "serving", self._num) & waiting.keys():
                            del waiting[shard]
                            self._progress.note_step(None, shard)
                await trio.sleep(SERVED_POLL_S if waiting else 0)
        finally:
            for shard in waiting:
                self._progress.note_step(None, shard)
        self._moves = []  # the sources are lost, so `give_back` has nobody to call
        return await self.usual()  # without moves, this only clears the steps and the trouble of earlier attempts

    def _copied_by_repair(self) -> list[Move]:
        """Return the moves whose shards the operator's command `shardkv recover` must copy, because their old groups are
        lost. This is for a change that repairs the cluster after a disaster; all its other shards are at their new owners
        before it begins."""
        return [move for move in self._moves if move.shard in self._change.installs]

    async def cancelled(self, repairs: Repairs) -> set[int]:
        """End the moves of a cancelled change: each shard returns to its old group, unless its new group already serves it.
        Returns the shards that stay at their old groups."""
        if repairs.of(self._num) is not None:
            self._moves = self._copied_by_repair()
        await self._skip_lost_versions(repairs)
        return await self._for_each(self._moves, self._mover.take_back)

    async def _skip_lost_versions(self, repairs: Repairs) -> None:
        """Keep a cancelled change from making keys reuse their version numbers.

        A shard may return to its old group although its new group, which is now lost and given up, may have accepted
        writes. This tells the old group to give future writes to each such shard higher versions than the lost group can
        have used. `repairs` is the controllers' record of the groups that are given up.
        """
        change, num = self._change, self._num
        skipped = set(repairs.retired)
        for shard, source, target in self._moves:
            back = shard in change.installs and (shard, num) not in repairs.arrived
            if back and isinstance(target, RetiredGroup) and source is not None and source.gid not in skipped:
                self._progress.note_step(MoveStep(shard, "keep", source.gid, self._now()), shard)
                try:
                    await skip_versions(source, shard, num)
                except (Unavailable, Refused) as error:
                    if change.cancelled is not Cancel.ACCEPT_LOSS:
                        await trio.sleep(DELETE_S)
                        raise ChangeOutdated("the source may be retired by now, or have new addresses") from error
                    skipped.add(source.gid)
                finally:
                    self._progress.note_step(None, shard)


def _at_once(moves: Sequence[Move]) -> int:
    """Return how many of these shard moves may run at the same time, usually `MOVES_AT_ONCE`. If no shard has an old
    group, all are merely created empty, which needs no memory and makes no client wait. The result is then at least the
    number of groups that get shards."""
    if any(move.source is not None for move in moves):
        return MOVES_AT_ONCE
    return max(MOVES_AT_ONCE, len({move.target.gid for move in moves if move.target is not None}))
