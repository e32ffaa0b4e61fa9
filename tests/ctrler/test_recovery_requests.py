"""A recovery goes on only with the request that began it, until that is cancelled."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

import pytest
import trio

from shardkv.ctrler import api
from shardkv.ctrler.cleanup import Cleaner
from shardkv.ctrler.records import Records
from shardkv.ctrler.recovery import OtherRecovery
from shardkv.ctrler.request_types import RecoveryOrder, RecoveryRequest
from shardkv.errors import Refused
from shardkv.raftlog import features
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.tools.cluster.remote.unfinished import ClusterSituation, pending_operator_steps
from shardkv.tools.common.recovery_text import UnfinishedRecoveryRequest
from shardkv.tools.recovery.copies import ShardCopy
from shardkv.tools.recovery.recovery import Recovery
from shardkv.tools.simulate.phases.controller_rebuild import copy_with_new_controllers, group_addresses
from tests.support.recovery import IN, KEYS, recover, run_with_filled_cluster, source_from_disk

pytestmark = pytest.mark.virtual

STAGES = "retired", "posted", "half copied", "done"
OLD, NEW = [KEYS[IN[1]], KEYS[IN[3]]], [b"new", b"new"]


async def two_copies(cluster, stack):
    old = source_from_disk(cluster, stack, 2)
    await cluster.client().put_many({IN[1]: b"new", IN[3]: b"new"})
    cluster.group(2).crash()
    return old, source_from_disk(cluster, stack, 2)


async def values(cluster):
    return [(await cluster.client().get(IN[shard])).value for shard in (1, 3)]


async def planned(cluster, source):
    recovery = Recovery(cluster.controller_client(), [2], [source], silence_s=0.05)
    return recovery, await recovery.plan()


async def stop_at(stage, cluster, source):
    if stage == "done":
        await recover(cluster, [2], [source])
        return
    recovery, plan = await planned(cluster, source)
    await recovery._retire_lost_groups(plan, trio.lowlevel.checkpoint)
    if stage != "retired":
        config = await recovery._post_change(await recovery.plan(), {})
    if stage == "half copied":
        await recovery._copy(1, source.keys([1]), config)


async def cancel(cluster):
    control = cluster.controller_client()
    await control.cancel()
    while (await control.routing()).next:
        await trio.sleep(0.1)


@pytest.mark.medium
@pytest.mark.parametrize(("stage", "stored"), [*((one, True) for one in STAGES), *((one, False) for one in STAGES[1:])])
def test_another_request_is_told_of_the_first_and_the_same_one_goes_on(stage, stored, monkeypatch):
    if not stored:
        monkeypatch.setattr(features, "STORED_ADMIN_REQUESTS", HIGHEST_LEVEL + 1)

    async def body(cluster, stack):
        old, new = await two_copies(cluster, stack)
        early, plan = await planned(cluster, old)
        await stop_at(stage, cluster, new)
        found = api.recoveries_in_status(await cluster.controller_client().status())
        assert [(one.asked.lost, one.done) for one in found] == [((2,), stage == "done")] * stored
        for other in (lambda: early.carry_out(plan, {}), lambda: recover(cluster, [2], [], empty=True)):
            with pytest.raises(Refused, match=f"came first.*{new.name}"):
                await other()
        if stored or stage != "done":
            cluster.start_group(3)
            with pytest.raises(Refused, match="came first"):
                await recover(cluster, [2], [new], new=[3])
        await recover(cluster, [2], [source_from_disk(cluster, stack, 2)])
        assert await values(cluster) == NEW

    run_with_filled_cluster(body)


def test_the_controllers_refuse_a_request_that_has_passed_all_its_own_checks():
    async def body(cluster, stack):
        old, new = await two_copies(cluster, stack)
        late, plan = await planned(cluster, old)
        with pytest.raises(Refused, match="came first"):
            await late._retire_lost_groups(plan, lambda: stop_at("retired", cluster, new))
        with pytest.raises(Refused, match="came first"):  # without retiring them first
            await api.recover_groups(cluster.controller_client(), RecoveryOrder([2], {}, 0, {}, ""), b"other")

    run_with_filled_cluster(body)


@pytest.mark.medium
@pytest.mark.parametrize("stage", STAGES[:-1])
def test_a_cancel_frees_the_groups_and_the_cancelled_command_does_not_succeed(stage):
    async def body(cluster, stack):
        old, new = await two_copies(cluster, stack)
        await stop_at(stage, cluster, old)
        rerun, plan = await planned(cluster, old)
        await cancel(cluster)
        await recover(cluster, [2], [new])
        with pytest.raises(Refused):
            await rerun.carry_out(plan, {})
        assert await values(cluster) == [OLD[0] if stage == "half copied" else b"new", b"new"]
        with pytest.raises(Refused, match="no change runs"):
            await cancel(cluster)
        with pytest.raises(OtherRecovery, match="is done"):
            await recover(cluster, [2], [old])

    run_with_filled_cluster(body)


@pytest.mark.medium
def test_a_recovery_is_not_posted_while_its_cancel_is_being_stored(monkeypatch):
    create = Records.create

    async def slow_create(*args):
        await trio.sleep(0.9)
        return await create(*args)

    async def body(cluster, stack):
        old, _ = await two_copies(cluster, stack)
        await stop_at("retired", cluster, old)
        monkeypatch.setattr(Records, "create", slow_create)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel, cluster)
            with pytest.raises(Refused, match="cancelled before it began"):
                await recover(cluster, [2], [old])
        assert (await cluster.controller_client().status())["next"] == 1

    run_with_filled_cluster(body)


def test_a_group_that_comes_back_during_the_question_is_not_given_up():
    async def body(cluster, stack):
        recovery, plan = await planned(cluster, (await two_copies(cluster, stack))[0])
        await cluster.start_group(2).wait_leader()
        with pytest.raises(Refused, match="group 2 answers"):
            await recovery.carry_out(plan, {})
        assert await values(cluster) == NEW

    run_with_filled_cluster(body)


def test_silent_controllers_do_not_count_as_a_silent_group():
    async def body(cluster, stack):
        async def come_back():
            await trio.sleep(1)
            cluster.store.start()

        recovery, plan = await planned(cluster, (await two_copies(cluster, stack))[0])
        await cluster.start_group(2).wait_leader()
        cluster.store.crash()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(come_back)
            with pytest.raises(Refused, match="group 2 answers"):
                await recovery.carry_out(plan, {})

    run_with_filled_cluster(body)


@pytest.mark.medium
@pytest.mark.parametrize("stage", ["posted", "done"])
def test_a_request_does_not_count_if_a_command_without_a_record_was_faster(stage, monkeypatch):
    async def body(cluster, stack):
        async def overtake():
            with monkeypatch.context() as patch:
                patch.setattr(features, "STORED_ADMIN_REQUESTS", HIGHEST_LEVEL + 1)
                await stop_at(stage, cluster, old)

        old, new = await two_copies(cluster, stack)
        late, plan = await planned(cluster, new)
        with pytest.raises(Refused, match="came first"):
            await late.carry_out(plan, {}, overtake)
        assert not api.recoveries_in_status(await cluster.controller_client().status())
        await recover(cluster, [2], [old])
        assert await values(cluster) == OLD

    run_with_filled_cluster(body)


@pytest.mark.medium
@pytest.mark.parametrize("foreign", [False, True])
def test_the_order_of_the_copies_counts_only_if_it_decides_which_one_is_taken(foreign):
    async def body(cluster, stack):
        old, new = await two_copies(cluster, stack)
        if foreign:
            old, new = (replace(one, gid=0, shards=dict.fromkeys(one.shards, ShardCopy(-1))) for one in (old, new))
        await recover(cluster, [2], [old, new])
        assert await values(cluster) == (OLD if foreign else NEW)
        with pytest.raises(OtherRecovery) if foreign else nullcontext():
            assert await recover(cluster, [2], [new, old]) is None

    run_with_filled_cluster(body)


@pytest.mark.medium
def test_without_records_each_group_is_judged_by_its_own_last_recovery(monkeypatch):
    monkeypatch.setattr(features, "STORED_ADMIN_REQUESTS", HIGHEST_LEVEL + 1)

    async def body(cluster, stack):
        old, new = await two_copies(cluster, stack)
        cluster.start_group(3)
        await recover(cluster, [2], [old], new=[3])
        cluster.group(1).crash()
        await recover(cluster, [1], [first := source_from_disk(cluster, stack, 1)])
        assert await recover(cluster, [1, 2], [first, old]) is None
        with pytest.raises(Refused, match="came first"):
            await recover(cluster, [1, 2], [first, new])

    run_with_filled_cluster(body)


@pytest.mark.medium
def test_without_records_a_survivor_is_not_taken_for_the_frozen_copy_of_a_member(monkeypatch):
    monkeypatch.setattr(features, "STORED_ADMIN_REQUESTS", HIGHEST_LEVEL + 1)

    async def body(cluster, stack):
        monkeypatch.setattr(Cleaner, "clean", lambda *args, **options: trio.sleep(0))
        control, stale = cluster.controller_client(), source_from_disk(cluster, stack, 2)
        for shard, gid in (3, 1), (1, 1), (1, 2):
            await control.move(shard, gid)
            await cluster.client().put_many({IN[1]: b"at %d" % gid})
        cluster.group(2).crash()
        await recover(cluster, [2], [stale])
        assert (await values(cluster))[0] == b"at 1"
        assert await recover(cluster, [2], [], empty=True) is None
        with pytest.raises(Refused, match=r"came first.*shard 1 from group 1"):
            await recover(cluster, [2], [source_from_disk(cluster, stack, 2)])

    run_with_filled_cluster(body)


@pytest.mark.medium
def test_a_group_that_comes_back_while_a_rebuild_waits_is_not_left_out():
    async def body(old, stack):
        async def come_back():
            await trio.sleep(6)
            old.group(2).start()
            old.group(1).start()

        for group in old._raft_groups():
            group.crash()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(come_back)
            control = copy_with_new_controllers(old).controller_client()
            with pytest.raises(Refused, match="group 2 answers"):
                await api.rebuild(control, group_addresses(old), [2])
        await api.rebuild(control, group_addresses(old), [])
        assert (await control.query()).shards == (1, 2, 1, 2)

    run_with_filled_cluster(body)


def test_status_advises_the_same_request_or_a_cancel_if_more_groups_are_lost():
    begun = UnfinishedRecoveryRequest.of(RecoveryRequest(b"\xab", (2,), (3,), ((b"digest", "a backup"),), True))
    known = {"num": 1, "members": frozenset((1, 2, 3)), "retired": frozenset({2}), "recoveries": [begun]}
    (step,) = pending_operator_steps(ClusterSituation(**known))
    assert "recovery of group 2 from a backup and --empty to group 3" in step.text
    assert step.commands == ["shardkv recover 2 --from SAME_COPY --empty --to 3"]
    (step,) = pending_operator_steps(ClusterSituation(**known, down=frozenset({3})))
    assert step.commands == ["shardkv ctrl cancel ab", "shardkv recover 2 3 --from SURVIVOR_OR_BACKUP"]
