"""The simulator notices a candidate that records a false cause for its election."""

import pytest
import trio

from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.invariants import InvariantBroken
from shardkv.tools.testkit.sim_cluster.group import start_group
from shardkv.tools.testkit.sim_cluster.invariants import InvariantMonitor
from shardkv.tools.testkit.sim_cluster.world import simulate

pytestmark = pytest.mark.virtual


def forget_the_leader(state):
    state.last_leader = None


def name_another_leader(state):
    state.last_leader = (state.term, 7)


def count_the_leader_as_dead(state):
    state.loss.lost, state.loss.without_lease = True, state.last_leader


@pytest.mark.parametrize("mistake", [forget_the_leader, name_another_leader, count_the_leader_as_dead])
def test_a_false_cause_is_found(mistake):
    async def body(world):
        world._watch = InvariantMonitor()
        group = start_group(world, KvMachine)
        leader = await group.wait_leader()
        await trio.sleep(0.3)
        group.pause(leader)
        await trio.sleep(0.05)
        for alive in group.peers.values():
            mistake(alive.node.core.state)
        await trio.sleep(5)

    with pytest.raises(ExceptionGroup) as raised:
        simulate(body)
    assert raised.group_contains(InvariantBroken, match=r"records .* but \('election cause: timeout', \d\) is true")
