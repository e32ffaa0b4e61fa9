"""This module moves each shard of a change from its old group (the *source*) to its new group (the *target*). If the change
is cancelled, it decides at which of the two the shard ends up.

A shard with a source and a target is copied (`shardkv.ctrler.copy_progress`). One without a source is created empty.

**A shard that still holds keys can't be unassigned.** If a change leaves it without an owner, the source refuses, and
the change is cancelled.

**If the change is cancelled**, a shard stays at its source only if the target certainly does not serve it. That is
known in these cases:

* No INSTALL was sent. A controller records this in the store before it sends one (`StoredChange.record_install`).
* The target has accepted a delete with the change's number. After this it refuses the INSTALL.
* The target does not answer, and an operator accepts that writes there are lost.

Otherwise the shard goes to the target, or the change waits for the target's answer.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from math import inf

import trio

from shardkv.ctrler.config_store import Cancel, Change
from shardkv.ctrler.copier import Copier, StatusOf
from shardkv.ctrler.copy_progress import CopyProgress
from shardkv.ctrler.move_calls import CopyRefused, MoveCalls
from shardkv.ctrler.move_types import Move, ReportStep, StoredChange, UnexpectedReply
from shardkv.limits import MAX_PAGE_BYTES
from shardkv.raftlog.types import LEVEL
from shardkv.shard_copy import summary_without_source

KEEP_S = 5.0
"""After a cancel, the controller waits this many seconds for a shard's old group to serve it again. After that, the change
ends without the group's answer, and the cleanup tells the group later."""
LOSS_S = 5.0
"""After a cancel that accepts the loss of writes, the controller still waits this many seconds for an answer from a shard's
new group. It waits only once per group, not for each of its shards."""
STAGED_S = 1.0
"""If `shardkv up --from` has partly copied a shard of the first configuration, the controller asks this often, in seconds,
whether that command has finished the copy."""


class Mover:
    """The mover moves the shards of one change of the configuration from their old groups to their new ones, or returns
    them if the change is cancelled.

    `status_of(source, shard)` tells how large a shard is, so that a large one can be copied while clients use it. Leave
    it out if no client uses the old groups, as when a backup is restored: each shard is then frozen (taken out of
    service) at once. `fell_back(shard, reason)` is called when a large shard has to be frozen for its copy after all.
    `report_step` is told which group each shard waits for.

    All methods may raise `ChangeOver` if the change has ended, `ChangeOutdated` if it must be read from the store again,
    or `UnexpectedReply`.
    """

    def __init__(
        self,
        change: Change,
        stored: StoredChange,
        report_step: ReportStep,
        now: Callable[[], float],
        page_bytes: int = MAX_PAGE_BYTES,
        level: int = LEVEL,
        status_of: StatusOf | None = None,
        fell_back: Callable[[int, str], None] = lambda shard, why: None,
    ) -> None:
        self.progress: dict[int, CopyProgress] = {}
        """This maps each shard whose move has begun to the progress of its copy. Shards that are created empty are not in
        it."""
        self._change = change
        self._stored = stored
        self._copier = Copier(page_bytes, status_of)
        self._fell_back = fell_back
        self._new_copy = partial(CopyProgress, page_bytes, level, has_clients=status_of is not None)
        self._new_calls = partial(
            MoveCalls, num=change.config.num, level=level, stored=stored, report_step=report_step, now=now
        )
        self._probed: dict[int, bytes | None] = {}
        """This maps each shard that `probe` was called for to its new group's answer: the position of the copy, or None if
        the group already serves the shard. `move` uses it, instead of asking again."""
        self._lost: set[int] = set()
        """These new groups have not answered for `LOSS_S` after a cancel that accepts the loss of writes. They are not
        asked again for their other shards."""

    async def move(self, move: Move) -> bool:
        """Move one shard to its new group, or create it there if it has no old group. Returns True when that is done.
        Returns False only if the shard would get no owner but still holds keys, so that it stays where it is."""
        return await self._work_on(move, self._hand_over)

    async def _hand_over(self, move: Move, copy: CopyProgress, calls: MoveCalls) -> bool:
        if move.target is None:
            return await calls.unassign()
        if move.source is None:
            await self._create(calls)
        else:
            await self._copier.run(copy, calls)
        return True

    async def _work_on(self, move: Move, work: Callable[[Move, CopyProgress, MoveCalls], Awaitable[bool]]) -> bool:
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
            calls.waits_for_no_group()

    # --- a shard without a source ------------------------------------------------------------------------------------

    async def probe(self, move: Move) -> bool:
        """Ask a shard's new group how much of the shard it has, and return whether it already serves it. This is the
        first step for a shard that has no old group and is created empty. The answer is remembered, so that a later call
        of `move` does not ask again."""
        return await self._work_on(move, self._probe)

    async def _probe(self, move: Move, copy: CopyProgress, calls: MoveCalls) -> bool:
        self._probed[move.shard] = await calls.probe()
        return self._probed[move.shard] is None

    async def _create(self, calls: MoveCalls) -> None:
        """Create an empty shard at its new group, and make the group serve it. `calls` makes the network calls for that
        shard. If `shardkv up --from` is already filling the shard with existing data, wait until that command has
        finished it instead."""
        position = self._probed.pop(calls.shard) if calls.shard in self._probed else await calls.probe()
        if position == b"":
            try:
                position = await calls.install(summary_without_source(self._change.config.num))
            except CopyRefused:
                position = await calls.probe()  # raises if the target refuses the shard itself
        # The target has or had rows under this number. A refused INSTALL drops them, and a second one would put an empty
        # shard in their place. So wait for the command that copies them.
        while position is not None:
            trouble = f"shard {calls.shard} is partly copied: if `shardkv up --from FOLDER` has ended, run it again"
            await self._stored.record_install(calls.shard)
            await calls.pause(STAGED_S, trouble)
            position = await calls.probe()

    # --- a cancelled change ------------------------------------------------------------------------------------------

    async def take_back(self, move: Move) -> bool:
        """Undo the move of one shard, because its change is cancelled. Returns False if the shard stays at its old group.
        Returns True if that is too late, because its new group already serves it.

        If the new group may have been told to serve the shard, it must first confirm that it does not. The call waits for
        that answer, unless the operator has accepted the loss of writes.
        """
        return await self._work_on(move, self._take_back)

    async def _take_back(self, move: Move, copy: CopyProgress, calls: MoveCalls) -> bool:
        if move.target is None:
            return False  # no `keep` yet: first the history must say that the shard stays
        if move.shard in self._change.installs:
            withdrawn = None
            if move.target.gid not in self._lost:
                with trio.move_on_after(LOSS_S if self._change.cancelled is Cancel.ACCEPT_LOSS else inf):
                    withdrawn = await calls.withdraw()
            if withdrawn is None:
                self._lost.add(move.target.gid)
                return False  # no `keep` yet either: another controller may have got the target's answer
            if not withdrawn:
                return True
        await self.keep(move)
        return False

    async def keep(self, move: Move) -> bool:
        """Tell the shard's old group to serve it again, because the change that was to move it is cancelled. Returns True
        if that is done, or if the shard has no old group. Returns False if the group must be told again later: it did not
        answer within `KEEP_S` seconds, or it refused after an operator cancelled with `--accept-loss`."""
        if move.source is None:
            return True
        calls = self._new_calls(move, lambda: False)
        try:
            with trio.move_on_after(KEEP_S):
                return await calls.keep(may_refuse=self._change.cancelled is Cancel.ACCEPT_LOSS)
            return False
        finally:
            calls.waits_for_no_group()
