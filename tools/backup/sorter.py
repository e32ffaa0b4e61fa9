"""Pages of rows, sorted into any number of shards with bounded memory.

The rows come in *runs*: the pages of one old shard, in order. A new shard may have rows of many runs, and a move needs them
in order. So these runs are merged, a few at a time. With as many shards as before, pages come out as they went in.

The pages are in a temporary SQLite database. It takes as much space as they do, in TMPDIR or /var/tmp. Its file has no
name, so it is gone when the process ends.
"""

from __future__ import annotations

import heapq
import sqlite3
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from itertools import chain, count, repeat

from shardkv.config import shard_of
from shardkv.machine.pages import ROW, Page, Rows, page_of
from shardkv.machine.versioned import HASH_MODULUS
from shardkv.protocol import EMPTY_SUMMARY, MAX_COPY_ROWS, MAX_PAGE_BYTES, Summary, encode_entries, split_entries
from shardkv.store.engine import CannotOpen
from shardkv.tools.backup.file import HashedPage

CACHE_KIB = 8 << 10
RUNS_AT_ONCE = 16
"""How many runs are merged at a time. One page of each is in memory."""

ENTRY_BYTES = 16
"""What an entry counts for a page, beside its own bytes."""

_SCHEMA = f"""
    PRAGMA temp_store = FILE; PRAGMA page_size = 16384;
    PRAGMA journal_mode = OFF; PRAGMA secure_delete = OFF; PRAGMA cache_size = -{CACHE_KIB};
    CREATE TABLE pages (shard INTEGER, run INTEGER, first BLOB, last BLOB, count INTEGER, entries BLOB);
    CREATE INDEX in_order ON pages (shard, run, last);
"""
_FOLLOWING = "FROM pages WHERE shard = ? AND run = ? AND last > ? ORDER BY last"


@dataclass(slots=True)
class _Shard:
    rows: int = 0
    size: int = 0
    hash: int = 0
    last: bytes = b""
    runs: list[int] = field(default_factory=list)


@contextmanager
def _temporary_space() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        raise CannotOpen(f"the keys cannot be sorted in a temporary file ({error}): set TMPDIR") from error


def _encoded(rows: Rows) -> bytes:
    return encode_entries([(ROW + key, row) for key, row in zip(*rows, strict=True)])


class Sorter:
    """Call `add` for each page, then `merge`, and then read. It keeps the shards in `only`, by default all. Raises
    `CannotOpen` if the temporary file has no room."""

    def __init__(self, shards: int, only: Collection[int] | None = None) -> None:
        self.shards = shards
        self._kept = {shard: _Shard() for shard in (range(shards) if only is None else only)}
        self._new_runs = count(-1, -1)
        self._db = sqlite3.connect("")
        self._db.executescript(_SCHEMA)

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

    def add(self, shard: int, run: int, page: HashedPage) -> None:
        """The next rows of a run, from `split`. Runs come one after another, and their numbers are not negative."""
        kept, (entries, rows, hashes) = self._kept[shard], page
        kept.rows += len(hashes)
        kept.size += rows.size()
        kept.hash += sum(hashes)
        kept.last = max(kept.last, ROW + rows.keys[-1])
        if kept.runs[-1:] != [run]:
            kept.runs.append(run)
        self._insert(shard, run, ROW + rows.keys[0], Page(entries or _encoded(rows), ROW + rows.keys[-1]), len(hashes))

    def _insert(self, shard: int, run: int, first: bytes, page: Page, rows: int) -> None:
        with _temporary_space():
            values = (shard, run, first, page.last, rows, page.entries)
            self._db.execute("INSERT INTO pages VALUES (?, ?, ?, ?, ?, ?)", values)

    def merge(self) -> None:
        """Make one run of each shard's runs."""
        with _temporary_space():
            for shard, kept in self._kept.items():
                while len(kept.runs) > 1:
                    kept.runs = [*kept.runs[RUNS_AT_ONCE:], self._merged(shard, kept.runs[:RUNS_AT_ONCE])]
            self._db.commit()

    def _merged(self, shard: int, runs: list[int]) -> int:
        new, size = next(self._new_runs), 0
        entries: list[tuple[bytes, bytes]] = []

        def store() -> None:
            self._insert(shard, new, entries[0][0], Page(encode_entries(entries), entries[-1][0]), len(entries))
            entries.clear()

        for entry in heapq.merge(*(chain.from_iterable(self._taken(shard, run)) for run in runs)):
            added = len(entry[0]) + len(entry[1]) + ENTRY_BYTES
            if entries and (size + added > MAX_PAGE_BYTES or len(entries) == MAX_COPY_ROWS):
                store()
                size = 0
            entries.append(entry)
            size += added
        store()
        return new

    def _taken(self, shard: int, run: int) -> Iterator[Iterator[tuple[bytes, bytes]]]:
        """The entries of each page of a run. The page is removed, so that the merged ones can use its space."""
        while found := self._db.execute(f"SELECT rowid, entries {_FOLLOWING} LIMIT 1", (shard, run, b"")).fetchone():
            self._db.execute("DELETE FROM pages WHERE rowid = ?", found[:1])
            yield zip(*split_entries(found[1]), strict=True)

    def summary(self, shard: int) -> Summary:
        """The count, size and hash of a shard's rows, and the last position."""
        kept = self._kept[shard]
        digest = (kept.hash % HASH_MODULUS).to_bytes(16, "big")
        return EMPTY_SUMMARY._replace(rows=kept.rows, size=kept.size, hash=digest, last=kept.last)

    def page(self, shard: int, after: bytes, max_bytes: int) -> Page:
        """See `OldShards`. If possible it ends where a stored page ends: then the next one can be sent as it is."""
        stored: list[tuple[int, bytes, bytes]] = []
        size = rows = 0
        query = f"SELECT rowid, first, last, count, length(entries) {_FOLLOWING}"
        with _temporary_space():
            for run in self._kept[shard].runs:
                with closing(self._db.execute(query, (shard, run, after))) as following:
                    for number, first, last, its_rows, its_size in following:
                        if stored and (size + its_size > max_bytes or rows + its_rows > MAX_COPY_ROWS):
                            break
                        stored.append((number, first, last))
                        size, rows = size + its_size, rows + its_rows
            pages = [
                self._db.execute("SELECT entries FROM pages WHERE rowid = ?", one[:1]).fetchone()[0] for one in stored
            ]
        if len(stored) == 1 and stored[0][1] > after and size <= max_bytes and rows <= MAX_COPY_ROWS:
            return Page(pages[0], stored[0][2])
        return page_of(chain.from_iterable(_following(entries, after) for entries in pages), max_bytes, len(ROW))

    def close(self) -> None:
        """Remove the temporary file."""
        self._db.close()


def _following(entries: bytes, after: bytes) -> Iterator[tuple[bytes, bytes]]:
    positions, payloads = split_entries(entries)
    begin = bisect_right(positions, after)
    return zip(positions[begin:], payloads[begin:], strict=True)
