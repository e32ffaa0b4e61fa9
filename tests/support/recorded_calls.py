"""Play a test on the simulated cluster of `shardkv_both`, and get what its page would be made of."""

from contextlib import closing

import pytest

from shardkv.raftlog.net.access import Role
from shardkv.testing import World
from shardkv.tools.testkit.harness.fault_log import FaultLog
from shardkv.tools.testkit.sim_cluster.fixture_cluster import SimulatedFixtureCluster
from shardkv.tools.testkit.sim_cluster.tcp import TOKENS_BY_ROLE


def play_recorded(test, folder, layout, seed=1):
    """Run `test(cluster)`. Return its recorded calls, the directory of its disks, and its result."""
    faults = FaultLog()

    async def run():
        cluster = SimulatedFixtureCluster(world, layout, faults, folder)
        async with cluster._started():
            return cluster, await test(cluster)

    with closing(World(seed)) as world, pytest.MonkeyPatch.context() as patch:
        patch.setenv("SHARDKV_TOKEN", TOKENS_BY_ROLE[Role.ADMIN].text)
        cluster, result = world.run(run)
        return faults.calls.recorded(str), cluster._all_disks(), result
