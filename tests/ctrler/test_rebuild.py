"""New controllers get their configuration from the groups, guess nothing, and replace the old ones for good."""

from __future__ import annotations

import pytest
import trio

from shardkv.config import shard_of
from shardkv.ctrler import api
from shardkv.ctrler.config_store import CleanupTask
from shardkv.ctrler.move_types import UnexpectedReply
from shardkv.ctrler.rebuild import OwnerUnknown, decide_owners
from shardkv.ctrler.repairs import Repairs
from shardkv.errors import Maybe, Refused, Unavailable
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.shards import State
from shardkv.peer.small_files import SmallFiles
from shardkv.peer.standing import ControllerCheckIn, StoredEpochAndShardUse
from shardkv.peer.tokens import TokenListRefresher
from shardkv.raftlog.codec import CodecError, loads
from shardkv.raftlog.machine import AppliedAt
from shardkv.raftlog.net.access import AcceptedTokens, Role, Token, token_id
from shardkv.raftlog.types import LogId
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.tools.simulate.phases.controller_rebuild import copy_with_new_controllers, group_addresses
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, start_cluster
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.codes import Code
from shardkv.wire.protocol import (
    DeleteShard,
    InstallChunk,
    ListShards,
    Put,
    decode_command,
    encode_command,
    wrap_with_epoch,
)
from shardkv.wire.replies import ListedShard, ShardListing
from tests.support.recovery import (
    KEYS,
    SHARDS,
    check_has_all_keys,
    lose_controllers_while,
    recover,
    shard_state,
    standing_of,
)

pytestmark = pytest.mark.virtual


def serving(num, brought_by=None):
    return ListedShard(State.SERVING, num, brought_by or num, None, 0)


def frozen(num, to):
    return ListedShard(State.FROZEN, num, 1, to, 0)


def staging(num):
    return ListedShard(State.STAGING, num, num, None, 0)


def deleted(num, to=None):
    return ListedShard(State.DELETED, num, 1, to, 0)


def decided(records, lost=()):
    addresses = {gid: (f"at-{gid}",) for gid in range(1, 10)}
    return decide_owners(
        1, {gid: ShardListing(0, {0: one} if one else {}, addresses) for gid, one in records.items()}, lost
    )


@pytest.mark.parametrize(
    ("records", "lost", "owner", "tasks"),
    [
        ({1: serving(1), 2: None}, (), 1, []),
        ({1: serving(1), 2: staging(5)}, (), 1, [(2, 5, False)]),
        ({1: frozen(5, 2), 2: staging(5)}, (), 1, [(1, 5, True), (2, 5, False)]),
        ({1: frozen(5, 2), 2: deleted(5)}, (3,), 1, [(1, 5, True)]),
        ({1: frozen(5, 2), 2: serving(5)}, (), 2, [(1, 5, False)]),
        ({1: serving(5, 1), 2: serving(5)}, (), 1, [(2, 5, False)]),  # cancelled with --accept-loss
        ({1: frozen(5, 2), 2: frozen(6, 3), 3: staging(6)}, (), 2, [(1, 5, False), (2, 6, True), (3, 6, False)]),
        ({1: frozen(5, 2)}, (2,), 2, []),  # group 2 may have served it
        ({1: frozen(5, 2), 2: deleted(6, 4)}, (3, 4), 4, []),
        ({1: frozen(5, 2), 2: staging(7)}, (3,), 3, []),  # it may have gone on to group 3 in between
        ({1: deleted(5, 0)}, (), 0, []),
        ({1: frozen(5, 0), 2: ListedShard(State.DELETED, 8, 7, 0, 0)}, (), 0, []),  # created anew, and left again
    ],
)
def test_the_last_copy_of_a_shard_decides(records, lost, owner, tasks):
    decision = decided(records, lost)
    assert decision.owners == [owner]
    assert decision.tasks == {CleanupTask(gid, 0, num, keep) for gid, num, keep in tasks}
    assert decision.orphans == [0] * (owner in lost)


