"""The node of a peer on the network of messages. Over TCP, `shardkv.tools.testkit.sim_cluster.real_peer` runs the real
peer."""

from __future__ import annotations

from typing import Any

import trio

from shardkv.raftlog.node import Node
from shardkv.tools.testkit.sim_cluster.network import SimHost
from shardkv.tools.testkit.sim_cluster.world import SimWorld


class SimNode(Node):
    """A node without a task of its own: the simulated network calls it after it has delivered a message, which is
    faster. It does nothing while its host is paused."""

    def __init__(self, world: SimWorld, host: SimHost, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._world = world
        self._host = host
        self._due = False
        self._timer = float("inf")
        self._ended = trio.Event()

    def _schedule_turn(self) -> None:
        """Process input as soon as the current messages are delivered."""
        if not self._due:
            self._due = True
            self._world.net.later(0.0, self._run_turn)

    async def _run_turns(self) -> None:
        self._ring = self._schedule_turn
        self._schedule_turn()
        await self._ended.wait()
        if self.failure is not None:
            raise self.failure

    def _run_turn(self) -> None:
        if not self._host.alive or self._ended.is_set() or self._host.hold(self._run_turn):
            return
        self._due = False
        if self.failure is None:
            self._guarded_turn()
        if self.failure is not None or self._stopping:
            self._ended.set()
        elif self.has_work:
            self._schedule_turn()
        else:
            self._schedule_wakeup()

    def _schedule_wakeup(self) -> None:
        self._wake_at(self._world.now() + max(self.due() - self.clock(), 0.0002))

    def _wake_at(self, at: float) -> None:
        """Schedule a wakeup for virtual time `at`, unless an earlier one is already scheduled."""
        if at < self._timer - 1e-9:
            self._timer = at
            self._world.net.later(at - self._world.now(), lambda: self._on_timer(at))

    def _on_timer(self, at: float) -> None:
        if at != self._timer:
            return  # an earlier timer has superseded this one
        self._timer = float("inf")
        idle = not self.has_work and self.maintenance.due is None and not self._host.paused
        if idle and self.clock() < self.due():
            self._schedule_wakeup()  # the deadline has moved, as an election's does after each heartbeat
        else:
            self._schedule_turn()
