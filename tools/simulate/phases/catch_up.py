"""A peer comes back while clients write, and must catch up.

This is a part of the last phase of some worlds. The peer was away for so long that it needs a snapshot. Its links are
slow, and its disk may have no room for two copies of the state.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

import trio

from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.log import LogView
from shardkv.raftlog.machine import plain
from shardkv.raftlog.messages import Envelope, HeartbeatReply
from shardkv.raftlog.recovery import recover
from shardkv.raftlog.rsm import Rsm
from shardkv.raftlog.storage import StateLost
from shardkv.store.memory_engine import MAP_SIZE_BYTES, MemoryEngine
from shardkv.tools.simulate.ledger import RecordingMachine
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions, SimWriter
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.network import RELIABLE
from shardkv.tools.testkit.sim_cluster.world import SimWorld
from shardkv.wire.protocol import Put, encode_command

WRITE_PAUSE_S = 0.004
"""The pause between two writes, in seconds."""
SLOW_LINK_DELAY_S = (0.025, 0.035)
"""The range of delays of messages to and from the returning peer. A snapshot takes two such delays and a few
commits."""
SLOW_STATE_COMMIT_S = (0.025, 0.035)
"""The range of commit times of the returning peer's `state/`. It is so slow that clients write more during a snapshot
than a log keeps in memory."""
COMPACT_AT_LOG_BYTES = 4_000
SNAPSHOT_MIN_FREE_BYTES = 100
CAUGHT_UP_MAX_LAG_ENTRIES = 16
"""How many entries the peer may lag and still count as caught up. With `SLOW_LINK_DELAY_S`, it always lags by about
this many."""
LOG_FILLER_COMMAND = encode_command(Put(b"no such key", bytes(200), 1 << 40))
"""A command that fails, because no key has this version. It only leaves an entry in the log."""


class CatchUpPhase:
    """The phase in which one peer that is down restarts and must catch up under write load. Its group has a majority
    without it."""

    def __init__(self, world: SimWorld, group: SimGroup, peer: int, *, small_disk: bool) -> None:
        self.world = world
        self.group = group
        self.peer = peer
        self.small_disk = small_disk

    async def run(self) -> None:
        """Start the peer while somebody writes, and return when it has caught up."""
        self._prepare()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write)
            # Wait until the leader has compacted well past the peer's log, so that the peer needs a snapshot.
            while self._leader_log_start() <= self._last_stored_entry() + 2 * CAUGHT_UP_MAX_LAG_ENTRIES:
                await trio.sleep(WRITE_PAUSE_S)
            if self.small_disk:
                self._shrink_disk()
            self.group.start(self.peer)
            if not self.small_disk:  # dropping its state takes that long anyway
                self.group.peers[self.peer].state.conditions = DiskConditions(commit_s=SLOW_STATE_COMMIT_S)
            while self._entries_behind() > CAUGHT_UP_MAX_LAG_ENTRIES:
                await trio.sleep(WRITE_PAUSE_S)
            nursery.cancel_scope.cancel()
        if self.small_disk:
            await self._send_stale_snapshot_request()

    async def _send_stale_snapshot_request(self) -> None:
        """Send the leader a stale reply in which the peer asks for a snapshot, timed to arrive just after a write."""
        self.world.net.links.clear()
        await trio.sleep(4 * SLOW_LINK_DELAY_S[1])
        written = trio.Event()
        for leader in self.group.leaders():
            node = self.group.peers[leader].node
            node.submit(plain(LOG_FILLER_COMMAND), lambda outcome: written.set())
            await written.wait()
            if leader != self.peer:
                old = HeartbeatReply(node.core.state.term, 0, needs_snapshot=True)
                self.group.peers[self.peer].node.transport.send([Envelope(self.peer, leader, old)])
        await trio.sleep(self.group._config.heartbeat_s)

    def _prepare(self) -> None:
        """Set the group's limits, disks and links to the values that this module's constants assume."""
        group, usual = self.group, RaftConfig()
        sizes = {name: getattr(usual, name) for name in ("window_messages", "window_bytes", "append_bytes_max")}
        group._config = replace(group._config, effects_bytes_max=usual.effects_bytes_max, **sizes)
        group._limits = NodeLimits(
            log_bytes=COMPACT_AT_LOG_BYTES,
            keep_bytes=0,
            flush_idle_s=0.05,
            snapshot_reserve_bytes=SNAPSHOT_MIN_FREE_BYTES,
        )
        self.world._disk_conditions = DiskConditions()
        for name, alive in group.peers.items():
            alive.node.core.state.config, alive.node.limits = group._config, group._limits
            alive.log.conditions = alive.state.conditions = DiskConditions()
            alive._fill_disk(None)
            links = ((group.names[name], group.names[self.peer]), (group.names[self.peer], group.names[name]))
            self.world.net.links |= dict.fromkeys(links, replace(RELIABLE, delay_s=SLOW_LINK_DELAY_S))

    async def _write(self) -> None:
        while True:
            for leader in self.group.leaders():
                self.group.peers[leader].node.submit(plain(LOG_FILLER_COMMAND), lambda outcome: None)
            await trio.sleep(WRITE_PAUSE_S)

    def _leader_log_start(self) -> int:
        return max((self.group.peers[peer].node.core.state.sendable_after for peer in self.group.leaders()), default=0)

    def _last_stored_entry(self) -> int:
        """Return the index of the last log entry on the peer's disk, or 0 if there is none."""
        with MemoryEngine(self.world._disks[self.group.names[self.peer], "log"]).read() as txn:
            found = txn.last("entries")
        return int.from_bytes(found[0], "big") if found else 0

    def _shrink_disk(self) -> None:
        """Shrink the peer's disk to about one and a half times the size of the state. Leave enough room to apply its
        own log, which it does at startup; a real peer has its reserve for that."""
        states = [alive.node.rsm.live.size_bytes(alive.machine.tables) for alive in self.group.peers.values()]
        disk = self.world._disks[self.group.names[self.peer], "state"]
        usual = max(disk.used_bytes, disk.tables["meta"].size_bytes + max(states)) + max(states) // 2
        disk.capacity_bytes = max(usual, self._peak_state_bytes()) + SNAPSHOT_MIN_FREE_BYTES

    def _peak_state_bytes(self) -> int:
        """Return the largest size that the peer's state reaches while it applies its own log, measured on copies of its
        disks. That can far exceed any current state: the log may install a shard that the group has since given away.
        """
        log, state = (self.world._disks[self.group.names[self.peer], kind].copy() for kind in ("log", "state"))
        log.capacity_bytes = state.capacity_bytes = MAP_SIZE_BYTES
        peak = state.used_bytes
        try:
            initial = recover(MemoryEngine(log), MemoryEngine(state), 0)
        except StateLost:
            return peak  # the peer starts with a new disk for its state
        if initial.needs_snapshot or self.peer in self.group._damaged:
            return peak
        writer = SimWriter(MemoryEngine(state), lambda delay_s, act: act(), Random(0), _raise)
        machine = self.group._machine()  # the end of the log may be truncated later, so the ledger must not see it
        machine = machine.unwatched() if isinstance(machine, RecordingMachine) else machine
        rsm = Rsm(machine, writer, sessions_max=self.group._sessions_max)
        entries = LogView(initial.base, initial.base_membership, initial.entries)
        for entry in initial.entries[initial.applied.index - initial.base.index :]:
            rsm.apply((entry,), entries.membership_at)
            rsm.flush(lambda: None)
            peak = max(peak, state.used_bytes)
        return peak

    def _entries_behind(self) -> int:
        found = self.group.peers.get(self.peer)
        if found is None:
            raise AssertionError(f"{self.group.names[self.peer]} comes back and dies: {self.group._died}")
        commit = max((alive.node.core.state.commit for alive in self.group.peers.values()), default=0)
        return commit - found.node.rsm.applied.index


def _raise(error: BaseException) -> None:
    raise error


def choose_peer_to_restart(groups: list[SimGroup], bad: set[str], rng: Random) -> tuple[SimGroup, int] | None:
    """Choose a peer that is down, and whose disk is not damaged."""
    away = [
        (group, peer)
        for group in groups
        for peer, name in sorted(group.names.items())
        if peer not in group.peers and name not in bad
    ]
    return rng.choice(away) if away else None
