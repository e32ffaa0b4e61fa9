"""What a change does with a group that is silent, full, emptied, behind, or that answers what it should not."""

from functools import partial

import pytest
import trio

from shardkv.config import ShardConfig
from shardkv.ctrler.attempt import MAX_CONCURRENT_MOVES
from shardkv.ctrler.cleanup import CLEANUP_TASK_TIMEOUT_S, MAX_CONCURRENT_DELETES
from shardkv.ctrler.config_store import CLEANUP_KEY, NEXT_CHANGE_KEY, CancelMode, CleanupTask
from shardkv.ctrler.move_calls import NO_SPACE_RETRY_S, NOT_YET_FROZEN_RETRY_S, SILENT_TARGET_TIMEOUT_S
from shardkv.ctrler.move_types import UnexpectedReply
from shardkv.ctrler.moves import TARGET_WAIT_AFTER_LOSSY_CANCEL_S
from shardkv.ctrler.shard_sizes import SIZE_CACHE_TTL_S, ShardSizes
from shardkv.errors import KvError, Refused
from shardkv.raftlog import features
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.wire.codes import Code, error
from shardkv.wire.protocol import DeleteShard, Freeze, Install, InstallChunk, Keep, LiveChunk, Method, Note
from shardkv.wire.shard_copy import EMPTY_SUMMARY, encode_entries
from tests.ctrler.fakes import at, on_fakes, silence

pytestmark = pytest.mark.virtual

NO = error(Code.REFUSED, "no")


def stop(group):
    return partial(setattr, group, "down", True)


async def steps(controller):
    return [(one.shard, one.step, one.gid) for one in (await controller.status()).steps]


# --- before the post -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("reply", "why"), [(None, "holds keys"), (NO, "holds keys"), ([0, 7], "another format")])
@on_fakes
async def test_the_last_group_leaves_only_if_it_shows_that_it_is_empty(rig, reply, why):
    controller = await rig.cluster(1)
    if reply is None:
        rig[1].fill(3)
    rig[1].before(Method.STATUS, reply)
    with pytest.raises(KvError, match=why):
        await controller.leave([1])
    assert (await controller.status()).next == 1


@on_fakes
async def test_a_key_that_comes_after_that_look_keeps_all_shards_at_the_last_group(rig):
    controller = await rig.cluster(1)
    controller.records.store.after(NEXT_CHANGE_KEY, partial(rig[1].fill, 2))
    with pytest.raises(Refused, match=r"groups \[1\] still hold keys"):
        await controller.leave([1])
    assert await rig.owners() == (1, 1, 1, 1)


@pytest.mark.parametrize(("reply", "why"), [(NO, "level 8: no"), ([12, "?"], r"level 8: \?"), ([99], "format")])
@on_fakes
async def test_a_group_that_does_not_take_the_level_does_not_join(rig, reply, why):
    rig.solo.level = 8
    controller = await rig.cluster(1)
    rig[2].box.level = 7
    rig[2].before(Method.PEER_UPGRADE, reply)
    with pytest.raises(Refused, match=why):
        await controller.join(at(2))
    assert await controller.join(at(2)) == 2


@on_fakes
async def test_a_group_of_the_same_level_is_not_raised(rig):
    await rig.cluster(1)
    assert Method.PEER_UPGRADE not in rig[1].asked


@pytest.mark.parametrize("silent", [0, 1])
@on_fakes
async def test_the_first_change_installs_nothing_while_a_group_is_silent_or_if_it_has_a_past(rig, silent):
    controller = rig.controller(used_groups=())
    rig[2].box.do(Install(0, 5, EMPTY_SUMMARY))
    rig[2].down = bool(silent)
    join = await rig.begin(controller.join, at(1, 2), wait_s=12)
    if silent:
        assert await steps(controller) == [(1, "probe", 2)]
        rig[2].down = False
    assert "group 2 has had shards" in str(await join.end())
    status = await controller.status()
    assert (status.next, status.steps, "has had shards" in status.trouble) == (silent, (), silent)
    assert not rig[1].shards()


