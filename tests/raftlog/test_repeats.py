"""A slow group gets no more work because its clients repeat their writes."""

from __future__ import annotations

import pytest

from shardkv.client.in_flight import call_each_concurrently
from shardkv.raftlog.machine import NotTaken, Operation, OperationOutcome, Unknown
from shardkv.raftlog.rsm import MAX_REQUESTS_PER_OPERATION, MAX_WAITING_RETRY_BYTES, InFlightOperations
from shardkv.raftlog.state import RaftConfig
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

pytestmark = pytest.mark.virtual


@pytest.mark.slow
def test_writes_end_though_the_queue_is_longer_than_any_attempt() -> None:
    """If each repeat were another entry, the queue would never become shorter, and every reply would come too late."""

    async def body(world: SimWorld) -> None:
        cluster = SimCluster(world, shards=2, config=RaftConfig(append_bytes_max=1, effects_bytes_max=1))
        await cluster._set_up(cluster._controller().controller)
        kv = cluster.client(own_controller=True)
        found = await call_each_concurrently(range(60), lambda number: kv.put(f"k{number}", b"v", deadline_s=60))
        assert list(found.values()) == [1] * 60

    simulate(body, disk=DiskConditions(commit_s=(0.15, 0.2)))


@pytest.mark.slow
def test_shards_move_though_the_queue_is_longer_than_any_attempt() -> None:
    """The same with the commands of a move, which have no session."""

    async def body(world: SimWorld) -> None:
        cluster = SimCluster(world, shards=16, config=RaftConfig(append_bytes_max=1, effects_bytes_max=1))
        await cluster._set_up(cluster._controller().controller)

    simulate(body, disk=DiskConditions(commit_s=(0.3, 0.4)), limit_s=120)


def test_each_repeat_gets_one_outcome_and_few_are_kept() -> None:
    repeats, operation = InFlightOperations(), Operation(7, 1, 1, 0, b"a")
    told: list[OperationOutcome] = []
    assert not repeats.join(operation, told.append)
    done = repeats.expect(operation, told.append)
    assert not repeats.join(operation._replace(command=b"of another shard"), told.append)
    assert all(repeats.join(operation, told.append) for _ in range(MAX_REQUESTS_PER_OPERATION))
    assert [type(outcome) for outcome in told] == [Unknown]
    done(NotTaken("no space"))
    assert told[1:] == [NotTaken("no space")] * MAX_REQUESTS_PER_OPERATION
    assert not repeats.join(operation, told.append)


def test_large_repeats_are_limited_by_their_bytes() -> None:
    repeats = InFlightOperations()
    for seq in (1, 2):  # the second one has the room that the first one had
        operation = Operation(7, seq, 1, 0, bytes(MAX_WAITING_RETRY_BYTES // 2))
        told: list[OperationOutcome] = []
        done = repeats.expect(operation, told.append)
        assert all(repeats.join(operation, told.append) for _ in range(3))
        done(NotTaken("no space"))
        assert [type(outcome) for outcome in told] == [Unknown, NotTaken, NotTaken, NotTaken]
