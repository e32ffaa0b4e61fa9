"""The survey finds a broken link between simulated peers, and takes no restart for one."""

import pytest
import trio

from shardkv.raftlog.net.access import Role
from shardkv.testing import World, start_cluster
from shardkv.tools.cluster.remote import survey
from shardkv.tools.cluster.remote.known_peers import KnownPeers
from shardkv.tools.cluster.remote.running import RunningCluster


async def health_of_controllers(cluster):
    host = cluster._client_host()
    host.role = Role.ADMIN
    return await survey.survey_group(RunningCluster(cluster._world.net.rpc(host), KnownPeers(cluster.controllers)), 0)


async def start_with_followers(world):
    cluster = await start_cluster(world, ctrl_peers=3, groups=1, replicas=1, shards=1)
    group = cluster._group(0)
    leader = await group.wait_leader()
    return cluster, {peer: name for peer, name in group.names.items() if peer != leader}


@pytest.mark.slow
@pytest.mark.parametrize("cut", ["partition", "cut_one_way"])
def test_a_cut_between_idle_followers_is_found_until_it_is_healed(cut):
    async def trial():
        cluster, followers = await start_with_followers(world)
        one, other = followers
        getattr(cluster, cut)([followers[one]], [followers[other]])
        await trio.sleep(15)  # until TCP's keepalive has closed the idle connections
        group = await health_of_controllers(cluster)
        assert group.broken_links == {(one, other), (other, one)}
        assert group.failures_survived() == 0 and not any(group.problems.values())
        await cluster.settle()

        cluster.heal()
        group = await health_of_controllers(cluster)
        assert not group.broken_links and group.failures_survived() == 1

    world = World(1)
    world.run(trial)


@pytest.mark.slow
def test_dials_that_got_no_answer_while_a_peer_was_down_are_no_broken_link():
    async def trial():
        cluster, followers = await start_with_followers(world)
        name = followers[min(followers)]
        for down_s in (0.1, 20, 20.6, 21.2, 21.8):  # it returns in different parts of a dial and of the backoff
            await cluster.kill(name)
            cluster.isolate(name)
            await trio.sleep(down_s)
            cluster.heal()
            await cluster.start(name)
            group = await health_of_controllers(cluster)
            assert not group.broken_links and group.failures_survived() == 1

    world = World(1)
    world.run(trial)
