"""Joins, leaves and moves that overlap, time out and are repeated, in a simulated cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio

from shardkv.ctrler.api import ControllerClient
from shardkv.ctrler.change_queue import ABANDONED_AFTER_S
from shardkv.errors import Maybe, Refused
from shardkv.tools.cluster.remote.changes import (
    finish_rebalancing,
    join_goal,
    leave_goal,
    move_goal,
    reach_goal,
    request_change_and_wait,
)
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, start_cluster
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate


def while_group_2_leaves(test: Callable[[SimCluster, ControllerClient], Awaitable[None]]) -> Callable[[], None]:
    """Change 2 runs, and waits for the crashed peer of group 2. Its command has ended."""

    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, ctrl_peers=1, groups=2, replicas=1, shards=2)
        client = cluster.controller_client()
        cluster.group(2).crash(0)
        with pytest.raises(Maybe, match="change 2 continues: `shardkv ctrl request"):
            await reach_goal(leave_goal(client, 2), 1)
        await test(cluster, client)

    def run() -> None:
        simulate(body, limit_s=200)

    return run


async def together(cluster: SimCluster, *commands: Callable[[], Awaitable[object]]) -> None:
    """Start the commands in this order, and then the peer that they wait for."""
    async with trio.open_nursery() as nursery:
        for one in commands:
            nursery.start_soon(one)
            await trio.sleep(0.5)
        cluster.group(2).start(0)


@while_group_2_leaves
async def test_a_group_that_is_added_twice_while_it_leaves_is_a_member_in_the_end(cluster, client) -> None:
    add = partial(reach_goal, join_goal(client, 2, cluster._servers(2)))
    await together(cluster, add, add)
    routing = await client.routing()
    assert (routing.current.num, set(routing.current.groups), routing.next) == (3, {1, 2}, None)


@while_group_2_leaves
async def test_a_rerun_waits_for_the_change_of_the_first_run(cluster, client) -> None:
    with pytest.raises(Maybe, match="change 2 continues"):
        await request_change_and_wait(leave_goal(client, 2), 1)
    await together(cluster, partial(request_change_and_wait, leave_goal(client, 2)))
    config = await client.query()
    assert (config.num, set(config.groups)) == (2, {1})


@while_group_2_leaves
async def test_a_rerun_does_not_begin_again_what_was_cancelled(cluster, client) -> None:
    with pytest.RaisesGroup(pytest.RaisesExc(Refused, match="change 2 was cancelled")):
        await together(cluster, partial(reach_goal, leave_goal(client, 2)), client.cancel)
    assert (await client.status())["next"] == 2


def end_change_2_before_the_status_call(cluster: SimCluster, client: ControllerClient) -> None:
    """A command then sees change 2 running in its first call, and finished in its second."""
    status = client.status

    async def late_status(**options):
        assert (await client.routing()).next is not None
        cluster.group(2).start(0)
        while (await client.query()).num < 2:
            await trio.sleep(0.1)
        return await status(**options)

    client.status = late_status


@while_group_2_leaves
async def test_a_request_after_a_cancel_is_carried_out_if_the_cancelled_change_ends_just_then(cluster, client) -> None:
    await client.cancel()
    end_change_2_before_the_status_call(cluster, client)
    assert await request_change_and_wait(leave_goal(client, 2)) == 3
    assert set((await client.query()).groups) == {1}


@while_group_2_leaves
async def test_a_rerun_succeeds_if_the_change_of_the_first_run_ends_just_then(cluster, client) -> None:
    end_change_2_before_the_status_call(cluster, client)
    assert await request_change_and_wait(leave_goal(client, 2)) == 2


@while_group_2_leaves
async def test_a_removal_that_the_next_change_undoes_is_no_success(cluster, client) -> None:
    with pytest.RaisesGroup(pytest.RaisesExc(Refused, match="a later change undoes")):
        await together(
            cluster, partial(reach_goal, leave_goal(client, 2)), partial(client.join, {2: cluster._servers(2)})
        )


@while_group_2_leaves
async def test_a_dropped_change_does_not_wait_and_never_begins(cluster, client) -> None:
    with pytest.raises(Maybe, match="was dropped") as late:
        await reach_goal(join_goal(client, 2, cluster._servers(2)), 1)
    request = bytes.fromhex(str(late.value).split("ctrl request ")[1][:32])
    assert (await client.request_state(request))[0] == "cancelled"
    assert (await client.status())["waiting"] == []
    await together(cluster, partial(trio.sleep, 10))
    assert (await client.query()).num == 2


@while_group_2_leaves
async def test_the_change_of_a_killed_command_is_not_shown_as_waiting(cluster, client) -> None:
    with trio.move_on_after(1):
        await client.move(0, 1, request=b"id")
    await trio.sleep(ABANDONED_AFTER_S)
    status = await client.status()
    assert (status["current"], status["waiting"], (await client.request_state(b"id"))[0]) == (1, [], "unknown")


@while_group_2_leaves
async def test_without_controllers_the_outcome_is_not_known(cluster, client) -> None:
    async def crash() -> None:
        cluster.group(0).crash(0)

    with pytest.RaisesGroup(pytest.RaisesExc(Maybe, match="not known whether")):
        await together(cluster, partial(request_change_and_wait, move_goal(client, 0, 2), 2), crash)


def test_a_change_that_is_just_beginning_at_the_deadline_continues() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=2)
        client = cluster.controller_client()
        with pytest.raises(Maybe, match="change 2 continues"):  # the controller is still calling the silent group
            await request_change_and_wait(join_goal(client, 2, cluster._servers(2)), 0.3)
        assert not (await client.status())["cancelled"]

    simulate(body)


async def shard_counts(client: ControllerClient) -> list[int]:
    config = await client.query()
    return [len(config.shards_of(gid)) for gid in sorted(config.groups)]


async def cancel_halfway(cluster: SimCluster, client: ControllerClient, goal) -> None:
    """Only the shards between groups 1 and 3 move, because group 2 is down."""
    cluster.group(2).crash(0)
    with pytest.raises(Maybe, match="continues"):
        await reach_goal(goal, 5)
    num = await client.cancel()
    cluster.group(2).start(0)
    with trio.fail_after(60):
        while (await client.query()).num < num:
            await trio.sleep(0.2)


@pytest.mark.medium
@pytest.mark.parametrize("change", ["join", "leave"])
def test_two_reruns_at_once_give_a_group_the_share_that_a_cancelled_change_has_withheld(change) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, ctrl_peers=1, groups=3, replicas=1, shards=12)
        client, goal = cluster.controller_client(), leave_goal(cluster.controller_client(), 3)
        if change == "join":
            await reach_goal(goal)
            goal = join_goal(client, 3, cluster._servers(3))
        await cancel_halfway(cluster, client, goal)
        assert (await shard_counts(client))[2] == 2
        cluster.group(3).crash(0)
        with pytest.raises(
            Maybe, match=r"group 3 is a member, but may not have its share of the shards yet: .* continues"
        ):
            await finish_rebalancing(client, 3, 5)
        cluster.group(3).start(0)
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(finish_rebalancing, cluster.controller_client(), 3)
        assert await shard_counts(client) == [4, 4, 4]
        await client.move((await client.query()).shards_of(3)[0], 1)  # on purpose, so it stays there
        await finish_rebalancing(client, 3)
        assert await shard_counts(client) == [5, 4, 3]

    simulate(body, limit_s=300)
