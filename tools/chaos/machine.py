"""Chaos testing of a user's own state machine: a cluster that consists of one group, number 0, whose peers run it.

The class must be importable from its module. `ChaosPlan.layout.ctrl_peers` is the number of peers, and they are named
`server-0-0`, `server-0-1` and so on. Faults that need controllers and shard groups are skipped.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from shardkv.raftlog.machine import StateMachine
from shardkv.tools.chaos.cluster import ChaosCluster, ShardkvSystem
from shardkv.tools.chaos.places import Place
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.peer_failures import peer_damage
from shardkv.tools.testkit.state_machines.machine_cluster import LocalMachineCluster, compare_state_hashes


class UserStateMachineCluster(LocalMachineCluster, ChaosCluster):
    """A `ChaosCluster` with a single group, whose peers run the user's state machine `machine`."""

    def __init__(self, folder: Path, place_of: Callable[[str, int, int], Place], machine: type[StateMachine]) -> None:
        super().__init__(folder, place_of)
        self.machine = machine

    def group_sizes(self, layout: Layout) -> dict[int, int]:
        """See `ChaosCluster.group_sizes`."""
        return {0: layout.ctrl_peers}


class UserStateMachineSystem(ShardkvSystem):
    """The `System` for a cluster that runs a user's own state machine."""

    async def check(self) -> list[str]:
        """Wait until all peers have applied the same commands, and compare their state hashes. Then end them."""
        wrong = await peer_damage(self.cluster)
        if differ := await compare_state_hashes(self.rpc, self.cluster.addresses()):
            wrong.append(differ)
        else:
            self.checked = f"the states of {len(self.members)} peers compared"
        await self.cluster.down()
        return wrong
