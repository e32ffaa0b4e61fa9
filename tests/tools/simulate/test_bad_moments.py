"""The drills with events at the worst moment, without the rest of a seed."""

from __future__ import annotations

from collections import Counter
from itertools import count

import pytest

from shardkv.tools.simulate.parameters import draw
from shardkv.tools.simulate.phases.races import MOMENTS, moment_of, play_moment
from shardkv.tools.testkit.sim_cluster.invariants import Watch
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

pytestmark = pytest.mark.virtual


@pytest.mark.medium
@pytest.mark.parametrize("what", MOMENTS)
def test_a_cluster_gets_through_each_drill(what: str) -> None:
    async def body(world: SimWorld) -> None:
        watch = world._watch = Watch()
        await play_moment(world, what, count(1))
        assert watch.steps

    simulate(body, seed=1, limit_s=40)


@pytest.mark.medium
def test_many_seeds_have_each_drill() -> None:
    seeds_with = Counter(moment_of(draw(seed)) for seed in range(300))
    assert min(seeds_with[what] for what in MOMENTS) >= 8
