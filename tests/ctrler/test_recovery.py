"""The shards of a group without a majority come back in other groups, and the group never does."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from shardkv.ctrler import api
from shardkv.ctrler.controller import Controller
from shardkv.errors import KvError, Maybe, Refused, Unavailable
from shardkv.machine.shards import State
from shardkv.peer.small_files import SmallFiles, replace_small_file
from shardkv.peer.standing import Retired, StoredEpochAndShardUse, refuse_if_retired
from shardkv.raftlog.storage import read_hard_state
from shardkv.store.memory_engine import MemoryEngine
from shardkv.tools.backup.file import Header, open_backup
from shardkv.tools.backup.floor import FLOOR_EPOCH_MS, version_floor_for_restore
from shardkv.tools.backup.take import ClusterBackup
from shardkv.tools.cli.backup import format_totals
from shardkv.tools.recovery.copies import ClusterBeingRecovered, open_sources
from shardkv.tools.recovery.recovery import Recovery
from shardkv.tools.simulate.phases.controller_rebuild import copy_with_new_controllers, group_addresses
from shardkv.tools.testkit.sim_cluster.network import NetConditions
from shardkv.wire.codes import Code
from shardkv.wire.protocol import DeleteShard, Freeze, InstallChunk, encode_command
from shardkv.wire.replies import WrongGroupHint
from tests.support.recovery import (
    IN,
    KEYS,
    SHARDS,
    check_has_all_keys,
    lose_controllers_while,
    recover,
    run_with_filled_cluster,
    shard_state,
    source_from_disk,
    standing_of,
)

pytestmark = pytest.mark.virtual


@pytest.mark.medium
def test_a_follower_has_acknowledged_writes_beyond_its_stored_commit():
    async def body(cluster, stack):
        group, kv = cluster.group(2), cluster.client()
        leader = await group.wait_leader()
        follower, other = (peer for peer in group.names if peer != leader)
        group.crash(other)
        await kv.put(IN[3], b"brief", ttl=3)
        version = await kv.put(IN[1], b"last")
        group.crash()
        source = source_from_disk(cluster, stack, 2, follower)
        with MemoryEngine(cluster._world._disks[group.names[follower], "log"]).read() as log:
            assert read_hard_state(log).commit < source.last.index
        await trio.sleep(4)
        assert (await recover(cluster, [2], [source])).shards == (1, 1, 1, 1)
        assert await kv.get(IN[1]) == (b"last", version)
        assert await kv.get(IN[3], default=None) is None
        assert await recover(cluster, [2], [source]) is None

    run_with_filled_cluster(body, replicas=3)


def test_a_survivor_whose_log_was_cut_says_what_it_lacks():
    async def body(cluster, stack):
        group = cluster.group(2)
        await cluster.client().put(IN[1], b"last")
        await trio.sleep(0.05)
        group.crash()
        log = cluster._world._disks[group.names[0], "log"]
        intact = source_from_disk(cluster, stack, 2)
        log.corrupt("entries", log.tables["entries"].keys[-1])
        group.start(0)
        group.crash(0)
        assert "recovering" not in intact.loss
        assert "ALSO the writes up to entry {}:{}".format(*intact.last) in source_from_disk(cluster, stack, 2).loss

    run_with_filled_cluster(body, replicas=2)


@pytest.mark.medium
def test_no_version_comes_twice_and_nobody_returns_to_the_old_group(tmp_path):
    async def body(cluster, stack):
        kv, control = cluster.client(), cluster.controller_client()
        source = source_from_disk(cluster, stack, 2)
        lost = await kv.put(IN[1], b"lost")
        cluster.group(2).crash()
        config = await recover(cluster, [2], [source])
        await check_has_all_keys(cluster)
        assert (await kv.get(IN[1])).version < lost < await kv.put(IN[1], b"new")
        cluster.group(2).start()
        assert not kv._router.record_hint(1, WrongGroupHint(1, 2, cluster.group(2)._addresses))
        cluster.group(1).crash()
        with pytest.raises(Unavailable):
            await kv.get(IN[1], deadline_s=10)
        files = SmallFiles(tmp_path)
        with pytest.raises(Retired):
            await standing_of(cluster, 2, StoredEpochAndShardUse(0, True), files).ask(print, 5)
        assert b"given up" in files.read("retired")
        replace_small_file(tmp_path / "retired", files.read("retired"))
        with pytest.raises(Retired):
            refuse_if_retired(2, tmp_path)
        with pytest.raises(Refused, match="group 2 was given up"):
            await control.join({2: cluster._servers(2)})
        (repair,), retired = await api.fetch_repairs(control)
        assert (repair.kind, repair.num, retired) == ("recovery", config.num, {2})
        assert "shards 1, 3 from server-2-0" in repair.text

    run_with_filled_cluster(body)


@pytest.mark.medium
def test_without_a_copy_shards_begin_empty_only_if_the_operator_says_so():
    async def body(cluster, stack):
        control = cluster.controller_client()
        cluster.group(2).crash()
        with pytest.raises(Maybe):
            await control.leave([2], deadline_s=2)  # it waits for the group
        with pytest.raises(Refused, match="no copy of shards 1, 3"):
            await recover(cluster, [2], [])
        with pytest.raises(Refused, match="group 9 is no member"):
            await recover(cluster, [9], [], empty=True)
        assert await api.fetch_repairs(control) == ([], set())
        await recover(cluster, [2], [], empty=True)
        assert await cluster.client().get(IN[1], default=None) is None
        cluster.start_group(3)
        await control.join({3: cluster._servers(3)})
        await trio.sleep(1)
        assert (await control.status())["left"] == {}

    run_with_filled_cluster(body)


def test_a_group_that_runs_on_empty_disks_blocks_no_change():
    async def body(cluster, stack):
        control = cluster.controller_client()
        cluster.group(2)._start_new(0)
        with pytest.raises(Refused, match="change 2 was cancelled: group 2 has lost its data; run `shardkv recover 2`"):
            await control.leave([2])
        assert await control.move(0, 1) == 3
        assert (await control.status())["trouble"] == ""

    run_with_filled_cluster(body)


@pytest.mark.medium
@pytest.mark.parametrize("newer", ["backup", "survivor"])
def test_each_shard_comes_from_its_last_copy(newer, tmp_path):
    async def body(cluster, stack):
        kv, file = cluster.client(), tmp_path / "backup"

        async def backup():
            with file.open("w+b") as stream:
                await ClusterBackup(kv._router, lambda: 1).write(stream, Header(b"id", SHARDS, 1, 1))

        if newer == "backup":
            sources = [source_from_disk(cluster, stack, 2)]
            await kv.put(IN[1], b"later")
            await backup()
        else:
            await backup()
            await kv.put(IN[1], b"later")
            sources = [source_from_disk(cluster, stack, 2)]
        cluster.group(2).crash()
        await recover(
            cluster, [2], sources + open_sources(stack, [file], ClusterBeingRecovered(b"id", SHARDS, [2]), lambda: 1)
        )
        assert [(await kv.get(IN[shard])).value for shard in (1, 3)] == [b"later", KEYS[IN[3]]]

    run_with_filled_cluster(body)


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("rebuilt", [False, True])
@pytest.mark.parametrize(
    ("lost", "gid", "state"), [(2, 1, State.FROZEN), (2, 2, State.SERVING), (1, 1, State.FROZEN), (1, 2, State.SERVING)]
)
def test_a_group_is_lost_in_the_middle_of_a_move(lost, gid, state, rebuilt):
    async def body(old, stack):
        kv, expected = old.client(), dict(KEYS)
        await kv.get(IN[0])
        cluster = await lose_controllers_while(old, lambda: shard_state(old, gid, 0) is state, 0, 2)
        if state is State.SERVING:
            await kv.put(IN[0], expected.pop(IN[0]) + b" at group 2")
        old.group(lost).crash()
        if rebuilt:
            await api.rebuild(cluster.controller_client(), group_addresses(old), [lost])
        else:
            cluster = old
            old.store.start()
        assert set((await recover(cluster, [lost], [source_from_disk(old, stack, lost)])).shards) == {3 - lost}
        kv = cluster.client(deadline_s=20)
        assert {key: (await kv.get(key)).value for key in expected} == expected
        assert (await kv.get(IN[0])).value.endswith(b" at group 2") == (state is State.SERVING)

    run_with_filled_cluster(body)


@pytest.mark.slow
def test_all_groups_and_the_controllers_are_lost():
    async def body(old, stack):
        control = old.controller_client()
        for _ in range(120):
            await control.move(0, 1)
        await control.move(1, 1)
        sources = [source_from_disk(old, stack, gid) for gid in (1, 2)]
        for group in old._raft_groups():
            group.crash()
        new = copy_with_new_controllers(old)
        await api.rebuild(new.controller_client(), group_addresses(old), [1, 2])
        new.start_group(3)
        assert (await recover(new, [1, 2], sources, new=[3])).num > 122 + 1
        await check_has_all_keys(new)
        assert len(await new.controller_client().history()) == 2

    run_with_filled_cluster(body)


@pytest.mark.medium
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 30))])
def test_a_recovery_is_killed_cancelled_and_run_again_on_a_bad_network(seed):
    async def body(cluster, stack):
        world, rng = cluster._world, cluster._world.rng("kills")
        cluster.group(2).crash()
        sources = [source_from_disk(cluster, stack, 2)]
        world.net.conditions = NetConditions(request_loss=0.05, reply_loss=0.05, duplicate=0.1, reorder=0.1)
        for _ in range(6):
            with trio.move_on_after(rng.uniform(0, 0.8)), suppress(Refused):
                await recover(cluster, [2], sources)
            group = cluster.group(rng.choice((0, 1)))
            if rng.random() < 0.4:
                group.crash()
                group.start()
            if rng.random() < 0.3:
                with suppress(KvError):
                    await cluster.controller_client().cancel()
        while 2 in (await cluster.controller_client().query()).groups:
            with suppress(Refused):  # it may go on with a change that was just cancelled
                await recover(cluster, [2], sources)
        await check_has_all_keys(cluster)

    run_with_filled_cluster(body, seed=seed)


def test_the_controllers_pass_on_only_what_a_recovery_needs():
    async def body(cluster, stack):
        for command in (Freeze(0, 2, 2, ("a",)), DeleteShard(1, 2), InstallChunk(1, 2, b"", b"")):
            reply = await api.forward_command_to_group(cluster.controller_client(), 1, encode_command(command), 5, 1)
            assert reply[0] == Code.REFUSED

    run_with_filled_cluster(body)


async def lose_target_of_a_move(old, rebuilt, meanwhile):
    """Group 2 serves shard 0 in a change that has not ended, and is lost. Returns the cluster whose controllers run."""
    new = await lose_controllers_while(old, lambda: shard_state(old, 2, 0) is State.SERVING, 0, 2)
    await meanwhile()
    old.group(2).crash()
    if rebuilt:
        await api.rebuild(new.controller_client(), group_addresses(old), [2])
        return new
    old.store.start()
    return old


@pytest.mark.medium
@pytest.mark.parametrize("rebuilt", [False, True])
def test_a_shard_that_goes_back_to_its_source_is_named_and_repeats_no_version(rebuilt):
    async def body(old, stack):
        kv, versions = old.client(), []
        await kv.get(IN[0])

        async def write():
            versions.append(await kv.put(IN[0], b"lost"))

        cluster = await lose_target_of_a_move(old, rebuilt, write)
        plan = await Recovery(cluster.controller_client(), [2], [], empty=True).plan()
        assert ("shard 0 from group 1", "writes since they began to move away from it") in plan.lines()
        await recover(cluster, [2], [], empty=True)
        kv = cluster.client()
        assert await kv.get(IN[0]) == (KEYS[IN[0]], 1)
        assert await kv.put(IN[0], b"new") > versions[0]
        assert await kv.put(IN[2], b"another shard of group 1") == 2

    run_with_filled_cluster(body)


@pytest.mark.medium
@pytest.mark.parametrize("rebuilt", [False, True])
def test_a_backup_comes_before_the_frozen_copy_of_a_move_that_has_not_ended(rebuilt, tmp_path):
    async def body(old, stack):
        kv, sources, file = old.client(), [], tmp_path / "backup"
        await kv.get(IN[0])

        async def write_and_back_up():
            await kv.put(IN[0], b"at group 2")
            with file.open("w+b") as stream:
                await ClusterBackup(kv._router, lambda: 1).write(stream, Header(b"id", SHARDS, 1, 1))
            sources.extend(open_sources(stack, [file], ClusterBeingRecovered(b"id", SHARDS, [2]), lambda: 1))

        cluster = await lose_target_of_a_move(old, rebuilt, write_and_back_up)
        cluster.start_group(3)
        await recover(cluster, [2], sources, new=[3])
        assert (await cluster.client().get(IN[0])).value == b"at group 2"
        await trio.sleep(3)
        assert shard_state(old, 1, 0) is State.DELETED

    run_with_filled_cluster(body)


@pytest.mark.medium
def test_groups_that_a_rebuild_has_left_out_are_recovered_together():
    async def body(old, stack):
        for group in old._raft_groups():
            group.crash()
        new = copy_with_new_controllers(old)
        control = new.controller_client()
        await api.rebuild(control, group_addresses(old), [1, 2])
        new.start_group(3)
        for gid in (1, 2):  # nobody knows which of them has which shard
            with pytest.raises(Refused, match="shardkv recover 1 2"):
                await recover(new, [gid], [source_from_disk(old, stack, gid)], new=[3], empty=True)
            with pytest.raises(Refused, match="shardkv recover 1 2"):
                await api.retire_groups(control, [gid], [])
        old.group(2).start()
        await api.rebuild(control, group_addresses(old), [1])
        await recover(new, [1], [source_from_disk(old, stack, 1)])
        await check_has_all_keys(new)

    run_with_filled_cluster(body)


def test_a_backup_without_a_group_has_the_other_shards_and_offers_only_those(tmp_path):
    async def body(cluster, stack):
        config = await cluster.controller_client().query()
        cluster.group(2).crash()
        header = Header(b"id", SHARDS, 1, 1, missing=frozenset(config.shards_of(2)))
        with (file := tmp_path / "b").open("w+b") as stream:
            await ClusterBackup(cluster.client()._router, lambda: 1).write(stream, header)
        with open_backup(file) as reader:
            assert reader.header == header and "WITHOUT shards 1 and 3," in format_totals(reader.verify())
            assert reader.totals.keys == sum(config.shard_of(key) in config.shards_of(1) for key in KEYS)
        with pytest.raises(Refused, match="no copy of shards 1, 3"):
            await recover(
                cluster, [2], open_sources(stack, [file], ClusterBeingRecovered(b"id", SHARDS, [2]), lambda: 1)
            )

    run_with_filled_cluster(body)


async def backup_of(cluster, stack, file):
    with file.open("w+b") as stream:
        await ClusterBackup(cluster.client()._router, lambda: 1).write(stream, Header(b"id", SHARDS, 1, 1))
    return open_sources(stack, [file], ClusterBeingRecovered(b"id", SHARDS, []), lambda: 1)


@pytest.mark.medium
def test_a_second_disaster_repeats_no_version_of_the_first(tmp_path):
    async def body(cluster, stack):
        sources, versions = await backup_of(cluster, stack, tmp_path / "backup"), []
        for lost in (2, 3):
            cluster.store.crash()
            cluster.group(lost).crash()
            cluster = copy_with_new_controllers(cluster, f"after-{lost}")
            await api.rebuild(cluster.controller_client(), {1: group_addresses(cluster)[1]}, [lost])
            cluster.start_group(lost + 1)
            await recover(cluster, [lost], sources, new=[lost + 1])
            versions += [await cluster.client().put(IN[1], b"again") for _ in range(2)]
        assert versions == sorted(set(versions))
        # A restore of that backup.
        assert versions[-1] < version_floor_for_restore(1, 0, FLOOR_EPOCH_MS + int(trio.current_time() * 1000))

    run_with_filled_cluster(body)


@pytest.mark.medium
def test_a_silent_target_refuses_the_recovery_which_can_be_run_again():
    async def body(cluster, stack):
        cluster.group(2).crash()
        cluster.start_group(3)
        cluster.group(3).crash()
        sources = [source_from_disk(cluster, stack, 2)]
        with pytest.raises(Refused, match="group 3 is to take shards"):
            await recover(cluster, [2], sources, new=[3])
        with pytest.raises(Unavailable, match="shardkv recover 2"):
            await cluster.client(deadline_s=1).get(IN[1])
        await recover(cluster, [2], sources)
        await check_has_all_keys(cluster)

    run_with_filled_cluster(body)


@pytest.mark.medium
def test_a_group_that_a_rebuild_has_left_out_cannot_leave_before_its_recovery():
    async def body(old, stack):
        old.store.crash()
        old.group(2).crash()
        new = copy_with_new_controllers(old)
        control = new.controller_client()
        new.start_group(3).crash()
        await api.rebuild(control, group_addresses(old), [2, 3])
        assert (await control.query()).shards_of(3) == ()  # a guess
        with pytest.raises(Refused, match="needs group 3, which is lost"):
            await control.leave([3])
        await recover(new, [2, 3], [source_from_disk(old, stack, 2)])
        await check_has_all_keys(new)

    run_with_filled_cluster(body)


@pytest.mark.medium
def test_a_copy_that_was_given_up_loses_to_its_source_if_both_are_recovered():
    async def body(old, stack):
        await lose_target_of_a_move(old, False, trio.lowlevel.checkpoint)
        await old.controller_client().cancel(accept_loss=True)
        await old.client(deadline_s=30).put(IN[0], b"after the cancel")
        old.store.crash()
        old.group(1).crash()
        new = copy_with_new_controllers(old, "later")
        await api.rebuild(new.controller_client(), group_addresses(old), [1, 2])
        new.start_group(3)
        await recover(new, [1, 2], [source_from_disk(old, stack, gid) for gid in (1, 2)], new=[3])
        assert (await new.client().get(IN[0])).value == b"after the cancel"

    run_with_filled_cluster(body)


def test_a_recovery_goes_on_with_the_change_that_a_killed_one_has_asked_for_after_its_plan():
    async def body(cluster, stack):
        cluster.group(2).crash()
        sources, control = [source_from_disk(cluster, stack, 2)], cluster.controller_client()
        killed, second = Recovery(control, [2], sources), Recovery(control, [2], sources, deadline_s=5)
        plan = await second.plan()
        await api.retire_groups(control, [2], [])
        await killed._post_change(plan, {})
        assert set((await second.carry_out(plan, {})).groups) == {1}
        await check_has_all_keys(cluster)

    run_with_filled_cluster(body)


@pytest.mark.medium
@pytest.mark.parametrize("change", ["join", "leave", "move from it", "move to it"])
def test_a_change_that_is_posted_just_after_its_group_was_retired_is_cancelled(change, monkeypatch):
    checked, retired, post = trio.Event(), trio.Event(), Controller._post

    async def late_post(*args):
        checked.set()
        await retired.wait()
        return await post(*args)

    async def body(cluster, stack):
        control = cluster.controller_client()

        async def retire():
            await checked.wait()
            await api.retire_groups(control, [2], [])
            retired.set()

        cluster.start_group(3)
        cluster.start_group(4)  # one new group alone would take no shard from group 2
        cluster.group(2).crash()
        monkeypatch.setattr(Controller, "_post", late_post)
        calls = {
            "join": lambda: control.join({gid: cluster._servers(gid) for gid in (3, 4)}),
            "leave": lambda: control.leave([2]),
            "move from it": lambda: control.move(1, 1),
            "move to it": lambda: control.move(0, 2),
        }
        async with trio.open_nursery() as nursery:
            nursery.start_soon(retire)
            with pytest.raises(Refused, match="change 2 was cancelled"):
                await calls[change]()
        assert 2 not in (await recover(cluster, [2], [source_from_disk(cluster, stack, 2)])).groups
        await check_has_all_keys(cluster)

    run_with_filled_cluster(body)


@pytest.mark.medium
@pytest.mark.parametrize("run", ["first", "rerun", "rerun with slow reads"])
def test_a_recovery_does_not_take_a_late_leave_of_its_group_for_its_own_change(run, monkeypatch):
    """In a rerun, the request of the interrupted command waits behind the leave."""
    checked, planned = trio.Event(), trio.Event()
    post, ask, repairs = Controller._post, api.recover_groups, api.fetch_repairs

    async def late_post(*args):
        checked.set()
        await planned.wait()
        posted = await post(*args)
        await trio.sleep(1)  # the recovery sees the leave before it is cancelled
        return posted

    async def ask_for_recovery(*args):
        planned.set()
        return await ask(*args)

    async def slow_repairs(*args):
        await trio.sleep(2)
        return await repairs(*args)

    async def body(cluster, stack):
        async def leave():
            with pytest.raises(Refused, match="change 2 was cancelled"):
                await cluster.controller_client().leave([2])

        cluster.group(2).crash()
        monkeypatch.setattr(Controller, "_post", late_post)
        monkeypatch.setattr(api, "recover_groups", ask_for_recovery)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave)
            await checked.wait()
            sources = [source_from_disk(cluster, stack, 2)]
            if run != "first":
                async with trio.open_nursery() as interrupted:
                    interrupted.start_soon(recover, cluster, [2], sources)
                    await planned.wait()
                    await trio.sleep(0.3)
                    interrupted.cancel_scope.cancel()
            if run == "rerun with slow reads":
                monkeypatch.setattr(api, "fetch_repairs", slow_repairs)
            config = await recover(cluster, [2], sources)
        assert (config.num, set(config.groups)) == (3, {1})
        await check_has_all_keys(cluster)

    run_with_filled_cluster(body)


@pytest.mark.medium
@pytest.mark.parametrize("copied", [(), (1,)])
def test_a_recovery_whose_number_has_jumped_can_be_cancelled(copied):
    async def body(old, stack):
        old.store.crash()
        old.group(2).crash()
        cluster = copy_with_new_controllers(old)
        control, source = cluster.controller_client(), source_from_disk(old, stack, 2)
        await api.rebuild(control, group_addresses(old), [2])
        killed = Recovery(control, [2], [source])
        plan = await killed.plan()
        await api.retire_groups(control, [2], [])
        config = await killed._post_change(plan, {})
        killed._num = config.num
        assert config.num > (await control.query()).num + 1
        for shard in copied:
            await killed._copy(shard, source.keys([shard]), config)
        await control.cancel()
        after = (await killed._wait(lambda now: now.next is None, "it still runs")).current
        assert set(after.shards_of(2)) == {1, 3} - set(copied)
        assert set((await recover(cluster, [2], [source])).groups) == {1}
        await check_has_all_keys(cluster)

    run_with_filled_cluster(body)
