"""The controllers' part of rebuilds and recoveries, on fakes: what they refuse, and what they tell the groups."""

from functools import partial

import pytest
import trio

from shardkv.config import MAX_CONFIG_NUM
from shardkv.ctrler.config_store import NEXT_CHANGE_KEY, CancelMode, CleanupTask, config_key
from shardkv.ctrler.first_change import RESTORE_IN_PROGRESS_KEY, pack_restore_in_progress
from shardkv.ctrler.rebuild import WAIT_FOR_MORE_GROUPS_S, OwnerUnknown, Rebuild, decide_owners, fetch_shard_listing
from shardkv.ctrler.recovery import (
    forward_command_to_group,
    recorded_recoveries,
    recover_groups,
    require_all_or_no_left_out_groups,
    retire_groups,
)
from shardkv.ctrler.repairs import CONFIG_NUMBER_MARGIN, REPAIRS_KEY
from shardkv.ctrler.request_types import RecoveryOrder, RecoveryRequest
from shardkv.errors import Maybe, Refused, Unavailable
from shardkv.machine.shards import State
from shardkv.raftlog import features
from shardkv.raftlog.net.base import Denied
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.wire.codes import Code, error
from shardkv.wire.protocol import (
    DeleteShard,
    Freeze,
    Identify,
    Install,
    InstallChunk,
    Keep,
    ListShards,
    Method,
    Put,
    RaiseFloor,
    Revoke,
    encode_command,
)
from shardkv.wire.replies import ListedShard, ShardListing
from shardkv.wire.shard_copy import EMPTY_SUMMARY, counter_base_of_config
from tests.ctrler.fakes import at, on_fakes, peers, silence

pytestmark = pytest.mark.virtual

NO = error(Code.REFUSED, "no")


def order(*lost, to=(), held=None, highest=0):
    return RecoveryOrder(lost, peers(*to), highest, held or {}, "")


def asked(request, *lost, empty=True):
    return RecoveryRequest(request, lost, (), (), empty)


async def give_up(controller, *gids, arrived=(), request=None, level=HIGHEST_LEVEL):
    await retire_groups(controller, gids, frozenset(arrived), request, level)


async def recovery(rig, controller, wanted, request=b"r"):
    return await rig.begin(recover_groups, controller, wanted, request, HIGHEST_LEVEL, wait_s=0.1)


async def install(controller, *shards):
    """As the operator's program does it."""
    config = (await controller.read_state()).running.config
    for shard in shards:
        command = encode_command(Install(shard, config.num, EMPTY_SUMMARY))
        assert await forward_command_to_group(controller, config.shards[shard], command) == [0]


async def rebuild(rig, *named, lost=(), heard=None, request=b""):
    return await Rebuild(rig.controller(), peers(*named), {} if heard is None else heard, lost, rig.solo).run(
        request, 0
    )


async def interrupted_move(rig, step, *gids):
    """Shard 0 was on its way from group 1 to 2, and the controller died after this step."""
    controller = await rig.cluster(*gids)
    rig[1].fill(0)
    rig[1 if step is Freeze else 2].after(step, trio.sleep_forever)
    await (await rig.begin(controller.move, 0, 2)).kill()
    return controller


# --- retired groups --------------------------------------------------------------------------------------------------


@on_fakes
async def test_a_group_is_retired_only_by_controllers_that_have_a_configuration_and_the_level(rig):
    with pytest.raises(Refused, match="no configuration"):
        await give_up(rig.controller(), 2)
    controller = await rig.cluster(1, 2)
    with pytest.raises(Refused, match="needs level"):
        await give_up(controller, 2, level=features.CONTROLLER_REBUILDS - 1)
    assert not rig.solo.repairs().retired
    for level in (features.CONTROLLER_REBUILDS, features.STORED_ADMIN_REQUESTS - 1, features.STORED_ADMIN_REQUESTS):
        await give_up(controller, 2, request=asked(b"r", 2), level=level)
        assert (rig.solo.repairs().retired, len(rig.solo.repairs().asked)) == (
            {2},
            level == features.STORED_ADMIN_REQUESTS,
        )


@pytest.mark.parametrize("identity", [0, 5])
@on_fakes
async def test_a_recovery_forgets_a_twin_that_reported_while_the_number_of_its_target_was_free(rig, identity):
    controller = await rig.cluster(1, 2)
    await controller.leave([2])
    twin = rig.new_group(2, "twin")
    if identity:
        twin.box.do(Identify(identity))
    await controller.directory.report(2, {"server-2-7": "twin"})
    await give_up(controller, 1)
    await recovery(rig, controller, order(1, to=[2]))
    assert 2 in (await controller.read_state()).running.config.groups
    assert await controller.directory.addresses(2) == peers(2)[2]


