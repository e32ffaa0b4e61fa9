"""A call never waits for the controllers while its group may answer, and a client knows all controllers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio
import trio.testing

from shardkv.client.api import Client, make_client
from shardkv.client.connecting import connect
from shardkv.client.controller_caller import ADDRESSES_STALE_AFTER_S, ControllerCaller
from shardkv.client.router import QUERY_LINGER_S, QUERY_METHOD, Routing
from shardkv.config import ShardConfig, shard_of
from shardkv.ctrler.api import ControllerClient
from shardkv.errors import Maybe, Unavailable
from shardkv.redis.calls import MultiCallCommandHandlers
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, start_cluster
from shardkv.tools.testkit.sim_cluster.network import NetConditions
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.replies import WrongGroupHint
from tests.support.waiting import LIMIT_S


def client_of(world: SimWorld, *controllers: str) -> Client:
    return make_client(world.net.rpc(world._host("program")), controllers, world.rng("program"), deadline_s=5.0)


def stop_controllers(cluster: SimCluster) -> None:
    cluster.group(0).crash(*cluster.group(0).names)


async def crash_leader(cluster: SimCluster, gid: int) -> None:
    cluster.group(gid).crash(await cluster.group(gid).wait_leader())


async def move_all_to_group_2(cluster: SimCluster) -> None:
    """Afterwards group 1 is gone, so only the controllers can tell where the shards are."""
    await cluster.controller_client().leave([1])
    cluster.group(1).crash(*cluster.group(1).names)


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("silent", [False, True])
def test_reads_writes_watches_and_locks_go_on_through_an_election(silent: bool) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1, shards=2)
        kv, seen = cluster.client(deadline_s=5.0), []

        async def watch() -> None:
            async for change in kv.watch("flag"):
                seen.append(change.value)

        await kv.put("flag", b"1")
        async with trio.open_nursery() as nursery, kv.lock("job", ttl=8) as lock:
            nursery.start_soon(watch)
            await trio.sleep(2)
            if silent:
                world.net.conditions = NetConditions(silent=True)
                for name in (*cluster.store._addresses, cluster.group(1).names[await cluster.group(1).wait_leader()]):
                    world.net.isolate(name)
            else:
                stop_controllers(cluster)
                await crash_leader(cluster, 1)
            nursery.start_soon(kv.get, "flag")
            await kv.put("flag", b"2")
            await trio.sleep(35)
            assert seen == [b"1", b"2"] and not lock.lost
            nursery.cancel_scope.cancel()

    simulate(body)


def test_a_shard_that_was_found_by_a_hint_is_not_lost_in_an_election() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=2, shards=2)
        kv = cluster.client(deadline_s=5.0)
        await kv.put("k", b"1")
        old = kv._router.owner(b"k")
        await cluster.controller_client().leave([old])
        stop_controllers(cluster)
        await kv.put("k", b"2")
        cluster.group(old).crash(*cluster.group(old).names)
        await crash_leader(cluster, 3 - old)
        assert await kv.put("k", b"3") == 3

    simulate(body)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("is_up", [False, True])
def test_a_wrong_hint_does_not_keep_a_call_from_its_group(is_up: bool) -> None:
    """So it is after a move was cancelled."""

    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=2, shards=2)
        kv = cluster.client(deadline_s=5.0)
        await kv.put("k", b"1")
        right = kv._router.owner(b"k")
        stop_controllers(cluster)
        if not is_up:
            cluster.group(3 - right).crash(*cluster.group(3 - right).names)
        assert kv._router.record_hint(
            shard_of(b"k", 2), WrongGroupHint(2, 3 - right, cluster.group(3 - right)._addresses)
        )
        assert await kv.put("k", b"2") == 2
        assert kv._router.owner(b"k") == right

    simulate(body)


@pytest.mark.medium
def test_a_client_that_was_given_one_controller_uses_the_others() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=2, shards=2)
        leader = await cluster.group(0).wait_leader()
        given = cluster.group(0).names[leader]
        kv, operator = (
            client_of(world, given),
            ControllerClient(world.net.rpc(world._host("operator")), [given], world.rng("o")),
        )
        await kv.put_many({f"k{n}": b"v" for n in range(8)})
        await operator.status()
        cluster.group(0).crash(leader)
        await move_all_to_group_2(cluster)
        assert set((await kv.get_many([f"k{n}" for n in range(8)])).values()) == {(b"v", 1)}
        assert (await operator.status())["current"] == 2

    simulate(body)


@pytest.mark.medium
def test_the_groups_tell_where_the_controllers_are_now() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=2, shards=2)
        leader = await cluster.group(0).wait_leader()
        cluster.group(0)._controllers = given = (cluster.group(0).names[leader],)
        kv = client_of(world, *given)
        await kv.put_many({f"k{n}": b"v" for n in range(8)})
        cluster.group(0).crash(leader)
        await move_all_to_group_2(cluster)
        assert set((await kv.get_many([f"k{n}" for n in range(8)])).values()) == {(b"v", 1)}

    simulate(body)


@pytest.mark.medium
def test_an_address_that_is_no_controller_any_more_is_dropped() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1, replicas=1, shards=1)
        controllers, operator = cluster.store._addresses, cluster.controller_client()
        for told in ((*controllers, "old"), (*controllers, "new")):
            cluster.group(0)._controllers = told
            await operator.status()
            await trio.sleep(ADDRESSES_STALE_AFTER_S)
            assert operator._group.addresses == told

    simulate(body)


def test_silent_controllers_are_not_asked_for_ever_if_no_call_needs_them() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1, replicas=1, shards=1)
        stop_controllers(cluster)
        kv = cluster.client(deadline_s=1.0)
        with pytest.raises(Unavailable, match="the controllers are silent"):
            await kv.get("k")
        await trio.sleep(QUERY_LINGER_S + 1)
        sent = kv.requests_sent
        await trio.sleep(10)
        assert kv.requests_sent == sent
        cluster.group(0).start()
        assert await kv.put("k", b"v", deadline_s=10) == 1

    simulate(body)


def test_the_keys_are_counted_for_redis_without_the_controllers() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=2, replicas=1, shards=4)
        kv = cluster.client(deadline_s=5.0)
        await kv.put_many({f"k{n}": b"v" for n in range(20)})
        await cluster.controller_client().move(0, 3 - kv._router.owner(0))
        stop_controllers(cluster)
        began = trio.current_time()
        assert await MultiCallCommandHandlers().dbsize(kv) == 20
        assert trio.current_time() - began < 0.5

    simulate(body)


@pytest.mark.parametrize("knows_its_group", [False, True])
async def test_calls_of_other_tasks_end_when_their_client_closes(knows_its_group: bool) -> None:
    async def call(work: Callable[[], Awaitable[object]]) -> None:
        with pytest.raises(Maybe, match="closed during the call"):
            await work()

    with trio.socket.socket() as nobody, trio.fail_after(LIMIT_S):
        await nobody.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{nobody.getsockname()[1]}"
        async with trio.open_nursery() as nursery, connect(address, deadline_s=None) as kv:
            if knows_its_group:
                kv._router._adopt_routing(Routing(ShardConfig.initial(1).join({1: (address,)}), None, {1: (address,)}))
            for work in (lambda: kv.get("k"), *[lambda: kv.put("k", b"v")] * 70):
                nursery.start_soon(call, work)
            await trio.testing.wait_all_tasks_blocked()


def test_other_peers_are_asked_also_if_the_known_controllers_refuse_at_once() -> None:
    async def body(world: SimWorld) -> None:
        await start_cluster(world, groups=1, shards=2)
        world.net.conditions = NetConditions(delay_s=(1e-6, 1e-6), unreachable_s=(0.0, 0.0))
        caller = ControllerCaller(world.net.rpc(world._host("program")), ["gone"], rng=world.rng("program"))
        caller.peers = lambda: [(1, "server-1-0")]
        await caller.call(QUERY_METHOD, [None], deadline_s=5.0)

    simulate(body)
