"""Another controller, a lost reply or a cancel comes between two steps of a change."""

from functools import partial

import pytest
import trio

from shardkv.ctrler.api import Repair
from shardkv.ctrler.config_store import (
    CLEANUP_KEY,
    CURRENT_CONFIG_KEY,
    NEXT_CHANGE_KEY,
    CancelMode,
    CleanupTask,
    config_key,
)
from shardkv.ctrler.controller import NotRunning
from shardkv.ctrler.repairs import RECOVERY_KIND
from shardkv.ctrler.tokens import change_tokens, read_tokens
from shardkv.errors import Maybe, Refused
from shardkv.peer.tokens import TOKENS_MAX, Grant
from shardkv.raftlog.net.access import Role
from shardkv.wire.protocol import DeleteShard, Freeze, Install, InstallChunk, Keep
from tests.ctrler.fakes import at, lost, on_fakes, silence

pytestmark = pytest.mark.virtual

# --- the post --------------------------------------------------------------------------------------------------------


@on_fakes
async def test_an_init_of_a_cluster_that_has_a_configuration_waits_for_no_change(rig):
    controller = await rig.cluster(1)
    rig[2].down = True
    await rig.begin(controller.join, at(2))
    with trio.fail_after(0.1):
        assert await rig.controller().init_config(at(3)) == 1


@on_fakes
async def test_of_two_inits_only_the_first_makes_a_configuration(rig):
    slow = rig.controller()
    slow.records.store.before(NEXT_CHANGE_KEY, partial(rig.controller().init_config, at(1)))
    assert await slow.init_config(at(2)) == 1
    assert await rig.owners() == (1, 1, 1, 1)


@on_fakes
async def test_a_change_that_loses_the_post_is_planned_again(rig):
    slow = await rig.cluster(1, 2)
    slow.records.store.before(NEXT_CHANGE_KEY, partial(rig.controller().move, 0, 2))
    assert await slow.move(3, 1) == 3
    assert await rig.owners() == (2, 2, 1, 1)


@pytest.mark.parametrize("hook", ["before", "after"])
@pytest.mark.parametrize("key", [NEXT_CHANGE_KEY, config_key(2), "request/72", CURRENT_CONFIG_KEY, CLEANUP_KEY])
@on_fakes
async def test_a_change_happens_once_whichever_put_or_reply_is_lost(rig, key, hook):
    controller = await rig.cluster(1, 2)
    getattr(controller.records.store, hook)(key, lost)
    assert await controller.move(0, 2, b"r") == 2
    assert (await rig.owners(), rig[1].shards("deleted")) == ((2, 2, 1, 2), [0])
    assert await controller.move(0, 2, b"r") == 2
    assert (await controller.status())[:3] == (2, 2, 2)


@on_fakes
async def test_a_post_without_a_reply_is_not_taken_for_that_of_another_controller(rig):
    slow = await rig.cluster(1, 2)

    async def overtaken():
        await rig.controller().move(0, 2)
        lost()

    slow.records.store.before(NEXT_CHANGE_KEY, overtaken)
    assert await slow.move(3, 1) == 3
    assert await rig.owners() == (2, 2, 1, 1)


@on_fakes
async def test_a_change_waits_for_one_that_is_posted_while_it_finishes_the_one_before(rig):
    controller = await rig.cluster(1, 2)
    second = (await rig.config()).move(0, 2)
    await rig.post(second)
    controller.records.store.after(CURRENT_CONFIG_KEY, partial(rig.post, second.move(2, 2)))
    assert await controller.move(3, 1) == 4
    assert await rig.owners() == (2, 2, 2, 1)


@on_fakes
async def test_the_outcome_is_unknown_if_the_store_fails_after_the_post(rig):
    controller = await rig.cluster(1, 2)
    controller.records.store.before(CURRENT_CONFIG_KEY, silence)
    with pytest.raises(Maybe, match="change 2 has begun"):
        await controller.move(0, 2, b"r")
    assert await rig.controller().move(0, 2, b"r") == 2


@on_fakes
async def test_requests_without_an_id_share_no_outcome(rig):
    controller = await rig.cluster(1, 2)
    with pytest.raises(Refused, match="not a member"):
        await controller.move(0, 7)
    assert await controller.move(0, 2) == 2
    assert not [key for key in controller.records.store.written if key.startswith("request")]


