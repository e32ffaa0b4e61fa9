"""This module makes the calls that move one shard from its old group (the *source*) to its new group (the *target*). It
repeats each call until the group answers, and decodes the reply.

docs/reference/protocol.md lists the commands.

**The rule**: each step has the number of the change, and may be repeated by several controllers at the same time. If
a group does not answer, the controller tries again for as long as it takes. In between it reads the change from the
store again (`StoredChange.check`), in case another controller has finished or cancelled it.

**A shard moves only between groups of the same feature level.** The commands name the cluster's level, and a group at
another level refuses them. If its level is lower, the controller then raises it (`shardkv.ctrler.upgrade`).

**Keys keep ageing while their shard moves.** An INSTALL has the time of the freeze plus what has passed since its reply. From
level 2 on, a repeated freeze replies with the present time, so it also counts while no controller was at work.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, TypeVar

import trio

from shardkv.codes import Code
from shardkv.config import NOBODY
from shardkv.ctrler.copy_progress import START_AGAIN
from shardkv.ctrler.groups import ANSWER_MAX_S, ANSWER_S, ShardGroup, shards_in_state
from shardkv.ctrler.move_types import (
    ChangeOver,
    Move,
    MoveStep,
    ReportStep,
    SourceEmptied,
    StoredChange,
    UnexpectedReply,
)
from shardkv.ctrler.upgrade import upgrade_refusal
from shardkv.errors import Unavailable
from shardkv.machine.move_refusals import has_lost_it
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
from shardkv.raftlog.window import Window
from shardkv.replies import (
    OK_FIELDS,
    Reply,
    ShardPage,
    decode_reply,
    live_page_of,
    ok_fields,
    position_of,
    reason_of,
    shard_page_of,
    size_of,
    summary_of,
)
from shardkv.shard_copy import Summary
from shardkv.store.failpoints import remote_step

T = TypeVar("T")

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
"""This maps each step of a shard's move to its failpoints, at which a test can crash the controller just before or after
the call."""

NOT_YET_S = 0.01
"""If a peer replies that it has not applied a shard's freeze yet, the controller waits this many seconds before it asks for
the shard's rows again."""
NO_SPACE_S = 0.2
"""If a group replies that it has too little disk space, the controller waits this many seconds before it asks again."""
SILENCE_S = 20.0
"""Once a shard is frozen or partly copied, its new group may be unreachable or out of space for this many seconds. After
that the controller cancels the change, unless that group may already serve the shard."""


class CopyRefused(Exception):
    """This is raised if a shard's new group refuses to install the copy that it has received. The message gives the group's
    reason."""


class PageReply(NamedTuple):
    """This is the reply of a moving shard's new group to one page, the part of the shard that one call copies. It says
    where the copy continues, how many bytes have arrived, and whether the group is busy."""

    position: bytes | None
    """The copy continues at this position. None means that the new group already serves the shard."""
    staged: int | None
    """This is how many bytes of the shard the new group has received so far, or None if it did not say."""
    busy: bool
    """This is true if the new group is busy with clients, and asks the copy to pause between pages."""


