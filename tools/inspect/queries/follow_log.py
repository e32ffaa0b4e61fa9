"""The query behind `inspect follow`: it yields the new entries of a peer's log as they are appended."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

from shardkv.raftlog.codec import loads_stored, unpack_entry
from shardkv.raftlog.storage import index_key, read_log_base
from shardkv.raftlog.types import Entry
from shardkv.store.directory import DATA_FILE, LOCK_FILE, has_owner
from shardkv.store.engine import CorruptRecord, ReadTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.inspect.disk.entry_json import DisplayStyle, describe_entry
from shardkv.tools.inspect.disk.peer_directory import OpenPeer, open_log
from shardkv.tools.inspect.disk.readable_entries import Gap, index_range, read_batch
from shardkv.tools.inspect.queries.dump_log import display_style_of
from shardkv.tools.inspect.reader_failures import ProcessIdTaken
from shardkv.tools.inspect.stopped_peer_guard import PeerStarted, check_still_stopped
from shardkv.tools.inspect.text.formatting import Row

POLL_INTERVAL_S = 0.003
"""The interval at which the log database's latest transaction id is polled. The log is read only if that id has
changed."""
LIVENESS_CHECK_INTERVAL_S = 0.5
"""The interval between checks of whether the peer is running, and whether its log files were replaced."""
OPEN_RETRY_TIMEOUT_S = 30.0
"""How long to retry opening a log whose peer is writing without seeing this reader. A peer that has lost a lock file
usually does that for a second."""
MAX_REMEMBERED_ENTRIES = 8192
"""The number of shown entries whose terms are remembered, to detect from which index the log was overwritten."""


class LogTail:
    """A cursor on a log that yields what is new since the last `poll`.

    `next` is the first index that has not been shown yet. It starts at `first`, or after the last entry if `first` is
    None.
    """

    def __init__(self, engine: LmdbEngine, first: int | None) -> None:
        self._engine = engine
        self._seen: dict[int, int] = {}
        self._txnid = -1
        self._highest = 0
        with engine.read() as txn:
            self.next = first if first is not None else (index_range(txn)[1] or read_log_base(txn)[0].index) + 1

    def switch_engine(self, engine: LmdbEngine) -> None:
        """Continue from the same position in `engine`, after the log was reopened."""
        self._engine, self._txnid = engine, -1

    def export_shown(self) -> Row:
        """Return what was shown so far, for `import_shown` in another process. The terms of the entries are given as
        ranges [first index, last index, term], because a list of all entries would not fit into a request."""
        ranges: list[list[int]] = []
        for index, term in self._seen.items():
            if ranges and ranges[-1][1:] == [index - 1, term]:
                ranges[-1][1] = index
            else:
                ranges.append([index, index, term])
        return {"ranges": ranges, "highest": self._highest}

    def import_shown(self, shown: Row) -> None:
        """Take over the result of `export_shown`, so that entries which replace those are shown too."""
        self._seen = {index: term for first, last, term in shown["ranges"] for index in range(first, last + 1)}
        self._highest = shown["highest"]

    def poll(self) -> Iterator[Row | Entry]:
        """Yield new entries, and {event: truncated | compacted | unreadable, from, to}.

        Yield nothing if the database has not changed. Raises `StoreError` and `PeerStarted`. After `PeerStarted`,
        reopen the log and call `switch_engine`.
        """
        check_still_stopped()
        txnid = self._engine.last_txnid()
        if txnid == self._txnid:
            return
        complete = False
        while not complete:
            found, complete = self._checked_batch()
            yield from found
        self._txnid = txnid

    def _checked_batch(self) -> tuple[list[Row | Entry], bool]:
        """Read the next batch, as `_read_batch` does. If the peer may have overwritten its pages during the read,
        restore the cursor and raise `PeerStarted`."""
        before = self.next, self._seen.copy()
        try:
            with self._engine.read() as txn:
                return self._read_batch(txn)
        finally:
            try:
                check_still_stopped()
            except PeerStarted:
                self.next, self._seen = before
                raise

    def _read_batch(self, txn: ReadTxn) -> tuple[list[Row | Entry], bool]:
        """Return the next events and entries, and whether they reach the end of the log."""
        news: list[Row | Entry] = []
        first_replaced = self._first_overwritten_index(txn)
        if first_replaced is not None:
            news.append({"event": "truncated", "from": first_replaced, "to": self.next - 1})
            for index in [index for index in self._seen if index >= first_replaced]:
                del self._seen[index]
            self.next = first_replaced
        base, _ = read_log_base(txn)
        # The peer has compacted entries before they could be shown.
        if base.index >= self.next:
            news.append({"event": "compacted", "from": self.next, "to": base.index})
            self.next = base.index + 1
        last = index_range(txn)[1]
        batch = read_batch(txn, self.next, last) if self.next <= last else []
        for item in batch:
            if isinstance(item, Gap):
                news.append({"event": "unreadable", "from": item.first, "to": item.last})
                self.next = item.last + 1
                continue
            news.append(item)
            self._seen[item.id.index] = item.id.term
            self.next = item.id.index + 1
            if len(self._seen) > MAX_REMEMBERED_ENTRIES:
                del self._seen[next(iter(self._seen))]
        # A batch has a limited size. An empty one means that there is no more to read.
        is_complete = not batch or self.next > last
        return news, is_complete

    def _first_overwritten_index(self, txn: ReadTxn) -> int | None:
        """Return the first index that was shown but whose entry has since been replaced or removed, or None if there is
        no such index.

        The search goes backwards: if an entry is unchanged, so are all entries before it. Compacted entries are
        ignored.
        """
        base, _ = read_log_base(txn)
        first = None
        for index in reversed(self._seen):
            if index <= base.index:
                break
            try:
                payload = txn.get("entries", index_key(index))
            except CorruptRecord:
                # Damage is no proof that the entry was replaced.
                break
            if payload is not None and unpack_entry(loads_stored(payload)).id.term == self._seen[index]:
                break
            first = index
        return first

    def mark_shown(self, index: int) -> bool:
        """Record that the entry at `index` is being shown. Return True if this or a later index was shown before, so
        that the entry is a replacement."""
        before, self._highest = self._highest, max(self._highest, index)
        return index <= before


def follow(directory: Path, first: int | None = None, shown: Row | None = None) -> Iterator[Row]:
    """Yield the entries of the log in `directory` as they are appended, with the fields of `log --json` plus `again`.

    `again` means that the index was shown before, with another entry. Objects {event: following | truncated | compacted
    | unreadable | stopped | started | idle} are mixed in. An idle event is sent every second, so that this process
    notices when its reader is gone. It runs until the parent process exits. Raises `StoreError`.

    `shown` comes from the process that this one replaces (`LogTail.export_shown`).
    """
    with ExitStack() as opened:
        files = _log_inodes(directory)

        def begin(peer: OpenPeer) -> tuple[OpenPeer, DisplayStyle, LogTail]:
            return peer, display_style_of(peer), LogTail(peer.log, first)

        peer, style, tail = _open_log_and_read(directory, opened, begin)
        if shown is not None:
            tail.import_shown(shown)
        name, running = peer.name, peer.running
        # `style.members` looks up earlier entries in `peer.log`, which `_reopen` closes.
        formatter = replace(style, members=None).make_formatter()
        yield {"event": "following", "peer": name, "from": tail.next, "running": running}
        parent = os.getppid()
        checked_at = time.monotonic()
        idle_sent_at = time.monotonic()
        # When the parent dies, this process gets another one.
        while os.getppid() == parent:
            try:
                for item in tail.poll():
                    if isinstance(item, Entry):
                        row = describe_entry(item, style, formatter)
                        yield {"peer": name, **row, "again": tail.mark_shown(item.id.index)}
                    else:
                        yield item
            except PeerStarted:
                # The peer cannot see this reader: it was stopped when the log was opened, or has a new lock file.
                _reopen(directory, opened, tail)
            now = time.monotonic()
            if now - checked_at >= LIVENESS_CHECK_INTERVAL_S:
                checked_at = now
                # A peer that shrinks its log replaces the files, and the open ones no longer grow.
                if (present := _log_inodes(directory)) and present != files:
                    files = present
                    _reopen(directory, opened, tail)
                was_running, running = running, has_owner(directory / "log")
                if was_running != running:
                    yield {"event": "started" if running else "stopped"}
            if now - idle_sent_at >= 1.0:
                idle_sent_at = now
                yield {"event": "idle"}
            time.sleep(POLL_INTERVAL_S)


def _reopen(directory: Path, opened: ExitStack, tail: LogTail) -> None:
    try:
        _open_log_and_read(directory, opened, lambda peer: tail.switch_engine(peer.log))
    except ProcessIdTaken as taken:  # the peer has started with this process's id
        taken.resume = {"first": tail.next, "shown": tail.export_shown()}
        raise


def _open_log_and_read[T](directory: Path, opened: ExitStack, read: Callable[[OpenPeer], T]) -> T:
    """Close the log in `opened`, open it again, and return `read(peer)`.

    Retry for up to `OPEN_RETRY_TIMEOUT_S` on `PeerStarted`, which means that the pages that were read may have been
    overwritten.
    """
    end = time.monotonic() + OPEN_RETRY_TIMEOUT_S
    while True:
        with suppress(PeerStarted):  # each earlier read has had its own check
            opened.close()
        try:
            peer = opened.enter_context(open_log(directory))
            try:
                return read(peer)
            finally:
                check_still_stopped()  # also before an error, which may come from overwritten pages
        except PeerStarted:
            if time.monotonic() > end:
                raise
        time.sleep(POLL_INTERVAL_S)


def _log_inodes(directory: Path) -> list[int]:
    """Return the inodes of the log's files, which change when the peer shrinks it. The list is empty while one is
    missing."""
    try:
        return [(directory / "log" / name).stat().st_ino for name in (DATA_FILE, LOCK_FILE)]
    except OSError:
        return []
