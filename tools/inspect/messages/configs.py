"""The forms of a configuration in `inspect`, and all conversions between them.

ShardConfig    the cluster's own value: which group has each shard, and the groups' servers
ConfigRecord   one write of a configuration on a controller's disk, as the reading process sends it in JSON
Configuration  all that the disks show of one configuration: when it was posted, its moves, and how it ended
ConfigChange   the part of that which `shardkv.disks` promises, with the change's author, entries and disks
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from shardkv.config import ShardConfig
from shardkv.tools.inspect.messages.json_lines import ConfigRecord
from shardkv.tools.inspect.text.formatting import Row

ChangeStatus = Literal["running", "in-force", "cancelled"]
ChangeLocation = Literal["log", "snapshot", "missing", "unknown"]


@dataclass(frozen=True)
class ShardMove:
    """The move of one shard in a change of the configuration."""

    shard: int
    """The shard's number."""
    source: int
    """The group that had the shard, or 0 if none had."""
    target: int
    """The group that gets the shard, or 0 if none does."""


@dataclass(frozen=True)
class ConfigChange:
    """A change of the configuration. The fields are keys of ``inspect config-history --json``. A fact that none of the
    controllers' disks records is None, such as the position of an entry that all have compacted and dropped."""

    num: int
    """The number of the change, and of its configuration."""
    configuration: ShardConfig
    """The configuration that it leads to. In that of a cancelled change, some or all shards are where they were."""
    joined: tuple[int, ...] | None
    """The groups that the previous configuration did not have. None if that one is lost, as before a rebuild."""
    left: tuple[int, ...] | None
    """The groups that only the previous configuration had. None if that one is lost."""
    moves: tuple[ShardMove, ...] | None
    """The shards that change their group. None if the previous configuration is lost."""
    status: ChangeStatus
    """``"running"`` until the disks prove that it has ended. Then ``"cancelled"`` if a shard that was to move has
    stayed, and otherwise ``"in-force"``, even if later changes have followed."""
    committed: bool
    """Whether its post is certainly committed. If not, a new leader may drop the change."""
    request: str | None
    """The id of the request in hex, if it had one."""
    by: str | None
    """Who asked: the name of a token, or its id in hex if no disk has the name any more. Otherwise ``"the operator"``,
    ``"a peer"`` or ``"a caller without a token"``. None if the post is gone, or was written before 2.0.0."""
    posted_index: int | None
    """The index of the entry that posted the change, which is its first write of the record ``next``."""
    posted_term: int | None
    """The term of that entry."""
    posted_leader: str | None
    """The name of the peer that led that term."""
    in_force_index: int | None
    """The index of the entry that put the configuration into force. None while the change runs."""
    in_force_term: int | None
    """The term of that entry."""
    in_force_leader: str | None
    """The name of the peer that led that term."""
    peers: Mapping[str, ChangeLocation] = field(hash=False)
    """Where each controller has the entry that put the configuration into force, or the post while the change runs:
    in its ``"log"``, only in its ``"snapshot"``, ``"missing"``, or ``"unknown"`` because its disk was not read.
    Rarely it is ``"unknown"`` because its log ends with such an entry, and no disk shows whether that one counted."""


@dataclass(frozen=True)
class TimedMove(ShardMove):
    """A move with its steps.

    The times say when the source froze the shard, when its first rows reached the target, when the target installed it,
    and when the source deleted it. They are wall times in ms, or None if no log records them. `rows` is how many rows
    the target has installed.
    """

    freeze_ms: int | None = None
    copy_ms: int | None = None
    install_ms: int | None = None
    delete_ms: int | None = None
    rows: int | None = None


@dataclass
class Configuration:
    """All that the disks show about one configuration, and the change that led to it.

    The fields are keys of `shardkv inspect config-history --json`, except for `previous`: the number of the
    configuration before it, which is not `num - 1` after a repair that has skipped numbers.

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
    moves: list[TimedMove] = field(default_factory=list)
    moves_known: bool = True
    finished: bool = False
    cancelled: str = ""
    cancelled_ms: int | None = None
    stayed: list[int] = field(default_factory=list)
    repair: str = ""
    note: str = ""
    previous: int = 0


def config_record_of(config: ShardConfig, record: str, **more: Any) -> ConfigRecord:
    """Convert `config` to a `ConfigRecord` with `more` fields. `record` is "next", "current" or "past"."""
    groups = {str(gid): list(servers) for gid, servers in config.groups.items()}
    return ConfigRecord(config.num, list(config.shards), groups, record, **more)


def configuration_from_record(record: ConfigRecord, committed: bool = True) -> Configuration:
    """Create a `Configuration` from a single record.

    The caller fills in what the record does not say, such as the moves. `committed` says that it is certainly
    committed.
    """
    num, posted_ms, groups, shards = record.num, record.begun_ms or None, record.groups, record.shards
    return Configuration(
        num, posted_ms, None, record.request, None, None, "history", committed, groups, shards, previous=num - 1
    )


def shard_config_of(config: Configuration) -> ShardConfig:
    """Return the number, the shards and the groups of `config`, without its history."""
    return ShardConfig(
        config.num, tuple(config.shards), {int(gid): tuple(names) for gid, names in config.groups.items()}
    )


def shard_config_from_peer_info(info: Row | None) -> ShardConfig | None:
    """Return the configuration in the field `config` or `config_committed` of `inspect info`, or None if it has
    none."""
    return ShardConfig.from_json(info["json"]) if info and info.get("json") else None
