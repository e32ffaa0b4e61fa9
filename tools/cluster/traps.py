"""A real peer that kills itself at a named point, for `ProcessCluster.crash_at`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import trio

from shardkv.errors import Refused
from shardkv.raftlog.net.base import CallFailed
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.local import EXIT_AFTER_SIGNAL_TIMEOUT_S, LocalCluster
from shardkv.tools.cluster.processes import POLL_S, PeerProcess
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client, set_and_list_failpoints

SET_FAILPOINT_TIMEOUT_S = 10.0
"""How long a peer that runs may take to accept a failpoint."""


class ProcessTrap:
    """A failpoint that kills one real peer, and that stays set across its restarts. The peer's event log shows whether
    it has fired."""

    def __init__(self, process: PeerProcess, point: str, occurrence: int) -> None:
        self.process = process
        self.point = point
        self.setting = f"{point}=kill@{occurrence}"
        self._since = process.log_file.stat().st_size if process.log_file.exists() else 0

    def has_struck(self) -> bool:
        """Return whether the failpoint has fired since this trap was created."""
        events = self.process.events(self._since)
        return any(event.get("event") == "failpoint" and event.get("point") == self.point for event in events)


def failpoint_that_ended_peer(process: PeerProcess) -> str:
    """Return the name of the failpoint that has ended the peer's latest start, or is ending it now, or "" if there is
    none."""
    return str((process.event("failpoint") or {}).get("point", ""))


@asynccontextmanager
async def armed_trap(local: LocalCluster, trap: ProcessTrap, traps: list[ProcessTrap]) -> AsyncIterator[ProcessTrap]:
    """Set the failpoint `trap` on its peer for the duration of the block, and keep it in `traps` so that a restart sets
    it too. Raises `ClusterError`."""
    traps.append(trap)
    try:
        await _send_failpoint(local, trap.process, trap.setting)
        try:
            yield trap
        finally:
            with trio.CancelScope(shield=True):
                if not trap.has_struck():
                    await _send_failpoint(local, trap.process, f"{trap.point}=off")
                if failpoint_that_ended_peer(trap.process):
                    await trap.process.wait_ended(EXIT_AFTER_SIGNAL_TIMEOUT_S)
    finally:
        traps.remove(trap)


async def _send_failpoint(local: LocalCluster, process: PeerProcess, setting: str) -> None:
    """Send the failpoint `setting` to the peer, unless it is down or exits meanwhile. Raises `ClusterError`."""
    manifest, fails = local.manifest, f"{process.name} cannot take the failpoint {setting}"
    if process.is_paused():
        raise ClusterError(f"{fails}: it is paused")
    try:
        async with open_rpc_client(manifest.cluster, manifest.token) as rpc:
            with trio.move_on_after(SET_FAILPOINT_TIMEOUT_S):
                while process.is_running():
                    with suppress(CallFailed):  # it is starting, or dying
                        await set_and_list_failpoints(
                            rpc, local.address(process.name), [setting], SET_FAILPOINT_TIMEOUT_S
                        )
                        break
                    await trio.sleep(POLL_S)
                return
    except Refused as refusal:
        raise ClusterError(f"{fails}: {refusal}") from None
    raise ClusterError(f"{fails}: it does not answer in {SET_FAILPOINT_TIMEOUT_S:.0f} s")
