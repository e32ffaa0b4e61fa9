"""The rules that both disk models share: `disk` here, and `shardkv.tools.testkit.world.disk`. See
docs/reference/disk-model.md.

A *gap* is a description of crash states that a model does not try. A report with a gap never claims to have tried "all"
states.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Set

SECTOR_BYTES = 512
MAX_TORN_LENGTHS = 512
"""Roughly the maximum number of intermediate lengths that are tried for a file that has grown in one call."""

TOO_MANY_STATES_REMARK = "some states of very many or very large unsynced changes"


def torn_lengths(before_bytes: int, after_bytes: int) -> range:
    """Return the sector boundaries at which a crash can cut off a file that is growing from `before_bytes` to
    `after_bytes`."""
    return range((before_bytes // SECTOR_BYTES + 1) * SECTOR_BYTES, after_bytes, SECTOR_BYTES)


def lengths_to_try(before_bytes: int, after_bytes: int) -> tuple[list[int], bool]:
    """Return the file lengths to try for a call that changes the length from `before_bytes` to `after_bytes`.

    The second result is False if there are more than `MAX_TORN_LENGTHS` possible lengths. The caller then reports the
    gap `TOO_MANY_STATES_REMARK`.
    """
    ends = torn_lengths(before_bytes, after_bytes)
    return [*ends[:: max(len(ends) // MAX_TORN_LENGTHS, 1)], after_bytes], len(ends) <= MAX_TORN_LENGTHS


def calls_made_durable(synced: Collection[int], newest_first: Iterable[tuple[int, Set[Hashable]]]) -> set[int]:
    """Return the directory changes that an fsync makes durable: the calls `synced`, and earlier calls that touch the
    same names.

    `newest_first` lists each unsynced call's number with the names that it touches.
    """
    stored, names = set(synced), set[Hashable]()
    for call, about in newest_first:
        if call in stored or about & names:
            stored.add(call)
            names |= about
    return stored
