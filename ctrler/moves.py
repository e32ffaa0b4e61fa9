"""How one shard moves from its source group to its target group.

docs/reference/protocol.md lists the commands. Here is what happens if something goes wrong.

**The rule**: each step has the number of the change, and may be repeated by several controllers at the same time. If
a group does not answer, the controller tries again for as long as it takes. In between it reads the change from the
store again (`StoredChange.check`), in case another controller has finished or cancelled it.

**A shard of more than one page is copied while it is served** (`shardkv.machine.live_pages`), from level 7 on. It is
frozen when the copy has caught up. If that does not happen, the move *falls back*: it freezes the shard for all that is left
(`shardkv.ctrler.copy_progress`). Only the target knows how far the copy is, so any controller can continue it.

**If the change is cancelled**, a shard stays at its source only if the target certainly does not serve it. That is
known in these cases:

* No INSTALL was sent. A controller records this in the store before it sends one (`StoredChange.record_install`).
* The target has accepted a delete with the change's number. After this it refuses the INSTALL.
* The target does not answer, and an operator accepts that writes there are lost.

Otherwise the shard goes to the target, or the change waits for the target's answer.

**No shard moves between levels.** The commands name the cluster's level, and a group of another one refuses them. A
group that is behind is raised then (`shardkv.ctrler.upgrade`).

**Time goes on while a shard moves.** An INSTALL has the time of the freeze plus what has passed since its reply. From
level 2 on, a repeated freeze replies with the present time, so it also counts while no controller was at work.

**A shard that still holds keys can't be unassigned.** If a change leaves it without an owner, the source refuses, and
the change is cancelled.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

import trio

from shardkv.client.rest import Rest
from shardkv.codes import Code
from shardkv.config import NOBODY
from shardkv.ctrler.config_store import Cancel, Change
from shardkv.ctrler.copy_progress import CopyProgress, Phase, fits_a_page, page_bytes_of
from shardkv.ctrler.freeze_limit import FROZEN_BYTES, FreezeLimit
from shardkv.ctrler.groups import ANSWER_MAX_S, ANSWER_S, ShardGroup
from shardkv.ctrler.move_types import (
    ChangeOutdated,
    ChangeOver,
    Move,
    MoveStep,
    SourceEmptied,
    StoredChange,
    UnexpectedReply,
)
from shardkv.ctrler.upgrade import upgrade_refusal
from shardkv.errors import KvError, Unavailable
from shardkv.limits import MAX_PAGE_BYTES
from shardkv.machine.kv_machine import ANOTHER_GROUP
from shardkv.machine.shards import State
from shardkv.peer.suspends import clock_with_suspends
from shardkv.protocol import (
    DeleteShard,
    Freeze,
    Handover,
    Install,
    InstallChunk,
    Keep,
    LiveChunk,
    Method,
    Note,
    encode_command,
)
from shardkv.raftlog import features
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.types import LEVEL
from shardkv.raftlog.window import FIRST_PAGE_BYTES, Window, noting_slow_bytes
from shardkv.replies import (
    OK_FIELDS,
    Reply,
    ShardPage,
    ShardStatus,
    decode_reply,
    live_page_of,
    ok_fields,
    position_of,
    reason_of,
    shard_page_of,
    size_of,
    statuses_of,
    summary_of,
)
from shardkv.shard_copy import Summary, is_frozen_position, is_live_position, summary_without_source
from shardkv.store.failpoints import remote_step

T = TypeVar("T")

# --- steps and times -------------------------------------------------------------------------------------------------

STEPS = {
    "probe": remote_step("move.probe", "the target says where the copy of a shard continues"),
    "note": remote_step("move.note", "the source tracks the changes of a shard that is copied while it is served"),
    "freeze": remote_step("move.freeze", "the source stops serving a shard"),
    "read": remote_step("move.read", "a page of a shard from the source"),
    "copy": remote_step("move.copy", "a page of a shard to the target"),
    "install": remote_step("move.install", "the target serves a shard"),
    "withdraw": remote_step("move.withdraw", "the target of a cancelled change deletes its copy of a shard"),
    "upgrade": remote_step("move.upgrade", "a group that is behind takes the cluster's level"),
    "keep": remote_step("move.keep", "the source of a cancelled change serves a shard again"),
}
"""The failpoints of each step."""


NOT_YET_S = 0.01
"""The pause after a peer replied that it has not applied the freeze yet."""

NO_SPACE_S = 0.2
"""The pause before a group that is short of space is asked again."""

NOTE_EVERY_S = 3.0
"""How often NOTE is repeated during a live copy. So a peer that has restarted takes notes again, and can take over."""
URGENT_PAGES = 4
"""How many pages a shard may take to catch up just before its freeze. Other shards wait meanwhile."""
LAST_PAGE_BYTES = FROZEN_BYTES // 4
"""What a shard counts for in the `FreezeLimit` when its live copy has caught up."""

COPIES_AT_ONCE = 2
"""If the target refuses to install a copy, the shard is copied again. After this many copies there is a pause."""
COPY_PAUSE_S = (1.0, 60.0)
"""The first and the longest of these pauses."""
SILENCE_S = 20.0
"""How long a copy that has begun may wait because its target does not answer or has no space. After this the change is
cancelled, if no INSTALL was sent."""
KEEP_S = 5.0
"""How long a group is asked to serve its old shards again. After this the change ends without its answer."""
LOSS_S = 5.0
"""If an operator accepts the loss of writes, how long the target is still asked for its answer: once, for all its shards."""


# --- errors, groups, moves -------------------------------------------------------------------------------------------


def has_lost_it(reply: Reply) -> bool:
    """Whether the source says that it never had the shard, or the target that it is not meant: it runs on new disks."""
    return reply.code is Code.REFUSED and reason_of(reply).endswith(("it is absent at num 0", ANOTHER_GROUP))


# --- one change ------------------------------------------------------------------------------------------------------

_START_AGAIN = ShardPage(b"", b"", False, patches=b"")
"""The page that drops a live copy, because the source's leader does not know what has changed since."""


