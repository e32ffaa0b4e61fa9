"""The states of a shard in one group, their transitions, and their stored format (MIT 6.5840 lab 5, "shardgrp").

    absent --install--> serving --freeze--> frozen --delete--> deleted
       any dead state --chunk--> staging --install--> serving

Absent, frozen and deleted are the *dead* states. An *event* is a request of a controller. It carries `num`, the number
of the configuration that wants it. The shard's record keeps the greatest `num` that has changed it. `TRANSITION_TABLE`
gives the action for each state, event, and relation between the two numbers.

The rules behind the table:

* **A lower number has no effect** (STALE). So a controller that was cut off can do no harm.
* **A repeated event has no second effect.** In particular, a repeated install does not replace a shard that is served:
  clients may have written to it.
* **A higher number** freezes a shard only if it is served, and can install over any dead state.
* **A deleted shard cannot be installed under the same number.** So a controller that cancels a change sends a delete
  to the target. The target either replies that the shard is installed, or will never install it.
* **Only a revoke deletes a shard that is served.** An operator has given up the group's copy, and the shard lives
  elsewhere. The revoke must have the number of the change that brought the shard.
* **A group is either source or target of a change.** The target refuses to freeze under its number, and the source
  refuses to install.
* **After a keep, a freeze with the same number is refused.** A keep tells the source that this change was cancelled,
  and that it goes on serving the shard.

Format of a shard's record (table "shards", key: shard u16), version 2, big-endian:

    [version u8, state u8, num u48, incarnation u64, rows u64, size u64, hash 16 bytes,
     changes u64, removed u64, time_ms u64, ahead_ms i64] + tail
    tail    frozen, deleted: CBOR [gid, [address ...]]; staging: the position; otherwise nothing

A record with a floor (see `ShardRecord`) has version 3, and `floor u64` before its tail. No record has a floor below
feature level 4.

`incarnation` identifies one copy of the shard's rows in this group, and is part of their keys. It is num * 2^16 + how
often the copy was started again, and is used only once.
"""

from __future__ import annotations

from enum import Enum, IntEnum, auto
from struct import Struct
from struct import error as StructError
from typing import NamedTuple

from shardkv.raftlog.codec import CodecError, checked_array, dumps, loads_stored
from shardkv.store.engine import CorruptRecord, FormatMismatch, ReadTxn
from shardkv.store.records import u16

SHARDS_TABLE = "shards"

RECORD_VERSION = 2
RECORD_VERSION_WITH_FLOOR = 3

_RECORD_HEADER_STRUCT = Struct(">Q QQQ 16s QQQ q")
_VERSION_FLOOR_STRUCT = Struct(">Q")
_SHARD_KEY_PREFIX_STRUCT = Struct(">HQ")
_STATE_SHIFT = 48
_RECORD_VERSION_SHIFT = 56
_CONFIG_NUM_MASK = (1 << 48) - 1
_INCARNATIONS_PER_CONFIG = 1 << 16


# --- the table -------------------------------------------------------------------------------------------------------


class State(IntEnum):
    """The state of a shard in one group. The numbers are stored on disk, so they must not change."""

    ABSENT = 0
    """The shard has never been in this group, and has no record here."""
    STAGING = 1
    """The shard is being copied to this group, which does not serve it yet."""
    SERVING = 2
    """The group serves the shard's reads and writes."""
    FROZEN = 3
    """The shard is moving to another group. Nobody can change it, but the controller can read it page by page."""
    DELETED = 4
    """The shard has moved away, or its copy here was dropped. Any remaining rows are garbage, and will be removed."""


class Event(Enum):
    """A kind of request by which a controller changes the state of a shard.

    FREEZE stops serving it, CHUNK adds a part to an incoming copy, and INSTALL serves that copy. DELETE drops a copy
    that is not served, REVOKE also drops one that is, and KEEP serves the shard again after a cancelled move.
    """

    FREEZE = auto()
    CHUNK = auto()
    INSTALL = auto()
    DELETE = auto()
    KEEP = auto()
    REVOKE = auto()


