"""The old module `tools.pytest_plugin.sim`: what tests do inside a simulated world."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from shardkv.raftlog.machine import OperationOutcome, plain
from shardkv.tools.common.cuts import Cut, links_between
from shardkv.tools.legacy.machine import OLD_SUBMIT_METHOD, adapt_if_old_machine, decode_old_submit_reply
from shardkv.tools.testkit.sim_cluster import checks, client, faults
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, start_cluster
from shardkv.tools.testkit.sim_cluster.group import SimGroup, start_group
from shardkv.tools.testkit.sim_cluster.world import Simulation as Simulation
from shardkv.tools.testkit.sim_cluster.world import SimWorld

_ISOLATE_FROM_ALL_CUT = Cut(
    "cut", "one peer is cut off from everybody", lambda hosts, rng: links_between([hosts.peer], hosts.everybody)
)
_OLD_FAULT_KINDS = {
    "crash": faults.FAULTS["crash"],
    "crash all": faults.FAULTS["crash-group"],
    "cut": faults.make_link_cut_fault(_ISOLATE_FROM_ALL_CUT),
    "split": faults.FAULTS["split"],
    "pause": faults.FAULTS["pause"],
    "loss": faults.FAULTS["loss"],
}
"""The faults of `trouble`, by their old names. There are no disk faults, because old tests do not expect them."""


def make_group(
    world: SimWorld, machine: Callable[[], Any], peers: int = 3, *, gid: int = 1, **options: Any
) -> SimGroup:
    """Call `start_group` for a state machine with either the old or the current interface."""
    return start_group(world, lambda: adapt_if_old_machine(machine()), peers, gid=gid, **options)


async def make_cluster(
    world: SimWorld, *, groups: int = 2, controllers: int = 3, replicas: int = 3, shards: int = 12
) -> SimCluster:
    """Call `start_cluster`, with the first release's argument names and defaults."""
    return await start_cluster(world, ctrl_peers=controllers, groups=groups, replicas=replicas, shards=shards)


class GroupClient(client.GroupClient):
    """The first release's client of a simulated group. Its `once` returns an outcome, while the current one returns the
    reply or raises."""

    def __init__(self, group: SimGroup) -> None:
        super().__init__(group)
        if not group._world.net._real:  # real peers do not know it
            self._method = OLD_SUBMIT_METHOD

    def _decode_reply(self, reply: Any) -> OperationOutcome:
        return decode_old_submit_reply(reply) if self._method == OLD_SUBMIT_METHOD else super()._decode_reply(reply)

    async def once(self, command: bytes) -> OperationOutcome:  # type: ignore[override]
        """Send `command` once to one peer, and return `Applied`, `NotLeader`, `NotTaken` or `Unknown`."""
        return await self._try_one_peer(plain(command))


async def trouble(
    group: SimGroup,
    seconds: float,
    *,
    kinds: Iterable[str] = tuple(_OLD_FAULT_KINDS),
    every_s: float = 0.5,
    lasts_s: float = 1.0,
) -> dict[str, int]:
    """Inject faults into `group` for `seconds`, like `inject_faults` but with the old `kinds`. Return how many of each
    kind were injected."""
    return await faults.inject_from_fault_table([group], seconds, _OLD_FAULT_KINDS, list(kinds), every_s, lasts_s)


async def settle(group: SimGroup, within_s: float = 30.0) -> None:
    """Call the current `settle`. This wrapper keeps the old name of its first argument."""
    await checks.settle(group, within_s)


def check_group(group: SimGroup, *, rows: bool = True) -> None:
    """Run `check_peers` on `group`, under the first release's name."""
    checks.check_peers(group, rows=rows)


def check_cluster(cluster: SimCluster) -> None:
    """Run `check_peers` with `rows=False` on `cluster`, under the first release's name."""
    checks.check_peers(cluster, rows=False)
