"""Ask several places about their disks, and keep the answers as values."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from shardkv.tools.inspect.commitment import Commitment, LogShape
from shardkv.tools.inspect.reader import Unreadable, ask


def commitment_of(places: Iterable[Path], cluster: str, gid: int) -> Commitment:
    """What is committed in a group; `cluster` is its cluster's id in hex. Places of other groups, and those that cannot
    be read, prove nothing and are left out."""
    logs = []
    for place in places:
        with suppress(Unreadable):
            (found,) = ask("shape", place)
            if (found["cluster"], found["gid"]) == (cluster, gid) and found["shape"] is not None:
                logs.append(LogShape.from_row(found["shape"]))
    return Commitment(logs)
