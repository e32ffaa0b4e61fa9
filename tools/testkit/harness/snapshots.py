"""Snapshots and log compaction on demand, for tests and the demo."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager

import trio

from shardkv.raftlog.net.base import CallFailed
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.testkit.harness.kept_connections import shared_or_new_rpc_client
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method

SNAPSHOT_TIMEOUT_S = 30.0
POLL_S = 0.01

CompactFunction = Callable[[str, int, bool], Awaitable[tuple[bool, int]]]
"""A function of this type calls `Node.compact_to(index, prepare)` on the peer with the given name. It returns whether
the peer is done, and the index of the peer's last log entry."""


async def snapshot_group(gid: int, running: Callable[[], list[str]], compact: CompactFunction, limit_s: float) -> None:
    """Make each running peer of group `gid` write a snapshot and compact its log, and wait until all have done so.

    `running()` returns the names of the group's peers that are neither down nor paused, and
    `compact(name, index, prepare)` asks one of them to compact its log up to `index`, or with `prepare` only whether it
    has applied that entry. It returns whether that peer is done, and its last log index. Raises `ClusterError` if no
    peer runs, or after `limit_s` seconds.
    """
    __tracebackhide__ = True
    if not (waiting := running()):
        raise ClusterError(f"group {gid} cannot write a snapshot: none of its peers is running")

    async def until_all_done(index: int, *, prepare: bool) -> int:
        """Ask each running peer to compact its log up to `index`, or with `prepare` only whether it has applied that
        entry. Repeat until all say that they are done, and return the last index of the longest log."""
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


async def snapshot_real_peers(
    cluster: LocalCluster, gid: int, limit_s: float = SNAPSHOT_TIMEOUT_S, left_out: Sequence[str] = ()
) -> None:
    """Make the real processes of group `gid` write a snapshot and compact their logs, and wait until they have. Peers
    that are down, paused or named in `left_out` are skipped."""
    __tracebackhide__ = True

    def running() -> list[str]:
        return [name for name in cluster.running(gid) if name not in left_out and not cluster.process(name).is_paused()]

    async with open_compact_function(cluster) as compact:
        await snapshot_group(gid, running, compact, limit_s)


@asynccontextmanager
async def open_compact_function(cluster: LocalCluster) -> AsyncIterator[CompactFunction]:
    """Provide the `CompactFunction` of real peers for a block."""

    async def compact(name: str, index: int, prepare: bool) -> tuple[bool, int]:
        try:
            reply = await rpc.call(cluster.address(name), Method.PEER_COMPACT, [index, prepare])
        except CallFailed:  # it is starting, or has just crashed
            return False, 0
        if reply[0] != Code.OK:
            raise ClusterError(f"{name} refuses to write a snapshot: {reply[-1]}")
        return reply[1], reply[2]

    async with shared_or_new_rpc_client(cluster.manifest) as rpc:
        yield compact
