"""A shard on its way to another group: its entries in chunks, and the summary that proves the copy complete."""

from __future__ import annotations

from collections.abc import Sequence
from operator import lt
from typing import Any, NamedTuple

from shardkv.raftlog.codec import CodecError, checked_array, dumps, loads_stored, short_repr
from shardkv.wire.limits import (
    INT64_MAX,
    checked_int,
    checked_shard_position,
)


class ShardSummary(NamedTuple):
    """What a frozen shard contains. The source sends it, and the target compares its copy with it.

    `size` counts the bytes of all keys and values, and 8 for each expiry time. `hash` and `session_hash` are sums over
    all rows and all sessions, so they do not depend on the order. `changes`, `removed`, `time_ms` and `floor` are those
    of the shard's record. `last` is the last position, b"" if the shard is empty. Send it with `pack_summary`.
    """

    rows: int
    size: int
    hash: bytes
    sessions: int
    session_hash: bytes
    tick: int
    horizon: int
    changes: int
    removed: int
    time_ms: int
    last: bytes
    floor: int = 0


EMPTY_SUMMARY = ShardSummary(0, 0, bytes(16), 0, bytes(16), 0, 0, 0, 0, 0, b"")
"""The summary of a shard that nobody ever wrote to."""

_COUNTER_BITS_PER_CONFIG = 40


def counter_base_of_config(num: int) -> int:
    """Return a number above all ticks and change numbers that a shard can have reached before configuration `num`; 0
    for configuration 1."""
    return 0 if num == 1 else num << _COUNTER_BITS_PER_CONFIG


def is_without_counter_jump(before: int, after: int) -> bool:
    """Return whether a shard can have gone from change number `before` to `after` by ordinary changes, without a jump
    to a `counter_base_of_config`."""
    return before <= after and before >> _COUNTER_BITS_PER_CONFIG == after >> _COUNTER_BITS_PER_CONFIG


def new_empty_shard_summary(num: int) -> ShardSummary:
    """Return the summary with which change `num` creates a shard that has no source.

    The shard may have existed before, and clients may repeat writes from that time. So its ticks start at `num` *
    2^40, which is above all earlier ticks, and its sessions count as expired. A repeated write is then refused
    instead of applied again. The changes
    start there, too, so that no old version fits a new key. For change 1 there was no earlier time, so all start at 0.
    """
    count = counter_base_of_config(num)
    return EMPTY_SUMMARY._replace(tick=count, horizon=count, changes=count, removed=count)


def restored_summary_with_floor(summary: ShardSummary, floor: int) -> ShardSummary:
    """Return the summary with which a shard comes back from an old copy, without its sessions. It needs level 4.

    The shard has changed since the copy was made. `floor` must be above all versions and ticks that it has reached.
    `counter_base_of_config(num)` meets that, for the change `num` that restores the shard. The keys keep their
    versions, and the next write of each gets one above the floor. Watches reset, and writes that clients repeat from
    before are refused.
    """
    floor = max(floor, summary.changes, summary.tick, summary.floor)
    rows = summary._replace(sessions=0, session_hash=bytes(16))
    return rows._replace(tick=floor, horizon=floor, changes=floor, removed=floor, floor=floor)


def pack_summary(summary: ShardSummary) -> list[Any]:
    """Encode the summary as an array. Without a floor it has 11 items, as the programs before level 4 need."""
    items: list[Any] = list(summary)
    return items if summary.floor else items[:-1]


def unpack_summary(value: Any) -> ShardSummary:
    """Decode a summary. Raises `CodecError`."""
    items, floor = (value[:11], value[11]) if len(checked_array(value)) == 12 else (value, 0)
    rows, size, digest, sessions, session_digest, tick, horizon, changes, removed, time_ms, last = checked_array(
        items, 11
    )
    for number in (rows, size, sessions, tick, horizon, changes, removed, time_ms, floor):
        checked_int(number, 0, INT64_MAX, "a number of a summary")
    for found in (digest, session_digest):
        if type(found) is not bytes or len(found) != 16:
            raise CodecError(f"a hash must be 16 bytes, not {short_repr(found)}")
    at = checked_shard_position(last)
    return ShardSummary(
        rows, size, digest, sessions, session_digest, tick, horizon, changes, removed, time_ms, at, floor
    )


def encode_entries(entries: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Encode the entries of a chunk, (position, payload) pairs, as bytes."""
    return dumps([item for entry in entries for item in entry]) if entries else b""


def decode_positions_and_payloads(data: bytes) -> tuple[list[bytes], list[bytes]]:
    """Decode the positions and the payloads of a chunk. Raises `CodecError`, also if the positions do not ascend."""
    items = checked_array(loads_stored(data)) if data else []
    if len(items) % 2 or set(map(type, items)) - {bytes}:
        raise CodecError("a chunk must be an array of positions and payloads")
    positions = items[::2]
    if not all(map(lt, [b"", *positions], positions, strict=False)):
        raise CodecError("the positions of a chunk do not ascend")
    return positions, items[1::2]


def decode_entries(data: bytes) -> list[tuple[bytes, bytes]]:
    """Decode a chunk into (position, payload) pairs. Raises as `decode_positions_and_payloads`."""
    positions, payloads = decode_positions_and_payloads(data)
    return list(zip(positions, payloads, strict=True))


# --- positions of a live copy (`shardkv.machine.live_pages`) ---------------------------------------------------------

_LIVE_POSITION_PREFIX = b"\2"
_CHANGE_MARK_BYTES = 12


def encode_live_copy_position(position: bytes, mark: int) -> bytes:
    """Encode the position of a copy that has the rows up to `position`, with all their changes up to `mark`."""
    return _LIVE_POSITION_PREFIX + mark.to_bytes(_CHANGE_MARK_BYTES, "big") + position


def is_live_position(position: bytes) -> bool:
    """Return whether `position` is that of a live copy, which may still need patches."""
    return position.startswith(_LIVE_POSITION_PREFIX)


def is_frozen_position(position: bytes) -> bool:
    """Return whether `position` is that of a copy that has begun, and whose entries all come from the frozen shard."""
    return b"" < position < _LIVE_POSITION_PREFIX


def split_live_copy_position(position: bytes) -> tuple[bytes, int]:
    """Split the result of `encode_live_copy_position` into its position and its mark. An ordinary position has the mark
    0."""
    if not is_live_position(position):
        return position, 0
    return position[1 + _CHANGE_MARK_BYTES :], int.from_bytes(position[1 : 1 + _CHANGE_MARK_BYTES], "big")


def checked_copy_position(value: Any) -> bytes:
    """Return `value` if it is an ordinary or a live position. Raises `CodecError`."""
    if type(value) is not bytes or value < _LIVE_POSITION_PREFIX:
        return checked_shard_position(value)
    if len(value) <= _CHANGE_MARK_BYTES or checked_shard_position(split_live_copy_position(value)[0])[:1] > b"\0":
        raise CodecError(f"not the position of a copy: {short_repr(value)}")
    return value
