"""The three forms of a configuration in `inspect`, and all conversions between them.

ShardConfig    the cluster's own value: which group has each shard, and the groups' servers
ConfigRecord   one write of a configuration on a controller's disk, as the reading process sends it in JSON
Configuration  all that the disks show of one configuration: when it was posted, its moves, and how it ended
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from shardkv.config import ShardConfig
from shardkv.tools.inspect.messages.json_lines import ConfigRecord
from shardkv.tools.inspect.text.formatting import Row


@dataclass
class ShardMove:
    """The move of one shard from the group `source` to the group `target`.

    The times say when the source froze the shard, when its first rows reached the target, when the target installed it,
    and when the source deleted it. They are wall times in ms, or None if no log records them. `rows` is how many rows
    the target has installed.
    """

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
    """All that the disks show about one configuration, and the change that led to it.

    The fields are the keys of `shardkv inspect config-history --json`.

    `posted_ms` is when the controllers stored it as the next configuration, and `in_force_ms` when it came into force.
    `request` is the id of the client's request in hex, or "" if it had none. If the controller wrote it in a client
    session, `client` is that session's id and `seq` the number of the write. `committed` says that its log entry is
    certainly committed.

    `source` says where it was found: "log" for the controllers' log, or "history" for their stored state. In the second
    case the two times are when the change began, and when the last shard had moved.

    `finished` says that it is or was in force. `cancelled` says why the change was cancelled, or is "" if it was not,
    and `cancelled_ms` says when. `stayed` lists the shards that a cancelled change did not move, as far as that is
    known.

    `repair` is "rebuild", "recovery" or "restore" if the configuration comes from such a repair, and `note` then says
    what was done.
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
    """Convert `config` to a `ConfigRecord` with `more` fields. `record` is "next", "current" or "past"."""
    groups = {str(gid): list(servers) for gid, servers in config.groups.items()}
    return ConfigRecord(config.num, list(config.shards), groups, record, **more)


def configuration_from_record(record: ConfigRecord, committed: bool = True) -> Configuration:
    """Create a `Configuration` from a single record.

    The caller fills in what the record does not say, such as the moves. `committed` says that it is certainly
    committed.
    """
    posted_ms, groups, shards = record.begun_ms or None, record.groups, record.shards
    return Configuration(record.num, posted_ms, None, record.request, None, None, "history", committed, groups, shards)


def shard_config_of(config: Configuration) -> ShardConfig:
    """Return the number, the shards and the groups of `config`, without its history."""
    return ShardConfig(
        config.num, tuple(config.shards), {int(gid): tuple(names) for gid, names in config.groups.items()}
    )


def shard_config_from_peer_info(info: Row | None) -> ShardConfig | None:
    """Return the configuration in the field `config` or `config_committed` of `inspect info`, or None if it has
    none."""
    return ShardConfig.from_json(info["json"]) if info and info.get("json") else None