@pytest.mark.parametrize("reports", ["before the rebuild", "after it"])
@on_fakes
async def test_a_recovery_after_a_rebuild_gives_no_shard_to_a_twin_of_its_target(rig, reports):
    """Seed 499847788: rebuilt controllers have stored no identity for a group without shards."""
    await (await rig.cluster(1, 2)).leave([2])
    rig[1].down, twin = True, rig.new_group(2, "twin")
    rig.lose_controllers()
    controller = rig.controller()
    steps = [partial(controller.directory.report, 2, {"server-2-7": "twin"}), partial(rebuild, rig, 2, lost=[1])]
    for step in steps if reports == "before the rebuild" else reversed(steps):
        await step()
    await give_up(controller, 1)
    job = await recovery(rig, controller, order(1, to=[2]))
    await install(controller, 0, 1, 2, 3)
    await job.end()
    assert (rig[2].shards(), twin.shards()) == ([0, 1, 2, 3], [])
    assert await controller.directory.addresses(2) == peers(2)[2]


@on_fakes
async def test_a_rebuild_forgets_a_twin_that_reported_to_the_empty_controllers(rig):
    await rig.cluster(1)
    rig.new_group(1, "twin")
    rig.lose_controllers()
    directory = rig.controller().directory
    await directory.report(1, {"server-1-7": "twin"})
    await rebuild(rig, 1)
    assert (await directory.addresses(1), (await rig.config()).groups[1]) == (peers(1)[1], ("server-1-0",))


@on_fakes
async def test_a_rebuild_is_refused_if_a_second_group_calls_during_its_survey(rig):
    await rig.cluster(1)
    rig.new_group(1, "twin").box.do(Identify(5))
    rig.lose_controllers()
    heard = {}
    rig[1].after(ListShards, None, lambda: heard.update({1: {"server-1-0": "twin"}}))
    with pytest.raises(Refused, match="two groups have the number 1"):
        await rebuild(rig, 1, heard=heard)


@on_fakes
async def test_a_rebuild_that_has_asked_the_wrong_group_says_so_and_does_not_advise_lost(rig):
    rig[1].box.do(Identify(5))
    rig.new_group(1, "real")
    await rig.controller().join({1: ["real"]})
    rig.lose_controllers()
    heard = {}
    rig[1].after(ListShards, lambda: heard.update({1: {"server-1-0": "real"}}))
    with pytest.raises(Refused, match="two groups have the number 1"):
        await rebuild(rig, 1, heard=heard)


@on_fakes
async def test_a_group_is_not_left_out_because_only_a_removed_peer_has_answered_quickly(rig):
    await rig.cluster(1)
    rig[1].addresses, removed = ["new"], rig.new_group(1, "at-1")
    removed.members = {0: "old:1"}
    removed.after(Method.PEER_MEMBERS, removed.addresses.clear)  # it leads nobody, so later calls go past it
    for method in (Method.IDENTITY, Method.PEER_MEMBERS):
        rig[1].before(method, silence)
    rig.lose_controllers()
    with pytest.raises(Refused, match="group 1 answers, and has shards"):
        await rebuild(rig, 1, lost=[1], heard={1: {"server-1-1": "new"}})
    assert not rig.solo.repairs().epoch


@on_fakes
async def test_a_silent_peer_keeps_its_new_address_if_the_one_in_the_files_is_silent_too(rig):
    await rig.cluster(1)
    rig.lose_controllers()
    heard = {1: {"server-1-0": "silent", "server-1-1": "new"}}
    rig[1].addresses = ["new"]
    await rebuild(rig, 1, heard=heard)
    assert await rig.controller().directory.addresses(1) == heard[1]


@on_fakes
async def test_a_group_that_has_moved_with_only_a_frozen_copy_is_believed(rig):
    rig.shards = 1
    await interrupted_move(rig, Freeze, 1, 2)
    rig[1].addresses, rig[2].down = ["new"], True
    rig.lose_controllers()
    await rebuild(rig, 1, lost=[2], heard={1: {"server-1-0": "new"}})
    assert ((await rig.config()).groups.keys(), rig[1].shards("frozen")) == ({1, 2}, [0])


@on_fakes
async def test_a_rebuild_does_not_go_by_the_calls_of_a_second_group_that_was_stopped_since(rig):
    await rig.cluster(1, 2)
    rig.lose_controllers()
    heard = {2: {"server-2-0": "stopped", "server-2-1": "stopped too"}}
    with pytest.raises(Refused, match="group 2 answers, and has shards"):
        await rebuild(rig, 1, 2, lost=[2], heard=heard)
    await rebuild(rig, 1, 2, heard=heard)
    assert await rig.controller().directory.addresses(2) == peers(2)[2]


