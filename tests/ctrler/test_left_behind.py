"""Groups that were away while changes were made or cancelled: what they have to be told when they are back."""

from __future__ import annotations

from collections.abc import Awaitable

import pytest
import trio

from shardkv.ctrler.config_store import CancelMode
from shardkv.ctrler.controller import Controller
from shardkv.errors import Refused
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from tests.support.reconfiguration import (
    KEYS,
    check_serves_all_keys,
    hook_move_step,
    record_outcome,
    served_shards,
    with_two_groups,
)

pytestmark = pytest.mark.virtual


async def cancelled(controller: Controller, change: Awaitable[int], how: CancelMode = CancelMode.YES) -> None:
    """Begin the change, and cancel it after 5 s."""
    told: list[str] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(record_outcome, change, told)
        await trio.sleep(5.0)
        num = await controller.cancel(how)
    assert told == [f"change {num} was cancelled"]


@pytest.mark.slow
def test_a_group_that_was_given_up_forgets_its_shard_though_another_try_was_cancelled_since(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(cluster: SimCluster, controller: Controller) -> None:
        hook_move_step(monkeypatch, "install", cluster.group(2).crash, after=True)
        groups = {2: cluster._servers(2)}
        await cancelled(controller, controller.join(groups), CancelMode.ACCEPT_LOSS)
        await cancelled(controller, controller.join(groups))
        cluster.group(2).start()
        while not await served_shards(cluster, 2):  # it knows nothing yet
            await trio.sleep(0.1)
        assert await controller.cleaner.clean()
        assert await served_shards(cluster, 2) == {}
        await controller.join(groups)
        await check_serves_all_keys(cluster)

    with_two_groups(body)


@pytest.mark.slow
def test_a_shard_that_is_to_be_kept_is_kept_though_older_deletes_are_left_there(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The controllers that made the changes died before they cleaned up."""

    async def body(cluster: SimCluster, controller: Controller) -> None:
        controller._cleans = False
        await controller.join({2: cluster._servers(2)})
        shard = (await controller.current())[0].shards_of(1)[0]
        for gid in (2, 1):
            await controller.move(shard, gid)
        hook_move_step(monkeypatch, "freeze", cluster.group(1).crash, after=True)
        await cancelled(controller, controller.move(shard, 2))
        assert not await controller.cleaner.clean()
        with pytest.raises(Refused, match="group 1 is a member"):
            await controller.cleaner.forget(1)
        cluster.group(1).start()
        await cluster.group(1).wait_leader()
        assert await controller.cleaner.clean()
        await check_serves_all_keys(cluster)

    with_two_groups(body)


@pytest.mark.medium
def test_a_restored_cluster_ends_a_change_to_a_group_that_was_not_restored() -> None:
    """It knows no addresses but of those that have reported theirs."""

    async def body(cluster: SimCluster, controller: Controller) -> None:
        cluster.group(2).crash()
        with trio.move_on_after(5.0):
            await controller.join({2: cluster._servers(2)})
        restored = cluster._controller().controller
        restored.directory._cluster = b"restored"
        await restored.directory.report(1, {name: name for name in cluster._servers(1)})
        await restored.cancel()
        await restored.init_controller()
        assert await restored.move(0, 1) == 3
        assert list((await restored.current())[0].groups) == [1]

    with_two_groups(body)


@pytest.mark.medium
def test_a_member_that_is_to_join_again_keeps_its_addresses() -> None:
    async def body(cluster: SimCluster, controller: Controller) -> None:
        with pytest.raises(Refused, match="group 1 is a member already"):
            await controller.join({1: ("typo-0", "typo-1", "typo-2")})
        assert (await cluster.client(deadline_s=5.0).get(KEYS[0]))[0] == b"v"

    with_two_groups(body)
