"""The order and the cost of turns at a busy lock, in virtual time."""

from contextlib import suppress

import pytest
import trio

from shardkv.client.api import Client
from shardkv.client.lock import _QueuePosition
from shardkv.errors import LockHeld, Unavailable
from shardkv.machine import expiry
from shardkv.peer import lock_queues
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, start_cluster
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

pytestmark = pytest.mark.virtual


async def small_cluster(world: SimWorld) -> SimCluster:
    return await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=2)


async def connected(cluster: SimCluster, count: int) -> list[Client]:
    clients = [cluster.client() for _ in range(count)]
    for kv in clients:
        await kv.put("job", b"")
    await clients[0].delete("job")
    return clients


class Turns(list[int]):
    """Who has had the lock. It checks that each was alone."""

    inside = False

    async def take(self, number: int, kv: Client) -> None:
        async with kv.lock("job", ttl=30):
            assert not self.inside
            self.inside = True
            self.append(number)
            await trio.sleep(0.02)
            self.inside = False

    async def line_up(self, nursery: trio.Nursery, clients: list[Client]) -> None:
        for number, kv in enumerate(clients):
            nursery.start_soon(self.take, number, kv)
            await trio.sleep(0.005)
        await trio.sleep(0.02)


@pytest.mark.medium
@pytest.mark.parametrize("waiters", [10, pytest.param(200, marks=pytest.mark.slow)])
def test_waiters_come_in_order_for_four_requests_each(waiters: int) -> None:
    async def body(world: SimWorld) -> None:
        cluster, turns = await small_cluster(world), Turns()
        holder, *clients = await connected(cluster, waiters + 1)
        server, calls = cluster.group(1).peers[0].server, []
        server._checker._serve = lambda call: calls.append(call.method) or server._serve(call)
        async with trio.open_nursery() as nursery, holder.lock("job", ttl=30):
            await turns.line_up(nursery, clients)
        assert turns == list(range(waiters))
        assert 4 <= len(calls) / waiters < 4.5
        assert not (server._locks._queues or server._locks._counts.total() or server.watchers.waiting)

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize(("cut_off", "most_s"), [(True, 2.2), (False, 0.4)])
def test_lost_waiters_delay_the_others_once_and_cancelled_ones_not_at_all(cut_off: bool, most_s: float) -> None:
    async def body(world: SimWorld) -> None:
        cluster, turns = await small_cluster(world), Turns()
        async with trio.open_nursery() as lost:
            async with trio.open_nursery() as living, cluster.client().lock("job", ttl=30):
                for number in range(16):
                    host = cluster._client_host()
                    (living if number % 4 == 3 else lost).start_soon(turns.take, number, cluster.client(host))
                    await trio.sleep(0.05)
                    if cut_off and number % 4 != 3:
                        world.net.isolate(host.name)
                if not cut_off:
                    living.cancel_scope.shield = True
                    lost.cancel_scope.cancel()
                released = trio.current_time()
            assert turns == [3, 7, 11, 15] and trio.current_time() - released < most_s
            checked.append(True)
            lost.cancel_scope.cancel()

    checked: list[bool] = []
    simulate(body)
    assert checked


async def leave_dead_waiters(world: SimWorld, cluster: SimCluster, count: int) -> None:
    """The lock is free afterwards."""
    async with cluster.client().lock("job", ttl=30), trio.open_nursery() as nursery:
        for number in range(count):
            host = cluster._client_host()
            nursery.start_soon(Turns().take, number, cluster.client(host))
            await trio.sleep(0.05)
            world.net.isolate(host.name)
        nursery.cancel_scope.cancel()


@pytest.mark.medium
@pytest.mark.parametrize("deadline_s", [0.1, 1, 1.8, 2.3])
def test_a_short_deadline_gets_a_free_lock_behind_dead_waiters(deadline_s: float) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await small_cluster(world)
        (kv,) = await connected(cluster, 1)
        await leave_dead_waiters(world, cluster, 2)
        lock = kv.lock("job", ttl=30, deadline_s=deadline_s)
        await lock.acquire()
        assert lock.token

    simulate(body)