@pytest.mark.parametrize("records", [{1: serving(1), 2: serving(1)}, {1: serving(1), 2: serving(2)}])
def test_of_two_groups_that_serve_a_shard_neither_is_chosen(records):
    with pytest.raises(Refused, match="groups 1 and 2 both have shard 0"):
        decided(records)


@pytest.mark.parametrize(
    "records",
    [
        {1: frozen(5, 2), 2: None},
        {1: frozen(5, 2), 2: deleted(3, 1)},
        {1: frozen(5, 2), 2: ListedShard(State.DELETED, 6, 5, 3, 0), 3: None},
        {1: frozen(5, 2), 2: staging(7)},  # it may be on its way back from a group that nobody knows
        {1: frozen(5, 2), 2: ListedShard(State.DELETED, 7, 7, None, 0)},  # and that move was cancelled
        {1: frozen(5, 0), 2: staging(7)},
    ],
)
def test_a_frozen_copy_is_not_served_if_a_later_one_may_have_been_on_lost_disks(records):
    with pytest.raises(OwnerUnknown, match="--lost"):
        decided(records)


@pytest.mark.parametrize(
    ("records", "is_advised"),
    [
        ({1: serving(1)}, True),
        ({1: frozen(5, 0), 2: staging(7)}, True),
        ({}, False),  # its group is down
        ({1: frozen(5, 2)}, False),  # the target has lost its record
        ({1: frozen(5, 2), 2: ListedShard(State.DELETED, 8, 7, 3, 0)}, False),  # it has sent on a later copy
        ({1: frozen(5, 0), 2: ListedShard(State.DELETED, 8, 7, 3, 0)}, False),
    ],
)
def test_an_unused_number_is_advised_only_if_no_other_shard_shows_a_loss(records, is_advised):
    held = {1: {0: frozen(5, 2)}, 2: {0: staging(7)}, 3: {}}
    for gid, record in records.items():
        held[gid][1] = record
    with pytest.raises(OwnerUnknown) as unclear:
        decide_owners(2, {gid: ShardListing(0, shards, {}) for gid, shards in held.items()}, ())
    assert ("unused number" in str(unclear.value)) == is_advised and "--empty" not in str(unclear.value)


@pytest.mark.parametrize("lost", [(), (3,)])
@pytest.mark.parametrize("records", [{1: frozen(5, 4)}, {1: frozen(5, 2), 2: deleted(6, 4)}])
def test_a_group_that_a_shard_went_to_must_be_asked(records, lost):
    with pytest.raises(OwnerUnknown) as unclear:
        decided(records, lost)
    assert unclear.value.hints == {4: ("at-4",)}


def test_the_history_skips_the_numbers_before_a_repair():
    repairs = Repairs(made=(api.Repair("rebuild", 0, 103, (), ""), api.Repair("recovery", 104, 300, (), "")))
    assert list(repairs.config_numbers(1, 301, 301)) == [103, 104, 300, 301]
    assert list(repairs.config_numbers(104, 200, 301)) == [104]
    assert list(repairs.config_numbers(1, 50, 301)) == []


def test_a_group_takes_epochs_only_from_level_4_on_and_never_a_lower_one():
    machine = GroupMachine(SHARDS)
    with MemoryEngine(MemoryDisk(machine.tables)).write() as txn:

        def code(epoch, command, level=4):
            data = wrap_with_epoch(epoch, encode_command(command))
            return loads(machine.apply(txn, data, AppliedAt(LogId(1, 1), 0, level), None))[0]

        before = machine.state_hash(txn)
        assert code(7, DeleteShard(0, 1), 3) == code(0, ListShards(), 3) == Code.BAD_REQUEST
        assert code(0, ListShards()) == Code.OK
        assert machine.state_hash(txn) == before
        assert code(7, ListShards()) == Code.OK
        assert machine.state_hash(txn) != before
        assert code(0, DeleteShard(0, 900)) == code(6, DeleteShard(0, 900)) == code(6, ListShards()) == Code.REFUSED
        assert code(7, DeleteShard(0, 1)) == code(8, DeleteShard(0, 2)) == Code.OK
    assert not machine.grows(wrap_with_epoch(7, encode_command(DeleteShard(0, 1))))
    with pytest.raises(CodecError):
        decode_command(wrap_with_epoch(7, encode_command(Put(b"k", b"v"))))