@pytest.mark.parametrize("way_out", ["start it", "give it up"])
@on_fakes
async def test_a_group_without_shards_does_not_answer_for_a_silent_one_in_the_files(rig, way_out):
    await rig.cluster(1, 2, 3)
    left = rig.new_group(2, "left")
    left.box.do(Identify(5))
    rig[2].down = rig[3].down = True
    rig.lose_controllers()
    heard = {2: {"server-2-0": "left"}}
    with pytest.raises(Refused, match="group 2 is silent at at-2, and the one at left serves no shard"):
        await rebuild(rig, 1, 2, lost=[3], heard=heard)
    assert not rig.solo.repairs().epoch
    if way_out == "start it":
        rig[2].down, left.down = False, True
        await rebuild(rig, 1, 2, lost=[3], heard=heard)
        assert list((await rig.config()).shards_of(2)) == rig[2].shards()
    else:
        await rebuild(rig, 1, 2, lost=[2, 3], heard=heard)
        assert rig.solo.repairs().left_out == {2, 3}


@on_fakes
async def test_a_rebuild_follows_a_group_that_has_moved_with_its_shards_and_keeps_its_dead_peer(rig):
    await rig.cluster(1, 2)
    rig[1].addresses, rig[1].members, rig[2].down = ["new:1"], {0: "new:1", 1: "dead:1"}, True
    rig.lose_controllers()
    heard = {1: {"server-1-0": "new:1", "server-1-1": "dead:1"}}
    await rebuild(rig, 1, lost=[2], heard=heard)
    assert await rig.controller().directory.addresses(1) == heard[1]


@on_fakes
async def test_no_report_comes_between_the_addresses_of_a_rebuild_and_its_post(rig):
    await rig.cluster(1)
    rig.new_group(1, "twin")
    rig.lose_controllers()
    controller = rig.controller()
    controller.records.store.before(NEXT_CHANGE_KEY, partial(trio.sleep, 0.3))
    job = await rig.begin(Rebuild(controller, peers(1), {}, (), rig.solo).run, b"", 0, wait_s=0.1)
    with pytest.raises(Refused, match="has shown that it belongs"):
        await controller.directory.report(1, {"server-1-0": "twin"})
    assert (await job.end(), await controller.directory.addresses(1)) == (1 + CONFIG_NUMBER_MARGIN, peers(1)[1])


@on_fakes
async def test_no_report_comes_between_the_addresses_of_a_recovery_and_its_post(rig):
    controller = await rig.cluster(1)
    await give_up(controller, 1)
    rig[2].before(Method.PEER_UPGRADE, partial(trio.sleep, 0.3))
    rig.new_group(2, "twin")
    await recovery(rig, controller, order(1, to=[2]))
    with pytest.raises(Refused, match="has shown that it belongs"):
        await controller.directory.report(2, {"server-2-0": "twin"})
    assert 2 in (await controller.read_state()).running.config.groups
    assert await controller.directory.addresses(2) == peers(2)[2]


@on_fakes
async def test_no_change_needs_a_retired_group_or_uses_its_number_again(rig):
    controller = await rig.cluster(1, 2, 3)
    await give_up(controller, 3, 4)
    for change in (partial(controller.move, 0, 3), partial(controller.leave, [3])):
        with pytest.raises(Refused, match="needs group 3, which is lost"):
            await change()
    with pytest.raises(Refused, match="its number is not used again"):
        await controller.join(at(4))
    assert await controller.move(0, 2) == 2


@pytest.mark.parametrize(("gid", "cancelled"), [(1, True), (2, True), (3, False)])
@on_fakes
async def test_retiring_a_group_cancels_only_a_change_that_needs_it(rig, gid, cancelled):
    controller = await rig.cluster(1, 2, 3)
    await rig.post((await rig.config()).move(0, 2))
    await give_up(controller, gid)
    assert (await controller.status()).cancelled == cancelled
    rig[gid].asked.clear()
    await controller.init_controller()
    assert ((await rig.config()).shards[0], rig[gid].asked) == (1 if cancelled else 2, [])
    assert await controller.cleaner.clean()


@on_fakes
async def test_a_change_whose_group_is_retired_just_before_its_post_is_cancelled(rig):
    controller = await rig.cluster(1, 2)
    controller.records.store.before(NEXT_CHANGE_KEY, partial(give_up, rig.controller(), 2))
    with pytest.raises(Refused, match="change 2 was cancelled"):
        await controller.move(0, 2)


@pytest.mark.parametrize(
    ("step", "arrived", "owner", "skips"),
    [(Freeze, [], 1, False), (Install, [], 1, True), (Install, [(0, 2)], 2, False)],
)
@on_fakes
async def test_a_shard_that_a_retired_target_may_have_served_goes_back_with_higher_versions(
    rig, step, arrived, owner, skips
):
    controller = await interrupted_move(rig, step, 1, 2)
    await give_up(controller, 2, arrived=arrived)
    await controller.init_controller()
    floors = [(counter_base_of_config(2), 0)] * len(rig[1].got(Keep)) if skips else []
    assert ((await rig.config()).shards[0], rig[1].got(RaiseFloor), bool(floors)) == (owner, floors, skips)


