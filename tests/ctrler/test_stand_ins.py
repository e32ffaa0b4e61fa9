"""A group on empty disks, at the real group's address, cannot confirm what the real group has to do."""

import pytest
import trio

from shardkv.ctrler.recovery import retire_groups
from shardkv.raftlog import features
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.wire.protocol import DeleteShard, Freeze
from tests.ctrler.fakes import on_fakes

pytestmark = pytest.mark.virtual


async def cancelled_beside_a_stand_in(rig):
    """Freeze shard 0 at group 1, and let a stand-in get the cancel. Return the controller and the real disks."""
    first = await rig.cluster(1, 2)
    rig[1].fill(0)
    rig[1].after(Freeze, trio.sleep_forever)
    await (await rig.begin(first.move, 0, 2)).kill()
    real = rig[1].box
    rig[1].wipe()
    controller = rig.controller()
    state = await controller.init_controller()
    assert (state.running, state.current.shards[0]) == (None, 1)
    return controller, real


@pytest.mark.parametrize("level", [features.GROUP_IDENTITIES - 1, HIGHEST_LEVEL])
@on_fakes
async def test_the_real_group_serves_its_frozen_shard_again_when_it_is_back(rig, level):
    rig.solo.level = level
    controller, real = await cancelled_beside_a_stand_in(rig)
    assert not await controller.cleaner.clean()
    assert (await controller.status()).left == {1: 1}
    rig[1].box = real
    assert await controller.cleaner.clean()
    assert (await rig.owners(), rig[1].rows(0)) == ((1, 2, 1, 2), 1)


@on_fakes
async def test_a_recovery_ends_the_task_of_a_group_that_never_comes_back(rig):
    controller, _ = await cancelled_beside_a_stand_in(rig)
    assert not await controller.cleaner.clean()
    await retire_groups(controller, [1], frozenset(), None, HIGHEST_LEVEL)
    assert await controller.cleaner.clean()


@pytest.mark.parametrize("ending", ["returns", "is forgotten", "joins anew"])
@on_fakes
async def test_a_deletion_waits_for_the_real_group(rig, ending):
    controller = await rig.cluster(1, 2)
    real = rig[1].box
    rig[1].before(DeleteShard, rig[1].wipe)
    await controller.leave([1])
    assert (await controller.status()).left == {1: 2}
    if ending == "returns":
        rig[1].box = real
    elif ending == "is forgotten":
        await controller.cleaner.forget(1)
    else:
        await controller.join({1: rig[1].addresses})
    assert await controller.cleaner.clean()
    assert rig[1].shards("frozen") == []


@on_fakes
async def test_a_shard_that_an_older_controller_left_frozen_can_be_moved(rig):
    controller, rig[1].box = await cancelled_beside_a_stand_in(rig)
    await controller.cleaner.change_tasks(lambda _: frozenset())
    await controller.move(0, 2)
    assert (await rig.owners(), rig[2].rows(0)) == ((2, 2, 1, 2), 1)


@on_fakes
async def test_an_old_frozen_copy_is_not_served_if_the_shard_has_been_elsewhere_since(rig):
    controller, real = await cancelled_beside_a_stand_in(rig)
    await controller.cleaner.change_tasks(lambda _: frozenset())
    current = await rig.config()
    for num, owner in ((3, 2), (4, 1)):
        controller.cleaner.configs[num] = current = type(current)(num, (owner, 2, 1, 2), current.groups)
    rig[1].box = real
    await controller.cleaner.add_unfreeze_tasks(current, [1])
    assert (await controller.status()).left == {}
