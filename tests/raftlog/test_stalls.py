"""Simulated groups whose peers stall again and again, as on a machine that is starved of processor time."""

import pytest
import trio

from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.tools.simulate.group_time_check import GroupTimeCheck
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import simulate

pytestmark = pytest.mark.virtual

STALL_S = 0.9


async def started(world):
    """A group, the check that writes to it and watches its time, its leader and its followers."""
    group = SimGroup(world, 0, 3, KvMachine, level=HIGHEST_LEVEL)
    group.start()
    leader = await group.wait_leader()
    check = GroupTimeCheck(world, group, clocks_are_right=True)
    await check.write()
    await trio.sleep(0.2)
    return group, check, leader, sorted(group.names.keys() - {leader})


async def stall(group, peers, run_s, first_s):
    stall_s = first_s
    while True:
        group.pause(*peers)
        await trio.sleep(stall_s)
        group.resume(*peers)
        await trio.sleep(run_s)
        stall_s = STALL_S


@pytest.mark.parametrize("who", ["both followers", "the last follower", "all"])
@pytest.mark.parametrize("first_s", [STALL_S, 8], ids=["short stalls", "after a long one"])
def test_a_group_takes_writes_while_its_peers_stall(who, first_s):
    async def body(world):
        group, check, leader, followers = await started(world)
        if who == "the last follower":
            group.crash(followers.pop())
        with trio.fail_after(first_s + 25):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stall, group, [leader, *followers] if who == "all" else followers, 0.09, first_s)
                await trio.sleep(first_s + 1)
                for _ in range(5):
                    await check.write()
                nursery.cancel_scope.cancel()

    simulate(body, seed=1)