class Mover:
    """Moves the shards of one change. `status_of(source, shard)` tells how large a shard is. Leave it out if no client
    waits for the sources, as in a restore: then each shard is frozen at once. `fell_back` gets a line for the log."""

    def __init__(
        self,
        change: Change,
        stored: StoredChange,
        report_step: Callable[[MoveStep | None, int], None],
        now: Callable[[], float],
        page_bytes: int = MAX_PAGE_BYTES,
        level: int = LEVEL,
        status_of: Callable[[ShardGroup, int], Awaitable[ShardStatus | None]] | None = None,
        fell_back: Callable[[str], None] = lambda line: None,
    ) -> None:
        self.progress: defaultdict[int, CopyProgress] = defaultdict(CopyProgress)
        """By shard."""
        self._fell_back = fell_back
        self._page_bytes = page_bytes
        self._status_of = status_of
        self._can_be_live = status_of is not None and level >= features.LIVE_MOVES
        self._limit = FreezeLimit()
        self._level = level
        self.change = change
        self.num = change.config.num
        self._stored = stored
        self._report_step = report_step
        self._now = now
        self._page = Window(page_bytes, FIRST_PAGE_BYTES)
        """How long a page may be. All shards share it, because their pages wait behind each other."""
        self._rest, self._live_rest = Rest(), Rest()
        """A frozen shard does not rest for the pages of live copies."""
        self._copies: dict[int, int] = {}
        self._sources: dict[int, ShardGroup] = {}
        self._frozen: dict[int, tuple[Callable[[], float], float]] = {}
        """For shards with keys that expire: a clock, and what it showed at the reply to the freeze."""
        self._probed: dict[int, bytes | None] = {}
        self._lost: set[int] = set()
        """The targets that were silent for `LOSS_S`."""

    async def probe(self, move: Move) -> None:
        """Take only the first step of a move that has a target. `move` continues from there. Raises like `move`."""
        assert move.target is not None
        self._probed[move.shard] = await self._work_on(move, self._probe(move.target, move.shard))

    async def move(self, move: Move) -> bool:
        """Move one shard. Returns True if the target has it in the end, False if it stays at its source. Raises
        `ChangeOver`, `ChangeOutdated`, `UnexpectedReply`."""
        if move.source is not None:
            self._sources[move.shard] = move.source
        moved = await self._work_on(move, self._take_back(move) if self.change.cancelled else self._hand_over(move))
        if moved and move.source is not None:
            progress = self.progress[move.shard]
            progress.phase, progress.copied = Phase.MOVED, progress.size
        return moved

    async def _work_on(self, move: Move, work: Awaitable[T]) -> T:
        try:
            return await work
        except UnexpectedReply:
            for group in (move.source, move.target):
                if group is not None:
                    await self._stored.check(group)  # has another controller finished or cancelled the change?
            raise
        finally:
            self._report_step(None, move.shard)

    async def _hand_over(self, move: Move) -> bool:
        shard = move.shard
        if move.target is None:
            assert move.source is not None
            return await self._freeze(move.source, shard, NOBODY, ()) is not None
        position = self._probed.pop(shard) if shard in self._probed else await self._probe(move.target, shard)
        if position is None:
            return True
        if move.source is None:
            await self._install(move.target, shard, summary_without_source(self.num))
            return True
        if self._status_of is None:
            await self._move_frozen(move, position)
            return True
        self._begin_step(move.source, shard, "freeze")
        await self._move_served(move, position, await self._status_of(move.source, shard))
        return True

    async def _move_served(self, move: Move, position: bytes | None, status: ShardStatus | None) -> None:
        """Move a shard that clients use, with a short pause. `position` becomes None if another controller installs it."""
        shard, source, target = move
        assert source is not None and target is not None
        progress = self.progress[shard]
        progress.size = FROZEN_BYTES if status is None else status.size
        frozen = status is not None and status.state == "frozen"
        small = status is not None and fits_a_page(status.rows, status.size, self._page_bytes)
        live = self._can_be_live and not frozen and not small
        while True:
            if live:
                position = await self._copy_live(source, target, shard, position)
            if position is None:
                return
            self._report_step(None, shard)
            size = min(progress.size, LAST_PAGE_BYTES) if progress.caught_up else progress.size
            gids = source.gid, target.gid
            waited = not (frozen or is_frozen_position(position) or self._limit.has_room(gids, size))
            if waited:
                with trio.move_on_after(NOTE_EVERY_S if progress.caught_up else float("inf")) as waiting:
                    await self._limit.wait_for_room(gids, size)
                if waiting.cancelled_caught:  # catch up in between, or the source's notes would overflow
                    progress.sent = min(progress.sent, progress.planned)
                    continue
            with self._limit.reserve(gids, size):
                if progress.caught_up and is_live_position(position):  # once more, while other shards give way
                    progress.caught_up = False
                    position = await self._copy_pages(source, target, shard, position, urgent=True)
                    if not progress.caught_up:
                        continue
                elif waited:  # the target may have gone down meanwhile
                    position = await self._probe(target, shard)
                if position is not None:
                    await self._move_frozen(move, position)
                return

    async def _copy_live(
        self, source: ShardGroup, target: ShardGroup, shard: int, position: bytes | None
    ) -> bytes | None:
        """Copy a shard that is served, until the copy has caught up or gives up. Returns as `_copy_pages`."""
        progress = self.progress[shard]
        progress.caught_up = False
        while not (position is None or is_frozen_position(position) or progress.caught_up or progress.fallback):
            if trio.current_time() >= progress.note_at:
                rows, progress.size = await self._note(source, shard)
                progress.note_at = trio.current_time() + NOTE_EVERY_S
                if not position and fits_a_page(rows, progress.size, self._page_bytes):
                    break
                progress.phase = progress.phase if progress.sent else Phase.COPYING
                progress.planned = progress.planned or max(page_bytes_of(rows, progress.size), self._page_bytes)
            position = await self._copy_pages(source, target, shard, position)
        return position

    def _fall_back(self, shard: int, why: str) -> None:
        progress = self.progress[shard]
        if why and not progress.fallback:
            progress.fallback = why
            self._fell_back(f"change {self.num}: shard {shard} is frozen for the rest of its copy, because {why}")

    async def _move_frozen(self, move: Move, position: bytes) -> None:
        """Freeze the shard, copy what follows `position`, and install it."""
        assert move.source is not None and move.target is not None
        shard = move.shard
        summary = await self._freeze(move.source, shard, move.target.gid, move.target.addresses)
        assert summary is not None, "a source refuses a freeze only if there is no target"
        progress = self.progress[shard]
        if self._can_be_live and not position and summary.size > FROZEN_BYTES:
            self._fall_back(shard, "it was frozen before its copy began")
        progress.phase, progress.size = Phase.FROZEN, summary.size
        if summary.time_ms:
            clock = clock_with_suspends()
            self._frozen[shard] = clock, clock()
        while (again := await self._copy(move.source, move.target, shard, position, summary)) is not None:
            position = again

    async def _take_back(self, move: Move) -> bool:
        """End the move of a cancelled change; see the head of this module."""
        if move.target is None:
            return False  # no `keep` yet: first the history must say that the shard stays
        if move.shard in self.change.installs:
            withdrawn = None
            accepted = self.change.cancelled is Cancel.ACCEPT_LOSS
            if move.target.gid not in self._lost:
                with trio.move_on_after(LOSS_S if accepted else float("inf")):
                    withdrawn = await self._withdraw(move.target, move.shard)
            if withdrawn is None:
                self._lost.add(move.target.gid)
                return False  # the same: another controller may have got an answer
            if withdrawn.code is Code.INSTALLED:
                return True
            if withdrawn.code is not Code.OK:
                raise self._unexpected(move.target, move.shard, "withdraw", withdrawn)
        await self.keep(move)
        return False

    async def _withdraw(self, target: ShardGroup, shard: int) -> Reply:
        """Only the group itself can say that it does not serve the shard. An empty one in its place counts as silent."""
        began = self._now()
        while True:
            reply = await self._command(target, "withdraw", DeleteShard(shard, self.num))
            if not has_lost_it(reply) and reply.code is not Code.BAD_REQUEST:  # below level 6 it knows no identities
                return reply
            await self._check_progress(target, shard, "withdraw", began)
            await trio.sleep(ANSWER_S)

    async def keep(self, move: Move) -> bool:
        """Tell the source to serve its shard again. Returns False if it does not answer; it must be told later.
        Raises `ChangeOver`, `ChangeOutdated`, `UnexpectedReply`."""
        if move.source is None:
            return True
        try:
            with trio.move_on_after(KEEP_S):
                reply = await self._command(move.source, "keep", Keep(move.shard, self.num))
                if reply.code is not Code.OK and not has_lost_it(reply):
                    if self.change.cancelled is Cancel.ACCEPT_LOSS:
                        return False
                    raise self._unexpected(move.source, move.shard, "keep", reply)
                return True
            return False
        finally:
            self._report_step(None, move.shard)

    # --- steps -------------------------------------------------------------------------------------------------------

    async def _pause_copying(self, target: ShardGroup, shard: int, why: str) -> None:
        """The target did not install the copy. If this happens again, the source may be damaged, so wait longer each
        time."""
        count = self._copies[shard] = self._copies.get(shard, 0) + 1
        if count >= COPIES_AT_ONCE:
            trouble = f"shard {shard} was copied {count} times and not installed: {why}"
            self._report_step(MoveStep(shard, "install", target.gid, self._now(), trouble), shard)
            first, longest = COPY_PAUSE_S
            await trio.sleep(min(longest, first * 2.0 ** min(count - COPIES_AT_ONCE, 10)))
            await self._stored.check(target)

    def _begin_step(self, group: ShardGroup, shard: int, step: str) -> None:
        """Report what the shard waits for from now on."""
        self._report_step(MoveStep(shard, step, group.gid, self._now()), shard)

    async def _call_until_answered(
        self, group: ShardGroup, shard: int, step: str, ask: Callable[[float], Awaitable[list[Any]]], fields: int
    ) -> Reply:
        """Call a group until it answers. `ask` gets the seconds to wait for the answer. Raises `ChangeOver` if the
        group has seen a later change."""
        began, patience_s = self._now(), ANSWER_S
        asked = STEPS[step]
        asked.begin.reach()
        while True:
            try:
                body = await ask(patience_s)
            except Unavailable:
                patience_s = min(2 * patience_s, ANSWER_MAX_S)
                await self._check_progress(group, shard, step, began)
                continue
            reply = self._read_as(lambda got: decode_reply(got, fields), body, group, shard, step)
            if reply.code is Code.STALE:
                raise ChangeOver(
                    f"group {group.gid} has seen change {reason_of(reply)} for shard {shard}; this is change {self.num}"
                )
            if reply.code is Code.NO_SPACE:
                await self._check_progress(group, shard, step, began)
                self._report_step(MoveStep(shard, f"{step}, no space", group.gid, began), shard)
                await trio.sleep(NO_SPACE_S)
                continue
            asked.done.reach()
            return reply

    async def _check_progress(self, group: ShardGroup, shard: int, step: str, began: float) -> None:
        """A group has not done a step since `began`. Check whether the change still runs, and whether it should be
        cancelled."""
        await self._stored.check(group)
        if step in ("install", "withdraw") and self._now() - began >= SILENCE_S:
            way_out = "start it, or run `shardkv ctrl cancel --accept-loss` if it is lost"
            trouble = f"group {group.gid} does not answer, and may already serve shard {shard}: {way_out}"
            self._report_step(MoveStep(shard, step, group.gid, began, trouble), shard)
        is_late = step in ("probe", "copy") and self._now() - began >= SILENCE_S
        if is_late and ((shard in self.progress and self.progress[shard].planned) or await self._is_frozen(shard)):
            await self._stored.target_is_silent(shard)

    async def _is_frozen(self, shard: int) -> bool:
        """Whether the source does not serve the shard any more."""
        source = self._sources.get(shard)
        if source is None:
            return False
        try:
            reply = decode_reply(await source.call(Method.STATUS, [], deadline_s=ANSWER_S), OK_FIELDS[Method.STATUS])
            rows = statuses_of(reply) if reply.code is Code.OK else []
        except (Unavailable, CodecError):
            return False
        return any((row.shard, row.state, row.num) == (shard, State.FROZEN.name.lower(), self.num) for row in rows)

    async def _command(self, group: ShardGroup, step: str, command: Handover | DeleteShard | Keep) -> Reply:
        if not isinstance(command, Handover):
            return await self._commit(group, step, command)
        command = command._replace(level=self._level)
        reply = await self._commit(group, step, command)
        if reply.code is not Code.BAD_REQUEST or self._level < features.MOVES_NAME_LEVEL:
            return reply
        await self._upgrade(group, command.shard)
        return await self._commit(group, step, command)

    async def _upgrade(self, group: ShardGroup, shard: int) -> None:
        """Raise a group to the cluster's level, if it is behind."""

        async def ask(patience_s: float) -> list[Any]:
            return await group.call(Method.PEER_UPGRADE, [self._level], deadline_s=patience_s, attempt_s=patience_s)

        self._begin_step(group, shard, "upgrade")
        if why := upgrade_refusal(await self._call_until_answered(group, shard, "upgrade", ask, 0), group, self._level):
            raise UnexpectedReply(f"change {self.num}, shard {shard}: {why}")

    async def _commit(self, group: ShardGroup, step: str, command: Handover | DeleteShard | Keep) -> Reply:
        shard = command.shard
        self._begin_step(group, shard, step)

        def ask(patience_s: float) -> Awaitable[list[Any]]:
            return group.command(encode_command(self._as_of_now(command)), deadline_s=patience_s, attempt_s=patience_s)

        return await self._call_until_answered(group, shard, step, ask, ok_fields(command))

    def _as_of_now(self, command: Handover | DeleteShard | Keep) -> Handover | DeleteShard | Keep:
        if not isinstance(command, Install) or command.shard not in self._frozen:
            return command
        clock, since = self._frozen[command.shard]
        time_ms = command.summary.time_ms + int((clock() - since) * 1000)
        return command._replace(summary=command.summary._replace(time_ms=time_ms))

    def _read_as(self, check: Callable[[Any], T], value: Any, group: ShardGroup, shard: int, step: str) -> T:
        """A reply, decoded by `check`. Raises `UnexpectedReply` if that fails."""
        try:
            return check(value)
        except CodecError as error:
            raise UnexpectedReply(
                f"shard {shard}, {step}: group {group.gid} replied in another format: {error}"
            ) from error

    def _unexpected(self, group: ShardGroup, shard: int, step: str, reply: Reply) -> UnexpectedReply:
        text = f"change {self.num}, shard {shard}, {step}: group {group.gid} answered {reply.why}"
        if has_lost_it(reply):
            return SourceEmptied(text, group.gid)
        return UnexpectedReply(
            text + ("; `shardkv ctrl cancel` ends the change" if reply.code is Code.BAD_REQUEST else "")
        )

    async def _probe(self, target: ShardGroup, shard: int) -> bytes | None:
        """Ask the target where the copy continues. None if it serves the shard already. This comes before the freeze,
        so a dead target does not take the shard out of service."""
        reply = await self._command(target, "probe", InstallChunk(shard, self.num, b"", b""))
        match reply.code:
            case Code.INSTALLED:
                return None
            case Code.OK | Code.RESUME:
                return self._read_as(position_of, reply, target, shard, "probe")
            case _:
                raise self._unexpected(target, shard, "probe", reply)

    async def _note(self, source: ShardGroup, shard: int) -> tuple[int, int]:
        """Let the source track the keys that change. Returns the shard's keys and bytes."""
        reply = await self._command(source, "note", Note(shard, self.num))
        return self._from_source(size_of, reply, source, shard, "note")

    def _from_source(self, check: Callable[[Reply], T], reply: Reply, source: ShardGroup, shard: int, step: str) -> T:
        """The OK reply of a source, decoded by `check`. Raises `ChangeOver`, `UnexpectedReply`."""
        if reply.code is Code.GONE:
            raise ChangeOver(f"another controller has moved shard {shard} and deleted it at its source")
        if reply.code is not Code.OK:
            raise self._unexpected(source, shard, step, reply)
        return self._read_as(check, reply, source, shard, step)

    async def _freeze(self, source: ShardGroup, shard: int, gid: int, addresses: tuple[str, ...]) -> Summary | None:
        """Freeze the shard at its source. Returns the summary, or None if the source refuses because nobody would own
        the keys."""
        reply = await self._command(source, "freeze", Freeze(shard, self.num, gid, addresses))
        if reply.code is Code.REFUSED and gid == NOBODY:
            return None
        return self._from_source(summary_of, reply, source, shard, "freeze")

    async def _copy(
        self, source: ShardGroup, target: ShardGroup, shard: int, position: bytes, summary: Summary
    ) -> bytes | None:
        """Copy the entries after `position`, and install the shard. Returns None if it is installed, otherwise the
        position from which to continue."""
        if is_live_position(position):
            return await self._copy_pages(source, target, shard, position)
        if position < summary.last:
            reached = await self._copy_pages(source, target, shard, position)
            if reached is None or reached < summary.last or is_live_position(reached):
                return reached
        return await self._install(target, shard, summary)

    async def _copy_pages(
        self, source: ShardGroup, target: ShardGroup, shard: int, position: bytes, *, urgent: bool = False
    ) -> bytes | None:
        """Copy pages after `position`, at least one. The next page is read while one is written. Returns the position where
        the copy continues, or None if the target serves the shard already. An `urgent` copy is short, and not
        throttled."""
        pages, taken = trio.open_memory_channel[tuple[ShardPage, float]](0)
        progress = self.progress[shard]
        served = progress.phase is not Phase.FROZEN
        reached: bytes | None = position
        problems: list[Exception] = []

        async def read() -> None:
            async with pages:
                after, more, left = position, True, URGENT_PAGES if urgent else float("inf")
                while more and (left := left - 1) >= 0:
                    began = trio.current_time()
                    read_page = self._read_live if served or is_live_position(after) else self._read
                    page = await read_page(source, shard, after)
                    await pages.send((page, trio.current_time() - began))
                    after, more = page.last, page.more
                    if served and (progress.fallback or began >= progress.note_at or not is_live_position(after)):
                        return

        async def copy() -> None:
            nonlocal reached
            while reached is not None:
                self._begin_step(source, shard, "read")
                try:
                    page, read_s = await taken.receive()
                except trio.EndOfChannel:
                    return
                rest = None if urgent else await self._throttle(shard, (source.gid, target.gid))
                reached = await self._write_page(target, shard, reached, page, read_s, rest)
                if reached != page.last:  # the copy continues at another position, or is complete
                    nursery.cancel_scope.cancel()
                    return

        async def without_group(task: Callable[[], Awaitable[None]]) -> None:
            try:
                await task()
            except (KvError, ChangeOver, ChangeOutdated, UnexpectedReply) as problem:
                problems.append(problem)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(without_group, read)
            nursery.start_soon(without_group, copy)
        if problems:
            raise problems[0]
        return reached

    async def _throttle(self, shard: int, gids: tuple[int, int]) -> Rest | None:
        """Wait until the next page may be sent. Returns the `Rest` for which that page counts."""
        progress = self.progress[shard]
        if progress.phase is Phase.FROZEN:
            if progress.planned:
                return None  # the end of a live copy
            await self._rest.wait()
            return self._rest
        self._report_step(None, shard)
        if progress.is_throttled:
            await self._live_rest.wait()
        progress.held_up = not await self._limit.give_way(gids)
        return self._live_rest if progress.is_throttled else None

    async def _write_page(
        self, target: ShardGroup, shard: int, after: bytes, page: ShardPage, read_s: float, rest: Rest | None
    ) -> bytes | None:
        """Send a page that follows position `after`. Returns as `_copy_pages`."""
        chunk: InstallChunk | LiveChunk = InstallChunk(shard, self.num, after, page.entries)
        if page.patches is not None:
            chunk = LiveChunk(shard, self.num, after, page.last, page.patches, page.entries)
        progress, size, began = self.progress[shard], len(page.entries) + len(page.patches or b""), trio.current_time()
        with noting_slow_bytes() as slow_at:
            reply = await self._command(target, "copy", chunk)
        self._page.took(size, max(read_s, max(slow_at, default=began) - began))
        if rest is not None and (page.busy or reply.tick):
            rest.after(size, began)
        if reply.code is Code.INSTALLED:
            return None
        if reply.code not in (Code.OK, Code.RESUME):
            raise self._unexpected(target, shard, "copy", reply)
        if reply.code is Code.OK and page.patches is not None:
            reached, progress.copied = page.last, self._read_as(size_of, reply, target, shard, "copy")[1]
        else:
            reached = self._read_as(position_of, reply, target, shard, "copy")
            progress.copied += len(page.entries) if reached == page.last else 0
        if page.patches is not None and reached == page.last:  # with RESUME, the first reply was lost
            if page is _START_AGAIN:
                progress.start_again()
            else:
                if page.more and not page.entries:  # it was full, perhaps of short patches for large rows
                    size = max(size, self._page.size_bytes // 2)
                progress.took(size, has_rows=bool(page.entries), more=page.more)
            self._fall_back(shard, progress.why_give_up())
        return reached

    async def _ask_for_page(self, source: ShardGroup, shard: int, method: Method, after: bytes, *more: bool) -> Reply:
        args = [shard, self.num, after, self._page.size_bytes, *more]

        async def ask(patience_s: float) -> list[Any]:
            return await source.call(method, args, deadline_s=patience_s, attempt_s=patience_s)

        return await self._call_until_answered(source, shard, "read", ask, OK_FIELDS[method])

    async def _read(self, source: ShardGroup, shard: int, position: bytes) -> ShardPage:
        """Read the page of a frozen shard after `position`. Raises `ChangeOver`, `UnexpectedReply`."""
        while (reply := await self._ask_for_page(source, shard, Method.READ_SHARD, position)).code is Code.NOT_YET:
            await trio.sleep(NOT_YET_S)  # the next call goes to another peer
        return self._from_source(partial(shard_page_of, position), reply, source, shard, "read")

    async def _read_live(self, source: ShardGroup, shard: int, position: bytes) -> ShardPage:
        """Read the next page of a live copy. Raises as `_read`."""
        progress = self.progress[shard]
        reply = await self._ask_for_page(source, shard, Method.READ_LIVE, position, progress.rows_first)
        if reply.code is Code.BEHIND:
            return _START_AGAIN
        page = self._from_source(live_page_of, reply, source, shard, "read")
        progress.rows_first = not page.entries
        return page

    async def _install(self, target: ShardGroup, shard: int, summary: Summary) -> bytes | None:
        await self._stored.record_install(shard)
        reply = await self._command(target, "install", Install(shard, self.num, summary))
        match reply.code:
            case Code.OK | Code.INSTALLED:
                return None
            case Code.RESUME:
                return self._read_as(position_of, reply, target, shard, "install")
            case Code.REFUSED:
                if self._can_be_live:
                    self._fall_back(shard, "its first copy differs from the source")
                self.progress[shard].copied = 0
                await self._pause_copying(target, shard, reason_of(reply))
                return await self._probe(target, shard)  # start a new copy
            case _:
                raise self._unexpected(target, shard, "install", reply)


async def wait_until_served(
    moves: Sequence[Move], num: int, stored: StoredChange, report_step: Callable[[MoveStep | None, int], None]
) -> None:
    """Wait until the targets serve their shards, which an operator's program sends them in change `num`. Raises
    `ChangeOver`, `ChangeOutdated`, `CodecError`."""
    began, trouble = trio.current_time(), "`shardkv recover` copies the shards: if it has ended, run it again"
    waiting = {move.shard: move.target for move in moves if move.target is not None}
    try:
        for shard, target in waiting.items():
            report_step(MoveStep(shard, "recover", target.gid, began, trouble), shard)
        while waiting:
            for target in {group.gid: group for group in waiting.values()}.values():
                await stored.check(target)
                with suppress(Unavailable):
                    body = await target.call(Method.STATUS, [], deadline_s=ANSWER_S)
                    reply = decode_reply(body, OK_FIELDS[Method.STATUS])
                    for row in statuses_of(reply) if reply.code is Code.OK else ():
                        if (row.state, row.num) == ("serving", num) and row.shard in waiting:
                            del waiting[row.shard]
                            report_step(None, row.shard)
            await trio.sleep(NO_SPACE_S if waiting else 0)
    finally:
        for shard in waiting:
            report_step(None, shard)
