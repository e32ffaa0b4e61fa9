"""Our own peers and clients in a simulated network: all of their code, down to TCP."""

from __future__ import annotations

from pathlib import Path

import pytest

import shardkv
from shardkv.ctrler.api import ControllerClient
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.tools.cluster.files.settings import operator_token_for_new_cluster
from shardkv.tools.testkit.world import Host, LinkConditions, World
from tests.tools.testkit.world.own_peers import CLUSTER, CONTROLLERS, PORT, OwnPeers

pytestmark = pytest.mark.virtual


@pytest.fixture
def peers(world: World, tmp_path: Path) -> list[Host]:
    """Three controllers and a group of three peers."""
    world.net.conditions = LinkConditions(loss=0.001)
    return OwnPeers(world, tmp_path).start_group(1)


@pytest.mark.slow
async def test_a_cluster_survives_crashes_and_cuts(world: World, peers: list[Host]) -> None:
    async with TcpRpcClient(CLUSTER, token=operator_token_for_new_cluster()) as rpc:
        await ControllerClient(rpc, CONTROLLERS).init({1: [f"{host.name}:{PORT}" for host in peers]})
    async with shardkv.connect(CONTROLLERS) as kv:
        stored = 0

        async def count(seconds: float) -> None:
            nonlocal stored
            until = world.now() + seconds
            while world.now() < until:
                stored += 1
                await kv.put("count", str(stored).encode(), deadline_s=30)
                assert (await kv.get("count", deadline_s=30)).value == str(stored).encode()

        await count(0.2)
        for host in peers:
            host.crash()
            await count(0.8)
            host.start()
            await count(0.3)
            world.net.isolate(host.name)
            await count(0.8)
            world.net.heal()
        for host in peers:
            host.kill()
        for host in peers:
            host.start()
        await count(0.2)
    assert stored > 100
