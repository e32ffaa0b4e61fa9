"""The phase in which an operator's procedures meet each other, without the rest of a seed."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest
import trio

from shardkv.errors import Refused
from shardkv.tools.recovery.recovery import EMPTY_SOURCE, NoMember, Recovery
from shardkv.tools.simulate.duplicate_group import DuplicateGroupAccepted
from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.simulate.parameters import draw_parameters
from shardkv.tools.simulate.phases.counter_clients import CheckedCounter, WriteLost
from shardkv.tools.simulate.phases.operator_procedures import (
    DUPLICATE_GROUP_ROUND,
    LOSE_CONTROLLERS_ROUND,
    OperationBroken,
    ProceduresPhase,
)
from shardkv.tools.simulate.run import POST_FAULT_STEP_LIMIT_S
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.world import simulate

pytestmark = pytest.mark.virtual


def play_operations(seed, rounds=()):
    """Returns what has happened. Without `rounds`, the seed chooses them."""

    async def body(world):
        nemesis = Nemesis(world, SimCluster(world), draw_parameters(seed), [], [])
        phase = ProceduresPhase(nemesis, world.rng("operations"))
        phase._rounds = rounds or phase._rounds
        for what, step in phase.steps():
            world.note(what)
            with trio.move_on_after(POST_FAULT_STEP_LIMIT_S) as limit:
                await step()
            assert not limit.cancelled_caught, world._story[-4:]
        return nemesis.marks

    return simulate(body, seed=seed, tcp=True)


@pytest.mark.slow
def test_groups_are_recovered_after_a_rebuild_and_the_old_machines_do_no_harm():
    marks = play_operations(88)
    assert marks["operations: a group is recovered"] and marks["operations: old machines boot again"]


@pytest.mark.slow
def test_a_twin_that_rebuilt_controllers_list_is_found(monkeypatch):
    async def nobody(*args):
        return set()

    assert play_operations(9, (DUPLICATE_GROUP_ROUND, LOSE_CONTROLLERS_ROUND))[f"operations: {LOSE_CONTROLLERS_ROUND}"]
    monkeypatch.setattr("shardkv.ctrler.directory.peers_of_another_group", nobody)
    with pytest.raises(DuplicateGroupAccepted):
        play_operations(9, (DUPLICATE_GROUP_ROUND, LOSE_CONTROLLERS_ROUND))


@pytest.mark.parametrize("refused", [2, 3])
async def test_a_recovery_may_be_refused_only_for_the_group_that_has_just_left(refused, monkeypatch, autojump_clock):
    groups, plans = dict.fromkeys((1, 2, 3)), []

    async def routing(deadline_s=None):
        return SimpleNamespace(current=SimpleNamespace(groups=dict(groups)), next=None)

    async def plan(recovery):
        plans.append(sorted(recovery._lost))
        del groups[min(recovery._lost)]
        if len(plans) == 1:
            raise NoMember(refused)

    monkeypatch.setattr(Recovery, "plan", plan)
    operations = object.__new__(ProceduresPhase)
    operations._deployment = SimpleNamespace(
        lost={2, 3}, live_gids=lambda: [1], controller_client=lambda: SimpleNamespace(routing=routing)
    )
    operations._rng, operations._world = Random(0), SimpleNamespace(_wall_ms=lambda host: 0)
    operations._copies = dict.fromkeys((2, 3), EMPTY_SOURCE)
    if refused == 2:
        await operations._recover_lost_groups()
        assert plans == [[2, 3], [3]]
    else:
        with pytest.raises(OperationBroken, match="group 3 is no member"):
            await operations._recover_lost_groups()


def recover_group_2(monkeypatch, before_first_plan):
    """Lose group 2, which has all shards, and recover it. Returns the gids of the members afterwards."""
    real_plan, pending = Recovery.plan, [before_first_plan]

    async def plan(recovery):
        if pending:
            await pending.pop()(recovery._client)
        return await real_plan(recovery)

    async def body(world):
        nemesis = Nemesis(world, SimCluster(world), draw_parameters(1), [], [])
        phase = ProceduresPhase(nemesis, Random(1))
        with phase._stack, trio.fail_after(POST_FAULT_STEP_LIMIT_S):
            await phase._set_up()
            control = phase._deployment.controller_client()
            for shard in (await control.query()).shards_of(1):
                await control.move(shard, 2)
            # The operator is never interrupted, and names the spare group only if it must.
            monkeypatch.setattr(phase._rng, "random", lambda: 0.9)
            monkeypatch.setattr(phase._rng, "choice", max)
            await phase._lose_and_recover([2], renewed=False)
            await phase._check_all_clients_work()
            return sorted((await control.query()).groups)

    monkeypatch.setattr(Recovery, "plan", plan)
    return simulate(body, seed=1, tcp=True)


@pytest.mark.medium
def test_a_recovery_is_run_again_with_a_target_if_the_last_other_group_has_just_left(monkeypatch):
    assert recover_group_2(monkeypatch, lambda control: control.leave([1])) == [1]


@pytest.mark.medium
def test_a_recovery_that_is_refused_for_lack_of_a_group_beside_a_live_member_is_found(monkeypatch):
    async def refuse(control):
        raise Refused("no group is left to take the shards: name a new one with --to GID")

    with pytest.raises(OperationBroken, match="no group is left"):
        recover_group_2(monkeypatch, refuse)


class OneAnswer:
    def __init__(self, value, version):
        self.answer = value, version

    async def get(self, key):
        return self.answer


@pytest.mark.parametrize(("value", "version"), [(b"4", 9), (b"7", 11), (b"6", 10)])
async def test_a_counter_that_falls_was_never_sent_or_repeats_a_version_is_found(value, version):
    assert await CheckedCounter("k", 5, 10, sent=6).read(OneAnswer(b"6", 1000)) == (6, 1000)
    with pytest.raises(WriteLost):
        await CheckedCounter("k", 5, 10, sent=6).read(OneAnswer(value, version))
