"""A fast codec for a batch of puts, as `put_many` sends it: a transaction without checks that only stores values.

**The rule**: it produces the same bytes and commands as `shardkv.wire.protocol`, in a quarter of the time. Any other
command, and every error, is left to that module.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from shardkv.raftlog.codec import dumps, encode_head, read_head
from shardkv.wire.limits import MAX_KEY_BYTES, MAX_STEPS
from shardkv.wire.protocol import STEP_SPECS, SetStep, Tag, Transact

_ENCODED_BATCH_PREFIX = dumps([int(Tag.TRANSACT), [], None, None])[:-2]
_ENCODED_SET_STEP_PREFIX = dumps([STEP_SPECS[SetStep].code, None, None, None])[:-3]
_ENCODED_NO_TTL, _ENCODED_EMPTY_ELSE_STEPS = dumps(None), dumps([])
_BYTES_BETWEEN_STEPS = _ENCODED_NO_TTL + _ENCODED_SET_STEP_PREFIX
_ENCODED_BATCH_SUFFIX = _ENCODED_NO_TTL + _ENCODED_EMPTY_ELSE_STEPS


def encode_puts(keys: Sequence[bytes], values: Mapping[bytes, bytes], ttl_ms: int | None) -> bytes:
    """Encode a `SetStep` for each of the keys, to the same bytes as `encode_command`."""
    parts, ttl = [_ENCODED_BATCH_PREFIX, encode_head(4, len(keys))], dumps(ttl_ms)
    heads: dict[int, bytes] = {}
    for key in keys:
        value = values[key]
        key_head = heads.get(len(key)) or heads.setdefault(len(key), encode_head(2, len(key)))
        value_head = heads.get(len(value)) or heads.setdefault(len(value), encode_head(2, len(value)))
        parts += _ENCODED_SET_STEP_PREFIX, key_head, key, value_head, value, ttl
    parts.append(_ENCODED_EMPTY_ELSE_STEPS)
    return b"".join(parts)


def decode_puts(data: bytes) -> Transact | None:
    """Decode a batch as `decode_command` would; None if it is invalid, or if a value expires or has 64 KiB or more."""
    if not data.startswith(_ENCODED_BATCH_PREFIX) or not data.endswith(_ENCODED_BATCH_SUFFIX):
        return None
    major, count, at = read_head(data, len(_ENCODED_BATCH_PREFIX))
    # 4 is CBOR's array. The loop below reads at least one step. `_ENCODED_SET_STEP_PREFIX` has two bytes, and
    # `_BYTES_BETWEEN_STEPS` three.
    if major != 4 or not 0 < count <= MAX_STEPS or data[at : at + 2] != _ENCODED_SET_STEP_PREFIX:
        return None
    steps: list[SetStep] = []
    at += 2
    try:
        while True:
            # A CBOR byte string begins with 0x40 plus a length below 24, with 0x58 and one byte of length, or with 0x59
            # and two. That is written out for the key and for the value, to save two calls for each put.
            key_head = data[at]
            if 0x40 <= key_head < 0x58:
                begin = at + 1
                size = key_head - 0x40
            elif key_head == 0x58:
                begin = at + 2
                size = data[at + 1]
            elif key_head == 0x59:
                begin = at + 3
                size = data[at + 1] << 8 | data[at + 2]
                if size > MAX_KEY_BYTES:  # the shorter forms cannot exceed it
                    return None
            else:
                return None
            at = begin + size
            key = data[begin:at]

            # The same three forms, whose order does not matter. None of them can exceed the limit for a value.
            value_head = data[at]
            if value_head == 0x58:
                begin = at + 2
                size = data[at + 1]
            elif value_head == 0x59:
                begin = at + 3
                size = data[at + 1] << 8 | data[at + 2]
            elif 0x40 <= value_head < 0x58:
                begin = at + 1
                size = value_head - 0x40
            else:
                return None
            at = begin + size

            steps.append(tuple.__new__(SetStep, (key, data[begin:at], None)))  # in half the time of the constructor
            if len(steps) == count:
                return Transact((), tuple(steps)) if at == len(data) - len(_ENCODED_BATCH_SUFFIX) else None
            if data[at : at + 3] != _BYTES_BETWEEN_STEPS:  # this value expires, or the next step is no put
                return None
            at += 3
    except IndexError:  # a length points beyond the end
        return None
