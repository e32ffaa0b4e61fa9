"""The drills with events at the worst moment, without the rest of a seed."""

from __future__ import annotations

from collections import Counter
from itertools import count

import pytest

from shardkv.tools.simulate.parameters import draw_parameters
from shardkv.tools.simulate.phases.races import RACES, choose_race, run_race
from shardkv.tools.testkit.sim_cluster.invariants import InvariantMonitor
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

pytestmark = pytest.mark.virtual


@pytest.mark.medium
@pytest.mark.parametrize("what", RACES)
def test_a_cluster_gets_through_each_drill(what: str) -> None:
    async def body(world: SimWorld) -> None:
        watch = world._watch = InvariantMonitor()
        await run_race(world, what, count(1))
        assert watch.steps

    simulate(body, seed=1, limit_s=40)


@pytest.mark.medium
def test_many_seeds_have_each_drill() -> None:
    seeds_with = Counter(choose_race(draw_parameters(seed)) for seed in range(300))
    assert min(seeds_with[what] for what in RACES) >= 8
