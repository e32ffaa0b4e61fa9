"""The phases with everyday load, without the rest of a seed."""

from functools import partial
from itertools import count

import pytest

from shardkv.machine.expiry import ExpiryDebt
from shardkv.peer.lock_queues import _LockWaiter
from shardkv.tools.simulate.parameters import draw_parameters
from shardkv.tools.simulate.phases.expiry_and_lock_load import (
    BUSY_LOCK_SCENARIO,
    LOAD_SCENARIOS,
    MASS_EXPIRY_SCENARIO,
    LoadBroken,
    choose_load_scenarios,
    run_load_scenario,
)
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.methods import METHODS
from shardkv.wire.protocol import Method

pytestmark = [pytest.mark.slow, pytest.mark.virtual]


def play(what: str, seeds: int) -> None:
    for seed in range(seeds):
        simulate(partial(run_load_scenario, what=what, hosts=count(1)), seed=seed, limit_s=60)


def fails(what: str, text: str) -> None:
    with pytest.RaisesGroup(pytest.RaisesExc(LoadBroken, match=text), flatten_subgroups=True, allow_unwrapped=True):
        play(what, 20)


@pytest.mark.parametrize("what", LOAD_SCENARIOS)
def test_seeds_draw_each_load_and_it_passes(what: str) -> None:
    assert sum(what in choose_load_scenarios(draw_parameters(seed)) for seed in range(200)) >= 5
    play(what, 3)


def test_it_notices_writers_that_outrun_expiry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ExpiryDebt, "take", lambda debt, term: 0)
    fails(MASS_EXPIRY_SCENARIO, "still stored")


def test_it_notices_a_lock_without_a_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(METHODS, Method.LOCK_TURN)
    fails(BUSY_LOCK_SCENARIO, "in the order")


def test_it_notices_a_queue_that_waits_for_each_dead_waiter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_LockWaiter, "is_present", lambda waiter, now: True)
    fails(BUSY_LOCK_SCENARIO, "unused")
