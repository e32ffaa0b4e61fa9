"""`inject_faults(overlap=True)`: what happens, and the two mistakes that need it."""

from __future__ import annotations

from itertools import pairwise

import pytest
import trio

from shardkv.testing import World
from shardkv.tools.testkit.world.faults import DEFAULT_FAULT_KINDS, Plan
from tests.tools.testkit.world.overlaps import catching_seeds, forgotten_vote, run_seed, unsynced_recovery

pytestmark = pytest.mark.virtual

CATCHING = {forgotten_vote: [9, 39], unsynced_recovery: [1, 6, 8]}
"""Some seeds that catch each mistake. If a change of the faults moves them, the campaign below shows new ones."""


def played(kinds=DEFAULT_FAULT_KINDS, plan=None) -> World:
    """Only a and b may be hit."""
    world = World(plan=plan)
    for name in "abc":
        world.host(name, trio.sleep_forever)
    world.run(world.inject_faults, 30, hosts=["a", "b"], kinds=kinds, every_s=1, lasts_s=3, overlap=True)
    world.close()
    return world


@pytest.mark.medium
def test_faults_overlap_and_all_end() -> None:
    world = played()
    a, b, c = (world.net.hosts[name]._states for name in "abc")
    assert any(one.kind != other.kind and other.begin_s < one.end_s for one, other in pairwise(world.faults))
    assert any(
        was == "off" and now == "up" and 0 < until_s - at_s < 0.02 for (at_s, was), (until_s, now) in pairwise(a)
    )
    assert "killed up off" in " ".join(state for _, state in a)
    assert {at_s for at_s, state in a if state == "off"} & {at_s for at_s, state in b if state == "off"}
    assert a[-1][1] == b[-1][1] == "up" and c == [(0, "up")]
    assert world.net.conditions == World().net.conditions and not world.net._blocked
    assert played(plan=Plan(tuple(world.faults))).report() == world.report(), "--shrink could not play it again"


@pytest.mark.medium
@pytest.mark.parametrize(("kinds", "states"), [(["kill"], {"killed"}), (["crash"], {"off"}), (["loss", "slow"], set())])
def test_only_the_named_kinds_happen(kinds, states) -> None:
    world = played(kinds)
    assert {fault.kind for fault in world.faults} == set(kinds)
    assert {state for _, state in world.net.hosts["a"]._states} == {"up", *states}
    assert world.net.conditions == World().net.conditions


@pytest.mark.slow
@pytest.mark.parametrize("test", CATCHING)
def test_these_seeds_catch_the_mistake_and_not_its_twin(test) -> None:
    assert catching_seeds(test, CATCHING[test]) == CATCHING[test]
    assert all(run_seed(test, seed, wrong=False) > 5 for seed in CATCHING[test])


@pytest.mark.long
@pytest.mark.system
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("test", CATCHING)
def test_5_of_100_seeds_catch_the_mistake_and_none_its_twin(test) -> None:
    found = catching_seeds(test, range(1, 101))
    assert len(found) >= 5 and set(CATCHING[test]) <= set(found), found
    assert sum(run_seed(test, seed, wrong=False) for seed in range(1, 101)) > 500, "the program has hardly worked"
