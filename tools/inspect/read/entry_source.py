"""The entries that a listing can show: those of a peer's log, and before them the compacted ones of its kept past."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.storage import read_base
from shardkv.raftlog.types import Entry
from shardkv.store.engine import StoreError
from shardkv.tools.inspect.read.directory import OpenPeer, open_log
from shardkv.tools.inspect.read.readable import Gap, backwards, indexes, readable_entries
from shardkv.tools.inspect.words import Row

if TYPE_CHECKING:
    from shardkv.tools.inspect.read.window import Window


class EntrySource:
    """The entries `low` to `high`. With `back_to`, the kept past is loaded as far back as that index, if it can be. No
    transaction stays open, so a slow reader pins no pages of a running peer."""

    def __init__(self, peer: OpenPeer, back_to: int | None = None) -> None:
        self._log = peer.log
        self._window: Window | None = None
        with peer.log.read() as txn:
            self.low, self.high = indexes(txn)
        self._joint = self.low
        if back_to is not None:
            with suppress(StoreError, CodecError):
                self._extend(peer, max(back_to, 1))

    def _extend(self, peer: OpenPeer, back_to: int) -> None:
        from shardkv.tools.inspect.read.window import open_window  # which takes long to load

        with peer.log.read() as txn:
            base = read_base(txn)[0].index
        if back_to > base:
            return
        with open_window(peer) as window:
            if (start := window.start_for(back_to - 1).index) < base:
                self._window, self._joint, self.low, self.high = window, base + 1, start + 1, max(self.high, base)

    def forwards(self, first: int, last: int) -> Iterator[Entry | Gap]:
        """The entries first..last. `first` is at least `low`."""
        if self._window is not None and first < self._joint:
            yield from self._window.kept_entries(first, min(last, self._joint - 1))
        yield from readable_entries(self._log, max(first, self._joint), last)

    def backwards(self, first: int, last: int) -> Iterator[Entry]:
        """Those that can be read, the last one first."""
        yield from (one for one in backwards(self._log, max(first, self._joint), last) if isinstance(one, Entry))
        last = min(last, self._joint - 1)
        while self._window is not None and last >= first:
            start = max(self._window.start_for(last - 1).index + 1, first)
            yield from reversed(list(self._window.kept_entries(start, last)))
            last = start - 1


def kept(directory: Path) -> Row:
    """{first, last}: the entries that a peer has, in its log or in its kept past."""
    with open_log(directory) as peer:
        source = EntrySource(peer, 0)
        return {"first": source.low, "last": source.high}
