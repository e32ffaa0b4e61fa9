"""The table of the controllers' records: how each is encoded and shown, and what becomes of it after a disaster.

`shardkv inspect`, a backup, a restore to a point in time, a rebuild and a recovery all read this table. So a new record
needs a codec and a row here. Only if a backup is to carry it must the backup's format change too.
`shardkv.ctrler.config_store` describes the records' formats.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import Enum, auto
from functools import partial
from typing import Any, Literal, NamedTuple

from shardkv.config import ShardConfig
from shardkv.ctrler import config_store, first_change, record_words, repairs
from shardkv.ctrler.api import Repair
from shardkv.ctrler.record_words import EarlierRecords
from shardkv.raftlog.codec import CodecError


class Fate(Enum):
    """What a backup, a rebuild or a recovery does with a record."""

    CARRIED = auto()
    """The cluster still has its contents afterwards."""
    REMADE = auto()
    """Its contents are lost, and the procedure writes what the cluster needs in their place."""
    LOST = auto()
    """Its contents are lost, and the cluster goes on without them."""


RecordUpdate = Callable[[Repair, ShardConfig, bytes | None], bytes]
"""A function that fits a record to a repair, just before that is posted. It gets the repair, its configuration
and the stored value or None, and returns the new value. It may be called again with its own result."""


class RecordSpec(NamedTuple):
    """A row of `RECORDS`. No field has a default, so that no decision can be forgotten."""

    key: str
    """The record's key. If it ends with a slash, there is a record for each change, request or group, named after it."""
    pack: Callable[..., bytes]
    unpack: Callable[[bytes], Any]
    words: Callable[[str, Any, EarlierRecords], str]
    """The line of `inspect log` (`shardkv.ctrler.record_words`)."""
    change_num: Callable[[str, Any], int] | None
    """A function of the name and the decoded value, which returns the number of the change that the record is about, or
    0. None if it is never about a change."""
    backup: Fate
    """The fate in a backup of a running cluster. The backup's header needs a field for each record that it carries."""
    point_in_time: Fate
    """The fate in a backup that is made from the disks, for a restore to a point in time."""
    rebuild: Fate | RecordUpdate
    """The fate in a rebuild. It begins with empty controllers, so it can carry nothing."""
    recovery: Fate | RecordUpdate
    """The fate in a recovery. The controllers keep their store, so it loses nothing. A record that names groups may
    need an update."""

    @property
    def kind(self) -> str:
        """The key without its slash."""
        return self.key.removesuffix("/")


def _add_repair(repair: Repair, config: ShardConfig, value: bytes | None) -> bytes:
    return repairs.pack_repairs(repairs.unpack_repairs(value).with_repair(repair))


