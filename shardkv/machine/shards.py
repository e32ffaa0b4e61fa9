"""The life of a shard in one group: a table of states and events (MIT 6.5840 lab 5, "shardgrp"), and the shard's
record.

    absent --install--> serving --freeze--> frozen --delete--> deleted
       any dead state --chunk--> staging --install--> serving

Absent, frozen and deleted are the dead states. Each event has the number of the configuration that wants it, `num`.
The shard's record has the greatest `num` so far. `TABLE` gives the action for each state, event, and relation between
the two numbers. `draw` prints it.

The rules behind the table:

* **A lower number has no effect** (STALE). So a controller that was cut off can do no harm.
* **The same number has no second effect.** The reply is the same as before. In particular, a repeated install does
  not replace a shard that is served: clients may have written to it.
* **A higher number** freezes a shard only if it is served, and can install over any dead state.
* **A deleted shard cannot be installed under the same number.** So a controller that cancels a change sends a delete
  to the target. The target either replies that the shard is installed, or will never install it.
* **Only a revoke deletes a shard that is served.** An operator has given up the group's copy, and the shard lives
  elsewhere. The revoke must have the number of the change that brought the shard.
* **A group is either source or target of a change.** The target refuses to freeze under its number, and the source
  refuses to install.
* **After a keep, a freeze with the same number is refused**: this change was cancelled.

Format of a shard's record (table "shards", key: shard u16), version 2, big-endian:

    [version u8, state u8, num u48, incarnation u64, rows u64, size u64, hash 16 bytes,
     changes u64, removed u64, time_ms u64, ahead_ms i64] + tail
    tail    frozen, deleted: CBOR [gid, [address ...]]; staging: the position; otherwise nothing

A record with a floor has version 3, and `floor u64` before its tail. There is none below level 4.

`incarnation` says where the shard's rows are. It is num * 2^16 + how often the copy was started again, and is used
only once.
"""

from __future__ import annotations

from enum import Enum, IntEnum, auto
from struct import Struct
from struct import error as StructError
from typing import NamedTuple

from shardkv.raftlog.codec import CodecError, array, dumps, loads_stored
from shardkv.store.engine import CorruptRecord, FormatMismatch, ReadTxn
from shardkv.store.records import u16

SHARDS = "shards"

RECORD_VERSION = 2
FLOOR_VERSION = 3

_HEAD = Struct(">Q QQQ 16s QQQ q")
_FLOOR = Struct(">Q")
_SCOPE = Struct(">HQ")
_STATE_SHIFT = 48
_VERSION_SHIFT = 56
_NUM = (1 << 48) - 1
_RESTARTS = 1 << 16


# --- the table -------------------------------------------------------------------------------------------------------


class State(IntEnum):
    """The state of a shard in this group. The numbers are on disk."""

    ABSENT = 0
    """It was never here, and has no record."""
    STAGING = 1
    """It is being copied here, and not served yet."""
    SERVING = 2
    """This group serves it."""
    FROZEN = 3
    """It is moving to another group. Nobody can change it; it can be read page by page."""
    DELETED = 4
    """It has moved away, and its rows are garbage."""


class Event(Enum):
    """What a controller asks for."""

    FREEZE = auto()
    CHUNK = auto()
    INSTALL = auto()
    DELETE = auto()
    KEEP = auto()
    REVOKE = auto()


class Relation(Enum):
    """The number of the event, compared with the one in the record."""

    LOWER = "<"
    SAME = "="
    HIGHER = ">"


class Action(Enum):
    """What to do and to reply."""

    STALE = "stale"
    """Reply STALE with the number in the record."""
    GONE = "gone"
    """Reply GONE."""
    REFUSE = "refused"
    """Reply REFUSED. A correct controller never asks for this."""
    AGAIN = "same answer"
    """Reply as the first time, and change nothing."""
    INSTALLED = "installed"
    """Reply that the shard is already installed."""
    FREEZE = "freeze"
    """Freeze the shard."""
    STAGE = "stage anew"
    """Start a new, empty copy with this number. What was there becomes garbage. Then do STAGE_ON."""
    STAGE_ON = "stage"
    """Add the entries to the copy, if they follow its position."""
    INSTALL_ANEW = "stage anew, install"
    """Do STAGE, then INSTALL. This creates an empty shard."""
    INSTALL = "install"
    """Serve the copy, if it is complete."""
    DELETE = "delete"
    """Delete the shard. Its rows become garbage."""
    KEEP = "keep"
    """Serve the shard, with this number."""


