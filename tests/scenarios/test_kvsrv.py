"""Lab 2 with the labs' clerk and with sessions."""

from __future__ import annotations

import pytest

from shardkv.tools.testkit.sim_cluster.world import SimWorld
from tests.scenarios.kvsrv import SCENARIOS
from tests.scenarios.lab import play_in_world

pytestmark = pytest.mark.virtual


@pytest.mark.scenario
@pytest.mark.parametrize("sessions", [False, True], ids=["lab clerk", "sessions"])
@pytest.mark.parametrize("name", SCENARIOS)
def test_lab_2(name: str, sessions: bool) -> None:
    async def body(world: SimWorld) -> int:
        return await SCENARIOS[name](world, sessions)

    assert play_in_world(body, 3) > 0 or "Mem" in name
