"""A disk that hangs in the record of a lost or regained leader ends its peer only if something else waits for log/."""

import pytest
import trio

from shardkv.peer.disk import STATE_COMMIT_TIMEOUT_S
from shardkv.peer.raft_replica import health_text
from shardkv.raftlog.node import StorageStalled
from shardkv.raftlog.storage import read_journal
from shardkv.store.memory_engine import MemoryEngine
from shardkv.store.writer import CommitStalled
from shardkv.testing import World, start_cluster
from shardkv.tools.cluster.local import GRACEFUL_SHUTDOWN_TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.virtual]

HANG_S = 60


def with_idle_group(story):
    """Run `story(cluster, group)` on a simulated group of three that has stored one key, and has nothing to do."""

    async def trial():
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=3, shards=1)
        await cluster.client().put("key", b"before")
        await trio.sleep(10)
        await story(cluster, cluster._group(1))

    world = World(1)
    world.run(trial)


async def cut_and_hang(cluster, group):
    """Cut the peers off from each other, and return when the disk of each hangs in its record."""
    for name in group.names.values():
        await cluster.slow_disk(name, HANG_S)
    cluster.partition(*group.names.values())
    await trio.sleep(5)
    assert [peer.node.is_writing_journal_alone for peer in group.peers.values()] == [True] * 3


def errors(group):
    return {peer: type(error) for peer, error in group._died}


async def step_clocks(group, step_s):
    """Set the peers' wall clocks, and wait until the commit that stores the group's time has recorded that."""
    for name in group.names.values():
        group._world._machine(name).set_clock(ahead_s=step_s)
    await trio.sleep(2)
    for peer in group.peers.values():
        with peer.log.engine.read() as txn:
            assert any(line.name.startswith("group's time was") for line in read_journal(txn)) == bool(step_s)


def health(group):
    return {health_text(peer.node) for peer in group.peers.values()}


@pytest.mark.parametrize("step_s", [0, 3600])
def test_an_idle_group_serves_after_a_cut_of_two_minutes_in_which_its_disks_hung_for_one(step_s):
    async def story(cluster, group):
        await step_clocks(group, step_s)
        await cut_and_hang(cluster, group)
        for name in group.names.values():
            await cluster.heal_disk(name)  # the commit that has begun still hangs
        await trio.sleep(2 * HANG_S)
        cluster.heal()
        assert errors(group) == {}
        await cluster.client().put("key", b"after")

    with_idle_group(story)


def test_the_record_of_a_regained_leader_may_hang_until_a_write_waits_behind_it():
    async def story(cluster, group):
        leader = await cluster.leader(1)
        peer, name = next((peer, name) for peer, name in group.names.items() if name != leader)
        cluster.isolate(name)
        await trio.sleep(5)
        await cluster.slow_disk(name, HANG_S)
        cluster.heal()
        await trio.sleep(STATE_COMMIT_TIMEOUT_S + 10)
        assert errors(group) == {} and group.peers[peer].node.is_writing_journal_alone
        await cluster.client().put("key", b"after")
        await trio.sleep(7)
        assert errors(group) == {peer: StorageStalled}

    with_idle_group(story)


def test_another_job_or_a_stop_behind_the_record_ends_its_peer_unless_the_record_returns_in_time():
    async def story(cluster, group):
        await cut_and_hang(cluster, group)
        began = trio.current_time()
        group.peers[0].log.submit(lambda txn: None, lambda _: None)
        await cluster.stop(group.names[1])
        assert trio.current_time() - began < GRACEFUL_SHUTDOWN_TIMEOUT_S, "the simulator had to kill it"
        await trio.sleep_until(began + STATE_COMMIT_TIMEOUT_S - 1)
        assert errors(group) == {1: CommitStalled}
        await trio.sleep(3)
        assert errors(group) == {1: CommitStalled, 0: CommitStalled}

        await cluster.heal_disk(group.names[2])
        await trio.sleep_until(began + HANG_S - 11)  # the record hangs for about eight more seconds
        last = group.peers[2]
        assert last.node.is_writing_journal_alone
        await cluster.stop(group.names[2])
        assert 2 not in errors(group)
        with MemoryEngine(last.log.engine.disk).read() as txn:
            assert [*read_journal(txn)][-1].name == "stop"

    with_idle_group(story)


def test_a_peer_is_not_healthy_while_its_record_hangs():
    async def story(cluster, group):
        await cut_and_hang(cluster, group)
        assert health(group) == {"ok"}, "three seconds may be a busy disk"
        await trio.sleep(5)
        assert health(group) == {"a commit of its log/ hangs: it can store no writes until that ends"}
        await trio.sleep(HANG_S)
        assert health(group) == {"ok"}

    with_idle_group(story)