_SAME: dict[tuple[State, Event], Action] = {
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
_HIGHER: dict[tuple[State, Event], Action] = {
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

TABLE: dict[tuple[State, Event, Relation], Action] = {
    # An absent shard has number 0, and events start at 1. So for an absent shard all numbers are higher.
    **{(state, event, Relation.LOWER): Action.STALE for state in State if state is not State.ABSENT for event in Event},
    **{(state, event, Relation.SAME): action for (state, event), action in _SAME.items()},
    **{(state, event, Relation.HIGHER): action for (state, event), action in _HIGHER.items()},
}
TABLE |= {(state, Event.REVOKE, how): do for (state, event, how), do in TABLE.items() if event is Event.DELETE}
TABLE[State.SERVING, Event.REVOKE, Relation.SAME] = Action.DELETE
"""The action for each combination that can occur."""


def relation(num: int, stored: int) -> Relation:
    """Compare the number of an event with the one in the record."""
    if num == stored:
        return Relation.SAME
    return Relation.LOWER if num < stored else Relation.HIGHER


def draw() -> str:
    """The table as text."""
    heads = ["state", "num", *(event.name.lower() for event in Event)]
    lines = [heads]
    for state in State:
        for how in Relation:
            if (state, Event.FREEZE, how) in TABLE:
                lines.append([state.name.lower(), how.value, *(TABLE[state, event, how].value for event in Event)])
    widths = [max(len(line[column]) for line in lines) for column in range(len(heads))]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip() for line in lines
    )


# --- the record ------------------------------------------------------------------------------------------------------


class ShardRecord(NamedTuple):
    """The record of a shard in this group.

    `num` is the greatest number that changed it. `rows`, `size` (in bytes) and `hash` (the sum of the rows' hashes
    modulo 2^128) describe the rows of `incarnation`. `gid` and `addresses` say where a frozen or deleted shard went.
    `position` is the last position of an unfinished copy.

    These numbers move with the shard and never fall: `changes` counts the changes of keys, and `removed` is the number
    of the last change that removed one. `time_ms` is the latest time by which keys of this shard have expired. `floor` is
    0 unless the shard has come back from an old copy: each write gets a version above it (`shardkv.shard_copy.with_floor`).

    The shard's time is the group's time plus `ahead_ms`, which may be negative. When a shard moves, its time runs on from
    where it was, whatever the time of the other group is. So nothing expires early.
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
        """The hash as 16 bytes."""
        return self.hash.to_bytes(16, "big")


NO_SHARD = ShardRecord()


def recorded(txn: ReadTxn) -> list[int]:
    """The shards that have a record, in order. In a large cluster these are few of all."""
    return [int.from_bytes(key, "big") for key, _ in txn.scan(SHARDS)]


def scope_of(shard: int, record: ShardRecord) -> bytes:
    """The prefix of the rows and the sessions of the shard."""
    return _SCOPE.pack(shard, record.incarnation)


def incarnation_of(num: int, restarts: int = 0) -> int:
    """The incarnation of a copy."""
    assert 0 <= restarts < _RESTARTS, f"the copy of change {num} was started again {restarts} times"
    return num * _RESTARTS + restarts


def brought_by(record: ShardRecord) -> int:
    """The number of the change that brought the shard here."""
    return record.incarnation // _RESTARTS


def restarts_of(record: ShardRecord) -> int:
    """How often the copy was started again."""
    return record.incarnation % _RESTARTS


def encode_record(record: ShardRecord) -> bytes:
    """The record as it is stored."""
    state, num, incarnation, rows, size, total, gid, addresses, position, *counts, floor = record
    head = _HEAD.pack(
        (FLOOR_VERSION if floor else RECORD_VERSION) << _VERSION_SHIFT | state << _STATE_SHIFT | num,
        incarnation,
        rows,
        size,
        total.to_bytes(16, "big"),
        *counts,
    )
    if floor:
        head += _FLOOR.pack(floor)
    if state is State.SERVING:
        return head
    return head + (position if state is State.STAGING else dumps([gid, list(addresses)]))


def decode_record(shard: int, payload: bytes) -> ShardRecord:
    """The inverse of `encode_record`. Raises `CorruptRecord`, and `FormatMismatch` if the version is newer."""
    key = u16(shard)
    try:
        first, incarnation, rows, size, digest, *counts = _HEAD.unpack_from(payload)
        changes, removed, time_ms, ahead_ms = counts
        version = first >> _VERSION_SHIFT
        if version not in (RECORD_VERSION, FLOOR_VERSION):
            raise FormatMismatch(f"shard {shard} has a record of version {version}; this is version {FLOOR_VERSION}")
        state = State(first >> _STATE_SHIFT & 0xFF)
        record = ShardRecord(
            state,
            first & _NUM,
            incarnation,
            rows,
            size,
            int.from_bytes(digest, "big"),
            changes=changes,
            removed=removed,
            time_ms=time_ms,
            ahead_ms=ahead_ms,
        )
        tail = payload[_HEAD.size :]
        if version == FLOOR_VERSION:
            record, tail = record._replace(floor=_FLOOR.unpack_from(tail)[0]), tail[_FLOOR.size :]
        if state is State.STAGING:
            return record._replace(position=tail)
        if state in (State.FROZEN, State.DELETED):
            gid, addresses = array(loads_stored(tail), 2)
            return record._replace(gid=gid, addresses=tuple(array(addresses)))
    except (StructError, ValueError, CodecError) as error:
        raise CorruptRecord(SHARDS, key, str(error)) from error
    return record
