"""An external merge sort that redistributes pages of rows into any number of shards, with bounded memory.

The rows come in *runs*: the pages of one old shard, in order. A new shard may have rows from many runs, and a move
needs them in order. So these runs are merged, a few at a time. If the number of shards is unchanged, nothing needs to
be merged.

The pages are kept in a temporary file (`shardkv.tools.backup.runs`). It takes as much space as they do in a backup, and
up to 23 bytes more for each part that a page is split into.
"""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from itertools import chain, repeat
from pathlib import Path
from typing import NamedTuple

from shardkv.config import shard_of
from shardkv.machine.pages import ROW_POSITION_PREFIX, Page, RowColumns, fill_page
from shardkv.machine.versioned import HASH_MODULUS
from shardkv.tools.backup.file import HashedPage
from shardkv.tools.backup.runs import END_OF_RUN_OFFSET, Run, RunFile
from shardkv.wire.limits import MAX_PAGE_BYTES, MAX_SHARD_PAGE_ROWS
from shardkv.wire.shard_copy import EMPTY_SUMMARY, ShardSummary, decode_positions_and_payloads, encode_entries

MAX_RUNS_PER_MERGE = 16
"""How many runs are merged at a time. One page of each is in memory."""

ENTRY_OVERHEAD_BYTES = 16
"""The overhead that each entry adds to the size of a page, beyond its own bytes."""


class _PageBoundary(NamedTuple):
    """A place between two stored pages: the last position before it, and the offset of the page that follows."""

    after: bytes
    offset: int


@dataclass(slots=True)
class _ShardRuns:
    rows: int = 0
    size: int = 0
    hash: int = 0
    last: bytes = b""
    runs: dict[int, Run] = field(default_factory=dict)
    marks: tuple[_PageBoundary, ...] = ()
    """The page boundaries at which the last read began and ended. The next read usually continues from there, or
    repeats the last one."""


def _encode_rows(rows: RowColumns) -> bytes:
    return encode_entries([(ROW_POSITION_PREFIX + key, row) for key, row in zip(*rows, strict=True)])


