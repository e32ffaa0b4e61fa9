"""A real peer that kills or pauses itself at a named point, for `ProcessCluster.crash_at` and `pause_at`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress

import trio

from shardkv.errors import Refused
from shardkv.raftlog.net.base import CallFailed
from shardkv.store.presence import exists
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
        self.paused_ms = 0
        self.is_left_set = False
        self._since = process.log_file.stat().st_size if exists(process.log_file) else 0

    def has_struck(self) -> bool:
        """Return whether the failpoint has fired since this trap was created."""
        events = self.process.events(self._since)
        return any(event.get("event") == "failpoint" and event.get("point") == self.point for event in events)


class ProcessPauseTrap(ProcessTrap):
    """A failpoint that pauses one real peer once."""

    def __init__(self, process: PeerProcess, point: str, occurrence: int) -> None:
        super().__init__(process, point, occurrence)
        self.setting = f"{point}=pause@{occurrence}*1"

    def has_struck(self) -> bool:
        """Return whether the peer has stopped at the point. It may have been resumed or killed since."""
        if self.paused_ms:
            return True
        events = self.process.events(self._since)
        kinds = [event.get("event") if event.get("point", self.point) == self.point else "" for event in events]
        if "paused" not in kinds:
            return False
        # The peer logs its pause first and stops a moment later. A SIGCONT in between would be lost.
        is_over = not {"resumed", "imported"}.isdisjoint(kinds[kinds.index("paused") :])
        if is_over or self.process.is_paused() or not self.process.is_running():
            self.paused_ms = events[kinds.index("paused")]["time"]
        return bool(self.paused_ms)


@contextmanager
def move_on_when_paused(traps: Sequence[ProcessTrap]) -> Iterator[None]:
    """End the block as soon as one of `traps` has paused its peer, for which the block would wait in vain."""
    pausing = [trap for trap in traps if isinstance(trap, ProcessPauseTrap)]
    block, watching = trio.CancelScope(), trio.CancelScope()

    async def watch() -> None:
        with watching:
            while not any(trap.has_struck() for trap in pausing):
                await trio.sleep(POLL_S)
            block.cancel()

    if pausing:
        trio.lowlevel.spawn_system_task(watch)  # a nursery would wrap the block's errors in a group
    try:
        with block:
            yield
    finally:
        watching.cancel()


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
        with trio.CancelScope(shield=True):  # a cancelled request could set the failpoint, and nobody would remove it
            await _send_failpoint(local, trap, trap.setting)
        try:
            yield trap
        finally:
            with trio.CancelScope(shield=True):
                # A paused peer takes no request. An error about that would hide why the block has failed.
                trap.is_left_set = trap.process.is_paused() and not trap.has_struck()
                if not (trap.is_left_set or trap.has_struck()):
                    await _send_failpoint(local, trap, f"{trap.point}=off")
                if failpoint_that_ended_peer(trap.process):
                    await trap.process.wait_ended(EXIT_AFTER_SIGNAL_TIMEOUT_S)
    finally:
        traps.remove(trap)


async def _send_failpoint(local: LocalCluster, trap: ProcessTrap, setting: str) -> None:
    """Send the failpoint `setting` to the trap's peer, unless it is down or the trap strikes meanwhile. Raises
    `ClusterError`."""
    process = trap.process
    manifest, fails = local.manifest, f"{process.name} cannot take the failpoint {setting}"
    if process.is_paused() and not trap.has_struck():
        raise ClusterError(f"{fails}: it is paused")
    try:
        async with open_rpc_client(manifest.cluster, manifest.token) as rpc:
            with trio.move_on_after(SET_FAILPOINT_TIMEOUT_S) as limit, move_on_when_paused([trap]):
                while process.is_running():
                    with suppress(CallFailed):  # it is starting, or dying
                        await set_and_list_failpoints(
                            rpc, local.address(process.name), [setting], SET_FAILPOINT_TIMEOUT_S
                        )
                        break
                    await trio.sleep(POLL_S)
    except Refused as refusal:
        raise ClusterError(f"{fails}: {refusal}") from None
    if limit.cancelled_caught:
        raise ClusterError(f"{fails}: it does not answer in {SET_FAILPOINT_TIMEOUT_S:.0f} s")