@on_fakes
async def test_versions_are_not_raised_while_the_target_may_answer_or_if_the_source_is_retired_too(rig):
    controller = await interrupted_move(rig, Install, 1, 2)
    rig[2].down = True
    await controller.cancel(CancelMode.ACCEPT_LOSS)
    job = await rig.begin(controller.init_controller)
    await job.kill()
    await give_up(controller, 1, 2)
    await controller.cancel(CancelMode.YES)
    await controller.init_controller()
    assert not rig[1].got(RaiseFloor)


@pytest.mark.parametrize("trouble", [NO, silence])
@on_fakes
async def test_such_a_shard_stays_frozen_until_its_source_has_raised_the_versions(rig, trouble):
    controller = await interrupted_move(rig, Install, 1, 2)
    await give_up(controller, 2)
    rig[1].before(RaiseFloor, trouble, trouble, trouble)
    await controller.init_controller()
    assert (rig[1].shards("frozen"), rig[1].got(Keep)) == ([0], [])
    assert await rig.controller().cleaner.clean()
    assert rig[1].shards() == [0, 2]


@on_fakes
async def test_a_rebuild_does_not_forget_the_floor_of_an_accepted_loss(rig):
    controller, key, lost = await accepted_loss(rig)
    rig[1].down = True
    await controller.init_controller()
    rig[2].down = False
    await controller.cleaner.clean()
    assert rig[2].got(Revoke)
    rig.lose_controllers()
    rig[1].down = False
    await rebuild(rig, 1, 2)
    await rig.controller().cleaner.clean()
    assert next_version(rig[1], key) > lost


async def accepted_loss(rig):
    """Cancel a move whose target has accepted a write, and is down. Return the controller, the key and its version."""
    controller = await interrupted_move(rig, Install, 1, 2)
    (key,) = rig[2].fill(0)
    _, version = rig[2].box.do(Put(key, b"lost"))
    rig[2].down = True
    await controller.cancel(CancelMode.ACCEPT_LOSS)
    return controller, key, version


def next_version(group, key):
    code, version = group.box.do(Put(key, b"new"))
    assert code == Code.OK
    return version


@pytest.mark.parametrize("is_retired", [False, True])
@pytest.mark.parametrize("trouble", ["none", "is down", "has empty disks", "gets its disks back after the floor"])
@on_fakes
async def test_an_accepted_loss_gives_out_no_version_twice(rig, trouble, is_retired):
    controller, key, lost_version = await accepted_loss(rig)
    disks, rig[1].down = rig[1].box, trouble == "is down"
    if "disks" in trouble:
        rig[1].wipe()
    if "back" in trouble:
        rig[1].after(RaiseFloor, lambda: setattr(rig[1], "box", disks))
    if is_retired:
        await give_up(controller, 2)
    await controller.init_controller()
    rig[1].box, rig[1].down = disks, False
    await rig.controller().cleaner.clean()
    assert next_version(rig[1], key) > lost_version


@pytest.mark.parametrize("is_revoked", [False, True])
@on_fakes
async def test_the_next_leader_raises_the_versions_although_the_target_answers_it(rig, is_revoked):
    controller, key, lost_version = await accepted_loss(rig)
    controller.records.store.after(config_key(2), trio.sleep_forever)
    await (await rig.begin(controller.init_controller, wait_s=7)).kill()
    rig[2].down = False
    if is_revoked:
        rig[2].box.do(Revoke(0, 2))
    versions = []
    rig[1].after(Keep, lambda: versions.append(next_version(rig[1], key)))
    await rig.controller().init_controller()
    assert versions[0] > lost_version


@on_fakes
async def test_the_copy_of_a_source_does_not_look_newer_if_the_target_keeps_the_shard_after_all(rig):
    controller, _, _ = await accepted_loss(rig)
    controller.records.store.before(config_key(2), trio.sleep_forever)
    await (await rig.begin(controller.init_controller, wait_s=7)).kill()
    rig[1].down, rig[2].down = True, False
    await rig.controller().init_controller()
    rig[1].down = False
    old, new = [(await fetch_shard_listing(rig.group_of(gid))).shards[0] for gid in (1, 2)]
    assert (await rig.config()).shards[0] == 2 and old.changes < new.changes


@on_fakes
async def test_an_old_leader_does_not_copy_the_floor_to_the_target(rig):
    controller = await rig.cluster(1, 2)
    rig[2].before(Install, trio.sleep_forever)
    await (await rig.begin(controller.move, 0, 2)).kill()
    is_raised = trio.Event()
    rig[1].before(Freeze, is_raised.wait)
    await rig.begin(rig.controller().init_controller)
    rig[2].down = True
    await controller.cancel(CancelMode.ACCEPT_LOSS)

    async def let_the_old_leader_run():
        rig[2].down = False
        is_raised.set()
        await trio.sleep(0.5)

    rig[1].after(RaiseFloor, let_the_old_leader_run)
    await controller.init_controller()
    assert not any(install.summary.floor for install in rig[2].got(Install))


