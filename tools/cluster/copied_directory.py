"""Checks that detect when the directory of a `shardkv up` cluster is a copy, and the cluster is running from another
directory.

A copy has the same addresses and secrets. A command would change the running cluster and the files of the copy, or
start a peer from an old disk among the running ones.
"""

from __future__ import annotations

from contextlib import suppress

from shardkv.places import parse_peer_name
from shardkv.raftlog.net.base import Denied
from shardkv.store.directory import has_owner
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.files.settings import read_manifest
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.processes import has_data
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client, peer_statuses

PEER_STATUS_TIMEOUT_S = 2.0
"""How long a peer may take to answer."""


async def peers_running_from_other_copy(cluster: LocalCluster, *, without_data: bool = False) -> dict[str, str]:
    """Return the address, by name, of each peer that answers although no process uses its data in this directory. Peers
    that have no data here are included only with `without_data`, and only if no peer at all runs from here."""
    manifest = read_manifest(cluster.folder)
    if manifest is None or not manifest.local:
        return {}
    idle = {name: address for name, address in manifest.addresses().items() if _is_not_running_from_here(cluster, name)}
    if not without_data or len(idle) < len(manifest.addresses()):
        idle = {name: address for name, address in idle.items() if has_data(cluster.folder / name)}
    answers = {}
    if idle:
        with suppress(Denied):  # another cluster has got the port
            async with open_rpc_client(manifest.cluster, manifest.token) as rpc:
                answers = await peer_statuses(rpc, idle, PEER_STATUS_TIMEOUT_S)
    return {
        name: idle[name]
        for name, status in answers.items()
        # It may have been started meanwhile.
        if (status["gid"], status["peer"]) == parse_peer_name(name) and _is_not_running_from_here(cluster, name)
    }


def _is_not_running_from_here(cluster: LocalCluster, name: str) -> bool:
    """Return whether no process runs the peer `name` from this directory. The databases are checked too, because a peer
    started with `shardkv serve` has no locked pid file."""
    directory = cluster.folder / name
    try:
        if cluster.process(name).is_running():
            return False
        return not has_data(directory) or not any(has_owner(directory / one, strict=True) for one in ("log", "state"))
    except OSError:  # another user's, or a disk that has failed
        return False


def format_copy_warning(cluster: LocalCluster, elsewhere: dict[str, str]) -> str:
    """Return a one-line warning for `elsewhere`, a non-empty result of `peers_running_from_other_copy`."""
    name, address = next(iter(elsewhere.items()))
    return (
        f"{cluster.folder}: {name} runs at {address} from another copy of this directory: name that one with --dir, or "
        "stop its peers first"
    )


async def refuse_copied_directory(cluster: LocalCluster, *, only_calls: bool = False) -> None:
    """Raise `ClusterError` if a peer runs from another copy of the directory. With `only_calls`, for commands that only
    send requests, a folder without the peers' data does not count as a copy: it just says where the cluster is."""
    if elsewhere := await peers_running_from_other_copy(cluster, without_data=not only_calls):
        raise ClusterError(format_copy_warning(cluster, elsewhere))