# --- whole clusters --------------------------------------------------------------------------------------------------


def with_keys(body, groups=2):
    async def whole(world):
        cluster = await start_cluster(world, groups=groups, replicas=1, ctrl_peers=1, shards=SHARDS)
        await cluster.client().put_many(KEYS)
        await body(cluster)

    simulate(whole, limit_s=200.0)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("gid", "state", "owner"), [(2, State.STAGING, 1), (1, State.FROZEN, 1), (2, State.SERVING, 2)]
)
def test_a_rebuild_in_the_middle_of_a_move_loses_no_key(gid, state, owner):
    async def body(old):
        new = await lose_controllers_while(old, lambda: shard_state(old, gid, 0) is state, 0, 2)
        control = new.controller_client()
        num = await api.rebuild(control, group_addresses(old), [])
        assert (await control.query()).shards == (owner, 2, 1, 2)
        await check_has_all_keys(new)
        old.store.start()  # it tries to finish its change
        await trio.sleep(3)
        assert shard_state(old, 3 - owner, 0) is State.DELETED
        assert await control.leave([2]) == num + 1
        assert [past.config.num for past in await control.history()] == [num, num + 1]
        assert [(one.kind, one.num) for one in (await api.fetch_repairs(control))[0]] == [("rebuild", num)]
        await check_has_all_keys(new)
        with pytest.raises(Refused, match="a rebuild is for empty ones"):
            await api.rebuild(control, group_addresses(old), [])

    with_keys(body)


@pytest.mark.medium
def test_a_frozen_copy_that_may_be_out_of_date_is_served_only_by_a_recovery():
    async def body(old):
        new = await lose_controllers_while(old, lambda: shard_state(old, 1, 0) is State.FROZEN, 0, 2)
        control = new.controller_client()
        target = new._controller().controller.directory.group_at(2, tuple(group_addresses(old)[2].values()))
        await target.command(encode_command(InstallChunk(0, 7, b"", b"")), deadline_s=5)  # a later move begins
        with pytest.raises(Refused, match=r"has shard 0: .* cancelled and repeated .* give --lost an unused number"):
            await api.rebuild(control, group_addresses(old), [])
        await api.rebuild(control, group_addresses(old), [9])
        await recover(new, [9], [])
        await check_has_all_keys(new)

    with_keys(body)


@pytest.mark.medium
def test_a_silent_group_stops_the_rebuild_and_a_lost_one_keeps_its_shards():
    async def body(old):
        old.store.crash()
        old.group(2).crash()
        new = copy_with_new_controllers(old)
        control = new.controller_client()
        with pytest.raises(Refused, match=r"no answer from group 2 .* --lost 2"):
            await api.rebuild(control, group_addresses(old), [])
        with pytest.raises(Refused, match="shards 1, 3"):
            await api.rebuild(control, {1: group_addresses(old)[1]}, [])
        await api.rebuild(control, group_addresses(old), [2])
        assert (await control.query()).shards == (1, 2, 1, 2)
        with pytest.raises(Unavailable):
            await new.client(deadline_s=1).get(next(key for key in KEYS if shard_of(key, SHARDS) == 1))
        with pytest.raises(Refused, match="shardkv recover 2"):
            await control.leave([2])
        old.group(2).start()  # it was not lost after all
        await api.rebuild(control, group_addresses(old), [])
        await control.leave([2])
        await check_has_all_keys(new)

    with_keys(body)


