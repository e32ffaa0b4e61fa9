"""Run a drill with two operators in a world of its own."""

from __future__ import annotations

from shardkv.tools.simulate.phases.two_operators import run_operator_drill
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.world import simulate


def run_in_new_world(what, seed, tcp=False):
    simulate(lambda world: run_operator_drill(SimCluster(world), what), seed=seed, tcp=tcp, limit_s=40)
