"""Read the disks of a cluster from Python: what `shardkv inspect` shows, for tests and tools. See
`docs/inspecting/inspect.md`.

    open          opens the directory of a cluster, a peer or a folder, and returns `Disks`
    Disks         its peers, its configurations, each `ConfigChange` with its `ShardMove`s, its timeline of `Event`s,
                  the `Verdict` with its `Finding`s, and the `LostWrites`, each a `LostWrite`
    Listing       a tuple of results that also says what it may lack
    Peer          its `Entries`, each an `Entry` with `Operation`s, its `State` at an index, and each `Start`
    cluster_state the `ClusterState` at a point in time, or in a backup
    DiskError     something cannot be read

The peers may be stopped or running. Other processes read the files, so a damaged one cannot kill the caller. All calls
block. In Trio, use `trio.to_thread.run_sync` if other tasks must go on meanwhile.
"""

from __future__ import annotations

from shardkv.tools.inspect.api import ClusterState, Disks, Event, Listing, Verdict, cluster_state, open
from shardkv.tools.inspect.api_peer import DiskError, Entries, Entry, Operation, Peer, State
from shardkv.tools.inspect.checks.findings import Finding
from shardkv.tools.inspect.lost_writes.search import LostWrite, LostWrites
from shardkv.tools.inspect.messages.configs import ConfigChange, ShardMove
from shardkv.tools.inspect.messages.peer_starts import Start

__all__ = [
    "ClusterState",
    "ConfigChange",
    "DiskError",
    "Disks",
    "Entries",
    "Entry",
    "Event",
    "Finding",
    "Listing",
    "LostWrite",
    "LostWrites",
    "Operation",
    "Peer",
    "ShardMove",
    "Start",
    "State",
    "Verdict",
    "cluster_state",
    "open",
]
