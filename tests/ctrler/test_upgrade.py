"""The level of a cluster rises between two changes, and no shard moves between levels."""

import pytest
import trio

from shardkv.ctrler.api import upgrade_cluster_level
from shardkv.ctrler.upgrade import check_and_raise_joiner_level
from shardkv.errors import Maybe, NotANumber, Refused
from shardkv.raftlog.levels import GroupLevelControl
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.group import SimPeer
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method
from shardkv.wire.replies import decode_reply_array

pytestmark = pytest.mark.virtual


async def old_cluster(world):
    """Groups 1 and 2 have two shards each, and group 3 waits."""
    cluster = SimCluster(world, shards=4, service=True, level=1)
    for gid in range(4):
        cluster.start_group(gid)
    control, kv = cluster.controller_client(), cluster.client()
    await control.init({gid: cluster._servers(gid) for gid in (1, 2)})
    await kv.put_many({f"key{number}": b"abc" for number in range(20)})
    return cluster, control, kv


def levels(cluster):
    return [
        max((peer.level.committed() for peer in group.peers.values()), default=0) for group in cluster._raft_groups()
    ]


async def all_keys_are_there(kv):
    assert len([row async for row in kv.scan()]) == 20


@pytest.mark.medium
def test_an_upgrade_raises_all_members_and_a_later_group_follows():
    async def main(world):
        cluster, control, kv = await old_cluster(world)
        for _ in range(2):
            await upgrade_cluster_level(control, 2)
            assert levels(cluster) == [2, 2, 2, 1]
        with pytest.raises(NotANumber, match="b'key1' is not an integer"):
            await kv.add("key1", 1)
        await control.join({3: cluster._servers(3)})
        assert levels(cluster) == [2, 2, 2, 2]
        await all_keys_are_there(kv)

    simulate(main)


@pytest.mark.medium
@pytest.mark.parametrize("behind_is", ["source", "target"])
def test_a_group_that_missed_the_upgrade_is_named_and_is_raised_before_a_shard_moves(behind_is):
    async def main(world):
        cluster, control, kv = await old_cluster(world)
        cluster.group(2).crash()
        with pytest.raises(Refused, match="group 2 did not answer"):
            await upgrade_cluster_level(control, 2)
        cluster.group(2).start()
        await all_keys_are_there(kv)
        assert levels(cluster) == [2, 2, 1, 1]
        await control.leave([2 if behind_is == "source" else 1])
        assert levels(cluster) == [2, 2, 2, 1]
        await all_keys_are_there(kv)

    simulate(main)


@pytest.mark.medium
@pytest.mark.parametrize("raised_by", ["upgrade", "join"])
def test_a_group_is_raised_although_the_controllers_lack_the_address_of_its_leader(raised_by):
    async def main(world):
        cluster, control, _ = await old_cluster(world)
        group = cluster.group(3)
        leader = await group.wait_leader()
        followers = tuple(name for peer, name in group.names.items() if peer != leader)
        if raised_by == "join":
            await upgrade_cluster_level(control, 2)
            await check_and_raise_joiner_level(
                cluster._controller().controller.directory._group_of(3, followers), 2, 5.0, 1.0
            )
        else:
            await control.join({3: followers})
            cluster.group(0).crash()  # so they forget the leader that the moves have found
            cluster.group(0).start()
            await upgrade_cluster_level(control, 2)
        assert (levels(cluster), group.leaders()) == ([2, 2, 2, 2], [leader])

    simulate(main)


@pytest.mark.medium
def test_a_follower_names_the_leader_and_a_leader_that_is_deposed_meanwhile_says_maybe():
    async def main(world):
        cluster, _, _ = await old_cluster(world)
        group, rpc = cluster.group(1), world.net.rpc(cluster._client_host("controller"))
        leader = await group.wait_leader()
        others = [peer for peer in group.names if peer != leader]

        async def ask(peer, level):
            return decode_reply_array(
                await rpc.call(group.names[peer], Method.PEER_UPGRADE, [level], gid=1, timeout_s=10)
            )

        assert await ask(others[0], 2) == [Code.NOT_LEADER, leader, group.names[leader]]
        assert (await ask(others[0], HIGHEST_LEVEL + 1))[0] == Code.REFUSED
        assert await ask(leader, 2) == [Code.OK]
        await trio.sleep(1)
        assert await ask(others[0], 2) == [Code.OK]
        group.crash(*others)
        assert await ask(leader, 3) == [Code.MAYBE, "this peer does not lead"]  # its entry may still be committed
        assert group.peers[leader].node.core.state.membership.level == 3
        assert await ask(leader, 3) == [Code.NOT_LEADER, None, None]

    simulate(main)


@pytest.mark.medium
def test_an_upgrade_waits_for_the_change_that_runs():
    async def main(world):
        cluster, control, kv = await old_cluster(world)
        cluster.group(2).crash()
        with pytest.raises(Maybe):
            await control.leave([1], deadline_s=2)
        with pytest.raises(Maybe):
            await upgrade_cluster_level(control, 2, 5)
        assert levels(cluster) == [1, 1, 0, 1]
        cluster.group(2).start()
        await upgrade_cluster_level(control, 2)
        assert (levels(cluster)[::2], list((await control.query()).groups)) == ([2, 2], [2])
        await all_keys_are_there(kv)

    simulate(main)


@pytest.mark.medium
def test_a_group_that_is_ahead_of_the_cluster_gets_no_shard():
    async def main(world):
        cluster, control, kv = await old_cluster(world)
        group = cluster.group(3)
        await group.peers[await group.wait_leader()].level.raise_to(2)
        await trio.sleep(1)
        with pytest.raises(Refused, match="group 3 is at level 2 and the cluster at 1: run `shardkv upgrade` first"):
            await control.join({3: cluster._servers(3)})
        await trio.sleep(3)
        group.crash()
        with pytest.raises(Maybe):  # a silent group may join
            await control.join({3: cluster._servers(3)}, deadline_s=3)
        group.start()
        with trio.fail_after(20):
            while "no shard moves between levels" not in (await control.status())["trouble"]:
                await trio.sleep(0.1)
        await all_keys_are_there(kv)

    simulate(main)


@pytest.mark.medium
def test_a_group_with_an_old_peer_cannot_join_an_upgraded_cluster(monkeypatch):
    async def main(world):
        cluster, control, _ = await old_cluster(world)
        await upgrade_cluster_level(control, 2)
        monkeypatch.setattr(SimPeer, "level", property(lambda peer: GroupLevelControl(peer.node, lambda other: 1)))
        with pytest.raises(Refused, match="group 3 cannot take the cluster's level 2: the program of peer"):
            await control.join({3: cluster._servers(3)})
        assert list((await control.query()).groups) == [1, 2]

    simulate(main)


def test_a_level_that_the_controllers_do_not_offer_is_refused():
    async def main(world):
        cluster, control, _ = await old_cluster(world)
        with pytest.raises(Refused, match=f"offers levels up to {HIGHEST_LEVEL}, not {HIGHEST_LEVEL + 1}"):
            await upgrade_cluster_level(control, HIGHEST_LEVEL + 1)
        assert levels(cluster) == [1, 1, 1, 1]

    simulate(main)