class ConfigNumComparison(Enum):
    """An event's number compared with the record's: it is outdated, belongs to the latest move, or begins a later
    one."""

    LOWER = "<"
    SAME = "="
    HIGHER = ">"


class Action(Enum):
    """A group's response to an event: the change to the shard, and the reply. `TRANSITION_TABLE` chooses it."""

    STALE = "stale"
    """The request is outdated. Change nothing, and reply STALE with the configuration number in the shard's record."""
    GONE = "gone"
    """The shard cannot be frozen, because it was already deleted under this number. Reply GONE."""
    REFUSE = "refused"
    """The request is not allowed in this state. Change nothing, and reply REFUSED."""
    AGAIN = "same answer"
    """The request is a repetition. Change nothing, and report success again."""
    INSTALLED = "installed"
    """Change nothing, and reply that the shard is already installed in this group."""
    FREEZE = "freeze"
    """Stop serving the shard, so that it cannot change while the last of it is copied to another group."""
    STAGE = "stage anew"
    """Start a new, empty copy of the shard under the request's number. Any earlier rows become garbage. Then add the
    request's entries, as STAGE_ON does."""
    STAGE_ON = "stage"
    """Add the request's entries to the unfinished copy of the shard, if they continue where the copy ends."""
    INSTALL_ANEW = "stage anew, install"
    """Start a new, empty copy as STAGE does, and serve it at once as INSTALL does. This creates an empty shard."""
    INSTALL = "install"
    """Begin to serve the copy of the shard, if the copy is complete."""
    DELETE = "delete"
    """Mark the shard as deleted in this group. Its rows become garbage."""
    KEEP = "keep"
    """The shard's move was cancelled. Serve the shard here, and store the request's number in its record."""


_ACTIONS_FOR_SAME_NUM: dict[tuple[State, Event], Action] = {
    (State.STAGING, Event.FREEZE): Action.REFUSE,
    (State.STAGING, Event.CHUNK): Action.STAGE_ON,
    (State.STAGING, Event.INSTALL): Action.INSTALL,
    (State.STAGING, Event.DELETE): Action.DELETE,
    (State.STAGING, Event.KEEP): Action.REFUSE,
    (State.SERVING, Event.FREEZE): Action.REFUSE,
    (State.SERVING, Event.CHUNK): Action.INSTALLED,
    (State.SERVING, Event.INSTALL): Action.AGAIN,
    (State.SERVING, Event.DELETE): Action.INSTALLED,
    (State.SERVING, Event.KEEP): Action.AGAIN,
    (State.FROZEN, Event.FREEZE): Action.AGAIN,
    (State.FROZEN, Event.CHUNK): Action.REFUSE,
    (State.FROZEN, Event.INSTALL): Action.REFUSE,
    (State.FROZEN, Event.DELETE): Action.DELETE,
    (State.FROZEN, Event.KEEP): Action.KEEP,
    (State.DELETED, Event.FREEZE): Action.GONE,
    (State.DELETED, Event.CHUNK): Action.REFUSE,
    (State.DELETED, Event.INSTALL): Action.REFUSE,
    (State.DELETED, Event.DELETE): Action.AGAIN,
    (State.DELETED, Event.KEEP): Action.REFUSE,
}
_ACTIONS_FOR_HIGHER_NUM: dict[tuple[State, Event], Action] = {
    (State.ABSENT, Event.FREEZE): Action.REFUSE,
    (State.ABSENT, Event.CHUNK): Action.STAGE,
    (State.ABSENT, Event.INSTALL): Action.INSTALL_ANEW,
    (State.ABSENT, Event.DELETE): Action.DELETE,
    (State.ABSENT, Event.KEEP): Action.REFUSE,
    (State.STAGING, Event.FREEZE): Action.REFUSE,
    (State.STAGING, Event.CHUNK): Action.STAGE,
    (State.STAGING, Event.INSTALL): Action.INSTALL_ANEW,
    (State.STAGING, Event.DELETE): Action.DELETE,
    (State.STAGING, Event.KEEP): Action.REFUSE,
    (State.SERVING, Event.FREEZE): Action.FREEZE,
    (State.SERVING, Event.CHUNK): Action.REFUSE,
    (State.SERVING, Event.INSTALL): Action.REFUSE,
    (State.SERVING, Event.DELETE): Action.REFUSE,
    (State.SERVING, Event.KEEP): Action.KEEP,
    (State.FROZEN, Event.FREEZE): Action.REFUSE,
    (State.FROZEN, Event.CHUNK): Action.STAGE,
    (State.FROZEN, Event.INSTALL): Action.INSTALL_ANEW,
    (State.FROZEN, Event.DELETE): Action.DELETE,
    (State.FROZEN, Event.KEEP): Action.REFUSE,
    (State.DELETED, Event.FREEZE): Action.REFUSE,
    (State.DELETED, Event.CHUNK): Action.STAGE,
    (State.DELETED, Event.INSTALL): Action.INSTALL_ANEW,
    (State.DELETED, Event.DELETE): Action.DELETE,
    (State.DELETED, Event.KEEP): Action.REFUSE,
}

