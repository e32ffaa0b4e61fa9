"""Random generators derived from a world's seed, and the trace hash that shows whether two runs were identical."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any


def sub_rng(seed: int, *purpose: Any) -> Random:
    """Return an independent random generator for `purpose`. The same `seed` and `purpose` give the same numbers in any
    process."""
    text = "/".join(str(p) for p in (seed, *purpose))
    return Random(int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "big"))


@dataclass(slots=True)
class Trace:
    """A running hash of all events of a run, with their times. If `log` is set, it is called with each event."""

    digest: Any = field(default_factory=lambda: hashlib.blake2b(digest_size=16))
    count: int = 0
    log: Callable[[str, float, str, str, bytes], None] | None = None

    def add(self, kind: str, now: float, source: str, target: str, data: bytes = b"") -> None:
        """Add one event of this `kind` at the time `now` to the hash, and pass it to `log`."""
        self.count += 1
        self.digest.update(f"{kind}|{now:.9f}|{source}|{target}|".encode() + data)
        if self.log is not None:
            self.log(kind, now, source, target, data)

    def hexdigest(self) -> str:
        """Return the hash of the events so far, in hex."""
        return str(self.digest.hexdigest())
