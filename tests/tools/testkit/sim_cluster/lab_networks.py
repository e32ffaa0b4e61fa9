"""The networks that only the labs' tests use."""

from dataclasses import replace

from shardkv.tools.testkit.sim_cluster.network import RELIABLE, UNRELIABLE

LONG_REORDERING = replace(UNRELIABLE, reply_reorder=2 / 3)
"""The labs' unreliable network, with their long reordering."""
LONG_DELAYS = replace(RELIABLE, unreachable_s=(0.0005, 7.0))
