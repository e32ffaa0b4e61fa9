"""Lab 4, parts B and C, with the labs' clerk and with sessions."""

from __future__ import annotations

import pytest

from shardkv.tools.testkit.sim_cluster.world import SimWorld
from tests.scenarios.kvraft import PARAMS, SCENARIOS, Scenario
from tests.scenarios.lab import play_in_world

pytestmark = pytest.mark.virtual

SEED = 3


def play(scenario: Scenario, sessions: bool) -> int:
    async def body(world: SimWorld) -> int:
        return await scenario(world, sessions)

    return play_in_world(body, SEED)


@pytest.mark.scenario
@pytest.mark.parametrize(("number", "name"), list(enumerate(SCENARIOS)))
def test_lab_4(number: int, name: str) -> None:
    """With the labs' clerk and with sessions in turn; `make scenarios` plays both of each."""
    ops = play(SCENARIOS[name], sessions=number % 2 == 1)
    assert ops > 0 or "Speed" in name


def test_all_of_4b_and_4c_are_there() -> None:
    parts = [name[-2:] for name in SCENARIOS]
    assert (parts.count("4B"), parts.count("4C")) == (13, 9)
    assert len(PARAMS) == 17
