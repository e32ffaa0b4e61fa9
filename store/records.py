"""How keys and values are stored.

**Numbers in keys** are big-endian, so that keys are in the order of the numbers.

**A record** is a payload with a version and a checksum before it:

    record = version (1 byte, now 1) | CRC-32 (4 bytes, big-endian) | payload

The CRC covers the table's name, the key and the payload, with the lengths of the first two. So a record is refused if
a bit has changed, and also if it is in the wrong place. LMDB 0.9 has no checksums of its own.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import takewhile
from operator import eq
from zlib import crc32

from shardkv.store.engine import CorruptRecord


def u16(value: int) -> bytes:
    """Encode a number in 2 bytes, big-endian."""
    return value.to_bytes(2, "big")


def u64(value: int) -> bytes:
    """Encode a number in 8 bytes, big-endian."""
    return value.to_bytes(8, "big")


def prefix_stop(prefix: bytes) -> bytes | None:
    """Return the smallest key that is greater than all keys with this prefix; None if there is none."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else None


def common_prefix(lowest: bytes, highest: bytes) -> bytes:
    """Return the longest prefix of all keys from `lowest` to `highest`."""
    equal = takewhile(bool, map(eq, lowest, highest, strict=False))
    return lowest[: sum(equal)]


RECORD_VERSION = 1
RECORD_HEADER_BYTES = 5

RECORDS_PER_PROGRESS_REPORT = 1 << 13
"""Long reads report their progress each time after this many records."""

_SHIFTED_RECORD_VERSION = RECORD_VERSION << 32
"""With the checksum added, this number is the first five bytes of a record."""


@lru_cache(maxsize=4096)
def _table_and_key_length_crc(table: str, key_bytes: int) -> int:
    name = table.encode()
    return crc32(len(name).to_bytes(2, "big") + name + key_bytes.to_bytes(2, "big"))


def add_checksum_header(table: str, key: bytes, payload: bytes) -> bytes:
    """Return the record to store for `payload` under `key` in `table`: the payload with a version and a checksum before
    it."""
    return (_SHIFTED_RECORD_VERSION + crc32(payload, crc32(key, _table_and_key_length_crc(table, len(key))))).to_bytes(
        RECORD_HEADER_BYTES, "big"
    ) + payload


def add_checksum_headers(table: str, rows: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
    """Yield (key, record) for each (key, payload) in `rows`. This is `add_checksum_header` in bulk, without a function
    call for each record."""
    key_bytes, head = -1, 0
    for key, payload in rows:
        if len(key) != key_bytes:
            key_bytes = len(key)
            head = _table_and_key_length_crc(table, key_bytes)
        yield (
            key,
            (_SHIFTED_RECORD_VERSION + crc32(payload, crc32(key, head))).to_bytes(RECORD_HEADER_BYTES, "big") + payload,
        )


def verify_and_unwrap_record(table: str, key: bytes, record: bytes) -> bytes:
    """Return the payload of a record. Raises `CorruptRecord` if the record is damaged."""
    payload = record[RECORD_HEADER_BYTES:]
    computed = crc32(payload, crc32(key, _table_and_key_length_crc(table, len(key))))
    if record[:RECORD_HEADER_BYTES] != (_SHIFTED_RECORD_VERSION + computed).to_bytes(RECORD_HEADER_BYTES, "big"):
        raise _corruption_error(table, key, record, computed)
    return payload


def verify_and_unwrap_records(
    table: str, records: Iterable[tuple[bytes, bytes]], stop: bytes | None
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the (key, payload) of each (key, record), until a key is `stop` or greater.

    It does what `verify_and_unwrap_record` does, without a call for each record."""
    key_bytes, head = -1, 0
    for key, record in records:
        if stop is not None and key >= stop:
            return
        if len(key) != key_bytes:
            key_bytes = len(key)
            head = _table_and_key_length_crc(table, key_bytes)
        payload = record[RECORD_HEADER_BYTES:]
        computed = crc32(payload, crc32(key, head))
        if record[:RECORD_HEADER_BYTES] != (_SHIFTED_RECORD_VERSION + computed).to_bytes(RECORD_HEADER_BYTES, "big"):
            raise _corruption_error(table, key, record, computed)
        yield key, payload


def _corruption_error(table: str, key: bytes, record: bytes, computed: int) -> CorruptRecord:
    if len(record) < RECORD_HEADER_BYTES:
        return CorruptRecord(table, key, f"it has {len(record)} bytes, which is too short")
    if record[0] != RECORD_VERSION:
        return CorruptRecord(table, key, f"it has version {record[0]}, but this program knows {RECORD_VERSION}")
    stored = int.from_bytes(record[1:RECORD_HEADER_BYTES], "big")
    return CorruptRecord(table, key, f"its checksum is {stored:08x}, but its contents give {computed:08x}")