class Sorter:
    """An external sorter of rows into `shards` shards. Call `split` and `add` for each page, then `merge`, and then
    read with `summary` and `page`.

    It keeps the shards in `only`, by default all. Its temporary file is in `folder`, by default in
    `default_temp_folder()`, and it raises `CannotOpen` if there is no room for it.
    """

    def __init__(self, shards: int, only: Collection[int] | None = None, folder: Path | None = None) -> None:
        self.shards = shards
        self._kept = {shard: _ShardRuns() for shard in (range(shards) if only is None else only)}
        self._file = RunFile(folder)

    def split(self, page: HashedPage, old: int, old_shards: int) -> Iterator[tuple[int, HashedPage]]:
        """Split `page`, from shard `old` out of `old_shards`, by new shard, and yield (new shard, its part of the page)
        for the shards that are kept.

        A part's encoded `entries` are empty unless the page is passed on whole.
        """
        if old_shards % self.shards == 0:  # shards are ranges of slots, so each old one is within a new one
            if page.hashes and (shard := old * self.shards // old_shards) in self._kept:
                yield shard, page
            return
        (keys, payloads), places = page.rows, defaultdict(list)
        for place, shard in enumerate(map(shard_of, keys, repeat(self.shards))):
            places[shard].append(place)
        for shard, own in places.items():
            if shard in self._kept:
                rows = RowColumns([keys[place] for place in own], [payloads[place] for place in own])
                yield shard, HashedPage(b"", rows, [page.hashes[place] for place in own])

    def count(self, shard: int, page: HashedPage) -> None:
        """Add the rows of `page` to the count, size and hash of `shard`, without storing them."""
        kept, (_, rows, hashes) = self._kept[shard], page
        kept.rows += len(hashes)
        kept.size += rows.size()
        kept.hash += sum(hashes)
        kept.last = max(kept.last, ROW_POSITION_PREFIX + rows.keys[-1])

    def add(self, shard: int, run: int, page: HashedPage) -> None:
        """Store `page`, a part from `split`, as the next rows of run number `run` of `shard`."""
        self.count(shard, page)
        entries, rows, hashes = page
        stored = self._kept[shard].runs.setdefault(run, Run())
        self._file.append(
            stored, entries or _encode_rows(rows), len(hashes), (ROW_POSITION_PREFIX + rows.keys[-1], rows.payloads[-1])
        )

    def merge(self) -> None:
        """Merge each shard's runs into a single sorted run."""
        for kept in self._kept.values():
            runs = list(kept.runs.values())
            while len(runs) > 1:
                runs = [*runs[MAX_RUNS_PER_MERGE:], self._merge_runs(runs[:MAX_RUNS_PER_MERGE])]
            kept.runs = dict(enumerate(runs))

    def _merge_runs(self, runs: list[Run]) -> Run:
        new, size = Run(), 0
        entries: list[tuple[bytes, bytes]] = []

        def store() -> None:
            self._file.append(new, encode_entries(entries), len(entries), entries[-1])
            entries.clear()

        for entry in heapq.merge(*(chain.from_iterable(self._consume_run(run)) for run in runs)):
            added = len(entry[0]) + len(entry[1]) + ENTRY_OVERHEAD_BYTES
            if entries and (size + added > MAX_PAGE_BYTES or len(entries) == MAX_SHARD_PAGE_ROWS):
                store()
                size = 0
            entries.append(entry)
            size += added
        store()
        return new

    def _consume_run(self, run: Run) -> Iterator[Iterator[tuple[bytes, bytes]]]:
        """Yield an iterator over the entries of each page of `run`. Each page is freed as it is read, so that the
        merged pages can reuse its space."""
        for page, _, _ in self._file.pages(run.first, take=True):
            yield zip(*decode_positions_and_payloads(page.entries), strict=True)

    def summary(self, shard: int) -> ShardSummary:
        """Return the count, size and hash of the rows of `shard`, and the position of its last row."""
        kept = self._kept[shard]
        digest = (kept.hash % HASH_MODULUS).to_bytes(16, "big")
        return EMPTY_SUMMARY._replace(rows=kept.rows, size=kept.size, hash=digest, last=kept.last)

    def page(self, shard: int, after: bytes, max_bytes: int) -> Page:
        """Return the next page of `shard` after the position `after`, as `ReadOnlyShardRows.page` describes.

        If possible, the page ends where a stored page ends, so that the next stored page can be sent unchanged.
        """
        kept = self._kept[shard]
        start = _PageBoundary(b"", kept.runs[0].first if kept.runs else END_OF_RUN_OFFSET)
        begin = end = max(mark for mark in (start, *kept.marks) if mark.after <= after)
        stored: list[Page] = []
        size = rows = 0
        for page, its_rows, following in self._file.pages(begin.offset):
            if stored and (size + len(page.entries) > max_bytes or rows + its_rows > MAX_SHARD_PAGE_ROWS):
                break
            end = _PageBoundary(page.last, following)
            if page.last <= after:
                begin = end
            else:
                stored.append(page)
                size, rows = size + len(page.entries), rows + its_rows
        kept.marks = (begin, end)
        if len(stored) == 1 and begin.after == after and size <= max_bytes and rows <= MAX_SHARD_PAGE_ROWS:
            return stored[0]
        return fill_page(
            chain.from_iterable(_entries_after(page.entries, after) for page in stored),
            max_bytes,
            len(ROW_POSITION_PREFIX),
        )

    def close(self) -> None:
        """Remove the temporary file."""
        self._file.close()


def _entries_after(entries: bytes, after: bytes) -> Iterator[tuple[bytes, bytes]]:
    positions, payloads = decode_positions_and_payloads(entries)
    begin = bisect_right(positions, after)
    return zip(positions[begin:], payloads[begin:], strict=True)