class MoveCalls:
    """This class makes the network calls that move one shard from its old group to its new one, and retries each until
    the group answers. `num` is the number of the configuration that the move leads to.

    Between tries it asks `stored` whether the change of the configuration still runs. `report_step` is told what the
    shard waits for, for `shardkv ctrl status`. `began_live()` says whether copying has begun while clients still use the
    shard. `level` is the cluster's feature level (the version of the rules for applying the log), and `now` is a clock in
    seconds.

    Every call may raise `ChangeOver` if the change has ended, `ChangeOutdated` if it must be read from the store again,
    or `UnexpectedReply`.
    """

    def __init__(
        self,
        move: Move,
        began_live: Callable[[], bool],
        *,
        num: int,
        level: int,
        stored: StoredChange,
        report_step: ReportStep,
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
        """If the shard has keys that expire, this holds a clock and its reading when the shard was frozen. The install adds
        the time that has passed since, so that keys keep ageing during the move. Otherwise this is None."""

    @property
    def source(self) -> ShardGroup:
        """Return the client of the shard's old group. Do not use this for a shard that is created empty, which has none."""
        assert self._source is not None, "the shard is created empty"
        return self._source

    @property
    def target(self) -> ShardGroup:
        """Return the client of the shard's new group. Do not use this for a shard that gets no new owner."""
        assert self._target is not None, "nobody gets the shard"
        return self._target

    # --- the steps, in the order of a move ---------------------------------------------------------------------------

    async def probe(self) -> bytes | None:
        """Ask the moving shard's new group how much of the shard it has received. Returns the group's marker for the
        place at which the copy continues, which is empty if nothing is copied yet. Returns None if the group already
        serves the shard."""
        reply = await self.command(self.target, "probe", InstallChunk(self.shard, self._num, b"", b""))
        return self._position_in(reply, "probe")

    async def note(self) -> tuple[int, int]:
        """Tell the shard's old group to track which keys change, so that the shard can be copied while it is served.
        Returns the shard's number of keys and its size in bytes."""
        return self._from_source(size_of, await self.command(self.source, "note", Note(self.shard, self._num)), "note")

    async def read_live(self, after: bytes, window: Window, rows_first: bool) -> ShardPage:
        """Read the next page of a moving shard from its old group, for a copy that began while clients could still write
        to the shard. A page is the part of a moving shard that one call copies. It may hold keys that were not sent yet,
        and keys that are sent again because they have changed.

        `after` marks where the previous page ended, and `window` gives the size of the page. With `rows_first`, unsent
        keys go into the page before changed ones. If the old group has lost track of the changed keys, the result is the
        special page `START_AGAIN`, which restarts the copy.
        """
        reply = await self._read(Method.READ_LIVE, after, window.size_bytes, rows_first)
        return START_AGAIN if reply.code is Code.BEHIND else self._from_source(live_page_of, reply, "read")

    async def freeze(self) -> Summary:
        """Tell the shard's old group to stop serving it. Returns the summary of its contents, against which the new group
        will check its copy."""
        command = Freeze(self.shard, self._num, self.target.gid, self.target.addresses)
        summary = self._from_source(summary_of, await self.command(self.source, "freeze", command), "freeze")
        if summary.time_ms:
            clock = clock_with_suspends()
            self._frozen_at = clock, clock()
        return summary

    async def read_frozen(self, after: bytes, window: Window) -> ShardPage:
        """Read the next page of a moving shard that its old group has frozen, which means that it no longer serves the
        shard. A page is the part of a moving shard that one call copies. `after` marks where the previous page ended, and
        `window` gives the size of the page. Any peer of that group may answer, once it has applied the freeze."""
        while (reply := await self._read(Method.READ_SHARD, after, window.size_bytes)).code is Code.NOT_YET:
            await trio.sleep(NOT_YET_S)  # the next call goes to another peer
        return self._from_source(partial(shard_page_of, after), reply, "read")

    async def send(self, after: bytes, page: ShardPage) -> PageReply:
        """Send one page to the moving shard's new group. A page is the part of a moving shard that one call copies.
        `after` marks where the previous page ended. The reply says where the copy continues."""
        chunk: InstallChunk | LiveChunk = InstallChunk(self.shard, self._num, after, page.entries)
        if page.patches is not None:
            chunk = LiveChunk(self.shard, self._num, after, page.last, page.patches, page.entries)
        reply = await self.command(self.target, "copy", chunk)
        if reply.code is Code.OK and page.patches is not None:
            return PageReply(page.last, self._decode(size_of, reply, self.target, "copy")[1], bool(reply.tick))
        return PageReply(self._position_in(reply, "copy"), None, bool(reply.tick))

    async def install(self, summary: Summary) -> bytes | None:
        """Tell the shard's new group to check its copy against `summary`, the old group's description of the shard's
        final contents, and to serve the shard. Returns None if it now serves it, or its marker for the place at which to
        continue copying, if its copy is incomplete. Raises `CopyRefused` if the group rejects the copy."""
        await self._stored.record_install(self.shard)
        reply = await self.command(self.target, "install", Install(self.shard, self._num, summary))
        if reply.code is Code.REFUSED:
            raise CopyRefused(reason_of(reply))
        return None if reply.code is Code.OK else self._position_in(reply, "install")

    async def pause(self, seconds: float, trouble: str) -> None:
        """Wait this many `seconds` before the next try to make the shard's new group serve it. Meanwhile `shardkv ctrl
        status` shows the text `trouble` as the reason. Afterwards, raise `ChangeOver` or `ChangeOutdated` if the change
        of the configuration has ended or must be read again."""
        self.waits_for(self.target, "install", trouble)
        await trio.sleep(seconds)
        await self._stored.check(self.target)

    async def unassign(self) -> bool:
        """Freeze a shard that gets no new owner, as when the last group leaves. Returns False if its group refuses, because
        the shard still holds keys."""
        reply = await self.command(self.source, "freeze", Freeze(self.shard, self._num, NOBODY, ()))
        if reply.code is Code.REFUSED:
            return False
        self._from_source(summary_of, reply, "freeze")
        return True

    # --- the steps of a cancelled change -----------------------------------------------------------------------------

    async def withdraw(self) -> bool:
        """Tell the shard's new group to delete its copy, because the change is cancelled. Returns True if it has done so,
        and False if it already serves the shard.

        Only the real group can say that it does not serve the shard. If an empty group with the same number answers in its
        place, this keeps waiting.
        """
        began = self._now()
        while True:
            reply = await self.command(self.target, "withdraw", DeleteShard(self.shard, self._num))
            if reply.code in (Code.OK, Code.INSTALLED):
                return reply.code is Code.OK
            # Below level 6, a group knows no identities, and replies BAD_REQUEST.
            is_stand_in = has_lost_it(reply) or reply.code is Code.BAD_REQUEST
            if not is_stand_in:
                raise self._unexpected(self.target, "withdraw", reply)
            await self._check_progress(self.target, "withdraw", began)
            await trio.sleep(ANSWER_S)

    async def keep(self, *, may_refuse: bool) -> bool:
        """Tell the shard's old group to serve it again, because the change is cancelled. Return whether it does.

        Raises `UnexpectedReply` if the real group refuses, unless `may_refuse` is set.
        """
        reply = await self.command(self.source, "keep", Keep(self.shard, self._num))
        if has_lost_it(reply):
            return False  # a stand-in on empty disks counts as silence: the real group must still be told
        kept = reply.code is Code.OK
        if not kept and not may_refuse:
            raise self._unexpected(self.source, "keep", reply)
        return kept

    # --- what `status` shows -----------------------------------------------------------------------------------------

    def waits_for(self, group: ShardGroup, step: str, trouble: str = "") -> None:
        """Record, for `shardkv ctrl status`, that the moving shard now waits for `group` to do a `step` of the move, such
        as "freeze" or "install". `trouble` describes a problem, if there is one."""
        self._report_step(MoveStep(self.shard, step, group.gid, self._now(), trouble), self.shard)

    def waits_for_no_group(self) -> None:
        """Record that the moving shard does not wait for any group now, so that `shardkv ctrl status` no longer lists a
        step for it."""
        self._report_step(None, self.shard)

    # --- retries -----------------------------------------------------------------------------------------------------

    async def command(self, group: ShardGroup, step: str, command: Handover | DeleteShard | Keep) -> Reply:
        """Commit one command of a shard's move through the Raft log of `group`, and return the group's reply. All
        commands of a move pass through this method. `step` is the name, such as "freeze", under which `shardkv ctrl
        status` shows the wait.

        If the group refuses because its feature level is below the cluster's, this raises its level and sends the command
        again. The feature level is the version of the rules by which peers apply their Raft logs.
        """
        if not isinstance(command, Handover):
            return await self._commit(group, step, command)
        command = command._replace(level=self._level)
        reply = await self._commit(group, step, command)
        if reply.code is not Code.BAD_REQUEST or self._level < features.MOVES_NAME_LEVEL:
            return reply
        self.waits_for(group, "upgrade")
        reply = await self._until_answered(group, "upgrade", partial(group.call, Method.PEER_UPGRADE, [self._level]), 0)
        if why := upgrade_refusal(reply, group, self._level):
            raise UnexpectedReply(f"change {self._num}, shard {self.shard}: {why}")
        return await self._commit(group, step, command)

    async def _commit(self, group: ShardGroup, step: str, command: Handover | DeleteShard | Keep) -> Reply:
        def ask(**timeouts: float) -> Awaitable[list[Any]]:
            return group.command(encode_command(self._as_of_now(command)), **timeouts)

        self.waits_for(group, step)
        return await self._until_answered(group, step, ask, ok_fields(command))

    def _as_of_now(self, command: Handover | DeleteShard | Keep) -> Handover | DeleteShard | Keep:
        """Bring the time in a command up to date just before it is sent, so that keys keep ageing while their shard
        moves.

        This affects only the command that makes the new group serve a shard with expiring keys. It carries the shard's
        clock from when the old group stopped serving it, and the time that has passed since is added. Other commands are
        returned unchanged.
        """
        if not isinstance(command, Install) or self._frozen_at is None:
            return command
        clock, since = self._frozen_at
        time_ms = command.summary.time_ms + int((clock() - since) * 1000)
        return command._replace(summary=command.summary._replace(time_ms=time_ms))

    async def _read(self, method: Method, *args: object) -> Reply:
        ask = partial(self.source.call, method, [self.shard, self._num, *args])
        return await self._until_answered(self.source, "read", ask, OK_FIELDS[method])

    async def _until_answered(
        self, group: ShardGroup, step: str, ask: Callable[..., Awaitable[list[Any]]], fields: int
    ) -> Reply:
        """Repeat the network call `ask` with longer and longer timeouts, until `group` answers and has disk space.
        Returns the decoded reply, which has `fields` values if it is a success. `step` names this step of the shard's
        move, such as "freeze".

        Raises `ChangeOver` if the change of the configuration has ended or the group has seen a later one. Raises
        `ChangeOutdated` if the change is cancelled or the group gets new addresses.
        """
        shard, began, timeout_s = self.shard, self._now(), ANSWER_S
        STEPS[step].begin.reach()
        while True:
            try:
                body = await ask(deadline_s=timeout_s, attempt_s=timeout_s)
            except Unavailable:
                timeout_s = min(2 * timeout_s, ANSWER_MAX_S)
                await self._check_progress(group, step, began)
                continue
            reply = self._decode(lambda got: decode_reply(got, fields), body, group, step)
            if reply.code is Code.STALE:
                raise ChangeOver(
                    f"group {group.gid} has seen change {reason_of(reply)} for shard {shard}; this is change {self._num}"
                )
            if reply.code is not Code.NO_SPACE:
                STEPS[step].done.reach()
                return reply
            await self._check_progress(group, step, began, "had no space")
            self._report_step(MoveStep(shard, f"{step}, no space", group.gid, began, no_space=True), shard)
            await trio.sleep(NO_SPACE_S)

    async def _check_progress(self, group: ShardGroup, step: str, began: float, why: str = "did not answer") -> None:
        """Decide whether to keep waiting for a `group` that has not done a `step` of a shard's move, such as "copy",
        since the time `began`. If this returns, the caller tries again. Raises `ChangeOver` if the change of the
        configuration has ended, and `ChangeOutdated` if it was cancelled or the group has new addresses.

        If the shard's new group holds up the move for `SILENCE_S` seconds while the shard is out of service or partly
        copied, this cancels the change. `why` says what the group did wrong, for the message. If that group may already
        serve the shard, nothing is cancelled, and `shardkv ctrl status` asks the operator to decide.
        """
        await self._stored.check(group)
        if self._now() - began < SILENCE_S:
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
        """Ask the shard's old group whether this change of the configuration has frozen the shard, which means that the
        group has stopped serving it for the move. Returns False if there is no such group, or no answer."""
        if self._source is not None:
            with suppress(Unavailable, CodecError):
                return self.shard in await shards_in_state(self._source, "frozen", self._num)
        return False

    # --- replies -----------------------------------------------------------------------------------------------------

    def _position_in(self, reply: Reply, step: str) -> bytes | None:
        if reply.code is Code.INSTALLED:
            return None
        if reply.code not in (Code.OK, Code.RESUME):
            raise self._unexpected(self.target, step, reply)
        return self._decode(position_of, reply, self.target, step)

    def _from_source(self, decode: Callable[[Reply], T], reply: Reply, step: str) -> T:
        if reply.code is Code.GONE:
            raise ChangeOver(f"another controller has moved shard {self.shard} and deleted it at its source")
        if reply.code is not Code.OK:
            raise self._unexpected(self.source, step, reply)
        return self._decode(decode, reply, self.source, step)

    def _decode(self, decode: Callable[[Any], T], value: Any, group: ShardGroup, step: str) -> T:
        try:
            return decode(value)
        except CodecError as error:
            raise UnexpectedReply(
                f"shard {self.shard}, {step}: group {group.gid} replied in another format: {error}"
            ) from error

    def _unexpected(self, group: ShardGroup, step: str, reply: Reply) -> UnexpectedReply:
        text = f"change {self._num}, shard {self.shard}, {step}: group {group.gid} answered {reply.why}"
        if has_lost_it(reply):
            return SourceEmptied(text, group.gid)
        return UnexpectedReply(
            text + ("; `shardkv ctrl cancel` ends the change" if reply.code is Code.BAD_REQUEST else "")
        )