@pytest.mark.slow
def test_old_controllers_with_higher_numbers_move_nothing():
    async def body(old):
        new = copy_with_new_controllers(old)
        num = await api.rebuild(new.controller_client(), group_addresses(old), [])
        router = new.client()._router
        await router.refresh()
        controller = old._controller().controller
        while await controller.move(0, 1) <= num:
            pass
        router._adopt_routing(await controller.query())
        assert (await router.config()).num == num
        with pytest.raises(UnexpectedReply, match="the controllers were rebuilt"):
            await controller.move(0, 2)
        assert shard_state(old, 1, 0) is State.SERVING

    with_keys(body)


@pytest.mark.medium
def test_empty_controllers_hide_no_keys_and_take_no_tokens_away(tmp_path):
    async def body(old):
        await old.controller_client().grant("app", Token(bytes(32)), Role.READ)
        new, taken = copy_with_new_controllers(old), []
        control = new.controller_client()
        with pytest.raises(Unavailable, match="`shardkv status` says what comes next"):
            await new.client(deadline_s=1).get(b"k0")
        with pytest.raises(Refused, match="group 1 has had shards"):
            await control.init({1: old._servers(1)})
        await standing_of(new, 3, StoredEpochAndShardUse()).ask(taken.append, 5)
        with pytest.raises(Refused, match=r"no configuration.*until.*first change.*lost their data.*ctrl rebuild"):
            await standing_of(new, 2, StoredEpochAndShardUse(0, True)).ask(taken.append, 5)
        assert not taken
        old.start_group(3)
        with pytest.raises(Refused, match="group 2 has had shards"):
            await control.join({3: old._servers(3)})
        await api.rebuild(control, {1: group_addresses(old)[1]}, [])  # group 2 has called
        files = SmallFiles(tmp_path)
        await standing_of(new, 3, StoredEpochAndShardUse(), files).ask(taken.append, 5)
        with pytest.raises(Refused, match="older than the last"):
            await standing_of(old, 3, StoredEpochAndShardUse(), files).ask(taken.append, 5)
        assert taken == [[]]
        await check_has_all_keys(new)

    with_keys(body)


def test_a_peer_whose_group_has_seen_a_rebuild_drops_the_old_tokens(tmp_path):
    async def body(old):
        token, access, past = Token(bytes(32)), AcceptedTokens({}), [StoredEpochAndShardUse(0, True)]
        await old.controller_client().grant("app", token, Role.READ)
        files = SmallFiles(tmp_path)
        standing = ControllerCheckIn(old.controller_client()._group, 1, {}, lambda: past[0], files)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(TokenListRefresher(access, standing, files, lambda: None).run, print)
            await trio.sleep(1)
            assert access.find(token_id(token.verifier))
            past[0] = StoredEpochAndShardUse(7, True)  # it reaches only the old controllers
            await trio.sleep(5)
            assert not access.find(token_id(token.verifier))
            nursery.cancel_scope.cancel()

    with_keys(body)


@pytest.mark.medium
def test_a_group_that_joins_empty_controllers_while_it_is_down_gets_no_empty_shards():
    async def body(old):
        old.group(1).crash()
        control = copy_with_new_controllers(old).controller_client()
        with pytest.raises(Maybe):
            await control.init({1: old._servers(1)}, deadline_s=3)
        old.group(1).start()
        await trio.sleep(6)
        assert "group 1 has had shards" in (await control.status())["trouble"]
        assert shard_state(old, 1, 1) is State.ABSENT

    with_keys(body)


def test_a_rebuild_below_level_4_is_refused():
    async def body(world):
        cluster = SimCluster(world, controllers=1, service=True, level=3)
        cluster.store.start()
        with pytest.raises(Refused, match="`shardkv status` says why it has not risen"):
            await api.rebuild(cluster.controller_client(), {}, [1])

    simulate(body)
