"""Chance from a seed, and the trace that tells whether two runs were the same."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any


def sub_rng(seed: int, *purpose: Any) -> Random:
    """A generator for one purpose, the same for equal seeds in any process."""
    text = "/".join(str(p) for p in (seed, *purpose))
    return Random(int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "big"))


@dataclass(slots=True)
class Trace:
    """A running hash over everything that happened, with its time. `log` is called with each event, for people."""

    digest: Any = field(default_factory=lambda: hashlib.blake2b(digest_size=16))
    count: int = 0
    log: Callable[[str, float, str, str, bytes], None] | None = None

    def add(self, kind: str, now: float, source: str, target: str, data: bytes = b"") -> None:
        """One event."""
        self.count += 1
        self.digest.update(f"{kind}|{now:.9f}|{source}|{target}|".encode() + data)
        if self.log is not None:
            self.log(kind, now, source, target, data)

    def hexdigest(self) -> str:
        """The hash so far."""
        return str(self.digest.hexdigest())
