"""Faults of the network, which the proxy causes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

from shardkv.tools.chaos.arena import CLIENT, Arena
from shardkv.tools.chaos.arena import NotStruck as NotStruck
from shardkv.tools.chaos.fault import Fault, Kind, Strike
from shardkv.tools.chaos.link_faults import lossy_links, narrow_links, silent_links, slow_links
from shardkv.tools.common.cuts import CUTS, Cut, Hosts, Link, between, describe
from shardkv.tools.proxy import CUT


@asynccontextmanager
async def _cut(arena: Arena, links: set[Link]) -> AsyncIterator[str]:
    """Cut these links. Afterwards all links are open."""
    if not links:
        raise NotStruck("there is nothing to cut: the group has one peer")
    arena.proxy.set_all(links, CUT)
    try:
        yield describe(links)
    finally:
        arena.proxy.mend()


def _partition(cut: Cut) -> Strike:
    """A fault that cuts the network like this. Half of the time it is about a leader."""

    @asynccontextmanager
    async def strike(arena: Arena, rng: Random) -> AsyncIterator[str]:
        gid = rng.choice([gid for gid in arena.gids if len(arena.names(gid)) > 1] or arena.gids)
        names = arena.names(gid)
        peer = await arena.some_leader(gid) if rng.random() < 0.5 else rng.choice(names)
        async with _cut(arena, cut.draw(Hosts(arena.proxy.hosts, [CLIENT], names, peer), rng)) as text:
            yield text

    return strike


@asynccontextmanager
async def partition_controllers(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Cut the controllers off from a shard group, or from everybody."""
    gid = rng.choice([*(gid for gid in arena.gids if gid), None])
    others = arena.proxy.hosts if gid is None else arena.names(gid)
    controllers = arena.names(0)
    async with _cut(arena, between(controllers, [name for name in others if name not in controllers])) as text:
        yield text


LAST_S = (0.5, 1.5)

NETWORK_FAULTS = [
    *(
        Fault(f"partition-{name}", Kind.PARTITION, cut.what, _partition(cut), last_s=LAST_S)
        for name, cut in CUTS.items()
    ),
    Fault(
        "partition-controllers",
        Kind.PARTITION,
        "the controllers are cut off from a group, or from everybody",
        partition_controllers,
        last_s=LAST_S,
        sharded=True,
    ),
    Fault("slow-links", Kind.LINK, "every message takes up to 0.2 s", slow_links, last_s=LAST_S),
    Fault("lossy-links", Kind.LINK, "5 to 30 % of all messages lost, others overtake", lossy_links, last_s=LAST_S),
    Fault("narrow-links", Kind.LINK, "each link carries only 2 to 10 Mbit/s", narrow_links, last_s=(1, 3), own=True),
    Fault("silent-links", Kind.LINK, "connections stay open, and pass nothing on", silent_links, sharded=True),
]
