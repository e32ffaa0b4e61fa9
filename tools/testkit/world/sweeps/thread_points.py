"""The points at which a sweep pauses one thread before it syncs, while the other tasks of its host keep running.

A test of pauses expects late replies. It need not expect a late start, or late background work on a host that does
answer. So a thread is paused only for as long as a client is waiting for its reply.
"""

from __future__ import annotations

import sys

import trio

from shardkv.tools.common.user_code import calling_user_line
from shardkv.tools.testkit.world.base.latency import STALL_AFTER_SEND_RANGE_S
from shardkv.tools.testkit.world.base.system import HostCoreState
from shardkv.tools.testkit.world.files.host_files import HostFiles
from shardkv.tools.testkit.world.sweeps.packets import PacketPoints
from shardkv.tools.testkit.world.sweeps.sweep_run import FILE_CALL_POINT_SERIES, PAUSE_DURATION_S, SweepRun

SYNC_IN_SAME_THREAD_REMARK = (
    "a retry between a change and its sync in one call of a thread (give the last sync a `to_thread` of its own)"
)
ABANDONABLE_THREAD_REMARK = "pauses of a thread that syncs with `abandon_on_cancel=True`"


class ThreadPoints:
    """The world's `ThreadCallHook`, which offers the calls in simulated threads to the sweep run `run` as points for a
    pause."""

    def __init__(self, run: SweepRun, packets: PacketPoints) -> None:
        self._run, self._packets = run, packets
        self._reply: trio.Event | None = None
        """In the run without a fault: the event of the reply that a client was waiting for when the thread's current
        function began."""
        self._point = self._syncs = self._changes = 0
        """The host's count of disk changes before the thread's current function.

        `_syncs` is the same for its syncs, and `_point` is the number of the function's point, or 0 if it has none.
        """

    async def before_call(self, host: HostCoreState, name: str, *, can_be_abandoned: bool) -> None:
        """Offer a pause before a thread of `host` calls the function `name`, if a client is waiting for a reply from
        that host.

        No pause is offered if the call `can_be_abandoned`. If this run pauses here, wait until the reply has arrived,
        or for `PAUSE_DURATION_S` at most.
        """
        run, self._reply, self._point = self._run, None, 0
        if (
            not run.is_counting_points(series=FILE_CALL_POINT_SERIES)
            or (reply := self._packets.latest_unanswered_request(host.name)) is None
        ):
            return
        if not run.cuts:
            self._reply, self._syncs, self._changes = (
                reply,
                host.latency.syncs,
                host.part(HostFiles).crash_points.changes,
            )
        if can_be_abandoned:  # the caller's own task stands in for the thread, so it could not leave one that is held
            return
        line = None if host.on_asyncio else calling_user_line(sys._getframe(1))  # there a pool's task makes the call
        where = f" before it calls {name}{f', at {line}' if line else ''}"
        if run.offer_fault(host.name, where, ("pause",), series=FILE_CALL_POINT_SERIES):
            run.record_fault(
                f"a thread of {host.name} is paused for up to {PAUSE_DURATION_S:g} s{where}; its other tasks go on"
            )
            with trio.CancelScope(shield=True), trio.move_on_after(PAUSE_DURATION_S):
                await reply.wait()
                await trio.sleep(STALL_AFTER_SEND_RANGE_S[0])  # it may be the reply to a retry on the same connection
        elif not run.cuts:
            self._point = len(run.points(FILE_CALL_POINT_SERIES))
            run.replies[self._point] = None

    def after_call(self, host: HostCoreState) -> None:
        """Mark the thread's point as worth trying if the function that has just ended on `host` has synced or
        committed."""
        if self._reply is None:
            return
        files, syncs = host.part(HostFiles), host.latency.syncs - self._syncs
        has_committed = files.disk is not None and files.disk.has_databases and host.latency.asleep_s > 0
        if not syncs and not has_committed:
            return
        if self._point:
            self._run.replies[self._point] = self._reply
        else:
            self._run.gaps.add(ABANDONABLE_THREAD_REMARK)
        # A simulated thread runs its function without interruption. Each sync counts as a change, too.
        if 0 < syncs < files.crash_points.changes - self._changes:
            self._run.gaps.add(SYNC_IN_SAME_THREAD_REMARK)
