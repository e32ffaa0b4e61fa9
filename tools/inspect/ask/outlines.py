"""The answers of `read.outline`, as values."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from shardkv.tools.inspect.answers import typed
from shardkv.tools.inspect.ask.reader import Unreadable, ask
from shardkv.tools.inspect.facts import DIGEST_BYTES

_DIGITS = 2 * DIGEST_BYTES


class MoveStep(NamedTuple):
    """A command of the configuration change `num`: freeze, install, keep, revoke or deleteshard."""

    kind: str
    shard: int
    num: int


class Copy(NamedTuple):
    """The record of a shard at the end of a log."""

    shard: int
    state: str
    num: int
    brought_by: int
    changes: int
    hash: str


@dataclass(frozen=True)
class Outline:
    """A disk has the entries from `first` on, with these `digests` in hex, and the states from `replays_from` on.
    `last_command` is the index of its last command, and `time_ms` the time of that; both are 0 if it has none.
    `has_exports`: its exports may reach further back."""

    first: int
    replays_from: int
    digests: str
    last_command: int
    time_ms: int
    has_exports: bool
    steps: tuple[MoveStep, ...]
    copies: tuple[Copy, ...]

    @property
    def last(self) -> int:
        """The index of the last entry."""
        return self.first - 1 + len(self.digests) // _DIGITS

    def leads_to(self, other: Outline, through: int) -> bool | None:
        """Whether this history, up to an index, is the beginning of the other one. None if they share too few entries to
        tell: only commands are unique, because they have a time."""
        first = max(self.first, other.first)
        if through > other.last or (through == self.last == other.last and self.copies != other.copies):
            return False
        if first > through:
            return None
        if self._between(first, through) != other._between(first, through):
            return False
        return True if first == 1 or first <= self.last_command else None

    def _between(self, first: int, last: int) -> str:
        return self.digests[(first - self.first) * _DIGITS : (last + 1 - self.first) * _DIGITS]


def outline_of(place: Path, shards: int | None) -> Outline | None:
    """None if any part of the disk cannot be read."""
    try:
        (found,) = ask("outline", place, shards=shards)
    except Unreadable:
        return None
    return typed(Outline, found)
