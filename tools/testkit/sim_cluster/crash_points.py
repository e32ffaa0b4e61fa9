"""Named crash points in simulated peers. All peers of a world share the failpoints of one process, so this module finds
out which peer has reached a point."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial

import trio

from shardkv.store.failpoints import FAILPOINT_OBSERVERS, Failpoint
from shardkv.tools.testkit.harness.crash_points import format_crash_reason
from shardkv.tools.testkit.harness.fault_log import now_ms
from shardkv.tools.testkit.sim_cluster.group import SimGroup, SimPeer
from shardkv.tools.testkit.sim_cluster.tcp import TcpHost
from shardkv.tools.testkit.sim_cluster.world import CrashedDuringStart
from shardkv.tools.testkit.world.base.tasks import is_running_under


@contextmanager
def watch_named_points(group: SimGroup, seen: Callable[[int, str], None]) -> Iterator[None]:
    """While the block runs, call `seen(peer, point)` whenever a peer of `group` reaches a named point. `seen` may
    `kill` peers."""
    with watch_named_points_of_groups(lambda: [group], lambda _, peer, point: seen(peer, point)):
        yield


@contextmanager
def watch_named_points_of_groups(
    groups: Callable[[], list[SimGroup]], seen: Callable[[SimGroup, int, str], None]
) -> Iterator[None]:
    """While the block runs, call `seen(group, peer, point)` whenever a peer reaches a named point. `groups` is called
    each time, so groups that are created later are watched too.

    A peer that is paused at a point runs on until its next wait, but that has no effect until it is resumed. So the
    points that it passes meanwhile are reported only then, in order with what it has sent and written.
    """

    def report(group: SimGroup, peer: int, point: str) -> None:
        if observe in FAILPOINT_OBSERVERS and peer in group.peers:  # the block or the peer may have ended meanwhile
            seen(group, peer, point)

    def observe(point: Failpoint, by: object) -> None:
        for group in groups():
            if (peer := _peer_at_point(group, by)) is not None:
                if peer in group.peers and (host := group.peers[peer].host)._is_muted:
                    host.hold(partial(report, group, peer, point.name))
                else:
                    seen(group, peer, point.name)
                return

    FAILPOINT_OBSERVERS.append(observe)
    try:
        yield
    finally:
        FAILPOINT_OBSERVERS.remove(observe)


def _peer_at_point(group: SimGroup, by: object) -> int | None:
    if (starting := group._world._starting) is not None:
        return next((peer for peer, name in group.names.items() if name == starting), None)
    return next((peer for peer, alive in group.peers.items() if _is_executing(alive, by)), None)


def _is_executing(peer: SimPeer, by: object) -> bool:
    if by is not None:
        return by is peer.node or by is peer.log or by is peer.state
    if isinstance(peer.host, TcpHost):
        root = peer.host.machine._system.root
    else:
        root = None if peer.nursery is None else peer.nursery.parent_task
    return trio.lowlevel.in_trio_task() and is_running_under(root)


def kill(group: SimGroup, peer: int, why: str, *, powered: bool = True) -> None:
    """End `peer` as `kill -9` does, even in the middle of its own code, and record `why` as the reason.

    That code may run on until its next wait, but reaches neither disk nor network. If the peer is just starting, raise
    `CrashedDuringStart`. With `powered=False` the host loses power, so other hosts are not notified.
    """
    world, name = group._world, group.names[peer]
    world._down[name] = why
    world.net.hosts[name]._powered = powered
    if world._starting == name:
        raise CrashedDuringStart
    group.crash(peer)


def kill_all(group: SimGroup, peers: Iterable[int], why: str) -> None:
    """`kill` several peers in the same instant. One that is starting comes last, because its `kill` does not return."""
    for peer in sorted(peers, key=lambda peer: group.names[peer] == group._world._starting):
        kill(group, peer, why)


def why_no_pause_at(point: str) -> str:
    """Return why a simulated peer cannot be paused at `point`, or "" if it can."""
    if point.partition(".")[0] == "start":
        return f"a simulated peer starts in one step, so it cannot pause at {point}"
    return ""


class SimCrashTrap:
    """A trap that kills or `pauses` `peer` when it reaches `point` for the `occurrence`-th time since its last start.

    See `shardkv.tools.testkit.harness.crash_points.CrashTrap`. Pass `on_point_reached` to `watch_named_points`.
    """

    def __init__(self, group: SimGroup, peer: int, point: str, occurrence: int, *, pauses: bool = False) -> None:
        self._group = group
        self._peer = peer
        self._point = point
        self._occurrence = occurrence
        self._pauses = pauses
        self._boot = self._reached = self.paused_ms = 0
        self._struck = self.is_left_set = False

    def has_struck(self) -> bool:
        """Return whether the trap has crashed or paused the peer."""
        return self._struck

    def on_point_reached(self, peer: int, point: str) -> None:
        """Count that `peer` has reached `point`, and strike if this is the occurrence that the trap waits for."""
        if self._struck or (peer, point) != (self._peer, self._point):
            return
        world, name = self._group._world, self._group.names[peer]
        self._reached = self._reached + 1 if self._boot == world._boots[name] else 1
        self._boot = world._boots[name]
        if self._reached == self._occurrence:
            self._struck = True
            world.note(f"{name} reaches {point}")
            if self._pauses:
                self.paused_ms = now_ms()
                world.net.hosts[name]._pause_at_point()
            else:
                kill(self._group, peer, format_crash_reason(point))
