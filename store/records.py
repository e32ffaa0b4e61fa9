"""How keys and values are stored.

**Numbers in keys** are big-endian, so that keys are in the order of the numbers.

**A record** is a payload with a version and a checksum before it:

    record = version (1 byte, now 1) | CRC-32 (4 bytes, big-endian) | payload

The CRC covers the table's name, the key and the payload, with the lengths of the first two. So a record is refused if
a bit has changed, and also if it is in the wrong place. LMDB 0.9 has no checksums of its own.
"""

from __future__ import annotations

import zlib
from functools import lru_cache

from shardkv.store.engine import CorruptRecord


def u16(value: int) -> bytes:
    """2 bytes, big-endian."""
    return value.to_bytes(2, "big")


def u64(value: int) -> bytes:
    """8 bytes, big-endian."""
    return value.to_bytes(8, "big")


def prefix_stop(prefix: bytes) -> bytes | None:
    """The smallest key that is greater than all keys with this prefix; None if there is none."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else None


RECORD_VERSION = 1
OVERHEAD_BYTES = 5

PROGRESS_RECORDS = 1 << 13
"""Long reads report their progress each time after this many records."""

_VERSION = bytes([RECORD_VERSION])


@lru_cache(maxsize=4096)
def _head_crc(table: str, key_bytes: int) -> int:
    name = table.encode()
    return zlib.crc32(len(name).to_bytes(2, "big") + name + key_bytes.to_bytes(2, "big"))


def _crc(table: str, key: bytes, payload: bytes | memoryview) -> int:
    return zlib.crc32(payload, zlib.crc32(key, _head_crc(table, len(key))))


def seal(table: str, key: bytes, payload: bytes) -> bytes:
    """The record for this payload at this place."""
    return _VERSION + _crc(table, key, payload).to_bytes(4, "big") + payload


def open_record(table: str, key: bytes, record: bytes) -> bytes:
    """The payload of a record. Raises `CorruptRecord` if the record is damaged."""
    if len(record) < OVERHEAD_BYTES:
        raise CorruptRecord(table, key, f"it has {len(record)} bytes, which is too short")
    if record[0] != RECORD_VERSION:
        raise CorruptRecord(table, key, f"it has version {record[0]}, but this program knows {RECORD_VERSION}")
    payload = record[OVERHEAD_BYTES:]
    stored = int.from_bytes(record[1:OVERHEAD_BYTES], "big")
    computed = _crc(table, key, payload)
    if stored != computed:
        raise CorruptRecord(table, key, f"its checksum is {stored:08x}, but its contents give {computed:08x}")
    return payload
