"""All the entries that one peer has: the compacted ones in its recent past, followed by those in its log."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.storage import read_log_base
from shardkv.raftlog.types import RESTORED_GROUP_BASE_LOG_ID, Entry, EntryKind, Membership
from shardkv.store.engine import StoreError
from shardkv.tools.inspect.disk.peer_directory import OpenPeer, open_log
from shardkv.tools.inspect.disk.readable_entries import (
    Gap,
    decode_membership_entry,
    entries_backwards,
    index_range,
    members_before,
    readable_entries,
)
from shardkv.tools.inspect.text.formatting import Row

if TYPE_CHECKING:
    from shardkv.tools.inspect.disk.undo_window import UndoWindow


class EntrySource:
    """A reader of one peer's entries from index `low` to `high`, taken from its recent past and its log.

    The recent past is loaded back to the index `back_to`, or not at all if that is None. With `to_read` false, it is
    only used for `available_range`. No transaction stays open, so a slow reader does not pin a running peer's pages.
    """

    def __init__(
        self, peer: OpenPeer, back_to: int | None = 1, window: UndoWindow | None = None, *, to_read: bool = True
    ) -> None:
        self._peer, self._log = peer, peer.log
        self._window: UndoWindow | None = None
        with peer.log.read() as txn:
            self.low, self.high = self._logged = index_range(txn)
        self._first_log_index, self._kept_to, self._problem = self.low, 0, ""
        self._is_restored = False
        try:
            if back_to is not None:
                self._load_compacted(max(back_to, 1), window, to_read)
        except (StoreError, CodecError) as error:
            self._problem = f"the recent past cannot be used: {error}"

    def _load_compacted(self, back_to: int, opened: UndoWindow | None, to_read: bool) -> None:
        with self._log.read() as txn:
            base = read_log_base(txn)[0].index
        if back_to > base:
            return
        from shardkv.peer.past_format import FrameKind
        from shardkv.tools.inspect.disk.undo_window import open_undo_window  # which takes long to load

        self._kept_to = min(self.low - 1, base) if self.high else base
        with (
            nullcontext(opened)
            if opened
            else open_undo_window(self._peer, None, [FrameKind.ENTRIES] * to_read) as window
        ):
            earliest = window.checkpoint_for_index(back_to - 1)
            self._is_restored = earliest == RESTORED_GROUP_BASE_LOG_ID
            if (start := earliest.index) <= self._kept_to and start < base:
                self._window, self._first_log_index, self.low, self.high = (
                    window,
                    base + 1,
                    start + 1,
                    max(self.high, base),
                )

    def available_range(self) -> Row:
        """Return {first, last, problem}: the range of the available entries, and why some that the peer had kept may be
        missing ("" if there is no such reason).

        The result also has `restored` if the recent past begins with the state that a restore has written.
        """
        problem = ""
        if self._kept_to and not self.low == 1 <= self.high:
            from shardkv.tools.inspect.disk.undo_window import undo_log_damage

            problem = self._problem or undo_log_damage(self._peer.directory)
        restored = {"restored": True} if self._is_restored else {}
        return {"first": self.low, "last": self.high, "problem": problem, **restored}

    def __iter__(self) -> Iterator[Entry | Gap]:
        return chain(self.compacted(self.high), self.log_entries())

    def compacted(self, last: int) -> Iterator[Entry | Gap]:
        """Yield the entries up to the index `last` that were compacted out of the log, but that the peer still keeps in
        past/ (its *recent past*), and a `Gap` for each unreadable range."""
        return self.forwards(self.low, min(last, self._kept_to) if self._window else 0)

    def log_entries(self) -> Iterator[Entry | Gap]:
        """Yield the entries of the log."""
        return readable_entries(self._log, *self._logged)

    def forwards(self, first: int, last: int) -> Iterator[Entry | Gap]:
        """Yield the entries first..last. `first` is at least `low`."""
        if self._window is not None and first <= (end := min(last, self._first_log_index - 1)):
            try:
                for entry in self._window.kept_entries(first, end):
                    first += 1
                    yield entry
            except StoreError as error:
                yield Gap(first, end, str(error))
        yield from readable_entries(self._log, max(first, self._first_log_index), last)

    def members_before(self, index: int) -> Membership | None:
        """Return the membership before an entry, like `readable_entries.members_before`, but also from the recent
        past."""
        if self._window is None or index >= self._first_log_index:
            return members_before(self._log, index)
        earlier = self.backwards(self.low, index - 1)
        return next((decode_membership_entry(one) for one in earlier if one.kind is EntryKind.MEMBERSHIP), None)

    def backwards(self, first: int, last: int) -> Iterator[Entry]:
        """Yield the readable entries from `last` down to `first`."""
        yield from (
            one
            for one in entries_backwards(self._log, max(first, self._first_log_index), last)
            if isinstance(one, Entry)
        )
        last = min(last, self._first_log_index - 1)
        while self._window is not None and last >= first:
            start = max(self._window.checkpoint_for_index(last - 1).index + 1, first)
            yield from reversed(list(self._window.kept_entries(start, last)))
            last = start - 1


def retained_range(directory: Path) -> Row:
    """Return the range of entries in the log and the recent past of the peer in `directory`, as
    `EntrySource.available_range` does."""
    with open_log(directory) as peer:
        return EntrySource(peer, to_read=False).available_range()