@pytest.mark.medium
def test_dead_waiters_cost_their_time_once_although_others_take_the_lock_out_of_turn() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await small_cluster(world)
        kv, other = await connected(cluster, 2)

        async def overtake() -> None:
            while True:
                await trio.sleep(0.7)
                with suppress(LockHeld):
                    async with other.lock("job", ttl=30, deadline_s=0):
                        await trio.sleep(0.02)

        await leave_dead_waiters(world, cluster, 10)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(overtake)
            with trio.fail_after(2):
                await kv.lock("job", ttl=30).acquire()
            nursery.cancel_scope.cancel()

    simulate(body)


@pytest.mark.medium
def test_places_last_and_a_waiter_that_dies_with_the_key_keeps_its_ttl() -> None:
    async def body(world: SimWorld) -> None:
        first, *clients = await connected(await small_cluster(world), 5)
        assert await _QueuePosition(first, b"job", bytes(16)).ask() == 0
        async with trio.open_nursery() as nursery:
            await (turns := Turns()).line_up(nursery, clients)
            await first.put("job", bytes(16), 0, ttl=25)
            await trio.sleep(24.9)
            assert not turns and [row.key async for row in first.scan()] == [b"job"]
            await trio.sleep(0.5)
            assert turns == [0, 1, 2, 3]

    simulate(body)


def test_an_expired_lock_is_taken_although_its_row_is_not_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiry, "MAX_ROWS_PER_EXPIRE", 0)

    async def body(world: SimWorld) -> None:
        kv = (await small_cluster(world)).client()
        await kv.put("job", b"a dead holder", ttl=3)
        await kv.lock("job", ttl=30, deadline_s=3.1).acquire()

    simulate(body)


@pytest.mark.medium
def test_waiters_without_a_place_still_get_the_lock_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_queues, "MAX_WAITING_REQUESTS", 6)

    async def body(world: SimWorld) -> None:
        clients = await connected(await small_cluster(world), 8)
        with trio.fail_after(1.5):
            async with trio.open_nursery() as nursery:
                await (turns := Turns()).line_up(nursery, clients)
        assert sorted(turns) == list(range(8))

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("what", ["crash", "pause", "move"])
def test_waiters_follow_the_leader_and_the_shard(what: str) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, shards=1)
        holder, *clients = await connected(cluster, 4)
        with trio.fail_after(8):
            async with trio.open_nursery() as nursery, holder.lock("job", ttl=30):
                await (turns := Turns()).line_up(nursery, clients)
                if what == "move":
                    cluster.start_group(2)
                    await cluster.controller_client().join({2: cluster._servers(2)})
                    await cluster.controller_client().leave([1])
                else:
                    getattr(cluster.group(1), what)(await cluster.group(1).wait_leader())
        assert sorted(turns) == [0, 1, 2]

    simulate(body)


@pytest.mark.medium
def test_a_waiter_far_back_tells_a_holder_from_silence_at_its_deadline() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await small_cluster(world)
        holder, last = await connected(cluster, 2)

        async def fall_silent() -> None:
            await trio.sleep(1)
            cluster.group(1).pause(0)

        await holder.lock("job", ttl=600).acquire()
        async with trio.open_nursery() as nursery:
            await Turns().line_up(nursery, [holder] * 20)
            with pytest.raises(LockHeld):
                await last.lock("job", ttl=30, deadline_s=6).acquire()
            nursery.start_soon(fall_silent)
            with pytest.raises(Unavailable) as caught:
                await last.lock("job", ttl=30, deadline_s=6).acquire()
            assert not isinstance(caught.value, LockHeld)
            nursery.cancel_scope.cancel()

    simulate(body)
