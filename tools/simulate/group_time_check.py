"""The check of a group's time against the true time of a simulated world.

With right clocks, the two must agree, except for a small error that each term may add. With any clocks, the group's
time must advance from each committed entry on as the true time does, to within `MAX_SLEW_RATE`. A key expires when the
time has advanced by its TTL since its entry, so that checks all keys that could have been written, with every TTL.
"""

from __future__ import annotations

from math import inf

import trio

from shardkv.raftlog.group_clock import MAX_SLEW_RATE, TIME_FRESH_FOR_S
from shardkv.raftlog.machine import encode_operations
from shardkv.raftlog.net.tcp_link import CONNECT_TIMEOUT_S
from shardkv.raftlog.node import Node
from shardkv.raftlog.state import Leader
from shardkv.raftlog.types import LogId, Proposal
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import START_WALL_TIME_MS, SimWorld

ERROR_PER_TERM_S = 0.5
"""What a term may add to the error of the group's time, besides the longest delay of a message."""
ROUNDING_S = 0.005
FASTEST_RATE = 1 + MAX_SLEW_RATE
WRITE_EVERY_S, LOOK_EVERY_S = 2.0, 0.05


class GroupTimeBroken(AssertionError):
    """A group's time is wrong, so keys would expire early or late."""


class GroupTimeCheck:
    """A client that writes entries to `group`, and checks the time of each leader. Monotonic clocks must be right."""

    def __init__(self, world: SimWorld, group: SimGroup, *, clocks_are_right: bool) -> None:
        self._world = world
        self._group = group
        self.clocks_are_right = clocks_are_right
        net = world.net.conditions
        self.allowed_s = ERROR_PER_TERM_S + net.delay_s[1] + (net.reorder_s[1] if net.reorder else 0)
        self.worst_error_s = 0.0
        """The largest difference from the true time so far that held heartbeats do not explain. It means something only
        if the clocks are right."""
        self._term, self._error_before_term_s = 0, 0.0
        self._had_entry_at = dict.fromkeys(group.names, world.now())
        """For each peer, the true time of the last checked entry that it had at once."""
        self._nodes_at_last_entry: list[Node] = []
        self._back_from_cut: set[int] = set()
        """The peers whose cut has ended, and which have had no checked entry since."""
        self._led_at_s = world.now()
        """The true time at which a leader was last seen."""
        self._held_s = 0.0
        """How far the time of the current term may be behind because a cut has held heartbeats."""
        self._held_s_by_peer = dict.fromkeys(group.names, 0.0)
        """For each peer, the largest `_held_s` since the last checked entry that it had at once."""
        self._earliest_s, self._latest_s = -inf, inf
        """The group's time must lie between two lines with the slowest and the fastest rate, which begin at the
        last committed entry. These are their values at the true time 0."""

    async def run(self) -> None:
        """Write and check until cancelled. Raises `GroupTimeBroken`."""
        while True:
            await self.write()
            # A new leader is checked at once, before it can correct its error.
            with trio.move_on_after(WRITE_EVERY_S):
                await self._world._until(lambda: self._leader_term() > self._term, LOOK_EVERY_S)

    async def write(self) -> None:
        """Commit an empty entry, however long that takes, and check its time. Raises `GroupTimeBroken`."""
        while not await self._try_write():
            await self._world._until(lambda: self._leader() is not None, LOOK_EVERY_S)

    def note_end_of_cut(self, peer: int) -> None:
        """Record that `peer` can be reached again. It may now get heartbeats that have waited for a dial to succeed."""
        if self._world.net._real:  # a network of messages drops them instead
            self._back_from_cut.add(peer)

    def _leader(self) -> Node | None:
        """Return the running leader with the highest term."""
        peers = [self._group.peers[peer] for peer in self._group.leaders()]
        nodes = [peer.node for peer in peers if not peer.host.paused]
        return max(nodes, key=lambda node: node.core.state.term, default=None)

    def _leader_term(self) -> int:
        if (node := self._leader()) is None:
            return 0
        if node.core.state.term == self._term:
            self._led_at_s = self._world.now()
        return node.core.state.term

    async def _try_write(self) -> bool:
        if (node := self._leader()) is None:
            return False
        state, true_s, time_ms = node.core.state, self._world.now(), node.time_ms()
        role = state.role
        (at,) = node.core.propose_many([Proposal(encode_operations([]), time_ms)], node.clock())
        node.wake()
        if not isinstance(at, LogId) or not isinstance(role, Leader):
            await trio.sleep(LOOK_EVERY_S)
            return False
        await self._world._until(lambda: state.commit >= at.index or self._leader() is not node, LOOK_EVERY_S)
        # A former leader's commit index may cover another entry at that position.
        if is_committed := state.role is role and state.commit >= at.index:
            self._check(at.term, true_s, (time_ms - START_WALL_TIME_MS) / 1000)
            holders = [number for number, peer in self._group.peers.items() if peer.node.core.state.log.last >= at]
            self._had_entry_at.update(dict.fromkeys(holders, true_s))
            self._held_s_by_peer.update(dict.fromkeys(holders, self._held_s))
            self._back_from_cut.difference_update(holders)
            self._led_at_s = true_s
            self._nodes_at_last_entry = [peer.node for peer in self._group.peers.values()]
        return is_committed

    def _check(self, term: int, true_s: float, group_s: float) -> None:
        """Check the time `group_s` of a committed entry, which the leader of `term` proposed at `true_s`."""
        allowed_s, miscounted_s = ROUNDING_S, 0.0
        if is_new_term := term > self._term:
            self._term, self._error_before_term_s, allowed_s = term, self.worst_error_s, self.allowed_s
            # Nothing tells a peer that a heartbeat has waited. The last one is as old as the last leader.
            held_s = min(true_s - self._led_at_s, CONNECT_TIMEOUT_S) if self._back_from_cut else 0.0
            # The time may not have caught up, or a voter may have been away while it did.
            self._held_s = held_s + max(self._held_s_by_peer.values())
            miscounted_s = self._miscounted_s(true_s) + held_s
        where = f"in term {term} of group {self._group._gid}"
        error_s = group_s - true_s
        unexplained_s = max(error_s, -error_s - self._held_s)
        self._held_s = min(self._held_s, max(-error_s, 0))  # within a term, a lag only shrinks
        if is_new_term:  # a peer may have heard this time, and have left before it got an entry
            self._held_s_by_peer = {peer: max(own_s, self._held_s) for peer, own_s in self._held_s_by_peer.items()}
        self.worst_error_s = max(self.worst_error_s, unexplained_s)
        if self.clocks_are_right and unexplained_s > self._error_before_term_s + self.allowed_s:
            raise GroupTimeBroken(f"{where} the time is off by {error_s:+.1f} s, although all clocks are right")
        slowest_s, fastest_s = group_s - true_s / FASTEST_RATE, group_s - true_s * FASTEST_RATE
        if (early_s := fastest_s - self._latest_s) > allowed_s:
            raise GroupTimeBroken(f"{where} a key would expire {early_s:.1f} s too early")
        if (late_s := self._earliest_s - slowest_s) > allowed_s + miscounted_s:
            raise GroupTimeBroken(f"{where} a key would expire {late_s:.1f} s too late")
        self._earliest_s, self._latest_s = slowest_s, fastest_s

    def _miscounted_s(self, true_s: float) -> float:
        """Return how far the election before `true_s` may have set the time back. If no voter knows the time, the earlier
        of two guesses counts, because a late expiry does less harm than an early one. A peer that was away while the time
        ran fast guesses too early."""
        last_entry_s = max(self._had_entry_at.values())
        has_restarted = any(peer.node not in self._nodes_at_last_entry for peer in self._group.peers.values())
        if true_s - last_entry_s < TIME_FRESH_FOR_S - 1 and not has_restarted:
            return 0.0  # some voter had that entry and knows the time, since no pause of the phase is that short
        return MAX_SLEW_RATE * (last_entry_s - min(self._had_entry_at.values()))
