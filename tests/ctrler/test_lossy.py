"""Controllers on a network that drops one frame in ten without a word, delays and reorders the others: how long clients
wait.

In virtual time, with the conditions of `bench controllers --networks unreliable`.
"""

from __future__ import annotations

from itertools import pairwise

import pytest
import trio

from shardkv.ctrler.api import ControllerClient
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.network import NetConditions
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

pytestmark = pytest.mark.virtual

NEAR = NetConditions(delay_s=(0.0001, 0.0003))
LOSSY = NetConditions(delay_s=(0.0001, 0.026), request_loss=0.1, reply_loss=0.1, silent=True)
WATCH_S = 8.0


async def set_up(world: SimWorld, controllers: int) -> SimCluster:
    """Group 1 owns all, group 2 is up; all ways from and to a controller peer are bad."""
    world.net.conditions = NEAR
    cluster = SimCluster(world, controllers=controllers, service=True)
    for group in (cluster.store, cluster.start_group(1), cluster.start_group(2)):
        group.start()
        await group.wait_leader()
    await cluster.controller_client().init({1: cluster._servers(1)})
    return cluster


def spoil(world: SimWorld) -> None:
    """From now on the network is bad."""
    for source in world.net.hosts:
        for target in world.net.hosts:
            if source != target and "server-0" in source + target:
                world.net.links[source, target] = LOSSY


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("controllers", [3, 5, 7])
def test_scenario_5d_with_a_controller_down_takes_seconds(controllers: int) -> None:
    async def body(world: SimWorld) -> float:
        cluster = await set_up(world, controllers)
        client, control = cluster.client(), cluster.controller_client()
        await control.query()  # a first call waits up to a second for the controller that is down
        spoil(world)
        began = world.now()
        for number in range(60):
            await client.put(f"k{number}", b"v", 0)
        leader = await cluster.store.wait_leader()
        cluster.store.crash((leader + 1) % controllers)
        await control.join({2: cluster._servers(2)}, deadline_s=None)
        for number in range(60):
            assert await client.get(f"k{number}") == (b"v", 1)
        await control.leave([1], deadline_s=None)
        assert set((await control.query(deadline_s=None)).groups) == {2}
        return world.now() - began

    took = sorted(simulate(body, seed=seed) for seed in range(5))
    assert took[2] < 2.2 and took[4] < 3.5, f"{took}; 1.7 s are usual, and were 18 to 38"


@pytest.mark.slow
@pytest.mark.parametrize("controllers", [3, 5, 7])
def test_queries_are_answered_while_shards_move(controllers: int) -> None:
    async def body(world: SimWorld) -> tuple[list[float], float]:
        cluster = await set_up(world, controllers)
        asking, moving = cluster.controller_client(), cluster.controller_client()
        await moving.join({2: cluster._servers(2)})
        spoil(world)
        took: list[float] = []
        answered = [world.now()]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_move, moving)
            while answered[-1] < answered[0] + WATCH_S:
                began = world.now()
                await asking.query(deadline_s=None)
                answered.append(world.now())
                took.append(answered[-1] - began)
                await trio.sleep(0.005)
            nursery.cancel_scope.cancel()
        return sorted(took), max(after - before for before, after in pairwise(answered))

    # In two runs the slowest two or three queries would decide alone.
    found = [simulate(body, seed=seed) for seed in range(4)]
    took = sorted(seconds for run, _ in found for seconds in run)
    assert took[len(took) // 2] < 0.1 and took[len(took) * 99 // 100] < 0.5
    assert max(pause for _, pause in found) < 2.0


async def _move(client: ControllerClient) -> None:
    gid = 1
    while True:
        await client.move(0, gid, deadline_s=None)
        gid = 3 - gid
        await trio.sleep(0.05)
