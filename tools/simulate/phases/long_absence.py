"""The last phase of every world: peers are paused or cut off for up to two minutes, also several in turn, and the
group's time is compared with the true one (`shardkv.raftlog.group_clock`).

The phase has a group of its own, with the default timeouts and healthy disks. The faults of the other phases are too
short to show what a peer does with the messages that have waited for it.
"""

from __future__ import annotations

from random import Random

import trio

from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.state import Candidate
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.tools.simulate.group_time_check import GroupTimeCheck
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import SimWorld

PHASE_EVENT_NAME = "peers are away for long"
GID = 98
ROUNDS = 3
SHORTEST_ABSENCE_S, LONGEST_ABSENCE_S = 10.0, 120.0
LONGEST_PHASE_S = (ROUNDS + 1) * LONGEST_ABSENCE_S
WRONG_CLOCKS_SEED_SHARE = 0.4


class LongAbsencePhase:
    """The phase that takes peers away for long, and checks the group's time meanwhile.

    In each round a minority is away. Before it returns, others may leave, so that the next election needs the peers
    that were away. Or all peers crash just after its return, and forget their doubts about the time.
    """

    def __init__(self, world: SimWorld, rng: Random) -> None:
        self._world = world
        self._rng = rng
        self.group = SimGroup(world, GID, rng.choice((3, 3, 5)), KvMachine, level=HIGHEST_LEVEL)
        self.check = GroupTimeCheck(world, self.group, clocks_are_right=rng.random() >= WRONG_CLOCKS_SEED_SHARE)
        self._away: set[int] = set()

    async def run(self) -> None:
        """Play the phase, which may take `LONGEST_PHASE_S`. Raises `GroupTimeBroken`."""
        self._world._disk_conditions = DiskConditions()
        self.group.start()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.check.run)
            await trio.sleep(3)  # a follower stores the time only with its second entry
            if not self.check.clocks_are_right:
                # Each leader then makes the time run fast or slow, so a peer that is away miscounts it.
                for name in self.group.names.values():
                    self._world.wall_offsets_s[name] = self._rng.choice((-3600.0, -3600.0, 0.0, 3600.0))
                await trio.sleep(3)  # a clock that is set just before a crash counts as downtime
            for _ in range(ROUNDS):
                await self._play_round()
            if self._away:
                await trio.sleep(SHORTEST_ABSENCE_S)
                self._bring_back(sorted(self._away))
            nursery.cancel_scope.cancel()
        await self.check.write()
        for _, error in self.group._died:
            raise error

    async def _play_round(self) -> None:
        """Take a minority away and bring it back. Those who leave meanwhile are the minority of the next round."""
        rng = self._rng
        first = sorted(self._away) or await self._take_minority_away()
        seconds = SHORTEST_ABSENCE_S * (LONGEST_ABSENCE_S / SHORTEST_ABSENCE_S) ** rng.random()
        # After six seconds without a leader, nobody's time is fresh.
        overlap_s = rng.choice((0.0, 0.0, 1.0, 6.0, 6.0, seconds - 3))
        await trio.sleep(seconds - overlap_s)
        if overlap_s:
            await self._take_minority_away()
            await trio.sleep(overlap_s)
        self._bring_back(first)
        if rng.random() < 0.6 and not self._away:
            await trio.sleep(rng.choice((0.05, 0.15, 1.0)))
            await self._restart_all(first)
        elif not self._away:
            await trio.sleep(rng.uniform(0, 3))

    async def _take_minority_away(self) -> list[int]:
        """Pause or cut off the largest minority, and return it. It mostly includes the leader, and sometimes also a
        candidate whose votes are on their way."""
        group, rng, taken = self.group, self._rng, []
        for _ in range(len(group.names) - group._membership.quorum):
            if rng.random() < 0.3:
                with trio.move_on_after(1):
                    await self._world._until(lambda: bool(self._candidates()), 0.001)
            leaders = [peer for peer in group.leaders() if peer not in self._away and rng.random() < 0.7]
            peer = rng.choice(self._candidates() or leaders or self._present())
            if rng.random() < 0.75:
                group.pause(peer)
            else:
                self._world.net.isolate(group.names[peer], group.names.values())
            self._away.add(peer)
            taken.append(peer)
        return taken

    def _bring_back(self, peers: list[int]) -> None:
        for peer in peers:
            self._away.remove(peer)
            if not self.group.peers[peer].host.paused:
                self.check.note_end_of_cut(peer)
            self._world.net.rejoin(self.group.names[peer])
            for other in sorted(self._away):  # `rejoin` has also opened the links to those that are still away
                if not self.group.peers[other].host.paused:
                    self._world.net.isolate(self.group.names[other], [self.group.names[peer]])
            # A request that has waited would make a former leader read its time, before it hears of its successor.
            self.group.peers[peer].node.time_ms()
            self.group.resume(peer)

    async def _restart_all(self, returned: list[int]) -> None:
        """Crash all peers, and let those that have just `returned` elect a leader with one more."""
        self.group.crash()
        await trio.sleep(1)
        self.group.start(*returned, self._rng.choice([peer for peer in self.group.names if peer not in returned]))
        await self.group.wait_leader(float("inf"))
        self.group.start()
        await trio.sleep(0.1)  # a pause stops only the tasks that a peer has already started

    def _present(self) -> list[int]:
        return sorted(self.group.names.keys() - self._away)

    def _candidates(self) -> list[int]:
        """Return the present peers that have asked for real votes."""
        roles = {peer: self.group.peers[peer].node.core.state.role for peer in self._present()}
        return [peer for peer, role in roles.items() if isinstance(role, Candidate) and not role.pre and role.votes]
