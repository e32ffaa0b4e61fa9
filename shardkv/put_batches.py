"""A batch of puts: a transaction without checks that only stores values which do not expire. `put_many` sends these.

**The rule**: the bytes and the commands are those of `shardkv.protocol`, in a quarter of the time. Anything else is left to
that module, and so is every error.
"""

from __future__ import annotations

from shardkv.protocol import MAX_KEY_BYTES, MAX_STEPS, STEPS, SetStep, Tag, Transact
from shardkv.raftlog.codec import dumps, head, read_head

_BEGIN = dumps([int(Tag.TRANSACT), [], None, None])[:-2]
_STEP = dumps([STEPS[SetStep].code, None, None, None])[:-3]
_NO_TTL, _NO_OTHERWISE = dumps(None), dumps([])
_NEXT = _NO_TTL + _STEP
_END = _NO_TTL + _NO_OTHERWISE


def encode_puts(command: Transact) -> bytes | None:
    """The same as `encode_command`. None if it is not a batch."""
    if command.checks or command.otherwise or not command.steps:
        return None
    parts = [_BEGIN, head(4, len(command.steps)), _STEP]
    heads: dict[int, bytes] = {}
    for step in command.steps:
        if type(step) is not SetStep:
            return None
        key, value, ttl_ms = step
        if ttl_ms is not None or type(key) is not bytes or type(value) is not bytes:
            return None
        key_head = heads.get(len(key)) or heads.setdefault(len(key), head(2, len(key)))
        value_head = heads.get(len(value)) or heads.setdefault(len(value), head(2, len(value)))
        parts += key_head, key, value_head, value, _NEXT
    parts[-1] = _END
    return b"".join(parts)


def decode_puts(data: bytes) -> Transact | None:
    """The same as `decode_command`. None if it is not a valid batch, or has a value of 64 KiB or more."""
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
