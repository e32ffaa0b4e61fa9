"""What a cluster's directory shows without a call to any peer: which peers have lost files, and why they stopped."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from shardkv.places import newest_rescued_copy
from shardkv.store.engine import StoreError
from shardkv.tools.cluster.files.claim import file_ownership_hint
from shardkv.tools.cluster.files.settings import Manifest
from shardkv.tools.cluster.processes import PeerProcess, has_data, lacks_database
from shardkv.tools.cluster.remote.unfinished import ClusterSituation


def directory_situation(
    folder: Path, here: Path, manifest: Manifest, process: Callable[[str], PeerProcess]
) -> ClusterSituation:
    """Return what `folder`, which the user has spelled `here`, shows about the cluster's state. Groups are reported as
    down only for a `shardkv up` cluster, because only its directory holds all peers."""
    on_disk = {name: here / name for name in manifest.names() if has_data(folder / name)}
    active = {gid: manifest.names(gid) for gid, group in manifest.groups.items() if group.active}
    rescued = {name: copy for name, directory in on_disk.items() if (copy := newest_rescued_copy(directory))}
    # A peer that runs still has its files open, and one with a rescued copy gets them back at its start.
    stopped = [name for name in manifest.names() if manifest.local and not process(name).is_running()]
    stopped = [name for name in stopped if manifest.published and name not in rescued]
    lost = frozenset(
        name for name in stopped if lacks_database(folder / name, peer_subfolder_created_last(manifest, name))
    )
    failures = {name: process(name).failure() for name in stopped if name not in lost}
    down = (gid for gid, names in active.items() if 2 * len(on_disk.keys() - lost & set(names)) <= len(names))
    without_state = {name for name in stopped if name not in lost and _has_lost_unrebuildable_state(folder / name)}
    stateless = frozenset(
        gid for gid, names in active.items() if without_state & set(names) and set(names) <= without_state | lost
    )
    return ClusterSituation(
        folder=here,
        local=manifest.local,
        source=manifest.source,
        has_a_past=manifest.published,
        members=frozenset(active.keys() - {0}),
        groups=frozenset(active),
        highest=max(manifest.groups),
        down=frozenset(down if manifest.local and manifest.published else ()),
        stateless=stateless,
        on_disk=on_disk,
        lost=lost,
        with_state=frozenset(name for name in lost & on_disk.keys() if not lacks_database(folder / name, "state")),
        has_kvsrv=manifest.store == "kvsrv",
        errors={name: error for name, (error, _) in failures.items() if error},
        refused=frozenset(name for name, (_, is_early) in failures.items() if is_early),
        rescued=rescued,
        foreign=next(filter(None, map(file_ownership_hint, on_disk.values())), ""),
        unstarted=() if manifest.local or manifest.groups[0].created else manifest.groups[0].incarnations,
    )


def peer_subfolder_created_last(manifest: Manifest, name: str) -> str:
    """Return the subfolder of the peer's directory that is created last, and without which it never starts: "state" for
    a kvsrv, or else "log"."""
    return "state" if manifest.store == "kvsrv" and name in manifest.names(0) else "log"


def _has_lost_unrebuildable_state(directory: Path) -> bool:
    """Return whether a stopped peer has certainly lost its state, and cannot rebuild it from its log."""
    if not lacks_database(directory, "state"):
        return False
    from shardkv.tools.cluster.files.stored_level import is_log_compacted

    with suppress(StoreError):  # the peer's start says what is wrong with its log
        return is_log_compacted(directory)
    return False
