"""A batch of puts, as `put_many` sends it: a transaction without checks that only stores values.

**The rule**: the bytes and the commands are those of `shardkv.protocol`, in a quarter of the time. Anything else is left to
that module, and so is every error.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from shardkv.limits import MAX_KEY_BYTES, MAX_STEPS
from shardkv.protocol import STEPS, SetStep, Tag, Transact
from shardkv.raftlog.codec import dumps, head, read_head

_BEGIN = dumps([int(Tag.TRANSACT), [], None, None])[:-2]
_STEP = dumps([STEPS[SetStep].code, None, None, None])[:-3]
_NO_TTL, _NO_OTHERWISE = dumps(None), dumps([])
_NEXT = _NO_TTL + _STEP
_END = _NO_TTL + _NO_OTHERWISE


def encode_puts(keys: Sequence[bytes], values: Mapping[bytes, bytes], ttl_ms: int | None) -> bytes:
    """The same as `encode_command` with a `SetStep` for each of the keys."""
    parts, ttl = [_BEGIN, head(4, len(keys))], dumps(ttl_ms)
    heads: dict[int, bytes] = {}
    for key in keys:
        value = values[key]
        key_head = heads.get(len(key)) or heads.setdefault(len(key), head(2, len(key)))
        value_head = heads.get(len(value)) or heads.setdefault(len(value), head(2, len(value)))
        parts += _STEP, key_head, key, value_head, value, ttl
    parts.append(_NO_OTHERWISE)
    return b"".join(parts)


def decode_puts(data: bytes) -> Transact | None:
    """The same as `decode_command`. None if it is not a valid batch, or has a value that expires or has 64 KiB."""
    if not data.startswith(_BEGIN) or not data.endswith(_END):
        return None
    major, count, at = read_head(data, len(_BEGIN))
    if major != 4 or not 0 < count <= MAX_STEPS or data[at : at + 2] != _STEP:
        return None
    steps: list[SetStep] = []
    at += 2
    try:
        while True:
            first = data[at]
            if 0x40 <= first < 0x58:
                begin, at = at + 1, at + first - 0x3F
            elif first == 0x58:
                begin, at = at + 2, at + 2 + data[at + 1]
            elif first == 0x59 and (size := data[at + 1] << 8 | data[at + 2]) <= MAX_KEY_BYTES:
                begin, at = at + 3, at + 3 + size
            else:
                return None
            key, first = data[begin:at], data[at]
            if first == 0x58:
                begin, at = at + 2, at + 2 + data[at + 1]
            elif first == 0x59:
                begin, at = at + 3, at + 3 + (data[at + 1] << 8 | data[at + 2])
            elif 0x40 <= first < 0x58:
                begin, at = at + 1, at + first - 0x3F
            else:
                return None
            steps.append(tuple.__new__(SetStep, (key, data[begin:at], None)))  # in half the time of the constructor
            if len(steps) == count:
                return Transact((), tuple(steps)) if at == len(data) - len(_END) else None
            if data[at : at + 3] != _NEXT:
                return None
            at += 3
    except IndexError:
        return None
