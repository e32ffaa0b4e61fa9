"""The digests of a peer's entries, by which `GroupHistory` compares it with others."""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterator
from itertools import groupby, product
from operator import eq
from tempfile import SpooledTemporaryFile

DIGEST_BYTES = 8
DIGESTS_PER_COMPARISON = 8192
"""The number of digests that are compared at a time."""
MAX_IN_MEMORY_DIGEST_BYTES = 1 << 18
"""The size beyond which a peer's digests move from memory to a temporary file."""


class Digests:
    """The digests of one peer's entries.

    Whoever reads the entries adds them here, so none is read again. `read_later` says that they were read after the
    log's shape, so a running peer may have replaced uncommitted entries in between.
    """

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile(MAX_IN_MEMORY_DIGEST_BYTES)  # noqa: SIM115
        weakref.finalize(self, self._file.close)
        self._spans: list[list[int]] = []  # the first index, the last one, and the offset in the file
        self.last, self.read_later = 0, False

    def add(self, first: int, in_hex: str) -> None:
        """Append the digests of consecutive entries, from the index `first` on."""
        offset = self._file.seek(0, os.SEEK_END)
        if not self._spans or first != self.last + 1:
            self._spans.append([first, 0, offset])
        self._spans[-1][1] = self.last = first - 1 + self._file.write(bytes.fromhex(in_hex)) // DIGEST_BYTES

    def read(self, first: int, last: int) -> bytes:
        """Return the digests of the entries first..last, or b"" if any is missing."""
        for low, high, offset in reversed(self._spans):
            if low <= first <= last <= high:
                self._file.seek(offset + (first - low) * DIGEST_BYTES)
                return self._file.read((last - first + 1) * DIGEST_BYTES)
        return b""

    def common_ranges(self, other: Digests) -> Iterator[tuple[int, int, bool]]:
        """Yield the ranges of entries that both have, as (first, last, whether they are equal)."""
        done = 0
        for low, high in sorted((max(a[0], b[0]), min(a[1], b[1])) for a, b in product(self._spans, other._spans)):
            for first in range(max(low, done + 1), high + 1, DIGESTS_PER_COMPARISON):
                done = min(first + DIGESTS_PER_COMPARISON - 1, high)
                ours, theirs = (memoryview(one.read(first, done)).cast("Q") for one in (self, other))
                for same, some in [(True, ours)] if ours == theirs else groupby(map(eq, ours, theirs, strict=False)):
                    yield first, (first := first + len(list(some))) - 1, same

    def compare(self, other: Digests, through: int) -> tuple[int, int]:
        """Compare the entries that both have, up to index `through`. Return (last equal index before the first
        difference, index of the first difference).

        Each is 0 if there is none.
        """
        equal = 0
        for first, last, same in self.common_ranges(other):
            if first <= through and not same:
                return equal, first
            equal = min(last, through) if first <= through else equal
        return equal, 0
