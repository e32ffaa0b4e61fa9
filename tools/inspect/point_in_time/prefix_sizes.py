"""How much space the keys take, by the next part of their names (`inspect scan --sizes`)."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from heapq import nlargest
from itertools import groupby
from typing import NamedTuple

_LETTER_BYTE_RANGES = rb"A-Za-z\x80-\xff"
# A part ends with a separator, as in `user/7`, or where a number follows a word, as in `user7`. Either way its keys are
# neighbours in the order of keys, so one part at a time is in memory.
_KEY_PART_PATTERN = re.compile(
    rb"[^0-9%b]*+(?:[%b]++(?P<digit>)(?=[0-9])|[0-9%b]*+(?P<anything>.)?)" % ((_LETTER_BYTE_RANGES,) * 3), re.DOTALL
)


class PrefixSize(NamedTuple):
    """The number of `keys` in which `prefix` is `followed_by` "anything", a "digit" or "nothing", and the total `size`
    of those keys and their values, in bytes."""

    prefix: bytes
    followed_by: str
    keys: int
    size: int


@dataclass
class SizeSummary:
    """The `largest` prefixes, and the number and total size of all keys."""

    largest: list[PrefixSize] = field(default_factory=list)
    keys: int = 0
    size: int = 0


def prefix_sizes(rows: Iterable[tuple[bytes, int]], prefix: bytes, limit: int) -> SizeSummary:
    """Add up (key, length of its value) by the part that follows `prefix`. The rows must be in the order of their
    keys."""
    total = SizeSummary()

    def part_of(row: tuple[bytes, int]) -> tuple[bytes, str]:
        found = _KEY_PART_PATTERN.match(row[0], len(prefix))
        assert found, "each piece of the pattern is optional"
        return row[0][: found.end()], found.lastgroup or "nothing"

    def parts() -> Iterator[PrefixSize]:
        for part, its_rows in groupby(rows, part_of):
            keys = size = 0
            for key, length in its_rows:
                keys += 1
                size += len(key) + length
            total.keys += keys
            total.size += size
            yield PrefixSize(*part, keys, size)

    total.largest = nlargest(limit, parts(), key=lambda part: part.size)
    return total
