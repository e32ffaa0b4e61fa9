"""An empty group with the number of a living one, as `shardkv group add` makes it from an old copy of the files."""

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
    """The controllers send clients to a duplicate group."""


def start_duplicate_group(cluster: SimCluster, gid: int, name: str = "twin", peers: int = 1) -> SimGroup:
    """Start it on hosts whose names end with `name`. The world's `watch` does not check it."""
    machine = partial(GroupMachine, cluster._shards)
    twin = SimGroup(cluster._world, gid, peers, machine, config=cluster._config, level=FIRST_LEVEL)
    twin.names = {peer: f"{old}-{name}" for peer, old in twin.names.items()}
    twin._watched, twin._controllers = False, cluster.store._addresses
    twin.start()
    return twin


def addresses_by_name(twin: SimGroup) -> dict[str, str]:
    """What its peers report to the controllers."""
    return dict(zip(server_names(twin._gid, len(twin.names)), twin._addresses, strict=True))


async def check_duplicate_refused(cluster: SimCluster, twin: SimGroup) -> None:
    """Report its addresses, as its peers do. The living group must be a member with an identity. Raises `TwinAccepted`."""
    controller, gid = cluster._controller().controller, twin._gid
    with suppress(KvError):
        await controller.directory.report(gid, addresses_by_name(twin))
    if taken := {*(await controller.directory.addresses(gid)).values()} & {*twin._addresses}:
        raise TwinAccepted(f"the controllers take {min(taken)} for a peer of group {gid}")
