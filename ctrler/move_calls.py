"""The calls that move one shard, with their retries and the decoding of their replies.

docs/internals/protocol.md lists the commands.

**The rule**: each step has the number of the change, and may be repeated by several controllers at the same time. If
a group does not answer, the controller tries again for as long as it takes. In between it reads the change from the
store again (`RunningChangeRecord.check`), in case another controller has finished or cancelled it.

**A shard moves only between groups of the same feature level.** From level 2 on, the commands name the cluster's level,
and a group at another level refuses them. If its level is lower, the controller then raises it
(`shardkv.ctrler.upgrade`).

**Keys keep ageing while their shard moves.** An INSTALL has the time of the freeze plus what has passed since its
reply. From level 2 on, a repeated freeze replies with the current time, so time in which no controller was at work
counts too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import trio

from shardkv.config import NO_OWNER_GID
from shardkv.ctrler.copy_progress import RESTART_COPY_PAGE
from shardkv.ctrler.groups import GROUP_CALL_TIMEOUT_S, MAX_GROUP_CALL_TIMEOUT_S, ShardGroup, fetch_shards_in_state
from shardkv.ctrler.move_types import (
    ChangeOver,
    Move,
    MoveStep,
    MoveStepReporter,
    RunningChangeRecord,
    SourceEmptied,
    UnexpectedReply,
)
from shardkv.ctrler.upgrade import upgrade_refusal
from shardkv.errors import Unavailable
from shardkv.machine.move_refusals import is_data_lost_reply
from shardkv.peer.suspends import clock_with_suspends
from shardkv.raftlog import features
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.window import Window
from shardkv.store.failpoints import remote_step_failpoints
from shardkv.wire.codes import Code
from shardkv.wire.protocol import (
    DeleteShard,
    Freeze,
    Install,
    InstallChunk,
    Keep,
    LiveChunk,
    Method,
    Note,
    ShardHandoverCommand,
    encode_command,
)
from shardkv.wire.replies import (
    OK_FIELD_COUNT_BY_METHOD,
    Reply,
    ShardPage,
    copy_resume_position_of,
    decode_reply,
    freeze_summary_of,
    live_page_of,
    ok_field_count,
    reason_of,
    shard_page_of,
    shard_size_of,
)
from shardkv.wire.shard_copy import ShardSummary

MOVE_STEP_FAILPOINTS = {
    "probe": remote_step_failpoints("move.probe", "the target says where the copy of a shard continues"),
    "note": remote_step_failpoints(
        "move.note", "the source tracks the changes of a shard that is copied while it is served"
    ),
    "freeze": remote_step_failpoints("move.freeze", "the source stops serving a shard"),
    "read": remote_step_failpoints("move.read", "a page of a shard from the source"),
    "copy": remote_step_failpoints("move.copy", "a page of a shard to the target"),
    "install": remote_step_failpoints("move.install", "the target serves a shard"),
    "withdraw": remote_step_failpoints("move.withdraw", "the target of a cancelled change deletes its copy of a shard"),
    "upgrade": remote_step_failpoints("move.upgrade", "a group that is behind takes the cluster's level"),
    "keep": remote_step_failpoints("move.keep", "the source of a cancelled change serves a shard again"),
}
"""The failpoints of each step, at which a test can crash the controller just before or after the call."""

NOT_YET_FROZEN_RETRY_S = 0.01
"""The pause before a read is repeated because the peer has not applied the freeze yet."""
NO_SPACE_RETRY_S = 0.2
"""The pause before a call is repeated because the group has too little disk space."""
SILENT_TARGET_TIMEOUT_S = 20.0
"""The time for which the target of a frozen or partly copied shard may be unreachable or out of space.

After that the controller cancels the change, unless the target may already serve the shard.
"""


class CopyRefused(Exception):
    """The target's refusal to install its copy. The message is its reason."""


class PageReply(NamedTuple):
    """The target's reply to a page."""

    position: bytes | None
    """The target's position, or None if it already serves the shard."""
    staged: int | None
    """The bytes that the target has received so far, or None if it did not say."""
    busy: bool
    """Whether the target is busy with clients, and asks for pauses between pages."""


