"""Clusters of real processes: their files, their peers, and calls about them.

toml_file, toml_edit      read, write and change TOML files
setting_table             one row for each key of the settings files
peer_file, manifest       the file of a peer, and `cluster.toml`
token_files, certificates the secrets beside them
claim, settings           the directory of a cluster; what other tools use of the five modules above
fork_server, processes    start peers, find them again, send them signals
members, new_files        add and remove peers; the files of peers and groups that come later
peer_calls                calls about peers: their state, the leader of a group
present                   what a cluster of `init` consists of now, whatever its file says
unfinished                what waits for the operator, and which commands come next
old_keys                  a cluster that begins with the keys of a folder, a backup or exports
take_backup, backups      back up a cluster; restore one
folder_source             fill a new cluster with the keys of a folder
local                     `LocalCluster`: start, stop and change a cluster on this machine
peer_directory            whose data a directory has, and how it is set aside
replacement               give a peer a new disk
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from shardkv.tools.cluster.local import Layout as Layout


def __getattr__(name: str) -> Any:
    """`Layout` is public under this name. It is loaded late: a peer needs only the settings."""
    if name != "Layout":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module("shardkv.tools.cluster.local").Layout
