"""Check a whole file before it is loaded, and find a repeated key without keeping all keys in memory."""

from __future__ import annotations

import sys
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from operator import lt
from tempfile import SpooledTemporaryFile
from typing import IO

from shardkv.tools.loading.rows import InputRow
from shardkv.user_files import BadText

HASH_RANGE_COUNT = 256
"""The number of ranges into which the keys' hashes are divided. They are compared range by range, so that only one
range is in memory."""
MAX_HASHES_IN_MEMORY_BYTES = 8 << 20
"""The total size of the keys' hashes above which they are moved to a temporary file."""

_HASH_RANGE_BOUNDS = [
    -sys.maxsize - 1 + part * 2 * (sys.maxsize + 1) // HASH_RANGE_COUNT for part in range(HASH_RANGE_COUNT + 1)
]


def validate_and_count_rows(read: Callable[[], Iterable[list[InputRow]]]) -> int:
    """Read all rows of a file, and return their number. Raises `BadText` for a bad row or a repeated key.

    Each call of `read` must yield the file's batches from its beginning.
    """
    count = 0
    keys: list[bytes] = []
    for batch in read():  # the output of `scan` is sorted, which is cheaper to check
        keys = keys[-1:] + [row[1] for row in batch]
        if not all(map(lt, keys, keys[1:], strict=False)):
            return _check_duplicates_by_hash(read)
        count += len(batch)
    return count


def _check_duplicates_by_hash(read: Callable[[], Iterable[list[InputRow]]]) -> int:
    count = 0
    offsets: list[array[int]] = []
    with SpooledTemporaryFile(MAX_HASHES_IN_MEMORY_BYTES) as file:
        for batch in read():
            hashes = array("q", sorted([hash(row[1]) for row in batch]))
            offsets.append(
                array("q", [(count + bisect_left(hashes, bound)) * hashes.itemsize for bound in _HASH_RANGE_BOUNDS])
            )
            file.write(hashes)
            count += len(batch)
        for repeated in _repeated_hashes(file, offsets):
            _raise_for_duplicate_key(read(), repeated)
    return count


def _repeated_hashes(file: IO[bytes], offsets: list[array[int]]) -> Iterator[set[int]]:
    for part in range(HASH_RANGE_COUNT):
        seen: set[int] = set()
        for batch in offsets:
            file.seek(batch[part])
            hashes = array("q", file.read(batch[part + 1] - batch[part])).tolist()
            repeated, before = seen.intersection(hashes), len(seen)
            seen.update(hashes)
            if len(seen) - before < len(hashes):
                yield repeated | {one for one, following in pairwise(hashes) if one == following}


def _raise_for_duplicate_key(batches: Iterable[list[InputRow]], hashes: set[int]) -> None:
    """Raise `BadText` for the first repeated key whose hash is in `hashes`. Return normally if those were only
    collisions between different keys."""
    lines: dict[bytes, int] = {}
    for batch in batches:
        for line, key, _, _, _ in batch:
            if hash(key) in hashes and lines.setdefault(key, line) != line:
                raise BadText(
                    f"line {line} has the same key as line {lines[key]}: "
                    "remove one, or pipe the file in to let the last row win"
                )
