"""The *outline* of a disk: its shard moves and its final shard records, which `queries.move_summary` reads without a
full replay."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from shardkv.tools.inspect.cluster.reader_client import Unreadable, answer_to
from shardkv.tools.inspect.cluster.side_by_side import Question
from shardkv.tools.inspect.messages.disk_facts import InspectedDisk
from shardkv.tools.inspect.messages.json_lines import from_json


class MoveStep(NamedTuple):
    """A command of the configuration change `num`: freeze, install, keep, revoke or delete."""

    kind: str
    shard: int
    num: int


class ShardAtLogEnd(NamedTuple):
    """The record of a shard at the end of a log."""

    shard: int
    state: str
    num: int
    brought_by: int
    changes: int
    hash: str


@dataclass(frozen=True)
class DiskOutline:
    """A summary of a shard group's disk: its move `steps`, and its shards' records at the end of the log (`copies`).

    The disk has the entries `first` to `last`, and can restore the states from index `replays_from` on. `first_command`
    is the index of its first command, and `time_ms` the time of its last. Both are 0 if it has none. `has_exports` says
    that it has export files, which may reach further back.
    """

    first: int
    replays_from: int
    last: int
    first_command: int
    time_ms: int
    has_exports: bool
    steps: tuple[MoveStep, ...]
    copies: tuple[ShardAtLogEnd, ...]


def outline_question(disk: InspectedDisk, shards: int | None) -> Question:
    """Return the question that `read_outline` asks."""
    return Question.of("outline", disk.place, shards=shards)


def read_outline(disk: InspectedDisk, shards: int | None) -> DiskOutline | None:
    """Read a disk's outline, and add to its digests. Return None if any part of the disk cannot be read."""
    try:
        (found,) = answer_to(outline_question(disk, shards))
    except Unreadable:
        return None
    disk.digests.add(found["first"], found["digests"])
    disk.digests.read_later = True
    return from_json(DiskOutline, found)