@on_fakes
async def test_the_first_change_creates_no_shard_while_a_copy_from_a_folder_is_unfinished(rig):
    """`up --from` has sent one page to group 2. Run again, it would skip each shard that is served."""
    controller = rig.controller(used_groups=())
    rig[2].box.do(InstallChunk(1, 1, b"", b""))
    rig[2].box.do(InstallChunk(3, 1, b"", encode_entries([(b"\0a", bytes(7) + b"\1")])))
    join = await rig.begin(controller.join, at(1, 2))
    assert (rig[1].shards(), rig[2].shards()) == ([], [])
    assert "group 2 has a part of a copy: if `shardkv up --from FOLDER`" in str(await join.end())
    rig[2].box.do(Install(3, 1, EMPTY_SUMMARY))  # drops the rows: a copy that is only probed holds nothing up
    await controller.init_controller()
    assert await rig.owners() == (1, 2, 1, 2)


@pytest.mark.parametrize("silent", [0, 1])
@on_fakes
async def test_a_join_during_a_copy_from_a_folder_is_told_to_let_the_copy_finish(rig, silent):
    """`up --from` has installed one of the two shards of group 2. A rebuild would publish a cluster without the
    others."""
    rig[2].box.do(Install(1, 1, EMPTY_SUMMARY))
    rig[2].down = bool(silent)
    join = await rig.begin(rig.controller(used_groups=()).join, at(1, 2), wait_s=12)
    rig[2].down = False
    assert "if `shardkv up --from FOLDER` is filling this cluster, let it finish" in str(await join.end())


@on_fakes
async def test_the_own_shards_of_an_interrupted_first_change_are_no_past(rig):
    rig[1].before(Install, trio.sleep_forever)
    await (await rig.begin(rig.controller(used_groups=()).join, at(1))).kill()
    assert len(rig[1].shards()) == 3
    await rig.controller(used_groups=[1]).init_controller()
    assert await rig.owners() == (1, 1, 1, 1)


# --- silence ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("gid", "call", "step"),
    [
        (2, InstallChunk, "probe"),
        (1, Method.TICK, "freeze"),
        (1, Freeze, "freeze"),
        (1, Method.READ_SHARD, "read"),
        (2, Install, "install"),
    ],
)
@on_fakes
async def test_the_status_names_the_silent_group_and_the_change_goes_on_when_it_is_back(rig, gid, call, step):
    controller = await rig.cluster(1, 2)
    rig[1].fill(0)
    rig[gid].before(call, stop(rig[gid]))
    move = await rig.begin(controller.move, 0, 2)
    assert (await steps(controller), (await controller.status()).trouble) == ([(0, step, gid)], "")
    await trio.sleep(2 * SILENT_TARGET_TIMEOUT_S)
    assert ("--accept-loss" in (await controller.status()).trouble) == (step == "install")
    rig[gid].down = False
    assert await move.end() == 2
    assert (await steps(controller), rig[2].rows(0)) == ([], 1)


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("why", ["did not answer", "had no space"])
@on_fakes
async def test_a_copy_that_has_begun_is_cancelled_if_its_target_takes_nothing_for_long(rig, monkeypatch, why, live):
    monkeypatch.setattr("shardkv.ctrler.move_calls.NO_SPACE_RETRY_S", 2.0)
    controller = await rig.cluster(1, 2, page_bytes=1000, cleans=False)
    rig[1].fill(0, 3, 900 if live else 1)
    troubles = [stop(rig[2])] if why == "did not answer" else [error(Code.NO_SPACE)] * 11
    rig[2].before(LiveChunk, *troubles) if live else rig[2].before(InstallChunk, None, *troubles)
    move = await rig.begin(controller.move, 0, 2, wait_s=SILENT_TARGET_TIMEOUT_S - 1)
    assert move.result is None
    assert rig[1].shards("frozen") == ([] if live else [0])
    assert str(await move.end(5)) == f"change 2 was cancelled: group 2 {why} while it was sent shard 0"
    assert await rig.owners() == (1, 2, 1, 2)


