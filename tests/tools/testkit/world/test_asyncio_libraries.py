"""Real libraries, and our own client, on asyncio hosts under faults."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from contextlib import nullcontext

import pytest
import trio

import shardkv
from shardkv.client.background import closing_clients
from shardkv.testing import World, settle, start_cluster
from tests.support.campaigns import CAMPAIGN

pytestmark = [pytest.mark.slow, pytest.mark.virtual]
NAMES = ["Streams", "Tls", "Aiohttp", "FastApi", "WebSockets"]


@pytest.fixture
def services():
    from tests.tools.testkit.world import asyncio_services  # its libraries are slow to import

    return asyncio_services


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("seeds", [1, pytest.param(30, marks=CAMPAIGN)])
def test_no_confirmed_write_is_lost(services, name, seeds):
    for seed in range(2, 2 + seeds):
        services.run_under_faults(name, seed)


def test_a_seed_reproduces_in_another_process(services):
    env = {**os.environ, "PYTHONHASHSEED": "7", "PYTHONMALLOC": "malloc"}
    there = subprocess.check_output([sys.executable, "-P", services.__file__, *NAMES[::-1]], env=env, text=True)
    assert [services.run_under_faults(name, 1) for name in NAMES] == there.splitlines()[::-1]


def connected(cluster):
    return shardkv.connect(cluster.controllers, token=cluster.token, deadline_s=None)


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=CAMPAIGN) for seed in range(2, 11))])
def test_our_client_against_a_simulated_cluster(seed):
    async def writer(open_client, confirmed):
        async with open_client() as kv:
            while True:
                await kv.put(key := os.urandom(4).hex(), b"paid")
                confirmed.append(key)
                await asyncio.sleep(0.2)

    async def dependency(cluster):
        async with connected(cluster) as kv:
            yield kv

    async def check(cluster, keys):
        kv = await anext(generator := dependency(cluster))
        assert [(await kv.get(key)).value for key in keys] == [b"paid"] * len(keys)
        began = world.now()
        for _ in range(3):
            async with kv.lock("lock", ttl=10):
                pass
        assert world.now() - began < 1
        await generator.aclose()
        with pytest.raises(RuntimeError, match="client is closed"):
            await kv.get("key")

    async def main():
        cluster, one, two = await start_cluster(world, groups=1), [], []
        host = world.host("one", writer, lambda: connected(cluster), one, backend="asyncio")
        world.host("two", writer, lambda: nullcontext(cluster.client()), two, backend="asyncio")
        await world.inject_faults(3, every_s=0.3, lasts_s=0.3)
        await settle(cluster)
        for name in ("one", "two"):
            world.net.hosts[name].restart()
        before = len(one), len(two)
        await trio.sleep(2)
        assert len(one) > before[0] and len(two) > before[1]
        await host.run(check, cluster, one + two)

    world, others = World(seed, limit_s=100), set(closing_clients())
    world.run(main)
    assert closing_clients() <= others
    assert not [line for line in world.report() if "unhandled" in line]