@on_fakes
async def test_a_silent_source_holds_up_neither_an_accepted_loss_nor_another_source(rig):
    rig.shards = 6
    controller = await rig.cluster(1, 3)
    rig[2].after(Install, trio.sleep_forever, trio.sleep_forever)
    await (await rig.begin(controller.join, at(2))).kill()
    assert rig[1].shards("frozen") and rig[3].shards("frozen")
    rig[1].down = rig[2].down = True
    await controller.cancel(CancelMode.ACCEPT_LOSS)
    await controller.init_controller()
    assert (await rig.config()).num == 2 and not rig[3].shards("frozen")


@on_fakes
async def test_an_accepted_loss_needs_no_floor_from_a_source_that_is_given_up_later(rig):
    controller, _, _ = await accepted_loss(rig)
    rig[1].down = True
    await controller.init_controller()
    await give_up(controller, 1, 2)
    assert await controller.cleaner.clean()


@pytest.mark.parametrize("level", range(1, HIGHEST_LEVEL + 1))
@on_fakes
async def test_an_accepted_loss_ends_at_each_level(rig, level):
    rig.solo.level = level
    controller, key, lost_version = await accepted_loss(rig)
    await controller.init_controller()
    assert await rig.owners() == (1, 2, 1, 2)
    assert next_version(rig[1], key) > lost_version or level < features.VERSION_FLOORS


@pytest.mark.parametrize("step", [Freeze, Install])
@on_fakes
async def test_an_accepted_loss_raises_no_versions_if_nothing_can_be_lost(rig, step):
    controller = await interrupted_move(rig, step, 1, 2)
    rig[2].down = step is Freeze
    await controller.cancel(CancelMode.ACCEPT_LOSS)
    await controller.init_controller()
    assert (await rig.config()).num == 2 and not rig[1].got(RaiseFloor)


# --- recoveries ------------------------------------------------------------------------------------------------------


@on_fakes
async def test_a_recovery_ends_when_the_targets_serve_all_its_shards(rig):
    controller = await rig.cluster(1, 2)
    await give_up(controller, 2, request=asked(b"r", 2))
    rig[3].box.level = HIGHEST_LEVEL - 1
    job = await recovery(rig, controller, order(2, to=[3, 4]))
    assert [(one.num, one.done) for one in await recorded_recoveries(controller)] == [(2, False)]
    await install(controller, 1)
    rig[4].before(Method.STATUS, silence, NO)
    await trio.sleep(1)
    assert [(one.shard, one.step, one.gid) for one in (await controller.status()).steps] == [(3, "recover", 4)]
    await install(controller, 3)
    assert (await job.end(1), await rig.owners()) == (2, (1, 3, 1, 4))
    assert [(one.num, one.done) for one in await recorded_recoveries(controller)] == [(2, True)]
    assert not rig[1].got(ListShards)
    assert await controller.move(0, 3) == 3
    assert [await recover_groups(controller, order(2), request, HIGHEST_LEVEL) for request in (b"r", b"other")] == [
        2,
        3,
    ]


@on_fakes
async def test_a_recovery_that_another_controller_cancels_keeps_what_is_installed(rig):
    controller = await rig.cluster(1, 2)
    await give_up(controller, 2)
    job = await recovery(rig, controller, order(2))
    await install(controller, 1)
    await rig.controller().cancel()
    with pytest.raises(Refused, match="no recovery runs"):
        await install(controller, 3)
    assert "cancelled" in str(await job.end(1))
    assert ((await rig.config()).shards, (await controller.status()).steps) == ((1, 1, 1, 2), ())


@on_fakes
async def test_a_cancelled_recovery_leaves_a_shard_with_the_member_that_serves_it_already(rig):
    controller = await frozen_copy_of_a_lost_shard(rig)
    job = await recovery(rig, controller, order(2, held={0: 1}))
    await controller.cancel()
    assert "cancelled" in str(await job.end())
    assert ((await rig.config()).shards, rig[1].rows(0)) == ((1, 2, 1, 2), 1)


@on_fakes
async def test_only_the_copies_of_the_running_recovery_are_passed_on(rig):
    controller = await rig.cluster(1, 2)
    await give_up(controller, 2)

    async def passed(command, gid=1):
        try:
            return (await forward_command_to_group(controller, gid, encode_command(command)))[0] == Code.OK
        except Refused:
            return False

    probe = InstallChunk(1, 2, b"", b"")
    assert await passed(ListShards()) and not await passed(probe)
    await recovery(rig, controller, order(2))
    assert await passed(probe) and not await passed(probe, 3)
    for command in (DeleteShard(1, 2), probe._replace(num=3)):
        assert not await passed(command)
    rig[1].before(InstallChunk, silence)
    with pytest.raises(Maybe):
        await passed(probe)


