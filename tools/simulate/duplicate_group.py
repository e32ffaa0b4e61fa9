"""An empty group with the same gid as a running one, as `shardkv group add` creates when it is run on an old copy of
the cluster's files."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from shardkv.ctrler.directory import server_names
from shardkv.errors import KvError
from shardkv.machine.group_machine import GroupMachine
from shardkv.raftlog.types import FIRST_LEVEL
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.group import SimGroup


class TwinAccepted(AssertionError):
    """The error for controllers that have accepted a duplicate group's addresses, and so would send clients there."""


def start_duplicate_group(cluster: SimCluster, gid: int, name: str = "twin", peers: int = 1) -> SimGroup:
    """Start and return an empty second group with the number `gid`, on hosts whose names end with `name`. The world's
    invariant monitor does not check it."""
    machine = partial(GroupMachine, cluster._shards)
    twin = SimGroup(cluster._world, gid, peers, machine, config=cluster._config, level=FIRST_LEVEL)
    twin.names = {peer: f"{old}-{name}" for peer, old in twin.names.items()}
    twin._watched, twin._controllers = False, cluster.store._addresses
    twin.start()
    return twin


def addresses_by_name(twin: SimGroup) -> dict[str, str]:
    """Return the addresses of the duplicate group `twin` by their regular peer names, as its peers would report them to
    the controllers."""
    return dict(zip(server_names(twin._gid, len(twin.names)), twin._addresses, strict=True))


async def check_duplicate_refused(cluster: SimCluster, twin: SimGroup) -> None:
    """Report the addresses of the duplicate group `twin` to the controllers, as its peers would, and raise
    `TwinAccepted` if any is stored. The real group must be in the configuration and have an identity."""
    controller, gid = cluster._controller().controller, twin._gid
    with suppress(KvError):
        await controller.directory.report(gid, addresses_by_name(twin))
    if taken := {*(await controller.directory.addresses(gid)).values()} & {*twin._addresses}:
        raise TwinAccepted(f"the controllers take {min(taken)} for a peer of group {gid}")
