"""One attempt to move all shards of a change, with a method for each kind of change.

An attempt stores no result. If the change is cancelled or a group gets new addresses, the attempt raises
`ChangeOutdated`. The controller then reads the store again, and makes a new attempt.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import trio

from shardkv.config import ShardConfig
from shardkv.ctrler.config_store import Change, CleanupTask
from shardkv.ctrler.copy_progress import CopyProgress
from shardkv.ctrler.directory import GroupDirectory
from shardkv.ctrler.fan_out import run_all_until_error
from shardkv.ctrler.first_change import wait_until_groups_shown_unused
from shardkv.ctrler.groups import fetch_shards_in_state
from shardkv.ctrler.move_types import MOVE_ERRORS, ChangeOutdated, Move, MoveStep, UnexpectedReply
from shardkv.ctrler.moves import Mover
from shardkv.ctrler.repairs import Repairs
from shardkv.ctrler.running_change import RunningChange
from shardkv.ctrler.shard_sizes import ShardSizes
from shardkv.errors import Unavailable

MAX_CONCURRENT_MOVES = 16
"""The most shards that move between groups at the same time."""
RECOVERED_SHARDS_POLL_S = 0.2
"""The interval at which a recovery asks its targets whether they serve their shards yet."""


class ChangeProgress:
    """The progress of a controller's moves, in memory, for the status. `warn` gets a log line for each fallback."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self.steps: dict[int, MoveStep] = {}
        """The step that each moving shard waits for."""
        self.trouble = ""
        """The unexpected reply that ended the last attempt, if any."""
        self.fallbacks = 0
        """The number of live copies that have fallen back."""
        self.copies: dict[int, Mapping[int, CopyProgress]] = {}
        """The copies of the latest change only, as {num: {shard: progress}}."""

    def note_step(self, step: MoveStep | None, shard: int) -> None:
        """Remember which step `shard` waits for. None means that it waits for no group."""
        if step is None:
            self.steps.pop(shard, None)
        else:
            self.steps[shard] = step

    def fell_back(self, num: int, shard: int, why: str) -> None:
        """Count and log that the live copy of a shard has fallen back in change `num`."""
        self.fallbacks += 1
        self._warn(f"change {num}: shard {shard} is frozen for the rest of its copy, because {why}")