# --- a controller that was cut off -----------------------------------------------------------------------------------


@pytest.mark.parametrize("more_changes", [0, 1])
@pytest.mark.parametrize("step", [InstallChunk, Freeze, NEXT_CHANGE_KEY, Install, config_key(2), CURRENT_CONFIG_KEY])
@on_fakes
async def test_a_controller_that_is_overtaken_at_any_step_tells_the_outcome_and_undoes_nothing(rig, step, more_changes):
    slow, fast = await rig.cluster(1, 2), rig.controller()
    rig[1].fill(0, 3)

    async def overtake():
        await fast.init_controller()
        for _ in range(more_changes):
            await fast.move(0, 1)

    if type(step) is str:
        slow.records.store.before(step, *[None] * (step == NEXT_CHANGE_KEY), overtake)
    else:
        rig[1 if step is Freeze else 2].before(step, overtake)
    assert await slow.move(0, 2) == 2
    owner = 1 if more_changes else 2
    assert ((await rig.config()).num, (await rig.owners())[0], rig[owner].rows(0)) == (2 + more_changes, owner, 3)


@pytest.mark.parametrize("goes_on", [False, True])
@on_fakes
async def test_a_controller_stops_waiting_for_a_group_when_another_has_ended_the_change(rig, goes_on):
    slow, other = await rig.cluster(1, 2), rig.controller()
    rig[3].down = True
    join = await rig.begin(slow.join, at(3))
    await other.cancel()
    await other.init_controller()
    if goes_on:
        await rig.post((await rig.config()).move(0, 2))
    assert "change 2 was cancelled" in str(await join.end(5))
    assert await rig.owners() == (1, 2, 1, 2)


# --- cancels ---------------------------------------------------------------------------------------------------------


@on_fakes
async def test_a_cancel_names_its_change_and_never_weakens_an_earlier_one(rig):
    controller = await rig.cluster(1, 2)
    with pytest.raises(NotRunning, match="no change runs"):
        await controller.cancel()
    await rig.post((await rig.config()).move(0, 2))
    with pytest.raises(NotRunning, match="change 3 does not run"):
        await controller.cancel(num=3)
    controller.records.store.before(NEXT_CHANGE_KEY, lost)
    controller.records.store.written.clear()
    for wanted in (CancelMode.ACCEPT_LOSS, CancelMode.ACCEPT_LOSS, CancelMode.YES):
        assert await controller.cancel(wanted, num=2) == 2
        assert (await controller.read_state()).running.cancelled is CancelMode.ACCEPT_LOSS
    assert controller.records.store.written == [NEXT_CHANGE_KEY]
    assert (await controller.status()).cancelled


@on_fakes
async def test_a_cancel_does_not_wait_for_the_timeout_of_a_silent_target(rig):
    controller = await rig.cluster(1, 2, cleans=False)
    rig[2].down = True
    move = await rig.begin(controller.move, 0, 2, wait_s=8)
    await controller.cancel()
    assert str(await move.end(0.1)) == "change 2 was cancelled"


@on_fakes
async def test_no_install_is_sent_after_a_cancel_by_another_controller(rig):
    controller = await rig.cluster(1, 2)
    rig[2].asked.clear()
    rig[1].after(Freeze, rig.controller().cancel)
    with pytest.raises(Refused, match="change 2 was cancelled"):
        await controller.move(0, 2)
    assert (await rig.owners(), rig[2].got(Install), rig[2].shards("staging")) == ((1, 2, 1, 2), [], [])


@pytest.mark.parametrize("installed", [False, True])
@on_fakes
async def test_after_an_install_was_sent_the_target_decides_where_a_cancelled_shard_stays(rig, installed):
    controller = await rig.cluster(1, 2)
    (rig[2].after if installed else rig[2].before)(Install, trio.sleep_forever)
    move = await rig.begin(controller.move, 0, 2)
    await controller.cancel()
    assert str(await move.end(1)) == ("2" if installed else "change 2 was cancelled")
    assert (await rig.owners())[0] == (2 if installed else 1)


