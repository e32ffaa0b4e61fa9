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


class DuplicateGroupAccepted(AssertionError):
    """The error for controllers that have accepted a duplicate group's addresses, and so would send clients there."""


def start_duplicate_group(cluster: SimCluster, gid: int, name: str = "twin", peers: int = 1) -> SimGroup:
    """Start and return an empty second group with the number `gid`, on hosts whose names end with `name`. The world's
    invariant monitor does not check it."""
    machine = partial(GroupMachine, cluster._shards)
    duplicate = SimGroup(cluster._world, gid, peers, machine, config=cluster._config, level=FIRST_LEVEL)
    duplicate.names = {peer: f"{old}-{name}" for peer, old in duplicate.names.items()}
    duplicate._watched, duplicate._controllers = False, cluster.store._addresses
    duplicate.start()
    return duplicate


def addresses_by_regular_peer_name(duplicate: SimGroup) -> dict[str, str]:
    """Return the addresses of the duplicate group `duplicate` by their regular peer names, as its peers would report
    them to the controllers."""
    return dict(zip(server_names(duplicate._gid, len(duplicate.names)), duplicate._addresses, strict=True))


async def check_duplicate_refused(cluster: SimCluster, duplicate: SimGroup) -> None:
    """Report the addresses of the duplicate group `duplicate` to the controllers, as its peers would, and raise
    `DuplicateGroupAccepted` if any is stored. The real group must be in the configuration and have an identity."""
    controller, gid = cluster._controller().controller, duplicate._gid
    with suppress(KvError):
        await controller.directory.report(gid, addresses_by_regular_peer_name(duplicate))
    if taken := {*(await controller.directory.addresses(gid)).values()} & {*duplicate._addresses}:
        raise DuplicateGroupAccepted(f"the controllers take {min(taken)} for a peer of group {gid}")