RECORDS = (
    RecordSpec(
        config_store.NEXT_CHANGE_KEY,
        config_store.pack_change,
        config_store.unpack_change,
        record_words.describe_next,
        change_num=lambda _, change: change.config.num,
        backup=Fate.REMADE,
        point_in_time=Fate.REMADE,
        rebuild=Fate.REMADE,
        recovery=Fate.CARRIED,
    ),
    RecordSpec(
        config_store.CURRENT_CONFIG_KEY,
        config_store.pack_config,
        config_store.unpack_config,
        record_words.describe_current,
        change_num=lambda _, config: config.num,
        backup=Fate.REMADE,
        point_in_time=Fate.REMADE,
        rebuild=Fate.REMADE,
        recovery=Fate.CARRIED,
    ),
    RecordSpec(
        config_store.GIVEN_UP_KEY_PREFIX,
        config_store.pack_given_up,
        config_store.unpack_given_up,
        record_words.describe_given_up,
        change_num=lambda name, _: int(name),
        backup=Fate.LOST,  # a restore gives all shards a new floor of versions
        point_in_time=Fate.LOST,
        rebuild=Fate.REMADE,
        recovery=Fate.CARRIED,
    ),
    RecordSpec(
        config_store.CONFIG_KEY_PREFIX,
        config_store.pack_past_config,
        config_store.unpack_past_config,
        record_words.describe_past_config,
        change_num=lambda _, past: past.config.num,
        backup=Fate.LOST,  # a new history begins
        point_in_time=Fate.LOST,
        rebuild=Fate.LOST,
        recovery=Fate.CARRIED,
    ),
    RecordSpec(
        config_store.REQUEST_KEY_PREFIX,
        config_store.pack_outcome,
        config_store.unpack_outcome,
        record_words.describe_outcome,
        change_num=lambda _, outcome: outcome.num,
        backup=Fate.LOST,
        point_in_time=Fate.LOST,
        rebuild=Fate.LOST,
        recovery=Fate.CARRIED,
    ),
    RecordSpec(
        config_store.CLEANUP_KEY,
        config_store.pack_cleanup,
        config_store.unpack_cleanup,
        record_words.describe_cleanup,
        change_num=lambda _, cleanup: cleanup.num,
        backup=Fate.LOST,  # restored groups have nothing to clean up
        point_in_time=Fate.LOST,
        rebuild=Fate.REMADE,
        recovery=Fate.CARRIED,
    ),
    RecordSpec(
        config_store.ADDRESSES_KEY_PREFIX,
        config_store.pack_addresses,
        partial(config_store.unpack_addresses_and_identity, cluster=None),
        record_words.describe_addresses,
        change_num=None,
        backup=Fate.REMADE,
        point_in_time=Fate.REMADE,
        rebuild=Fate.REMADE,
        recovery=Fate.CARRIED,
    ),
    RecordSpec(
        config_store.TOKENS_KEY,
        config_store.pack_grants,
        config_store.unpack_grants,
        record_words.describe_tokens,
        change_num=None,
        backup=Fate.CARRIED,  # a restore takes them only if it is asked to
        point_in_time=Fate.CARRIED,
        rebuild=Fate.LOST,
        recovery=Fate.CARRIED,
    ),
    RecordSpec(
        repairs.REPAIRS_KEY,
        repairs.pack_repairs,
        repairs.unpack_repairs,
        record_words.describe_repairs,
        change_num=None,  # it lists the repairs, but is also written to begin an epoch or to retire a group
        backup=Fate.REMADE,
        point_in_time=Fate.REMADE,
        rebuild=_add_repair,
        recovery=_add_repair,
    ),
    RecordSpec(
        first_change.RESTORE_IN_PROGRESS_KEY,
        first_change.pack_restore_in_progress,
        first_change.unpack_restore_in_progress,
        record_words.describe_restore,
        change_num=None,
        backup=Fate.REMADE,
        point_in_time=Fate.REMADE,
        rebuild=Fate.LOST,
        recovery=Fate.CARRIED,
    ),
)
_SPEC_BY_KEY = {spec.key: spec for spec in RECORDS}


class Record(NamedTuple):
    """A decoded record."""

    spec: RecordSpec
    name: str
    """The part of the key after the slash, or ""."""
    value: Any
    """The result of the spec's `unpack`."""
    num: int | None
    """The number of the change that the record is about, if there is one. A refused request has none."""

    @property
    def kind(self) -> str:
        """The part of the key before the slash, such as "next" or "config"."""
        return self.spec.kind


def decode_record(key: bytes, value: bytes) -> Record | None:
    """Decode the record with this key. Return None if the table has no such key. Raises `CodecError`."""
    kind, slash, name = key.decode(errors="replace").partition("/")
    if (spec := _SPEC_BY_KEY.get(kind + slash)) is None:
        return None
    try:
        decoded = spec.unpack(value)
        num = spec.change_num(name, decoded) if spec.change_num else 0
    except (ValueError, TypeError) as error:
        raise CodecError(f"not a record {kind}: {error}") from error
    return Record(spec, name, decoded, num or None)


def carried_records(procedure: Literal["backup", "point_in_time"]) -> list[RecordSpec]:
    """Return the records that this kind of backup carries."""
    return [spec for spec in RECORDS if getattr(spec, procedure) is Fate.CARRIED]


def updates_for_repair(repair: Repair) -> Iterator[tuple[str, RecordUpdate]]:
    """Yield the key and the update of each record that must be fitted to this rebuild or recovery."""
    for spec in RECORDS:
        decision = spec.rebuild if repair.kind == repairs.REBUILD_KIND else spec.recovery
        if not isinstance(decision, Fate):
            yield spec.key, decision
