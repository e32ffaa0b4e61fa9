"""The rules that both disk models share: `disk` here, and `shardkv.tools.testkit.world.disk`. See
docs/reference/disk-model.md.

A gap names states that a model leaves out. A report with a gap never says "all".
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Set
from typing import TypeVar

T = TypeVar("T")

SECTOR_BYTES = 512
MOST_TEARS = 512
"""At about so many places a file that has grown in one call is cut off, at most."""

ONE_SIDED = "the loss of a rename between two folders of which only the source was synced (sync the target, too)"
TOO_MUCH = "some states of very many or very large unsynced changes"


def torn_lengths(before_bytes: int, after_bytes: int) -> range:
    """Where a file can end while it grows from one length to the other."""
    return range((before_bytes // SECTOR_BYTES + 1) * SECTOR_BYTES, after_bytes, SECTOR_BYTES)


def lengths_to_try(before_bytes: int, after_bytes: int) -> tuple[list[int], bool]:
    """The new lengths to try for one call, and whether they are all. If not, that is the gap `TOO_MUCH`."""
    ends = torn_lengths(before_bytes, after_bytes)
    return [*ends[:: max(len(ends) // MOST_TEARS, 1)], after_bytes], len(ends) <= MOST_TEARS


def calls_made_durable(synced: Collection[int], newest_first: Iterable[tuple[int, Set[Hashable]]]) -> set[int]:
    """The synced calls, and the earlier ones about the same names. Each pending call comes with its names."""
    stored, names = set(synced), set[Hashable]()
    for call, about in newest_first:
        if call in stored or about & names:
            stored.add(call)
            names |= about
    return stored


def unsynced_targets(before: set[T], synced: T, targets: Iterable[T]) -> set[T]:
    """The directories that lack a sync after that of one whose calls have put names into `targets`.

    If there are any when the program does anything but sync, or ends, that is the gap `ONE_SIDED`.
    """
    return before.union(targets) - {synced}
