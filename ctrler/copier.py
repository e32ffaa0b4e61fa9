"""The copying of shards: a `CopyProgress` chooses each action, and the copier does it through `MoveCalls`.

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
from shardkv.ctrler.copy_progress import CopyAction, CopyProgress, page_size_bytes
from shardkv.ctrler.fan_out import run_all_until_error
from shardkv.ctrler.freeze_limit import FrozenBytesLimit
from shardkv.ctrler.groups import ShardGroup
from shardkv.ctrler.move_calls import CopyRefused, MoveCalls
from shardkv.ctrler.move_types import MOVE_ERRORS
from shardkv.raftlog.window import INITIAL_PAGE_WINDOW_BYTES, Window, track_slow_link_waits
from shardkv.wire.replies import ShardPage, ShardStatus
from shardkv.wire.shard_copy import is_live_position

ShardStatusGetter = Callable[[ShardGroup, int], Awaitable[ShardStatus | None]]
"""A function that asks a group for the size and state of a shard. It returns None if the group cannot tell."""


class Copier:
    """The worker that copies the shards of one change, within the freeze limit and a shared limit on speed.

    `page_bytes` limits the size of a page, though one large row can exceed it. `status_of(group, shard)` tells how
    large a shard is. Pass None for it if no clients use the old groups, so that sizes do not matter.
    """

    def __init__(self, page_bytes: int, status_of: ShardStatusGetter | None) -> None:
        self._status_of = status_of
        self._limit = FrozenBytesLimit()
        self._page = Window(page_bytes, INITIAL_PAGE_WINDOW_BYTES)
        """The size of a page, adapted to the copy's speed. All shards share it, as their pages wait behind each
        other."""
        self._rest, self._live_rest = Throttle(), Throttle()
        """The pauses for busy groups. Live copies have their own, so that their pages never make a frozen shard
        pause."""

    async def run(self, copy: CopyProgress, calls: MoveCalls) -> None:
        """Copy one shard, and return when its target serves it. Errors of `calls` pass through."""
        with ExitStack() as room:
            while copy.action is not CopyAction.DONE:
                await self._run_next_action(copy, calls, room)
                if not copy.holds_room:
                    room.close()

    async def _run_next_action(self, copy: CopyProgress, calls: MoveCalls, room: ExitStack) -> None:
        """Do the next action of `copy`, and report the result to it. `room` holds its share of the freeze limit."""
        match copy.action:
            # RECHECK comes just before the freeze: the target may have gone down while the copy waited.
            case CopyAction.PROBE | CopyAction.RECHECK:
                _record_target_position(copy, await calls.probe())
            case CopyAction.MEASURE:
                # The shard's size decides whether a live copy is worthwhile.
                assert self._status_of is not None, "a source without clients is not measured"
                calls.report_waiting(calls.source, "freeze")
                copy.measured(await self._status_of(calls.source, calls.shard), trio.current_time())
            case CopyAction.NOTE:
                # The source tracks which keys change, for the patches of a live copy.
                copy.tracking_started(*await calls.track_changes(), trio.current_time())
            case CopyAction.COPY_LIVE | CopyAction.CATCH_UP | CopyAction.COPY_FROZEN:
                await self._copy_pages(copy, calls)
            case CopyAction.RESERVE:
                await self._reserve_freeze_room(copy, calls, room)
            case CopyAction.FREEZE:
                copy.frozen(await calls.freeze())
            case CopyAction.INSTALL:
                try:
                    _record_target_position(copy, await calls.install(copy.summary))
                except CopyRefused as refusal:
                    # The target's copy does not match the source's summary, so the shard must be copied again.
                    copy.refused(str(refusal))
            case CopyAction.RESTART:
                # The target has dropped the copy that it refused. Repeated refusals suggest damage at the source, so
                # the retries slow down, and the status says why. After the first refusal `pause_s` is still 0.
                if copy.pause_s:
                    trouble = f"shard {calls.shard} was copied {copy.refusals} times and not installed: {copy.trouble}"
                    await calls.pause(copy.pause_s, trouble)
                _record_target_position(copy, await calls.probe())
            case CopyAction.DONE:
                raise AssertionError("the copy has ended")
            case _:
                assert_never(copy.action)

    async def _reserve_freeze_room(self, copy: CopyProgress, calls: MoveCalls, room: ExitStack) -> None:
        """Wait for the shard's share of the freeze limit, and hold it until `room` closes. Tell `copy` the result."""
        calls.clear_waiting()
        gids, size = (calls.source.gid, calls.target.gid), copy.room_bytes
        # A shard that is frozen already does not wait: that would only delay its clients.
        waits = copy.waits_for_room and not self._limit.has_room(gids, size)
        if waits:
            # A live copy that has caught up must soon send new patches, or the source's notes of changed keys overflow.
            with trio.move_on_after(copy.room_timeout_s) as waiting:
                await self._limit.wait_for_room(gids, size)
            if waiting.cancelled_caught:
                copy.no_room(trio.current_time())
                return
        room.enter_context(self._limit.reserve(gids, size))
        copy.reserved(waited=waits)

    async def _copy_pages(self, copy: CopyProgress, calls: MoveCalls) -> None:
        """Copy pages until `copy` says to stop. Read the next page while the previous one is being sent."""
        pages, taken = trio.open_memory_channel[tuple[ShardPage, float]](0)
        both = trio.CancelScope()

        async def read() -> None:
            async with pages:
                after = copy.position
                for number in count(1):
                    began = trio.current_time()
                    # A copy that began live may still need patches after the freeze, and only `read_live` returns them.
                    if copy.action is CopyAction.COPY_FROZEN and not is_live_position(after):
                        page = await calls.read_frozen(after, self._page)
                    else:
                        page = await calls.read_live(after, self._page, copy.rows_first)
                    copy.page_read(page)
                    await pages.send((page, trio.current_time() - began))
                    if not copy.should_read_more(page, number, began):
                        return
                    after = page.last

        async def send() -> None:
            calls.report_waiting(calls.source, "read")
            async for page, read_s in taken:
                await self._send(copy, calls, page, read_s)
                # The target decides where the copy continues, and another controller may be sending pages too.
                if copy.action is CopyAction.DONE or copy.position != page.last:
                    both.cancel()  # the page that is being read is of no use
                    return
                calls.report_waiting(calls.source, "read")

        await run_all_until_error([read, send], MOVE_ERRORS, both)
        if copy.action is not CopyAction.DONE:
            copy.pages_ended(trio.current_time())

    async def _send(self, copy: CopyProgress, calls: MoveCalls, page: ShardPage, read_s: float) -> None:
        rest = await self._throttle(copy, calls)
        size, began = page_size_bytes(page), trio.current_time()
        with track_slow_link_waits() as slow_at:
            reply = await calls.send(copy.position, page)
        # Reading and sending overlap, so the slower one counts. Sending counts only while its bytes waited for a slow
        # link (`slow_at`). The rest is the target's commit, which a smaller page would not speed up.
        self._page.record_round_trip(size, max(read_s, max(slow_at, default=began) - began))
        if rest is not None and (page.busy or reply.busy):
            rest.after(size, began)
        if reply.position is None:
            copy.installed()
        else:
            copy.page_sent(page, reply.position, reply.staged, self._page.size_bytes)

    async def _throttle(self, copy: CopyProgress, calls: MoveCalls) -> Throttle | None:
        """Wait before a page is sent, so that busy groups have time for their clients and for more urgent copies.

        Returns the `Throttle` that paces this copy, or None if the page is not paced. If a group then says that it is
        busy, the caller reports the sent page to that throttle, which delays the next one.
        """
        if copy.action is CopyAction.COPY_LIVE:
            calls.clear_waiting()
            # A copy stops pausing once it has sent the shard's initial size or has started again: it must then catch
            # up.
            if copy.is_throttled:
                await self._live_rest.wait()
            # Frozen shards go first, but only for a limited time. Such a long wait is not this copy's fault, and must
            # not make it fall back.
            if not await self._limit.yield_to_frozen_shards((calls.source.gid, calls.target.gid)):
                copy.page_waited()
            return self._live_rest if copy.is_throttled else None
        if copy.began_live:
            return None  # the end of a live copy is urgent
        await self._rest.wait()
        return self._rest


def _record_target_position(copy: CopyProgress, position: bytes | None) -> None:
    """Tell `copy` the target's position. None means that the target serves the shard, which ends the copy."""
    if position is None:
        copy.installed()
    else:
        copy.probed(position)