@on_fakes
async def test_a_full_target_is_shown_and_asked_again_after_a_pause(rig):
    controller = await rig.cluster(1, 2)
    rig[2].before(InstallChunk, error(Code.NO_SPACE))
    move = await rig.begin(controller.move, 0, 2, wait_s=NO_SPACE_RETRY_S / 2)
    assert await steps(controller) == [(0, "probe, no space", 2)]
    assert await move.end(NO_SPACE_RETRY_S) == 2


@pytest.mark.parametrize("sent", [False, True])
@on_fakes
async def test_the_next_controller_gives_a_frozen_shard_back_only_if_no_install_was_sent(rig, sent):
    first, second = await rig.cluster(1, 2), rig.controller()
    rig[2].after(Install, trio.sleep_forever) if sent else rig[1].after(Freeze, trio.sleep_forever)
    await (await rig.begin(first.move, 0, 2)).kill()
    rig[2].down = True
    await rig.begin(second.init_controller, wait_s=2 * SILENT_TARGET_TIMEOUT_S)
    status = await second.status()
    assert (status.current, status.cancelled, rig[1].shards()) == ((1, False, [2]) if sent else (2, False, [0, 2]))


@on_fakes
async def test_a_controller_says_so_if_only_its_predecessor_knew_why_a_change_was_given_up(rig):
    controller = await rig.cluster(1, 2)
    await rig.post((await rig.config()).move(0, 2), request=b"r", cancelled=CancelMode.SILENCE)
    with pytest.raises(Refused, match="only the previous leading controller knew why"):
        await controller.move(0, 2, b"r")


@on_fakes
async def test_an_accepted_loss_waits_once_for_a_target_and_revokes_its_shards_when_it_is_back(rig):
    rig.shards = 2 * MAX_CONCURRENT_MOVES + 2
    controller = await rig.cluster(1, cleans=False)
    await controller.directory.report(2, {"server-2-0": "at-2"})
    second = (await rig.config()).join({2: ["server-2-0"]})
    await rig.post(second, installs=frozenset(second.shards_of(2)), cancelled=CancelMode.ACCEPT_LOSS)
    rig[2].box.do(Install(second.shards_of(2)[0], 2, EMPTY_SUMMARY))
    rig[2].down = True
    with trio.fail_after(TARGET_WAIT_AFTER_LOSSY_CANCEL_S + 1):
        await controller.init_controller()
    rig[2].down = False
    assert await controller.cleaner.clean()
    assert (set(await rig.owners()), rig[2].shards()) == ({1}, [])


@pytest.mark.parametrize("gid", [1, 2])
@on_fakes
async def test_a_change_follows_a_group_to_its_new_address(rig, gid):
    controller = await rig.cluster(1, 2)
    rig[gid].addresses = ["new"]
    move = await rig.begin(controller.move, 0, 2)
    await controller.directory.report(gid, {f"server-{gid}-0": "new"})
    assert await move.end(2) == 2


# --- wrong answers ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("gid", "call", "step"), [(2, InstallChunk, "probe"), (1, Freeze, "freeze"), (1, Method.READ_SHARD, "read")]
)
@on_fakes
async def test_a_refusal_that_no_cleanup_cures_is_shown_until_the_next_attempt(rig, gid, call, step):
    controller = await rig.cluster(1, 2)
    rig[1].fill(0)
    rig[gid].before(call, NO, NO)
    with pytest.raises(UnexpectedReply, match=f"change 2, shard 0, {step}: group {gid} answered REFUSED: no$"):
        await controller.move(0, 2)
    assert "REFUSED: no" in (await controller.status()).trouble
    await controller.init_controller()
    assert ((await controller.status()).trouble, rig[2].rows(0)) == ("", 1)


@pytest.mark.parametrize("call", [DeleteShard, Keep])
@on_fakes
async def test_a_cancelled_change_does_not_end_while_a_group_refuses_its_part(rig, call):
    controller = await rig.cluster(1, 2)
    await rig.post((await rig.config()).move(0, 2), installs=frozenset([0]), cancelled=CancelMode.YES)
    rig[1 if call is Keep else 2].before(call, NO, NO)
    with pytest.raises(UnexpectedReply, match="REFUSED: no"):
        await controller.init_controller()
    assert (await rig.config()).num == 1