@on_fakes
async def test_the_copies_of_a_usual_change_are_not_passed_on(rig):
    controller = await rig.cluster(1, 2)
    await rig.post((await rig.config()).move(0, 2), installs=frozenset([0]))
    with pytest.raises(Refused, match="no recovery runs"):
        await install(controller, 0)


@pytest.mark.parametrize(
    ("retired", "wanted", "why"),
    [
        ([2], order(1), "takes shards from retired groups"),
        ([2, 3], order(2, to=[3]), "takes shards from retired groups"),
        ([1, 2], order(2), "no group is left"),
        ([2], order(2, highest=MAX_CONFIG_NUM), "number must be"),
        ([2], order(2, held={1: 1}), "group 1 no longer has shard 1"),
    ],
)
@on_fakes
async def test_a_recovery_that_cannot_work_is_refused_for_good_and_posts_nothing(rig, retired, wanted, why):
    controller = await rig.cluster(1, 2)
    await give_up(controller, *retired)
    for again in (wanted, order(7)):
        with pytest.raises(Refused, match=why):
            await recover_groups(controller, again, b"r", HIGHEST_LEVEL)
    assert (await controller.status()).next == 1


@pytest.mark.parametrize(("highest", "num"), [(1, 2), (2, 2 + CONFIG_NUMBER_MARGIN)])
@on_fakes
async def test_a_recovery_skips_numbers_only_if_a_copy_has_seen_a_later_change(rig, highest, num):
    controller = await rig.cluster(1, 2, 3)
    await give_up(controller, 2)
    rig[1].down = True  # it gets no shard
    await recovery(rig, controller, order(2, to=[3], highest=highest)._replace(new_groups={3: {"server-3-0": "old"}}))
    assert (await controller.status()).next == num
    assert await controller.directory.addresses(3) == peers(3)[3]


async def frozen_copy_of_a_lost_shard(rig):
    """Group 2 has got shard 0 and is retired. Group 1 has not deleted its copy yet."""
    controller = await rig.cluster(1, 2)
    rig[1].fill(0)
    rig[1].before(DeleteShard, silence)
    await controller.move(0, 2)
    await give_up(controller, 2)
    return controller


@on_fakes
async def test_a_member_serves_its_frozen_copy_again_with_higher_versions_and_is_not_told_to_delete_it(rig):
    controller = await frozen_copy_of_a_lost_shard(rig)
    job = await recovery(rig, controller, order(2, to=[1, 3], held={0: 1}))
    assert (await controller.cleaner.read_cleanup())[0].tasks == set()
    await install(controller, 1, 3)
    assert (await job.end(), await rig.owners(), rig[1].rows(0)) == (3, (1, 3, 1, 1), 1)
    assert rig[1].got(RaiseFloor) == [(counter_base_of_config(3), 0)]


@pytest.mark.parametrize(
    ("call", "trouble", "why"),
    [
        (Keep, NO, "does not keep shard 0"),
        (RaiseFloor, NO, "does not raise the versions"),
        (ListShards, NO, "does not list its shards"),
        (ListShards, silence, "does not answer"),
        (ListShards, None, "no longer has shard 0"),
    ],
)
@on_fakes
async def test_a_recovery_is_refused_if_the_member_cannot_serve_that_copy(rig, call, trouble, why):
    controller = await frozen_copy_of_a_lost_shard(rig)
    rig[1].before(call, trouble or (lambda: rig[1].box.do(DeleteShard(0, 2)) and None))
    with pytest.raises(Refused, match=why):
        await recover_groups(controller, order(2, held={0: 1}), b"r", HIGHEST_LEVEL)
    assert (await controller.status()).next == 2


@on_fakes
async def test_the_first_request_for_a_group_excludes_others_until_it_is_cancelled(rig):
    controller = await rig.cluster(1, 2, 3)
    first, other = asked(b"a", 2), asked(b"b", 2, empty=False)
    for request in (first, first._replace(id=b"same"), asked(b"c", 3)):
        await give_up(controller, *request.lost, request=request)
    assert [one.id for one in rig.solo.repairs().asked] == [b"a", b"c"]
    with pytest.raises(Refused, match="recovery of group 2 from --empty is unfinished"):
        await give_up(controller, 2, request=other)
    with pytest.raises(Refused, match="another request came first"):
        await recover_groups(controller, order(2), b"", HIGHEST_LEVEL)
    controller.records.store.before("request/61", partial(trio.sleep, 1))
    refusing = await rig.begin(controller.records.refuse, b"a", "it was cancelled")
    with pytest.raises(Maybe, match="being cancelled"):
        await recover_groups(controller, order(2), b"a", HIGHEST_LEVEL)
    await refusing.end()
    for again in (
        partial(give_up, controller, 2, request=first),
        partial(recover_groups, controller, order(2), b"a", HIGHEST_LEVEL),
    ):
        with pytest.raises(Refused, match="it was cancelled"):
            await again()
    await give_up(controller, 2, request=other)
    job = await recovery(rig, controller, order(2), b"b")
    await install(controller, 1)
    await job.end()
    with pytest.raises(Refused, match="is done"):
        await give_up(controller, 2, request=asked(b"d", 2))


