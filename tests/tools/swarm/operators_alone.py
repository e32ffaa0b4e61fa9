"""Play a drill with two operators in a world of its own."""

from __future__ import annotations

from shardkv.tools.sim.cluster import SimCluster
from shardkv.tools.sim.world import simulate
from shardkv.tools.swarm.two_operators import play_operators


def play_alone(what, seed, tcp=False):
    simulate(lambda world: play_operators(SimCluster(world), what), seed=seed, tcp=tcp, limit_s=40)
