"""One attempt to move all shards of a posted change. `Attempt` has a method for each kind of change, the usual one first.

An attempt stores no result. If the change is cancelled or a group gets new addresses, it raises `ChangeOutdated`, and
the controller makes a new one from what the store says then.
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
"""How many shards move at the same time."""
SERVED_POLL_S = 0.2
"""How often a recovery's targets are asked whether they serve their shards."""


class ChangeProgress:
    """What the attempts of one controller show to operators; see `shardkv.ctrler.controller.Status`. `warn` gets lines for
    the log."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self.steps: dict[int, MoveStep] = {}
        self.trouble = ""
        self.fallbacks = 0
        self.copies: dict[int, Mapping[int, CopyProgress]] = {}
        """Those of the last change, by its number."""

    def note_step(self, step: MoveStep | None, shard: int) -> None:
        """See `ReportStep`."""
        if step is None:
            self.steps.pop(shard, None)
        else:
            self.steps[shard] = step

    def fell_back(self, num: int, shard: int, why: str) -> None:
        """Change `num` copies a large shard while it is frozen."""
        self.fallbacks += 1
        self._warn(f"change {num}: shard {shard} is frozen for the rest of its copy, because {why}")


class Attempt:
    """Call the method of the change's kind, which returns the shards that stay at their sources. Record the result, and then
    call `give_back`. All methods raise `MOVE_ERRORS`. `Controller` describes `now`, `page_bytes` and `level`."""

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
        """Move each shard. If one that nobody gets still has keys, all that nobody gets stay."""
        if len(self._moves) > MOVES_AT_ONCE:
            await self._prepare_many()
        stay = await self._for_each(self._moves, self._mover.move)
        return {move.shard for move in self._moves if move.target is None} if stay else set()

    async def _prepare_many(self) -> None:
        if any(move.source is not None for move in self._moves):
            self._moves = await self._sizes.frozen_first(self._moves)
            return
        # Each record has the whole configuration, so these shards share one. Probe them first: a target that refuses
        # the probe of a recorded shard would also refuse to withdraw it, and the change could not be cancelled.
        # Not beside shards that move: a frozen one would wait for these probes.
        await self._for_each(self._moves, self._mover.probe)
        self._stored.expect_installs(move.shard for move in self._moves)

    async def give_back(self, old: ShardConfig, decided: ShardConfig) -> set[CleanupTask]:
        """Let the sources serve the shards that stay, by the history. Returns what is left for the cleanup."""
        back = [move for move in self._moves if decided.shards[move.shard] == old.shards[move.shard]]
        if not back:
            return set()
        unreached = await self._for_each(back, self._mover.keep)
        given = {CleanupTask(move.target.gid, move.shard, self._num) for move in back if move.target is not None}
        return given | {CleanupTask(old.shards[shard], shard, self._num, keep=True) for shard in unreached}

    async def _for_each(self, moves: Sequence[Move], do: Callable[[Move], Awaitable[bool]]) -> set[int]:
        """Call `do` for each move, some at the same time. Returns the shards for which it returned False."""
        room = trio.CapacityLimiter(_at_once(moves))
        stay: set[int] = set()
        in_order = iter(moves)

        async def do_next_move() -> None:
            await room.acquire()
            move = next(in_order)  # tasks get their turns in any order
            if not await do(move):
                stay.add(move.shard)
            room.release()  # not after an error: no further move may begin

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
        """The usual change, after each of its groups has shown that it never had shards (`shardkv.ctrler.first_change`)."""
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
        """Wait until the targets serve the shards that an operator's program sends them. Also raises `CodecError`."""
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
        """A repair's other shards are at their new owners before it is posted."""
        return [move for move in self._moves if move.shard in self._change.installs]

    async def cancelled(self, repairs: Repairs) -> set[int]:
        """Take back each shard that its target does not serve. The change may be of any other kind."""
        if repairs.of(self._num) is not None:
            self._moves = self._copied_by_repair()
        await self._skip_lost_versions(repairs)
        return await self._for_each(self._moves, self._mover.take_back)

    async def _skip_lost_versions(self, repairs: Repairs) -> None:
        """For the shards of a cancelled change that go back to their source, and that a retired target may have served."""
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
    """Shards that are created empty take no memory, and nobody waits for them. So each group can get one at a time."""
    if any(move.source is not None for move in moves):
        return MOVES_AT_ONCE
    return max(MOVES_AT_ONCE, len({move.target.gid for move in moves if move.target is not None}))
