"""A peer that runs from a disk that its group has replaced says so."""

import pytest
import trio

from shardkv.raftlog.membership import admit_replacement
from shardkv.raftlog.types import LogId
from shardkv.testing import World, start_cluster


@pytest.mark.slow
def test_a_peer_on_a_replaced_disk_names_the_refusal_with_and_without_a_leader():
    async def trial():
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=3, shards=1)
        group = cluster._group(1)
        leader = await group.wait_leader()
        old, other = group.names.keys() - {leader}
        await cluster.kill(group.names[old])
        await trio.sleep(2)  # until its leader no longer takes it for running
        at = await admit_replacement(group.peers[leader].node, old, group._incarnations[old] + 1, 2.0)
        assert isinstance(at, LogId)
        await cluster.start(group.names[old])
        await trio.sleep(3)
        assert group.peers[old].node.leader() == leader
        assert "its disk was replaced" in group.peers[old].replica.denied_by_group()
        assert [group.peers[peer].replica.denied_by_group() for peer in (leader, other)] == ["", ""]

        await cluster.kill(group.names[leader])
        await trio.sleep(3)
        assert group.peers[old].node.leader() is None
        assert "its disk was replaced" in group.peers[old].replica.denied_by_group()

    world = World(1)
    world.run(trial)
