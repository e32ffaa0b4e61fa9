"""Play a drill with two operators in a world of its own."""

from __future__ import annotations

from shardkv.tools.simulate.phases.two_operators import play_operators
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.world import simulate


def play_alone(what, seed, tcp=False):
    simulate(lambda world: play_operators(SimCluster(world), what), seed=seed, tcp=tcp, limit_s=40)
