"""Makes the peers of a group write a snapshot and compact their logs now, for tests and the demo."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import trio

from shardkv.codes import Code
from shardkv.protocol import Method
from shardkv.raftlog.net.base import CallFailed
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.remote.peer_calls import network

SNAPSHOT_S = 30.0
POLL_S = 0.01

Compact = Callable[[str, int, bool], Awaitable[tuple[bool, int]]]
"""Calls `Node.compact_to` on the peer with this name."""


async def snapshot_group(gid: int, running: Callable[[], list[str]], compact: Compact, limit_s: float) -> None:
    """See `Cluster.snapshot`. `running` names the group's peers that are neither down nor paused."""
    __tracebackhide__ = True
    if not (waiting := running()):
        raise ClusterError(f"group {gid} cannot write a snapshot: none of its peers is running")

    async def until_all_done(index: int, *, prepare: bool) -> int:
        """Returns the last index of the longest log."""
        while True:
            answers = {name: await compact(name, index, prepare) for name in running()}
            if not (late := [name for name, (done, _) in answers.items() if not done]):
                return max((last for _, last in answers.values()), default=0)
            waiting[:] = late
            await trio.sleep(POLL_S)

    with trio.move_on_after(limit_s):
        index = 1 + await until_all_done(0, prepare=True)
        await until_all_done(index, prepare=True)  # or a slow follower would install a snapshot instead of compacting
        await until_all_done(index, prepare=False)
        return
    raise ClusterError(
        f"no snapshot after {limit_s:g} s on {', '.join(waiting)}: each running peer must reach a leader of group {gid}, "
        "and a leader needs a majority"
    )


async def snapshot_processes(
    cluster: LocalCluster, gid: int, limit_s: float = SNAPSHOT_S, left_out: Sequence[str] = ()
) -> None:
    """`snapshot_group` for real processes."""
    __tracebackhide__ = True

    def running() -> list[str]:
        return [name for name in cluster.running(gid) if name not in left_out and not cluster.process(name).is_paused()]

    async def compact(name: str, index: int, prepare: bool) -> tuple[bool, int]:
        try:
            reply = await rpc.call(cluster.address(name), Method.PEER_COMPACT, [index, prepare])
        except CallFailed:  # it is starting, or has just crashed
            return False, 0
        if reply[0] != Code.OK:
            raise ClusterError(f"{name} refuses to write a snapshot: {reply[-1]}")
        return reply[1], reply[2]

    async with network(cluster.manifest.cluster, cluster.manifest.token) as rpc:
        await snapshot_group(gid, running, compact, limit_s)
