"""A time limit of a seed waits for a peer that catches up, but only if it is as fast as its world allows."""

from dataclasses import replace

import pytest

from shardkv.errors import flatten_exception_group
from shardkv.raftlog import features
from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.limits import NodeLimits
from shardkv.tools.simulate import run as swarm
from shardkv.tools.simulate.parameters import draw_parameters
from shardkv.tools.simulate.phases.members import MembershipPhase
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

pytestmark = pytest.mark.virtual

LIMIT_S = 5.0
PUTS = 80
DISK = DiskConditions(commit_s=(0.09, 0.1), announce_s=(0.001, 0.002))


def add_a_peer(monkeypatch, raft: RaftConfig, new_disk: DiskConditions) -> float:
    """How long it takes, in a group whose log has an entry for each put."""
    params = replace(draw_parameters(1), groups=1, replicas=1, shards=1, rows=0, clients=0, disk=DISK, raft=raft)
    params = replace(params, limits=NodeLimits(batch_operations=1), upgrade=False, forming=False, wrong_addresses=False)
    monkeypatch.setattr(swarm, "draw_parameters", lambda seed: params)
    monkeypatch.setattr(swarm, "POST_FAULT_STEP_LIMIT_S", LIMIT_S)
    monkeypatch.setattr(swarm, "STEP_LIMIT_EXTRA_COMMIT_TIMES", 0)

    async def body(world: SimWorld) -> float:
        run = swarm.SeedRun(world, swarm.SeedOutcome(1), invariants=False)
        await run._start_cluster_and_clients()
        kv = run.cluster.client(own_controller=True)
        for _ in range(PUTS):
            await kv.put("k", b"")
        group = run.cluster._groups[1]
        assert group.peers[0].level.committed() >= features.MEMBER_CHANGES
        operator = MembershipPhase(run.nemesis, group, [], world.rng("members"))
        operator._end_faults()
        world._disk_conditions, began = new_disk, world.now()
        await run._run_with_deadline("a peer is added", operator._add_voter)
        return world.now() - began

    return simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("raft", [RaftConfig(effects_bytes_max=1), RaftConfig(append_bytes_max=1, window_messages=1)])
def test_a_new_peer_may_need_a_commit_for_each_entry(monkeypatch, raft):
    assert add_a_peer(monkeypatch, raft, DISK) > LIMIT_S + 2


@pytest.mark.medium
def test_a_new_peer_that_is_slower_than_it_must_be_runs_out_of_time(monkeypatch):
    with pytest.raises(BaseExceptionGroup) as caught:
        add_a_peer(monkeypatch, RaftConfig(effects_bytes_max=1), replace(DISK, commit_s=(0.29, 0.3)))
    assert [type(error) for error in flatten_exception_group(caught.value)] == [swarm.NoConvergence]
