"""What a leader knows about the other members of its group: who is cut off, and who is behind.

Under load every follower lacks some entries. So a follower is not behind by a number of entries, but by time: it lacks
one that was committed `PROBLEM_GRACE_PERIOD_S` ago.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from shardkv.peer.status import PROBLEM_GRACE_PERIOD_S, Follower, Problem
from shardkv.raftlog.node import Node
from shardkv.raftlog.state import Leader, Progress

LAG_SAMPLE_INTERVAL_S = 1.0
"""How often a leader records its commit index as the goal that lagging followers must reach."""
RECENT_REPLY_WINDOW_S = 1.25
"""How recently a follower must have replied to count as answering: a little more than an idle group's heartbeat
interval. It does not grow with slower heartbeats, because it limits how long a leader vouches for a follower that is
gone."""


def followers_short_of_space(node: Node) -> list[int]:
    """List the followers whose last report to this leader said that they are short of disk space. Empty unless the node
    leads."""
    role = node.core.state.role
    return sorted(peer for peer, its in role.progress.items() if its.no_space) if isinstance(role, Leader) else []


class FollowerLagMonitor:
    """The task that watches the followers of a node while it leads."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._goals: dict[int, tuple[int, float]] = {}
        """For each follower that lacks committed entries: the commit index that it must reach, and when that goal was
        set."""

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            self._goals = {}
            while isinstance(role := self._node.core.state.role, Leader):
                goal = (self._node.core.state.commit, self._node.clock())
                self._goals = {
                    peer: self._pending_catch_up_goal(peer, progress) or goal
                    for peer, progress in role.progress.items()
                    if progress.match < goal[0]
                }
                await trio.sleep(LAG_SAMPLE_INTERVAL_S)
            await self._node.role_change()

    def followers(self) -> list[Follower]:
        """Describe the other members, in order. Empty unless this peer leads."""
        state = self._node.core.state
        if not isinstance(state.role, Leader):
            return []
        return [
            Follower(peer, self._problem(peer, progress), max(0, state.commit - progress.match))
            for peer, progress in sorted(state.role.progress.items())
        ]

    def all_answer(self, is_connected: Callable[[int], bool]) -> bool:
        """Return whether this peer leads, and all other members are connected and have answered within
        `RECENT_REPLY_WINDOW_S`."""
        role, since = self._node.core.state.role, self._node.clock() - RECENT_REPLY_WINDOW_S
        return isinstance(role, Leader) and all(
            is_connected(peer) and progress.heard >= since for peer, progress in role.progress.items()
        )

    def _pending_catch_up_goal(self, peer: int, progress: Progress) -> tuple[int, float] | None:
        goal = self._goals.get(peer)
        return goal if goal is not None and progress.match < goal[0] else None

    def _problem(self, peer: int, progress: Progress) -> str | None:
        long_ago = self._node.clock() - PROBLEM_GRACE_PERIOD_S
        if max(progress.heard, progress.moved) < long_ago:  # on a slow link, replies wait behind a long message
            return Problem.CUT_OFF.value
        if progress.needs_snapshot or not progress.counts:
            return Problem.RECOVERING.value
        if peer in self._node.comparison.diverged:
            return Problem.DIVERGED.value
        goal = self._pending_catch_up_goal(peer, progress)
        return Problem.BEHIND.value if goal is not None and goal[1] < long_ago else None
