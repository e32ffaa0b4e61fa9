"""A temporary file of stored rows. A reading process appends sorted runs, and the asking process merges them."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from struct import Struct
from typing import IO

from shardkv.wire.limits import MAX_KEY_BYTES

_ROW_HEADER_STRUCT = Struct(">HI")


def write_rows(file: IO[bytes], rows: Iterable[tuple[bytes, bytes]]) -> int:
    """Append (key, payload) pairs. Returns how many."""
    count = 0
    for key, payload in rows:
        file.write(_ROW_HEADER_STRUCT.pack(len(key), len(payload)) + key + payload)
        count += 1
    return count


def iter_payload_offsets(file: IO[bytes], start: int, end: int) -> Iterator[tuple[bytes, int, int]]:
    """Yield each key between two offsets, with the length and offset of its payload.

    Payloads stay on disk, because a merge holds one row of each of up to 16,384 shards.
    """
    descriptor = file.fileno()
    while start < end:
        data = os.pread(descriptor, _ROW_HEADER_STRUCT.size + MAX_KEY_BYTES, start)
        key_bytes, length = _ROW_HEADER_STRUCT.unpack_from(data)
        start += _ROW_HEADER_STRUCT.size + key_bytes + length
        yield data[_ROW_HEADER_STRUCT.size : _ROW_HEADER_STRUCT.size + key_bytes], length, start - length
