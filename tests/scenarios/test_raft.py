"""Lab 3 and the replicated state machine of lab 4, by the names of the originals."""

from __future__ import annotations

from typing import Any

import pytest

from tests.scenarios import raft, rsm
from tests.scenarios.lab import play_in_world

pytestmark = pytest.mark.virtual

SEED = 3


@pytest.mark.scenario
@pytest.mark.parametrize("scenario", raft.AGREE + raft.PERSIST, ids=lambda s: s.__name__)
def test_lab_3(scenario: Any) -> None:
    play_in_world(scenario, SEED)


@pytest.mark.scenario
@pytest.mark.parametrize("scenario", rsm.SCENARIOS, ids=lambda s: s.__name__)
def test_lab_4(scenario: Any) -> None:
    play_in_world(scenario, SEED)
