"""The configuration that a controller would recover at its next start, read from its directory."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from shardkv.config import ShardConfig
from shardkv.places import peer_name
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.inspect.cluster.reader_client import Unreadable, peer_info


def read_stored_config(directory: Path, cluster: bytes, shards: int) -> ShardConfig:
    """Return the configuration that a controller would recover from `directory`, or raise `ClusterError` if none can be
    read.

    The directory must be named after its peer, and belong to the cluster whose id is `cluster`. If no configuration has
    been stored yet, the result is the initial one for `shards` shards.
    """
    try:
        info = peer_info(directory)
    except Unreadable as error:
        raise ClusterError(error.message) from error
    if why := _why_no_config(info, directory.name, cluster):
        raise ClusterError(f"{directory.name} has no configuration that can be read: {why}")
    config = info["config_committed"]
    if config["num"] == 0:  # it is not stored
        return ShardConfig.initial(shards)
    return ShardConfig.from_json(config["json"])


def _why_no_config(info: dict[str, Any], name: str, cluster: bytes) -> str:
    """Return why a directory cannot tell which configuration the peer `name` would recover, or "" if it can. `info` is
    what `peer_info` has read from the directory, and `cluster` is the expected id of the cluster."""
    owner, config = peer_name(info["gid"], info["peer"]), info["config_committed"]
    if (owner, info["cluster"]) != (name, cluster.hex()):
        return f"its directory is that of {owner} of cluster {info['cluster']}"
    if config is None or "damaged" in config:
        return str(config["damaged"] if config else info["without_state"] or info["without_log"] or "it stores none")
    if info["recovers"]["contradiction"]:
        return "log/ and state/ do not fit, one may be an old copy"
    return "a record is damaged: see `shardkv inspect verify`" if info["records_wrong"] else ""
