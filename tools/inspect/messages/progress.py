"""Report how far a replay has come, from the process that reads to the progress bar."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from shardkv.tools.inspect.text.formatting import Row

ProgressCallback = Callable[[int, int], None]
"""A callback that receives (units done, total units)."""

PROGRESS_INTERVAL_ENTRIES = 256
"""The number of entries between two progress reports of a reader."""
LARGE_ENTRY_BYTES = 4096
"""The size from which an entry gets a progress report of its own. A whole load may have only a few such entries."""


def no_progress(done: int, total: int) -> None:
    """Show no progress."""


def sub_progress(progress: ProgressCallback, number: int, parts: int) -> ProgressCallback:
    """Return a callback for part `number` (from 0) of `parts` equal parts of the work, which reports the overall
    progress to `progress`."""
    return lambda done, total: progress(1000 * number + 1000 * done // max(total, 1), 1000 * parts)


def progress_rows_if_due(done: int, total: int, entry_bytes: int = 0) -> list[Row]:
    """Return the progress rows that a reader adds to its answer after `done` of `total` entries: one every
    `PROGRESS_INTERVAL_ENTRIES` entries or at a large entry, and otherwise none."""
    is_due = done % PROGRESS_INTERVAL_ENTRIES == 0 or entry_bytes >= LARGE_ENTRY_BYTES
    return [{"progress": [min(done, total), total]}] if is_due else []


def divert_progress_rows(answer: Iterable[Row], progress: ProgressCallback) -> Iterator[Row]:
    """Pass a reader's reports to `progress`, and yield the rest of its answer."""
    for row in answer:
        if "progress" in row:
            progress(*row["progress"])
        else:
            yield row
