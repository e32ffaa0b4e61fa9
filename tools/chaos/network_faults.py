"""Faults of the network, which the proxy causes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

from shardkv.tools.chaos.arena import CLIENT_HOST, Arena
from shardkv.tools.chaos.arena import FaultSkipped as FaultSkipped
from shardkv.tools.chaos.fault import ChaosFault, FaultKind, InjectFault
from shardkv.tools.chaos.link_faults import blackholed_links, lossy_links, slow_links, throttled_links
from shardkv.tools.common.cuts import CUTS, Cut, HostsAroundPeer, Link, describe, links_between
from shardkv.tools.proxy import CUT


@asynccontextmanager
async def _cut_links(arena: Arena, links: set[Link]) -> AsyncIterator[str]:
    """Cut these links. Afterwards all links are open."""
    if not links:
        raise FaultSkipped("there is nothing to cut: the group has one peer")
    arena.proxy.set_all(links, CUT)
    try:
        yield describe(links)
    finally:
        arena.proxy.mend()


def _partition_fault(cut: Cut) -> InjectFault:
    """Return a fault that cuts the network in the pattern `cut`. Half of the time the cut is centred on a leader, and
    otherwise on a random peer."""

    @asynccontextmanager
    async def strike(arena: Arena, rng: Random) -> AsyncIterator[str]:
        # Prefer a group with several members, because a single one has no links to peers to cut.
        gid = rng.choice([gid for gid in arena.gids if len(arena.names(gid)) > 1] or arena.gids)
        names = arena.names(gid)
        peer = await arena.some_leader(gid) if rng.random() < 0.5 else rng.choice(names)
        async with _cut_links(
            arena, cut.draw(HostsAroundPeer(arena.proxy.hosts, [CLIENT_HOST], names, peer), rng)
        ) as text:
            yield text

    return strike


@asynccontextmanager
async def partition_controllers(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Cut the controllers off from a shard group, or from everybody."""
    gid = rng.choice([*(gid for gid in arena.gids if gid), None])
    others = arena.proxy.hosts if gid is None else arena.names(gid)
    controllers = arena.names(0)
    async with _cut_links(
        arena, links_between(controllers, [name for name in others if name not in controllers])
    ) as text:
        yield text


NETWORK_FAULT_DURATION_S = (0.5, 1.5)

NETWORK_FAULTS = [
    *(
        ChaosFault(
            f"partition-{name}", FaultKind.PARTITION, cut.what, _partition_fault(cut), last_s=NETWORK_FAULT_DURATION_S
        )
        for name, cut in CUTS.items()
    ),
    ChaosFault(
        "partition-controllers",
        FaultKind.PARTITION,
        "the controllers are cut off from a group, or from everybody",
        partition_controllers,
        last_s=NETWORK_FAULT_DURATION_S,
        sharded=True,
    ),
    ChaosFault(
        "slow-links", FaultKind.LINK, "every message takes up to 0.2 s", slow_links, last_s=NETWORK_FAULT_DURATION_S
    ),
    ChaosFault(
        "lossy-links",
        FaultKind.LINK,
        "5 to 30 % of all messages lost, others overtake",
        lossy_links,
        last_s=NETWORK_FAULT_DURATION_S,
    ),
    ChaosFault(
        "narrow-links",
        FaultKind.LINK,
        "each link carries only 2 to 10 Mbit/s",
        throttled_links,
        last_s=(1, 3),
        own=True,
    ),
    ChaosFault(
        "silent-links", FaultKind.LINK, "connections stay open, and pass nothing on", blackholed_links, sharded=True
    ),
]
