"""Addresses and identities of groups, when records are written at the same time and peers come and go."""

from functools import partial

import pytest
import trio

from shardkv.config import MAX_SERVERS_PER_GROUP
from shardkv.ctrler.config_store import addresses_key
from shardkv.ctrler.identities import any_peer_has_identity, fetch_group_views
from shardkv.errors import Refused, Unavailable
from shardkv.raftlog import features
from shardkv.wire.codes import Code, error
from shardkv.wire.protocol import DeleteShard, Identify, InstallChunk, Method, encode_command
from tests.ctrler.fakes import at, lost, on_fakes, peers

pytestmark = pytest.mark.virtual

PROBE = encode_command(InstallChunk(0, 1, b"", b""))


async def known(controller, gid):
    return list((await controller.directory.addresses(gid)).values())


@on_fakes
async def test_reports_through_two_controllers_at_once_are_both_kept_and_a_repeat_writes_nothing(rig):
    controller = rig.controller()
    controller.records.store.before(
        addresses_key(1), partial(rig.controller().directory.report, 1, {"server-1-0": "a"})
    )
    for _ in range(2):
        await controller.directory.report(1, {"server-1-1": "b"})
    assert (await known(controller, 1), len(controller.records.store.written)) == (["a", "b"], 1)


@on_fakes
async def test_of_too_many_peers_the_oldest_are_forgotten(rig):
    controller = rig.controller()
    for peer in range(MAX_SERVERS_PER_GROUP + 1):
        await controller.directory.report(1, {f"server-1-{peer}": str(peer)})
    assert sorted(map(int, await known(controller, 1))) == list(range(1, MAX_SERVERS_PER_GROUP + 1))


@on_fakes
async def test_a_leader_can_remove_peer_0_but_no_name_without_a_number(rig):
    controller = rig.controller()
    await controller.directory.report(1, {"odd": "a", "server-1-0": "b"})
    await controller.directory.report(1, {"server-1-1": "c"}, removed=lambda peer: True)
    assert await known(controller, 1) == ["a", "c"]


@on_fakes
async def test_a_join_keeps_the_names_that_the_peers_have_reported(rig):
    controller = rig.controller()
    await controller.directory.report(1, names := {"server-1-4": "at-1", "server-1-5": "b"})
    await controller.join(at(1))
    assert await controller.directory.addresses(1) == names


@on_fakes
async def test_no_report_comes_between_the_addresses_of_a_join_and_its_post(rig):
    controller = await rig.cluster(1)
    rig[2].before(Method.PEER_INFO, partial(trio.sleep, 0.3))
    twin = rig.new_group(2, "twin")
    join = await rig.begin(controller.join, at(2), wait_s=0.1)
    with pytest.raises(Refused, match="has shown that it belongs"):
        await controller.directory.report(2, {"server-2-0": "twin"})
    assert (await join.end(), twin.shards()) == (2, [])


@pytest.mark.parametrize("level", [features.GROUP_IDENTITIES - 1, features.GROUP_IDENTITIES])
@on_fakes
async def test_only_with_identities_is_a_twin_kept_from_the_number_of_a_member(rig, level):
    rig.solo.level = level
    controller = await rig.cluster(1)
    rig.new_group(1, "twin")
    job = await rig.begin(controller.directory.report, 1, {"server-1-0": "twin"})
    assert isinstance(await job.end(), Refused) == bool(rig[1].got(Identify)) == (level == features.GROUP_IDENTITIES)


@on_fakes
async def test_a_group_that_has_left_frees_its_number_also_if_a_write_is_lost(rig):
    controller = await rig.cluster(1, 2)
    await controller.leave([2])
    rig[2].wipe()
    controller.records.store.before(addresses_key(2), lost, None, lost)
    assert await controller.join(at(2)) == 3
    assert await rig.owners() == (2, 2, 1, 1)


@on_fakes
async def test_a_slow_join_does_not_take_the_identity_from_a_member(rig):
    controller = await rig.cluster(1)
    await controller.directory.forget_identity(1)
    assert await controller.directory.groups_without_identity() == []


@pytest.mark.parametrize(
    ("other", "named", "stays"),
    [("twin", "own", False), ("own", "own", True), ("down", "own", True), ("own", "empty", True)],
)
@on_fakes
async def test_a_join_forgets_only_the_peers_that_show_another_identity_than_the_named_ones(rig, other, named, stays):
    controller = await rig.cluster(1, 2)
    await controller.leave([2])
    rig.new_group(2, "twin").box.do(Identify(5))
    rig.new_group(2, "empty")
    rig[2].addresses += ["own", "own too"]
    named += " too" * (named == other)
    await controller.directory.report(2, {"server-2-0": named, "server-2-1": other})
    await controller.directory.store_join_addresses(2, [named])
    assert await known(controller, 2) == [named, other][: 1 + stays]


@pytest.mark.parametrize("is_down", [False, True])
@pytest.mark.parametrize("identity", [0, 5])
@on_fakes
async def test_a_first_join_forgets_a_twin_whose_peer_is_no_member_of_the_named_group(rig, identity, is_down):
    controller = await rig.cluster(1)
    rig[2].members = {0: "at-2:1"}
    if identity:
        rig[2].box.do(Identify(identity))
    rig.new_group(2, "twin").down = is_down
    await controller.directory.report(2, {"server-2-1": "twin", **peers(2)[2]})
    with trio.fail_after(5):
        await controller.join(at(2))
    assert (await known(controller, 2), await rig.owners()) == (["at-2"], (2, 2, 1, 1))


