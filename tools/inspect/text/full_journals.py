"""The sentence which says that journals no longer reach back to their disks' first starts."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from shardkv.tools.common.words import join_words
from shardkv.tools.inspect.text.formatting import format_time

JOURNAL_CAPACITY = 4096
"""The number of lines that every release keeps in a journal (`shardkv.raftlog.storage`, which takes long to load)."""
MAX_DISKS_NAMED = 4


def describe_full_journals(journals: Iterable[tuple[str, Sequence[int]]], since_ms: int | None = None) -> str:
    """Return a sentence that says which journals are full, and from when on they are complete. `journals` has each
    disk's name and the times of its lines. Return "" if none has lost a line from `since_ms` on."""
    full = [(name, times[0]) for name, times in journals if len(times) >= JOURNAL_CAPACITY]
    full = [(name, first_ms) for name, first_ms in full if since_ms is None or since_ms <= first_ms]
    if not full:
        return ""
    names, first_times = zip(*full, strict=True)
    whose = join_words(names) if len(names) <= MAX_DISKS_NAMED else f"{len(names)} disks"
    trimmed = f"The journals of {whose} are" if len(names) > 1 else f"The journal of {whose} is"
    return (
        f"{trimmed} trimmed to the last {JOURNAL_CAPACITY:,} events, so crashes, elections and outages before "
        f"{format_time(max(first_times))} may be missing."
    )