TRANSITION_TABLE: dict[tuple[State, Event, ConfigNumComparison], Action] = {
    # An absent shard has number 0, and events start at 1. So for an absent shard all numbers are higher.
    **{
        (state, event, ConfigNumComparison.LOWER): Action.STALE
        for state in State
        if state is not State.ABSENT
        for event in Event
    },
    **{(state, event, ConfigNumComparison.SAME): action for (state, event), action in _ACTIONS_FOR_SAME_NUM.items()},
    **{
        (state, event, ConfigNumComparison.HIGHER): action for (state, event), action in _ACTIONS_FOR_HIGHER_NUM.items()
    },
}
TRANSITION_TABLE |= {
    (state, Event.REVOKE, how): do for (state, event, how), do in TRANSITION_TABLE.items() if event is Event.DELETE
}
TRANSITION_TABLE[State.SERVING, Event.REVOKE, ConfigNumComparison.SAME] = Action.DELETE
"""The action for each combination that can occur."""


def compare_config_nums(num: int, stored: int) -> ConfigNumComparison:
    """Compare an event's `num` with the number that is `stored` in the shard's record."""
    if num == stored:
        return ConfigNumComparison.SAME
    return ConfigNumComparison.LOWER if num < stored else ConfigNumComparison.HIGHER


# --- the record ------------------------------------------------------------------------------------------------------


class ShardRecord(NamedTuple):
    """The stored state and summary of a shard that the group holds or has held.

    `num` is the greatest configuration number that has changed the record. `incarnation` identifies the current copy of
    the rows. `rows`, `size` (in bytes) and `hash` (the sum of the rows' hashes modulo 2^128) describe that copy. `gid`
    and `addresses` name the group to which a frozen or deleted shard went. `position` says how far an unfinished copy
    has got.

    The following numbers move with the shard and never decrease. `changes` counts the changes of keys, and `removed` is
    the number of the last change that removed a key. Both skip ahead, as if a key had been removed, when a frozen
    shard's move is cancelled or its floor is raised. `time_ms` is the latest time by which keys of this shard have
    expired. `floor` is 0 unless the shard was restored from an old copy: each write then gets a version above the floor
    (`shardkv.wire.shard_copy.restored_summary_with_floor`).

    The shard's time is the group's time plus `ahead_ms`, which may be negative. When a shard moves, its time runs on
    from where it was, whatever the time of the other group is. So nothing expires early.
    """

    state: State = State.ABSENT
    num: int = 0
    incarnation: int = 0
    rows: int = 0
    size: int = 0
    hash: int = 0
    gid: int | None = None
    addresses: tuple[str, ...] = ()
    position: bytes = b""
    changes: int = 0
    removed: int = 0
    time_ms: int = 0
    ahead_ms: int = 0
    floor: int = 0

    @property
    def digest(self) -> bytes:
        """The hash of the shard's rows as 16 big-endian bytes."""
        return self.hash.to_bytes(16, "big")


