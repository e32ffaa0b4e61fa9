"""The limits of requests and commands, and the checks of their fields. All checks raise `CodecError`."""

from __future__ import annotations

from typing import Any

from shardkv.config import MAX_CONFIG_NUM, MAX_SERVER_NAME_BYTES, MAX_SERVERS_PER_GROUP, MAX_SHARDS
from shardkv.raftlog import features
from shardkv.raftlog.codec import INT_LIMIT, CodecError, checked_array, short_repr
from shardkv.raftlog.types import MAX_COMMAND_BYTES, MAX_ENTRY_BYTES

MAX_KEY_BYTES = 400
"""The longest key, in bytes. The empty key is allowed."""

MAX_CBOR_ITEMS_PER_COMMAND = 4096
"""The most CBOR items in a command. A transaction with many nested ones can exceed it."""

MAX_VALUE_BYTES = MAX_COMMAND_BYTES
"""The largest value, in bytes. The client, the server and the state machine check it."""

MAX_ENCODED_COMMAND_BYTES = MAX_ENTRY_BYTES - 256
"""The longest command. An entry must have room for it and its numbers."""

MAX_PAGE_BYTES = 1 << 20
"""The most bytes in one reply to SCAN, READ_SHARD or GET_MANY. A single larger row is still sent."""

MAX_PAGE_ROWS = 1000
"""The most rows of a SCAN, and keys of a GET_MANY. Reading that many takes about 2 ms, during which other requests
wait."""

MAX_SHARD_PAGE_ROWS = 2_000
"""The most entries of a READ_SHARD, which only controllers send."""

MAX_TXN_RESULT_BYTES = MAX_VALUE_BYTES + 1024
"""The most bytes that a transaction returns. Each result counts 32 bytes more than its value."""

MAX_TXN_READ_WRITE_BYTES = 4 << 20
"""The most bytes that a transaction reads and writes."""

MAX_STEPS = 512
"""The most checks and steps of a transaction, all together."""

MAX_TTL_MS = 1 << 50
"""The longest time until a key expires: 35,000 years."""

MAX_CLOCK_SKEW_MS = 5000
"""How far a client's wall clock may differ from the group's time, including the command's travel time, for an absolute
expiry to be taken as given."""

WATCH_LONG_POLL_S = 20.0
"""How long a WATCH waits for a change."""

LOCK_LONG_POLL_S = 10.0
"""The longest time that a LOCK_TURN waits."""

MAX_SHARD_CHUNK_BYTES = MAX_VALUE_BYTES + 2048
"""The largest `entries` of an INSTALL_CHUNK, in bytes."""


class TooLarge(CodecError):
    """A key, a value or a chunk is over its limit. The text says by how much. The reply to it is TOO_LARGE."""


class KeysInSeveralShards(CodecError):
    """The keys of a transaction are in several shards. The reply to it is SEVERAL_SHARDS."""


def checked_key(key: Any) -> bytes:
    """Return `key` if it is a valid key."""
    if type(key) is not bytes:
        raise CodecError(f"a key must be bytes, not {short_repr(key)}")
    if len(key) > MAX_KEY_BYTES:
        raise TooLarge(f"a key of {len(key)} bytes; at most {MAX_KEY_BYTES}")
    return key


def checked_value(value: Any) -> bytes:
    """Return `value` if it is a valid value."""
    if type(value) is not bytes:
        raise CodecError(f"a value must be bytes, not {short_repr(value)}")
    if len(value) > MAX_VALUE_BYTES:
        raise TooLarge(f"a value of {len(value)} bytes; at most {MAX_VALUE_BYTES}")
    return value


def checked_int(value: Any, least: int, most: int, what: str) -> int:
    """Return `value` if it is an integer from `least` to `most`. `what` names it in the error."""
    if type(value) is not int or not least <= value <= most:
        raise CodecError(f"{what} must be an integer in {least}..{most}, not {short_repr(value)}")
    return value


def checked_bytes(value: Any, most: int, what: str) -> bytes:
    """Return `value` if it is at most `most` bytes. `what` names it in the error."""
    if type(value) is not bytes:
        raise CodecError(f"{what} must be bytes, not {short_repr(value)}")
    if len(value) > most:
        raise TooLarge(f"{what} of {len(value)} bytes; at most {most}")
    return value


def checked_version(value: Any) -> int | None:
    """Return `value` if it is None, or can be the version of a key."""
    return None if value is None else checked_int(value, 0, (1 << 64) - 1, "a version")


def checked_shard(value: Any) -> int:
    """Return `value` if it can be the number of a shard."""
    return checked_int(value, 0, MAX_SHARDS - 1, "a shard")


def checked_config_num(value: Any) -> int:
    """Return `value` if it can be the number of a configuration that moves shards."""
    return checked_int(value, 1, MAX_CONFIG_NUM, "the number of a change")


def checked_level(value: Any) -> int:
    """Return `value` if it can be a level that a group is raised to, in this program or a later one."""
    return checked_int(value, features.LEVEL_IN_MEMBERSHIP, 1 << 16, "a level")


def checked_shard_position(value: Any) -> bytes:
    """Return `value` if it can be a position among the entries of a shard."""
    return checked_bytes(value, MAX_KEY_BYTES + 1, "a position")


def checked_addresses(value: Any) -> tuple[str, ...]:
    """Return `value` as the addresses of a group."""
    found = tuple(checked_array(value))
    if len(found) > MAX_SERVERS_PER_GROUP or any(type(a) is not str or len(a) > MAX_SERVER_NAME_BYTES for a in found):
        raise CodecError(f"a group has at most {MAX_SERVERS_PER_GROUP} addresses, all text; not {short_repr(value)}")
    return found


INT64_MAX = INT_LIMIT - 1