# --- rebuilds --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("step", "owner"), [(Freeze, 1), (Install, 2)])
@on_fakes
async def test_a_rebuild_finds_the_target_of_a_move_through_its_source_and_stops_the_old_controllers(rig, step, owner):
    old = await interrupted_move(rig, step, 1, 2)
    rig.lose_controllers()
    assert [await rebuild(rig, 1, request=request) for request in (b"r", b"r")] == [2 + CONFIG_NUMBER_MARGIN] * 2
    assert (await rig.owners(), rig[owner].rows(0), rig[1].shards("frozen")) == ((owner, 2, 1, 2), 1, [])
    assert ("the move of shard 0 is undone" in rig.solo.repairs().made[0].text) == (owner == 1)
    assert "rebuilt" in str(await (await rig.begin(old.init_controller)).end())


@on_fakes
async def test_a_rebuild_decides_by_the_survey_that_has_fenced_the_old_controllers(rig):
    old = await rig.cluster(1, 2)
    rig[1].fill(0)
    rig.lose_controllers()
    controller = rig.controller()
    controller.records.store.before(REPAIRS_KEY, partial(old.move, 0, 2))  # between the two surveys
    await Rebuild(controller, peers(1, 2), {}, (), rig.solo).run(b"", 0)
    assert (await rig.owners(), rig[2].rows(0)) == ((2, 2, 1, 2), 1)


@on_fakes
async def test_a_rebuild_is_for_empty_controllers_or_comes_right_after_another(rig):
    controller = await rig.cluster(1, 2)
    await give_up(controller, 7)
    with pytest.raises(Refused, match="a rebuild is for empty ones"):
        await rebuild(rig, 1, 2)
    rig.lose_controllers()
    assert [await rebuild(rig, 1, 2, 3) for _ in range(2)] == [1 + CONFIG_NUMBER_MARGIN, 1 + 2 * CONFIG_NUMBER_MARGIN]
    assert rig.solo.repairs().made[0].text == "rebuilt from groups 1, 2, 3; without shards, and so no member: group 3"
    await rig.controller().move(0, 2)
    with pytest.raises(Refused, match="a rebuild is for empty ones"):
        await rebuild(rig, 1, 2)


@on_fakes
async def test_a_rebuild_does_not_replace_an_unfinished_restore(rig):
    await rig.controller().records.store.put(RESTORE_IN_PROGRESS_KEY, pack_restore_in_progress("a backup", [1]), 0)
    with pytest.raises(Refused, match="restore of this cluster is not finished"):
        await rebuild(rig, 1)


@on_fakes
async def test_a_rebuild_takes_the_level_of_the_groups_that_have_had_shards(rig):
    rig.solo.level = HIGHEST_LEVEL - 1
    await rig.cluster(1)
    rig[2].box.level = HIGHEST_LEVEL
    rig.solo.level = features.CONTROLLER_REBUILDS - 1
    rig.lose_controllers()
    with pytest.raises(Refused, match="a rebuild needs level"):
        await rebuild(rig, 1, 2)
    rig.solo.level = features.CONTROLLER_REBUILDS
    rig[3].box.level = 1
    await rebuild(rig, 1, 2, 3)
    assert rig.solo.level == rig[3].box.level == HIGHEST_LEVEL - 1


@pytest.mark.parametrize("comes", ["during the survey", "after it", "never"])
@on_fakes
async def test_a_rebuild_waits_a_while_for_a_group_that_nobody_has_named(rig, comes):
    await rig.cluster(1, 2)
    rig.lose_controllers()
    heard = {}
    if comes == "during the survey":
        rig[1].after(ListShards, partial(heard.update, peers(2)))
    job = await rig.begin(
        partial(rebuild, rig, 1, heard=heard), wait_s=0.05 if "during" in comes else WAIT_FOR_MORE_GROUPS_S - 1
    )
    if comes == "after it":
        heard.update(peers(2))
    result = await job.end(0.01 if "during" in comes else 2)
    assert "has shards 1, 3: start the group" in str(result) if comes == "never" else result == 1 + CONFIG_NUMBER_MARGIN


def denied():
    raise Unavailable("the token is not accepted") from Denied("denied")


@pytest.mark.parametrize(
    ("trouble", "why"), [(silence, "no answer from group 2"), (NO, "does not list its shards"), (denied, "token")]
)
@on_fakes
async def test_a_group_that_does_not_list_its_shards_stops_a_rebuild_before_anything_has_changed(rig, trouble, why):
    old = await rig.cluster(1, 2)
    rig.lose_controllers()
    rig[2].before(ListShards, trouble)
    with pytest.raises(Refused, match=why):
        await rebuild(rig, 1, 2)
    assert await old.move(0, 2) == 2


