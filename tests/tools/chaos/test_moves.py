"""The moves of shards that go on beside the faults of a chaos run."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest

from shardkv.errors import Refused, Unavailable
from shardkv.tools.chaos import reconfig_faults
from shardkv.tools.chaos.arena import NotConverged
from shardkv.tools.chaos.run import _ChaosRun


class Controllers:
    """A client of the controllers whose moves raise `errors` in turn, or succeed for a None."""

    def __init__(self, *errors):
        self.errors = list(errors)

    async def query(self, deadline_s):
        return SimpleNamespace(shards=[1], groups={1: (), 2: ()})

    async def move(self, shard, target, deadline_s):
        if error := self.errors.pop(0):
            raise error


async def test_a_refused_move_is_not_counted(monkeypatch, autojump_clock):
    controllers = Controllers(None, Refused("another change is running"), None, Unavailable("the end"))
    monkeypatch.setattr(reconfig_faults, "unproxied_controller_client", lambda arena: controllers)
    run = SimpleNamespace(arena=None, outcome=SimpleNamespace(_moves=0))
    with pytest.raises(NotConverged):
        await _ChaosRun._move_shards(run, Random(1))
    assert run.outcome._moves == 2


async def test_the_fault_move_tells_of_a_refusal_and_goes_on(monkeypatch):
    controllers = Controllers(Refused("busy"), None, None)
    monkeypatch.setattr(reconfig_faults, "unproxied_controller_client", lambda arena: controllers)
    async with reconfig_faults.move_some_shards(None, Random(0)) as text:  # this seed draws two moves
        assert text == "refused: busy; shard 0 to group 2"
