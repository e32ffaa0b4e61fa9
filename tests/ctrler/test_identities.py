"""Empty is never taken for new: not a group with the number of a living one, and not controllers that wait for their
keys."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial

import pytest
import trio

from shardkv.ctrler import api
from shardkv.ctrler.first_change import is_renewed_incarnation, pack_restore_in_progress, renewed_incarnation
from shardkv.ctrler.methods import ControllerMethod
from shardkv.errors import Refused
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.shards import State
from shardkv.raftlog import features
from shardkv.raftlog.machine import Operation
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.tools.backup.restore import announce_restore
from shardkv.tools.inspect.disk.entry_text import EntryFormatter
from shardkv.tools.simulate.duplicate_group import check_duplicate_refused, start_duplicate_group
from shardkv.tools.simulate.phases.controller_rebuild import copy_with_new_controllers, group_addresses
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, start_cluster
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Identify, InstallChunk, Put, encode_command, wrap_with_epoch, wrap_with_identity
from tests.shardkv.boxes import Box, install_empty
from tests.support.recovery import IN, KEYS, lose_controllers_while, run_with_filled_cluster, shard_state

pytestmark = pytest.mark.virtual


def in_a_cluster(body):
    async def whole(world):
        cluster = await start_cluster(world, ctrl_peers=1, replicas=1, shards=4)
        await body(cluster, cluster.controller_client())

    simulate(whole, limit_s=200.0)


def identity_of(group):
    return group.peers[0].machine.identity(group.view(0))


def test_a_group_keeps_its_first_identity_and_gets_it_only_with_its_shards():
    box = Box(GroupMachine(2))
    install_empty(box, shards=1)
    probe, before = encode_command(InstallChunk(1, 2, b"", b"")), box.hash

    def sent(command):
        return box.run(Operation(0, 0, 0, 0, command))

    box.level = features.GROUP_IDENTITIES - 1
    assert box.do(Identify(7)) == [Code.BAD_REQUEST, "unknown command 31"]
    assert sent(wrap_with_identity(7, probe)) == [Code.BAD_REQUEST, "unknown command 32"]
    box.level = HIGHEST_LEVEL
    assert sent(wrap_with_identity(7, probe))[0] == Code.REFUSED
    assert box.do(Identify(7, b"\0\0\0\1"))[0] == box.do(Identify(7, b"\0\2"))[0] == Code.REFUSED
    assert box.hash == before
    assert box.do(Identify(7, b"\0\0")) == box.do(Identify(8)) == [Code.OK, 7]
    assert box.hash != before
    assert sent(wrap_with_epoch(3, wrap_with_identity(8, probe)))[0] == Code.REFUSED
    assert sent(wrap_with_identity(7, probe))[0] == sent(wrap_with_epoch(3, wrap_with_identity(7, probe)))[0] == Code.OK
    assert (
        sent(wrap_with_identity(0, probe))[0]
        == sent(wrap_with_identity(7, encode_command(Put(b"k", b""))))[0]
        == Code.BAD_REQUEST
    )


def test_a_twin_gets_no_address_but_the_real_group_may_move():
    async def body(cluster, control):
        twin = start_duplicate_group(cluster, 2)
        await check_duplicate_refused(cluster, twin)
        with pytest.raises(Refused, match="group 2 is at server-2-0, and no peer at server-2-0-twin has shown"):
            await control.report(2, {"server-2-0": twin._addresses[0]})
        await trio.sleep(2)  # until the state is on disk
        moved = cluster.group(2)._start_copy("moved", lambda: GroupMachine(4))
        cluster.group(2).crash()
        await moved.wait_leader()
        await control.report(2, {"server-2-0": moved._addresses[0]})
        assert (await control.routing()).addresses[2] == moved._addresses

    in_a_cluster(body)


def test_a_twin_at_the_same_address_gets_no_shard():
    async def body(cluster, control):
        before = await control.query()
        cluster.group(2)._start_new(0)
        with pytest.raises(Refused, match="group 2 has lost its data; run `shardkv recover 2`"):
            await control.move(before.shards_of(1)[0], 2)
        assert (await control.query()).shards == before.shards and not identity_of(cluster.group(2))

    in_a_cluster(body)


def test_the_number_of_a_group_that_has_left_is_free():
    async def body(cluster, control):
        await control.leave([2])
        await trio.sleep(1)
        new = start_duplicate_group(cluster, 2)
        await control.join({2: new._addresses})
        assert identity_of(new) not in (0, identity_of(cluster.group(2)))
        await check_duplicate_refused(cluster, cluster.group(2))

    in_a_cluster(body)


def test_a_join_does_not_mix_a_group_that_has_left_with_a_twin_that_reported_since():
    async def body(cluster, control):
        await control.leave([2])
        twin = start_duplicate_group(cluster, 2)
        await twin.wait_leader()
        await control.report(2, {"server-2-5": twin._addresses[0], "server-2-6": "unreachable"})
        named = cluster.group(2)._addresses
        await control.join({2: named})
        assert {*(await control.routing()).addresses[2]} == {*named, "unreachable"}
        assert not identity_of(twin)

    in_a_cluster(body)


@pytest.mark.medium
@pytest.mark.parametrize("after_ms", range(0, 16, 2))
def test_a_twin_that_reports_during_a_join_does_not_take_the_number(after_ms):
    async def body(cluster, control):
        real, twin = cluster.start_group(3), start_duplicate_group(cluster, 3)
        await real.wait_leader()
        await twin.wait_leader()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(control.join, {3: real._addresses})
            await trio.sleep(after_ms / 1000)
            with suppress(Refused):
                await cluster.controller_client().report(3, {"server-3-0": twin._addresses[0]})
        assert (await control.routing()).addresses[3] == real._addresses
        assert identity_of(real) and not identity_of(twin)

    in_a_cluster(body)


def test_a_join_forgets_the_further_peers_of_a_twin_that_reported_before():
    async def body(cluster, control):
        real, twin = cluster.start_group(3), start_duplicate_group(cluster, 3, peers=3)
        await twin.wait_leader()
        await control.report(3, {f"server-3-{peer}": address for peer, address in enumerate(twin._addresses)})
        await control.join({3: real._addresses})
        assert (await control.routing()).addresses[3] == real._addresses
        assert identity_of(real) and not identity_of(twin)

    in_a_cluster(body)


def test_an_upgrade_gives_an_identity_only_to_the_group_that_holds_the_shards():
    async def main(world):
        cluster = SimCluster(
            world, controllers=1, replicas=1, shards=4, service=True, level=features.GROUP_IDENTITIES - 1
        )
        control, real = cluster.controller_client(), cluster.start_group(1)
        cluster.store.start()
        await control.init({1: real._addresses})
        twin = start_duplicate_group(cluster, 1)
        await control.report(1, {"server-1-0": twin._addresses[0]})
        assert not identity_of(real) and not (await api.fetch_overview(control)).groups_without_identity
        with pytest.raises(Refused, match="group 1 at server-1-0-twin: it does not hold shard 0"):
            await api.upgrade_cluster_level(control, HIGHEST_LEVEL)
        assert not identity_of(twin) and (await api.fetch_overview(control)).groups_without_identity == (1,)
        await control.report(1, {"server-1-0": real._addresses[0]})
        await api.upgrade_cluster_level(control, HIGHEST_LEVEL)
        assert identity_of(real) and not (await api.fetch_overview(control)).groups_without_identity
        await check_duplicate_refused(cluster, twin)

    simulate(main, limit_s=200.0)


@pytest.mark.medium
def test_renewed_controllers_want_a_rebuild_from_all_groups_that_work_and_then_know_them():
    async def body(old, _):
        old.store.crash()
        new = copy_with_new_controllers(old, renewed=True, level=features.GROUP_IDENTITIES - 1)  # by files from before
        control, spare = new.controller_client(), start_duplicate_group(new, 3)
        for change in (control.init, control.join):
            with pytest.raises(Refused, match=r"were renewed.*`shardkv ctrl rebuild`"):
                await change({3: spare._addresses})
        assert (await api.fetch_overview(control)).pending_work == "rebuild" and "ctrl rebuild" in (
            await control.status()
        )["trouble"]
        # As its peers do.
        await control._group.call(ControllerMethod.STANDING, [2, group_addresses(old)[2]], deadline_s=5)
        assert (await api.fetch_overview(control)).peers == {2: group_addresses(old)[2]}
        with pytest.raises(Refused, match="group 2 answers, and has shards: leave out --lost 2"):
            await api.rebuild(control, group_addresses(old), [2])
        await api.rebuild(control, group_addresses(old), [])
        await control.join({3: spare._addresses})
        assert (await api.fetch_overview(control))[::3] == ("", ())
        await check_duplicate_refused(new, start_duplicate_group(new, 1))

    in_a_cluster(body)


def test_half_restored_controllers_refuse_a_join_and_a_rebuild():
    async def main(world):
        cluster = SimCluster(world, controllers=1, replicas=1, shards=4, service=True)
        control, group = cluster.controller_client(), cluster.start_group(1)
        cluster.store.start()
        begin = partial(announce_restore, cluster._controller().controller, "restore:ab:7")
        assert await begin({1: ["a"], 2: ["b"]}) == await begin({1: ["a"], 2: ["b"], 3: ["c"]}) == {1: ["a"], 2: ["b"]}
        with pytest.raises(Refused, match="has begun with group 2"):
            await begin({1: ["a"]})
        assert (await api.fetch_overview(control))[:2] == ("restore", "restore:ab:7")
        with pytest.raises(Refused, match="run `shardkv restore` again"):
            await control.init({1: group._addresses})
        with pytest.raises(Refused, match="run `shardkv restore` again"):
            await api.rebuild(control, group_addresses(cluster), [])

    simulate(main, limit_s=200.0)
    told = EntryFormatter(controller=True).format_encoded(
        encode_command(Put(b"restoring", pack_restore_in_progress("restore:ab:7", [1])))
    )
    assert told == "a restore begins: restore:ab:7"


@pytest.mark.parametrize("least", [1, (1 << 32) - 1, 1 << 62])
def test_a_renewed_incarnation_is_known_and_not_lower(least):
    new = renewed_incarnation(least)
    assert (
        is_renewed_incarnation(new)
        and not is_renewed_incarnation(least)
        and least < new == renewed_incarnation(new) < least + (1 << 32)
    )


@pytest.mark.medium
@pytest.mark.parametrize("level", [features.GROUP_IDENTITIES - 1, HIGHEST_LEVEL])
def test_an_empty_group_in_place_of_the_target_gives_a_shard_back_only_if_the_loss_is_accepted(level):
    async def body(cluster, stack):
        kv = cluster.client(deadline_s=10)
        await kv.get(IN[0])
        await lose_controllers_while(cluster, lambda: shard_state(cluster, 2, 0) is State.SERVING, 0, 2)
        await kv.put(IN[0], b"acknowledged by group 2")
        cluster.group(2)._membership = replace(cluster.group(2)._membership, level=level)
        cluster.group(2)._start_new(0)
        cluster.store.start()
        await trio.sleep(20)
        assert shard_state(cluster, 1, 0) is State.FROZEN
        assert (await cluster.controller_client().routing()).next is not None
        await cluster.controller_client().cancel(accept_loss=True)
        assert (await cluster.client(deadline_s=20).get(IN[0])).value == KEYS[IN[0]]

    run_with_filled_cluster(body)
