"""A simulated peer that is rolled back to an old copy of its disks (`shardkv.raftlog.rollback`).

An old copy that votes before there is proof can lose writes, and nothing promises otherwise. But other faults go on, and
may end the leader that has the proof. So until the peer has saved that it went back, it hears only this leader, and if
the leader goes, the peer gets its real disks back. From then on anything may happen to the group.
"""

from __future__ import annotations

import trio

from shardkv.raftlog.invariants import InvariantBroken
from shardkv.raftlog.state import CoreState, Leader
from shardkv.raftlog.storage import read_hard
from shardkv.raftlog.types import HardState, LogId, Mode
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.tools.common.cuts import between
from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.testkit.sim_cluster.group import SimGroup

ANSWERS_MAX = 30
"""A peer must know that it went back before its leader has heard it in so many heartbeat times. Each time the leader
sends a check, and no link loses more than half of them."""

Disks = dict[tuple[str, str], MemoryDisk]


class DiskRollback:
    """A copy of the disks of one peer, as they are now."""

    def __init__(self, nemesis: Nemesis, group: SimGroup, peer: int) -> None:
        self._nemesis = nemesis
        self._world = nemesis.world
        self._group = group
        self._peer = peer
        self._name = group.names[peer]
        self._copy = {place: disk.copy() for place, disk in self._disks().items()}

    def _disks(self) -> Disks:
        return {place: disk for place, disk in self._world._disks.items() if place[0] == self._name}

    def _hard_state(self, disks: Disks) -> HardState:
        with MemoryEngine(disks[self._name, "log"]).read() as txn:
            return read_hard(txn)

    def _leader(self) -> CoreState | None:
        """The peer's leader, if it knows all that the peer has acknowledged."""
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
        """Start the peer from the copy. True when it has saved that it went back, or has everything again. False if it
        has its real disks. Raises `InvariantBroken` if nobody notices."""
        with trio.move_on_after(2.0):
            await self._world._until(lambda: self._leader() is not None, 0.003)
        leader, watch = self._leader(), self._world._watch
        if leader is None or watch is None or self._name in self._nemesis.lost:
            return False
        acknowledged = self._group.peers[self._peer].node.core.state.highest
        old = self._hard_state(self._copy)
        if old.mode is not Mode.VOTER or old.highest >= acknowledged:
            return False
        real, noticed = self._disks(), False
        others = [name for peer, name in self._group.names.items() if peer != leader.me]
        watch.note_disk_rollback(self._group._gid, self._peer, acknowledged)
        self._swap_disks(self._copy)
        try:
            with self._world.cut(between([self._name], others)):
                self._nemesis.start(self._group, self._peer)
                noticed = await self._wait_until_detected(leader, acknowledged)
        finally:
            if not noticed:
                self._swap_disks(real)
                watch.note_disk_emptied(self._group._gid, self._peer)
                self.mark_caught_up()
        self._nemesis.start(self._group, self._peer)
        return noticed

    def _swap_disks(self, disks: Disks) -> None:
        self._group.crash(self._peer)
        self._world._disks.update(disks)

    async def _wait_until_detected(self, leader: CoreState, acknowledged: LogId) -> bool:
        """Wait until the peer's disk shows it. False if the leader goes before."""
        role = leader.role
        assert isinstance(role, Leader)
        progress = role.progress[self._peer]

        def saved() -> bool:
            hard = self._hard_state(self._disks())
            return hard.mode is Mode.RECOVERING or hard.highest >= acknowledged

        def over() -> bool:
            alive = self._group.peers.get(leader.me)
            return alive is None or alive.node.core.state.role is not role or saved()

        answers = 0
        while not over():
            context = progress.context
            with trio.move_on_after(self._group._config.heartbeat_s):
                await self._world._until(over, 0.005)
            peer = self._group.peers.get(self._peer)
            answers += progress.context > context and peer is not None and peer.node.core.state.mode is Mode.VOTER
            if answers > ANSWERS_MAX:
                raise InvariantBroken(f"{self._name} lacks {acknowledged}, which it acknowledged, and nobody notices")
        return saved()

    def mark_caught_up(self) -> None:
        """From now on the peer may not believe that it went back."""
        assert self._world._watch is not None
        self._world._watch.mark_caught_up(self._group._gid, self._peer)
