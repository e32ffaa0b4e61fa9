"""Extend a time limit while a peer is catching up as fast as its world allows.

Some worlds send or save one entry at a time, and never compact. There a peer that is new, or was down, needs one commit
for each entry of a long log. No fixed limit is right for that: a phase may add one peer, or three.

**The rule**: only completed work earns time. An entry counts once for each peer, when it is on that peer's disk, and
only if it was committed before the limit began. So a peer that is stuck, is needlessly slow, or never reaches the end
of a growing log still runs out of time.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import trio

from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.testkit.sim_cluster.network import RELIABLE, SimHost

POLL_S = 1.0


@contextmanager
def extend_deadlines_for_catch_up(nemesis: Nemesis, limits: Sequence[trio.CancelScope]) -> Iterator[None]:
    """While the block runs, postpone the deadlines of `limits` by the time that peers spend saving entries that were
    committed before the block."""
    disk, later = nemesis.params.disk, nemesis.world.net.later
    entry_s = disk.commit_s[1] + disk.announce_s[1] + 2 * RELIABLE.delay_s[1]
    old = {
        group: max((peer.node.core.state.commit for peer in group.peers.values()), default=0)
        for group in nemesis.groups()
    }
    saved: dict[SimHost, int] = {}
    running = True

    def look() -> None:
        if not running:
            return
        most = 0
        for group, commit in old.items():
            for peer in group.peers.values():
                has = min(peer.node.core.state.durability.stable, commit)
                had = saved.setdefault(peer.host, has)
                most, saved[peer.host] = max(most, has - had), max(has, had)
        for limit in limits:
            # Peers catch up in parallel, so only the busiest counts, and never for more than the time that has passed.
            limit.deadline += min(most * entry_s, POLL_S)
        later(POLL_S, look)

    look()
    try:
        yield
    finally:
        running = False