@on_fakes
async def test_an_accepted_loss_ends_the_change_although_the_source_refuses_to_keep(rig):
    controller = await rig.cluster(1, 2)
    await rig.post((await rig.config()).move(0, 2), cancelled=CancelMode.ACCEPT_LOSS)
    rig[1].before(Keep, NO, NO, NO)
    await controller.init_controller()
    assert (await controller.cleaner.read_cleanup())[0] == (2, {CleanupTask(1, 0, 2, keep=True)})


@on_fakes
async def test_a_target_that_knows_no_identities_is_asked_again_to_withdraw(rig):
    controller = await rig.cluster(1, 2)
    await rig.post((await rig.config()).move(0, 2), installs=frozenset([0]), cancelled=CancelMode.YES)
    rig[2].before(DeleteShard, *[error(Code.BAD_REQUEST, "unknown command 32")] * 25)
    job = await rig.begin(controller.init_controller, wait_s=SILENT_TARGET_TIMEOUT_S + 0.5)
    assert job.result is None
    await job.end()
    assert await rig.owners() == (1, 2, 1, 2)


@on_fakes
async def test_a_shard_is_not_unassigned_if_the_answer_to_its_freeze_is_unclear(rig):
    rig.shards = 1
    controller = await rig.cluster(1)
    rig[1].before(Freeze, [0, "what?"], [0, "what?"])
    with pytest.raises(UnexpectedReply, match="another format"):
        await controller.leave([1])
    assert await rig.owners() == (1,)


@on_fakes
async def test_a_source_on_new_disks_cancels_the_change_and_names_the_way_out(rig):
    controller = await rig.cluster(1, 2)
    rig[1].wipe()
    with pytest.raises(Refused, match="group 1 has lost its data; run `shardkv recover 1`"):
        await controller.move(0, 2)
    status = await controller.status()
    assert (status.current, status.trouble, status.left) == (2, "", {1: 1})


@on_fakes
async def test_a_group_that_is_behind_is_raised_and_one_that_refuses_is_named(rig):
    controller = await rig.cluster(1, 2)
    rig[1].box.level = HIGHEST_LEVEL - 1
    rig[1].before(Method.PEER_UPGRADE, NO, NO, partial(trio.sleep, 1))
    with pytest.raises(UnexpectedReply, match="shard 0: group 1 cannot take the cluster's level"):
        await controller.move(0, 2)
    job = await rig.begin(controller.init_controller)
    assert await steps(controller) == [(0, "upgrade", 1)]
    assert (await job.end()).current.num == 2


@pytest.mark.parametrize("level", [features.LEVEL_IN_MOVE_COMMANDS - 1, features.LEVEL_IN_MOVE_COMMANDS])
@on_fakes
async def test_a_command_that_is_not_understood_leads_to_an_upgrade_only_if_it_names_a_level(rig, level):
    rig.solo.level = level
    controller = await rig.cluster(1, 2)
    named = level >= features.LEVEL_IN_MOVE_COMMANDS
    rig[1].before(Freeze, *[error(Code.BAD_REQUEST, "what?")] * (4 if named else 2))
    with pytest.raises(UnexpectedReply, match="`shardkv ctrl cancel` ends the change"):
        await controller.move(0, 2)
    assert (Method.PEER_UPGRADE in rig[1].asked) == named


@on_fakes
async def test_a_peer_that_has_not_applied_the_freeze_is_asked_again_after_a_pause(rig):
    controller = await rig.cluster(1, 2)
    rig[1].fill(0)
    rig[1].before(Method.READ_SHARD, *[error(Code.NOT_YET, 2)] * 5)
    began = trio.current_time()
    assert await controller.move(0, 2) == 2
    assert trio.current_time() - began > 5 * NOT_YET_FROZEN_RETRY_S