class MoveCalls:
    """The calls that move one shard in change `num`. Each is retried until the group answers.

    Between tries, `stored` is asked whether the change still runs. `began_live()` says whether a live copy has begun,
    and `now` is a clock in seconds. Every call may raise `ChangeOver`, `ChangeOutdated` or `UnexpectedReply`.
    """

    def __init__(
        self,
        move: Move,
        began_live: Callable[[], bool],
        *,
        num: int,
        level: int,
        stored: RunningChangeRecord,
        report_step: MoveStepReporter,
        now: Callable[[], float],
    ) -> None:
        self.shard, self._source, self._target = move
        self._began_live = began_live
        self._num = num
        self._level = level
        self._stored = stored
        self._report_step = report_step
        self._now = now
        self._frozen_at: tuple[Callable[[], float], float] | None = None
        """A clock and its reading at the freeze, if the shard has keys that expire. See `_with_time_since_freeze`."""

    @property
    def source(self) -> ShardGroup:
        """The source's client. Do not use it for a shard that is created empty."""
        assert self._source is not None, "the shard is created empty"
        return self._source

    @property
    def target(self) -> ShardGroup:
        """The target's client. Do not use it for a shard that gets no owner."""
        assert self._target is not None, "nobody gets the shard"
        return self._target

    # --- the steps, in the order of a move ---------------------------------------------------------------------------

    async def probe(self) -> bytes | None:
        """Return the target's position, which is empty if nothing is copied, or None if it already serves the shard."""
        reply = await self.command(self.target, "probe", InstallChunk(self.shard, self._num, b"", b""))
        return self._decode_position(reply, "probe")

    async def track_changes(self) -> tuple[int, int]:
        """Tell the source to track which keys change. Return the shard's number of keys and its bytes."""
        return self._decode_source_reply(
            shard_size_of, await self.command(self.source, "note", Note(self.shard, self._num)), "note"
        )

    async def read_live(self, after: bytes, window: Window, rows_first: bool) -> ShardPage:
        """Read the page of a live copy that follows the position `after`. With `rows_first`, rows go before patches.

        Returns `RESTART_COPY_PAGE` if the source has lost track of the changed keys.
        """
        reply = await self._read(Method.READ_LIVE, after, window.size_bytes, rows_first)
        return (
            RESTART_COPY_PAGE if reply.code is Code.BEHIND else self._decode_source_reply(live_page_of, reply, "read")
        )

    async def freeze(self) -> ShardSummary:
        """Freeze the shard at its source, and return its summary."""
        command = Freeze(self.shard, self._num, self.target.gid, self.target.addresses)
        summary = self._decode_source_reply(
            freeze_summary_of, await self.command(self.source, "freeze", command), "freeze"
        )
        if summary.time_ms:
            clock = clock_with_suspends()
            self._frozen_at = clock, clock()
        return summary

    async def read_frozen(self, after: bytes, window: Window) -> ShardPage:
        """Read the page that follows the position `after`, from any peer of the source that has applied the freeze."""
        while (reply := await self._read(Method.READ_SHARD, after, window.size_bytes)).code is Code.NOT_YET:
            await trio.sleep(NOT_YET_FROZEN_RETRY_S)  # the next call goes to another peer
        return self._decode_source_reply(partial(shard_page_of, after), reply, "read")

    async def send(self, after: bytes, page: ShardPage) -> PageReply:
        """Send the target the page that follows the position `after`."""
        chunk: InstallChunk | LiveChunk = InstallChunk(self.shard, self._num, after, page.entries)
        if page.patches is not None:
            chunk = LiveChunk(self.shard, self._num, after, page.last, page.patches, page.entries)
        reply = await self.command(self.target, "copy", chunk)
        if reply.code is Code.OK and page.patches is not None:
            return PageReply(page.last, self._decode(shard_size_of, reply, self.target, "copy")[1], bool(reply.tick))
        return PageReply(self._decode_position(reply, "copy"), None, bool(reply.tick))

    async def install(self, summary: ShardSummary) -> bytes | None:
        """Tell the target to install the shard. Return None if it serves it, or its position if the copy is incomplete.

        Raises `CopyRefused` if the target rejects the copy.
        """
        await self._stored.record_install(self.shard)
        reply = await self.command(self.target, "install", Install(self.shard, self._num, summary))
        if reply.code is Code.REFUSED:
            raise CopyRefused(reason_of(reply))
        return None if reply.code is Code.OK else self._decode_position(reply, "install")

    async def pause(self, seconds: float, trouble: str) -> None:
        """Wait before the next try to install, while the status shows `trouble`. Then check that the change still
        runs."""
        self.report_waiting(self.target, "install", trouble)
        await trio.sleep(seconds)
        await self._stored.check(self.target)

    async def unassign(self) -> bool:
        """Freeze a shard that gets no owner. Return False if its source refuses, because the shard still holds keys."""
        reply = await self.command(self.source, "freeze", Freeze(self.shard, self._num, NO_OWNER_GID, ()))
        if reply.code is Code.REFUSED:
            return False
        self._decode_source_reply(freeze_summary_of, reply, "freeze")
        return True

    # --- the steps of a cancelled change -----------------------------------------------------------------------------

    async def withdraw(self) -> bool:
        """Tell the target of a cancelled change to delete its copy. Return False if it already serves the shard.

        Only the real group can say that it does not serve the shard. If an empty group with the same number answers in
        its place, this keeps waiting.
        """
        began = self._now()
        while True:
            reply = await self.command(self.target, "withdraw", DeleteShard(self.shard, self._num))
            if reply.code in (Code.OK, Code.INSTALLED):
                return reply.code is Code.OK
            # Below level 6, a group knows no identities, and replies BAD_REQUEST.
            is_stand_in = is_data_lost_reply(reply) or reply.code is Code.BAD_REQUEST
            if not is_stand_in:
                raise self._unexpected_reply_error(self.target, "withdraw", reply)
            await self._check_progress(self.target, "withdraw", began)
            await trio.sleep(GROUP_CALL_TIMEOUT_S)

    async def keep(self, *, may_refuse: bool) -> bool:
        """Tell the source of a cancelled change to keep the shard. Return whether it does.

        Raises `UnexpectedReply` if the real group refuses, unless `may_refuse` is set.
        """
        reply = await self.command(self.source, "keep", Keep(self.shard, self._num))
        if is_data_lost_reply(reply):
            return False  # a stand-in on empty disks counts as silence: the real group must still be told
        kept = reply.code is Code.OK
        if not kept and not may_refuse:
            raise self._unexpected_reply_error(self.source, "keep", reply)
        return kept

    # --- what `status` shows -----------------------------------------------------------------------------------------

    def report_waiting(self, group: ShardGroup, step: str, trouble: str = "") -> None:
        """Show in the status that the shard waits for `group` to do `step`, and any `trouble`."""
        self._report_step(MoveStep(self.shard, step, group.gid, self._now(), trouble), self.shard)

    def clear_waiting(self) -> None:
        """Remove the shard's step from the status."""
        self._report_step(None, self.shard)

    # --- retries -----------------------------------------------------------------------------------------------------

    async def command(self, group: ShardGroup, step: str, command: ShardHandoverCommand | DeleteShard | Keep) -> Reply:
        """Commit a command at `group`, and return the reply. All commands of a move pass through here.

        The status shows the wait as `step`. If the group refuses because its level is too low, raise its level and send
        again.
        """
        if not isinstance(command, ShardHandoverCommand):
            return await self._commit(group, step, command)
        command = command._replace(level=self._level)
        reply = await self._commit(group, step, command)
        if reply.code is not Code.BAD_REQUEST or self._level < features.LEVEL_IN_MOVE_COMMANDS:
            return reply
        self.report_waiting(group, "upgrade")
        reply = await self._retry_until_answered(
            group, "upgrade", partial(group.call, Method.PEER_UPGRADE, [self._level]), 0
        )
        if why := upgrade_refusal(reply, group, self._level):
            raise UnexpectedReply(f"change {self._num}, shard {self.shard}: {why}")
        return await self._commit(group, step, command)

    async def _commit(self, group: ShardGroup, step: str, command: ShardHandoverCommand | DeleteShard | Keep) -> Reply:
        def ask(**timeouts: float) -> Awaitable[list[Any]]:
            return group.command(encode_command(self._with_time_since_freeze(command)), **timeouts)

        self.report_waiting(group, step)
        return await self._retry_until_answered(group, step, ask, ok_field_count(command))

    def _with_time_since_freeze(
        self, command: ShardHandoverCommand | DeleteShard | Keep
    ) -> ShardHandoverCommand | DeleteShard | Keep:
        """Add the time since the freeze to an INSTALL, so that keys keep ageing. Return other commands unchanged."""
        if not isinstance(command, Install) or self._frozen_at is None:
            return command
        clock, since = self._frozen_at
        time_ms = command.summary.time_ms + int((clock() - since) * 1000)
        return command._replace(summary=command.summary._replace(time_ms=time_ms))

    async def _read(self, method: Method, *args: object) -> Reply:
        ask = partial(self.source.call, method, [self.shard, self._num, *args])
        return await self._retry_until_answered(self.source, "read", ask, OK_FIELD_COUNT_BY_METHOD[method])

    async def _retry_until_answered(
        self, group: ShardGroup, step: str, ask: Callable[..., Awaitable[list[Any]]], fields: int
    ) -> Reply:
        """Repeat `ask` with growing timeouts until `group` answers and has space. An OK reply must have `fields`
        values.

        Raises `ChangeOver` if the change has ended or the group has seen a later one, and `ChangeOutdated` if the
        change is cancelled or the group gets new addresses.
        """
        shard, began, timeout_s = self.shard, self._now(), GROUP_CALL_TIMEOUT_S
        MOVE_STEP_FAILPOINTS[step].begin.reach()
        while True:
            try:
                body = await ask(deadline_s=timeout_s, attempt_s=timeout_s)
            except Unavailable:
                timeout_s = min(2 * timeout_s, MAX_GROUP_CALL_TIMEOUT_S)
                await self._check_progress(group, step, began)
                continue
            reply = self._decode(lambda got: decode_reply(got, fields), body, group, step)
            if reply.code is Code.STALE:
                raise ChangeOver(
                    f"group {group.gid} has seen change {reason_of(reply)} for shard {shard}; this is change {self._num}"
                )
            if reply.code is not Code.NO_SPACE:
                MOVE_STEP_FAILPOINTS[step].done.reach()
                return reply
            await self._check_progress(group, step, began, "had no space")
            self._report_step(MoveStep(shard, f"{step}, no space", group.gid, began, no_space=True), shard)
            await trio.sleep(NO_SPACE_RETRY_S)

    async def _check_progress(self, group: ShardGroup, step: str, began: float, why: str = "did not answer") -> None:
        """Return if it is still worth waiting for a step since `began`. Otherwise raise as `RunningChangeRecord.check`
        does.

        If the target holds up a frozen or partly copied shard for `SILENT_TARGET_TIMEOUT_S`, cancel the change; `why`
        says what the target did. But if it may already serve the shard, only ask the operator, through the status, to
        decide.
        """
        await self._stored.check(group)
        if self._now() - began < SILENT_TARGET_TIMEOUT_S:
            return
        if step in ("install", "withdraw"):
            way_out = "start it, or run `shardkv ctrl cancel --accept-loss` if it is lost"
            trouble = f"group {group.gid} does not answer, and may already serve shard {self.shard}: {way_out}"
            self._report_step(MoveStep(self.shard, step, group.gid, began, trouble), self.shard)
        elif step in ("probe", "copy") and (self._began_live() or await self._is_frozen()):
            await self._stored.target_is_silent(
                self.shard, f"group {group.gid} {why} while it was sent shard {self.shard}"
            )

    async def _is_frozen(self) -> bool:
        """Ask the source whether this change has frozen the shard. Return False without a source or an answer."""
        if self._source is not None:
            with suppress(Unavailable, CodecError):
                return self.shard in await fetch_shards_in_state(self._source, "frozen", self._num)
        return False

    # --- replies -----------------------------------------------------------------------------------------------------

    def _decode_position(self, reply: Reply, step: str) -> bytes | None:
        if reply.code is Code.INSTALLED:
            return None
        if reply.code not in (Code.OK, Code.RESUME):
            raise self._unexpected_reply_error(self.target, step, reply)
        return self._decode(copy_resume_position_of, reply, self.target, step)

    def _decode_source_reply[T](self, decode: Callable[[Reply], T], reply: Reply, step: str) -> T:
        if reply.code is Code.GONE:
            raise ChangeOver(f"another controller has moved shard {self.shard} and deleted it at its source")
        if reply.code is not Code.OK:
            raise self._unexpected_reply_error(self.source, step, reply)
        return self._decode(decode, reply, self.source, step)

    def _decode[T](self, decode: Callable[[Any], T], value: Any, group: ShardGroup, step: str) -> T:
        try:
            return decode(value)
        except CodecError as error:
            raise UnexpectedReply(
                f"shard {self.shard}, {step}: group {group.gid} replied in another format: {error}"
            ) from error

    def _unexpected_reply_error(self, group: ShardGroup, step: str, reply: Reply) -> UnexpectedReply:
        text = f"change {self._num}, shard {self.shard}, {step}: group {group.gid} answered {reply.why}"
        if is_data_lost_reply(reply):
            return SourceEmptied(text, group.gid)
        return UnexpectedReply(
            text + ("; `shardkv ctrl cancel` ends the change" if reply.code is Code.BAD_REQUEST else "")
        )