@pytest.mark.parametrize("late", [False, True])
@on_fakes
async def test_a_group_that_answers_with_shards_is_not_left_out(rig, late):
    await rig.cluster(1, 2)
    rig.lose_controllers()
    rig[2].before(ListShards, *[silence] * late)
    with pytest.raises(Refused, match="group 2 answers, and has shards"):
        await rebuild(rig, 1, 2, lost=[2])
    assert bool(rig.solo.repairs().epoch) == late


@on_fakes
async def test_a_lost_group_whose_shards_are_all_elsewhere_is_retired_and_not_asked_again(rig):
    await rig.cluster(1)
    rig.lose_controllers()
    await rebuild(rig, 1, 2, lost=[2])
    assert rig.solo.repairs().retired == {2}
    assert (
        rig.solo.repairs()
        .made[0]
        .text.endswith("lost: group 2; no shard is missing, so what is lost is given up forever")
    )
    rig[2].down = True
    assert await rebuild(rig, 1, 2) == 1 + 2 * CONFIG_NUMBER_MARGIN


@on_fakes
async def test_groups_that_are_left_out_wait_for_another_rebuild_or_one_recovery_of_all(rig):
    await rig.cluster(1, 2, 3, 4)
    rig.lose_controllers()
    await rebuild(rig, 1, 2, lost=[3, 4])
    assert rig.solo.repairs().made[0].text.endswith("lost: groups 3, 4; left for a recovery: shards 2, 3")
    controller = rig.controller()
    with pytest.raises(Refused, match="run `shardkv recover 3 4`"):
        await give_up(controller, 3)
    with pytest.raises(Refused, match=r"needs group [34], which is lost"):
        await controller.leave([4])
    require_all_or_no_left_out_groups([3, 4], await rig.config(), rig.solo.repairs())
    await controller.move(0, 2)
    await give_up(controller, 1)
    await rebuild(rig, 2, 3, 4)
    assert (await rig.config()).shards == (2, 2, 3, 4)


@on_fakes
async def test_a_frozen_copy_of_a_lost_shard_is_kept_until_a_recovery_has_brought_a_later_one(rig):
    await interrupted_move(rig, Install, 1, 2)
    rig.lose_controllers()
    await rebuild(rig, 1, lost=[2])
    controller = rig.controller()
    assert await controller.cleaner.clean()
    assert rig[1].shards("frozen") == [0]
    await give_up(controller, 2)
    job = await recovery(rig, controller, order(2, to=[3], highest=2))
    await install(controller, 0, 1, 3)
    assert await job.end() == 3 + CONFIG_NUMBER_MARGIN
    assert (await controller.cleaner.read_cleanup())[0].tasks == {CleanupTask(1, 0, 2)}


def serving(num, brought_by):
    return ListedShard(State.SERVING, num, brought_by, None, 0)


def frozen(num, to, brought_by=1):
    return ListedShard(State.FROZEN, num, brought_by, to, 0)


def deleted(num, to=None, brought_by=0):
    return ListedShard(State.DELETED, num, brought_by, to, 0)


@pytest.mark.parametrize(
    ("records", "lost", "owner"),
    [
        ([frozen(5, 0)], [], 1),
        ([deleted(5, 0, 1)], [], 0),
        ([deleted(5, 0, 1)], [9], 9),
        ([deleted(5, 2, 1), None], [], None),
        ([None], [], None),
        ([frozen(5, 2), None], [], None),
        ([frozen(5, 2), deleted(5)], [9], 1),
        ([frozen(5, 2), deleted(4)], [], None),
        ([frozen(5, 2), deleted(6)], [], 1),
        ([frozen(5, 2), deleted(6)], [9], 9),
        ([frozen(5, 2), deleted(6, 3, 5), None], [], None),
        ([frozen(5, 2), deleted(6, 3, 4), None], [], 1),
        ([frozen(5, 2), deleted(6, 8, 4)], [], None),
        ([frozen(5, 2), deleted(6), deleted(5, 8, 4)], [], 1),
        ([frozen(5, 8), deleted(6, 9)], [9], None),
        ([frozen(5, 9)], [8, 9], 9),
        ([serving(5, 5), serving(5, 1)], [], 2),
        ([frozen(5, 2), serving(5, 5)], [], 2),
    ],
)
def test_a_frozen_or_deleted_shard_gets_an_owner_only_if_no_later_copy_can_exist(records, lost, owner):
    addresses = {gid: (f"at-{gid}",) for gid in range(1, 10)}
    found = {gid: ShardListing(0, {0: one} if one else {}, addresses) for gid, one in enumerate(records, 1)}
    if owner is None:
        with pytest.raises(OwnerUnknown):
            decide_owners(1, found, lost)
    else:
        assert decide_owners(1, found, lost).owners == [owner]