class ChangeAttempt:
    """One attempt to move all shards of a change.

    First call the method that fits the change: `move_shards`, `create_first_shards`, `wait_for_repair` or `undo_moves`.
    It returns the shards that stay at their sources. Then store the resulting configuration in the history, and call
    `keep_at_sources`.

    All methods may raise `MOVE_ERRORS`, for example if the change is cancelled meanwhile. `now` is a clock in seconds.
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

    async def move_shards(self) -> set[int]:
        """Move the shards of a join, leave or move. Return those that stay at their sources, usually none.

        Shards stay only when the last group leaves: if any shard that would have no owner still holds keys, all such
        shards stay.
        """
        if len(self._moves) > MAX_CONCURRENT_MOVES:
            await self._prepare_large_change()
        stay = await self._for_each(self._moves, self._mover.move)
        return {move.shard for move in self._moves if move.target is None} if stay else set()

    async def _prepare_large_change(self) -> None:
        """Prepare a change that has more shards than can move at the same time.

        Shards that an earlier attempt has frozen go first, because their clients are waiting. If all shards are created
        empty, they are probed now, so that one write can record all their installs.
        """
        if any(move.source is not None for move in self._moves):
            self._moves = await self._sizes.frozen_first(self._moves)
            return
        # Each write of the record `next` has the whole configuration, so these shards share one write. Probe them
        # first: a target that refuses the probe of a recorded shard would also refuse to withdraw it, and the change
        # could not be cancelled. This is not done if other shards are copied, because a frozen shard would wait for
        # these probes.
        await self._for_each(self._moves, self._mover.probe)
        self._stored.expect_installs(move.shard for move in self._moves)

    async def keep_at_sources(self, old: ShardConfig, decided: ShardConfig) -> set[CleanupTask]:
        """Tell the sources to keep the shards that have the same owner in `old` and in `decided`, the change's result.

        Returns the tasks left for the cleanup: partial copies at the targets, and sources that did not answer.
        """
        back = [move for move in self._moves if decided.shards[move.shard] == old.shards[move.shard]]
        if not back:
            return set()
        self._mover.given_up |= await self._stored.given_up()  # another controller may have made the decision
        unreached = await self._for_each(back, self._mover.keep)
        given = {CleanupTask(move.target.gid, move.shard, self._num) for move in back if move.target is not None}
        return given | {CleanupTask(old.shards[shard], shard, self._num, keep=True) for shard in unreached}

    async def _for_each(self, moves: Sequence[Move], do: Callable[[Move], Awaitable[bool]]) -> set[int]:
        """Call `do` for each move, in order and several at a time. Return the shards for which it returned False.

        The first error stops all other calls, and is raised.
        """
        room = trio.CapacityLimiter(_max_parallel_moves(moves))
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
            await run_all_until_error([do_next_move] * len(moves), MOVE_ERRORS)
        except UnexpectedReply as error:
            self._progress.trouble = str(error)
            raise
        finally:
            self._progress.steps.clear()
        return stay

    # --- the other kinds ---------------------------------------------------------------------------------------------

    async def create_first_shards(self, directory: GroupDirectory) -> set[int]:
        """Create the empty shards of the first configuration. Return an empty set, since no shard has a source.

        Before that, each group that gets shards must show that it holds no earlier shards
        (`shardkv.ctrler.first_change`).
        """
        try:
            groups = await directory.groups(self._change.config)
            await wait_until_groups_shown_unused(self._change.config, groups, self._progress.note_step)
        except Unavailable as silence:
            raise ChangeOutdated("it may be cancelled by now, or have new addresses") from silence
        except UnexpectedReply as error:
            self._progress.trouble = str(error)
            raise
        return await self.move_shards()

    async def wait_for_repair(self) -> set[int]:
        """Wait until the targets serve the shards that `shardkv recover` sends them. A rebuild has no such shards.

        Returns an empty set, since no shard stays at its source. Raises `CodecError` if a group's reply is malformed.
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
                        for shard in await fetch_shards_in_state(target, "serving", self._num) & waiting.keys():
                            del waiting[shard]
                            self._progress.note_step(None, shard)
                await trio.sleep(RECOVERED_SHARDS_POLL_S if waiting else 0)
        finally:
            for shard in waiting:
                self._progress.note_step(None, shard)
        self._moves = []  # the sources are lost, so `keep_at_sources` has nobody to call
        return await self.move_shards()  # without moves, this only clears the steps and the trouble of earlier attempts

    def _copied_by_repair(self) -> list[Move]:
        """Return the moves that `shardkv recover` must copy. A repair's other shards are in place before it begins."""
        return [move for move in self._moves if move.shard in self._change.installs]

    async def undo_moves(self, repairs: Repairs) -> set[int]:
        """Take each shard back to its source, unless its target serves it already. Return the shards that stay."""
        if repairs.repair_for_config(self._num) is not None:
            self._moves = self._copied_by_repair()
        stay = await self._for_each(self._moves, partial(self._mover.take_back, read_given_up=self._stored.given_up))
        # This comes before the history says that the shards stay, because after that any controller may send the KEEP.
        copied = {move.shard for move in self._moves if move.source is not None}
        await self._stored.record_given_up(self._mover.given_up & copied)
        return stay


def _max_parallel_moves(moves: Sequence[Move]) -> int:
    """Return how many of these moves may run at the same time.

    Shards that are created empty need no memory and make no client wait. If all are, allow at least one per target.
    """
    if any(move.source is not None for move in moves):
        return MAX_CONCURRENT_MOVES
    return max(MAX_CONCURRENT_MOVES, len({move.target.gid for move in moves if move.target is not None}))
