"""The move of each shard, and the decision where it ends up if the change is cancelled.

A shard with a source and a target is copied (`shardkv.ctrler.copy_progress`). One without a source is created empty.

**A shard that still holds keys can't be unassigned.** If a change leaves it without an owner, the source refuses, and
the change is cancelled.

**If the change is cancelled**, a shard stays at its source only if the target certainly does not serve it. That is
known in these cases:

* No INSTALL was sent. A controller records this in the store before it sends one
  (`RunningChangeRecord.record_install`).
* The target has accepted a delete with the change's number. After this it refuses the INSTALL.
* The target does not answer, and an operator accepts that writes there are lost.

Otherwise the shard goes to the target, or the change waits for the target's answer.

A shard that returns from a silent or retired target after an INSTALL is **given up**. Each KEEP for it, also one of the
cleanup, directly follows a RAISE_FLOOR, so that the source repeats no version that the target has given out.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf

import trio

from shardkv.ctrler.config_store import CancelMode, Change
from shardkv.ctrler.copier import Copier, ShardStatusGetter
from shardkv.ctrler.copy_progress import CopyProgress
from shardkv.ctrler.groups import RetiredGroup
from shardkv.ctrler.move_calls import CopyRefused, MoveCalls
from shardkv.ctrler.move_types import Move, MoveStepReporter, RunningChangeRecord, UnexpectedReply
from shardkv.ctrler.repairs import try_skip_lost_versions
from shardkv.errors import Unavailable
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.wire.limits import MAX_PAGE_BYTES
from shardkv.wire.shard_copy import new_empty_shard_summary

KEEP_SHARD_TIMEOUT_S = 5.0
"""How long to wait for a source to confirm that it keeps a shard. After that the change ends without its answer, and
the cleanup tells it later."""
TARGET_WAIT_AFTER_LOSSY_CANCEL_S = 5.0
"""How long to wait for a target after a cancel that accepts data loss. It applies once per group, not to each shard."""
PARTIAL_COPY_POLL_S = 1.0
"""The interval of probes for a shard of the first configuration that `shardkv up --from` has partly copied."""


class Mover:
    """The worker that moves the shards of one change, or takes them back if it is cancelled.

    `status_of` measures shards for live copies. Leave it out if no client uses the sources, as in a restore: each shard
    is then frozen at once. `fell_back(shard, reason)` is called for each fallback.

    All methods may raise `ChangeOver`, `ChangeOutdated` or `UnexpectedReply`.
    """

    def __init__(
        self,
        change: Change,
        stored: RunningChangeRecord,
        report_step: MoveStepReporter,
        now: Callable[[], float],
        page_bytes: int = MAX_PAGE_BYTES,
        level: int = HIGHEST_LEVEL,
        status_of: ShardStatusGetter | None = None,
        fell_back: Callable[[int, str], None] = lambda shard, why: None,
    ) -> None:
        self.progress: dict[int, CopyProgress] = {}
        """The progress of each shard whose move has begun, except for those that are created empty."""
        self.given_up: set[int] = set()
        """The shards that are known to be given up. `take_back` adds to them, and `keep` raises their floors."""
        self._change = change
        self._stored = stored
        self._copier = Copier(page_bytes, status_of)
        self._fell_back = fell_back
        self._new_copy = partial(CopyProgress, page_bytes, level, has_clients=status_of is not None)
        self._new_calls = partial(
            MoveCalls, num=change.config.num, level=level, stored=stored, report_step=report_step, now=now
        )
        self._probed: dict[int, bytes | None] = {}
        """The answers that `probe` got from `MoveCalls.probe`, by shard, so that `move` need not ask again."""
        self._lost: set[int] = set()
        """The targets that have not answered for `TARGET_WAIT_AFTER_LOSSY_CANCEL_S`. They are not asked again for their
        other shards."""

    async def move(self, move: Move) -> bool:
        """Move or create one shard. Return False only if it stays, because it holds keys and would get no owner."""
        return await self._run_with_progress(move, self._hand_over)

    async def _hand_over(self, move: Move, copy: CopyProgress, calls: MoveCalls) -> bool:
        if move.target is None:
            return await calls.unassign()
        if move.source is None:
            await self._create(calls)
        else:
            await self._copier.run(copy, calls)
        return True

    async def _run_with_progress(
        self, move: Move, work: Callable[[Move, CopyProgress, MoveCalls], Awaitable[bool]]
    ) -> bool:
        copy = self._new_copy(partial(self._fell_back, move.shard))
        calls = self._new_calls(move, lambda: copy.began_live)
        if move.source is not None:
            self.progress[move.shard] = copy
        try:
            if moved := await work(move, copy, calls):
                copy.installed()
            return moved
        except UnexpectedReply:
            for group in (move.source, move.target):
                if group is not None:
                    await self._stored.check(group)  # has another controller finished or cancelled the change?
            raise
        finally:
            calls.clear_waiting()

    # --- a shard without a source ------------------------------------------------------------------------------------

    async def probe(self, move: Move) -> bool:
        """Probe a shard that is created empty, ahead of `move`. Return whether its target already serves it."""
        return await self._run_with_progress(move, self._probe)

    async def _probe(self, move: Move, copy: CopyProgress, calls: MoveCalls) -> bool:
        self._probed[move.shard] = await calls.probe()
        return self._probed[move.shard] is None

    async def _create(self, calls: MoveCalls) -> None:
        """Install an empty shard at its target. If `shardkv up --from` is filling it, wait for that command instead."""
        position = self._probed.pop(calls.shard) if calls.shard in self._probed else await calls.probe()
        if position == b"":
            try:
                position = await calls.install(new_empty_shard_summary(self._change.config.num))
            except CopyRefused:
                position = await calls.probe()  # raises if the target refuses the shard itself
        # The target has or had rows under this number. A refused INSTALL drops them, and a second one would put an
        # empty shard in their place. So wait for the command that copies them.
        while position is not None:
            trouble = f"shard {calls.shard} is partly copied: if `shardkv up --from FOLDER` has ended, run it again"
            await self._stored.record_install(calls.shard)
            await calls.pause(PARTIAL_COPY_POLL_S, trouble)
            position = await calls.probe()

    # --- a cancelled change ------------------------------------------------------------------------------------------

    async def take_back(self, move: Move, read_given_up: Callable[[], Awaitable[frozenset[int]]]) -> bool:
        """Undo a cancelled move. Return False if the shard stays at its source, and True if its target already serves
        it.

        If an INSTALL may have been sent, wait for the target's answer, unless the operator has accepted the loss of
        writes. `read_given_up()` must return the shards that the store has as given up.
        """
        return await self._run_with_progress(move, partial(self._take_back, read_given_up))

    async def _take_back(
        self, read_given_up: Callable[[], Awaitable[frozenset[int]]], move: Move, copy: CopyProgress, calls: MoveCalls
    ) -> bool:
        if move.target is None:
            return False  # no `keep` yet: first the history must say that the shard stays
        if move.shard in self._change.installs:
            withdrawn = None
            if move.target.gid not in self._lost:
                with trio.move_on_after(
                    TARGET_WAIT_AFTER_LOSSY_CANCEL_S if self._change.cancelled is CancelMode.ACCEPT_LOSS else inf
                ):
                    withdrawn = await calls.withdraw()
            if withdrawn is None:
                self._lost.add(move.target.gid)
                self.given_up.add(move.shard)
                return False  # no `keep` yet either: another controller may have got the target's answer
            if not withdrawn:
                return True
            # The answer for a retired group is made up. A real one may have served the shard too, until the cleanup of
            # another controller revoked it.
            if isinstance(move.target, RetiredGroup) or move.shard in await read_given_up():
                self.given_up.add(move.shard)
        await self.keep(move)
        return False

    async def keep(self, move: Move) -> bool:
        """Tell the source to keep the shard. Return True if it does, or if there is no source.

        False means that it must be told again later: it did not answer within `KEEP_SHARD_TIMEOUT_S`, an empty group
        answered in its place, it refused a floor, or it refused the KEEP after `--accept-loss`.
        """
        if move.source is None:
            return True
        calls = self._new_calls(move, lambda: False)
        try:
            with trio.move_on_after(KEEP_SHARD_TIMEOUT_S):
                if move.shard in self.given_up and not await self._skip_lost_versions(calls):
                    return False
                return await calls.keep(may_refuse=self._change.cancelled is CancelMode.ACCEPT_LOSS)
            return False
        finally:
            calls.clear_waiting()

    async def _skip_lost_versions(self, calls: MoveCalls) -> bool:
        calls.report_waiting(calls.source, "keep")
        with suppress(Unavailable):
            return await try_skip_lost_versions(
                calls.source, calls.shard, self._change.config.num, KEEP_SHARD_TIMEOUT_S
            )
        return False
