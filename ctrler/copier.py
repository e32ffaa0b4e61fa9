"""This module copies shards from their old groups to their new ones. For each shard, a `CopyProgress` says which action
comes next, and the copier does that action through the shard's `MoveCalls`.

The rules of a copy are in `shardkv.ctrler.copy_progress`. This module has only the parts that wait: the calls, and the
limits that all shards of a change share.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from itertools import count
from typing import assert_never

import trio

from shardkv.client.throttle import Throttle
from shardkv.ctrler.copy_progress import Action, CopyProgress, bytes_of
from shardkv.ctrler.fan_out import until_error
from shardkv.ctrler.freeze_limit import FreezeLimit
from shardkv.ctrler.groups import ShardGroup
from shardkv.ctrler.move_calls import CopyRefused, MoveCalls
from shardkv.ctrler.move_types import MOVE_ERRORS
from shardkv.raftlog.window import FIRST_PAGE_BYTES, Window, noting_slow_bytes
from shardkv.replies import ShardPage, ShardStatus
from shardkv.shard_copy import is_live_position

StatusOf = Callable[[ShardGroup, int], Awaitable[ShardStatus | None]]
"""A function of this type asks a group about one of its shards, to learn how large the shard is before it is copied. It
returns None if the group cannot tell."""


class Copier:
    """The copier copies the shards of one change of the configuration from their old groups to their new ones. It limits
    how fast the copies run together, and how many bytes of shards are out of service at a time.

    `page_bytes` is the most that one call copies. `status_of(group, shard)` tells how large a shard is. Pass None for it
    if no clients use the old groups, so that sizes do not matter.
    """

    def __init__(self, page_bytes: int, status_of: StatusOf | None) -> None:
        self._status_of = status_of
        self._limit = FreezeLimit()
        self._page = Window(page_bytes, FIRST_PAGE_BYTES)
        """This adapts the size of a page, the part of a shard that one call copies, to the speed of the copy. All shards
        share it, because their pages wait behind each other."""
        self._rest, self._live_rest = Throttle(), Throttle()
        """These two throttles make copies pause when a group is busy with clients. One is for frozen shards and one for
        shards that are still served, so that a frozen shard never pauses because of another shard's pages."""

    async def run(self, copy: CopyProgress, calls: MoveCalls) -> None:
        """Copy one shard from its old group to its new one, and return when the new group serves it. `copy` is a state
        machine that says which step comes next, and `calls` makes the network calls for each step. Errors of `calls` pass
        through."""
        with ExitStack() as room:
            while copy.action is not Action.DONE:
                await self._act(copy, calls, room)
                if not copy.holds_room:
                    room.close()

    async def _act(self, copy: CopyProgress, calls: MoveCalls, room: ExitStack) -> None:
        """Do the next action of `copy`, and report the result to it. `room` holds its share of the freeze limit."""
        match copy.action:
            case Action.PROBE | Action.RECHECK:
                _target_is_at(copy, await calls.probe())
            case Action.MEASURE:
                assert self._status_of is not None, "a source without clients is not measured"
                calls.waits_for(calls.source, "freeze")
                copy.measured(await self._status_of(calls.source, calls.shard), trio.current_time())
            case Action.NOTE:
                copy.noted(*await calls.note(), trio.current_time())
            case Action.COPY_LIVE | Action.CATCH_UP | Action.COPY_FROZEN:
                await self._copy_pages(copy, calls)
            case Action.RESERVE:
                await self._reserve(copy, calls, room)
            case Action.FREEZE:
                copy.frozen(await calls.freeze())
            case Action.INSTALL:
                try:
                    _target_is_at(copy, await calls.install(copy.summary))
                except CopyRefused as refusal:
                    copy.refused(str(refusal))
            case Action.RESTART:
                # The target has dropped the copy that it refused. Repeated refusals suggest damage at the source, so the
                # retries slow down, and the status says why.
                if copy.pause_s:
                    trouble = f"shard {calls.shard} was copied {copy.refusals} times and not installed: {copy.trouble}"
                    await calls.pause(copy.pause_s, trouble)
                _target_is_at(copy, await calls.probe())
            case Action.DONE:
                raise AssertionError("the copy has ended")
            case _:
                assert_never(copy.action)

    async def _reserve(self, copy: CopyProgress, calls: MoveCalls, room: ExitStack) -> None:
        """Wait until a moving shard may be frozen, and reserve its bytes at its old and new group until `room` is closed.
        To freeze a shard means that its old group stops serving it, so its clients wait until it has moved. To keep that
        wait short, each group may send or receive only a limited number of frozen bytes at a time.

        `copy` is the state machine of the shard's copy, and is told whether the reservation succeeded or timed out.
        `calls` knows the two groups.
        """
        calls.waits_for_no_group()
        gids, size = (calls.source.gid, calls.target.gid), copy.room_bytes
        waits = copy.waits_for_room and not self._limit.has_room(gids, size)
        if waits:
            with trio.move_on_after(copy.room_timeout_s) as waiting:
                await self._limit.wait_for_room(gids, size)
            if waiting.cancelled_caught:
                copy.no_room(trio.current_time())
                return
        room.enter_context(self._limit.reserve(gids, size))
        copy.reserved(waited=waits)

    async def _copy_pages(self, copy: CopyProgress, calls: MoveCalls) -> None:
        """Copy one or more pages of the shard from its old group to its new one, until `copy`, the state machine of this
        shard's copy, says to stop. A page is the part of a moving shard that one call copies. `calls` makes the network
        calls. The next page is read while the previous one is being sent."""
        pages, taken = trio.open_memory_channel[tuple[ShardPage, float]](0)
        both = trio.CancelScope()

        async def read() -> None:
            async with pages:
                after = copy.position
                for number in count(1):
                    began = trio.current_time()
                    if copy.action is Action.COPY_FROZEN and not is_live_position(after):
                        page = await calls.read_frozen(after, self._page)
                    else:
                        page = await calls.read_live(after, self._page, copy.rows_first)
                    copy.page_read(page)
                    await pages.send((page, trio.current_time() - began))
                    if not copy.reads_on(page, number, began):
                        return
                    after = page.last

        async def send() -> None:
            calls.waits_for(calls.source, "read")
            async for page, read_s in taken:
                await self._send(copy, calls, page, read_s)
                if copy.action is Action.DONE or copy.position != page.last:
                    both.cancel()  # the page that is being read is of no use
                    return
                calls.waits_for(calls.source, "read")

        await until_error([read, send], MOVE_ERRORS, both)
        if copy.action is not Action.DONE:
            copy.pages_ended(trio.current_time())

    async def _send(self, copy: CopyProgress, calls: MoveCalls, page: ShardPage, read_s: float) -> None:
        rest = await self._throttle(copy, calls)
        size, began = bytes_of(page), trio.current_time()
        with noting_slow_bytes() as slow_at:
            reply = await calls.send(copy.position, page)
        self._page.took(size, max(read_s, max(slow_at, default=began) - began))
        if rest is not None and (page.busy or reply.busy):
            rest.after(size, began)
        if reply.position is None:
            copy.installed()
        else:
            copy.page_sent(page, reply.position, reply.staged, self._page.size_bytes)

    async def _throttle(self, copy: CopyProgress, calls: MoveCalls) -> Throttle | None:
        """Wait before the next page of a shard's copy is sent, so that busy groups have time for their clients and for
        more urgent copies. A page is the part of a moving shard that one call copies. `copy` tracks this shard's copy,
        and `calls` knows its two groups.

        Returns the `Throttle` that paces this copy, or None if the page is not paced. If a group then says that it is
        busy, the caller reports the sent page to that throttle, which delays the next one.
        """
        if copy.action is Action.COPY_LIVE:
            calls.waits_for_no_group()
            if copy.is_throttled:
                await self._live_rest.wait()
            if not await self._limit.give_way((calls.source.gid, calls.target.gid)):
                copy.page_waited()
            return self._live_rest if copy.is_throttled else None
        if copy.began_live:
            return None  # the end of a live copy is urgent
        await self._rest.wait()
        return self._rest


def _target_is_at(copy: CopyProgress, position: bytes | None) -> None:
    """Pass a reply of a moving shard's new group on to `copy`, the state machine that tracks the shard's copy. `position`
    marks how much of the shard the group has received. None means that the group already serves the shard, which ends the
    copy."""
    if position is None:
        copy.installed()
    else:
        copy.probed(position)
