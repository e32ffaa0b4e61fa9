"""The phase in which a leader is lost, without the rest of a seed."""

from __future__ import annotations

import pytest

from shardkv.raftlog.node import Node
from shardkv.tools.simulate.parameters import draw_parameters
from shardkv.tools.simulate.phases.lost_leader import FailoverBroken, LostLeaderPhase
from shardkv.tools.testkit.sim_cluster.invariants import InvariantMonitor
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from tests.support.campaigns import CAMPAIGN

pytestmark = pytest.mark.virtual


def play(seed: int, *, tcp: bool = False, mixed: bool = False) -> dict[str, int]:
    async def body(world: SimWorld) -> dict[str, int]:
        world._watch, world._turns_at_once = InvariantMonitor(), params.turns_at_once
        for _, step in LostLeaderPhase(world, params.raft, world.rng("lost leader"), mixed).steps():
            await step()
        return world._watch.marks

    params = draw_parameters(seed)
    return simulate(body, seed=seed, disk=params.disk, tcp=tcp, limit_s=300 if mixed else 100)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("seeds", "tcp"),
    [
        (3, False),
        (1, True),
        pytest.param(25, False, marks=pytest.mark.slow),
        pytest.param(110, False, marks=CAMPAIGN),
        pytest.param(8, True, marks=pytest.mark.slow),
    ],
)
def test_only_a_lost_leader_is_replaced(seeds: int, tcp: bool) -> None:
    assert sum(play(seed, tcp=tcp).get("pre-vote without the wait", 0) for seed in range(seeds))


@pytest.mark.slow
def test_so_it_is_if_the_time_outs_of_the_peers_differ() -> None:
    assert sum(play(seed, mixed=True).get("pre-vote without the wait", 0) for seed in range(4))


@pytest.mark.medium
def test_a_leader_that_nobody_can_dial_may_hold_its_followers_with_heartbeats_for_a_while() -> None:
    assert play(317)["leader lost"]


def test_it_notices_peers_that_wait_for_the_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Node, "_on_unreachable", lambda node, peer: None)
    with pytest.RaisesGroup(pytest.RaisesExc(FailoverBroken, match="no election began"), flatten_subgroups=True):
        for seed in range(20):
            play(seed)
