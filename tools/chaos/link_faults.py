"""Faults that degrade links without cutting them: delay, loss, low bandwidth, or connections that silently drop all
data."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from itertools import permutations
from random import Random

import shardkv
from shardkv.errors import KvError
from shardkv.tools.chaos.arena import CLIENT_HOST, RECOVERY_LIMIT_S, Arena, FaultSkipped
from shardkv.tools.chaos.cluster import as_shardkv_system
from shardkv.tools.proxy import Conditions

BLACKHOLE_PROBE_KEY = b"{silence}key"


@asynccontextmanager
async def _degrade_all_links(arena: Arena, conditions: Conditions, text: str = "") -> AsyncIterator[str]:
    shortest, longest = conditions.delay_s
    arena.proxy.mend(conditions)
    try:
        yield text or f"{conditions.loss:.0%} lost, {shortest * 1000:.0f}-{longest * 1000:.0f} ms"
    finally:
        arena.proxy.mend()


def slow_links(arena: Arena, rng: Random) -> AbstractAsyncContextManager[str]:
    """Delay all messages."""
    shortest = rng.uniform(0.0, 0.05)
    return _degrade_all_links(arena, Conditions(delay_s=(shortest, shortest + rng.uniform(0.0, 0.15))))


def lossy_links(arena: Arena, rng: Random) -> AbstractAsyncContextManager[str]:
    """Drop some messages on all links, and reorder others."""
    loss = rng.uniform(0.05, 0.3)
    return _degrade_all_links(arena, Conditions(loss=loss, delay_s=(0.0, rng.uniform(0.0, 0.03)), reordered=True))


def throttled_links(arena: Arena, rng: Random) -> AbstractAsyncContextManager[str]:
    """Give all links little bandwidth."""
    mbit = rng.choice((2, 5, 10))
    return _degrade_all_links(arena, Conditions(bytes_per_s=mbit * 125_000), f"{mbit} Mbit/s")


@asynccontextmanager
async def blackholed_links(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Make open connections silently drop all data: all of them, or those to or from one leader.

    A client that has such a connection must still be able to read, which needs new connections between the peers too.
    At the end all links are reset, so that later faults do not run into dead connections.
    """
    proxy, controllers = arena.proxy, list(as_shardkv_system(arena).cluster.addresses(0).values())
    async with shardkv.connect(controllers, routes=await proxy.join(CLIENT_HOST), deadline_s=RECOVERY_LIMIT_S) as kv:
        try:
            await kv.get(BLACKHOLE_PROBE_KEY, default=None)
        except KvError as error:
            # The fault has not begun, so a failure of this first read is not a finding.
            raise FaultSkipped(f"the client could not begin: {error}") from error
        leader, end = await arena.some_leader(kv._router.owner(BLACKHOLE_PROBE_KEY)), rng.choice((None, 0, 1))
        text = "all connections" if end is None else f"{('from', 'to')[end]} {leader}"
        proxy._swallow(link for link in permutations(proxy.hosts, 2) if end is None or link[end] == leader)
        try:
            await kv.get(BLACKHOLE_PROBE_KEY, default=None)
        except KvError as error:
            arena.findings.append(f"a read has failed after connections went silent ({text}): {error!r}")
    try:
        yield text
    finally:
        for link in permutations(proxy.hosts, 2):
            proxy.reset(*link)
