"""Pages of rows, sorted into any number of shards with bounded memory.

The rows come in *runs*: the pages of one old shard, in order. A new shard may have rows of many runs, and a move needs them
in order. So these runs are merged, a few at a time. With as many shards as before, pages come out as they went in.

The pages are in a temporary file (`shardkv.tools.backup.runs`). It takes as much space as they do in a backup, and up to 23
bytes more for each part that a page is split into.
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
from shardkv.machine.pages import ROW, Page, Rows, fill_page
from shardkv.machine.versioned import HASH_MODULUS
from shardkv.tools.backup.file import HashedPage
from shardkv.tools.backup.runs import END, Run, RunFile
from shardkv.wire.limits import MAX_COPY_ROWS, MAX_PAGE_BYTES
from shardkv.wire.shard_copy import EMPTY_SUMMARY, Summary, encode_entries, split_entries

RUNS_AT_ONCE = 16
"""How many runs are merged at a time. One page of each is in memory."""

ENTRY_BYTES = 16
"""What an entry counts for a page, beside its own bytes."""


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
    """Where the last read began and ended. The next one most often goes on there, or repeats it."""


def _encode_rows(rows: Rows) -> bytes:
    return encode_entries([(ROW + key, row) for key, row in zip(*rows, strict=True)])


class Sorter:
    """Call `add` for each page, then `merge`, and then read. It keeps the shards in `only`, by default all. Raises
    `CannotOpen` if the temporary file has no room. That is in `folder`, by default in TMPDIR or /var/tmp."""

    def __init__(self, shards: int, only: Collection[int] | None = None, folder: Path | None = None) -> None:
        self.shards = shards
        self._kept = {shard: _ShardRuns() for shard in (range(shards) if only is None else only)}
        self._file = RunFile(folder)

    def split(self, page: HashedPage, old: int, old_shards: int) -> Iterator[tuple[int, HashedPage]]:
        """The parts of a page of shard `old`, one of `old_shards`, for the shards that are kept. The `entries` of a part are
        empty unless it is the whole page."""
        if old_shards % self.shards == 0:  # shards are ranges of slots, so each old one is within a new one
            if page.hashes and (shard := old * self.shards // old_shards) in self._kept:
                yield shard, page
            return
        (keys, payloads), places = page.rows, defaultdict(list)
        for place, shard in enumerate(map(shard_of, keys, repeat(self.shards))):
            places[shard].append(place)
        for shard, own in places.items():
            if shard in self._kept:
                rows = Rows([keys[place] for place in own], [payloads[place] for place in own])
                yield shard, HashedPage(b"", rows, [page.hashes[place] for place in own])

    def count(self, shard: int, page: HashedPage) -> None:
        """Add rows to the shard's summary only."""
        kept, (_, rows, hashes) = self._kept[shard], page
        kept.rows += len(hashes)
        kept.size += rows.size()
        kept.hash += sum(hashes)
        kept.last = max(kept.last, ROW + rows.keys[-1])

    def add(self, shard: int, run: int, page: HashedPage) -> None:
        """The next rows of a run, from `split`."""
        self.count(shard, page)
        entries, rows, hashes = page
        stored = self._kept[shard].runs.setdefault(run, Run())
        self._file.append(stored, entries or _encode_rows(rows), len(hashes), (ROW + rows.keys[-1], rows.payloads[-1]))

    def merge(self) -> None:
        """Make one run of each shard's runs."""
        for kept in self._kept.values():
            runs = list(kept.runs.values())
            while len(runs) > 1:
                runs = [*runs[RUNS_AT_ONCE:], self._merge_runs(runs[:RUNS_AT_ONCE])]
            kept.runs = dict(enumerate(runs))

    def _merge_runs(self, runs: list[Run]) -> Run:
        new, size = Run(), 0
        entries: list[tuple[bytes, bytes]] = []

        def store() -> None:
            self._file.append(new, encode_entries(entries), len(entries), entries[-1])
            entries.clear()

        for entry in heapq.merge(*(chain.from_iterable(self._consume_run(run)) for run in runs)):
            added = len(entry[0]) + len(entry[1]) + ENTRY_BYTES
            if entries and (size + added > MAX_PAGE_BYTES or len(entries) == MAX_COPY_ROWS):
                store()
                size = 0
            entries.append(entry)
            size += added
        store()
        return new

    def _consume_run(self, run: Run) -> Iterator[Iterator[tuple[bytes, bytes]]]:
        """The entries of each page of a run. The page is removed, so that the merged ones can use its space."""
        for page, _, _ in self._file.pages(run.first, take=True):
            yield zip(*split_entries(page.entries), strict=True)

    def summary(self, shard: int) -> Summary:
        """The count, size and hash of a shard's rows, and the last position."""
        kept = self._kept[shard]
        digest = (kept.hash % HASH_MODULUS).to_bytes(16, "big")
        return EMPTY_SUMMARY._replace(rows=kept.rows, size=kept.size, hash=digest, last=kept.last)

    def page(self, shard: int, after: bytes, max_bytes: int) -> Page:
        """See `OldShards`. If possible it ends where a stored page ends: then the next one can be sent as it is."""
        kept = self._kept[shard]
        start = _PageBoundary(b"", kept.runs[0].first if kept.runs else END)
        begin = end = max(mark for mark in (start, *kept.marks) if mark.after <= after)
        stored: list[Page] = []
        size = rows = 0
        for page, its_rows, following in self._file.pages(begin.offset):
            if stored and (size + len(page.entries) > max_bytes or rows + its_rows > MAX_COPY_ROWS):
                break
            end = _PageBoundary(page.last, following)
            if page.last <= after:
                begin = end
            else:
                stored.append(page)
                size, rows = size + len(page.entries), rows + its_rows
        kept.marks = (begin, end)
        if len(stored) == 1 and begin.after == after and size <= max_bytes and rows <= MAX_COPY_ROWS:
            return stored[0]
        return fill_page(
            chain.from_iterable(_entries_after(page.entries, after) for page in stored), max_bytes, len(ROW)
        )

    def close(self) -> None:
        """Remove the temporary file."""
        self._file.close()


def _entries_after(entries: bytes, after: bytes) -> Iterator[tuple[bytes, bytes]]:
    positions, payloads = split_entries(entries)
    begin = bisect_right(positions, after)
    return zip(positions[begin:], payloads[begin:], strict=True)
