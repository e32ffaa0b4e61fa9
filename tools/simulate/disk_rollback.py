"""Roll a simulated peer back to an old copy of its disks, and check that this is detected (`shardkv.raftlog.rollback`).

A rolled-back peer that votes before the rollback is detected can lose writes, and shardkv does not promise otherwise.
But other faults go on, and may kill the leader that can prove the rollback. So the peer hears only that leader until it
has recorded the rollback on disk, and if the leader is lost first, the peer gets its real disks back. After that, any
fault may hit the group.
"""

from __future__ import annotations

import trio

from shardkv.raftlog.invariants import InvariantBroken
from shardkv.raftlog.state import CoreState, Leader
from shardkv.raftlog.storage import read_hard_state
from shardkv.raftlog.types import HardState, LogId, VotingMode
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.tools.common.cuts import links_between
from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.testkit.sim_cluster.group import SimGroup

MAX_HEARTBEATS_TO_DETECT_ROLLBACK = 30
"""In how many heartbeat intervals the leader may hear from a rolled-back peer before the peer must have detected the
rollback. The leader sends a check in each, and no link loses more than half of them."""

DisksByHostAndDatabase = dict[tuple[str, str], MemoryDisk]


class DiskRollback:
    """A copy of one peer's disks, taken when this object is created, to which `roll_back` later resets the peer."""

    def __init__(self, nemesis: Nemesis, group: SimGroup, peer: int) -> None:
        self._nemesis = nemesis
        self._world = nemesis.world
        self._group = group
        self._peer = peer
        self._name = group.names[peer]
        self._copy = {place: disk.copy() for place, disk in self._disks().items()}

    def _disks(self) -> DisksByHostAndDatabase:
        return {place: disk for place, disk in self._world._disks.items() if place[0] == self._name}

    def _hard_state(self, disks: DisksByHostAndDatabase) -> HardState:
        with MemoryEngine(disks[self._name, "log"]).read() as txn:
            return read_hard_state(txn)

    def _leader(self) -> CoreState | None:
        """Return the core state of the peer's leader if that leader knows of everything that the peer has acknowledged,
        and so can prove a rollback. Otherwise return None."""
        peers = self._group.peers
        if self._peer not in peers:
            return None
        state = peers[self._peer].node.core.state
        if state.leader is None or state.leader == self._peer or state.leader not in peers:
            return None
        leader = peers[state.leader].node.core.state
        if not isinstance(leader.role, Leader) or leader.term != state.term or not state.electable:
            return None
        return leader if leader.role.progress[self._peer].acknowledged == state.highest else None

    async def roll_back(self) -> bool:
        """Restart the peer from the old copy, and wait until the rollback is detected.

        Return True once the peer has recorded the rollback on disk, or has caught up. Return False if the attempt was
        skipped or abandoned; the peer then has its real disks. Raises `InvariantBroken` if the rollback goes
        undetected.
        """
        with trio.move_on_after(2.0):
            await self._world._until(lambda: self._leader() is not None, 0.003)
        leader, watch = self._leader(), self._world._watch
        if leader is None or watch is None or self._name in self._nemesis.lost:
            return False
        acknowledged = self._group.peers[self._peer].node.core.state.highest
        old = self._hard_state(self._copy)
        # There is something to detect only if the copy would vote, and lacks an entry that the peer has acknowledged.
        if old.mode is not VotingMode.VOTER or old.highest >= acknowledged:
            return False
        real, noticed = self._disks(), False
        others = [name for peer, name in self._group.names.items() if peer != leader.me]
        watch.note_disk_rollback(self._group._gid, self._peer, acknowledged)
        self._swap_disks(self._copy)
        try:
            # Until the rollback is detected, the peer could help to elect a leader that lacks committed entries.
            with self._world.cut(links_between([self._name], others)):
                self._nemesis.start(self._group, self._peer)
                noticed = await self._wait_until_detected(leader, acknowledged)
        finally:
            if not noticed:
                self._swap_disks(real)
                watch.note_disk_emptied(self._group._gid, self._peer)
                self.mark_caught_up()
        self._nemesis.start(self._group, self._peer)
        return noticed

    def _swap_disks(self, disks: DisksByHostAndDatabase) -> None:
        self._group.crash(self._peer)
        self._world._disks.update(disks)

    async def _wait_until_detected(self, leader: CoreState, acknowledged: LogId) -> bool:
        """Wait until the peer's disk shows that it is recovering, or has caught up to `acknowledged`, and return True.
        Return False if `leader` crashes or steps down first."""
        role = leader.role
        assert isinstance(role, Leader)
        progress = role.progress[self._peer]

        def saved() -> bool:
            hard = self._hard_state(self._disks())
            return hard.mode is VotingMode.RECOVERING or hard.highest >= acknowledged

        def over() -> bool:
            alive = self._group.peers.get(leader.me)
            return alive is None or alive.node.core.state.role is not role or saved()

        answers = 0
        while not over():
            context = progress.context
            with trio.move_on_after(self._group._config.heartbeat_s):
                await self._world._until(over, 0.005)
            peer = self._group.peers.get(self._peer)
            answers += progress.context > context and peer is not None and peer.node.core.state.mode is VotingMode.VOTER
            if answers > MAX_HEARTBEATS_TO_DETECT_ROLLBACK:
                raise InvariantBroken(f"{self._name} lacks {acknowledged}, which it acknowledged, and nobody notices")
        return saved()

    def mark_caught_up(self) -> None:
        """Tell the invariant monitor that the peer has caught up. From now on it is an error if the peer detects a
        rollback."""
        assert self._world._watch is not None
        self._world._watch.mark_caught_up(self._group._gid, self._peer)