@on_fakes
async def test_a_copy_that_is_refused_again_and_again_is_repeated_after_growing_pauses(rig):
    controller = await rig.cluster(1, 2)
    rig[1].fill(0)
    rig[2].before(Install, *[error(Code.REFUSED, "it differs")] * 4)
    move = await rig.begin(controller.move, 0, 2, wait_s=0.5)
    for copies, pause_s in ((2, 1), (3, 2), (4, 0)):
        assert (await controller.status()).trouble == f"shard 0 was copied {copies} times and not installed: it differs"
        await trio.sleep(pause_s)
    await rig.controller().cancel()
    assert "cancelled" in str(await move.end(4))
    assert len(rig.warnings) == (await controller.status()).fallbacks == 1


@on_fakes
async def test_an_empty_shard_does_not_replace_rows_that_were_staged_after_its_probe(rig):
    rig.shards = 1
    controller = rig.controller()
    page = InstallChunk(0, 1, b"", encode_entries([(b"\0k", bytes(7) + b"\1")]))
    rig[1].before(Install, lambda: rig[1].box.do(page) and None)
    join = await rig.begin(controller.join, at(1), wait_s=3.5)
    assert "shard 0 is partly copied" in (await controller.status()).trouble
    assert (len(rig[1].got(Install)), rig[1].shards()) == (1, [])
    await rig.controller().cancel()
    assert "cancelled" in str(await join.end(1))


@on_fakes
async def test_a_cancel_leaves_a_first_shard_where_another_command_has_installed_it(rig):
    rig.shards = 1
    controller = rig.controller()
    rig[1].box.do(InstallChunk(0, 1, b"", encode_entries([(b"\0k", bytes(7) + b"\1")])))
    join = await rig.begin(controller.join, at(1))
    for _ in range(2):  # the first one drops the rows
        rig[1].box.do(Install(0, 1, EMPTY_SUMMARY))
    await controller.cancel()
    assert (await join.end(), await rig.owners()) == (1, (1,))


# --- many shards -----------------------------------------------------------------------------------------------------


@on_fakes
async def test_only_some_shards_move_at_a_time_and_none_begins_after_a_refusal(rig):
    rig.shards = 2 * MAX_CONCURRENT_MOVES + 4
    controller = await rig.cluster(1)
    rig[2].before(InstallChunk, *[trio.sleep_forever] * (MAX_CONCURRENT_MOVES - 1), *[error(Code.STALE, 9)])
    controller.records.store.before_get("config/000000000000002", silence)
    with pytest.raises(KvError):
        await controller.join(at(2))
    assert len(rig[2].got(InstallChunk)) == MAX_CONCURRENT_MOVES
    assert await steps(controller) == []
    await controller.init_controller()
    assert (await rig.owners()).count(2) == MAX_CONCURRENT_MOVES + 2


@on_fakes
async def test_many_empty_shards_share_one_record_and_all_their_groups_work_at_once(rig):
    rig.shards = MAX_CONCURRENT_MOVES + 4
    gids = range(1, rig.shards + 1)
    for gid in gids:
        rig[gid].before(Install, partial(trio.sleep, 1))
    with trio.fail_after(1.5):
        controller = await rig.cluster(*gids)
    assert controller.records.store.written.count(NEXT_CHANGE_KEY) == 2
    assert [len(rig[gid].got(InstallChunk)) for gid in gids] == [1] * len(gids)


@on_fakes
async def test_a_live_copy_that_is_not_large_after_all_is_frozen_at_once(rig):
    controller = await rig.cluster(1, 2)
    rig[1].fill(0)
    rig[1].before(Method.STATUS, [0, "another format"])
    assert await controller.move(0, 2) == 2
    assert (len(rig[1].got(Note)), rig[2].got(LiveChunk), rig[2].rows(0)) == (1, [], 1)


@on_fakes
async def test_one_answer_gives_the_sizes_of_all_shards_for_a_while(rig):
    await rig.cluster(1)
    sizes, group = ShardSizes(None), rig.group_of(1)
    assert (await sizes.status_of(group, 0)).rows == 0
    rig[1].fill(1)
    assert (await sizes.status_of(group, 1)).rows == 0
    await trio.sleep(SIZE_CACHE_TTL_S)
    assert (await sizes.status_of(group, 1)).rows == 1


