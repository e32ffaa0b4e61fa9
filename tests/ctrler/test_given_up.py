"""A change that would leave keys to nobody is given up: the last group keeps what it has, whoever ends the change."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

import pytest
import trio

from shardkv.config import ShardConfig
from shardkv.ctrler.config_store import config_key
from shardkv.ctrler.controller import Controller
from shardkv.errors import Refused
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from tests.ctrler.changes import change_config_to

pytestmark = pytest.mark.virtual

REQUEST = b"leave-all"
KEYS = [b"k%d" % number for number in range(40)]

Body = Callable[[SimCluster, Controller, ShardConfig], Coroutine[Any, Any, None]]


def last_group_leaves(body: Body) -> None:
    """Run `body` with the configuration that has no groups; group 1 owns all, its shards hold no key."""

    async def whole(world: SimWorld) -> None:
        cluster = SimCluster(world)
        controller = cluster._controller().controller
        await body(cluster, controller, (await cluster._set_up(controller)).leave([1]))

    simulate(whole, limit_s=60.0)


async def serves_all(cluster: SimCluster) -> None:
    client = cluster.client()
    for key in KEYS:
        await client.put(key, b"v")
        assert (await client.get(key))[0] == b"v"


async def dies_at(controller: Controller, key: str, post: ShardConfig) -> None:
    """The controller posts the change and dies when it is about to write `key`."""
    put = controller.records.store.put
    scope = trio.CancelScope()

    async def put_or_die(name: str, value: bytes, version: int) -> int:
        if name == key:
            scope.cancel()
            await trio.lowlevel.checkpoint()
        return await put(name, value, version)

    controller.records.store.put = put_or_die  # type: ignore[method-assign, assignment]
    with scope:
        await change_config_to(controller, post, REQUEST)
    assert scope.cancelled_caught


@pytest.mark.slow
def test_a_key_that_came_after_the_look_is_kept_and_so_is_the_group() -> None:
    async def body(cluster: SimCluster, controller: Controller, empty: ShardConfig) -> None:
        await cluster.client().put(KEYS[0], b"v")  # the look that `leave` takes was before this
        with pytest.raises(Refused, match="change 2 was cancelled: groups \\[1\\] still hold keys"):
            await change_config_to(controller, empty, REQUEST)
        current, _ = await controller.current()
        assert (current.num, current.shards) == (2, (1,) * len(current.shards)) and list(current.groups) == [1]
        assert (await controller.records.past(2)).config == current and (await controller.status()).next == 2
        with pytest.raises(Refused, match="change 2 was cancelled"):  # the same answer to who asks again
            await controller.leave([1], REQUEST)
        await serves_all(cluster)
        cluster.start_group(2)
        await cluster.group(2).wait_leader()
        assert await controller.join({2: cluster._servers(2)}) == 3
        await serves_all(cluster)

    last_group_leaves(body)


@pytest.mark.medium
def test_without_a_key_the_last_group_leaves_and_one_that_comes_later_serves() -> None:
    async def body(cluster: SimCluster, controller: Controller, empty: ShardConfig) -> None:
        assert await controller.leave([1]) == 2
        assert (await controller.current())[0] == empty
        assert await controller.join({1: cluster._servers(1)}) == 3
        await serves_all(cluster)

    last_group_leaves(body)


@pytest.mark.medium
def test_who_finishes_a_given_up_change_later_gives_it_up_too() -> None:
    """The first controller dies with the decision in the history and nothing kept yet; then the key goes. For the one
    that comes later all shards freeze, and yet they must be served again."""

    async def body(cluster: SimCluster, controller: Controller, empty: ShardConfig) -> None:
        client = cluster.client()
        await client.put(KEYS[0], b"v")
        with trio.fail_after(5.0):
            await dies_at(controller, "request/" + REQUEST.hex(), empty)
        await client.delete(KEYS[0])
        later = cluster._controller().controller
        await later.init_controller()
        current, _ = await later.current()
        assert (current.num, list(current.groups)) == (2, [1])
        with pytest.raises(Refused, match="cancelled"):
            await later.leave([1], REQUEST)
        await serves_all(cluster)

    last_group_leaves(body)


@pytest.mark.medium
@pytest.mark.parametrize("given_up", [False, True])
def test_the_first_to_record_decides_and_the_other_yields(given_up: bool) -> None:
    """One controller meets a key. It goes, and another one freezes all shards. Now the history says which it is."""

    async def body(cluster: SimCluster, controller: Controller, empty: ShardConfig) -> None:
        client = cluster.client()
        await client.put(KEYS[0], b"v")
        other = cluster._controller().controller
        gates = {who: Gate(who, config_key(2)) for who in (controller, other)}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(outcome_of, controller, empty)
            await gates[controller].reached.wait()
            await client.delete(KEYS[0])
            nursery.start_soon(other.init_controller)
            await gates[other].reached.wait()
            first, second = (controller, other) if given_up else (other, controller)
            gates[first].go_on.set()
            await trio.sleep(2.0)
            gates[second].go_on.set()
        current, _ = await controller.current()
        assert current.num == 2 and bool(current.groups) is given_up
        assert current == (await other.records.past(2)).config
        if not given_up:
            await other.join({1: cluster._servers(1)})
        await serves_all(cluster)

    last_group_leaves(body)


async def outcome_of(controller: Controller, post: ShardConfig) -> None:
    try:
        await change_config_to(controller, post, REQUEST)
    except Refused as error:
        assert "cancelled" in str(error)


class Gate:
    """The controller stops before it writes `key`, until it may go on."""

    def __init__(self, controller: Controller, key: str) -> None:
        self.reached = trio.Event()
        self.go_on = trio.Event()
        put = controller.records.store.put

        async def waits(name: str, value: bytes, version: int) -> int:
            if name == key:
                self.reached.set()
                await self.go_on.wait()
            return await put(name, value, version)

        controller.records.store.put = waits  # type: ignore[method-assign, assignment]


@pytest.mark.medium
def test_a_change_that_could_not_be_given_up_is_not_posted() -> None:
    """It names a server of the group that might have to stay under another one."""

    async def body(cluster: SimCluster, controller: Controller, empty: ShardConfig) -> None:
        (server, *_) = (await controller.current())[0].groups[1]
        shards = (0, *[2] * (len(empty.shards) - 1))
        with pytest.raises(Refused, match=r"could not be cancelled: .*server-1-0"):
            await change_config_to(controller, ShardConfig(2, shards, {2: (server,)}))
        assert (await controller.status()).next == 1
        await serves_all(cluster)

    last_group_leaves(body)


@pytest.mark.medium
def test_a_member_that_keeps_a_shard_is_named() -> None:
    async def body(cluster: SimCluster, controller: Controller, empty: ShardConfig) -> None:
        current, _ = await controller.current()
        await cluster.client().put(KEYS[0], b"v")
        shards = list(current.shards)
        shards[current.shard_of(KEYS[0])] = 0
        with pytest.raises(Refused, match=r"groups \[1\] still hold keys"):
            await change_config_to(controller, ShardConfig(2, tuple(shards), current.groups))
        await serves_all(cluster)

    last_group_leaves(body)


def test_without_stay_the_shards_of_nobody_keep_their_owners() -> None:
    old = ShardConfig(4, (1, 2, 2), {1: ("a",), 2: ("b",)})
    assert ShardConfig(5, (0, 0, 0)).keeping(old) == ShardConfig(5, old.shards, old.groups)
    new = ShardConfig(5, (0, 3, 3), {3: ("c",), 4: ("d",)})
    assert new.keeping(old) == ShardConfig(5, (1, 3, 3), {1: ("a",), 3: ("c",), 4: ("d",)})


def test_keeping() -> None:
    old = ShardConfig(4, (1, 1, 2), {1: ("a",), 2: ("b",)})
    assert ShardConfig(5, (0, 0, 0)).keeping(old, range(3)) == ShardConfig(5, old.shards, old.groups)
    mixed = ShardConfig(5, (0, 3, 3), {3: ("c",)})
    assert mixed.keeping(old, [0]) == ShardConfig(5, (1, 3, 3), {1: ("a",), 3: ("c",)})
    assert mixed.keeping(old, []) == mixed
    joined = old.join({3: ("c",), 4: ("d",)})
    assert joined.shards == (3, 1, 2)
    assert joined.keeping(old, [0]) == ShardConfig(5, old.shards, old.groups)  # who got nothing has not joined
    idle = ShardConfig(4, (1, 1, 1), {1: ("a",), 2: ("b",)})
    assert idle.move(0, 2).keeping(idle, [0]) == ShardConfig(
        5, idle.shards, idle.groups
    )  # a member without shards stays