@on_fakes
async def test_a_join_that_names_one_peer_keeps_those_that_lag_are_down_or_were_just_added(rig):
    controller = await rig.cluster(1, 2)
    await controller.leave([2])
    rig[2].members = {0: "at-2:1", 1: "lagging:1", 2: "alias-of-down:1"}
    rig[2].addresses.append("added")
    rig.new_group(2, "lagging:1")
    reported = ["at-2", "lagging:1", "down", "added"]
    await controller.directory.report(2, {f"server-2-{peer}": address for peer, address in enumerate(reported)})
    await controller.join(at(2))
    assert await known(controller, 2) == reported


@pytest.mark.parametrize(("its_partner", "stays"), [("own:1", True), ("twin:1", False)])
@pytest.mark.parametrize("number", [1, 2])
@on_fakes
async def test_without_identities_the_members_that_a_peer_knows_show_its_group(rig, number, its_partner, stays):
    controller = await rig.cluster(1)
    rig[2].members = {0: "own:1", 1: "own:2"}
    rig.new_group(2, "other:1").members = {0: its_partner, number: "other:1"}
    await controller.directory.report(2, {**peers(2)[2], f"server-2-{number}": "other:1"})
    await controller.join(at(2))
    assert await known(controller, 2) == ["at-2", "other:1"][: 1 + stays]


@on_fakes
async def test_a_twin_at_the_address_of_a_dead_member_is_forgotten(rig):
    controller = await rig.cluster(1, 2)
    await controller.leave([2])
    rig[2].members = {0: "own:1", 1: "reused:1"}
    rig.new_group(2, "reused:1").box.do(Identify(5))
    await controller.directory.report(2, {"server-2-1": "reused:1"})
    await controller.join(at(2))
    assert await known(controller, 2) == ["at-2"]


@on_fakes
async def test_one_peer_with_the_identity_is_enough_and_a_refusal_shows_none(rig):
    rig[1].box.do(Identify(5))
    rig[2].before(Method.IDENTITY, error(Code.BAD_REQUEST, "unknown method"))
    views = await fetch_group_views("ab", {"a": rig.group_of(1), "b": rig.group_of(2)}.get)
    assert [view.identity for view in views.values()] == [5, None]
    rig[2].down = True
    with trio.fail_after(0.1):
        assert await any_peer_has_identity([rig.group_of(2), rig.group_of(1)], 5)


@on_fakes
async def test_a_command_waits_only_until_its_own_deadline_while_another_asks_for_the_identity(rig):
    controller = rig.controller()
    await controller.directory.report(1, peers(1)[1])
    group = await controller.directory.group(1)
    rig[1].before(Identify, partial(trio.sleep, 3))
    first = await rig.begin(partial(group.command, PROBE, deadline_s=2))
    with pytest.raises(Unavailable, match="no identity yet"):
        await group.command(PROBE, deadline_s=1)
    assert await group.command(encode_command(DeleteShard(1, 1)), deadline_s=1) == [0]
    assert await first.end() == [0, b""]
    assert await controller.directory.identify(1, 1) == rig[1].box.read(Method.IDENTITY)[1]
    assert len(rig[1].got(Identify)) == 1


@on_fakes
async def test_a_group_without_addresses_is_silent_and_a_retired_one_refuses_shards(rig):
    controller = rig.controller()
    began = trio.current_time()
    with pytest.raises(Unavailable, match="addresses of group 1 are not known"):
        await (await controller.directory.group(1)).command(PROBE, deadline_s=3)
    assert trio.current_time() - began == pytest.approx(3)
    await controller.change_repairs(lambda repairs: repairs._replace(retired=frozenset([1])))
    assert "it is given up" in (await (await controller.directory.group(1)).command(PROBE, deadline_s=3))[1]


@on_fakes
async def test_the_first_level_with_identities_gives_them_to_old_members_and_frees_them(rig):
    rig.solo.level = features.GROUP_IDENTITIES - 1
    controller = await rig.cluster(1, 2)
    rig.solo.level = rig[1].box.level = rig[2].box.level = features.GROUP_IDENTITIES
    assert await controller.directory.groups_without_identity() == [1, 2]
    rig.new_group(2, "twin")
    with pytest.raises(Refused, match="has shown that it belongs"):
        await controller.directory.report(2, {"server-2-0": "twin"})
    await controller.leave([2])
    await controller.directory.report(2, {"server-2-0": "twin"})
    assert await controller.join({2: ["twin"]}) == 3


@on_fakes
async def test_a_group_that_is_no_member_gets_no_identity_and_a_silent_member_without_one_may_move(rig):
    rig.solo.level = features.GROUP_IDENTITIES - 1
    controller = await rig.cluster(1)
    rig.solo.level, rig[1].addresses = features.GROUP_IDENTITIES, ["new"]
    for gid, address in ((2, "at-2"), (2, "other"), (1, "new")):
        await controller.directory.report(gid, {f"server-{gid}-0": address})
    assert (await known(controller, 1), rig[2].asked) == (["new"], [])
