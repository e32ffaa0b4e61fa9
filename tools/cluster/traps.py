"""A real peer that kills itself at a named point, for `ProcessCluster.crash_at`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import trio

from shardkv.errors import Refused
from shardkv.raftlog.net.base import CallFailed
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.local import END_S, LocalCluster
from shardkv.tools.cluster.processes import POLL_S, PeerProcess
from shardkv.tools.cluster.remote.peer_calls import failpoints, network

ANSWER_S = 10.0
"""How long a peer that runs may take to accept a failpoint."""


class ProcessTrap:
    """A failpoint of one peer, also of its next starts. The peer's log of events says whether it has struck."""

    def __init__(self, process: PeerProcess, point: str, occurrence: int) -> None:
        self.process = process
        self.point = point
        self.setting = f"{point}=kill@{occurrence}"
        self._since = process.log_file.stat().st_size if process.log_file.exists() else 0

    def has_struck(self) -> bool:
        """See `shardkv.tools.testkit.harness.crash_points.CrashTrap`."""
        events = self.process.events(self._since)
        return any(event.get("event") == "failpoint" and event.get("point") == self.point for event in events)


def fatal_failpoint(process: PeerProcess) -> str:
    """The failpoint that has ended the latest start of a peer, or is ending it now. Empty if there is none."""
    return str((process.event("failpoint") or {}).get("point", ""))


@asynccontextmanager
async def armed_trap(local: LocalCluster, trap: ProcessTrap, traps: list[ProcessTrap]) -> AsyncIterator[ProcessTrap]:
    """While the block runs, the peer has the failpoint, and it is in `traps` for the next start. Raises `ClusterError`."""
    traps.append(trap)
    try:
        await _send_failpoint(local, trap.process, trap.setting)
        try:
            yield trap
        finally:
            with trio.CancelScope(shield=True):
                if not trap.has_struck():
                    await _send_failpoint(local, trap.process, f"{trap.point}=off")
                if fatal_failpoint(trap.process):
                    await trap.process.wait_ended(END_S)
    finally:
        traps.remove(trap)


async def _send_failpoint(local: LocalCluster, process: PeerProcess, setting: str) -> None:
    """Give a peer a setting, unless it is down, or ends meanwhile."""
    manifest, fails = local.manifest, f"{process.name} cannot take the failpoint {setting}"
    if process.is_paused():
        raise ClusterError(f"{fails}: it is paused")
    try:
        async with network(manifest.cluster, manifest.token) as rpc:
            with trio.move_on_after(ANSWER_S):
                while process.is_running():
                    with suppress(CallFailed):  # it is starting, or dying
                        await failpoints(rpc, local.address(process.name), [setting], ANSWER_S)
                        break
                    await trio.sleep(POLL_S)
                return
    except Refused as refusal:
        raise ClusterError(f"{fails}: {refusal}") from None
    raise ClusterError(f"{fails}: it does not answer in {ANSWER_S:.0f} s")
