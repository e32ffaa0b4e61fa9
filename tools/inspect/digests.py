"""The digests of a peer's entries, by which `GroupHistory` compares it with others."""

from __future__ import annotations

import os
import weakref
from itertools import product
from tempfile import SpooledTemporaryFile

DIGEST_BYTES = 8
CHUNK = 8192
"""So many digests are compared at a time."""
SPOOL_BYTES = 1 << 18
"""More digests than this go to a temporary file."""


class Digests:
    """Whoever reads a peer's entries adds them here, so none is read again. `has_past`: that included its kept past."""

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile(SPOOL_BYTES)  # noqa: SIM115
        weakref.finalize(self, self._file.close)
        self._spans: list[list[int]] = []  # the first index, the last one, and the offset in the file
        self.last, self.has_past = 0, False

    def add(self, first: int, in_hex: str) -> None:
        """Those of consecutive entries."""
        offset = self._file.seek(0, os.SEEK_END)
        if not self._spans or first != self.last + 1:
            self._spans.append([first, 0, offset])
        self._spans[-1][1] = self.last = first - 1 + self._file.write(bytes.fromhex(in_hex)) // DIGEST_BYTES

    def read(self, first: int, last: int) -> bytes:
        """Those of these entries; b"" unless it has them all."""
        for low, high, offset in reversed(self._spans):
            if low <= first <= last <= high:
                self._file.seek(offset + (first - low) * DIGEST_BYTES)
                return self._file.read((last - first + 1) * DIGEST_BYTES)
        return b""

    def compare(self, other: Digests, through: int) -> tuple[int, int]:
        """The last index that both have before their first difference, and the index of that. 0 for none."""
        equal = 0
        for low, high in sorted(
            (max(a[0], b[0]), min(a[1], b[1], through)) for a, b in product(self._spans, other._spans)
        ):
            for first in range(max(low, equal + 1), high + 1, CHUNK):
                last = min(first + CHUNK - 1, high)
                if (ours := self.read(first, last)) != (theirs := other.read(first, last)):
                    index = first + next(at for at, byte in enumerate(ours) if byte != theirs[at]) // DIGEST_BYTES
                    return index - 1 if index > first else equal, index
                equal = last
        return equal, 0
