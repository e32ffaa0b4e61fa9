"""Keys that expire in a simulated cluster, whatever happens to leaders and clocks."""

from __future__ import annotations

import pytest
import trio

from shardkv.errors import NoKey, VersionMismatch
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, start_cluster
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

pytestmark = pytest.mark.virtual

YEAR_S = 365 * 86_400.0


def rows(group: SimGroup, peer: int) -> int:
    """How many rows a peer stores."""
    return len(list(group.peers[peer].node.view.scan("rows")))


async def wait_gone(group: SimGroup, peers: list[int], within_s: float) -> None:
    with trio.fail_after(within_s):
        while any(rows(group, peer) for peer in peers):
            await trio.sleep(0.01)


@pytest.mark.medium
def test_an_expired_key_is_gone_at_every_peer_within_a_tenth_of_a_second() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1)
        kv, group = cluster.client(), cluster.group(1)
        await kv.put("k", b"v", ttl=30)
        left = await kv.ttl("k")
        assert left is not None and 29.5 < left <= 30
        await trio.sleep(29.8)
        assert (await kv.get("k")).value == b"v"
        await trio.sleep(0.2)
        await wait_gone(group, [0, 1, 2], 0.1)
        with pytest.raises(NoKey):
            await kv.ttl("k")

    simulate(body)


@pytest.mark.medium
def test_a_new_leader_lets_keys_expire_and_an_expired_one_never_returns() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1)
        kv, group = cluster.client(), cluster.group(1)
        first = await kv.put("a", b"v", ttl=5)
        await kv.put("b", b"v", ttl=10)
        await trio.sleep(5.2)
        old = await group.wait_leader()
        group.crash(old)
        assert await kv.get("a", default=None) is None
        assert await kv.put("a", b"w", 0) > first
        await trio.sleep(5)
        assert await kv.get("b", default=None) is None
        group.start(old)
        await trio.sleep(2)
        assert rows(group, old) == 1

    simulate(body)


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("wrong_s", [YEAR_S, -YEAR_S])
@pytest.mark.parametrize("wrong", [0, 1, 2])
def test_one_wrong_clock_expires_nothing_and_stops_nothing(wrong: int, wrong_s: float) -> None:
    """Whoever leads, and also if the peer with the wrong clock does."""

    async def body(world: SimWorld) -> None:
        world.wall_offsets_s[SimCluster(world).group(1)._addresses[wrong]] = wrong_s
        cluster = await start_cluster(world, groups=1)
        kv, group = cluster.client(), cluster.group(1)
        await kv.put("k", b"v", ttl=100)
        for _ in range(3):
            leader = await group.wait_leader()
            group.crash(leader)
            assert (await kv.get("k")).value == b"v"
            await trio.sleep(10)
            group.start(leader)
            await trio.sleep(10)
            assert (await kv.get("k")).value == b"v"
        await trio.sleep(50)  # a tenth more than its time
        assert await kv.get("k", default=None) is None

    simulate(body)


@pytest.mark.medium
def test_a_key_keeps_its_time_when_its_shard_moves() -> None:
    async def body(world: SimWorld) -> None:
        for name in SimCluster(world).group(2)._addresses:
            world.wall_offsets_s[name] = -3.0
        cluster = await start_cluster(world, groups=1, shards=1)
        kv = cluster.client()
        await kv.put("k", b"v", ttl=20)
        cluster.start_group(2)
        await cluster.group(2).wait_leader()
        ctrl = cluster.controller_client()
        await ctrl.join({2: cluster._servers(2)})
        await ctrl.leave([1])
        assert (await kv.get("k")).value == b"v"
        left = await kv.ttl("k")
        assert left is not None and 15 < left <= 20
        await trio.sleep(left + 3.2)
        assert await kv.get("k", default=None) is None

    simulate(body)


@pytest.mark.medium
def test_puts_with_a_ttl_take_versions_and_adding_counts_once() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1)
        kv, group = cluster.client(), cluster.group(1)
        assert await kv.put("k", b"v", 0, ttl=5) == 1
        with pytest.raises(VersionMismatch) as wrong:
            await kv.put("k", b"w", 0, ttl=5)
        assert wrong.value.current == 1
        with pytest.raises(NoKey):
            await kv.put("other", b"w", 3, ttl=5)

        async def count() -> None:
            client = cluster.client()
            for _ in range(20):
                await client.add("n")

        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(count)
            for _ in range(3):
                leader = await group.wait_leader()
                group.crash(leader)
                await trio.sleep(2)
                group.start(leader)
        assert (await kv.get("n")).value == b"100"
        assert (await kv.get_and_put("n", b"7")) == (b"100", 100)
        assert (await kv.get_and_delete("n")) == (b"7", 101)
        assert await kv.get_and_delete("n") is None

    simulate(body)