# --- the cleanup -----------------------------------------------------------------------------------------------------


@pytest.mark.medium
@on_fakes
async def test_a_group_that_has_left_and_is_silent_delays_one_cleanup_once_and_can_be_forgotten(rig):
    rig.shards = 2 * MAX_CONCURRENT_DELETES + 2
    controller = await rig.cluster(1, 2)
    rig[2].before(DeleteShard, stop(rig[2]))
    with trio.fail_after(1.5 * CLEANUP_TASK_TIMEOUT_S):
        await controller.leave([2])
    with trio.fail_after(CLEANUP_TASK_TIMEOUT_S / 2):
        await controller.join(at(3))
    assert (await controller.status()).left == {2: MAX_CONCURRENT_DELETES + 1}
    with pytest.raises(Refused, match="must leave first"):
        await controller.cleaner.forget(3)
    await controller.cleaner.forget(2)
    controller.records.store.written.clear()
    await controller.cleaner.forget(2)
    assert await controller.cleaner.clean()
    assert CLEANUP_KEY not in controller.records.store.written


@on_fakes
async def test_the_history_and_an_old_configuration_do_not_show_the_running_change(rig):
    controller = await rig.cluster(1)
    await controller.join(at(2))
    rig[3].down = True
    await rig.begin(controller.join, at(3))
    routing = await controller.query()
    assert (routing.current.num, routing.next.num, list(routing.addresses)) == (2, 3, [1, 2, 3])
    routing = await controller.query(1)
    assert (routing.current.num, routing.next, routing.addresses) == (1, None, {1: ("at-1",)})
    assert (await controller.query(0)).current == ShardConfig.initial(4)
    assert [one.config.num for one in await controller.history(0)] == [1, 2]


@on_fakes
async def test_a_refusal_is_no_error_while_a_member_has_not_heard_of_the_last_cleanup(rig):
    controller = await rig.cluster(1, 2, 3)
    rig[3].before(DeleteShard, stop(rig[3]))
    await controller.move(2, 1)
    rig[1].before(Freeze, NO, NO, NO)
    assert await controller.move(0, 2) == 3


@on_fakes
async def test_a_refusal_is_no_trouble_if_another_controller_has_cancelled_the_change(rig):
    controller = await rig.cluster(1, 2)

    async def cancel_and_refuse():
        await rig.controller().cancel()
        return NO

    rig[1].before(Freeze, NO, cancel_and_refuse)
    with pytest.raises(Refused, match=r"change 2 was cancelled$"):
        await controller.move(0, 2)


@on_fakes
async def test_an_emptied_target_counts_as_silent_when_it_is_to_withdraw_a_shard(rig):
    controller = await rig.cluster(1, 2)
    await rig.post((await rig.config()).move(0, 2), installs=frozenset([0]), cancelled=CancelMode.YES)
    rig[2].wipe()
    job = await rig.begin(controller.init_controller, wait_s=SILENT_TARGET_TIMEOUT_S + 2)
    assert "may already serve shard 0" in (await controller.status()).trouble
    await rig.controller().cancel(CancelMode.ACCEPT_LOSS)
    assert (await job.end()).current.shards == (1, 2, 1, 2)


@on_fakes
async def test_a_silent_source_does_not_cancel_a_live_copy(rig):
    controller = await rig.cluster(1, 2, page_bytes=1000)
    rig[1].fill(0, 2, 900)
    rig[1].before(Freeze, stop(rig[1]))
    move = await rig.begin(controller.move, 0, 2, wait_s=2 * SILENT_TARGET_TIMEOUT_S)
    rig[1].down = False
    assert await move.end() == 2


@on_fakes
async def test_a_leave_of_the_last_group_that_an_operator_cancels_blames_no_keys(rig):
    controller = await rig.cluster(1)
    rig[1].after(Freeze, trio.sleep_forever)
    leave = await rig.begin(controller.leave, [1])
    await controller.cancel()
    assert str(await leave.end()) == "change 2 was cancelled"
    assert await rig.owners() == (1, 1, 1, 1)