ABSENT_SHARD_RECORD = ShardRecord()


def recorded_shards(txn: ReadTxn) -> list[int]:
    """List the shards that have a record in this group, in ascending order. In a large cluster, they are few."""
    return [int.from_bytes(key, "big") for key, _ in txn.scan(SHARDS_TABLE)]


def shard_key_prefix(shard: int, record: ShardRecord) -> bytes:
    """Return the scope of the shard's current incarnation, which keeps it apart from leftovers of earlier ones."""
    return _SHARD_KEY_PREFIX_STRUCT.pack(shard, record.incarnation)


def incarnation_for_copy(num: int, restarts: int = 0) -> int:
    """Return the incarnation of a copy for configuration `num` that has started again `restarts` times."""
    assert 0 <= restarts < _INCARNATIONS_PER_CONFIG, f"the copy of change {num} was started again {restarts} times"
    return num * _INCARNATIONS_PER_CONFIG + restarts


def arrival_config_num(record: ShardRecord) -> int:
    """Return the number of the configuration whose change has brought the shard to this group."""
    return record.incarnation // _INCARNATIONS_PER_CONFIG


def copy_restart_count(record: ShardRecord) -> int:
    """Return how often the copying of the shard to this group was restarted from scratch."""
    return record.incarnation % _INCARNATIONS_PER_CONFIG


def encode_record(record: ShardRecord) -> bytes:
    """Return the bytes in which a shard's record is stored on disk."""
    state, num, incarnation, rows, size, total, gid, addresses, position, *counts, floor = record
    head = _RECORD_HEADER_STRUCT.pack(
        (RECORD_VERSION_WITH_FLOOR if floor else RECORD_VERSION) << _RECORD_VERSION_SHIFT | state << _STATE_SHIFT | num,
        incarnation,
        rows,
        size,
        total.to_bytes(16, "big"),
        *counts,
    )
    if floor:
        head += _VERSION_FLOOR_STRUCT.pack(floor)
    if state is State.SERVING:
        return head
    return head + (position if state is State.STAGING else dumps([gid, list(addresses)]))


def decode_record(shard: int, payload: bytes) -> ShardRecord:
    """Decode a shard's record. Raises `CorruptRecord` if it is damaged, and `FormatMismatch` if it is too new."""
    key = u16(shard)
    try:
        first, incarnation, rows, size, digest, *counts = _RECORD_HEADER_STRUCT.unpack_from(payload)
        changes, removed, time_ms, ahead_ms = counts
        version = first >> _RECORD_VERSION_SHIFT
        if version not in (RECORD_VERSION, RECORD_VERSION_WITH_FLOOR):
            raise FormatMismatch(
                f"shard {shard} has a record of version {version}; this is version {RECORD_VERSION_WITH_FLOOR}"
            )
        state = State(first >> _STATE_SHIFT & 0xFF)
        record = ShardRecord(
            state,
            first & _CONFIG_NUM_MASK,
            incarnation,
            rows,
            size,
            int.from_bytes(digest, "big"),
            changes=changes,
            removed=removed,
            time_ms=time_ms,
            ahead_ms=ahead_ms,
        )
        tail = payload[_RECORD_HEADER_STRUCT.size :]
        if version == RECORD_VERSION_WITH_FLOOR:
            record, tail = (
                record._replace(floor=_VERSION_FLOOR_STRUCT.unpack_from(tail)[0]),
                tail[_VERSION_FLOOR_STRUCT.size :],
            )
        if state is State.STAGING:
            return record._replace(position=tail)
        if state in (State.FROZEN, State.DELETED):
            gid, addresses = checked_array(loads_stored(tail), 2)
            return record._replace(gid=gid, addresses=tuple(checked_array(addresses)))
    except (StructError, ValueError, CodecError) as error:
        raise CorruptRecord(SHARDS_TABLE, key, str(error)) from error
    return record
