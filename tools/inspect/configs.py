"""The three forms of a configuration in `inspect`, and all conversions between them.

ShardConfig    the cluster's own value: which group has each shard, and the groups' servers
ConfigRecord   one write of a configuration on a controller's disk, as the reading process sends it in JSON
Configuration  all that the disks show of one configuration: when it was posted, its moves, and how it ended
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from shardkv.config import ShardConfig
from shardkv.tools.inspect.answers import ConfigRecord
from shardkv.tools.inspect.words import Row


@dataclass
class ShardMove:
    """One shard that a change has moved. Times are wall times in ms, None if no log says them. `rows` is how many
    rows were installed."""

    shard: int
    source: int
    target: int
    freeze_ms: int | None = None
    copy_ms: int | None = None
    install_ms: int | None = None
    delete_ms: int | None = None
    rows: int | None = None


@dataclass
class Configuration:
    """A configuration. The fields are the keys of `config-history --json`.

    `posted_ms` is when it became the next configuration, and `in_force_ms` when it came into force. `request` is the
    id of the client's request in hex, "" if it had none. `client` and `seq` are those of the controller's session, if
    it used one. `source` is "log", or "history" for the controllers' state: its times are when the change began, and
    when the last shard had moved. `committed`: its entry is certainly committed.

    `finished`: it is or was in force. `cancelled` says why the change was cancelled, "" if it was not, and `cancelled_ms`
    when. `stayed` are the shards that it did not move then, as far as that is known.

    `repair` is "rebuild" or "recovery" if it comes from one, and `note` then says what was done.
    """

    num: int
    posted_ms: int | None
    in_force_ms: int | None
    request: str
    client: str | None
    seq: int | None
    source: str
    committed: bool
    groups: dict[str, list[str]]
    shards: list[int]
    moves: list[ShardMove] = field(default_factory=list)
    moves_known: bool = True
    finished: bool = False
    cancelled: str = ""
    cancelled_ms: int | None = None
    stayed: list[int] = field(default_factory=list)
    repair: str = ""
    note: str = ""


def config_record_of(config: ShardConfig, record: str, **more: Any) -> ConfigRecord:
    """Describe a configuration as a write of the controllers' `record`. `more` are further fields of `ConfigRecord`."""
    groups = {str(gid): list(servers) for gid, servers in config.groups.items()}
    return ConfigRecord(config.num, list(config.shards), groups, record, **more)


def configuration_of(record: ConfigRecord, committed: bool = True) -> Configuration:
    """Begin a `Configuration` with what a single record says of it."""
    posted_ms, groups, shards = record.begun_ms or None, record.groups, record.shards
    return Configuration(record.num, posted_ms, None, record.request, None, None, "history", committed, groups, shards)


def shard_config_of(config: Configuration) -> ShardConfig:
    """Return the cluster's own value for a configuration, without its history."""
    return ShardConfig(
        config.num, tuple(config.shards), {int(gid): tuple(names) for gid, names in config.groups.items()}
    )


def shard_config_in(info: Row | None) -> ShardConfig | None:
    """Parse `config` or `config_committed` of the answer to `info`. Returns None if the peer has no configuration to show."""
    return ShardConfig.from_json(info["json"]) if info and info.get("json") else None