@on_fakes
async def test_a_shard_that_certainly_stays_is_served_while_the_cancel_waits_for_another(rig):
    controller = await rig.cluster(1, 2)
    rig[2].after(Freeze, trio.sleep_forever, None)
    rig[1].after(Install, trio.sleep_forever)
    await rig.begin(controller.leave, [2])
    rig[1].down = True
    await controller.cancel()
    await trio.sleep(1)
    assert (len(rig[2].shards()), len(rig[2].shards("frozen"))) == (1, 1)
    assert (await controller.read_state()).running


@on_fakes
async def test_a_source_that_is_silent_during_a_cancel_is_told_later_to_serve_again(rig):
    controller = await rig.cluster(1, 2)
    rig[1].after(Freeze, trio.sleep_forever)
    move = await rig.begin(controller.move, 0, 2)
    rig[1].down = True
    await controller.cancel()
    assert "cancelled" in str(await move.end())
    status = await controller.status()
    assert (status.left, status.steps, rig[1].shards("frozen")) == ({1: 1}, (), [0])
    rig[1].down = False
    assert await controller.cleaner.clean()
    assert await rig.owners() == (1, 2, 1, 2)


@on_fakes
async def test_a_change_that_meets_a_shard_which_was_to_be_kept_first_cleans_up(rig):
    controller = await rig.cluster(1, 2)
    rig[1].after(Freeze, controller.cancel)
    rig[1].before(Keep, *[trio.sleep_forever] * 2, silence, silence, silence)
    with pytest.raises(Refused, match="cancelled"):
        await controller.move(0, 2)
    assert rig[1].shards("frozen") == [0]
    assert await controller.move(0, 2) == 3
    assert await rig.owners() == (2, 2, 1, 2)


# --- repairs ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("other", ["runs", "has ended", "is posted meanwhile"])
@on_fakes
async def test_a_repair_is_not_posted_if_another_change_came_first(rig, other):
    controller = await rig.cluster(1, 2)
    first = await rig.config()
    if other == "runs":
        await rig.post(first.move(0, 2))
    elif other == "has ended":
        await controller.move(0, 2)
    else:
        controller.records.store.before(NEXT_CHANGE_KEY, partial(rig.controller().move, 0, 2))
    with pytest.raises(Maybe, match="another change came first"):
        await controller.post_repair(Repair(RECOVERY_KIND, 1, 2, (2,), ""), first.leave([2]), b"r", frozenset())
    await controller.init_controller()
    assert (await rig.owners(), rig.solo.repairs().made) == ((2, 2, 1, 2), ())


@on_fakes
async def test_a_repair_that_was_never_posted_does_not_make_the_next_change_one(rig):
    controller = await rig.cluster(1, 2)
    await controller.change_repairs(lambda repairs: repairs.with_repair(Repair(RECOVERY_KIND, 1, 2, (2,), "")))
    assert await controller.move(0, 2) == 2
    assert await rig.owners() == (2, 2, 1, 2)


# --- other records ---------------------------------------------------------------------------------------------------


@on_fakes
async def test_tasks_that_are_added_during_a_cleanup_are_not_lost(rig):
    controller = await rig.cluster(1, 2, cleans=False)
    await controller.move(0, 2)
    assert not rig[1].got(DeleteShard)
    rig[3].down = True
    late = [CleanupTask(3, shard, 2) for shard in range(2)]
    other = rig.controller()
    other.records.store.before(CLEANUP_KEY, partial(rig.controller().cleaner.add_tasks, {late[0]}))
    controller.records.store.before(CLEANUP_KEY, partial(other.cleaner.add_tasks, {late[1]}))
    assert not await controller.cleaner.clean()
    assert (await controller.cleaner.read_cleanup())[0] == (2, frozenset(late))


@on_fakes
async def test_tokens_that_are_granted_at_the_same_time_all_count_towards_the_limit(rig):
    def grant(*names):
        return lambda grants: grants.update({name: Grant(name, bytes(32), Role.READ, 0) for name in names})

    controller = rig.controller()
    controller.records.store.before(
        "tokens", partial(change_tokens, rig.controller().records, grant(*map(str, range(1, TOKENS_MAX))))
    )
    await change_tokens(controller.records, grant("last"))
    with pytest.raises(Refused, match=f"{TOKENS_MAX} tokens already"):
        await change_tokens(controller.records, grant("one more"))
    assert len(await read_tokens(controller.records)) == TOKENS_MAX
